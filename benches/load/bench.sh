#!/bin/sh
# Measures this library and Debian's C library in turns, with the same host program (c-tests/member.c) and the
# same load generator (load.c). Prints a comparison, and which targets are met. Writes all numbers to a file.
#
#     BENCH_WORKLOADS  some of: insert transaction batch upsert read scan mix large kine beside juju juju-4
#                      (load.h, workloads.c)
#     BENCH_CLIENTS    1 4 16 64; beside has 1 and 17: a writer, and sixteen long SELECTs beside it
#     BENCH_NODES      1 3
#     BENCH_ROUNDS     3; the results are their medians
#     BENCH_SECONDS    5, the measured time of a cell; BENCH_WARM_UP_MS (1000) before it
#     BENCH_DIR        where the data directories are made, for example /dev/shm for a tmpfs; build without it
#     BENCH_LIBRARIES  ours C; NAME=PREFIX is the library of another installation
#     BENCH_RATE       operations a second that an open loop offers; a closed loop without it
#     BENCH_PERF       options of `perf record`, which then writes profiles of the leader to build/bench
#     BENCH_RESULTS    build/bench/results.json
#     BENCH_ROUND_TRIP_MS  0; the time that a message and its answer need between two nodes, as over a long distance
#     BENCH_LIMITS     1: measure also the disk and plain SQLite; 0: only the libraries
#
# Everything together takes an hour. It fails only if an answer is wrong or a write is lost.
set -eu
cd "$(dirname "$0")/../.."
. tests/system/support/setup.sh
. tests/system/support/members.sh

case " ${BENCH_LIBRARIES:-ours C} " in
*" C "*) [ -e "$C_LIBRARY_PATH/libdqlite.so.0" ] || skip "Debian's libdqlite0 is not installed (make deps)" ;;
esac
LOAD=$WORK/load
LIMITS=$WORK/limits
# This program needs the inside of the library. Without a directory of its own, its build would replace the
# library that `make` has built.
TARGET=${CARGO_TARGET_DIR:-target}/measurements
EXECUTE=$TARGET/release/execute
export LOAD LIMITS EXECUTE
cc -std=gnu11 -O2 -Wall -Wextra -pthread -o "$LOAD" \
    benches/load/load.c benches/load/workloads.c c-tests/wire_client.c
cc -std=gnu11 -O2 -Wall -Wextra -o "$LIMITS" benches/load/limits.c -lsqlite3
[ "${BENCH_LIMITS:-1}" = 0 ] || ${CARGO:-cargo} build --release --quiet -p dqlite-testkit --bin execute \
    --target-dir "$TARGET"

# Data outside of WORK must be removed here, also after an interruption.
DATA=$WORK
if [ -n "${BENCH_DIR:-}" ]; then
    DATA=$(mktemp -d "$BENCH_DIR/bench.XXXXXX")
    trap 'rm -rf "$DATA"; exit 130' INT TERM
fi
if [ "${BENCH_ROUND_TRIP_MS:-0}" != 0 ]; then
    missing=$(sh tests/system/support/namespaces.sh)
    [ -z "$missing" ] || skip "$missing"
    ENTER="sh tests/system/support/namespaces.sh"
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
