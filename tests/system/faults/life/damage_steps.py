"""The steps that damage files, alone or beside a second fault."""

import contextlib
import os
import re
import shutil
import threading
import time
from functools import partial

import recovery
from catalogue import all_followers_vote, has_followers, is_bare_with_followers, require, step
from damage import KINDS, WAYS, Damage
from full_disk import fill
from machine import CLOSED, PAGE_CACHE, PAGE_INDEX, POSITION_DELAY_S, SNAPSHOT, dqlite, numbers
from steps import ENDS, LARGE, write_small
from world import SAYS_LOSS, SAYS_SOLE_LOSS

from cluster import SPARE, VOTER, C, Client, Refused, wait_for

C_START_S = 5
# Time in which a node that believes to be alone would elect itself.
ELECTION_S = 2
# The steps for which the first node reads its files again within a short time.
SCRUBBING = {"damage_running", "damage_running_on_a_full_disk"}
# A machine that is switched off, so that nothing answers for it. It comes first in the order of the alphabet.
DEAD_ID, DEAD_ADDRESS = 1000, "192.0.2.10:9001"


def choose_damage(world, machine, source):
    world.has_damage = True
    kinds = [kind for kind, (pattern, _) in KINDS.items() if machine.files(pattern)]
    # A running node halts if it loses a page that its log and snapshot lack. `rot_the_cache` spares those.
    if machine.running() and PAGE_CACHE in kinds:
        kinds.remove(PAGE_CACHE)
    kind = source.choices(
        kinds, [3 if kind in ("newest snapshot", "first segment") else 1 for kind in kinds]
    )[0]
    return Damage(machine, kind, source.choice(WAYS), source.random())


def damage_at_rest(world, machine, source):
    """Damages a stopped node. Only a person can give it its id again, so that file comes back at once."""
    damage = choose_damage(world, machine, source)
    if damage.name == "info.yaml":
        if machine.check()["result"] == "refused":
            start_as_predicted(machine, False)
        damage.undo()
    return damage


def start_as_predicted(machine, can_heal, **environment):
    """Starts a node that may be damaged. Returns whether it runs."""
    report = machine.check()
    # The report says that a host of the C API starts nevertheless.
    if SAYS_SOLE_LOSS in (report["error"] or "") and not machine.profile.is_served:
        report["result"] = "lossy"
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


def damage_followers(world, source, victims):
    """Damaged nodes beside a leader return by themselves, and nothing is lost."""
    for victim in victims:
        victim.end(source.choice(ENDS))
        damage_at_rest(world, victim, source)
    recovery.expect_write(world)
    write_small(world, source)
    for victim in victims:
        strict = {"MEMBER_NO_AUTO_RECOVERY": "1", "DQLITE_NO_AUTO_RECOVERY": "1"}
        if source.random() < 0.2 and start_as_predicted(victim, False, **strict):
            victim.end("stop")
        start_as_predicted(victim, True)
        victim.may_lack_fallback = True
        if "removed-" in victim.said():
            world.expect_alert("DqliteFilesDamaged")
    world.await_votes()
    world.verify_on(victims)


def does_c_survive(world, machine, markers):
    """Whether C serves all commits from a copy of the directory."""
    if world.has_dropped:
        return False
    own, machine.directory = machine.directory, world.root / "copy"
    may_lack_fallback = machine.may_lack_fallback
    shutil.copytree(own, machine.directory)
    try:
        machine.launch(C)
        return machine.has_started(C_START_S) and world.is_complete_on(machine, markers)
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


def damage_sole_node(world, source, damage_it=damage_at_rest):
    """The only node serves everything, or refuses and keeps all for a repair.

    Under the C API it may also start, and say what it has lost.
    """
    [machine] = world.machines
    markers = world.markers()
    how = source.choice(ENDS)
    if how == "kill":
        time.sleep(POSITION_DELAY_S)
    machine.end(how, world.last_write_at)
    damage = damage_it(world, machine, source)
    if not damage.name:
        return machine.start()
    if start_as_predicted(machine, False):
        gives_up = world.profile.is_served and SAYS_LOSS in machine.said() and wait_until_led(world)
        assert not gives_up, f"the only voter gives up commits by itself: {machine.said()}"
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
        assert is_unnoticed_by_c or not does_c_survive(world, machine, markers), f"only C survives: {said}"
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
    machine.found()
    world.verify()


@step(6)
def damage_stopped(world, source):
    if world.profile.size > 1:
        damage_followers(world, source, world.minority(source))
    else:
        with world.without_backup():
            damage_sole_node(world, source)


@step(2, is_bare_with_followers)
def damage_while_a_machine_is_off(world, source):
    """The machine is a spare, or was removed, or is a voter that the cluster can do without."""
    victim, other = source.sample(world.machines, 2)
    what = source.choice(["spare", "removed", *(["voter"] if world.profile.size > 3 else [])])

    def remove():
        world.on_leader(lambda client: DEAD_ID in client.servers() and client.remove(DEAD_ID))

    if what == "voter":
        with world.cut_off(other.number):
            damage_followers(world, source, [victim])
        return
    world.on_leader(lambda client: DEAD_ID in client.servers() or client.add(DEAD_ID, DEAD_ADDRESS))
    world.write("one", [(0, LARGE)])
    if what == "removed":
        remove()
    damage_followers(world, source, [victim])
    remove()


