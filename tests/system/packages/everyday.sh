#!/bin/bash
# Plays the application and the reader of docs/guide/tutorial.md in a bare Debian. The folder jobs has the commands of each
# section of that page, in a file with the name of its heading.
set -eu

job() {
    echo "--- $1"
    # shellcheck source=/dev/null
    . "jobs/$1"
}

# expect WHAT FOUND WANTED
expect() {
    [ "$2" = "$3" ] || { echo "everyday: $1: found '$2' instead of '$3'"; exit 1; }
}

# refused TEXT COMMAND...: the command must fail with that text.
refused() {
    if "${@:2}" > refusal 2>&1 || ! grep "$1" refusal; then
        echo "everyday: ${*:2} was not refused with '$1': $(cat refusal)"
        exit 1
    fi
}

wait_for() {
    local end=$((SECONDS + 120))
    until "$@"; do
        [ $SECONDS -lt $end ] || { echo "everyday: waited in vain for: $*"; exit 1; }
        sleep 0.5
    done
}

# The application. It runs SQL on a file, and prints the orders.
cat > shop.py << 'END'
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=1)
db.executescript("".join(sys.argv[2:]))
print(*(item for item, in db.execute("SELECT item FROM orders ORDER BY id")))
END
# A worker of the application, which forgets its transaction until it reads a line.
cat > worker.py << 'END'
import sqlite3
db = sqlite3.connect("shop.db")
db.execute("INSERT INTO orders (item) VALUES ('forgotten')")
open("locked", "w").close()
input()
db.commit()
END

shop() {
    dqlite run -- python3 shop.py "$@"
}

backup_has() {
    dqlite restore --from-backup shop-backup --at now --yes --to-file newest.db > restored 2>&1 && [ "$(python3 shop.py newest.db)" = "$1" ]
}

status_names_a_blocker() {
    job "Find a transaction that blocks other writers" > status || true
    ID=$(grep -Eo '[0-9a-f]{16}' <<< "$(tr -s '\n ' ' ' < status | grep -o 'end-transaction.*')")
}

expect "compilers" "$(command -v cc gcc clang rustc || true)" ""
python3 shop.py shop.db "CREATE TABLE orders (id INTEGER PRIMARY KEY, item); INSERT INTO orders (item) VALUES ('tea'), ('jam')"
job "A wheel and an archive"
job "Start a cluster"
job "Give the application a certificate"
job "Move the application's database into the cluster"
expect "the application" "$(shop shop.db "INSERT INTO orders (item) VALUES ('oil')")" "tea jam oil"
refused "not a database" python3 shop.py shop.db

job "Copy the database for staging"
expect "staging" "$(shop staging.db "DELETE FROM orders WHERE item = 'jam'")" "tea oil"
expect "the original" "$(shop shop.db)" "tea jam oil"
refused "does not permit" dqlite -c shop-app.crt -k shop-app.key staging "SELECT * FROM orders"
refused "does not permit" dqlite database drop -c shop-app.crt -k shop-app.key staging --yes

job "Back it up"
backup=$!
wait_for backup_has "tea jam oil"
job "Delete orders by mistake"
shop shop.db "INSERT INTO orders (item) VALUES ('salt'); UPDATE orders SET item = 'olives' WHERE id = 3"
wait_for backup_has "olives salt"
# There is no terminal at which to confirm.
sed -i 's/dqlite undo/& --yes/' "jobs/Undo a DELETE"
job "Undo a DELETE"
expect "the deleted orders and the newer ones" "$(shop shop.db)" "tea jam olives salt"

mkfifo input
exec 3<> input
dqlite run -- python3 worker.py <&3 &
worker=$!
wait_for test -e locked
refused "database is locked" shop shop.db "DELETE FROM orders"
wait_for status_names_a_blocker
cat status
tr -s '\n ' ' ' < status | grep -q "process id $worker .*certificate \"shop-app\""
echo "The blocker has the id $ID"
job "Roll the transaction back"
expect "the next write" "$(shop shop.db "INSERT INTO orders (item) VALUES ('rice')")" "tea jam olives salt rice"
echo >&3
wait $worker && code=0 || code=$?
expect "the exit code of the worker" "$code" 1

job "Move back to a file"
wait $backup || true
expect "the file" "$(python3 shop.py shop.db)" "tea jam olives salt rice"
