#!/bin/sh
# Measures the tables of docs/reference/performance.md. `make bench` calls this; bench.sh and measure.sh have the settings.
set -eu
cd "$(dirname "$0")/../.."

# Exit code of a table that cannot be measured here.
SKIPPED=77

[ "${BENCH_LONG:-}" != 1 ] || sh benches/load/measure.sh pages
sh tests/deps.sh etcd
sh benches/load/bench.sh
[ -z "${BENCH_WORKLOADS:-}${BENCH_ONLY:-}" ] || exit 0
for table in bank leader website; do
    sh benches/load/measure.sh $table || [ $? = $SKIPPED ]
done
