#!/bin/sh
# deps.sh [WHAT]: installs what is missing for a purpose, and does nothing when all is there. Rust is installed if there
# is none and the distribution has one that is new enough; Go is not installed here.
#
#   build          what the build and the demo need. Each of the following purposes includes it
#   smoke          for `make check`: a few Debian packages, pytest and cargo-nextest
#   runner         for all tests: many Debian packages, pytest and cargo-nextest
#   all            the default: "runner" and all downloads
#   deb            the tools of `make deb`
#   php, php-fpm   PHP with its SQLite modules. Debian's package of php-fpm starts a service
#   etcd           etcd, beside which `make bench` measures
#   vm             "deb", pytest, QEMU, Compose and a kubelet, for tests/system/packages/vm
#   ansible        "deb", pytest, systemd-nspawn and MinIO, for tests/system/packages/ansible
#   kubernetes     pytest, MinIO and the tools of tests/system/packages/kubernetes
#   architectures  cross compilers and an emulator, for tests/architectures/run.sh
#
# deps.sh download NAME: only one download into build: nextest, python-clients, linters, minio, cargo-deny, book-tools or go-modules.
#
# With NO_SUDO=1, a user who is not root gets the names of the missing packages, and is not asked for a password.
set -eu
cd "$(dirname "$0")/.."

BUILD_PACKAGES="gcc libc6-dev make pkg-config libsqlite3-dev"
# CONTRIBUTING.md lists these.
SMOKE_PACKAGES="age git mount openssl python3-venv sqlite3 zstd"
TEST_PACKAGES="$SMOKE_PACKAGES lz4 g++ libsqlite3-0 libxxhash0 valgrind curl libdqlite0 go-dqlite python3 iproute2 e2fsprogs
dpkg-dev debhelper lintian mandoc abigail-tools mmdebstrap shellcheck musl-tools systemd buildah fuse3 haproxy
strace"
CROSS_PACKAGES="qemu-user gcc-s390x-linux-gnu gcc-aarch64-linux-gnu gcc-powerpc64le-linux-gnu gcc-i686-linux-gnu
gcc-riscv64-linux-gnu libc6-dev-riscv64-cross
libc6-dev-s390x-cross libc6-dev-arm64-cross libc6-dev-ppc64el-cross libc6-dev-i386-cross"
PYTHON_CLIENTS="dqlite-wire==0.8.0 dqlite-client==0.8.0 dqlite-dbapi==0.8.0 sqlalchemy-dqlite==0.8.0 sqlalchemy==2.0.59
greenlet==3.5.6 pytest==9.2.0 pytest-asyncio==1.5.0"
# Packages whose own tests run, too. Only their source packages have them.
PYTHON_SUITES="dqlite-client==0.8.0 dqlite-dbapi==0.8.0 sqlalchemy-dqlite==0.8.0"
RUNNER="pytest==9.2.0 pytest-timeout==2.4.0 pytest-xdist==3.9.0"
LINTERS="ruff==0.17.9 mypy==2.5.0"
NEXTEST=0.9.132
DOWNLOADS="python-clients linters minio cargo-deny book-tools go-modules"
RUST=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)

as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    elif [ -z "${NO_SUDO:-}" ] && command -v sudo > /dev/null; then
        sudo "$@"
    else
        echo "deps: packages are missing. Install them, and then repeat your command:" >&2
        echo "    sudo apt-get install$missing" >&2
        exit 1
    fi
}

apt() {
    as_root env DEBIAN_FRONTEND=noninteractive apt-get "$@"
}

has_apt() {
    command -v apt-get > /dev/null && command -v dpkg-query > /dev/null
}

# install_packages PACKAGE...
install_packages() {
    missing=""
    for package in "$@"; do
        state=$(dpkg-query -W -f '${db:Status-Status}' "$package" 2> /dev/null) || state=absent
        [ "$state" = installed ] || missing="$missing $package"
    done
    [ -n "$missing" ] || return 0
    apt update -q
    echo "deps: installing$missing"
    # The package names are separate words.
    # shellcheck disable=SC2086
    apt install -q -y --no-install-recommends $missing
}

has_rust() {
    # CARGO may have options.
    version=$(${CARGO:-cargo} --version 2> /dev/null | cut -d ' ' -f 2)
    [ -n "$version" ] && [ "$(printf '%s\n' "$RUST" "$version" | sort -V | head -n 1)" = "$RUST" ]
}

# Debian has a second, newer Rust, with which it builds its browsers: cargo-web and rustc-web.
install_rust() {
    ! has_rust || return 0
    if has_apt; then
        missing=" cargo rustc (if they have version $RUST; otherwise see https://rustup.rs)"
        apt update -q
        for suffix in "" -web; do
            candidate=$(apt-cache policy "rustc$suffix" | sed -n 's/^ *Candidate: //p')
            if dpkg --compare-versions "${candidate:-0}" ge "$RUST"; then
                install_packages "cargo$suffix" "rustc$suffix"
                ! has_rust || return 0
            fi
        done
    fi
    echo "deps: Rust $RUST or newer is needed, and not in this distribution: https://rustup.rs installs it" >&2
    exit 1
}

