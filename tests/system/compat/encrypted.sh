#!/bin/sh
# A node in Rust and two in Go form a cluster with encrypted connections. They have the same certificate, from
# `dqlite certificate`. The node in Rust is testkit/src/bin/encrypted.rs.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh
. tests/system/support/go_env.sh

RUST=$PWD/${CARGO_TARGET_DIR:-target}/debug/encrypted
[ -x "$RUST" ] || fail "encrypted.rs is not built; run: cargo build --workspace"
reason=$(sh tests/system/support/go_modules.sh) || skip "$reason"
export CGO_CFLAGS="-O1 -I$STAGE/include" CGO_LDFLAGS="-L$STAGE/lib"
(cd tests/system/support/go-app && go build -tags libsqlite3 -o "$WORK/go-app" .)

mkdir "$WORK/1" "$WORK/2" "$WORK/3"
"$STAGE/bin/dqlite" certificate cluster --out "$WORK/cluster" > /dev/null
cp "$WORK/cluster.crt" "$WORK/cluster.key" "$WORK/3"
# The program in Go counts its ports up from the first one.
port=$(free_port)
address=127.0.0.1:$((port + 2))

say "two nodes in Go"
start go-1 "$WORK/go-app" node "$WORK" 1 "$port" 1
first=$PID
wait_for_line "$WORK/go-1.log" ".* ready"
start go-2 "$WORK/go-app" node "$WORK" 2 "$port" 1
second=$PID
wait_for_line "$WORK/go-2.log" ".* ready"

# node NAME ADDRESS...: runs the node in Rust until its input ends.
node() {
    name=$1
    shift
    mkfifo "$WORK/$name"
    "$RUST" "$WORK/3" "$address" "$@" < "$WORK/$name" > "$WORK/$name.log" 2>&1 &
    PID=$!
    STARTED="$STARTED $PID"
    exec 3> "$WORK/$name"
}

say "a node in Rust joins, goes and comes back"
node rust-1 "127.0.0.1:$port"
wait_for_line "$WORK/rust-1.log" "starts: 1"
exec 3>&-
wait_for_end "$PID" 20 0
node rust-2
wait_for_line "$WORK/rust-2.log" "starts: 2"
exec 3>&-
wait_for_end "$PID" 20 0
kill -KILL "$first" "$second"
say "ok"
