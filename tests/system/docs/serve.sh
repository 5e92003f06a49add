#!/bin/sh
# The commands of the pages for operators, as they stand there, with three nodes of `dqlite serve`.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

FIRST=127.0.0.1:$(free_port)
SECOND=127.0.0.1:$(free_port)
THIRD=127.0.0.1:$(free_port)
# blocks PAGE LANGUAGE: everything that a page has in a language, with addresses and directories of this script.
blocks() {
    snippets "$1" "$2" \
        | sed -e "s|/tmp/|$WORK/|g" -e "s/127.0.0.1:9301\|10.0.0.1:9001/$FIRST/g" \
            -e "s/127.0.0.1:9302\|10.0.0.2:9001/$SECOND/g" -e "s/127.0.0.1:9303\|10.0.0.3:9001/$THIRD/g"
}

say "the commands of README.md and docs/internals/protocol.md"
{
    echo "trap 'kill \$(jobs -p); wait' EXIT"
    blocks README.md sh | grep "^dqlite serve\|^ALL="
    echo "dqlite -s $SECOND app 'CREATE TABLE visits (at TEXT)'"
    echo "dqlite -s $THIRD app 'INSERT INTO visits VALUES (datetime())'"
    blocks README.md sh | grep "^dqlite status"
    blocks docs/internals/protocol.md python > "$WORK/query.py"
    echo "until python3 query.py $FIRST; do sleep 1; done | grep -x 42"
    blocks README.md sh | grep "^dqlite [^s]"
    echo "dqlite remove -s $FIRST $THIRD"
} > "$WORK/all.sh"
# While a server gets its role, the status has problems.
sed "s/^dqlite status[^#]*/& || [ \$? = 1 ] /" "$WORK/all.sh" > "$WORK/commands.sh"
(cd "$WORK" && PATH=$STAGE/bin:$PATH within 100 bash -eu commands.sh) > "$WORK/commands.log" 2>&1 \
    || fail "the commands"
grep -q "^Leader: 127.0.0.1:" "$WORK/commands.log" || fail "no status"

grep -qx hello "$WORK/commands.log" || fail "the query of README.md"
say "ok"
