"""The steps in which a vote could hide a loss: two voters, copied directories, and left-out nodes.

They need `dqlite serve`, because a host of the C API neither recognises copies nor notices a recovery.
"""

import shutil
import subprocess
import time

from catalogue import has_followers, is_bare, is_deployed, step
from machine import must
from steps import write_small
from world import SAYS_LOSS

from cluster import VOTER, wait_for

# Time in which nodes that could elect a leader would usually do so.
ELECTION_S = 3


def is_served_with_followers(profile):
    is_roomy = not profile.has_small_disks
    return profile.is_served and is_roomy and has_followers(profile) and not is_deployed(profile)


def all_served_nodes_vote(profile):
    return is_served_with_followers(profile) and is_bare(profile)


def expect_no_leader(world, why):
    end = time.monotonic() + ELECTION_S
    while time.monotonic() < end:
        assert not world.find_leader(), why
        time.sleep(0.1)


def start_together(machines):
    for machine in machines:
        machine.launch()
    for machine in machines:
        assert machine.has_started(), f"a node does not start: {machine.said()}"


def remove(world, victim):
    """Removes a node, and waits until the others have the votes that they can get."""
    victim.end("kill")
    world.on_leader(lambda client: victim.id in client.servers() and client.remove(victim.id))
    wanted = min(world.profile.voters or world.profile.size, len(world.running()))

    def has_voters():
        return list(world.on_leader(lambda client: client.servers()).values()).count(VOTER) == wanted

    wait_for(f"{wanted} voters", has_voters)
    world.write("one", [(1, 10)])
    world.await_votes()


@step(1, is_served_with_followers)
def stop_one_of_two_voters(world, source):
    """The cluster is down to two nodes. While one of them is stopped, the other commits nothing."""
    stopped, _, *removed = source.sample(world.machines, len(world.machines))
    with world.without_backup():
        for victim in removed:
            remove(world, victim)
        stopped.end("stop")
        for _ in range(3):
            assert world.probe(world.history.marker(), timeout_s=1), "one of two voters commits alone"
            time.sleep(0.5)
        stopped.start()
        world.write("one", [(1, 10)])
        for victim in removed:
            world.add(victim)


def take_copy(world, machine):
    copy = world.root / f"copy{machine.number}"
    subprocess.run(["cp", "-a", machine.directory, copy], check=True)
    return copy


def put_back(machine, copy):
    shutil.rmtree(machine.directory)
    subprocess.run(["cp", "-a", copy, machine.directory], check=True)
    shutil.rmtree(copy)
    machine.sync()


@step(1.5, all_served_nodes_vote)
def put_back_a_minority(world, source):
    """Old copies and lagging nodes are a majority, and wait for the only node that has the newest commits."""
    intact, *others = source.sample(world.machines, len(world.machines))
    copied, lagging = others[::2], others[1::2]
    copies = {}
    world.await_votes()
    for machine in copied:
        machine.end(source.choice(["stop", "kill"]))
        copies[machine] = take_copy(world, machine)
        machine.start()
    for machine in lagging:
        machine.end("stop")
    write_small(world, source)
    for machine in [intact, *copied]:
        machine.end("kill")
    for machine, copy in copies.items():
        put_back(machine, copy)
    for machine in others:
        machine.launch()
    for machine in others:
        wait_for("a node to answer", machine.status)
    expect_no_leader(world, "an old copy helps to elect a leader")
    intact.start()
    for machine in others:
        assert machine.has_started(), f"a node does not start: {machine.said()}"
    world.verify()
    world.await_votes()


@step(1, lambda profile: profile.is_served and is_bare(profile) and not profile.has_small_disks)
def move_to_new_disks(world, source):
    """All nodes start on current copies of their files, without an alarm."""
    world.await_votes()
    for machine in source.sample(world.machines, len(world.machines)):
        machine.end("stop")
    for machine in world.machines:
        put_back(machine, take_copy(world, machine))
    start_together(world.machines)
    world.verify()
    world.await_votes()
    for machine in world.machines:
        assert SAYS_LOSS not in machine.said(), f"a false alarm: {machine.said()}"


def knows_cluster_id(machine):
    file = machine.directory / "cluster-id"
    return file.exists() and b"settled" in file.read_bytes() and b"unheard" not in file.read_bytes()


@step(1.5, all_served_nodes_vote)
def leave_out_a_majority(world, source):
    """The leader is recovered alone. The others return, and serve nobody until they are added."""
    with world.without_backup():
        wait_for("the cluster id", lambda: all(map(knows_cluster_id, world.machines)))
        world.await_sound_status()
        survivor = world.leader()
        others = [machine for machine in world.machines if machine != survivor]
        for machine in [*others, survivor]:
            machine.end("kill")
        must("recover", "--yes", "--from", survivor.directory, "--server", f"{survivor.id}@{survivor.address}")
        survivor.sync()
        survivor.start()
        write_small(world, source)
        for machine in others:
            machine.start()
            wait_for("a node to notice the recovery", (machine.directory / "left-out").exists)
        for machine in world.machines:
            machine.end("kill")
        for machine in others:
            machine.launch()
        for machine in others:
            wait_for("a node to answer", machine.status)
        expect_no_leader(world, "nodes that were left out elect a leader")
        survivor.start()
        for machine in others:
            assert machine.has_started(), f"a node does not start: {machine.said()}"
            machine.may_lack_fallback = True
            must("add", "-s", survivor.address, machine.id, machine.address)
            world.assign(machine, VOTER)
            wait_for("a node to vote", lambda machine=machine: not machine.files("past-unknown|left-out"))
        world.verify_on(others[:1])
