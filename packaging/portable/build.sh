#!/bin/sh
# build.sh FOLDER: builds the program with SQLite in it, the extension and the preloaded library, and packs them
# into an archive and a wheel in FOLDER. `make portable` calls this.
set -eu
cd "$(dirname "$0")/../.."
mkdir -p "$1"
folder=$(cd "$1" && pwd)
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
rm -f "$folder/dqlite-$version"-linux-*.tar.gz "$folder/dqlite-$version"-py3-none-*.whl

# CARGO may have options.
cargo() {
    # shellcheck disable=SC2086
    command ${CARGO:-cargo} "$@"
}

# In the usual directory, `make install` would take this program for the one with the system's SQLite.
export CARGO_TARGET_DIR="$folder/target"
export CARGO_PROFILE_RELEASE_DEBUG=false CARGO_PROFILE_RELEASE_STRIP=symbols
# No path of this machine gets into the files. These flags also replace those of the user, which may name its processor.
CARGO_ENCODED_RUSTFLAGS=$(printf -- '--remap-path-prefix=%s\037--remap-path-prefix=%s' \
    "$PWD=dqlite" "${CARGO_HOME:-$HOME/.cargo}/registry/src=crates")
export CARGO_ENCODED_RUSTFLAGS
# The options in which Debian's SQLite differs from that of libsqlite3-sys, so that SQL means the same on every
# node of a cluster. With MEMORY_MANAGEMENT, all connections would also share one lock for their pages.
export LIBSQLITE3_FLAGS="-USQLITE_DEFAULT_FOREIGN_KEYS -USQLITE_ENABLE_MEMORY_MANAGEMENT -USQLITE_ENABLE_STAT4
    SQLITE_ENABLE_FTS4 SQLITE_ENABLE_MATH_FUNCTIONS SQLITE_ENABLE_STMTVTAB SQLITE_LIKE_DOESNT_MATCH_BLOBS
    SQLITE_MAX_SCHEMA_RETRY=25 SQLITE_MAX_VARIABLE_NUMBER=250000 SQLITE_SECURE_DELETE"
cargo build --locked --release -p dqlite-vfs -p dqlite-preload --lib -p dqlite-cli --bin dqlite \
    --features dqlite-cli/bundled-sqlite

built=$CARGO_TARGET_DIR/release
prefix=$built/prefix
rm -rf "$prefix"
install -D -m 755 "$built/dqlite" "$prefix/bin/dqlite"
install -D -m 644 "$built/libdqlite_vfs.so" "$prefix/lib/dqlite/vfs.so"
install -D -m 644 "$built/libdqlite_preload.so" "$prefix/lib/dqlite/preload.so"
install -D -m 644 LICENSE "$prefix/share/doc/dqlite/LICENSE"
cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)" > "$built/crates.json"
python3 debian/crate-licences.py < "$built/crates.json" > "$prefix/share/doc/dqlite/crate-licences.txt"
mkdir -p "$prefix/share/man/man1"
"$built/dqlite" completions --manual > "$prefix/share/man/man1/dqlite.1"

python3 packaging/portable/pack.py "$prefix" "$version" "$folder"
