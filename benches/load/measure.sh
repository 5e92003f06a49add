#!/bin/sh
# measure.sh NAME: runs NAME.py of this folder, which measures a table on nodes of `dqlite serve`. It builds no
# Rust, prints each row as it comes, and fails only if an answer is wrong. All tables have these settings:
#
#     BENCH_PREFIX  the installation that is measured; build/stage without it
#     BENCH_ONLY    a regular expression for the titles of the only rows
#     BENCH_DIR     where the data directories are made; build without it
#     UPDATE_DOCS   1: bank, large, leader and website also copy build/bench/NAME.page.md into docs/reference/performance.md
set -eu
cd "$(dirname "$0")/../.."

case ${1:-} in
bank | habits | leader | website | growth | pages | memory | large | undo) ;;
*)
    echo "usage: measure.sh bank|habits|leader|website|growth|pages|memory|large|undo" >&2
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

python=python3
case $1 in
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
    . tests/system/support/go_env.sh
    mkdir "$WORK/go"
    cp benches/load/go/bank/main.go tests/system/support/go-app/go.* "$WORK/go"
    go build -C "$WORK/go" -tags nosqlite3 -o "$WORK/load-go"
fi
missing=$(sh tests/system/support/namespaces.sh)
case $1 in
pages | memory | large | undo)
    set -- "$python" -B "benches/load/$1.py"
    ;;
*)
    if [ -n "$missing" ]; then
        echo "$1: skipped: $missing"
        exit 77
    fi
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
