#!/bin/sh
# Incus on this library: in a temporary Debian, three daemons run with cowsql, with our libcowsql0 from
# `make deb`, and with both (incus.py). Prints how long the same work takes with either library.
# INCUS_SUITES names the Debians. The default is Debian 13, with Incus 6, and unstable, with Incus 7.
# The procedures of Incus's guide run first. With HOST_PROCEDURES, nothing else runs (see run_procedures.py),
# and the library comes from build/stage, so no package is needed. The same holds for INCUS_STOPS, which only
# counts slow stops of the whole cluster (see joint_stops.py), and for HOST_CONTENTION, which only counts the
# retries of members that write at once (see contention.py). INCUS_PREFIX replaces build/stage for all three.
set -eu
cd "$(dirname "$0")/../.."
NAME=incus
WORK=$PWD/build/incus
. tests/packaging/system.sh

prefix=${INCUS_PREFIX:-build/stage}
if [ -n "${HOST_PROCEDURES:-}${INCUS_STOPS:-}${HOST_CONTENTION:-}" ]; then
    package=""
    [ -e "$prefix/lib/libcowsql.so.0" ] || skip "no libcowsql.so.0 in $prefix (make stage)"
else
    set -- build/deb/libcowsql0_*.deb
    [ -e "$1" ] || skip "no packages in build/deb (make deb)"
    package=$1
fi
# What is behind "$1" is for the shell that the hook starts. The package is for the way back.
# shellcheck disable=SC2016
for suite in ${INCUS_SUITES:-trixie sid}; do
    make_system "$suite" --variant=apt --include=incus-base,iproute2 \
        --customize-hook='chroot "$1" sh -c "mkdir /debian && cd /debian && apt-get download libcowsql0"'
    if [ -n "$package" ]; then
        cp "$package" "$ROOT/ours/"
        dpkg-deb -x "$package" "$ROOT/ours/package"
        cp -a "$ROOT"/ours/package/usr/lib/*/libcowsql.so.0* "$ROOT/ours/"
    else
        cp "$prefix/lib/libcowsql.so.0" "$ROOT/ours/"
    fi
    dpkg-query "--admindir=$ROOT/var/lib/dpkg" -W incus-base libcowsql0 libraft0 | sed "s/^/$NAME: /"
    if [ -n "${INCUS_STOPS:-}" ]; then
        run_scenario tests/packaging/joint_stops.py
        continue
    fi
    if [ -n "${HOST_CONTENTION:-}" ]; then
        run_scenario tests/packaging/contention.py
        continue
    fi
    run_scenario tests/packaging/run_procedures.py
    [ -z "$package" ] || run_scenario tests/packaging/incus.py
done
