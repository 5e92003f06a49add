"""The steps in which a disk has little room. Its node must get by, or else say steadily that it is full."""

import itertools
import re
import shutil

import recovery
import truth
from catalogue import is_bare, require, step
from condition_steps import BALLAST, ballast, calm_down, can_load, has_only_nodes, use_up_room
from conditions import give_room_back, loading_slowly, network_counter, take_room
from damage_steps import kept_full
from steps import ENDS

from cluster import wait_for

# The room that a node needs to catch up, besides that for another copy of its data.
CATCH_UP_ROOM_MB = 64
# With more data, the log that exceeds this room would take too long to write.
DATA_MB_MAX = 20
# A disk may fill and be freed by a snapshot, but not with every write.
SMALL_WRITES, CHANGES_MAX = 40, 6


def has_usual_disks(profile):
    return has_only_nodes(profile) and not profile.has_small_disks


def write_ballast(world, sql):
    world.on_leader(lambda client: client.exec(sql), "ballast")


def data_mb(world):
    def count_pages(client):
        return client.query("PRAGMA page_count")[0][0]

    return sum(world.on_leader(count_pages, name) for name in [*world.databases(), "ballast"]) // 256 + 1


def note_tight_disks(world):
    """Records the nodes whose disks the step's own log has nearly filled. They keep only one snapshot."""
    for machine in world.machines:
        machine.may_lack_fallback |= shutil.disk_usage(machine.mount).free < 150 << 20


@step(1, has_usual_disks)
def catch_up_on_a_tight_disk(world, source):
    """A node returns to a disk that holds the data, but not the log that the node has missed."""
    for row in range(1, 5):
        write_ballast(world, ballast(row))
    size_mb = data_mb(world)
    require(size_mb <= DATA_MB_MAX)
    victim = source.choice(world.machines)
    victim.end(source.choice(ENDS))
    left_mb = CATCH_UP_ROOM_MB + size_mb * (2 if victim.has_disk_mode else 1)
    take_room(world, victim, left_mb)
    for _ in range(left_mb // 4 + 3):
        write_ballast(world, "UPDATE b SET content = randomblob(1e6) WHERE id BETWEEN 1 AND 4")
        note_tight_disks(world)
    if source.random() < 0.7:
        # A new leader does not know which pages have changed, and so sends its log if it has that.
        leader = world.leader()
        leader.end("kill")
        leader.launch()
        victim.launch()
        assert leader.has_started(), f"Recovery, a node that ran does not start again: {leader.said()}"
    else:
        victim.launch()
    assert victim.has_started(), f"Recovery, a node with room for the data does not start: {victim.said()}"
    world.await_sound_status()
    give_room_back(world)
    world.verify_on([victim])


@step(1, lambda profile: has_usual_disks(profile) and profile.has_disk_mode)
def miss_more_pages_than_fit(world, source):
    """A node in disk mode returns to a disk that holds a compressed snapshot, but not its pages."""
    victim = source.choice(world.machines)
    victim.end(source.choice(ENDS))
    for row in range(1, 31):
        write_ballast(world, f"{BALLAST}; REPLACE INTO b VALUES ({row}, printf('%.*c', 1000000, 'x'))")
    note_tight_disks(world)
    take_room(world, victim, 20)
    if recovery.has_loaded(victim):
        # The node may have free slots for the pages, or may be a spare that needs none.
        wait_for(
            lambda: f"Truth, a node whose pages do not fit to say so: {victim.status()}",
            lambda: victim.says_full() or not world.problems_of(world.status()),
            pause_s=0.3,
        )
        truth.expect_true_status(world)
    else:
        assert re.search(truth.FULL, victim.said()), f"a start fails for another reason: {victim.said()}"
    give_room_back(world)
    if not victim.running():
        victim.start()
    world.verify_on([victim])


@step(6, lambda profile: can_load(profile) and profile.voters == 5)
def fill_the_leader_beside_a_loading_node(world, source):
    """The leader's disk fills while the successor of a failed voter catches up over a slow line."""
    calm_down(world)
    loader = source.choice([machine for machine in world.machines if machine not in world.voters()])
    loader.end(source.choice(ENDS))
    for row in range(6):
        write_ballast(world, ballast(row))
    with loading_slowly(world, loader):
        before = network_counter(loader, "IpExt", "InOctets")
        loader.launch()
        wait_for(
            lambda: f"a node to begin catching up: {loader.said()}",
            lambda: network_counter(loader, "IpExt", "InOctets") > before + 200_000,
            pause_s=0.2,
        )
        leader = world.leader()
        victim = source.choice([voter for voter in world.voters() if voter not in (leader, loader)])
        victim.end("kill")
        world.judge()
        with kept_full(world, leader):
            wait_for(
                "Recovery, a leader with a full disk to hand over",
                lambda: world.find_leader() not in (leader, None),
                recovery.limit_s(world.profile),
                0.1,
            )
            recovery.expect_write(world)
    assert loader.has_started(), f"Recovery, a node that ran does not start again: {loader.said()}"
    victim.start()
    world.verify_on([loader])


# With frequent snapshots, each of them may take the space of a spare segment for a moment.
@step(1.5, lambda profile: is_bare(profile) and not profile.snapshots)
def write_to_a_nearly_full_disk(world, source):
    """The leader's disk has too little room for a further segment. It takes writes, or it refuses them."""
    take_room(world, world.leader(), source.choice([1, 4, 7]))
    use_up_room(world, grows=False)
    errors = [world.probe(world.history.marker()) for _ in range(SMALL_WRITES)]
    are_refused = [bool(error) for error in errors if not error or recovery.LEADER_IS_FULL in str(error)]
    changes = sum(one != other for one, other in itertools.pairwise(are_refused))
    assert changes <= CHANGES_MAX, f"a nearly full disk does not settle: {are_refused}"
    truth.expect_true_status(world)
    give_room_back(world)
    recovery.expect_write(world)
