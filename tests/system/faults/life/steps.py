"""The steps in which users write, operators change the cluster, and machines fail without damage."""

import contextlib
import os
import re
import shutil
import subprocess
import time

import truth
from catalogue import has_followers, is_bare, is_bare_with_followers, require, step
from commits import DATABASES
from full_disk import fill
from losses import start_with_earlier_logs
from machine import CLOSED, POSITION_DELAY_S, dqlite
from world import SAYS_LOSS, SMALL_DISK_MB

from cluster import OURS, SPARE, STANDBY, VOTER, C, Refused, wait_for, with_library

# Size of a transaction that can be staged.
LARGE = 8_600_000
# A node reports a disk with less free space as full.
FULL_DISK_BYTES = 512 << 10
ENDS = ["stop", "kill", "cut the power"]
FILES_OF_C = f"snapshot-.*|{CLOSED}|open-.*|metadata."


@step(10)
def write_small(world, source):
    rows = [
        (source.randint(1, 5), source.choice([10, 10, 6000])) for _ in range(source.choice([1, 5, 40, 70]))
    ]
    # On a slow disk, the commits get four seconds.
    world.write(source.choice(DATABASES), rows[: 4000 // max(world.profile.sync_ms, 1)])


@step(5)
def write_large(world, source):
    world.write(source.choice(DATABASES[:2]), [(0, LARGE)])


@step(0.5, lambda profile: profile.size == 1 and not profile.snapshots and not profile.sync_ms)
def write_many(world, source):
    """Writes more entries between two snapshots than the default trailing log has."""
    world.on_leader(
        lambda client: client.exec("CREATE TABLE IF NOT EXISTS u AS SELECT randomblob(18e6)"), "ballast"
    )
    for _ in range(20):
        world.write("three", [(1, 10)] * 1000)
    # The log of these commits has about 165 MB. A node with a small disk makes room by removing the log
    # before its newest snapshot.
    for machine in world.machines:
        machine.may_lack_fallback |= world.profile.has_small_disks


def use_up_segments(world, slot):
    """Writes more than the spare segments of a log hold. Returns the first error, if there is one."""
    errors = (world.attempt("two", world.history.statements("two", [(slot, 3 << 20)])) for _ in range(10))
    return next(filter(None, errors), None)


def keep_full(machines):
    """Fills the disks again, until no node makes room any more by replacing its log with a snapshot."""

    def stay_full():
        for machine in machines:
            fill(machine.mount)
        time.sleep(1)
        return all(shutil.disk_usage(machine.mount).free < FULL_DISK_BYTES for machine in machines)

    wait_for("the disks to stay full", stay_full)


def fill_followers(world):
    """Followers whose disks fill up let the leader refuse writes, so that none has an unknown outcome."""
    for follower in world.machines[1:]:
        follower.may_lack_fallback = True
        fill(follower.mount)
    error = use_up_segments(world, slot=0)
    for follower in world.machines[1:]:
        (follower.mount / "foreign").unlink()
    assert error is None or isinstance(error, Refused), f"a write hangs on full followers: {error}"
    world.verify()


@step(3, lambda profile: profile.has_small_disks and has_followers(profile))
def write_too_much(world, source):
    """A transaction that fits only on the leader's disk is refused, and the cluster goes on."""
    world.lead(world.machines[0])
    if source.random() < 0.3:
        fill_followers(world)
    error = world.attempt("three", world.history.statements("three", [(0, SMALL_DISK_MB << 20)]))
    assert isinstance(error, Refused), f"a transaction that is too large is not refused: {error}"
    world.verify()
    world.write("one", [(1, 10)])


@step(2)
def drop(world, source):
    database = source.choice(DATABASES[1:])
    world.write(database, [(1, 10)])
    world.settle()
    world.has_dropped = True
    world.attempt(database, world.history.drop(database))
    world.verify()


@step(4)
def restart(world, source):
    """Ends some nodes or all, sometimes in the middle of a large transaction."""
    victims = source.choice([world.machines, world.minority(source)])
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
        world.judge()
        world.verify()
        world.expect_alert("DqliteNodeDown")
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


@step(2, has_followers)
def cut_off_a_node(world, source):
    """A node, mostly the leader, loses its network in the middle of a commit."""
    victim = source.choice([world.leader(), world.leader(), source.choice(world.machines)])
    sql = world.history.statements("two", [(0, source.choice([10, LARGE]))])
    delay_s = source.uniform(0, 0.1)
    with contextlib.ExitStack() as fault:

        def cut():
            time.sleep(delay_s)
            fault.enter_context(world.cut_off(victim.number))

        world.attempt("two", sql, timeout_s=2, meanwhile=cut)
        world.judge()
        world.verify()
        write_small(world, source)
    world.verify_on([victim])


@step(1.5)
def fill_disks(world, source):
    world.may_be_full = True
    victims = source.choice([world.machines, world.minority(source)])
    for victim in victims:
        victim.may_lack_fallback = True
        fill(victim.mount)
    world.full.update(victims)
    rows = [(0, LARGE)] if source.random() < 0.5 else [(1, 6000)]
    error = world.attempt("two", world.history.statements("two", rows), timeout_s=1)
    if "no space left in the data directory" in str(error):
        # The refused commit must never appear.
        world.history.commits.pop()
        # A large transaction is refused in advance, as is one that replaces the large row in slot 0. The
        # alert says that all writes have stopped.
        use_up_segments(world, slot=1)
        keep_full(victims)
        world.expect_alert("DqliteDiskFull")
        truth.expect_true_status(world)
    for victim in victims:
        (victim.mount / "foreign").unlink()
    world.full.clear()
    world.verify()
    world.write("one", [(1, 10)])


@step(1.5, is_bare_with_followers)
def change_members(world, source):
    """Replaces a node, or takes its vote for a while."""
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


@step(1.5, lambda profile: is_bare(profile) and not profile.has_small_disks)
def put_back_all(world, source):
    """An operator gives all nodes an earlier state, from which C serves.

    The copies may lack extended attributes, and may have only the files of C. The remaining files then show
    `dqlite serve` that commits are missing, so the operator must repair or recover.
    """
    copy = ["cp", source.choice(["-a", "-r"])]
    keeps_small_files = source.random() < 0.5
    copies = {machine: world.root / f"earlier{machine.number}" for machine in world.machines}
    # Only a clean stop leaves a page cache that a start could mistake for that of the other state.
    how = source.choice(["kill", "stop"]) if world.profile.has_disk_mode else "kill"
    with world.without_backup():
        for machine in world.machines:
            machine.end(how)
        for machine in world.machines:
            subprocess.run([*copy, machine.directory, copies[machine]], check=True)
        for machine in world.machines:
            machine.start()
        length = len(world.history.commits)
        write_small(world, source)
        time.sleep(POSITION_DELAY_S)
        for machine in world.machines:
            machine.end(how)
        for machine in world.machines:
            pattern = FILES_OF_C if keeps_small_files else ".+"
            subprocess.run(["rm", "-rf", *machine.files(pattern)], cwd=machine.directory, check=True)
            names = [name for name in os.listdir(copies[machine]) if re.fullmatch(pattern, name)]
            subprocess.run([*copy, *names, machine.directory], cwd=copies[machine], check=True)
            shutil.rmtree(copies[machine])
            machine.sync()
        start_with_earlier_logs(world, recover_by_command)
        world.history.go_back(length)
        world.verify()
    world.await_votes()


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
        for name in other.files(FILES_OF_C):
            (other.directory / name).unlink()
        for name in first.files(f"snapshot-.*|{CLOSED}"):
            shutil.copy(first.directory / name, other.directory)


@step(1.5, lambda profile: is_bare(profile) and not profile.has_small_disks)
def recover(world, source):
    """Forces a configuration upon a majority of the directories, which has every commit."""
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
    assert world.profile.is_served, "a host with only the functions of C has closed the way back"
    machine.start(DQLITE_NO_STAGING="1")
    wait_for("the way back to C to open", lambda: "can start this directory" in machine.said())
    machine.end("stop")
    assert not machine.check().get("c_obstacle"), "the advice of check does not work"


@step(2, is_bare)
def visit_c(world, source):
    """Gives one node or all the C library, and then this one again."""
    # Releases of C before 1.18.5 fail after a drop.
    require(not world.has_dropped)
    victims = source.choice([world.machines, source.sample(world.machines, 1)])
    how = source.choice(ENDS)
    with world.without_backup():
        for victim in victims:
            victim.end(how)
            clear_the_way_to_c(world, victim)
            victim.launch(C)
            assert victim.has_started(), f"C cannot start the directory: {victim.said()}"
        world.verify_on(victims[:1])
        write_small(world, source)
        how = source.choice(ENDS)
        for victim in victims:
            victim.end(how)
        for victim in victims:
            victim.start()
        world.verify_on(victims[-1:])
