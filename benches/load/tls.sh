#!/bin/sh
# Measures what encryption costs: three nodes of `dqlite serve` with certificates and three without, in turns.
#
#     TLS_ROUNDS       3; the results are their medians
#     TLS_SECONDS      5, for the writes and for the reads of each number of clients
#     TLS_CONNECTIONS  1000
set -eu
cd "$(dirname "$0")/../.."
. tests/system/support/setup.sh

export PYTHONPATH="$PWD/tests/system/support" PYTHONDONTWRITEBYTECODE=1
timeout -k 5 3600 python3 benches/load/tls.py "$STAGE/bin/dqlite" "$WORK" "$PWD/tests/node/tls/cluster"
