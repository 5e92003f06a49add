#!/bin/sh
# The torture program of torture.c with a tool that watches it.
#
#   TORTURE_TOOL=valgrind|tsan|none   memcheck, ThreadSanitizer on a library built for it, neither
#   TORTURE_SECONDS=, SEED=           how long, and the random numbers
#
# tsan needs the nightly toolchain with rust-src, since the standard library is built with the sanitizer, too,
# and so is a private copy of SQLite: what is not instrumented would be reported as racing. The build stays in
# build/tsan.
set -eu
cd "$(dirname "$0")/.."
NAME=torture
. tests/system/support/setup.sh

TORTURE_TOOL=${TORTURE_TOOL:-valgrind}
export TORTURE_SECONDS="${TORTURE_SECONDS:-600}"
[ -n "${SEED:-}" ] || SEED=$(od -An -N3 -tu4 /dev/urandom | tr -d ' ')
export SEED
export PKG_CONFIG_PATH="$STAGE/lib/pkgconfig"
WARNINGS="-Wall -Wextra -Wpedantic -Wstrict-prototypes -Werror"
SOURCES="c-tests/torture.c c-tests/torture_handles.c c-tests/torture_clients.c c-tests/wire_client.c"
DATA=$WORK/data
LIMIT=$((TORTURE_SECONDS + 1200))
mkdir "$DATA"

# Flags and sources are separate words throughout.
# shellcheck disable=SC2086
build_with_library() {
    cc -std=gnu23 -g -pthread $WARNINGS $SOURCES $(pkg-config --cflags --libs dqlite) -lsqlite3 -o \
        "$WORK/torture"
}

# The runtime of the sanitizer is that of the Rust toolchain: gcc's own would not know what rustc calls.
# shellcheck disable=SC2086
build_for_tsan() {
    triple=$(rustc +nightly -vV | sed -n 's/^host: //p')
    [ -d "$(rustc +nightly --print sysroot)/lib/rustlib/src" ] \
        || skip "no rust-src: rustup component add rust-src --toolchain nightly"
    say "building library and SQLite with ThreadSanitizer"
    # rustix shall call the C library, whose mmap and munmap the sanitizer sees.
    RUSTFLAGS="-Zsanitizer=thread --cfg rustix_use_libc" CFLAGS="-fsanitize=thread -g -O1" \
        CARGO_PROFILE_DEV_OPT_LEVEL=1 CARGO_TARGET_DIR=build/tsan \
        cargo +nightly rustc --quiet -Zbuild-std --target "$triple" --lib \
        --features bundled-sqlite --crate-type staticlib
    link_for_tsan torture $SOURCES
    link_for_tsan client c-tests/client.c c-tests/checks.c c-tests/wire_client.c
}

# link_for_tsan PROGRAM SOURCE...
# shellcheck disable=SC2086
link_for_tsan() {
    program=$1
    shift
    cc -std=gnu23 -g -O1 -pthread -fsanitize=thread $WARNINGS -I"$STAGE/include" \
        -r -nostdlib -o "$WORK/$program.o" "$@"
    cc -pthread -rdynamic -o "$WORK/$program" "$WORK/$program.o" "build/tsan/$triple/debug/libdqlite.a" \
        -Wl,--whole-archive "$(rustc +nightly --print target-libdir)/librustc-nightly_rt.tsan.a" \
        -Wl,--no-whole-archive -lstdc++ -lgcc_s -lutil -lrt -lpthread -lm -ldl
}

say "TORTURE_TOOL=$TORTURE_TOOL TORTURE_SECONDS=$TORTURE_SECONDS SEED=$SEED"
case $TORTURE_TOOL in
none)
    build_with_library
    with_library "$LIMIT" "$WORK/torture" "$DATA" || fail "see above"
    ;;
valgrind)
    build_with_library
    export TORTURE_SLOWNESS=10
    with_valgrind "$LIMIT" "$WORK/valgrind.log" "$WORK/torture" "$DATA" \
        || fail "see above, or $WORK/valgrind.log"
    grep -h -E "ERROR SUMMARY|still reachable" "$WORK/valgrind.log"
    ;;
tsan)
    rustup run nightly rustc --version > "$WORK/rustc.log" 2>&1 || skip "no nightly toolchain of rustup"
    build_for_tsan
    # The descriptors are those of its symbolizer.
    TORTURE_SLOWNESS=5 TORTURE_SPARE_DESCRIPTORS=2 \
        TSAN_OPTIONS="suppressions=c-tests/torture.tsan halt_on_error=0 exitcode=66" \
        timeout -k 5 "$LIMIT" "$WORK/torture" "$DATA" 2> "$WORK/tsan.log" || fail "see $WORK/tsan.log"
    say "the client in C"
    mkdir "$WORK/client.data"
    TORTURE_SPARE_DESCRIPTORS=2 \
        TSAN_OPTIONS="suppressions=c-tests/torture.tsan halt_on_error=0 exitcode=66" \
        timeout -k 5 300 "$WORK/client" "$WORK/client.data" "127.0.0.1:$(free_port)" \
        "127.0.0.1:$(free_port)" \
        2> "$WORK/tsan-client.log" || fail "see $WORK/tsan-client.log"
    ;;
*)
    fail "TORTURE_TOOL is valgrind, tsan or none, not $TORTURE_TOOL"
    ;;
esac
# What dqlite.h does not declare ends with _trace, or belongs to the client, of which client.c tests every
# function.
sed -n 's/^FUNC \(dqlite_.*\)/\1/p' c-tests/symbols.txt \
    | grep -v -e '_trace$' -e '^dqlite_client_' > "$WORK/exported"
grep -o 'X(dqlite_[a-z0-9_]*)' c-tests/torture.h | sed 's/X(\(.*\))/\1/' | LC_ALL=C sort > "$WORK/called"
diff "$WORK/exported" "$WORK/called" >&2 || fail "FUNCTIONS of torture.h (>) are not those of symbols.txt (<)"
say "ok"
