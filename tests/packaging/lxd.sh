#!/bin/sh
# LXD on this library: in throw-away Debians with LXD 5.0.2, three daemons form a cluster with Debian's C library, and one with
# ours. Each cluster then changes to the other library, daemon by daemon (lxd.py). Prints how long the same work takes with
# either library. LXD_SUITES names the Debians: bookworm has C dqlite 1.11.1, and trixie 1.18.1.
# The procedures of LXD's guide run first. With HOST_PROCEDURES, nothing else runs (see run_procedures.py).
# HOST_CONTENTION only counts the retries of members that write at once (see contention.py).
set -eu
cd "$(dirname "$0")/../.."
NAME=lxd
WORK=$PWD/build/lxd
. tests/packaging/system.sh

LIBRARY=build/stage/lib/libdqlite.so.0
[ -e "$LIBRARY" ] || { echo "$NAME: no library in build/stage; run: make stage" >&2; exit 1; }
for suite in ${LXD_SUITES:-trixie bookworm}; do
    make_system "$suite" --variant=minbase --include=lxd,iproute2
    cp "$LIBRARY" "$ROOT/ours/"
    echo "$NAME: Debian $suite, C dqlite $(dpkg-query "--admindir=$ROOT/var/lib/dpkg" -W -f '${Version}' libdqlite0)"
    if [ -n "${HOST_CONTENTION:-}" ]; then
        run_scenario tests/packaging/contention.py
        continue
    fi
    run_scenario tests/packaging/run_procedures.py
    [ -n "${HOST_PROCEDURES:-}" ] || run_scenario tests/packaging/lxd.py
done
