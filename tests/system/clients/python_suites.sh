#!/bin/sh
# The integration tests of the PyPI packages dqlite-client, dqlite-dbapi and sqlalchemy-dqlite, which their authors run
# against C dqlite, against three nodes of `dqlite serve`. They connect to the ports 9001 to 9003 of this machine, so the
# script runs them in a network of its own.
#
# Left out: tests that stop containers of the authors, and two that expect that PRAGMA journal_mode = WAL is refused, as it is in C.
# One more demands that a writer fails after another's commit, although that commit need not change what it has read.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

[ -d build/venv/suites ] || skip "the Python clients are missing (make deps)"
reason=$(sh tests/system/support/namespaces.sh)
[ -z "$reason" ] || skip "$reason"
LEFT_OUT="leader_flip or cluster_control or add_remove_round_trip"
LEFT_OUT="$LEFT_OUT or (denied_pragma and journal_mode) or restores_legacy_snapshot_race"

cat > "$WORK/run.sh" <<'END'
ip link set lo up
for node in 1 2 3; do
    "$STAGE/bin/dqlite" serve --dir "$WORK/$node" --address "127.0.0.1:900$node" --join 127.0.0.1:9001 \
        > "$WORK/node-$node.log" 2>&1 &
done
for try in $(seq $((60 * ${CHECK_PATIENCE:-1}))); do
    "$STAGE/bin/dqlite" status -s 127.0.0.1:9001 > "$WORK/status.log" 2>&1 && grep -q "3 of 3 voters" "$WORK/status.log" \
        && break
    sleep 0.5
done
grep -q "3 of 3 voters" "$WORK/status.log"
for suite in build/venv/suites/*/; do
    echo "$suite"
    (cd "$suite" && "$PYTHON" -m pytest -q -p no:cacheprovider -k "not ($LEFT_OUT)" tests/integration) || exit 1
done
END
export WORK STAGE LEFT_OUT PYTHON="$PWD/build/venv/bin/python"
sh tests/system/support/namespaces.sh timeout -k 5 $((${SUITES_SECONDS:-500} * ${CHECK_PATIENCE:-1})) \
    sh -eu "$WORK/run.sh" > "$WORK/suites.log" 2>&1 \
    || fail "the tests of the packages"
grep " passed" "$WORK/suites.log"
say "ok"
