"""Log and snapshots stay in proportion to the data, and a light load writes no more than it must."""

import contextlib
import re
import time
from pathlib import Path

import pytest

from cluster import PATIENCE_S, STEADY_MS, Client, wait_for

MB = 1_000_000
STEADY_ELECTION_TIMEOUT_S = 15 * STEADY_MS / 1000


def passed_to_writes(server):
    """Returns the bytes that the process has passed to write calls, on any file system."""
    return int(re.search(r"wchar: (\d+)", Path(f"/proc/{server.process.pid}/io").read_text())[1])


def size_of(server):
    size = 0
    for file in server.directory.iterdir():
        with contextlib.suppress(FileNotFoundError):
            size += file.stat().st_size
    return size


def test_light_load_writes_only_the_blocks_of_its_commits(serve):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 0 AS n")
    for _ in range(100):
        cluster.exec("UPDATE t SET n = n + 1")
        time.sleep(0.01)
    # A commit of one page touches two blocks.
    assert passed_to_writes(cluster.members[0]) < 1.2 * 100 * 2 * 4096


@pytest.mark.parametrize("options", [[], ["--snapshot-threshold", 1024]], ids=["default", "threshold"])
def test_large_commits_bring_a_snapshot_forward_unless_a_threshold_is_set(serve, options):
    cluster = serve(1, *options)
    (server,) = cluster.members
    cluster.exec("CREATE TABLE t AS SELECT 0 AS n, 0 AS v")
    for _ in range(90):
        cluster.exec(f"UPDATE t SET n = n + 1, v = randomblob({MB})")
    if not options:
        wait_for("a snapshot", lambda: any(server.directory.glob("snapshot-*[0-9]")))
    server.restart()
    assert cluster.query("SELECT n FROM t") == [(90,)]
    assert any(server.directory.glob("snapshot-*")) == (not options)


@pytest.mark.long
def test_directories_stay_small_and_a_follower_returns(serve):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t AS SELECT 0 AS n, 0 AS v")
    leader = cluster.leader()
    away = next(server for server in cluster.members if server is not leader)
    away.stop()
    # The leader keeps its log for a follower until the follower has been silent for an election timeout.
    time.sleep(STEADY_ELECTION_TIMEOUT_S)
    with Client(leader.address, timeout_s=2 * PATIENCE_S) as client:
        client.open(cluster.database)
        for _ in range(600):
            client.exec(f"UPDATE t SET n = n + 1, v = randomblob({MB})")
    wait_for("small directories", lambda: max(map(size_of, cluster.members)) < 400 * MB)
    away.start()
    cluster.lead(away)
    assert cluster.query("SELECT n FROM t") == [(600,)]
