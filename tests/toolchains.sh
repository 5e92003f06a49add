#!/bin/sh
# toolchains.sh macos|miri: checks that need another Rust than the one that builds the library.
#
#   macos   compiles the Rust client for macOS, without linking it
#   miri    runs unit tests in Miri, which finds undefined behaviour. It cannot call SQLite or map files, so
#           these are the tests of the C API and of the VFS that need neither
set -eu
cd "$(dirname "$0")/.."

skip() {
    echo "skipped: $*"
    exit 77
}

command -v rustup > /dev/null || skip "rustup is missing, which installs other toolchains"
case ${1:-} in
macos)
    rustup target add aarch64-apple-darwin || skip "Rust's standard library for macOS is missing"
    cargo check -p dqlite --lib --target aarch64-apple-darwin --no-default-features --features client
    ;;
miri)
    rustup component add miri rust-src --toolchain nightly \
        || skip "Miri is missing: rustup toolchain install nightly --component miri,rust-src"
    # rustix must call the C library, whose functions Miri knows.
    RUST_BACKTRACE=0 RUSTFLAGS="--cfg rustix_use_libc" \
        MIRIFLAGS="-Zmiri-disable-isolation -Zmiri-permissive-provenance" \
        rustup run nightly cargo miri test -p dqlite -p dqlite-protocol --lib -- \
        codec:: ffi::tests vfs::locks vfs::pages vfs::wal \
        --skip sqlite:: --skip a_start_with --skip a_new_database --skip in_every_shape
    ;;
*)
    echo "usage: toolchains.sh macos|miri" >&2
    exit 2
    ;;
esac
