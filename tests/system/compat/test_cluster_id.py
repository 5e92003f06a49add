"""Directories of C dqlite get the id of their cluster, go back, are written there, and return."""

from pathlib import Path

import pytest

from cluster import OURS, QUICK_MS, C, wait_for
from harness.fixtures import each_release

pytestmark = [pytest.mark.usefixtures("release", "c_library")]
# Snapshots, but a log from which a follower catches up: a leader of C repeats a lost snapshot only after 30 s.
SNAPSHOTS = {"threshold": 8, "trailing": 256}


def settled_id(member):
    file = Path(member.directory) / "cluster-id"
    lines = file.read_text().splitlines() if file.exists() else []
    return lines[0] if "state settled" in lines else None


def common_id(members):
    def agreed():
        ids = {settled_id(member) for member in members}
        return ids.pop() if len(ids) == 1 else None

    return wait_for("one id", agreed)


def restart(cluster, library, members):
    for member in members:
        member.stop()
        member.start(library)
        cluster.leader()


def write(cluster, first):
    """Writes enough rows for snapshots, and checks that all servers have all rows."""
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY)")
    for number in range(first, first + 20):
        cluster.exec_repeatable(f"REPLACE INTO t VALUES ({number})")
    cluster.converge()
    assert cluster.query("SELECT count(*) FROM t") == [(first + 20,)]


@each_release
@pytest.mark.parametrize("size", [1, 3])
def test_id_outlasts_a_time_under_the_other_library(members, size):
    with members(*[C] * size, latency_ms=QUICK_MS, **SNAPSHOTS) as cluster:
        write(cluster, 0)
        restart(cluster, OURS, cluster.members)
        first = common_id(cluster.members)
        write(cluster, 20)
        restart(cluster, C, cluster.members)
        write(cluster, 40)
        restart(cluster, OURS, cluster.members)
        write(cluster, 60)
        assert common_id(cluster.members) == first


@each_release
def test_no_server_is_refused_if_most_have_joined_under_the_other_library(members):
    with members(OURS, latency_ms=QUICK_MS, **SNAPSHOTS) as cluster:
        [bootstrap_node] = cluster.members
        write(cluster, 0)
        first = common_id([bootstrap_node])
        restart(cluster, C, [bootstrap_node])
        joined = [cluster.join(C), cluster.join(C)]
        write(cluster, 20)
        restart(cluster, OURS, joined)
        # C 1.11.1 can crash after a transfer to a server to which it has not connected again yet.
        write(cluster, 40)
        cluster.lead(joined[0])
        second = common_id(joined)
        restart(cluster, OURS, [bootstrap_node])
        write(cluster, 60)
        assert common_id(cluster.members) == second
        assert first.replace("id", "former") in (Path(bootstrap_node.directory) / "cluster-id").read_text()
