#!/bin/sh
# Feeds each fuzz target with inputs that reach new code, after those that found something before.
#
#     FUZZ_SECONDS    60, time for each target
#     FUZZ_TOTAL_S    0; a target is repeated until all its runs in FUZZ_DIR have had this much processor time.
#                     A campaign can therefore be interrupted, and can use what a busy machine has left.
#                     Each run first repeats all inputs of the corpus, and that time counts. It can be two minutes
#                     for `conversation`, so choose FUZZ_SECONDS much longer
#     FUZZ_TARGETS    all: requests responses messages data-directory server-lists conversation pages handshake databases
#     FUZZ_PROGRAM    none: a program that tests/fuzz/build.sh has compiled before
#     FUZZ_DIR        build/fuzz: inputs are kept in `corpus`, and finds in `finds`
#
# FUZZ_DIR/TARGET.runs has a line for each run since the last find: seconds of processor time, executions, and the
# edges, features and inputs at its end.
#
# An input with which a target panics, hangs or needs too much memory is a find. Mend it, and move the file to
# tests/fuzz/finds/TARGET, where every run begins. To repeat one: FUZZ_TARGET=NAME PROGRAM FILE.
set -eu
cd "$(dirname "$0")/../.."

command -v c++ >/dev/null || { echo "skipped: libFuzzer needs a C++ compiler"; exit 77; }
DIR=${FUZZ_DIR:-build/fuzz}
PROGRAM=${FUZZ_PROGRAM:-$(sh tests/fuzz/build.sh)}
mkdir -p "$DIR/finds"
# The script makes the inputs for the databases last.
[ -d "$DIR/seeds/databases" ] || python3 tests/fuzz/seeds.py "$DIR/seeds"
export RUST_BACKTRACE=1
# Directories that a target leaves when it ends are removed with this one.
TMPDIR=$(mktemp -d -p /dev/shm 2>/dev/null || mktemp -d)
export TMPDIR
trap 'rm -rf "$TMPDIR"' EXIT
trap 'exit 130' INT
trap 'exit 143' TERM

# Processor time of the programs that this shell has waited for, in seconds.
children_s() {
    sed 's/.*) //' "/proc/$$/stat" | awk -v ticks="$(getconf CLK_TCK)" '{ printf "%.1f", ($14 + $15) / ticks }'
}

# fuzz TARGET SECONDS: runs a target once, and adds a line to its record. A find deletes the record.
fuzz() {
    target=$1
    seconds=$2
    log=$DIR/$target.log
    case $target in
    databases) size=2000 ;;
    *) size=65536 ;;
    esac
    mkdir -p "$DIR/corpus/$target"
    set --
    [ ! -d "tests/fuzz/finds/$target" ] || set -- "tests/fuzz/finds/$target"
    before_s=$(children_s)
    # Hundreds of megabytes are a find for decoders, but not for a whole node with its databases.
    if ! FUZZ_TARGET=$target "$PROGRAM" -max_total_time="$seconds" -max_len=$size -timeout=30 \
        -rss_limit_mb=4096 -print_final_stats=1 -verbosity=1 -artifact_prefix="$DIR/finds/$target-" \
        "$DIR/corpus/$target" "$DIR/seeds/$target" "$@" >"$log" 2>&1; then
        tail -n 40 "$log"
        echo "fuzz: $target has found something: $DIR/finds, $log"
        rm -f "$DIR/$target.runs"
        return 1
    fi
    used_s=$(echo "$(children_s) $before_s" | awk '{ print $1 - $2 }')
    executions=$(sed -n 's/^stat::number_of_executed_units: *//p' "$log")
    reached=$(grep -a ' cov: ' "$log" | tail -n 1 | sed 's/.*cov: \(.*\) ft: \(.*\) corp: \([0-9]*\).*/\1 \2 \3/')
    echo "fuzz: $target: $executions executions now"
    echo "$used_s $executions $reached" >> "$DIR/$target.runs"
}

# Seconds of processor time that a target still needs to reach FUZZ_TOTAL_S, rounded up.
missing_s() {
    touch "$DIR/$1.runs"
    awk -v total="${FUZZ_TOTAL_S:-0}" '{ total -= $1 } END { print (total > 0 ? int(total) + 1 : 0) }' "$DIR/$1.runs"
}

# Runs a target for FUZZ_SECONDS, and then in parts of that length until it has had FUZZ_TOTAL_S.
campaign() {
    fuzz "$1" "${FUZZ_SECONDS:-60}" || return 1
    while [ "$(missing_s "$1")" -gt 0 ]; do
        fuzz "$1" "${FUZZ_SECONDS:-60}" || return 1
    done
}

failed=
for name in ${FUZZ_TARGETS:-requests responses messages data-directory server-lists conversation pages handshake databases}; do
    campaign "$name" || { failed=1; continue; }
    awk -v name="$name" '{ seconds += $1; executions += $2 } END {
        printf "fuzz: %s: %d s of processor time and %.0f executions without a find; ", name, seconds, executions
        printf "%d edges, %d features, %d inputs\n", $3, $4, $5 }' "$DIR/$name.runs"
done
[ -z "$failed" ]
