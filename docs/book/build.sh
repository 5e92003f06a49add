#!/bin/sh
# `make book`: the pages of the repository as one searchable book in build/book/html. The chapters are the files
# themselves, copied with their directories, so that the links between them stay true.
set -eu
cd "$(dirname "$0")/../.."

PATH=$PATH:$PWD/build/mdbook/bin
if ! command -v mdbook > /dev/null; then
    echo "mdbook is missing. Install it with: cargo install mdbook --locked" >&2
    exit 1
fi
rm -rf build/book
mkdir -p build/book/src
git ls-files README.md CONTRIBUTING.md CHANGELOG.md SECURITY.md LICENSE docs include examples packaging \
    tests/conformance/datadir/DAMAGE.md src/raft/input.rs src/raft/output.rs | tar -c -T - | tar -x -C build/book/src
mv build/book/src/docs/book/book.toml build/book/
# Its links begin in docs/book, those of the book at the root.
sed -e 's|](../../|](|' -e 's|](../|](docs/|' docs/book/SUMMARY.md > build/book/src/SUMMARY.md
rm -r build/book/src/docs/book
mdbook build build/book
echo "The book begins at build/book/html/index.html"
