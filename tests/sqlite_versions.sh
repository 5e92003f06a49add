#!/bin/sh
# Runs the tests of SQL with other releases of SQLite: the oldest that is supported, the last one without
# `PRAGMA writable_schema=RESET`, and the newest. micromamba installs them from conda-forge into build/sqlite.
# The test programs are those of `cargo test`; only the shared library differs. SQLITE_VERSIONS selects some.
set -eu
cd "$(dirname "$0")/.."

CARGO=${CARGO:-cargo}

# Tests that use RETURNING, which SQLite has since 3.35.
WITH_RETURNING="a_write_that_fails_by_itself_keeps a_write_whose_rows_cannot_be_sent a_client_that_may_only_read
a_write_that_has_ended_is_committed_once an_update_whose_rows_nobody_reads the_state_is_reported_before
a_statement_that_rolls_its_transaction_back an_exec_whose_commit_fails exec_of_a_statement_that_returns_rows
rows_of_returning_are_written"

skip() {
    echo "sqlite_versions: skipped: $*"
    exit 77
}

# install VERSION: the newest release is looked up each time.
install() {
    package="sqlite=$1"
    if [ "$1" = newest ]; then
        package=libsqlite
    elif [ -e "build/sqlite/$1/lib/libsqlite3.so.0" ]; then
        return
    fi
    rm -rf "build/sqlite/$1"
    command -v micromamba > /dev/null || skip "micromamba is missing, which installs other releases of SQLite"
    micromamba create -y -q -p "$PWD/build/sqlite/$1" -c conda-forge "$package" > /dev/null \
        || skip "micromamba cannot install $package"
}

# run TARGET FILTER...: runs the tests of one program with the library in $libraries.
run() {
    program=$(echo "$programs" | sed -n "s|.*(\(.*/$1-[0-9a-f]*\))\$|\1|p")
    shift
    if ! LD_LIBRARY_PATH=$libraries ldd "$program" | grep -q "$libraries/libsqlite3"; then
        echo "sqlite_versions: $program does not load the SQLite in $libraries" >&2
        exit 1
    fi
    for name in $skipped; do
        set -- "$@" --skip "$name"
    done
    LD_LIBRARY_PATH=$libraries "$program" --quiet "$@" || failed="$failed $version"
}

if ! programs=$("$CARGO" test --color never --no-run --lib --test node --test vfs 2>&1); then
    echo "$programs"
    exit 1
fi
failed=""
for version in ${SQLITE_VERSIONS:-3.34 3.36 newest}; do
    install "$version"
    # A directory of its own, so that no other library of conda-forge replaces that of the system.
    libraries=$PWD/build/sqlite/$version/alone
    mkdir -p "$libraries"
    ln -sf ../lib/libsqlite3.so.0 "$libraries"
    skipped=""
    [ "$version" != 3.34 ] || skipped=$WITH_RETURNING
    echo "== SQLite $version: $(basename "$(find "build/sqlite/$version/conda-meta" -name '*sqlite-*' | head -n 1)" .json)"
    run dqlite sqlite:: db:: vfs:: node::session::gateway::
    run vfs behaviour:: revisions:: readers::
    run node connection:: unusual_requests:: side_effects:: schema:: single_node:: sqllogictest:: tables:: \
        statements_that_recurse definitions_that_refer
done
[ -z "$failed" ] || { echo "sqlite_versions: tests have failed with SQLite$failed" >&2; exit 1; }
echo "sqlite_versions: ok"
