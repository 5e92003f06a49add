#!/bin/sh
# pack.sh BUILT FOLDER [COMMIT]: makes Debian packages in FOLDER of the files that `make cowsql` has left in BUILT,
# with the debian/rules of the working tree or of a commit. Nothing is compiled or compressed.
set -eu
built=$1 tree=$2/tree

mkdir -p "$tree/target/release"
if [ -n "${3:-}" ]; then
    git archive "$3"
else
    git ls-files -z --cached --others --exclude-standard | tar -c --null --files-from=- --ignore-failed-read
fi | tar -x -C "$tree"
for file in "$built/dqlite" "$built"/lib*.so; do
    strip -o "$tree/target/release/${file##*/}" "$file"
done
cp "$built"/dqlite.* "$built/libdqlite.a" "$tree/target/release"

cd "$tree"
# With these two files, debhelper takes the build for done.
dh_listpackages > debian/debhelper-build-stamp
touch debian/crate-licences.txt
# The rules of 0.4.0 would take libgcc from a compiler outside Debian's packages, and find no package for it.
LD_LIBRARY_PATH=/lib/$(dpkg-architecture -qDEB_HOST_MULTIARCH)
export LD_LIBRARY_PATH
env -u CARGO_TARGET_DIR -u MAKEFLAGS DEB_BUILD_OPTIONS="nocheck nostrip" DPKG_DEB_COMPRESSOR_TYPE=none debian/rules binary
cd ..
rm -rf tree
