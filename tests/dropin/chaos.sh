#!/bin/sh
# Clusters of processes under faults of every kind, while clients write and read (chaos.py), for CHAOS_MINUTES
# (3). CHAOS_SEED sets the plan, CHAOS_ONLY a regular expression for the only faults, and
# CHAOS_LIBRARIES="ours C ours" mixes in the C library. CHAOS_WHOLE_S (10) is how long a cluster may take to be
# whole again: more on a slow machine. CHAOS_STALLED_S runs stalled.py too, for that many seconds.
set -eu
cd "$(dirname "$0")/../.."
. tests/dropin/setup.sh

missing=$(sh tests/dropin/namespaces.sh)
[ -z "$missing" ] || skip "$missing"
ENTER="sh tests/dropin/namespaces.sh"
need_disks

. tests/dropin/members.sh
cc -std=gnu99 -Wall -Wextra -shared -fPIC -o "$WORK/host_faults.so" c-tests/host_faults.c -ldl
HOST_FAULTS=$WORK/host_faults
mkdir "$HOST_FAULTS"
export HOST_FAULTS
minutes=${CHAOS_MINUTES:-3}
seed=${CHAOS_SEED:-$(date +%s)}
say "seed $seed"
# Separate words.
# shellcheck disable=SC2086
scenario $((minutes * 60 + 300)) chaos "$WORK" "$minutes" "$seed" ${CHAOS_LIBRARIES:-}
ENTER=""
[ -z "${CHAOS_STALLED_S:-}" ] || scenario $((CHAOS_STALLED_S * 3 + 300)) stalled "$WORK" "$CHAOS_STALLED_S"
say "ok"
