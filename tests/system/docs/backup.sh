#!/bin/sh
# The commands of docs/guide/backup.md, docs/guide/databases.md, docs/guide/recovery.md and docs/reference/backups.md, as
# they stand there, on three nodes of Debian's dqlite-demo: a copied database and directory, continuous backups, the
# database back in the cluster, a server that joins again, and a new cluster from the copy.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh
. tests/system/support/demo_cluster.sh

command -v dqlite-demo > /dev/null || skip "Debian's go-dqlite is not installed (make deps)"
command -v sqlite3 > /dev/null || skip "sqlite3 is missing (make deps)"
PATH=$STAGE/bin:$PATH
ALL_VOTERS="1 voter
2 voter
3 voter"
ALL=$(servers)
DQLITE_SERVERS=$ALL
export DQLITE_SERVERS DIR ID ADDRESS BACKUP COPY

# run_page HEADING [PAGE]: the commands under a heading.
run_page() {
    page=${2:-docs/guide/backup.md}
    snippets "$page" sh "$1" | sed -e "s/ shop / demo /" -e "s|/shop |/demo |" \
        -e 's|10.0.0.3:9001|"$ADDRESS"|' -e 's|/var/lib/dqlite|"$DIR"|g' -e "s/sudo //" > "$WORK/block.sh"
    [ -s "$WORK/block.sh" ] || fail "$page has no commands under \"$1\""
    say "$1"
    (cd "$WORK" && LD_LIBRARY_PATH=$LIBRARY_PATH sh -eux ./block.sh) > "$WORK/block.log" 2> "$WORK/commands.log" \
        || fail "$page: $1"
}

use_node() {
    ADDRESS=$(db "$1")
    DIR=$WORK/data/$ADDRESS
    ID=$(sed -n 's/^ID: //p' "$DIR/info.yaml")
}

for number in 1 2 3; do
    start_demo "$number"
done
eventually ".cluster" "$ALL_VOTERS" roles
expect "PUT" "$(put 1 key value)" "done"
shell "CREATE TABLE t (a INTEGER PRIMARY KEY, b TEXT, c BLOB)" > /dev/null
shell "INSERT INTO t VALUES (1, 'it''s', x'00ff'), (2, 'a' || char(10, 59) || 'b', NULL), (3, 1.5, 7)" > /dev/null
shell "CREATE INDEX i ON t (b)" > /dev/null
ROWS="SELECT group_concat(quote(a) || quote(b) || quote(c)) FROM t"
rows=$(shell "$ROWS")

run_page "Back up to a file"
expect "the rows of the dump" "$(sqlite3 "$WORK/shop-copy.db" "$ROWS")" "$rows"

service=$(snippets docs/guide/backup.md sh "Back up one database" | sed -e "s/ shop / demo /" -e "s|shop-backup|$WORK/&|")
start continuous sh -c "exec $service"
continuous=$PID
eventually "the first copy" 1 eval 'ls "$WORK/shop-backup" | grep -c "^copy-.*lz4$"'
stop "$continuous" TERM 143
with_library 20 dqlite restore --from-backup "$WORK/shop-backup" --at now --to-file "$WORK/alone.db" > /dev/null
expect "the rows of the backup of one database" "$(sqlite3 "$WORK/alone.db" "$ROWS")" "$rows"

BACKUP=$WORK/cluster-backup
service=$(snippets docs/guide/backup.md sh "Back up" | sed "s|cluster-backup|$BACKUP|")
start all sh -c "exec $service"
continuous=$PID
eventually "the first copy of all" 1 eval 'ls "$BACKUP/demo" | grep -c "^copy-.*lz4$"'
run_page "List, verify and restore"
stop "$continuous" TERM 143
expect "the rows of that moment" "$(sqlite3 "$WORK/newest.db" "$ROWS")" "$rows"

run_page "Import a file" docs/guide/databases.md
run_page "Merge a file" docs/guide/databases.md
expect "the rows" "$(with_library 20 dqlite -s "$ALL" restored "$ROWS")" "$rows"
expect "the index" "$(with_library 20 dqlite -s "$ALL" restored "SELECT count(*) FROM sqlite_schema WHERE name = 'i'")" 1
expect "a key" "$(with_library 20 dqlite -s "$ALL" restored "SELECT value FROM model WHERE key = 'key'")" value
expect "the loaded rows" "$(with_library 20 dqlite -s "$ALL" merged "$ROWS")" "$rows"

# Not node 1, which would found a cluster of its own with an empty directory.
gone=3
[ "$(leader)" != 3 ] || gone=2
use_node "$gone"
stop "$(pid_of "$gone")" TERM 0
run_page "Back up a data directory" docs/reference/backups.md
grep -q "^Sound" "$WORK/block.log" || fail "the copy of the directory is not sound"
rm -r "$DIR".2*
run_page "Rejoin under a new id" docs/guide/recovery.md
eventually "GET without the server" value get 1 key
start_demo "$gone"
eventually ".cluster with the server back" 3 eval "shell .cluster | grep -c voter"

say "losing all servers"
use_node 3
stop "$(pid_of 3)" TERM 0
run_page "Back up a data directory" docs/reference/backups.md
COPY=$(echo "$DIR".2*)
for number in 1 2; do
    stop "$(pid_of "$number")" KILL 137
done
rm -r "$WORK/data/$DB_1" "$WORK/data/$DB_2" "$DIR"
run_page "Restore a data directory" docs/reference/backups.md
mv "$COPY" "$DIR"
start_demo 3
eventually "GET from the new cluster" value get 3 key
expect "the rows" "$(with_library 20 dqlite -s "$ADDRESS" demo "$ROWS")" "$rows"
expect ".cluster" "$(with_library 20 dqlite -s "$ADDRESS" demo .cluster)" "$(printf '%x' "$ID")|$ADDRESS|voter"
say "ok"
