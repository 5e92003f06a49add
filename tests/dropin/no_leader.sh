#!/bin/sh
# Clusters lose their leader for various causes, and `dqlite status` must name each cause (no_leader.py).
set -eu
cd "$(dirname "$0")/../.."
. tests/dropin/setup.sh

# The disks end with their mount namespace, whatever becomes of the test.
ENTER="unshare --mount --propagation private"
need_disks

. tests/dropin/members.sh
scenario 400 no_leader "$WORK" "$STAGE/bin/dqlite"
say "ok"
