"""The steps in which machines half work. They lose no data, and are there for recovery.py and truth.py.

Slow syncs are no step but a property of a life (`Profile.sync_ms`), so that they meet every step.
"""

import contextlib
import os
import re
import subprocess
import sys
import time

import recovery
import truth
from catalogue import has_followers, is_deployed, is_managed, step
from conditions import close_connections_between, give_room_back, loading_slowly, network_counter, take_room
from damage_steps import kept_full
from machine import must, program_of
from steps import ENDS, write_small

from cluster import OURS, PATIENCE, PATIENCE_S, SPARE, VOTER, stored_term, wait_for
from mounts import Mount

# An election should take one or two terms. Split votes add some, and a busy machine one for each patience.
TERMS_MAX = 4
# A busy machine may cause an election at any moment, but not after most of these closings.
CLOSINGS = 5
ELECTION_WAIT_S = 1.5
# Raft, role management and the search for an emptied first node may each dial once a second.
DIALS_PER_S_MAX = 4
DIAL_WINDOW_S = 3
# The time for which a member that has just gone may be dialled more often.
EAGER_DIALS_S = 30
BALLAST = "CREATE TABLE IF NOT EXISTS b (id INTEGER PRIMARY KEY, content)"
# Size of a transaction. A SQLite program keeps 8 MiB in memory, and the rest exceeds its temporary directory.
SPILLED = 18_000_000
SQLITE_PROGRAM = "import sqlite3, sys; sqlite3.connect(sys.argv[1], timeout=3600).executescript(sys.argv[2])"


def has_standbys(profile):
    return is_managed(profile) and profile.size > profile.voters


def has_only_nodes(profile):
    """Whether the cluster has followers, and no applications whose lock a long outage would end."""
    return has_followers(profile) and not is_deployed(profile)


def calm_down(world):
    """Waits until role management moves nothing more."""
    if is_managed(world.profile):
        world.converge()


def newest_term(world):
    return max(map(stored_term, world.machines))


def ballast(row):
    """Returns the SQL that gives a row a megabyte that cannot be compressed."""
    return f"{BALLAST}; REPLACE INTO b VALUES ({row}, randomblob(1e6))"


def use_up_room(world, grows):
    """Writes until the nodes with little room have none, or until they have shown that they get by."""
    errors = 0
    for count in range(1, 61):
        error = world.probe(ballast(count if grows else 0), "ballast", 3 * PATIENCE)
        errors += bool(error)
        if errors > 5 or ((error or count % 4 == 0) and all(machine.says_full() for machine in world.full)):
            return


def rival_of(world, standby, source):
    """Returns a voter whose failure makes the stand-by the best successor by its zone, if there is one."""
    voters = [voter for voter in world.voters() if voter != standby]
    return source.choice([voter for voter in voters if voter.zone == standby.zone] or voters)


@step(3, has_followers)
def lose_leader(world, source):
    """The leader goes silent or dies. Its successor is elected in a few terms, also on slow disks."""
    calm_down(world)
    leader = world.leader()
    term = newest_term(world)
    with contextlib.ExitStack() as fault:
        if source.random() < 0.6:
            fault.enter_context(world.cut_off(leader.number))
        else:
            leader.end("kill")
        recovery.expect_write(world)
        terms = newest_term(world) - term
        print(f"Recovery: a leader after {terms} terms", flush=True)
        is_quick = terms <= TERMS_MAX + recovery.patience(world.profile)
        assert is_quick or not world.profile.has_default_timing, f"Recovery, a slow election: {terms} terms"
        world.judge()
    if not leader.running():
        leader.start()


