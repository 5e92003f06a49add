"""The oracle Truth: scripts and operators act on `dqlite status`, so it must be neither quiet nor misleading.

In a steady state, the command exits with 0 only if writes work, and a problem that it reports names the real
cause. The life knows the real causes, because it has made them: a node is down, has a full disk, or is
loading. For example, the disk of node 2 is full, so that node 2 falls behind. A status that only says
"node 2 lacks 12 entries" is wrong. It may say that beside "the disk of node 2 is full".

A status may be outdated just after a fault, so it has the time of the oracle Recovery to become true. Between
two steps nothing is wrong, and `World.settle` demands a write and a status without problems.
"""

import re

import recovery

from cluster import wait_for

DOWN = "does not answer"
FULL = r"\bfull\b|\bspace\b"
LOADING = r"\bloading\b|\blacks \d+ entries"
# This problem is a consequence, and names no node.
NO_LEADER = "There is no leader"


def causes_of(world):
    """Returns a pattern for the real cause by each node that is not healthy."""
    causes = dict.fromkeys(world.loading, LOADING) | dict.fromkeys(world.full, FULL)
    return causes | dict.fromkeys(set(world.machines) - set(world.reachable()), DOWN)


def find_untruth(world):
    """Returns what is wrong with the present status, or `None`."""
    # A write can fill a nearly full disk, and a snapshot can free it at any moment. It is in a steady state
    # only if its node calls it full both before and after the status.
    full = [machine for machine in world.full if machine.running() and machine.says_full()]
    report = world.status()
    full = [machine for machine in full if machine.says_full()]
    if "problems" not in report:
        return f"status fails: {report}"
    timeout_s = recovery.limit_s(world.profile)
    if not report["problems"] and (error := world.probe(world.history.marker(), timeout_s=timeout_s)):
        return f"status exits with 0 while writes fail: {error}"
    problems = world.problems_of(report)
    causes = causes_of(world)
    for machine, cause in causes.items():
        own = [text for text in problems if machine.address in text]
        # A node that loads harms nobody yet, and a disk may have become free through a snapshot.
        is_due = own or cause == DOWN or (cause == FULL and machine in full)
        if is_due and not any(re.search(cause, text) for text in own):
            return f"status does not name the real cause: {cause!r} for {machine.address} in {problems}"
    for server in report["servers"]:
        if server["disk_full"] and server["loading"]:
            return f"status says that a node with a full disk is loading: {server}"
    has_majority = 2 * len(world.healthy()) > len(world.machines)
    for text in problems:
        is_consequence = text.startswith(NO_LEADER) and not has_majority
        if not is_consequence and not any(machine.address in text for machine in causes):
            return f"status reports a problem without a cause: {text}"
    return None


def expect_true_status(world):
    untruths = []

    def is_true():
        untruths[:] = [find_untruth(world)]
        return not untruths[0]

    wait_for(lambda: f"Truth, but {untruths[0]}", is_true, recovery.limit_s(world.profile), 0.3)
