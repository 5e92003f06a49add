#!/bin/sh
# Runs the mutation tests (campaign.py, which lists the settings) in build/mutants, and installs their tools there.
# The campaign begins anew, unless MUTANTS_CONTINUE=1 keeps the results of earlier runs.
set -eu
cd "$(dirname "$0")/../.."

DIR=$PWD/build/mutants
[ -x "$DIR/tools/bin/cargo-mutants" ] ||
    "${CARGO:-cargo}" install --quiet --locked --debug --root "$DIR/tools" cargo-mutants@27.1.0
if ! "$DIR/venv/bin/python" -c 'import tree_sitter_rust' 2> /dev/null; then
    python3 -m venv --clear "$DIR/venv"
    "$DIR/venv/bin/python" -m pip --quiet --disable-pip-version-check install tree-sitter==0.27.0 tree-sitter-rust==0.24.2
fi
[ "${MUTANTS_CONTINUE:-0}" != 0 ] || rm -f "$DIR/journal.jsonl"
PATH=$DIR/tools/bin:$PATH PYTHONDONTWRITEBYTECODE=1 exec "$DIR/venv/bin/python" tests/mutants/campaign.py "$DIR"
