# shellcheck shell=sh
# Read by the scripts of this folder, which have set WORK and STAGE: builds the load generator as $WORK/load,
# with SQLite as $WORK/load-sqlite, and with the C client as $WORK/load-client.

LOAD=$WORK/load
COMPILE="cc -std=gnu23 -O2 -Wall -Wextra -pthread -Iinclude"
$COMPILE -r -nostdlib -o "$LOAD.o" benches/load/load.c benches/load/workloads.c
$COMPILE -o "$LOAD" "$LOAD.o" c-tests/wire_client.c
$COMPILE -o "$LOAD-sqlite" "$LOAD.o" benches/load/via_sqlite.c -lsqlite3
$COMPILE -o "$LOAD-client" "$LOAD.o" benches/load/via_client.c "$STAGE/lib/libdqlite.so.0"

# figures KEY...: prints these members of the result that the load generator has written to standard input.
figures() {
    python3 -c 'import json, sys
result = json.loads(sys.stdin.readlines()[-1])
print(*(result[key] for key in sys.argv[1:]))' "$@"
}
