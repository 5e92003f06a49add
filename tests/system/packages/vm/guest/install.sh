#!/bin/sh
# install.sh old|new: installs these packages and keeps edited settings. Two copies of the unit of a node, with
# settings and directories of their own, stand for other machines.
set -eu

dpkg --force-confold --install "/share/$1"/*.deb 2>&1
for node in dqlite2 dqlite3; do
    sed -E "s,(/etc/default/|/var/lib/|StateDirectory=)dqlite,\1$node," /usr/lib/systemd/system/dqlite.service \
        > "/etc/systemd/system/$node.service"
done
systemctl daemon-reload
