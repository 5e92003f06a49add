"""The steps of a life. Each begins and ends with a whole cluster, and does nothing where it makes no sense.

A step takes the world and a source of random numbers of its own, so that it stays the same when the shrinking
removes other steps.
"""

import os
import re
import shutil
import subprocess
import time
from functools import partial

from commits import DATABASES
from damage import KINDS, WAYS, Damage
from full_disk import fill
from machine import CLOSED, POSITION_DELAY_S, RELEASED, SNAPSHOT, dqlite, numbers
from world import SMALL_DISK_MB

from cluster import LIBRARIES, OURS, SPARE, STANDBY, VOTER, C, Refused, wait_for, with_library

# Size of a transaction that can be staged.
LARGE = 8_600_000
C_START_S = 5
ENDS = ["stop", "kill", "cut the power"]
SAYS_LOSS = "acknowledged writes may be lost"


def minority(world, source):
    """Returns the only node, or up to a minority of the nodes."""
    return source.sample(world.machines, source.randint(1, max(1, len(world.machines) // 2)))


def write_small(world, source):
    rows = [
        (source.randint(1, 5), source.choice([10, 10, 6000])) for _ in range(source.choice([1, 5, 40, 70]))
    ]
    world.write(source.choice(DATABASES), rows)


def write_large(world, source):
    world.write(source.choice(DATABASES[:2]), [(0, LARGE)])


def write_many(world, source):
    """Writes more entries between two snapshots than the default trailing log has."""
    if world.profile.snapshots or world.profile.size > 1:
        return write_small(world, source)
    world.on_leader(
        lambda client: client.exec("CREATE TABLE IF NOT EXISTS u AS SELECT randomblob(18e6)"), "ballast"
    )
    for _ in range(20):
        world.write("three", [(1, 10)] * 1000)
    return None


def fill_followers(world):
    """Followers whose disks fill up let the leader refuse writes, so that none has an unknown outcome."""
    for follower in world.machines[1:]:
        follower.may_lack_fallback = True
        fill(follower.mount)
    errors = (world.attempt("two", world.history.statements("two", [(0, 3 << 20)])) for _ in range(10))
    error = next(filter(None, errors), None)
    for follower in world.machines[1:]:
        (follower.mount / "foreign").unlink()
    assert error is None or isinstance(error, Refused), f"a write hangs on full followers: {error}"
    world.verify()


def write_too_much(world, source):
    """A transaction that fits only on the leader's disk is refused, and the cluster goes on."""
    if not world.profile.has_small_disks or world.profile.size == 1:
        return
    world.lead(world.machines[0])
    if source.random() < 0.3:
        fill_followers(world)
    error = world.attempt("three", world.history.statements("three", [(0, SMALL_DISK_MB << 20)]))
    assert isinstance(error, Refused), f"a transaction that is too large is not refused: {error}"
    world.verify()
    world.write("one", [(1, 10)])


def drop(world, source):
    database = source.choice(DATABASES[1:])
    world.has_dropped = True
    world.attempt(database, world.history.drop(database))
    world.verify()


def restart(world, source):
    """Ends some nodes or all, sometimes in the middle of a large transaction."""
    victims = source.choice([world.machines, minority(world, source)])
    how = source.choice(ENDS)

    def end():
        for victim in victims:
            victim.end(how)

    if source.random() < 0.3:
        delay_s = source.uniform(0, 0.2)
        sql = world.history.statements("two", [(0, LARGE)])
        world.attempt("two", sql, meanwhile=lambda: (time.sleep(delay_s), end()))
    else:
        end()
    if world.running():
        world.verify()
        source.choice([write_small, write_large])(world, source)
    report = victims[0].check()
    is_intact = (
        report["result"] == "sound" or report["result"] == "lossy" and how != "stop" and report["torn"]
    )
    assert is_intact, f"check finds damage without any: {report}"
    for victim in victims:
        victim.start()
        assert SAYS_LOSS not in victim.said(), f"a false alarm: {victim.said()}"
    world.verify_on(victims[:1])


def fill_disks(world, source):
    victims = source.choice([world.machines, minority(world, source)])
    for victim in victims:
        victim.may_lack_fallback = True
        fill(victim.mount)
    rows = [(0, LARGE)] if source.random() < 0.5 else [(1, 6000)]
    world.attempt("two", world.history.statements("two", rows), timeout_s=1)
    for victim in victims:
        (victim.mount / "foreign").unlink()
    world.verify()
    world.write("one", [(1, 10)])


def change_members(world, source):
    """Replaces a node, or takes its vote for a while."""
    if world.profile.size == 1:
        return
    victim, successor = source.sample(world.machines, 2)
    world.lead(successor)
    if source.random() < 0.5:
        world.on_leader(lambda client: victim.id in client.servers() and client.remove(victim.id))
        victim.kill()
        world.add(victim)
    else:
        world.assign(victim, source.choice([STANDBY, SPARE]))
        write_small(world, source)
        world.assign(victim, VOTER)
    world.verify_on([victim])


def choose_damage(machine, source):
    kind = source.choice([*KINDS, "newest snapshot", "newest snapshot"])
    return Damage(machine, kind, source.choice(WAYS), source.random())


def start_as_predicted(machine, can_heal, **environment):
    """Starts a node that may be damaged. Returns whether it runs."""
    report = machine.check()
    before = machine.inventory()
    machine.launch(**environment)
    has_started = machine.has_started()
    said = machine.said()
    if report["result"] == "refused":
        assert has_started == can_heal, f"a damaged node {'starts' if has_started else 'refuses'}: {said}"
        assert not has_started or "removed-" in said, f"a node heals in silence: {said}"
    elif not environment:
        assert has_started, f"check says {report['result']}, but the start fails: {said}"
        assert report["result"] == "lossy" or SAYS_LOSS not in said, f"check has not predicted a loss: {said}"
    assert has_started or machine.inventory() == before, "a refused start has changed files"
    return has_started


def damage_follower(world, source):
    """A damaged node beside a leader returns by itself, and nothing is lost."""
    victims = minority(world, source)
    for victim in victims:
        victim.end(source.choice(ENDS))
        choose_damage(victim, source)
    write_small(world, source)
    for victim in victims:
        strict = {"MEMBER_NO_AUTO_RECOVERY": "1", "DQLITE_NO_AUTO_RECOVERY": "1"}
        if source.random() < 0.2 and start_as_predicted(victim, False, **strict):
            victim.end("stop")
        start_as_predicted(victim, True)
        victim.may_lack_fallback = True
    world.await_votes()
    world.verify_on(victims)


def does_c_survive(world, machine):
    """Whether C serves all commits from a copy of the directory."""
    if world.has_dropped or not LIBRARIES[C]:
        return False
    own, machine.directory = machine.directory, world.root / "copy"
    may_lack_fallback = machine.may_lack_fallback
    shutil.copytree(own, machine.directory)
    try:
        machine.launch(C)
        return machine.has_started(C_START_S) and world.is_complete_on(machine)
    except AssertionError:
        # Some damage lets C hang.
        return False
    finally:
        machine.kill()
        shutil.rmtree(machine.directory)
        machine.directory, machine.may_lack_fallback = own, may_lack_fallback


def repair(world, damage):
    """Repairs the directory of the only node. Returns whether anything could be kept."""
    machine = damage.machine
    status, report = dqlite("repair", "--yes", machine.directory)
    if status != 0:
        assert damage.holds_last_copy and report["result"] == "refused", f"repair fails: {report}"
        return False
    if damage.holds_last_copy:
        world.history.excuse()
        intact = numbers(damage.name)[0] - 1 if re.fullmatch(CLOSED, damage.name) else 0
        assert report["last_index"] >= intact, f"repair gives up intact segments: {report}"
    machine.sync()
    return True


def damage_sole_node(world, source):
    """The only node serves everything, says what it has lost, or refuses and keeps all for a repair."""
    [machine] = world.machines
    how = source.choice(ENDS)
    if how == "kill":
        time.sleep(POSITION_DELAY_S)
    machine.end(how, world.last_write_at)
    damage = choose_damage(machine, source)
    if not damage.name:
        return machine.start()
    if start_as_predicted(machine, False):
        # Nothing tells the end of a log that was lost together with the newest position.
        if damage.holds_last_copy and (SAYS_LOSS in machine.said() or not machine.knows_end):
            world.history.excuse()
        if not wait_until_led(world):
            return replace_sole_node(world, damage)
    else:
        # C does not notice a changed raw snapshot, or missing entries before an open segment. Its rows may be
        # right by chance.
        said = machine.said()
        is_unnoticed_by_c = re.search(f"{SNAPSHOT}: checksum mismatch", said) or (
            damage.holds_last_copy and "a file is missing" in said
        )
        assert is_unnoticed_by_c or not does_c_survive(world, machine), f"only C survives: {said}"
        if source.random() < 0.2 or not repair(world, damage):
            damage.undo()
        machine.start()
    # The log may begin after the older snapshot now.
    machine.may_lack_fallback |= bool(re.match(f"{SNAPSHOT}|{CLOSED}|hidden", damage.name))
    return world.verify()


def wait_until_led(world):
    """Whether the only node leads. It cannot if it has lost its first entry, which names the servers."""
    return bool(world.machines[0].files(f"{CLOSED}|{SNAPSHOT}")) and bool(world.leader())


def replace_sole_node(world, damage):
    machine = damage.machine
    assert world.history.acknowledged == 0, "a node has lost its whole log in silence"
    machine.kill()
    shutil.rmtree(machine.directory)
    machine.directory.mkdir()
    machine.sync()
    machine.start()
    world.verify()


def damage_stopped(world, source):
    if world.profile.size > 1:
        damage_follower(world, source)
    else:
        with world.without_backup():
            damage_sole_node(world, source)


def damage_all(world, source):
    """Each node has other damage, and none gets worse: with its file back, each starts again."""
    if world.profile.size == 1:
        return
    damages = []
    for machine in world.machines:
        machine.end("kill")
    for machine in world.machines:
        damages.append(
            Damage(machine, source.choice(["newest snapshot", "newest meta"]), "flip", source.random())
        )
    refused = [damage for damage in damages if damage.name and damage.machine.check()["result"] == "refused"]
    if len(refused) == len(damages):
        before = [machine.inventory() for machine in world.machines]
        for machine in world.machines:
            machine.launch()
        started = [machine for machine in world.machines if machine.has_started()]
        assert not started, "a node heals without a leader"
        assert before == [machine.inventory() for machine in world.machines], (
            "a refused start has changed files"
        )
    for damage in damages:
        if damage.name:
            damage.undo()
        damage.machine.start()
    world.verify()


def damage_running(world, source):
    """A running node replaces a damaged file, so that it starts again with everything."""
    machine = world.machines[0]
    choose_damage(machine, source)
    write_small(world, source)

    def has_ended_a_pass(after):
        asked_at = time.monotonic()
        status = machine.status() or {}
        time.sleep(0.15)
        age_ms = status.get("scrub_age_ms")
        is_replaced = "not replaced" not in (status.get("last_damage") or "")
        return age_ms is not None and asked_at - age_ms / 1000 > after and is_replaced

    # The first pass may have begun before the damage.
    for _ in range(2):
        wait_for("the node to replace the damaged file", partial(has_ended_a_pass, time.monotonic()))
    machine.end(source.choice(ENDS))
    report = machine.check()
    assert report["result"] != "refused" and not report["set_aside"], f"the damage is still there: {report}"
    machine.start()
    world.verify_on([machine])


def recover_by_command(world, survivors):
    arguments = [
        word for one in survivors for word in ("--from", one.directory, "--server", f"{one.id}@{one.address}")
    ]
    status, report = dqlite("recover", "--yes", *arguments)
    assert status == 0, f"recover fails: {report}"
    places = {place["directory"]: place["command"] for place in report["places"]}
    for command in filter(None, places.values()):
        subprocess.run(command, shell=True, check=True)
    for survivor in survivors:
        # Without a file with its identity, the command cannot tell whose directory is whose.
        [place] = [place for place in report["places"] if place["address"] == survivor.address]
        shutil.move(place["directory"], world.root / f"recovered{survivor.number}")
    for survivor in survivors:
        for old in survivor.mount.glob("data*"):
            shutil.rmtree(old)
        shutil.move(world.root / f"recovered{survivor.number}", survivor.directory)


def recover_as_go_dqlite(_, survivors):
    """Follows the steps that the shell of go-dqlite gives for `.reconfigure`."""
    reports = {survivor: survivor.check() for survivor in survivors}
    first = max(survivors, key=lambda one: (reports[one]["last_term"], reports[one]["last_index"]))
    servers = [str(word) for survivor in survivors for word in (survivor.id, survivor.address)]
    subprocess.run(with_library(OURS, os.environ["RECOVER"], first.directory, *servers), check=True)
    for other in set(survivors) - {first}:
        for name in other.files(f"snapshot-.*|{CLOSED}|open-.*|metadata."):
            (other.directory / name).unlink()
        for name in first.files(f"snapshot-.*|{CLOSED}"):
            shutil.copy(first.directory / name, other.directory)


def recover(world, source):
    """Forces a configuration upon a majority of the directories, which has every commit."""
    if world.profile.has_small_disks:
        return
    with world.without_backup():
        size = world.profile.size
        survivors = source.sample(world.machines, source.randint(size // 2 + 1, size))
        for machine in world.machines:
            machine.end(source.choice(ENDS))
        source.choice([recover_by_command, recover_as_go_dqlite])(world, survivors)
        for survivor in survivors:
            survivor.sync()
            survivor.may_lack_fallback |= size > 1
            survivor.start()
        world.verify()
        for machine in world.machines:
            if machine not in survivors:
                world.add(machine)


def clear_the_way_to_c(world, machine):
    """Follows the advice of `check`, if C could not start the directory."""
    if not machine.check().get("c_obstacle"):
        return
    may_stage = world.profile.is_served or world.has_visited_release
    assert may_stage, "a host with only the functions of C has closed the way back"
    machine.start(DQLITE_NO_STAGING="1")
    wait_for("the way back to C to open", lambda: "can start this directory" in machine.said())
    machine.end("stop")
    assert not machine.check().get("c_obstacle"), "the advice of check does not work"


def visit(world, source, library):
    """Gives one node or all another library, and then this one again."""
    victims = source.choice([world.machines, source.sample(world.machines, 1)])
    how = source.choice(ENDS)
    with world.without_backup():
        for victim in victims:
            victim.end(how)
            if library == C:
                clear_the_way_to_c(world, victim)
            victim.launch(library)
            assert victim.has_started(), f"{library} cannot start the directory: {victim.said()}"
        world.verify_on(victims[:1])
        write_small(world, source)
        if library == RELEASED:
            world.has_visited_release = True
            write_large(world, source)
        how = source.choice(ENDS)
        for victim in victims:
            victim.end(how)
        if library == RELEASED and source.random() < 0.5:
            # Only the last release hides segments.
            for victim in victims:
                assert victim.check()["result"] != "refused", "check refuses a directory of the last release"
        for victim in victims:
            victim.start()
        world.verify_on(victims[-1:])


def visit_c(world, source):
    # Releases of C before 1.18.5 fail after a drop.
    if LIBRARIES[C] and not world.has_dropped:
        visit(world, source, C)


def visit_release(world, source):
    if LIBRARIES.get(RELEASED):
        visit(world, source, RELEASED)


# The weight of each step.
STEPS = {
    write_small: 12,
    write_large: 5,
    write_many: 0.3,
    write_too_much: 1,
    drop: 1,
    restart: 4,
    fill_disks: 1,
    change_members: 1.5,
    damage_stopped: 6,
    damage_all: 0.5,
    damage_running: 1.5,
    recover: 1.5,
    visit_c: 2,
    visit_release: 1.5,
}
