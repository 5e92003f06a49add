#!/bin/sh
# build.sh FILE: compiles the simulator, optimised and with the planted defects, into FILE. It has a directory of
# its own: in that of the tests, each build of `dqlite` would replace the other.
set -eu
cd "$(dirname "$0")/../.."

export CARGO_TARGET_DIR="${CARGO_TARGET_DIR:-target}/sim"
program=$("${CARGO:-cargo}" test --config tests/sim/optimised.toml --features planted-bugs --test sim --no-run \
    --message-format json-render-diagnostics | sed -n 's/.*"name":"sim".*"executable":"\([^"]*\)".*/\1/p')
cp "$program" "$1"
