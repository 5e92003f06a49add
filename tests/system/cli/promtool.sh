#!/bin/sh
# The checker of Prometheus accepts the metrics of a node. Its package is only unpacked, because an
# installation would start a server.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

reason=$(sh tests/packaging/unpack.sh bookworm "$(dpkg --print-architecture)" "$PWD/build/prometheus" prometheus) \
    || skip "$reason"
ADDRESS=127.0.0.1:$(free_port)
METRICS=127.0.0.1:$(free_port)
start node "$STAGE/bin/dqlite" serve --dir "$WORK/data" --address "$ADDRESS" --metrics "$METRICS"
wait_for_line "$WORK/node.log" "leader $ADDRESS, this node: voter"
"$STAGE/bin/dqlite" -s "$ADDRESS" 'odd "name" \ {x}' "CREATE TABLE t (a)"
curl --silent --fail --noproxy '*' --max-time 60 "http://$METRICS/metrics" > "$WORK/metrics.log"
grep -q '^dqlite_database_size_bytes{name="odd .*} 8192$' "$WORK/metrics.log" || fail "the database is missing"
build/prometheus/usr/bin/promtool check metrics < "$WORK/metrics.log" || fail "promtool check metrics"
stop "$PID" TERM 0
say "ok"
