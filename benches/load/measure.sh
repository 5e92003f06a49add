#!/bin/sh
# measure.sh NAME: runs NAME.py of this folder, which measures a table on nodes of `dqlite serve` or,
# for hosts, of the C API. It builds no Rust, and fails only if an answer is wrong. All have these settings:
#
#     BENCH_PREFIX  the installation that is measured; build/stage without it
#     BENCH_ONLY    a regular expression for the titles of the only rows
#     BENCH_DIR     where the data directories are made; build without it
#     UPDATE_DOCS   1: hosts, bank, large, leader and website also copy build/bench/NAME.page.md into
#                   docs/reference/performance.md
set -eu
cd "$(dirname "$0")/../.."

case ${1:-} in
hosts | bank | habits | leader | website | growth | pages | memory | large | undo) ;;
*)
    echo "usage: measure.sh hosts|bank|habits|leader|website|growth|pages|memory|large|undo" >&2
    exit 2
    ;;
esac
STAGE=$(realpath -m "${BENCH_PREFIX:-build/stage}")
if [ ! -x "$STAGE/bin/dqlite" ]; then
    echo "$1: there is no $STAGE/bin/dqlite; run make stage, or set BENCH_PREFIX" >&2
    exit 1
fi
mkdir -p build/bench
WORK=$(realpath "$(mktemp -d "${BENCH_DIR:-build}/$1.XXXXXX")")
pid=""
# Nodes may still write for a moment after an interruption.
trap '[ -z "$pid" ] || { kill -KILL "$pid" || true; sleep 1; }; rm -rf "$WORK"' EXIT
trap 'exit 130' INT TERM

# build_go FOLDER: builds that program of go/ as $WORK/load-go.
build_go() {
    . tests/system/support/go_env.sh
    mkdir "$WORK/go"
    cp "benches/load/go/$1/main.go" tests/system/support/go-app/go.* "$WORK/go"
    go build -C "$WORK/go" -tags nosqlite3 -o "$WORK/load-go"
}

TABLE=$1
skip() {
    echo "$TABLE: skipped: $*"
    exit 77
}

python=python3
case $1 in
hosts)
    dpkg-query -L libdqlite0 > /dev/null || skip "Debian's libdqlite0 is not installed (make deps)"
    PEER_PREFIX=$(sh tests/system/support/peer.sh unstable) || skip "$PEER_PREFIX"
    sh tests/system/support/go_modules.sh
    build_go hosts
    export PEER_PREFIX MEMBER="$WORK/member"
    cc -std=gnu23 -Wall -Wextra -Wno-address -Iinclude -o "$MEMBER" c-tests/member.c "$STAGE/lib/libdqlite.so.0"
    ;;
bank | growth | leader | pages)
    . benches/load/load.sh
    ;;
website)
    python=build/django/bin/python
    [ -x $python ] || python3 -m venv build/django
    $python -m pip -q --disable-pip-version-check install -r examples/django/requirements.txt
    ;;
esac
if [ "$1" = bank ] && sh tests/system/support/go_modules.sh >&2; then
    build_go bank
fi
missing=$(sh tests/system/support/namespaces.sh)
case $1 in
pages | memory | large | undo)
    set -- "$python" -B "benches/load/$1.py"
    ;;
*)
    [ -z "$missing" ] || skip "$missing"
    set -- sh tests/system/support/namespaces.sh "$python" -B "benches/load/$1.py"
    ;;
esac
export BENCH_PREFIX="$STAGE" WORK PYTHONPATH="$PWD/tests/system/support:$PWD/examples/django"
CHECK_PATIENCE=${CHECK_PATIENCE:-10} setpriv --pdeathsig KILL "$@" &
pid=$!
status=0
wait "$pid" || status=$?
pid=""
[ "$status" -eq 0 ] || find "$WORK" -name '*.log' -exec tail -v -n 5 {} + >&2
exit "$status"
