"""The step in which the machines come back without their data volumes."""

import shutil

from catalogue import step
from machine import dqlite
from steps import ENDS

from cluster import wait_for

ASKS_FOR_INIT = "To create a new cluster, run 'dqlite init"


@step(1.5, lambda profile: profile.is_served)
def lose_volumes(world, source):
    """All nodes start on empty directories and form no cluster. With their volumes, they have everything."""
    how = source.choice(ENDS)
    for machine in world.machines:
        machine.end(how)
    for machine in world.machines:
        machine.directory.rename(machine.mount / "volume")
        machine.directory.mkdir()
        machine.launch()
    for machine in world.machines:
        wait_for(
            lambda machine=machine: f"an empty node to wait for dqlite init: {machine.said()}",
            lambda machine=machine: ASKS_FOR_INIT in machine.said(),
        )
    assert world.find_leader() is None, "empty nodes have formed a cluster"
    code, report = dqlite("status", "-s", world.servers(), *world.machines[0].tls_options, "--wait=0")
    assert code == 1 and "volumes" in report["error"], f"Truth, the status of empty nodes: {report}"
    for machine in world.machines:
        machine.kill()
        assert not machine.files(r".*\.yaml|metadata."), "a waiting node has stored an identity"
        shutil.rmtree(machine.directory)
        (machine.mount / "volume").rename(machine.directory)
        machine.sync()
    for machine in world.machines:
        machine.start()
    world.verify()
