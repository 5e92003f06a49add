#!/bin/sh
# A fixed number of the faults of chaos.sh, shared by clusters of 3 and of 5 nodes. The leader is killed
# FAULT_ROUNDS (2) times. There are half as many pauses, half as many partitions, and half as many stops,
# transfers and kills of other nodes. FAULT_SEED sets their order. FAULT_STALLED_S runs stalled.py too, for
# that many seconds.
set -eu
cd "$(dirname "$0")/../.."

kills=${FAULT_ROUNDS:-2}
half=$(((kills + 1) / 2))
export CHAOS_SEED="${FAULT_SEED:-$(date +%s)}"

# faults COUNT NAMES STALLED_SECONDS: the time is only a limit, far above what a fault takes.
faults() {
    CHAOS_COUNT=$1 CHAOS_MINUTES=$(($1 + 5)) CHAOS_ONLY=$2 CHAOS_STALLED_S=$3 sh tests/dropin/chaos.sh
}

faults "$kills" '^kill the leader$' ""
faults "$half" '^pause' ""
faults "$half" '^(isolate|nobody|cut one link|unplug|slow and lossy|flapping)' ""
faults "$half" '^(stop|transfer|kill (?!the leader$))' "${FAULT_STALLED_S:-}"
