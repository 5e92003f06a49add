#!/bin/sh
# What is in the packages of `make deb`: names, versions, relations, hardening, symbols, manual pages,
# lintian's opinion; programs are built against libdqlite-dev, shared and static, and run; the program
# reads a recorded directory, and exchanges its name with go-dqlite in a system of its own.
set -eu
cd "$(dirname "$0")/../.."
NAME=deb_contents
. tests/system/support/setup.sh

command -v lintian > /dev/null || skip "lintian is missing (make deps)"
command -v mandoc > /dev/null || skip "mandoc is missing (make deps)"
DEBS=$PWD/build/deb
[ -e "$DEBS"/dqlite-tools_*.deb ] || skip "no packages in build/deb (make deb)"
ROOT=$WORK/root
for package in libdqlite0 libdqlite-dev dqlite-tools dqlite-vfs; do
    dpkg-deb -x "$DEBS/$package"_*.deb "$ROOT"
done
MULTIARCH=$(dpkg-architecture -q DEB_HOST_MULTIARCH)
LIBDIR=$ROOT/usr/lib/$MULTIARCH
field() { dpkg-deb -f "$DEBS/$1"_*.deb "$2"; }

say "versions and relations"
version=$(field libdqlite0 Version)
api=$(sed -n 's/^API_VERSION *:= *//p' Makefile)
crate=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
expect "version of the packages" "${version%-*}" "$api+rs$crate"
# Debian 12 has 1.11.1-1; the others are what Debian would call the C releases before and behind ours.
for other in 1.11.1-1 "$api-1"; do
    dpkg --compare-versions "$other" lt "$version" || fail "$version is no upgrade of $other"
done
expect "Depends of libdqlite-dev" \
    "$(field libdqlite-dev Depends | tr ',' '\n' | grep -c "libdqlite0 (= $version)")" 1
field libdqlite0 Depends | grep -q "libsqlite3-0 (>= 3.3" \
    || fail "libdqlite0 depends on: $(field libdqlite0 Depends)"
expect "Multi-Arch" "$(field libdqlite0 Multi-Arch) $(field libdqlite-dev Multi-Arch)" "same same"

say "the name dqlite, with and without go-dqlite"
SYSTEM=$WORK/system
mkdir -p "$SYSTEM/var/lib/dpkg/info" "$SYSTEM/var/lib/dpkg/updates"
: > "$SYSTEM/var/lib/dpkg/status"
# The scripts of the packages run outside of that system, whose dependencies are not there.
package() {
    dpkg --root="$SYSTEM" --force-depends --force-script-chrootless --log=/dev/null "$@" > "$WORK/dpkg.log" 2>&1 \
        || { cat "$WORK/dpkg.log" >&2; fail "dpkg $*"; }
}
# names: the programs and manual pages of that system, each with its package.
names() {
    (cd "$SYSTEM" && find usr/bin usr/share/man/man1 -name 'dqlite*' ! -name 'dqlite-[bd]*' ! -type d 2> /dev/null) \
        | sort | while read -r name; do
        if cmp -s "$SYSTEM/$name" "$ROOT/$name"; then echo "$name ours"; else echo "$name Debian"; fi
    done
}
debian_names="usr/bin/dqlite Debian
usr/share/man/man1/dqlite.1.gz Debian"
our_names="usr/bin/dqlite ours
usr/share/man/man1/dqlite.1.gz ours"
both_names="usr/bin/dqlite ours
usr/bin/dqlite-go Debian
usr/share/man/man1/dqlite-go.1.gz Debian
usr/share/man/man1/dqlite.1.gz ours"
(cd "$WORK" && apt-get -o APT::Sandbox::User=root download -qq go-dqlite > download.log 2>&1) \
    || skip "go-dqlite cannot be downloaded"