download_python_suites() {
    mkdir build/venv/suites
    # The packages are separate words.
    # shellcheck disable=SC2086
    build/venv/bin/python -m pip --quiet --disable-pip-version-check download --no-deps --dest build/venv/suites \
        --no-binary dqlite-client,dqlite-dbapi,sqlalchemy-dqlite $PYTHON_SUITES || return 1
    for archive in build/venv/suites/*.tar.gz; do
        tar -xzf "$archive" -C build/venv/suites
    done
}

install_python_clients() {
    installed=$(cat build/venv/clients 2> /dev/null) || installed=""
    if [ "$installed" = "$PYTHON_CLIENTS" ] && build/venv/bin/python -c '' 2> /dev/null; then
        return
    fi
    echo "deps: installing $PYTHON_CLIENTS into build/venv"
    rm -rf build/venv
    mkdir -p build
    python3 -m venv build/venv
    # The packages are separate words.
    # shellcheck disable=SC2086
    if build/venv/bin/python -m pip --quiet --disable-pip-version-check install $PYTHON_CLIENTS \
        && download_python_suites; then
        echo "$PYTHON_CLIENTS" > build/venv/clients
    else
        echo "deps: $PYTHON_CLIENTS cannot be installed: the tests with the Python clients will be skipped"
        rm -rf build/venv
    fi
}

install_linters() {
    [ "$(cat build/lint/versions 2> /dev/null)" != "$LINTERS" ] || return 0
    echo "deps: installing $LINTERS into build/lint"
    rm -rf build/lint
    # The packages are separate words.
    # shellcheck disable=SC2086
    if python3 -m venv build/lint \
        && build/lint/bin/python -m pip --quiet --disable-pip-version-check install --no-compile $LINTERS; then
        echo "$LINTERS" > build/lint/versions
    else
        echo "deps: $LINTERS cannot be installed: the linters will be skipped"
    fi
}

install_runner() {
    [ "$(cat build/pytest/versions 2> /dev/null)" != "$RUNNER" ] || return 0
    echo "deps: installing $RUNNER into build/pytest"
    rm -rf build/pytest
    python3 -m venv build/pytest
    # The packages are separate words.
    # shellcheck disable=SC2086
    build/pytest/bin/python -m pip --quiet --disable-pip-version-check install --no-compile $RUNNER
    echo "$RUNNER" > build/pytest/versions
}

# install_from_conda PROGRAM PACKAGE [CONSEQUENCE IF THAT FAILS]
install_from_conda() {
    ! command -v "$1" > /dev/null && [ ! -x "build/$1/bin/$1" ] || return 0
    reason="there is no micromamba"
    if command -v micromamba > /dev/null; then
        echo "deps: installing $2 into build/$1"
        ! micromamba create -y -q -p "$PWD/build/$1" -c conda-forge "$2" > /dev/null 2>&1 || return 0
        reason="micromamba cannot install it"
    fi
    echo "deps: no $1, because $reason: ${3:-its test will be skipped}"
}

# Debian has no package of it. Without optimisation it compiles in a few minutes, and is fast enough.
install_nextest() {
    install_from_conda cargo-nextest "cargo-nextest=$NEXTEST" "compiling it instead"
    if ! command -v cargo-nextest > /dev/null && [ ! -x build/cargo-nextest/bin/cargo-nextest ]; then
        CARGO_PROFILE_DEV_DEBUG=false cargo install --quiet --locked --debug --root build/cargo-nextest \
            "cargo-nextest@$NEXTEST"
    fi
}

download() {
    case $1 in
    nextest) install_nextest ;;
    python-clients) install_python_clients ;;
    linters) install_linters ;;
    # Debian has neither a server for S3 nor cargo-deny.
    minio) install_from_conda minio minio-server ;;
    cargo-deny) install_from_conda cargo-deny cargo-deny=0.19 ;;
    book-tools)
        install_from_conda mdbook mdbook=0.5
        install_from_conda lychee lychee=0.23
        ;;
    go-modules)
        reason=$(sh tests/system/support/go_modules.sh) || echo "deps: $reason: the tests with Go will be skipped"
        ;;
    *) usage ;;
    esac
}

usage() {
    echo "usage: deps.sh [build|smoke|runner|all|deb|php|php-fpm|etcd|vm|ansible|kubernetes|architectures|download NAME]" >&2
    exit 2
}

case ${1:-all} in
download)
    download "${2:-}"
    exit
    ;;
smoke) packages="$BUILD_PACKAGES $SMOKE_PACKAGES" ;;
build | etcd) packages=$BUILD_PACKAGES ;;
deb) packages="$BUILD_PACKAGES build-essential debhelper git python3" ;;
vm) packages="$BUILD_PACKAGES build-essential debhelper git python3-venv e2fsprogs mmdebstrap systemd qemu-system-x86" ;;
ansible) packages="$BUILD_PACKAGES build-essential debhelper git iproute2 mmdebstrap python3-venv systemd-container" ;;
kubernetes) packages="$BUILD_PACKAGES age buildah git iproute2 iptables mmdebstrap openssl python3-venv" ;;
all | runner) packages="$BUILD_PACKAGES $TEST_PACKAGES cmake" ;;
php) packages="$BUILD_PACKAGES php-cli php-sqlite3" ;;
php-fpm) packages="$BUILD_PACKAGES php-cli php-sqlite3 php-fpm" ;;
architectures) packages="$BUILD_PACKAGES $TEST_PACKAGES $CROSS_PACKAGES" ;;
*) usage ;;
esac
if has_apt; then
    # The packages are separate words.
    # shellcheck disable=SC2086
    install_packages $packages
else
    echo "deps: no apt-get here, so nothing is checked. You need what Debian has in these packages:" $packages
fi
install_rust
case ${1:-all} in
all | runner | smoke)
    install_nextest
    install_runner
    ;;
# Debian's package would start a service.
etcd) install_from_conda etcd etcd ;;
vm)
    install_runner
    # Debian 12 has no kubelet, and its Compose is older than the format of our files.
    install_from_conda docker-compose docker-compose=5
    install_from_conda kubelet kubernetes-node=1.34
    ;;
ansible | kubernetes)
    install_runner
    install_from_conda minio minio-server
    ;;
esac
if [ "${1:-all}" = all ]; then
    for name in $DOWNLOADS; do
        download "$name"
    done
fi