@step(2, has_followers)
def close_connections(world, source):
    """A proxy between the nodes is reloaded. No node has failed, so the leader stays."""
    calm_down(world)
    outcomes = []
    while max(outcomes.count(True), outcomes.count(False)) <= CLOSINGS // 2:
        if not is_managed(world.profile):
            # The first node is the easy case, because the others always keep a connection to it.
            world.lead(source.choice(world.machines[1:] * 2 + world.machines[:1]))
        time.sleep(source.uniform(0.5, 1.5))
        term = newest_term(world)
        close_connections_between(world.machines)
        # A write would make the leader dial at once.
        time.sleep(ELECTION_WAIT_S)
        recovery.expect_write(world)
        outcomes.append(newest_term(world) > term)
    print(f"elections after the closings: {outcomes}", flush=True)
    # A low network latency tells the nodes to give up sooner than a connection may take.
    is_deposed = outcomes[-1] and world.profile.has_default_timing
    assert not is_deposed, f"closed connections depose a healthy leader: {outcomes}"


def expect_few_dials(world):
    """Checks how often each node dials in vain, once a member has been off for a while."""
    rates = {}

    def refused_dials():
        return {each.number: network_counter(each, "Tcp", "AttemptFails") for each in world.running()}

    def are_few():
        begin = time.monotonic()
        before = refused_dials()
        time.sleep(DIAL_WINDOW_S)
        after = refused_dials()
        seconds = time.monotonic() - begin
        rates.update({number: round((after[number] - before[number]) / seconds, 1) for number in after})
        return max(rates.values()) <= DIALS_PER_S_MAX

    wait_for(
        lambda: f"few dials of a member that is off, per second and node: {rates}", are_few, EAGER_DIALS_S
    )
    print(f"dials per second and node: {rates}", flush=True)


@step(2, has_only_nodes)
def switch_off_a_member(world, source):
    """A member, often the founder, stays off while the others work and restart. Its host may demote it."""
    victim = source.choice([world.machines[0], source.choice(world.machines)])
    is_demoted = not is_managed(world.profile) and source.random() < 0.5
    victim.end(source.choice(ENDS))
    world.judge()
    if is_demoted:
        world.assign(victim, SPARE)
    # Without a connect function, refused dials are cheap. The founder then gets twenty a second, so that it
    # cannot come back with an empty directory and found a second cluster unnoticed.
    if victim != world.machines[0] or world.profile.dials_in_turn:
        expect_few_dials(world)
    # Until now the machine has refused connections. Without power it does not even do that.
    with world.cut_off(victim.number) if source.random() < 0.5 else contextlib.nullcontext():
        write_small(world, source)
        others = source.choice([world.running(), [world.leader()]])
        how = source.choice(ENDS)
        for other in others:
            other.end(how)
        for other in others:
            other.launch()
        for other in others:
            assert other.has_started(), f"Recovery, a node that ran does not start again: {other.said()}"
        world.judge()
    victim.start()
    if is_demoted:
        world.assign(victim, VOTER)
    world.verify_on([victim])


def can_load(profile):
    has_candidate = has_standbys(profile) or not is_managed(profile)
    return has_only_nodes(profile) and has_candidate and not profile.has_small_disks


@step(3, can_load)
def fail_beside_a_loading_node(world, source):
    """A voter dies while another node, a stand-by if there is one, catches up over a slow line."""
    calm_down(world)
    standbys = [machine for machine in world.machines if machine not in world.voters()]
    loader = source.choice(standbys or world.machines)
    loader.end(source.choice(ENDS))
    for row in range(6):
        world.on_leader(lambda client, row=row: client.exec(ballast(row)), "ballast")
    with loading_slowly(world, loader):
        before = network_counter(loader, "IpExt", "InOctets")
        loader.launch()
        wait_for(
            lambda: f"a node to begin catching up: {loader.said()}",
            lambda: network_counter(loader, "IpExt", "InOctets") > before + 200_000,
            pause_s=0.2,
        )
        victim = rival_of(world, loader, source)
        victim.end(source.choice(["kill", "cut the power"]))
        if standbys or world.profile.size > 3:
            world.judge()
        else:
            truth.expect_true_status(world)
    assert loader.has_started(), f"Recovery, a node that ran does not start again: {loader.said()}"
    world.judge()
    victim.start()
    world.verify_on([loader])


