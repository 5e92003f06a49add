#!/bin/sh
# A running cluster changes its library: in throw-away Debians with Debian's libdqlite0 and go-dqlite, three nodes of
# dqlite-demo are upgraded to our packages and go back, node by node, under load (swap.py). Packages come from `make deb`.
# SWAP_SUITES names the Debians. The default is this one, on which the packages were built, and Debian 13.
set -eu
cd "$(dirname "$0")/../.."
NAME=deb_swap
WORK=$PWD/build/deb-swap
. tests/packaging/system.sh

SUITE=$(. /etc/os-release && [ "$ID" = debian ] && echo "$VERSION_CODENAME") || skip "this is not Debian"
set -- build/deb/libdqlite0_*.deb build/deb/libdqlite-dev_*.deb build/deb/dqlite-tools_*.deb build/deb/dqlite-vfs_*.deb
[ -e "$1" ] || skip "no packages in build/deb (make deb)"

# What is behind "$1" is for the shell that the hook starts. The packages are for the way back.
# shellcheck disable=SC2016
for suite in ${SWAP_SUITES:-$(printf '%s\n' "$SUITE" trixie | sort -u)}; do
    make_system "$suite" --variant=apt --include=libdqlite0,libdqlite-dev,go-dqlite \
        --customize-hook='chroot "$1" sh -c "mkdir /debian && cd /debian && apt-get download libdqlite0 libdqlite-dev"'
    cp "$@" "$ROOT/ours/"
    echo "$NAME: Debian $suite"
    run_scenario tests/packaging/swap.py
done
