#!/bin/sh
# A cluster of Debian's dqlite-demo, an app of go-dqlite, loses its first node, and the other two move to new
# addresses. `dqlite recover` and the commands that it prints bring them back.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh
. tests/system/support/demo_cluster.sh

command -v dqlite-demo > /dev/null || skip "Debian's go-dqlite is not installed (make deps)"

for number in 1 2 3; do
    start_demo "$number"
done
eventually ".cluster" "1 voter
2 voter
3 voter" roles
expect "PUT" "$(put 1 before first)" "done"
for number in 1 2 3; do
    stop "$(pid_of "$number")" KILL 137
done

say "recovering nodes 2 and 3 at new addresses"
set --
for number in 2 3; do
    old=$WORK/data/$(db "$number")
    eval "DB_$number=127.0.0.1:$(free_port)"
    # The demo names a directory after its address.
    new=$WORK/data/$(db "$number")
    mv "$old" "$new"
    set -- "$@" --from "$new" --server "$(sed -n 's/^ID: //p' "$new/info.yaml")@$(db "$number")"
done
"$STAGE/bin/dqlite" recover "$@" --yes > "$WORK/recover.log" 2>&1 || fail "dqlite recover"
sed -n 's/^ *\$ //p' "$WORK/recover.log" | sh -e || fail "the printed commands"

# The demo opens its port for HTTP only when there is a leader, so both must start before either is awaited.
start demo-3 dqlite-demo --dir "$WORK/data" --api "$(api 3)" --db "$(db 3)" --join "$(db 1)"
start_demo 2
eventually "GET of what was there" "first" get 3 before
expect "PUT" "$(put 2 after second)" "done"
expect "GET" "$(get 3 after)" "second"
say "ok"
