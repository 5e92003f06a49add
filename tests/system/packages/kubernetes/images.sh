#!/bin/sh
# images.sh TOOLS PREFIX PACKAGES WORK: builds the images of the three Containerfiles with the installation in PREFIX,
# and saves them in WORK. Nothing is pulled: a Debian stands in for the images of Python and of Gitea. It gets the
# Python packages of the directory PACKAGES, so that pip has nothing to fetch.
set -eu
tools=$1 prefix=$2 packages=$3 work=$4
here=$(dirname "$0")
export TMPDIR="$work" BUILDAH_ISOLATION=chroot

builder() {
    buildah --root "$work/storage" --runroot "$work/run" --storage-driver overlay "$@"
}

# build NAME ARGUMENT...
build() {
    builder build --quiet --pull-never --tag "$@"
}

mkdir -p "$work/context/libraries" "$work/prefix/bin" "$work/prefix/lib"
cp "$prefix/bin/dqlite" "$work/prefix/bin"
cp -r "$prefix/lib/dqlite" "$work/prefix/lib"
strip "$work/prefix/bin/dqlite" "$work"/prefix/lib/dqlite/*.so
cp -r "$tools/base.tar" "$tools/gitea/bin/gitea" "$here/gitea-entrypoint.sh" "$work/prefix/bin/dqlite" "$work/context"
cp -r "$packages" "$work/context/packages"

# The program of an installation is not static, so its libraries are one more layer.
ldd "$prefix/bin/dqlite" | grep -v '=>' | grep -o '/[^ ]*' | xargs cp --parents -t "$work/context/libraries"
# Without a cache of the loader, libraries are found only in its default directories.
mkdir -p "$work/context/libraries/lib"
ldd "$prefix/bin/dqlite" | grep -o '=> /[^ ]*' | cut -d ' ' -f 2 | xargs cp -t "$work/context/libraries/lib"
{ cat packaging/containers/Containerfile; echo "COPY libraries /"; } > "$work/context/Containerfile"
build dqlite "$work/context"

build base -f "$here/Containerfile.base" "$work/context"
builder tag base python:3.13-slim
build gitea/gitea:1.25.5-rootless -f "$here/Containerfile.gitea" "$work/context"
printf 'FROM dqlite\nCOPY --from=base /usr/bin/sleep /\nENTRYPOINT ["/sleep", "1d"]\nCMD []\n' > "$work/context/Containerfile"
build pause "$work/context"

build django-dqlite --build-context dqlite="$work/prefix" -f examples/django/Containerfile examples/django
build gitea-dqlite -f examples/mount/Containerfile examples/mount

for name in dqlite pause django-dqlite gitea-dqlite; do
    builder push --quiet $name "docker-archive:$work/$name.tar:$name"
done
builder rmi --all > /dev/null
rm -rf "$work/storage" "$work/context"
