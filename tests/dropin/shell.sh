#!/bin/sh
# The SQL shell of the program `dqlite`, by pipe and in a terminal (shell.py), with a node of this library and
# with one of C. Debian's shell is the comparison.
set -eu
cd "$(dirname "$0")/../.."
. tests/dropin/setup.sh

command -v dqlite-demo > /dev/null || skip "Debian's go-dqlite is not installed (make deps)"
for library in ours C; do
    [ "$library" = ours ] || LIBRARY_PATH=$(debian_library_path)
    address=127.0.0.1:$(free_port)
    start "node-$library" dqlite-demo --dir "$WORK/$library" --api "127.0.0.1:$(free_port)" --db "$address"
    wait_for_port "${address#*:}" "$PID"
    expect_library "$PID"
    say "the shell with a node of $library"
    mkdir "$WORK/home-$library"
    HOME=$WORK/home-$library within 60 \
        python3 tests/dropin/shell.py "$STAGE/bin/dqlite" "$address" "$library"
    stop "$PID" TERM 0
done
say "ok"
