#!/bin/sh
# Starts Gitea with the settings of the variables GITEA__SECTION__KEY, as its own image does.
set -eu
mkdir -p "$HOME"
env | sed -n 's/^GITEA__\(.*\)__\([^=]*\)=/[\1]\n\2 = /p' >> /etc/gitea/app.ini
exec gitea --config /etc/gitea/app.ini web
