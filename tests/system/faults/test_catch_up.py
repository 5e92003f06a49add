"""A follower that is behind receives only the pages that differ."""

import re
import time

import pytest

from cluster import PATIENCE_S, Client, text, wait_for, word
from harness.served import served_cluster
from logs import whole_lines
from network import Loopback

CONNECT = 11
DIFFERENCE = 53759
SHORT_LOG = ["--snapshot-threshold", 4, "--snapshot-trailing", 4]
LONG_LOG = ["--snapshot-threshold", 100000, "--snapshot-trailing", 100000]
# Keeps the leader in office when a busy machine stalls a node.
PATIENT = ["--network-latency", "400ms"]


@pytest.fixture(autouse=True)
def events_in_the_logs(monkeypatch):
    monkeypatch.setenv("LIBDQLITE_TRACE", "2")


def fill(cluster, database, pages):
    """Creates a table with one row in each page, of which a tenth cannot be compressed."""
    cluster.exec(
        "CREATE TABLE IF NOT EXISTS t AS "
        f"WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {pages}) "
        "SELECT 2 AS n, CAST(randomblob(400) || zeroblob(3400) AS BLOB) AS v FROM c",
        database,
    )


def content(cluster, databases):
    return {name: cluster.query("SELECT n, hex(substr(v, 1, 8)) FROM t", name) for name in databases}


def difference(server):
    """Waits for a catch-up by difference. Returns the received pages, all pages, and the received bytes."""
    pattern = r"caught up by difference: received (\d+) of (\d+) pages in (\d+) bytes"
    return map(int, wait_for("a difference", lambda: re.findall(pattern, whole_lines(server.log)))[-1])


def follower_with_all(cluster):
    """Returns a follower that has applied all, because it was the leader."""
    old = cluster.leader()
    cluster.lead(next(member for member in cluster.members if member is not old))
    old.log.write_text("")
    return old


@pytest.mark.smoke
@pytest.mark.parametrize("mode", ["memory", "disk and TLS"])
def test_a_restarted_follower_gets_what_differs_and_starts_from_it(work, stage, dqlite, mode):
    dqlite("certificate", "cluster")
    certificate = None if mode == "memory" else work / "cluster.crt"
    options = [*SHORT_LOG, *PATIENT, *([] if mode == "memory" else ["--disk-mode"])]
    with served_cluster(work, stage.program.parents[1], Loopback(), (), options, certificate) as cluster:
        for name, pages in {"idle": 600, "grows": 5, "shrinks": 50, "vanishes": 5}.items():
            fill(cluster, name, pages)
        away = follower_with_all(cluster)
        away.stop()
        fill(cluster, "appears", 5)
        cluster.exec("INSERT INTO t SELECT * FROM t", "grows")
        cluster.exec("DELETE FROM t WHERE rowid > 5; VACUUM", "shrinks")
        cluster.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT", "vanishes")
        for _ in range(8):
            cluster.exec("UPDATE t SET n = n + 1 WHERE rowid % 20 = 0;" * 10, "idle")
        expected = content(cluster, ["idle", "grows", "shrinks", "appears"])
        away.start()
        received, pages, _ = difference(away)
        assert received < 60 and pages > 600
        for _ in range(2):
            cluster.lead(away)
            assert content(cluster, expected) == expected
            assert cluster.query("SELECT count(*) FROM sqlite_master", "vanishes") == [(0,)]
            follower_with_all(cluster).restart()


@pytest.mark.parametrize("absence", ["stopped", "paused"])
def test_a_long_log_of_the_same_pages_is_replaced_by_a_difference(serve, absence):
    cluster = serve(3, *LONG_LOG, *PATIENT)
    fill(cluster, "app", 600)
    away = follower_with_all(cluster)
    leader = cluster.leader()
    leave, come_back = (away.stop, away.start) if absence == "stopped" else (away.pause, away.resume)
    leave()
    left_at = time.monotonic()
    with Client(leader.address, PATIENCE_S) as client:
        client.open("app")
        client.exec("UPDATE t SET n = n + 1 WHERE rowid <= 50;" * 100)
    wait_for("three missed heartbeats", lambda: time.monotonic() > left_at + 1.5)
    come_back()
    received, _, _ = difference(away)
    assert received <= 51
    expected = content(cluster, ["app"])
    cluster.lead(away)
    assert content(cluster, expected) == expected


def test_a_log_that_is_short_beside_the_data_is_replayed(serve):
    cluster = serve(3, *LONG_LOG, *PATIENT)
    for part in range(4):
        fill(cluster, f"part{part}", 1800)
    away = follower_with_all(cluster)
    away.stop()
    cluster.exec("UPDATE t SET n = n + 1 WHERE rowid <= 50;" * 48, "part0")
    expected = content(cluster, ["part0"])
    away.start()
    cluster.lead(away)
    assert content(cluster, expected) == expected
    assert "by difference" not in away.log.read_text()
    assert not list(away.directory.glob("snapshot-*"))


def test_a_new_server_gets_the_data_compressed_although_the_log_is_complete(serve, stage):
    cluster = serve(1, *LONG_LOG)
    fill(cluster, "app", 2200)
    cluster.serve(stage.program, LONG_LOG)
    cluster.serve(stage.program, LONG_LOG)
    cluster.wait_for_voters(3)
    for server in cluster.members[1:]:
        received, pages, size = difference(server)
        assert received == pages > 2200
        assert size < pages * 4096 / 8
    # The new server starts from a file that consists of the leader's compressed blocks.
    expected = content(cluster, ["app"])
    cluster.members[1].restart()
    cluster.lead(cluster.members[1])
    assert content(cluster, expected) == expected


def requests_after_offer(receiver, sender, term):
    """Offers a difference as `sender`, and answers with garbage. Returns the sizes of the requests."""
    servers = b"\1" + word(1) + word(receiver.id) + receiver.address.encode() + b"\0\1"
    servers += bytes(-len(servers) % 8)
    header = b"".join(map(word, [term, 1000, term, 1, len(servers)])) + servers + word(1 << 20)
    sizes = []
    with Client(receiver.address, PATIENCE_S) as peer, pytest.raises(ConnectionError):
        peer.send(CONNECT, word(sender.id) + text(sender.address))
        peer.socket.sendall(word(DIFFERENCE) + word(len(header)) + header)
        while True:
            head = peer.receive_exactly(4)
            request = peer.receive_exactly(int.from_bytes(head, "little"))
            sizes += [len(request)] if request else []
            peer.socket.sendall(head + bytes(len(request)))
    return sizes


def test_only_the_leader_can_begin_a_difference_and_a_malformed_one_leaves_nothing(serve):
    cluster = serve(3, *PATIENT)
    fill(cluster, "app", 5)
    expected = content(cluster, ["app"])
    leader = cluster.leader()
    receiver, other = (member for member in cluster.members if member is not leader)
    ((term,),) = cluster.query("SELECT term FROM dqlite_status")
    assert requests_after_offer(receiver, other, term) == []
    assert requests_after_offer(receiver, leader, term + 1) == []
    assert requests_after_offer(receiver, leader, term) == [32]
    wait_for("the removal of the file", lambda: not list(receiver.directory.glob("tmp-received*")))
    cluster.lead(receiver)
    assert content(cluster, expected) == expected
