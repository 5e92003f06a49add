"""A node that starts on a copy of its files catches up before it votes, and a copy alone raises no alarm."""

import shutil
import time

import pytest

from cluster import wait_for
from logs import whole_lines

# Several election timeouts.
ELECTIONS_S = 4


def copy_of(node):
    return shutil.copytree(node.directory, node.directory.with_suffix(".copy"))


def put_back(node, copy):
    shutil.rmtree(node.directory)
    shutil.copytree(copy, node.directory)


def await_votes(cluster):
    marks = [node.directory / "past-unknown" for node in cluster.members]
    wait_for("all nodes to vote", lambda: not any(mark.exists() for mark in marks))


@pytest.mark.smoke
def test_an_old_copy_and_a_lagging_voter_wait_for_the_voter_with_the_commits(serve):
    cluster = serve(3, quick_elections=True)
    intact, copied, lagging = cluster.members
    await_votes(cluster)
    copied.stop()
    copy = copy_of(copied)
    copied.start()
    lagging.stop()
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 42")
    intact.kill()
    copied.kill()
    put_back(copied, copy)
    copied.start()
    lagging.start()
    time.sleep(ELECTIONS_S)
    assert cluster.find_leader() is None
    intact.start()
    assert cluster.query("SELECT * FROM t") == [(42,)]
    await_votes(cluster)


@pytest.mark.parametrize(("count", "moved"), [(1, 1), (2, 1), (3, 3)])
def test_voters_move_to_new_disks_without_an_alarm(serve, dqlite, count, moved):
    cluster = serve(count, quick_elections=True)
    cluster.wait_for_voters(count)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 42")
    await_votes(cluster)
    for node in cluster.members:
        node.stop()
    for node in cluster.members[:moved]:
        put_back(node, copy_of(node))
    # A restart before the others are back does not turn the copy into a loss.
    cluster.members[0].start()
    for node in cluster.members:
        node.restart()
    assert cluster.query("SELECT * FROM t") == [(42,)]
    await_votes(cluster)
    dqlite("status", "-s", cluster.servers, "--wait", 20)
    assert not any("may be lost" in whole_lines(node.log) for node in cluster.members)
