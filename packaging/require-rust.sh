#!/bin/sh
# require-rust.sh program|libraries CARGO...: says what to do if Rust is too old for that part. An old cargo
# cannot read the manifest, and a newer one advises older crates, which do not help.
set -eu
part=$1
shift

# Cargo.toml has the version of the workspace first, then that of the library.
versions=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
program=$(echo "$versions" | head -n 1)
libraries=$(echo "$versions" | tail -n 1)
found=$("$@" --version | cut -d ' ' -f 2)

has() {
    [ "$(printf '%s\n' "$1" "$found" | sort -V | head -n 1)" = "$1" ]
}

if ! has "$libraries"; then
    echo "The libraries need Rust $libraries and the program $program, but cargo is ${found:-missing}." >&2
elif [ "$part" = program ] && ! has "$program"; then
    echo "The program needs Rust $program, but cargo is $found." >&2
    echo "That is enough for the libraries: make LIBRARIES_ONLY=1 && sudo make install LIBRARIES_ONLY=1" >&2
else
    exit 0
fi
echo "\`make deps-build\` installs a newer Rust if the distribution has one; otherwise see https://rustup.rs." >&2
exit 1
