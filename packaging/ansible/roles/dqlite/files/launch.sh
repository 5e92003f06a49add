# shellcheck shell=bash
# launch.sh run|check OPTION... [::before_start WORD...]... ::process WORD... [::process WORD...]...
#
# An application has several commands, but its unit has one ExecStart= line. So that line has all commands, each
# after a marker. systemd resolves their quotes, variables and specifiers, and this script only cuts the list of words.
#
#   run       starts the commands under `dqlite run OPTION...`
#   check     only makes sure that their programs exist
#   together  is what "run" starts for several processes. If one of them ends, so do the others
#
# The unit's PATH is that of the application, so other programs need their full path here.

SYSTEMD_PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

# Sets `program` to the word that starts the program $1. systemd ignores the unit's PATH, whereas a shell follows it.
find_program() {
    local own standard
    own=$(type -P -- "$1")
    standard=$(PATH=$SYSTEMD_PATH type -P -- "$1")
    program=$1
    [ -n "$own" ] || program=$standard
    if [ ! -x "${own:-$standard}" ]; then
        echo "$PWD: there is no program $1 that the application's user may run" >&2
        exit 127
    fi
    if [ "$mode" = check ] && [ -n "$own" ] && [ -n "$standard" ] && [ ! "${own%/*}" -ef "${standard%/*}" ]; then
        echo "$1 is $standard for systemd, but $own in the application's PATH. Write the full path" >&2
        exit 127
    fi
}

# Sets `words` to the arguments up to the next marker.
take_words() {
    words=()
    while [ $# -gt 0 ] && [ "$1" != ::process ] && [ "$1" != ::before_start ]; do
        words+=("$1")
        shift
    done
}

signal_all() {
    # The ids are separate words.
    # shellcheck disable=SC2046
    kill -s "$1" $(jobs -pr) 2> /dev/null
}

# stop STATUS SIGNAL [patiently]: ends the processes. After 30 s, `dqlite run` kills what is left. When systemd stops
# the unit, this script waits patiently, so that TimeoutStopSec= sets the limit.
stop() {
    trap '' TERM INT QUIT
    signal_all "$2"
    local limit=$((SECONDS + 30))
    while [ -n "$(jobs -pr)" ] && { [ $# -gt 2 ] || [ "$SECONDS" -lt "$limit" ]; }; do
        /bin/sleep 0.1
    done
    exit "$1"
}

together() {
    local name running count=0 status=1
    for name in TERM INT QUIT; do
        # shellcheck disable=SC2064
        trap "stop 0 $name patiently" "$name"
    done
    for name in HUP USR1 USR2; do
        # shellcheck disable=SC2064
        trap "signal_all $name" "$name"
    done
    while [ $# -gt 0 ]; do
        shift
        take_words "$@"
        shift ${#words[@]}
        # A shell lets its background jobs ignore these two signals.
        (trap - INT QUIT; exec "${words[@]}") &
        count=$((count + 1))
    done
    # A signal interrupts the wait too.
    while mapfile -t running <<< "$(jobs -pr)" && [ -n "${running[0]}" ] && [ ${#running[@]} -eq "$count" ]; do
        wait -n
        status=$?
    done
    stop "$status" TERM
}

mode=$1
shift
[ "$mode" != together ] || together "$@"

take_words "$@"
shift ${#words[@]}
options=("${words[@]}")
hook='' processes=() count=0
while [ $# -gt 0 ]; do
    marker=$1
    shift
    take_words "$@"
    shift ${#words[@]}
    find_program "${words[0]}"
    words[0]=$program
    if [ "$marker" = ::process ]; then
        processes+=(::process "${words[@]}")
        count=$((count + 1))
    else
        hook+=${hook:+' &&'}
        for word in "${words[@]}"; do
            hook+=" '${word//\'/\'\\\'\'}'"
        done
    fi
done
[ "$mode" = run ] || exit 0

[ -z "$hook" ] || options+=("--before-start=$hook")
if [ "$count" -eq 1 ]; then
    exec /usr/bin/dqlite run "${options[@]}" -- "${processes[@]:1}"
fi
exec /usr/bin/dqlite run "${options[@]}" -- "$0" together "${processes[@]}"
