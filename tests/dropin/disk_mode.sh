#!/bin/sh
# Databases much larger than the memory of their nodes, and a full disk, in disk mode (disk_mode.py). The settings
# for a long run are in docs/performance.md.
set -eu
cd "$(dirname "$0")/../.."
. tests/dropin/setup.sh
. tests/dropin/small_disks.sh
. tests/dropin/members.sh
scenario "${DISK_MODE_TIMEOUT:-250}" disk_mode "$WORK" "${DISK_MODE_MB:-400}" "${DISK_MODE_SECONDS:-10}"
say "ok"
