#!/bin/sh
# Measures this library, the C library and plain SQLite in turns, with the same host program
# (c-tests/member.c) and the same load generator (load.c). Writes all numbers to a file. Fails only if an
# answer is wrong or a write is lost. `make bench ONLY=workloads` runs it.
#
# The short form measures and prints the main tables of docs/reference/performance.md in about eight minutes.
#
#     BASE_PREFIX      an installation of an earlier release, measured too for the ratios of targets.py,
#                      in all rows of table.py, which takes half an hour
#     UPDATE_DOCS      1: writes the tables into that page
#     BENCH_PREFIX     the installation that is measured as ours; build/stage without it
#     PEER_RELEASE     unstable, for the C library of that Debian; empty for the one that is installed
#     BENCH_ONLY       a regular expression for the only rows of table.py, by workload or as in "read x 64";
#                      a dot chooses all, also those that the page does not have
#     BENCH_ROUNDS     3; the results are their medians
#     BENCH_SECONDS    1.5, the measured time of a cell; BENCH_WARM_UP_MS (300) before it
#     BENCH_DIR        where the data directories are made, for example /dev/shm for a tmpfs; build without it
#     BENCH_RESULTS    build/bench/results.json
#     BENCH_PERF       options of `perf record`, which then writes profiles of the leader, or of the mount,
#                      to build/bench
#     ETCD             the program etcd, for the row with a vanished leader; `make bench` installs one
#     BENCH_LIBRARIES  ours C sqlite; NAME=PREFIX is the library of another installation
#
# With one of the following, it measures all their combinations instead, 5 s after 1000 ms, and sqlite only
# on request:
#
#     BENCH_LONG       1: takes about two hours, and also measures the execution without a log (execute.rs)
#     BENCH_WORKLOADS  some of: insert transaction batch upsert read read-text scan mix large kine beside juju
#                      juju-4 (workloads.c), and memory written start failover vanished (scenarios.py). client-read
#                      is read through the C client, program-read through the SQLite extension, and mount-read
#                      through `dqlite mount`; likewise the others.
#                      processes-writes-1 is program-writes-1 with a process for each client, and with
#                      SQLite's busy handler. insert~0.5 has a round trip of 0.5 ms between any two machines.
#     BENCH_CLIENTS    1 4 16 64; beside has 1 and 17: a writer, and sixteen long SELECTs beside it
#     BENCH_NODES      1 3
#     BENCH_RATE       operations a second that an open loop offers, or with % a part of C's highest rate
#     BENCH_ROUND_TRIP_MS  0; the time that a message and its answer need between two nodes, as over a long distance
set -eu
cd "$(dirname "$0")/../.."
case " ${BENCH_LIBRARIES:-C} " in
*" C "*) WITH_C=1 ;;
*) WITH_C="" ;;
esac
if [ -n "$WITH_C" ] && [ -z "${PEER_RELEASE+set}${PEER_LIBRARY:-}" ]; then
    if reason=$(sh tests/system/support/peer.sh unstable); then
        export PEER_RELEASE=unstable
    else
        echo "bench: measuring the installed C library, because unstable's cannot be fetched: $reason"
    fi
fi
. tests/system/support/setup.sh
. tests/system/support/members.sh

[ -z "$WITH_C" ] || [ -e "$C_LIBRARY_PATH/libdqlite.so.0" ] \
    || skip "Debian's libdqlite0 is not installed (make deps)"
. benches/load/load.sh
# This program needs the inside of the library. Without a directory of its own, its build would replace the
# library that `make` has built.
TARGET=${CARGO_TARGET_DIR:-target}/measurements
EXECUTE=$TARGET/release/execute
ETCD=${ETCD:-$(PATH=$PATH:$PWD/build/etcd/bin command -v etcd || true)}
export LOAD EXECUTE ETCD
[ "${BENCH_LONG:-}" != 1 ] || ${CARGO:-cargo} build --release --quiet -p dqlite-testkit --bin execute \
    --target-dir "$TARGET"

# Data outside of WORK must be removed here, also after an interruption.
DATA=$WORK
if [ -n "${BENCH_DIR:-}" ]; then
    DATA=$(mktemp -d "$BENCH_DIR/bench.XXXXXX")
    trap 'rm -rf "$DATA"; exit 130' INT TERM
fi
missing=$(sh tests/system/support/namespaces.sh)
if [ -z "$missing" ]; then
    ENTER="env HAS_NAMESPACES=1 sh tests/system/support/namespaces.sh"
elif [ "${BENCH_ROUND_TRIP_MS:-0}" != 0 ]; then
    skip "$missing"
fi
RESULTS=${BENCH_RESULTS:-build/bench/results.json}
mkdir -p build/bench "$(dirname "$RESULTS")"
status=0
# Like `scenario`, but in the session of the caller, from which the scheduler may take the priority.
PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$PWD/tests/system/support setpriv --pdeathsig TERM timeout -k 5 43200 \
    ${ENTER:-} python3 benches/load/bench.py "$DATA" "$RESULTS" &
wait $! || status=$?
[ "$DATA" = "$WORK" ] || rm -rf "$DATA"
exit "$status"
