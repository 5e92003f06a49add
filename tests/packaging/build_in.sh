#!/bin/sh
# Builds the packages of the last commit in temporary systems of other Debian suites, without a network, and
# installs them there. A suite whose Rust is too old gets the compiler of this machine. BUILD_SUITES names the
# suites: trixie sid. Each takes a release build, so `make check` does not run this script.
set -eu
cd "$(dirname "$0")/../.."
NAME=build_in
WORK=$PWD/build/build-in
. tests/packaging/system.sh

RUST=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
for suite in ${BUILD_SUITES:-trixie sid}; do
    make_system "$suite" --variant=buildd --include=debhelper,libsqlite3-dev,pkg-config,python3,cargo,rustc
    git archive --prefix=dqlite/ HEAD | tar -x -C "$ROOT/ours"
    cargo vendor --quiet --locked "$ROOT/ours/dqlite/vendor" > /dev/null
    profile=""
    version=$(dpkg-query "--admindir=$ROOT/var/lib/dpkg" -W -f '${Version}' rustc)
    if dpkg --compare-versions "$version" lt "$RUST"; then
        cp -a "$(rustc --print sysroot)/bin" "$(rustc --print sysroot)/lib" "$ROOT/usr/local"
        profile=-Ppkg.dqlite.rustup
    fi
    unshare --net --pid --fork --kill-child --root="$ROOT" --mount-proc sh -ec "
        export PATH=/usr/local/bin:/usr/sbin:/usr/bin DEB_BUILD_OPTIONS=nocheck
        cd /ours/dqlite
        dpkg-buildpackage -b -us -uc $profile
        dpkg -i ../*.deb
        echo \"\$(dqlite --version), built by \$(rustc --version)\"" > "$ROOT/node-build.log" 2>&1
    echo "$NAME: Debian $suite: $(tail -n 1 "$ROOT/node-build.log")"
done
