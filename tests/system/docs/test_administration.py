"""The commands of the pages on sizing, administration and recovery, as they stand there."""

import os
import re
import textwrap

import pytest

from cluster import SPARE, VOTER, wait_for
from harness import ROOT


@pytest.fixture
def follow(run, stage, work):
    """follow(cluster, page, heading) runs the commands below a heading, or those of the whole page.

    The address 10.0.0.N:9001 stands for the Nth node of the cluster.
    """

    def call(cluster, page, heading=None):
        text = (ROOT / page).read_text()
        if heading:
            (text,) = [each for each in re.split(r"(?m)^#+ ", text) if each.startswith(f"{heading}\n")]
        commands = "".join(map(textwrap.dedent, re.findall(r"(?ms)^ *```sh\n(.*?)^ *```", text)))
        assert commands, f"{page} has no commands"
        commands = re.sub(r"10\.0\.0\.(\d):9001", lambda n: cluster.members[int(n[1]) - 1].address, commands)
        environment = {
            "DQLITE_SERVERS": ",".join(member.address for member in cluster.members[:2]),
            "PATH": f"{stage.program.parent}:{os.environ['PATH']}",
        }
        return run("sh", "-euc", commands, cwd=work, env=environment)

    return call


def test_nodes_are_drained_removed_and_replaced(dqlite, follow, serve, stage):
    cluster = serve(4, "--network-latency=1s")
    # A spare is no problem for the status, but it is one for a moment when it becomes a stand-by and loads.
    wait_for("all roles", lambda: [role for _, role in cluster.roles().values()].count(SPARE) == 0)
    dqlite("status", "-s", cluster.servers, "--wait=60s")
    output = follow(cluster, "docs/guide/administration.md")
    assert "Leader: 127.0.0.1:" in output and f"{cluster.members[2].address} can be stopped" in output
    assert cluster.members[3].address not in cluster.roles()
    cluster.members[3].stop()

    successor = cluster.serve(stage.program, ["--network-latency=1s"])
    follow(cluster, "docs/guide/replace-a-machine.md")
    cluster.wait_for_voters(3)
    roles = cluster.roles()
    assert cluster.members[2].address not in roles and roles[successor.address][1] == VOTER


def test_a_cluster_is_measured_and_read_without_a_quorum(dqlite, follow, run, serve, work):
    cluster = serve(3, "--network-latency=1s")
    follow(cluster, "docs/guide/sizing.md")

    survivor = cluster.members[1]
    dqlite("-s", cluster.servers, "app", "CREATE TABLE t AS SELECT 42 AS n")
    dqlite("-s", survivor.address, "--max-age=0s", "app", "SELECT n FROM t")
    for member in cluster.members[0], cluster.members[2]:
        member.kill()
    assert survivor.address in follow(cluster, "docs/guide/recovery.md", "Read without a quorum")
    assert run("sqlite3", work / "app.db", "SELECT n FROM t").split() == ["42"]
