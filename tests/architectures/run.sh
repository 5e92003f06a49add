#!/bin/sh
# run.sh [ARCHITECTURE...]: compiles the library and its tests for another processor, and runs them under qemu's emulation of
# it: the unit tests of what has formats, the recordings of C releases, the C program c-tests/lifecycle.c, a cluster of three
# in which one node has the other processor and one the C library, and data directories that go from there to C and back.
# Prints a table. Logs and programs are below build/architectures. Without arguments: all of them.
#
# Needs qemu-user, a cross compiler for C, and Rust's standard library for the processor, which rustup adds here if it is
# missing. SQLite and the libc for the processor come from this system's Debian, or from the first one that has the processor.
# What is missing is skipped.
set -eu
cd "$(dirname "$0")/../.."
NAME=architectures
. tests/system/support/setup.sh
. tests/system/support/members.sh

CARGO=${CARGO:-cargo}
BUILD=$PWD/build/architectures
OWN_SUITE=$(. /etc/os-release && [ "$ID" = debian ] && echo "$VERSION_CODENAME") || skip "this is not Debian"
[ -n "$C_LIBRARY_PATH" ] || skip "Debian's libdqlite0 is not installed (make deps)"
mkdir -p "$BUILD"

# describe ARCHITECTURE: what Rust, the C compiler and qemu call it. x86-64 runs the programs of i386 without an emulator.
describe() {
    SUITE=$OWN_SUITE
    case $1 in
    s390x) RUST=s390x-unknown-linux-gnu GNU=s390x-linux-gnu QEMU=qemu-s390x ABOUT="64 bits, big-endian" ;;
    arm64) RUST=aarch64-unknown-linux-gnu GNU=aarch64-linux-gnu QEMU=qemu-aarch64 ABOUT="64 bits, little-endian" ;;
    ppc64el) RUST=powerpc64le-unknown-linux-gnu GNU=powerpc64le-linux-gnu QEMU="qemu-ppc64le -p 65536"
        ABOUT="64 bits, little-endian, memory pages of 64 KiB" ;;
    riscv64) RUST=riscv64gc-unknown-linux-gnu GNU=riscv64-linux-gnu QEMU=qemu-riscv64 ABOUT="64 bits, little-endian"
        [ "$SUITE" != bookworm ] || SUITE=trixie ;;
    i386) RUST=i686-unknown-linux-gnu GNU=i686-linux-gnu QEMU="" ABOUT="32 bits, little-endian" ;;
    *) fail "unknown architecture $1" ;;
    esac
}

# Prints why an architecture cannot be tried here; nothing if it can.
missing() {
    [ -z "$QEMU" ] || command -v "${QEMU%% *}" > /dev/null || { echo "${QEMU%% *} is missing (package qemu-user)"; return; }
    command -v "$GNU-gcc" > /dev/null || { echo "$GNU-gcc is missing (package gcc-$GNU)"; return; }
    if ! rustc --print target-libdir --target "$RUST" 2> /dev/null | xargs ls > /dev/null 2>&1; then
        rustup target add "$RUST" > /dev/null 2>&1 || { echo "Rust's standard library for $RUST is missing"; return; }
    fi
    sh tests/packaging/unpack.sh "$SUITE" "$1" "$BUILD/$1" libc6 libgcc-s1 libsqlite3-0 libsqlite3-dev || return 0
    # Since Debian 13, packages have all their libraries below /usr.
    [ -e "$ROOT/lib" ] || ln -s usr/lib "$ROOT/lib"
    [ -n "$QEMU" ] || "$ROOT/lib/ld-linux.so.2" --version > /dev/null 2>&1 || echo "this system runs no programs for $1"
}

# fill_pages FILE...: extends programs and libraries to whole memory pages. Otherwise qemu 7.2 refuses system calls with static
# variables that lie between the end of a file and the end of its last page of 64 KiB.
fill_pages() {
    truncate -s %64K "$@"
}