@step(3, all_followers_vote)
def damage_too_many(world, source):
    """So many followers are damaged that the others are no majority. The leader is whole.

    They restart in turn or together. One that refuses gets its file back, and then the cluster must commit.
    If the leader steps down before they hear it, they cannot know that it has all commits, and warn.
    """
    leader = world.leader()
    term = wait_for("the leader's status", leader.status)["term"]
    followers = [machine for machine in world.machines if machine != leader]
    victims = source.sample(followers, world.profile.size // 2 + 1)
    refused = []
    for group in source.choice([[victims], [[victim] for victim in victims]]):
        for victim in group:
            victim.end("stop")
        damages = [damage_at_rest(world, victim, source) for victim in group]
        for victim in group:
            victim.may_lack_fallback = True
            victim.launch()
        refused += [damage for damage in damages if not damage.machine.has_started()]
    for damage in refused:
        damage.undo()
        damage.machine.start()
    world.write("one", [(1, 10)])
    world.await_votes()
    world.verify_on(victims)
    if any("too many voters" in victim.said() for victim in victims):
        assert wait_for("the leader's status", leader.status)["term"] > term, "a false alarm under a leader"
        world.may_warn_of_loss = True


@contextlib.contextmanager
def kept_full(world, machine):
    """Another program takes all the room of a disk, also what becomes free."""
    world.may_be_full = machine.may_lack_fallback = True
    is_over = threading.Event()

    def take():
        while not is_over.wait(0.01):
            fill(machine.mount)

    fill(machine.mount)
    world.full.add(machine)
    thread = threading.Thread(target=take, daemon=True)
    thread.start()
    yield
    is_over.set()
    thread.join()
    world.full.remove(machine)
    (machine.mount / "foreign").unlink()


@step(1.5, has_followers)
def damage_on_a_full_disk(world, source):
    """The start may fail or wait for want of room. With room again, the node returns by itself."""
    victim = source.choice(world.machines)
    victim.end(source.choice(ENDS))
    damage_at_rest(world, victim, source)
    write_small(world, source)
    with kept_full(world, victim):
        victim.launch()
        time.sleep(source.uniform(0.5, 4))
    if not victim.has_started():
        start_as_predicted(victim, True)
    world.await_votes()
    world.verify_on([victim])


@step(1.5, lambda profile: profile.size == 1 and profile.snapshots)
def damage_running_on_a_full_disk(world, source):
    """The only node knows that its newest snapshot is damaged, and keeps the files that can replace it."""
    [machine] = world.machines
    for _ in range(3):
        write_small(world, source)
    require(machine.files(SNAPSHOT) and not machine.may_lack_fallback)
    with world.without_backup():
        with kept_full(world, machine):
            damage = Damage(machine, "newest snapshot", "flip", source.random())
            # Until now, the node was free to delete the older files for room.
            has_fallback = len(machine.files(SNAPSHOT)) > 1 or machine.files(r"0+1-\d+")
            if not has_fallback:
                damage.undo()
            time.sleep(2)
            for _ in range(10):
                if world.attempt("two", world.history.statements("two", [(0, 3 << 20)]), timeout_s=5):
                    break
            time.sleep(2)
            machine.end("kill")
        if machine.check()["result"] == "refused":
            status, report = dqlite("repair", "--yes", machine.directory)
            assert status == 0, f"the last good copy is gone: {damage.name} {report}"
            machine.sync()
        machine.start()
        world.verify()
    require(has_fallback)


@step(1.5)
def fail_reads(world, source):
    """A read error at a start is no damage, and moves nothing."""
    victim = source.choice(world.machines)
    victim.end("stop")
    path = victim.directory / source.choice(
        victim.files(f"{CLOSED}|{SNAPSHOT}.*|metadata.|.*\\.yaml|cluster-id|{PAGE_INDEX}")
    )
    # A start from the page cache reads few of the other files.
    if path.name != PAGE_INDEX and source.random() < 0.5:
        (victim.directory / PAGE_INDEX).unlink(missing_ok=True)
    set_aside = victim.files("removed-.*|corrupt-.*")
    victim.launch(LD_PRELOAD=os.environ["FAILING_READS_LIBRARY"], FAILING_READS=str(path))
    if victim.has_started():
        victim.end("kill")
    said = victim.said()
    assert victim.files("removed-.*|corrupt-.*") == set_aside, f"a read error moves files: {path.name} {said}"
    victim.start()
    world.verify_on([victim])
    require("Input/output error" in said)


def leads(machine):
    with contextlib.suppress(OSError, Refused), Client(machine.address, 2) as client:
        return client.leader()[1] == machine.address
    return False


@step(1.5, is_bare_with_followers)
def damage_a_spare(world, source):
    """The first node heals as a spare, which gets no entries. It never leads alone, here or on C."""
    victim, successor = world.machines[:2]
    world.lead(successor)
    world.assign(victim, SPARE)
    write_small(world, source)
    victim.end("stop")
    damage_at_rest(world, victim, source)
    victim.may_lack_fallback = True
    start_as_predicted(victim, True)
    victim.end("stop")
    report = victim.check()
    if not report["c_obstacle"] and not world.has_dropped and source.random() < 0.7:
        with world.without_backup():
            victim.launch(C)
            time.sleep(ELECTION_S)
            assert not leads(victim), "a healed directory leads alone on C"
            victim.kill()
    victim.start()
    time.sleep(ELECTION_S)
    assert not leads(victim), "a healed directory leads alone"
    world.assign(victim, VOTER)
    world.await_votes()
    world.verify_on([victim])


@step(0.5, is_bare_with_followers)
def damage_all(world, source):
    """Each node has other damage, and none gets worse: with its file back, each starts again."""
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


@step(1.5)
def damage_running(world, source):
    """A running node replaces a damaged file, so that it starts again with everything."""
    machine = world.machines[0]
    choose_damage(world, machine, source)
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