package -i "$WORK"/go-dqlite_*.deb
expect "go-dqlite alone" "$(names)" "$debian_names"
package -i "$DEBS"/dqlite-tools_*.deb
expect "dqlite-tools beside go-dqlite" "$(names)" "$both_names"
package -i "$DEBS"/dqlite-tools_*.deb
expect "the same package again" "$(names)" "$both_names"
package -r dqlite-tools
expect "without dqlite-tools" "$(names)" "$debian_names"
package -i "$DEBS"/dqlite-tools_*.deb
package -r go-dqlite
expect "dqlite-tools alone" "$(names)" "$our_names"
package -i "$WORK"/go-dqlite_*.deb
expect "go-dqlite after dqlite-tools" "$(names)" "$both_names"
kept="var/lib/dqlite/metadata1 var/lib/dqlite-backup/app/format etc/dqlite/cluster.key"
for file in $kept; do install -D /dev/null "$SYSTEM/$file"; done
[ -e "$SYSTEM/usr/lib/systemd/system/dqlite.service" ] || fail "no unit"
grep -q "^dqlite:" "$SYSTEM/etc/passwd" || fail "no user for the units"
package -P dqlite-tools
for file in $kept; do [ -e "$SYSTEM/$file" ] || fail "the purge has deleted $file"; done
expect "without dqlite-tools" "$(names)" "$debian_names"
expect "diversions" "$(dpkg-divert --root "$SYSTEM" --list)" ""

say "symbols"
dpkg-deb --ctrl-tarfile "$DEBS"/libdqlite0_*.deb | tar -x -O ./symbols | sed -n 's/^ \(.*\)@Base .*/\1/p' \
    | LC_ALL=C sort > "$WORK/package"
sed -n 's/^[A-Z].* //p' c-tests/symbols.txt | LC_ALL=C sort > "$WORK/expected"
diff "$WORK/expected" "$WORK/package" >&2 || fail "the symbols file differs from c-tests/symbols.txt (<)"
# What Debian 12's library exports of the API never asks for a newer library than Debian's.
dpkg-deb --ctrl-tarfile "$DEBS"/libdqlite0_*.deb | tar -x -O ./symbols \
    | sed -n 's/^ \(dqlite_node_[a-z_]*\)@Base \(.*\)/\1 \2/p' > "$WORK/versions"
debian=$(debian_library_path)
if [ -n "$debian" ] && [ "$(dpkg-query -W -f '${Version}' libdqlite0 2> /dev/null)" = 1.11.1-1 ]; then
    readelf --dyn-syms -W "$debian/libdqlite.so.0" | awk '$7 != "UND" {print $8}' > "$WORK/debian"
    while read -r symbol since; do
        if dpkg --compare-versions "$since" le 1.11.1; then there=yes; else there=no; fi
        if grep -q -x "$symbol" "$WORK/debian"; then expect "$symbol since 1.11.1 or before" "$there" yes
        else expect "$symbol since 1.11.1 or before" "$there" no; fi
    done < "$WORK/versions"
fi

