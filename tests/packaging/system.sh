# Read by other scripts at the project's root, which set NAME and WORK: makes a temporary Debian system in a directory,
# and runs a scenario with it. Processes, network and mounts are its own and end with the script. Archives of the systems are
# made once, by mmdebstrap from this machine's mirror, and kept in $WORK.

skip() {
    echo "$NAME: skipped: $*"
    exit 77
}

[ "$(id -u)" -eq 0 ] || skip "root rights are needed for a Debian in a directory"
command -v mmdebstrap > /dev/null || skip "mmdebstrap is missing (make deps)"
reason=$(sh tests/system/support/namespaces.sh)
[ -z "$reason" ] || skip "$reason"
mkdir -p "$WORK"
ROOT=""

# On failure the logs and data directories stay.
finish() {
    status=$?
    trap - EXIT
    if [ "$status" -ne 0 ]; then
        for log in "$ROOT"/node*.log; do
            [ -s "$log" ] || continue
            echo "--- last lines of $log" >&2
            grep -v '^LIBRAFT ' "$log" | tail -n 15 >&2
        done
        mkdir -p "$WORK/failed"
        rm -rf "$WORK/failed/"*
        cp -a "$ROOT"/node*.log "$ROOT"/data "$WORK/failed/" 2> /dev/null || true
        echo "$NAME: logs and data directories are kept in $WORK/failed" >&2
    fi
    rm -rf --one-file-system "$ROOT"
    exit "$status"
}

# make_system SUITE OPTION...: a new Debian in $ROOT, which has the directories /ours and /data. The options are mmdebstrap's.
make_system() {
    suite=$1
    shift
    archive=$WORK/$suite.tar
    if [ ! -e "$archive" ]; then
        MIRROR=$(sh tests/packaging/mirror.sh) || skip "$MIRROR"
        echo "$NAME: making a Debian $suite in $archive"
        # The lists of unstable expire after a week. This machine's apt knows whether its mirror may lag.
        checks_age=true
        eval "$(apt-config shell checks_age Acquire::Check-Valid-Until/b)"
        setpriv --pdeathsig TERM mmdebstrap "--aptopt=Acquire::Check-Valid-Until $checks_age" "$@" \
            "$suite" "$WORK/part.tar" "$MIRROR" > "$WORK/mmdebstrap.log" 2>&1 &
        # In the background, or the shell would hear of signals only at its end.
        wait $! || { tail -n 5 "$WORK/mmdebstrap.log"; rm -f "$WORK/part.tar"; skip "no Debian could be made: is $MIRROR reachable?"; }
        mv "$WORK/part.tar" "$archive"
    fi
    [ -z "$ROOT" ] || rm -rf --one-file-system "$ROOT"
    ROOT=$(mktemp -d "$WORK/root.XXXXXX")
    trap finish EXIT
    trap 'exit 130' INT
    trap 'exit 143' TERM
    tar -x --numeric-owner -C "$ROOT" -f "$archive"
    mkdir "$ROOT/ours" "$ROOT/data"
    # LXD and Incus look up their image server when they start. The archive names this machine's resolver.
    rm -f "$ROOT/etc/resolv.conf"
    echo "nameserver 127.0.0.1" > "$ROOT/etc/resolv.conf"
}

# run_scenario PROGRAM: runs a Python program, which gets the name of the system's directory.
run_scenario() {
    PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=tests/system/support setpriv --pdeathsig KILL \
        sh tests/system/support/namespaces.sh python3 "$1" "$ROOT" &
    wait $!
}
