#!/bin/sh
# The manual's commands for replacing C dqlite, as they stand there: the comparison of symbols, and the rehearsal, in
# which three nodes of Debian's dqlite-demo move to this library and back, in a network of their own.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

command -v dqlite-demo > /dev/null || skip "Debian's go-dqlite is not installed (make deps)"
reason=$(sh tests/system/support/namespaces.sh)
[ -z "$reason" ] || skip "$reason"

say "the symbols that dqlite-demo needs"
snippets docs/guide/replace-c-dqlite.md sh "Check your application" | sed "s|/tmp/|$WORK/|g" > "$WORK/symbols.sh"
expect "the comparison" "$(sh -eu "$WORK/symbols.sh" 2>&1)" ""
grep -q dqlite_node_create "$WORK/needed" || fail "the comparison compares nothing"

say "the rehearsal"
# Others use build/stage at this time.
{
    echo "ip link set lo up"
    snippets docs/reference/compatibility.md sh "Rehearse the switch" | grep -v "^make stage$"
} > "$WORK/rehearsal.sh"
TMPDIR=$WORK within 280 sh tests/system/support/namespaces.sh sh -eu "$WORK/rehearsal.sh" > "$WORK/rehearsal.log" 2>&1 \
    || fail "the rehearsal"
expect "the value at the end" "$(tail -n 3 "$WORK/rehearsal.log" | xargs)" "kept kept kept"
expect "nodes that moved to this library" "$(grep -c "^$STAGE/lib/libdqlite.so.0" "$WORK/rehearsal.log")" 3
say "ok"
