# shellcheck shell=sh
# Read by compare.sh and store.sh after setup.sh: builds the load generator as $WORK/load.

cc -std=gnu11 -O2 -Wall -Wextra -pthread -o "$WORK/load" benches/load/load.c benches/load/workloads.c \
    c-tests/wire_client.c

# figures KEY...: prints these members of the result that the load generator has written to standard input.
figures() {
    python3 -c 'import json, sys
result = json.loads(sys.stdin.readlines()[-1])
print(*(result[key] for key in sys.argv[1:]))' "$@"
}
