# shellcheck shell=sh
# run-unit.sh check|apply SECONDS UNIT FILE...: enables and starts a unit, and restarts it if one of the files has changed
# since it started. Prints what it does, or with "check" what it would do. A restart may take SECONDS.
#
# An Ansible handler would forget the restart if a run were interrupted after it has changed a file.
set -eu
export SYSTEMD_COLORS=0
mode=$1 seconds=$2 unit=$3
shift 3

act() {
    echo "systemctl $*"
    [ "$mode" = apply ] || return 0
    systemctl daemon-reload
    if ! timeout "$seconds" systemctl --quiet "$@"; then
        journalctl --no-pager --lines=10 --output=cat --unit="$unit"
        exit 1
    fi
}

property() {
    systemctl show --timestamp=us+utc --value --property="$1" "$unit"
}

[ "$(property UnitFileState)" = enabled ] || act enable "$unit"
case $(property ActiveState) in
inactive | failed)
    # A node may become ready only once the other nodes run, so do not wait.
    act start --no-block "$unit"
    ;;
*)
    started=$(property ExecMainStartTimestamp)
    if [ $# -gt 0 ] && [ -n "$started" ] && [ -n "$(find "$@" -newerct "$started" 2> /dev/null)" ]; then
        # A unit that is still starting may be waiting for other machines too.
        if [ "$(property ActiveState)" = active ]; then act restart "$unit"; else act restart --no-block "$unit"; fi
    fi
    ;;
esac
