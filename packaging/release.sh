#!/bin/sh
# release.sh FOLDER: builds all that a release publishes from the last commit into FOLDER, with the file SHA256SUMS.
# `make release` calls this. The same commit gives the same bytes with the same compiler and Debian packages.
set -eu
cd "$(dirname "$0")/.."

if [ -n "$(git status --porcelain)" ]; then
    echo "release: the working tree has changes, and a release is a commit: commit them first" >&2
    exit 1
fi
umask 022
SOURCE_DATE_EPOCH=$(git log -1 --format=%ct)
export SOURCE_DATE_EPOCH
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
debian_version=$(dpkg-parsechangelog -S Version)
portable=${PORTABLE:-build/portable}
staging=$(mktemp -d)
trap 'rm -rf "$staging"' EXIT

# cargo judges by the times of files, and those of a source package are older than an earlier build.
rm -rf build/deb/target
# The packages are built from the source package, which shows that it is complete.
sh debian/build.sh vendored
cp build/deb/*.deb "build/deb/dqlite_$debian_version".dsc "build/deb/dqlite_$debian_version".debian.tar.xz \
    "build/deb/dqlite_${debian_version%-*}".orig*.tar.xz "$staging"
sh packaging/portable/build.sh "$portable"
cp "$portable/dqlite-$version"-*.tar.gz "$portable/dqlite-$version"-*.whl "$staging"
# A chart is an archive of its folder. That of `helm package` has the time of the day in it. The alerts are a link.
git ls-files -z packaging/helm/dqlite | tar -ch --null --files-from=- --transform='s|^packaging/helm/||' \
    --owner=0 --group=0 --numeric-owner --mode=644 --mtime="@$SOURCE_DATE_EPOCH" | gzip -n > "$staging/dqlite-$version.tgz"

sums=$(cd "$staging" && LC_ALL=C sha256sum -- *)
mkdir -p "$1"
cp "$staging"/* "$1"
echo "$sums" | tee "$1/SHA256SUMS"