say "hardening, and nothing that should not be in there"
readelf -h "$ROOT/usr/bin/dqlite" | grep -q "Type:.*DYN" || fail "dqlite is not position-independent"
for file in "$ROOT/usr/bin/dqlite" "$LIBDIR/libdqlite.so.0.0.1" "$LIBDIR"/dqlite/*.so; do
    readelf -d -W "$file" | grep -q -E "BIND_NOW|FLAGS_1.*NOW" || fail "no bindnow: $file"
    readelf -l -W "$file" | grep -q GNU_RELRO || fail "no relro: $file"
    readelf -l -W "$file" | grep "GNU_STACK" | grep -q "RW " || fail "executable stack: $file"
    if readelf -d -W "$file" | grep -E "RPATH|RUNPATH"; then fail "rpath: $file"; fi
    if readelf -S -W "$file" | grep -F .symtab; then fail "not stripped: $file"; fi
    if grep -q -a -F "$PWD" "$file" \
        || grep -q -a -F "$HOME/.cargo" "$file"; then fail "path of this machine: $file"; fi
done
readelf -d "$LIBDIR/libdqlite.so.0.0.1" | grep -q "SONAME.*\[libdqlite.so.0\]" || fail "SONAME"

say "programs with libdqlite-dev"
export PKG_CONFIG_PATH="$LIBDIR/pkgconfig"
expect "prefix of dqlite.pc" "$(pkg-config --variable=libdir dqlite)" "/usr/lib/$MULTIARCH"
LIBS_PRIVATE=$(sed -n 's/^Libs.private: //p' "$LIBDIR/pkgconfig/dqlite.pc")
cc -o "$WORK/shared" c-tests/link.c "-I$ROOT/usr/include" "-L$LIBDIR" -ldqlite
# Several words.
# shellcheck disable=SC2086
cc -o "$WORK/static" c-tests/link.c "-I$ROOT/usr/include" "$LIBDIR/libdqlite.a" -lsqlite3 $LIBS_PRIVATE
LD_LIBRARY_PATH=$LIBDIR within 20 "$WORK/shared" || fail "a program with the shared library"
within 20 "$WORK/static" || fail "a program with the static library"

cmake -S tests/system/packages/cmake -B "$WORK/cmake" "-DCMAKE_PREFIX_PATH=$ROOT/usr" > "$WORK/cmake.log" 2>&1 \
    || fail "CMake does not find the package"
cmake --build "$WORK/cmake" --target shared > "$WORK/cmake.log" 2>&1 || fail "a program that CMake builds"

say "the program"
mkdir "$WORK/directory"
tar --zstd -x -C "$WORK/directory" -f tests/conformance/datadir/v1_11_1-segments/data.tar.zst
within 20 "$ROOT/usr/bin/dqlite" check "$WORK/directory" | grep -q "^Sound" \
    || fail "check of a sound directory"
"$ROOT/usr/bin/dqlite-dir" --help | grep -q "dqlite-dir check" \
    || fail "the program does not know its old name"

say "the extension"
if field dqlite-vfs Depends | grep qlite; then fail "dqlite-vfs needs a SQLite"; fi
# The stand-ins must find vfs.so, which then finds the mistake.
within 20 "$ROOT/usr/bin/dqlite" run sqlite3 "file:app?vfs=dqlite&servers=none" "SELECT 1" 2>&1 \
    | grep -q "expected HOST:PORT" || fail "dqlite run does not load the extension"

say "manual pages and licences"
mandoc -T lint -W warning docs/man/* >&2 || fail "manual pages"
sed -n 's/.*\b\(dqlite_[a-z_0-9]*\)(.*/\1/p; s/.*\*\(dqlite_version_string\);/\1/p' include/*.h \
    | grep -x -F -f - "$WORK/expected" \
    | LC_ALL=C sort -u > "$WORK/header"
sed -n 's/^\.It [FV][na] //p' docs/man/libdqlite.3 | LC_ALL=C sort > "$WORK/manual"
diff "$WORK/header" "$WORK/manual" >&2 \
    || fail "docs/man/libdqlite.3 (>) does not list the functions of the headers (<)"
for page in man1/dqlite.1 man1/dqlite-dir.1 man3/libdqlite.3 man5/dqlite-data.5; do
    [ -s "$ROOT/usr/share/man/$page.gz" ] || fail "no $page"
done
for crate in tokio libsqlite3-sys lz4_flex; do
    zcat "$ROOT/usr/share/doc/libdqlite0/crate-licences.txt.gz" | grep -q "^$crate [0-9]" \
        || fail "no licence of $crate"
done

say "crates in the source package"
mkdir -p "$WORK/source/vendor/crate"
cp -r debian "$WORK/source/"
touch "$WORK/source/vendor/crate/Cargo.toml.orig"
(cd "$WORK/source" && debian/rules clean) > "$WORK/clean.log" 2>&1 || fail "debian/rules clean"
[ -e "$WORK/source/vendor/crate/Cargo.toml.orig" ] || fail "debian/rules clean removes files that cargo checks"

say "lintian"
# lintian needs minutes for the symbols of an unoptimised static library, so it gets the package without that file.
dpkg-deb -R "$DEBS"/libdqlite-dev_*.deb "$WORK/dev"
rm "$WORK/dev/usr/lib/$MULTIARCH/libdqlite.a"
sed -i '/libdqlite\.a$/d' "$WORK/dev/DEBIAN/md5sums"
dpkg-deb --root-owner-group -b "$WORK/dev" "$WORK" > /dev/null
lintian --no-cfg --allow-root --fail-on error,warning "$WORK"/libdqlite-dev_*.deb "$DEBS"/libdqlite0*.deb \
    "$DEBS"/libcowsql*.deb "$DEBS"/dqlite-tools*.deb "$DEBS"/dqlite-vfs*.deb > "$WORK/lintian.log" 2>&1 || fail "lintian"
say "ok"
