#!/bin/sh
# The programs of docs/guide/embedding.md. Those in C and Go are built with the commands that stand there and the library in
# build/stage; the one in Rust is examples/visits.rs, which `cargo test` has built. The program in C serves
# Debian's shell and the client in C. Those in Rust and Go run as three nodes of a cluster each, then together
# in one. Directories and ports differ from the page. README_CARGO=1 also builds the program in Rust with the
# commands of the page, as a package of its own, which takes two minutes.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

command -v dqlite > /dev/null || skip "Debian's go-dqlite is not installed (make deps)"
export PKG_CONFIG_PATH="$STAGE/lib/pkgconfig"
C=127.0.0.1:$(free_port)
GO_1=127.0.0.1:$(free_port)
GO_2=127.0.0.1:$(free_port)
GO_3=127.0.0.1:$(free_port)
RUST_1=127.0.0.1:$(free_port)
RUST_2=127.0.0.1:$(free_port)
RUST_3=127.0.0.1:$(free_port)
RUST_4=127.0.0.1:$(free_port)
ROOT=$PWD
mkdir "$WORK/tmp" "$WORK/c" "$WORK/go" "$WORK/rust"

# blocks HEADING LANGUAGE: what the page has under a heading in a language.
blocks() {
    snippets docs/guide/embedding.md "$2" "$1" | sed -e "s|/tmp/|$WORK/tmp/|g" -e "s|127.0.0.1:9001|$C|g"
}

# build HEADING DIRECTORY: runs the commands that build the program in a directory.
build() {
    blocks "$1" sh | grep -v -e '^go mod init' -e '^\./' > "$WORK/build.sh"
    grep -q "rpath" "$WORK/build.sh" || fail "docs/guide/embedding.md builds nothing under \"$1\""
    (cd "$WORK/$2" && sh -eu "$WORK/build.sh") > "$WORK/build.log" 2>&1 || fail "docs/guide/embedding.md: $1"
    grep -q "libdqlite.so.0 => $STAGE/lib/" "$WORK/build.log" \
        || fail "docs/guide/embedding.md: $1: $(cat "$WORK/build.log")"
}

# start_here NAME COMMAND...: without a path of the library, which the program has to know.
start_here() {
    log=$1
    shift
    "$@" > "$WORK/$log.log" 2>&1 < "$WORK/input" &
    PID=$!
    STARTED="$STARTED $PID"
}

# wait_for_voters ADDRESS...: waits until exactly these nodes are the voters of their cluster.
wait_for_voters() {
    wanted=$(printf '%s\n' "$@" | sort)
    for _ in $(seq $((70 * ${CHECK_PATIENCE:-1}))); do
        voters=$(dqlite -s "$1" mydb .cluster | awk -F '|' '$3 == "voter" { print $2 }' | sort)
        [ "$voters" != "$wanted" ] || return 0
        sleep 1
    done
    fail "the voters are $voters instead of $wanted"
}

say "the installation"
# What needs another user works in a directory here. `make stage` has built everything.
mkdir "$WORK/bin"
printf '#!/bin/sh\n[ "$1" = ldconfig ] || exec "$@"\n' > "$WORK/bin/sudo"
chmod +x "$WORK/bin/sudo"
snippets docs/guide/install.md sh "From source" | grep -vx make > "$WORK/install.sh"
DESTDIR=$WORK/system PATH=$WORK/bin:$PATH sh -eu "$WORK/install.sh" > "$WORK/install.log" 2>&1 || fail "docs/guide/install.md: From source"
"$WORK/system/usr/local/bin/dqlite" --version > "$WORK/install.log" || fail "nothing is installed"

say "the program in C"
blocks "In C" c > "$WORK/c/myapp.c"
build "In C" c
mkfifo "$WORK/input"
exec 3<> "$WORK/input"
start_here c "$WORK/c/myapp-c"
wait_for_port "${C#*:}" "$PID"
expect "SELECT" "$(dqlite -s "$C" mydb "SELECT 1 + 1")" 2
snippets docs/guide/clients.md c "In C" | sed "s|127.0.0.1:9301,127.0.0.1:9302|$C|" > "$WORK/c/people.c"
snippets docs/guide/clients.md sh "In C" > "$WORK/people.sh"
expect "the client in C" "$(cd "$WORK/c" && sh -eu "$WORK/people.sh")" "Alan 41"
ldd "$WORK/c/people" | grep -q "libdqlite.so.0 => $STAGE/lib/" || fail "the client in C loads another library"
echo >&3
wait_for_end "$PID" 20 0

RUST=$PWD/${CARGO_TARGET_DIR:-target}/debug/examples/visits
say "the program in Rust, as three nodes"
blocks "In Rust" rust > "$WORK/visits.rs"
sed 1,2d examples/visits.rs | cmp - "$WORK/visits.rs" \
    || fail "docs/guide/embedding.md has another program in Rust than examples/visits.rs"
