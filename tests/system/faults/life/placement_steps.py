"""The steps that disturb the placement of the roles in a cluster with role management."""

import contextlib
import time

import recovery
from catalogue import is_managed, step
from steps import ENDS, write_small

from cluster import VOTER, Client, word

WEIGHTS = [0, 0, 1, 2, 5]
WEIGHT_REQUEST = 19
EMPTY_RESPONSE = 8


@step(8, is_managed)
def lose_zone(world, source):
    """All nodes of a zone end or lose their network, for a moment or until their votes have moved."""
    # While a vote moves within a zone, that zone has one voter more, and may hold the quorum.
    world.converge()
    victims = world.dispensable_zone(source)
    how = source.choice([*ENDS, "cut off"])
    with contextlib.ExitStack() as fault:
        for victim in victims:
            if how == "cut off":
                fault.enter_context(world.cut_off(victim.number))
            else:
                victim.end(how)
        recovery.expect_write(world)
        world.verify()
        write_small(world, source)
        if pause_s := source.choice([0, 2, 7]):
            world.judge()
            time.sleep(pause_s)
    for victim in victims:
        if not victim.running():
            victim.start()


@step(4, is_managed)
def restart_in_turn(world, source):
    """Follows the rolling restart of the manual."""
    for machine in source.sample(world.machines, len(world.machines)):
        machine.end("stop")
        recovery.expect_write(world)
        world.write("one", [(1, 10)])
        machine.start()
        world.await_sound_status()


@step(3, is_managed)
def change_weight(world, source):
    machine = source.choice(world.machines)
    machine.weight = source.choice(WEIGHTS)
    with Client(machine.address) as client:
        client.call(WEIGHT_REQUEST, word(machine.weight), EMPTY_RESPONSE)


@step(1.5, is_managed)
def transfer(world, source):
    """An operator chooses the leader, whatever its weight."""

    def transfer_to_a_voter(client):
        roles = client.servers()
        leader_id = client.leader()[0]
        others = [each for each in world.machines if roles[each.id] == VOTER and each.id != leader_id]
        successor = source.choice(others)
        world.chosen_leaders.add(successor)
        world.deposed_leaders.update(each for each in world.machines if each.id == leader_id)
        client.transfer(successor.id)

    world.on_leader(transfer_to_a_voter)
    write_small(world, source)