@step(4, has_standbys)
def fail_beside_a_full_disk(world, source):
    """A voter stops or dies while a stand-by has a full disk, and perhaps still the whole log."""
    calm_down(world)
    standby = source.choice([machine for machine in world.machines if machine not in world.voters()])
    # A snapshot would make room again.
    with kept_full(world, standby):
        use_up_room(world, grows=False)
        wait_for("a node to notice its full disk", standby.says_full, pause_s=0.3)
        victim = rival_of(world, standby, source)
        victim.end(source.choice(ENDS))
        world.judge()
    victim.start()


@step(3, lambda profile: not is_deployed(profile))
def restart_on_a_full_disk(world, source):
    """Disks have little room or none. Their nodes use it up, end, and must start again on these disks."""
    victims = source.choice([world.machines, world.minority(source), [world.leader()]])
    left_mb = source.choice([0, 0, 1, 6, 20])
    how = source.choice(ENDS)
    for victim in victims:
        take_room(world, victim, left_mb)
    use_up_room(world, grows=not world.profile.has_small_disks)
    has_majority = 2 * len(victims) < world.profile.size
    if has_majority:
        recovery.expect_write(world)
    truth.expect_true_status(world)
    for victim in victims:
        victim.end(how)
    for victim in victims:
        recovery.expect_start(victim)
    if has_majority:
        recovery.expect_write(world)
    truth.expect_true_status(world)
    give_room_back(world)
    recovery.expect_write(world)
    world.verify_on(victims[:1])


@step(1.5, lambda profile: not is_deployed(profile))
def start_on_a_disk_that_has_filled(world, source):
    """A disk fills while its node is down. The node starts, or else says that it lacks space."""
    victim = source.choice(world.machines)
    victim.end(source.choice(ENDS))
    take_room(world, victim, source.choice([0, 1, 6, 20]))
    if recovery.has_loaded(victim):
        truth.expect_true_status(world)
    else:
        assert re.search(truth.FULL, victim.said()), f"a start fails for another reason: {victim.said()}"
    if has_followers(world.profile):
        recovery.expect_write(world)
    give_room_back(world)
    if not victim.running():
        victim.start()
    world.verify_on([victim])


@step(1, lambda profile: not profile.has_small_disks)
def write_with_a_small_tmpdir(world, source):
    """A SQLite program commits more than its temporary directory holds, through a link or a mount."""
    calm_down(world)
    folder = world.root / f"container{world.history.last_number}"
    temporary = folder / "tmp"
    temporary.mkdir(parents=True)
    size = f"size={source.choice(['64k', '1m', '4m'])}"
    subprocess.run(["mount", "-t", "tmpfs", "-o", size, "none", temporary], check=True)
    enter = ["env", f"TMPDIR={temporary}", f"SQLITE_TMPDIR={temporary}"]
    options = [*world.machines[0].tls_options, "--timeout=1h"]
    mount = None
    # Only deployments are sure to have FUSE.
    if is_deployed(world.profile) and source.random() < 0.7:
        (folder / "mount").mkdir()
        mount = Mount(program_of(OURS), folder / "mount", world.servers(), *options, enter=enter).start()
        file = mount.db / "two"
    else:
        file = folder / "two"
        must("link", "-s", world.servers(), *options, "--yes", "two", file)
    # SQLite itself would need the directory too.
    sql = "PRAGMA temp_store = MEMORY;" + world.history.statements("two", [(0, SPILLED)])
    command = [*enter, program_of(OURS), "run", "--", sys.executable, "-S", "-c", SQLITE_PROGRAM, file, sql]
    done = subprocess.run(command, capture_output=True, text=True, timeout=4 * PATIENCE_S, check=False)
    assert done.returncode == 0, f"a transaction fails with a small temporary directory: {done.stderr[-400:]}"
    world.history.acknowledge()
    assert not os.listdir(temporary), "a transaction leaves temporary files"
    if mount:
        mount.stop()
    world.verify()
    # Every later check would read the large row.
    world.write("two", [(0, 10)])
