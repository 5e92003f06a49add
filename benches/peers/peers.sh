#!/bin/sh
# Compares our core and store with raft-rs, openraft and async-raft, and the whole library with hiqlite. All
# get the same load on the same disk, in turns. Prints the tables, and writes all numbers to a file.
#
#     PEERS_ONLY       our-core raft-rs raft-rs-new openraft async-raft hiqlite hiqlite-async hiqlite-interval:
#                      libraries to compare with
#     PEERS_PROPOSERS  1 16 64, for hiqlite and the whole library: clients
#     PEERS_NODES      1 3
#     PEERS_PAYLOADS   128 4096 bytes; not for hiqlite, which inserts rows
#     PEERS_ROUNDS     3; the results are their medians
#     PEERS_SECONDS    3, the measured time of a cell; PEERS_WARM_UP_MS (1000) before it
#     PEERS_DIR        where the data directories are made; build without it
#     PEERS_RESULTS    build/peers/results.json
#
# Everything together takes 20 minutes. The first build of the other libraries, about 400 crates, takes
# another ten. It fails only if a part of this project fails.
set -eu
cd "$(dirname "$0")/../.."

features=
case ${PEERS_ONLY:-hiqlite} in
*hiqlite*) ;;
*) features=--no-default-features ;;
esac
# shellcheck disable=SC2086 # there may be none
${CARGO:-cargo} build --release --locked $features --manifest-path benches/peers/Cargo.toml \
    --target-dir target/peers
PEERS=$PWD/target/peers/release/dqlite-peers
DATA=$(mktemp -d "${PEERS_DIR:-$PWD/build}/peers.XXXXXX")
trap 'rm -rf "$DATA"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM
RESULTS=${PEERS_RESULTS:-build/peers/results.json}
mkdir -p "$(dirname "$RESULTS")"
export PEERS
PYTHONPATH=$PWD/benches/load python3 benches/peers/peers.py "$DATA" "$RESULTS"
