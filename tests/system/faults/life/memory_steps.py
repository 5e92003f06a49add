"""The step in which the databases outgrow the memory of one node."""

import time

from catalogue import is_bare, require, step

from cluster import OURS, PATIENCE, Refused, wait_for
from memory_box import MIB, MemoryBox

DATABASE = "growth"
GROW = "CREATE TABLE IF NOT EXISTS g (content); INSERT INTO g VALUES (zeroblob(1e6))"
# A node gives its databases none of this free memory, and four times as much as is free beyond that.
RESERVE = 16 * MIB
ROOM = 4 * MIB
# The time within which all nodes learn that another one has more memory.
NEWS_S = 2


def keeps_data_in_memory(profile):
    return is_bare(profile) and profile.is_served and not profile.has_disk_mode and not profile.has_small_disks


def restart(world, machine, enter):
    machine.end("kill", world.last_write_at)
    usual, machine.enter = machine.enter, [*machine.enter, *enter]
    machine.start()
    machine.enter = usual


@step(1, keeps_data_in_memory)
def outgrow_the_memory(world, source):
    """Small commits fill the memory of the leader or of a follower. Growth is refused, and a DROP is not."""
    machine = source.choice(world.machines)
    require(all(each.library == OURS and not each.has_disk_mode for each in world.machines))
    box = MemoryBox(world.root / "memory", 64 << 30)
    restart(world, machine, box.enter)
    world.verify()
    world.may_be_full = True
    size = wait_for("the size of the databases", world.leader().status)["databases_size"]
    box.leave(RESERVE + (size + ROOM) // 4)

    def is_refused():
        error = world.probe(GROW, DATABASE)
        return isinstance(error, Refused) and "outgrow the memory" in error.text

    def is_reported():
        problems = world.status()["problems"]
        return any(text.startswith(f"{machine.address} is short of memory") for text in problems)

    wait_for("a refusal of growth", is_refused, pause_s=0.3)
    wait_for("Truth, a status that names the memory", is_reported, pause_s=0.2)
    world.on_leader(lambda client: client.exec("DROP TABLE IF EXISTS g"), DATABASE)
    restart(world, machine, [])
    wait_for("growth with more memory", lambda: not world.probe(GROW, DATABASE), pause_s=0.2)
    world.await_sound_status()
    time.sleep(NEWS_S * PATIENCE)
