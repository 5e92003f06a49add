#!/bin/sh
# go-dqlite's own tests and the program in go-app, built by cgo with our header and linked with our library. A test may
# fail or be skipped only if go_expected.txt says so, and why. GO_SUITES ("3") names the major versions of go-dqlite, 1 to
# 3, or none; GO_PREFIX another library with include/ and lib/, to see what it gives; GO_RACE=1 adds the race detector;
# GO_APP=0 leaves go-app out.
set -eu
cd "$(dirname "$0")/../../.."
. tests/system/support/setup.sh
. tests/system/support/go_env.sh

SUITES=${GO_SUITES-3}
PREFIX=${GO_PREFIX:-$STAGE}
LIBRARY_PATH=$PREFIX/lib
# Without vet, which finds fault with comments of version 1 that its own Go let pass.
FLAGS="-tags libsqlite3 -p=2 -vet=off"
[ -z "${GO_RACE:-}" ] || FLAGS="$FLAGS -race"
RAFT=$PWD/build/go/raft
export CGO_CFLAGS="-O1 -I$PREFIX/include -I$RAFT" CGO_LDFLAGS="-L$PREFIX/lib -L$RAFT"

# The suites are separate words.
# shellcheck disable=SC2086
reason=$(sh tests/system/support/go_modules.sh $SUITES) || skip "$reason"
# Every test program has a network of its own, since they use the same ports.
ALONE="unshare --net --mount sh $PWD/tests/system/compat/go_alone.sh"
[ "$(id -u)" -eq 0 ] || ALONE="unshare --user --map-root-user ${ALONE#unshare }"
$ALONE true 2> /dev/null || skip "network namespaces are not permitted"

# app NAME COMMAND...: a scenario of go-app; COMMAND is its first words, before its directory and port.
app() {
    name=$1
    shift
    mkdir "$WORK/$name"
    status=0
    # What it is run with is separate words, here and below.
    # shellcheck disable=SC2086
    with_library 200 $ALONE "$WORK/go-app" "$@" "$WORK/$name" 9001 > "$WORK/go-app-$name.log" 2>&1 || status=$?
    if [ "$status" -ne 0 ]; then
        tail -n 5 "$WORK/$name"/*.log >&2
        fail "go-app $*: exit code $status"
    fi
    sed -n 's/^/go-app: /p' "$WORK/go-app-$name.log"
}

# Tests that are run by themselves. The first takes for granted that the servers that the test before it has left running
# cannot elect a leader within seconds: ours can. The others end their program, with the C library too, when a server
# dials another one that the test has just closed.
APART="benchmark/TestNew_ClusteredTimeout app/TestExternalConn app/TestExternalConnWithTCP app/TestExternalConnWithPipe"

# suite MAJOR: the tests of a version of go-dqlite.
suite() {
    results=$WORK/go-v$1.json
    say "the tests of go-dqlite, $(cat "build/go/v$1.version")"
    # Each of these sleeps for up to 20 seconds, so they run by themselves too, and sleep at the same time.
    sleepers=$(sed -n 's|^func \(TestRolesAdjustment_[A-Za-z_]*\)(.*|app/\1|p' "build/go/v$1/app/app_test.go" | xargs)
    apart="${sleepers:+$sleepers }$APART"
    pattern=$(echo "$apart" | sed 's|[a-z]*/|^|g; s/ /$|/g; s/$/$/')
    # Exit codes say nothing here: the results are compared with what is expected.
    # shellcheck disable=SC2086
    (cd "build/go/v$1" && with_library 600 go test -json -count=1 -timeout="$((500 * ${CHECK_PATIENCE:-1}))s" $FLAGS -exec "$ALONE" -skip "$pattern" ./...) \
        > "$results" 2> "$WORK/go-v$1.log" || true
    for package in app benchmark; do
        # shellcheck disable=SC2086
        (cd "build/go/v$1" && go test $FLAGS -c -o "$WORK/$package.test" "./$package") || fail "$package cannot be built"
    done
    converter=$(go tool -n test2json)
    module=$(sed -n 's/^module //p' "build/go/v$1/go.mod")
    for test in $apart; do
        # Through a pipe, a test that ends its program has no result, as with `go test`.
        # shellcheck disable=SC2086
        (cd "build/go/v$1/${test%/*}" \
            && with_library 100 $ALONE "$WORK/${test%/*}.test" -test.v=test2json -test.run "^${test#*/}$") 2>&1 \
            | "$converter" -t -p "$module/${test%/*}" > "$WORK/${test#*/}.json" &
        # A test must have set up its cluster before roles are first adjusted, so no two start together.
        sleep 2
    done
    wait
    for test in $apart; do
        grep -q -e '"Action":"run"' -e "no tests to run" "$WORK/${test#*/}.json" || fail "$test has not started"
        cat "$WORK/${test#*/}.json" >> "$results"
    done
    python3 tests/system/compat/go_results.py "v$1" "$results" tests/system/compat/go_expected.txt || fail "see above"
}

if [ "${GO_APP:-1}" != 0 ]; then
    say "go-app with $LIBRARY_PATH/libdqlite.so.0"
    (cd tests/system/support/go-app && go vet -tags libsqlite3 . && go build -tags libsqlite3 -o "$WORK/go-app" .)
    app losses
    app roles roles
fi
for major in $SUITES; do
    suite "$major"
done
say "ok"
