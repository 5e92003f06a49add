"""The start of nodes whose logs an operator has put back, while the files `committed` name later entries."""

from machine import dqlite, must
from world import SAYS_SOLE_LOSS

from cluster import wait_for


def recorded_commit(machine):
    path = machine.directory / "committed"
    return int.from_bytes(path.read_bytes()[:8], "little") if path.exists() else 0


def start_with_earlier_logs(world, recover):
    """Starts all nodes. `dqlite serve` gives up no recorded commit until the operator has agreed.

    `recover` forces a configuration upon the given nodes.
    """
    if world.profile.is_served and world.profile.size == 1:
        repair_if_refused(*world.machines)
    elif world.profile.is_served:
        if not do_all_wait(world):
            return
        for machine in world.machines:
            machine.end("stop")
        recover(world, world.machines)
        for machine in world.machines:
            machine.sync()
            machine.may_lack_fallback = True
    for machine in world.machines:
        machine.start()


def repair_if_refused(machine):
    report = machine.check()
    lacks_commits = recorded_commit(machine) > report["last_index"]
    assert lacks_commits == (report["result"] == "refused"), f"check misjudges an earlier log: {report}"
    if lacks_commits:
        machine.launch()
        assert not machine.has_started(), f"the only voter gives up commits by itself: {machine.said()}"
        assert SAYS_SOLE_LOSS in machine.said(), f"a refusal without its cause: {machine.said()}"
        must("repair", "--yes", machine.directory)
        machine.sync()


def do_all_wait(world):
    """Launches all nodes, and returns whether they wait for a recovery instead of electing a leader."""
    best = max(machine.check()["last_index"] for machine in world.machines)
    witnesses = [machine for machine in world.machines if recorded_commit(machine) > best]
    for machine in world.machines:
        machine.launch()

    def outcome():
        if world.find_leader():
            return "leads"
        findings = dqlite("status", "-s", world.servers())[1].get("findings", [])
        return "waits" if any(finding["code"] == "commits_missing" for finding in findings) else None

    if wait_for("a leader, or the finding commits_missing", outcome, pause_s=0.2) == "waits":
        assert witnesses, "the cluster waits although no recorded commit is missing"
        return True
    # The nodes that know of no loss may be a quorum.
    assert 2 * len(witnesses) < world.profile.size, "the cluster gives up recorded commits by itself"
    for machine in world.machines:
        assert machine.has_started(), f"a node does not start with an earlier log: {machine.said()}"
    return False
