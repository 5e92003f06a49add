#!/bin/sh
# unpack.sh SUITE ARCHITECTURE DIRECTORY PACKAGE...: unpacks packages of another Debian suite or architecture into a new
# directory, without their dependencies and without installing anything. PACKAGE=VERSION* demands a version. If that is
# impossible, prints the reason and ends with exit code 1. A directory that exists already is complete and stays as it is.
set -eu
suite=$1 architecture=$2 directory=$3
shift 3
KEYS=/usr/share/keyrings/debian-archive-keyring.gpg

give_up() {
    echo "$*"
    exit 1
}

command -v apt-get > /dev/null || give_up "apt-get is missing"
[ -e "$KEYS" ] || give_up "$KEYS is missing (package debian-archive-keyring)"
mkdir -p "$(dirname "$directory")"
# Several tests may want the directory at the same time.
exec 9> "$directory.lock"
flock 9
[ ! -d "$directory" ] || exit 0

MIRROR=$(sh "$(dirname "$0")/mirror.sh") || give_up "$MIRROR"
PART=$(mktemp -d "$directory.part.XXXXXX")
trap 'rm -rf "$PART"' EXIT
mkdir -p "$PART/state/lists/partial" "$PART/cache/archives/partial" "$PART/packages" "$PART/root"
: > "$PART/state/status"
echo "deb [signed-by=$KEYS] $MIRROR $suite main" > "$PART/sources.list"
# The settings of this system stay in force, except for its sources and its list of installed packages.
cat > "$PART/apt.conf" << END
APT::Architecture "$architecture";
#clear APT::Architectures;
APT::Architectures { "$architecture"; };
APT::Sandbox::User "root";
Acquire::Languages "none";
Dir::Etc::SourceList "$PART/sources.list";
Dir::Etc::SourceParts "/dev/null";
Dir::State "$PART/state";
Dir::State::status "$PART/state/status";
Dir::Cache "$PART/cache";
END
export APT_CONFIG="$PART/apt.conf"
apt-get update -qq --error-on=any > "$PART/log" 2>&1 || give_up "the packages of $suite cannot be listed: $(tail -n 1 "$PART/log")"
(cd "$PART/packages" && apt-get download -qq "$@") > "$PART/log" 2>&1 \
    || give_up "$suite has not all of these packages for $architecture: $* ($(tail -n 1 "$PART/log"))"
for package in "$PART"/packages/*.deb; do
    dpkg-deb -x "$package" "$PART/root"
done
mv "$PART/root" "$directory"
