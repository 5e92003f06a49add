# shellcheck shell=sh
# check-units.sh UNIT[=PROCESS]...: fails, and prints the unit's last messages, unless each unit keeps its main process
# for some seconds. With PROCESS, the unit has been given work, and must still have that process.
set -eu
export SYSTEMD_COLORS=0

main_process() {
    systemctl show --value --property=MainPID "$1"
}

for each in "$@"; do
    unit=${each%=*}
    if [ "$unit" = "$each" ]; then
        process=$(main_process "$unit")
        age_s=$(ps -o etimes= -p "$process" 2> /dev/null) || age_s=0
        [ "$age_s" -ge 30 ] || sleep 3
    else
        process=${each##*=}
    fi
    if [ "$process" = 0 ] || [ "$process" != "$(main_process "$unit")" ]; then
        echo "$unit does not keep running:"
        journalctl --no-pager --lines=20 --output=cat --unit="$unit"
        exit 1
    fi
done
