#!/bin/sh
# require-rust.sh CARGO...: says what to do if Rust is too old. An old cargo cannot read the manifest, and a
# newer one advises older crates, which do not help.
set -eu

needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
found=$("$@" --version | cut -d ' ' -f 2)
if [ "$(printf '%s\n' "$needed" "$found" | sort -V | head -n 1)" != "$needed" ]; then
    echo "dqlite needs Rust $needed, but cargo is ${found:-missing}." >&2
    echo "\`make deps-build\` installs a newer Rust if the distribution has one; otherwise see https://rustup.rs." >&2
    exit 1
fi
