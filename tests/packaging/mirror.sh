#!/bin/sh
# Prints the address of the Debian mirror that apt uses on this machine, or MIRROR if that is set. If there is
# none, prints the reason and ends with exit code 1.
set -eu

# sources OPTION...: the address and the suite of each source of apt that has the component main.
sources() {
    # The parentheses are fields of apt.
    # shellcheck disable=SC2016
    apt-get indextargets --format '$(REPO_URI) $(RELEASE)' "$@" "Created-By: Packages" "Component: main" 2> /dev/null
}

mirror=${MIRROR:-$(sources "Origin: Debian" "Label: Debian" | awk 'NR == 1 { print $1 }')}
# Before the first `apt-get update`, only the name of its suite tells that a source is Debian.
if [ -z "$mirror" ] && grep -q -s -x ID=debian /etc/os-release; then
    suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
    mirror=$(sources --no-release-info | awk -v suite="$suite" '$2 == suite { print $1; exit }')
fi
if [ -z "$mirror" ]; then
    echo "apt knows no mirror of Debian on this machine: name one with MIRROR="
    exit 1
fi
echo "${mirror%/}"
