"""One of two voters commits alone only after `dqlite drain`."""

import pytest

from cluster import VOTER, wait_for


@pytest.mark.smoke
def test_a_stop_keeps_the_vote_and_a_drain_gives_it_up_until_the_restart(serve, dqlite):
    cluster = serve(2, quick_elections=True)
    cluster.wait_for_voters(2)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (v)", "app")
    dqlite("status", "-s", cluster.servers, "--wait", 20)
    staying, leaving = cluster.members
    leaving.stop()
    dqlite("-s", staying.address, "--timeout", "3s", "app", "INSERT INTO t VALUES (1)", code=1)

    leaving.start()
    dqlite("status", "-s", cluster.servers, "--wait", 20)
    assert "single disk" in dqlite("drain", "-s", cluster.servers, leaving.address)
    leaving.stop()
    cluster.exec_repeatable("REPLACE INTO t VALUES (2)", "app")

    leaving.start()
    wait_for("the vote", lambda: cluster.on_leader(lambda client: client.servers())[leaving.id] == VOTER)
