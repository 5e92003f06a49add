#!/bin/sh
# docs/guide/clients.md: the nodes of the README run with `dqlite serve`, and its programs and commands as they stand there, each of which
# must also see the rows of those before it. The one in Rust is examples/people.rs, which `cargo test` has built.
# The one in Python is the first of docs/guide/python.md. Directories and ports differ from the pages.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh

export PKG_CONFIG_PATH="$STAGE/lib/pkgconfig" PATH="$STAGE/bin:$PATH"
PORT_1=$(free_port)
PORT_2=$(free_port)
PORT_3=$(free_port)
mkdir "$WORK/shell" "$WORK/c" "$WORK/go" "$WORK/python"

# blocks HEADING LANGUAGE [PAGE]: what the page has under a heading in a language.
blocks() {
    snippets "${3:-docs/guide/clients.md}" "$2" "$1" \
        | sed -e "s|/tmp/|$WORK/|g" -e "s|:9301|:$PORT_1|g" -e "s|:9302|:$PORT_2|g" -e "s|:9303|:$PORT_3|g"
}

# run HEADING DIRECTORY [PAGE]: runs the commands there, without those that download. Their output is in DIRECTORY.log.
run() {
    page=${3:-docs/guide/clients.md}
    blocks "$1" sh "$page" | sed -e '/^go mod init/d' -e '/^python3 -m venv/d' > "$WORK/$2.sh"
    [ -s "$WORK/$2.sh" ] || fail "$page has no commands under \"$1\""
    # The first build in Go on a machine also compiles the standard library.
    (cd "$WORK/$2" && within 600 sh -eu "$WORK/$2.sh") > "$WORK/$2.log" 2>&1 || fail "$page: $1"
}

# expect_people NAME OUTPUT: a program must print the rows of those before it, and its own at the end.
expect_people() {
    PEOPLE="$PEOPLE
$1"
    expect "the program" "$2" "$PEOPLE"
}

say "the nodes"
blocks "An unchanged SQLite program" sh README.md | grep "^dqlite serve" > "$WORK/serve.sh"
all=$(blocks "An unchanged SQLite program" sh README.md | sed -n "s/^ALL=//p")
for server in 1 2 3; do
    # The commands end with "&", which `start` does in its own way.
    command=$(sed -n "${server}s/ &\$//p" "$WORK/serve.sh" | sed "s/\$ALL/$all/")
    # shellcheck disable=SC2086
    start "serve-$server" $command
done

# The clients wait until there is a leader.
say "the shell"
run "In the shell" shell
expect "the shell" "$(cat "$WORK/shell.log")" "Edgar|47"
PEOPLE="Edgar 47"

say "Rust"
blocks "In Rust" rust > "$WORK/people.rs"
sed 1,2d examples/people.rs | cmp - "$WORK/people.rs" \
    || fail "docs/guide/clients.md has another program in Rust than examples/people.rs"
RUST=${CARGO_TARGET_DIR:-target}/debug/examples/people
[ -x "$RUST" ] || fail "examples/people.rs is not built; run: cargo build --examples"
addresses=$(blocks "In Rust" sh | sed -n 's/^cargo run -- //p')
# The addresses are separate words.
# shellcheck disable=SC2086
expect_people "Ada 36" "$(within 60 "$RUST" $addresses)"

say "C"
blocks "In C" c > "$WORK/c/people.c"
run "In C" c
expect_people "Alan 41" "$(cat "$WORK/c.log")"

say "Python"
if [ -x build/venv/bin/python ]; then
    blocks "Connect with asyncio" python docs/guide/python.md > "$WORK/python/people.py"
    ln -s "$PWD/build/venv" "$WORK/python/venv"
    run "Connect with asyncio" python docs/guide/python.md
    expect_people "Barbara 40" "$(cat "$WORK/python.log")"
else
    skip "the Python clients are missing (make deps)"
fi

. tests/system/support/go_env.sh
reason=$(sh tests/system/support/go_modules.sh) || skip "the program in Go: $reason"
say "Go"
version=$(sed -n 's|.*github.com/canonical/go-dqlite/v3 ||p' tests/system/support/go-app/go.mod)
grep -q "go get github.com/canonical/go-dqlite/v3/driver@$version\$" docs/guide/clients.md \
    || fail "docs/guide/clients.md does not get go-dqlite $version"
blocks "In Go" go > "$WORK/go/main.go"
cp tests/system/support/go-app/go.mod tests/system/support/go-app/go.sum "$WORK/go/"
run "In Go" go
expect_people "Grace 37" "$(cat "$WORK/go.log")"
say "ok"
