#!/bin/sh
# Measures what it costs to watch a node. One node has its log at level info, reports slow requests, and is asked
# for its metrics and its status every second. The other one has all of this turned off.
#
#     OBSERVED_ROUNDS   5, each with new nodes
#     OBSERVED_SECONDS  10, for the writes and for the reads
set -eu
cd "$(dirname "$0")/../.."
. tests/system/support/setup.sh

export PYTHONPATH="$PWD/tests/system/support" PYTHONDONTWRITEBYTECODE=1
timeout -k 5 3600 python3 benches/load/observed.py "$STAGE/bin/dqlite" "$WORK" "${OBSERVED_ROUNDS:-5}" \
    "${OBSERVED_SECONDS:-10}"
