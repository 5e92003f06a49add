"""A cluster of `dqlite serve`, as the fixture for other tests forms it."""

import pytest


@pytest.mark.smoke
def test_a_write_survives_the_leader_and_a_restart_of_all(serve):
    cluster = serve(3)
    cluster.exec("CREATE TABLE IF NOT EXISTS t AS SELECT 42 AS a")
    old = cluster.leader()
    old.kill()
    assert cluster.leader() is not old
    for member in cluster.members:
        member.restart()
    cluster.lead(old)
    assert cluster.query("SELECT a FROM t") == [(42,)]
