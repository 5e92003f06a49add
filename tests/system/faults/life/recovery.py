"""The oracle Recovery: a cluster that loses no data may still be down for too long.

While a majority of the voters is healthy, three rules hold. A node is healthy if it runs, can be reached, has
room on its disk and is not loading.

1. A write succeeds within `limit_s`.
2. If a ready stand-by exists, a failed voter is replaced within `limit_s` after that write.
3. A node that ran can start again (`Machine.start`, and `expect_start` for a full disk).

The first rule has one exception: without role management, a leader whose own disk is full refuses writes.
"""

import time

from cluster import PATIENCE, Refused, wait_for

SERVED_LIMIT_S = 10
# A host with only the functions of C has election timeouts of up to 6 s, and each of its dials may take 5 s.
HOSTED_LIMIT_S = 30
# The number of slow syncs for which a limit has time in addition.
SYNCS = 40
LEADER_IS_FULL = "no space left in the data directory"


def patience(profile):
    """Returns the CHECK_PATIENCE of the test run, which life.py has multiplied for slow syncs."""
    return PATIENCE // profile.slowness()


def limit_s(profile):
    fixed_s = SERVED_LIMIT_S if profile.is_served else HOSTED_LIMIT_S
    return fixed_s * patience(profile) + SYNCS * profile.sync_ms // 1000


def expect_write(world):
    seconds = limit_s(world.profile)
    begin = time.monotonic()
    errors = []

    def has_written():
        errors[:] = [world.probe(world.history.marker(), timeout_s=seconds)]
        is_full = isinstance(errors[0], Refused) and LEADER_IS_FULL in errors[0].text
        is_excused = is_full and not world.profile.voters
        return not errors[0] or (is_excused and world.find_leader() in world.full)

    wait_for(lambda: f"Recovery, a write on a healthy majority: {errors[0]}", has_written, seconds, 0.05)
    waited_s = time.monotonic() - begin
    print(f"Recovery: {errors[0] or 'a write'} after {waited_s:.1f} s", flush=True)
    assert waited_s < seconds, f"Recovery, a write on a healthy majority is late: {waited_s:.1f} s"


def expect_replacement(world):
    """Waits until role management has given each failed node's vote to a healthy node, if there is one."""
    if not world.profile.voters:
        return
    voters = []

    def is_replaced():
        voters[:] = world.voters()
        healthy = set(world.healthy())
        return len(healthy & set(voters)) >= min(world.profile.voters, len(healthy))

    def describe():
        groups = {"voters": voters, "healthy": world.healthy(), "full": world.full, "loading": world.loading}
        numbers = {name: sorted(each.number for each in group) for name, group in groups.items()}
        return f"Recovery, a ready stand-by to replace a failed voter: {numbers}"

    begin = time.monotonic()
    wait_for(describe, is_replaced, limit_s(world.profile), 0.1)
    print(f"Recovery: enough voters after {time.monotonic() - begin:.1f} s", flush=True)


def has_loaded(machine):
    """Starts a node, and returns whether it has loaded its directory.

    `dqlite serve` says that it is ready only once it has caught up, which a full disk may prevent.
    """

    def is_decided():
        if machine.process.poll() is not None or machine.is_ready():
            return True
        status = machine.status()
        return status and (status["disk_full"] or (status["applied_index"] and not status["loading"]))

    machine.launch()
    wait_for(lambda: f"Recovery, a node that ran to start again: {machine.said()}", is_decided, pause_s=0.2)
    if machine.process.poll() is not None:
        machine.process = None
    return machine.running()


def expect_start(machine):
    assert has_loaded(machine), f"Recovery, a node that ran does not start again: {machine.said()}"
