#!/bin/sh
# Measures the Rust client beside go-dqlite: the same work with the same node, in turns. Prints the calls in a
# second, and the median and the 99th percentile of their time in microseconds.
#
#     CLIENT_BENCH_WORKLOADS   insert read page transaction
#     CLIENT_BENCH_CLIENTS     1 16
#     CLIENT_BENCH_ROUNDS      3
#     CLIENT_BENCH_SECONDS     2, for each client, workload and round
set -eu
cd "$(dirname "$0")/../.."
NAME=client
. tests/system/support/setup.sh
. tests/system/support/members.sh
. tests/system/support/go_env.sh

command -v go > /dev/null || skip "there is no Go here"
mkdir -p build/go/load
cp benches/client/main.go tests/system/support/go-app/go.mod tests/system/support/go-app/go.sum build/go/load
(cd build/go/load && go build -tags libsqlite3,nosqlite3 -o go_load .) || skip "go-dqlite cannot be built"
# A directory of its own, as in benches/load/bench.sh.
TARGET=${CARGO_TARGET_DIR:-target}/measurements
"${CARGO:-cargo}" build --quiet --release -p dqlite-testkit --bin client_load --target-dir "$TARGET"

address=127.0.0.1:$(free_port)
start node "$MEMBER" 1 "$address" "$WORK/data"
wait_for_line "$WORK/node.log" ready
build/go/load/go_load "$address" create 1 1 text
printf '%-12s %7s %-14s %9s %7s %7s\n' workload clients client calls/s median 99%
for workload in ${CLIENT_BENCH_WORKLOADS:-insert read page transaction}; do
    for clients in ${CLIENT_BENCH_CLIENTS:-1 16}; do
        # Several transactions of go-dqlite that write fail, because their BEGIN takes no lock.
        [ "$workload $clients" = "transaction 1" ] || [ "$workload" != transaction ] || continue
        for _ in $(seq "${CLIENT_BENCH_ROUNDS:-3}"); do
            for kind in rust text prepared; do
                load="build/go/load/go_load"
                [ "$kind" != rust ] || load=$TARGET/release/client_load
                seconds=${CLIENT_BENCH_SECONDS:-2}
                # shellcheck disable=SC2046 # three numbers
                printf '%-12s %7s %-14s %9s %7s %7s\n' "$workload" "$clients" "$kind" \
                    $("$load" "$address" "$workload" "$clients" "$seconds" "$kind")
            done
        done
    done
done
