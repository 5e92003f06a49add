"""The steps in which the only voter, or most voters, lose acknowledged entries."""

import os
import re
import shutil
import subprocess
import time

from catalogue import is_bare, is_bare_with_followers, step
from damage import Damage
from damage_steps import damage_sole_node
from losses import recorded_commit
from machine import POSITION_DELAY_S
from steps import FILES_OF_C, write_small

from cluster import wait_for


def flip_the_last_commit(world, machine, _):
    """Damages the end of the log. Every entry that a repair would keep survives a start under the C API."""
    world.has_damage = True
    has_open = any(
        (machine.directory / name).read_bytes()[8:64].strip(b"\0") for name in machine.files(r"open-\d+")
    )
    damage = Damage(machine, "open segment" if has_open else "last segment", "flip", 0.99999)
    report = machine.check()
    if damage.name and damage.holds_last_copy and "last_index" in report:
        assert report["last_index"] == report["repair_keeps_up_to"], f"intact entries are given up: {report}"
    return damage


@step(1.5, lambda profile: is_bare(profile) and profile.size == 1)
def damage_the_last_commit(world, source):
    with world.without_backup():
        write_small(world, source)
        damage_sole_node(world, source, flip_the_last_commit)


@step(1.5, lambda profile: is_bare_with_followers(profile) and not profile.has_small_disks)
def put_back_most_logs(world, source):
    """Most voters get an earlier log, and know that they have lost commits. Another voter has them all."""
    whole = source.choice(world.machines)
    others = [machine for machine in world.machines if machine != whole]
    victims = source.sample(others, world.profile.size // 2 + 1)
    copies = {victim: world.root / f"earlier{victim.number}" for victim in victims}
    with world.without_backup():
        for machine in world.machines:
            machine.end("kill")
        last_index = max(machine.check()["last_index"] for machine in world.machines)
        for victim in victims:
            subprocess.run(["cp", "-a", victim.directory, copies[victim]], check=True)
        for machine in world.machines:
            machine.start()
        world.lead(whole)
        write_small(world, source)
        time.sleep(POSITION_DELAY_S)
        wait_for("the recorded commits", lambda: all(recorded_commit(each) > last_index for each in victims))
        # The leader has every entry that another node knows to be committed.
        world.lead(whole)
        for machine in [*others, whole]:
            machine.end("kill")
        for victim in victims:
            subprocess.run(["rm", "-rf", *victim.files(FILES_OF_C)], cwd=victim.directory, check=True)
            names = [name for name in os.listdir(copies[victim]) if re.fullmatch(FILES_OF_C, name)]
            subprocess.run(["cp", "-a", *names, victim.directory], cwd=copies[victim], check=True)
            shutil.rmtree(copies[victim])
            victim.sync()
            victim.may_lack_fallback = True
        # The voters cannot know whether they had recorded their very last commits.
        world.may_warn_of_loss = True
        for machine in world.machines:
            machine.launch()
        for machine in world.machines:
            assert machine.has_started(), f"a node does not start with an earlier log: {machine.said()}"
        world.verify()
        world.await_votes()
        world.verify_on(victims)