# starter [DIRECTORY]: prints the command that starts a program for the architecture, with the libraries in the directory.
starter() {
    loader=$(echo "$ROOT"/lib/*-linux-gnu/ld*.so.?)
    echo "${QEMU:+$QEMU }$loader --library-path $*:$(dirname "$loader"):$LIBRARIES_OF_DEBIAN"
}

# SQLite may be from a newer Debian than the libc of the compiler.
NEWER_LIBC=-Wl,--allow-shlib-undefined

# cross ARGUMENTS...: cargo for the architecture, whose test programs run under qemu. Without debug information, which would
# take gigabytes. Only the checksums of the recordings are optimised: they would take minutes.
cross() {
    variable=$(echo "$RUST" | tr 'a-z-' 'A-Z_')
    env PKG_CONFIG_ALLOW_CROSS=1 "PKG_CONFIG_SYSROOT_DIR=$ROOT" "PKG_CONFIG_LIBDIR=$LIBRARIES_OF_DEBIAN/pkgconfig" \
        "CARGO_TARGET_${variable}_LINKER=$GNU-gcc" "CARGO_TARGET_${variable}_RUNNER=$(starter)" \
        "CARGO_TARGET_${variable}_RUSTFLAGS=-C link-arg=$NEWER_LIBC" \
        "CC_$(echo "$RUST" | tr - _)=$GNU-gcc" "CARGO_TARGET_DIR=$BUILD/target" "CARGO_BUILD_TARGET=$RUST" \
        CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 \
        "$CARGO" --config 'profile.dev.package.sha2.opt-level=3' "$@"
}

# Modules with formats, and those that use memory and files in special ways.
MODULES="codec:: raft:: store:: vfs:: wire::"
# This test simulates thousands of failing disks, which takes more than five minutes here.
SKIPPED="--skip whatever_operation_fails_is_told_and_nothing_reported_is_lost"
# These tests start their own program again, which needs the emulator, or look at the memory of the process.
SKIPPED="$SKIPPED --skip a_write_that_ends_inside_a_block --skip the_node_is_told_once_when_much_was_freed --skip glibc::"
RECORDINGS="--test raft_scenarios --test store --test conformance --test vfs"
# These modules of those programs compute for too long under the emulator.
NO_RECORDINGS="--skip damage:: --skip digest:: --skip disk_mode:: --skip model:: --skip readers::"

# try NAME COMMAND...: runs a test in a shell of its own, which `fail` ends, and counts it.
try() {
    what=$1
    shift
    RUN=$((RUN + 1))
    if ("$@") > "$BUILD/$ARCHITECTURE-$what.log" 2>&1; then
        PASSED=$((PASSED + 1))
    else
        say "$ARCHITECTURE: $what failed, see $BUILD/$ARCHITECTURE-$what.log"
    fi
}

# The C programs, linked with the library for the architecture.
compile_c() {
    set -- -std=gnu11 -pthread -Iinclude "-I$ROOT/usr/include" "-L$LIBRARIES" "-L$LIBRARIES_OF_DEBIAN" "$NEWER_LIBC"
    "$GNU-gcc" c-tests/member.c "$@" -Wno-address -ldqlite -lsqlite3 -o "$LIBRARIES/member"
    "$GNU-gcc" c-tests/recover.c "$@" -ldqlite -lsqlite3 -o "$LIBRARIES/recover"
    "$GNU-gcc" c-tests/lifecycle.c c-tests/checks.c c-tests/wire_client.c "$@" -ldqlite -lsqlite3 -o "$LIBRARIES/lifecycle"
    fill_pages "$LIBRARIES/member" "$LIBRARIES/recover" "$LIBRARIES/lifecycle"
}

# The C programs find their library by this script, see tests/system/support/with_library.sh.
try_library() {
    LIBRARIES=$BUILD/$1-library
    mkdir -p "$LIBRARIES"
    cp "$BUILD/target/$RUST/debug/deps/libdqlite.so" "$LIBRARIES/libdqlite.so.0"
    ln -sf libdqlite.so.0 "$LIBRARIES/libdqlite.so"
    cat > "$LIBRARIES/run" << END
program=$LIBRARIES/\$(basename "\$1")
shift
exec $(starter "$LIBRARIES") "\$program" "\$@"
END
    compile_c
    mkdir "$WORK/$1"
    try lifecycle timeout 300 \
        sh "$LIBRARIES/run" lifecycle "$WORK/$1" "127.0.0.1:$(free_port)" "127.0.0.1:$(free_port)"
    export FOREIGN_LIBRARY_PATH="$LIBRARIES"
    try cluster scenario 600 compat/mixed "$WORK" processors
    try directories exchange_directories
}

# Between the library for the architecture and C.
exchange_directories() {
    OUR_LIBRARY_PATH=$LIBRARIES
    scenario 400 compat/exchange "$WORK" clean killed-idle killed-under-writers
}

# Counts what cargo says about the test programs.
count() {
    sed -n "s/^test result: .* \([0-9]*\) $1;.*/\1/p" "$2" | awk '{ sum += $1 } END { print sum + 0 }'
}

TABLE=$WORK/table
try_architecture() {
    ARCHITECTURE=$1
    describe "$1"
    ROOT=$BUILD/$1
    reason=$(missing "$1")
    if [ -n "$reason" ]; then
        echo "| $1 | $ABOUT | skipped: $reason | | |" >> "$TABLE"
        return
    fi
    LIBRARIES_OF_DEBIAN=$(echo "$ROOT"/usr/lib/*-linux-gnu)
    fill_pages "$ROOT"/lib/*-linux-gnu/*.so* "$LIBRARIES_OF_DEBIAN"/*.so*
    RUN=0
    PASSED=0
    log=$BUILD/$1-tests.log
    begun=$(date +%s)
    say "$1: compiling"
    # The shared library is the one that is built for the tests, so each crate is compiled once.
    # shellcheck disable=SC2086
    if ! cross test -p dqlite -p dqlite-protocol --no-run --lib $RECORDINGS > "$log" 2>&1; then
        say "$1: the library cannot be compiled, see $log"
        echo "| $1 | $ABOUT | 1 | 0 | |" >> "$TABLE"
        return
    fi
    say "$1: C programs, a cluster and data directories"
    try_library "$1"
    say "$1: unit tests and recordings"
    # Random tests have fewer cases, and simulated disks fewer crashes. These variables are several words.
    export PROPTEST_CASES=8 CRASH_IMAGES=100
    status=0
    # shellcheck disable=SC2086
    cross test -p dqlite -p dqlite-protocol --lib -- $MODULES $SKIPPED > "$log" 2>&1 || status=1
    # shellcheck disable=SC2086
    cross test -p dqlite -p dqlite-protocol --no-fail-fast $RECORDINGS -- $SKIPPED $NO_RECORDINGS >> "$log" 2>&1 || status=1
    failed=$(count failed "$log")
    # A program that crashes has no result.
    [ "$status" -eq 0 ] || [ "$failed" -gt 0 ] || failed=1
    [ "$failed" -eq 0 ] || say "$1: not all tests passed, see $log"
    PASSED=$((PASSED + $(count passed "$log")))
    RUN=$((RUN + $(count passed "$log") + failed))
    echo "| $1 | $ABOUT | $RUN | $PASSED | $(($(date +%s) - begun)) |" >> "$TABLE"
}

[ $# -gt 0 ] || set -- arm64 s390x ppc64el riscv64 i386
for architecture in "$@"; do
    try_architecture "$architecture"
done
echo "| architecture | | tests run | passed | seconds |"
echo "|---|---|--:|--:|--:|"
cat "$TABLE"
grep -q -v "skipped: " "$TABLE" || skip "$(sed 's/.*skipped: \(.*\) | | |$/\1/' "$TABLE" | head -n 1)"
awk -F '|' '$4 !~ /skipped/ && $4 != $5 { failed = 1 } END { exit failed }' "$TABLE" || fail "not all tests passed"
