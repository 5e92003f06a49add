# shellcheck shell=sh
# install-packages.sh CHECKSUM PACKAGE...: installs the packages, and then records their checksum. Packages that an
# operator has built may differ although their version is the same.
set -eu
checksum=$1
shift

export DEBIAN_FRONTEND=noninteractive
# On Ubuntu, needrestart would restart services on all machines at once.
export NEEDRESTART_SUSPEND=1
rm -f /var/lib/dqlite-ansible/packages
# An earlier run may have been interrupted. If dpkg is busy, apt waits for it below.
dpkg --force-confold --configure --pending || true
apt-get install --quiet --yes --reinstall --allow-downgrades --no-install-recommends --no-remove \
    -o Dpkg::Options::=--force-confold -o Dpkg::Use-Pty=0 -o DPkg::Lock::Timeout=300 "$@"
echo "$checksum" > /var/lib/dqlite-ansible/packages
