#!/bin/sh
# Measures the Rust client beside go-dqlite: the same work with the same node, in turns. Prints the calls in a
# second, and the median and the 99th percentile of their time in microseconds. The last lines have the median rate
# of each kind, and its ratio to that of the first kind.
#
#     CLIENT_BENCH_WORKLOADS   insert read page transaction
#     CLIENT_BENCH_KINDS       rust text prepared: the last two are go-dqlite; NAME=PROGRAM is another build of client_load
#     CLIENT_BENCH_CLIENTS     1 16
#     CLIENT_BENCH_ROUNDS      3
#     CLIENT_BENCH_SECONDS     2, for each client, workload and round
set -eu
cd "$(dirname "$0")/../.."
NAME=client
. tests/system/support/setup.sh
. tests/system/support/members.sh
. tests/system/support/go_env.sh

KINDS=${CLIENT_BENCH_KINDS:-rust text prepared}
# A directory of its own, as in benches/load/bench.sh.
TARGET=${CARGO_TARGET_DIR:-target}/measurements
for kind in $KINDS; do
    case $kind in
    rust) "${CARGO:-cargo}" build --quiet --release -p dqlite-testkit --bin client_load --target-dir "$TARGET" ;;
    text | prepared)
        command -v go > /dev/null || skip "there is no Go here"
        mkdir -p build/go/load
        cp benches/load/go/main.go tests/system/support/go-app/go.mod tests/system/support/go-app/go.sum build/go/load
        (cd build/go/load && go build -tags libsqlite3,nosqlite3 -o go_load .) || skip "go-dqlite cannot be built"
        ;;
    esac
done

address=127.0.0.1:$(free_port)
start node "$MEMBER" 1 "$address" "$WORK/data"
wait_for_line "$WORK/node.log" ready
"$STAGE/bin/dqlite" -s "$address" bench "CREATE TABLE rows (id INTEGER PRIMARY KEY, value TEXT);
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
    INSERT INTO rows SELECT i, printf('%.*c', 100, 'x') FROM n"
printf '%-12s %7s %-14s %9s %7s %7s\n' workload clients client calls/s median 99%
for workload in ${CLIENT_BENCH_WORKLOADS:-insert read page transaction}; do
    for clients in ${CLIENT_BENCH_CLIENTS:-1 16}; do
        # Several transactions of go-dqlite that write fail, because their BEGIN takes no lock.
        [ "$workload $clients" = "transaction 1" ] || [ "$workload" != transaction ] || continue
        for _ in $(seq "${CLIENT_BENCH_ROUNDS:-3}"); do
            for kind in $KINDS; do
                case $kind in
                rust) set -- "$TARGET/release/client_load" leader ;;
                *=*) set -- "${kind#*=}" leader ;;
                *) set -- build/go/load/go_load "$kind" ;;
                esac
                numbers=$("$1" "$address" "$workload" "$clients" "${CLIENT_BENCH_SECONDS:-2}" "$2")
                # shellcheck disable=SC2086 # three numbers
                printf '%-12s %7s %-14s %9s %7s %7s\n' "$workload" "$clients" "${kind%%=*}" $numbers | tee -a "$WORK/rounds"
            done
        done
    done
done
python3 -c 'import statistics, sys
rates = {}
for workload, clients, kind, rate, *_ in map(str.split, sys.stdin):
    rates.setdefault((workload, clients), {}).setdefault(kind, []).append(int(rate))
for cell, kinds in rates.items():
    medians = {kind: statistics.median(found) for kind, found in kinds.items()}
    print(*cell, *(f"| {kind} {rate:.0f} {rate / next(iter(medians.values())):.3f}" for kind, rate in medians.items()))
' < "$WORK/rounds"