[ -x "$RUST" ] || fail "examples/visits.rs is not built; run: cargo build --examples"
if [ -n "${README_CARGO:-}" ]; then
    say "the program in Rust, as a package of its own"
    blocks "In Rust" sh | grep "^cargo " > "$WORK/cargo.sh"
    grep -q "^cargo build" "$WORK/cargo.sh" || fail "docs/guide/embedding.md does not build the program in Rust"
    # Outside the checkout, or `cargo new` would add the package to our Cargo.toml.
    new=$(mktemp -d)
    ln -s "$PWD" "$new/dqlite"
    sed -i "s|^cargo build|cp '$WORK/visits.rs' src/main.rs\n&|" "$WORK/cargo.sh"
    RUST=$WORK/myapp
    (cd "$new" && env -u CARGO_TARGET_DIR sh -eu "$WORK/cargo.sh" && mv myapp/target/debug/myapp "$RUST") \
        > "$WORK/cargo.log" 2>&1 || true
    rm -rf "$new"
    [ -x "$RUST" ] || fail "docs/guide/embedding.md: In Rust"
fi
cd "$WORK/rust"
start_here rust-1 "$RUST" "$RUST_1" "$RUST_1" "$RUST_2" "$RUST_3"
first=$PID
start_here rust-2 "$RUST" "$RUST_2" "$RUST_1" "$RUST_2" "$RUST_3"
second=$PID
start_here rust-3 "$RUST" "$RUST_3" "$RUST_1" "$RUST_2" "$RUST_3"
third=$PID
for number in 1 2 3; do
    wait_for_line "$WORK/rust-$number.log" "visits: [123]"
done
stop "$first" TERM 0
start_here rust-1 "$RUST" "$RUST_1" "$RUST_1" "$RUST_2" "$RUST_3"
wait_for_line "$WORK/rust-1.log" "visits: 4"
stop "$second" INT 0
stop "$PID" TERM 0
stop "$third" TERM 0
cd "$ROOT"

. tests/system/support/go_env.sh
reason=$(sh tests/system/support/go_modules.sh) || skip "the program in Go: $reason"
say "the program in Go, as three nodes"
sed "s|/tmp/|$WORK/tmp/|g" examples/go/main.go > "$WORK/go/main.go"
version=$(sed -n 's|.*github.com/canonical/go-dqlite/v3 ||p' tests/system/support/go-app/go.mod)
grep -q "go get github.com/canonical/go-dqlite/v3/app@$version\$" docs/guide/embedding.md \
    || fail "docs/guide/embedding.md does not get go-dqlite $version"
cp tests/system/support/go-app/go.mod tests/system/support/go-app/go.sum "$WORK/go/"
build "In Go" go
start_here go-1 "$WORK/go/myapp-go" "$GO_1"
first=$PID
wait_for_line "$WORK/go-1.log" "visits: 1"
start_here go-2 "$WORK/go/myapp-go" "$GO_2" "$GO_1"
second=$PID
wait_for_line "$WORK/go-2.log" "visits: 2"
start_here go-3 "$WORK/go/myapp-go" "$GO_3" "$GO_1"
third=$PID
wait_for_line "$WORK/go-3.log" "visits: 3"
expect "servers" "$(dqlite -s "$GO_1" mydb .cluster | wc -l)" 3
stop "$first" TERM 0
expect "visits without the first" "$(dqlite -s "$GO_2,$GO_3" mydb "SELECT count(*) FROM visits")" 3

say "Go and Rust in one cluster"
# The second node opens the directory of Go, the fourth is new.
stop "$second" TERM 0
mv "$WORK/tmp/myapp-go-$GO_2" "$WORK/rust/data/$GO_2"
cd "$WORK/rust"
start_here mixed-2 "$RUST" "$GO_2"
second=$PID
wait_for_line "$WORK/mixed-2.log" "visits: 4"
start_here mixed-4 "$RUST" "$RUST_4" "$GO_2" "$GO_3"
fourth=$PID
wait_for_line "$WORK/mixed-4.log" "visits: 5"
# The first node is down but may still be a voter, so stopping the third could cost the quorum. The handover of
# go-dqlite does not prevent that: it skips a successor that takes 2 s to answer. So wait until role management
# has given the first node's vote to the fourth. A leader in Go adjusts the roles only every 30 s.
wait_for_voters "$GO_2" "$GO_3" "$RUST_4"
# Without any node in Go, then with a directory of Rust opened by Go.
stop "$third" TERM 0
stop "$second" TERM 0
mv "$WORK/rust/data/$GO_2" "$WORK/tmp/myapp-go-$GO_2"
start_here mixed-go-2 "$WORK/go/myapp-go" "$GO_2"
second=$PID
wait_for_line "$WORK/mixed-go-2.log" "visits: 6"
stop "$second" TERM 0
stop "$fourth" TERM 0
say "ok"
