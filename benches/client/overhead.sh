#!/bin/sh
# Measures what the client of dqlite_client.h adds to the time of a call: see overhead.c. The table shows the
# medians of each round. OVERHEAD_ROUNDS (3) and OVERHEAD_SECONDS (3, for each kind of call) set the length.
set -eu
cd "$(dirname "$0")/../.."
NAME=overhead
. tests/system/support/setup.sh
. tests/system/support/members.sh

cc -std=gnu11 -O2 -g -Wall -Wextra -Werror "-I$STAGE/include" -o "$WORK/overhead" benches/client/overhead.c \
    c-tests/wire_client.c "$STAGE/lib/libdqlite.so" "-Wl,-rpath,$STAGE/lib"
for round in $(seq "${OVERHEAD_ROUNDS:-3}"); do
    address=127.0.0.1:$(free_port)
    start "node-$round" "$MEMBER" 1 "$address" "$WORK/data-$round"
    wait_for_line "$WORK/node-$round.log" ready
    "$WORK/overhead" "$address" "${OVERHEAD_SECONDS:-3}"
    stop "$PID" TERM 0
done
