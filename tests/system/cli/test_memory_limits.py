"""Neither the databases nor the clients can make a node use more memory than it has."""

import contextlib
import json
import sqlite3
import struct
import subprocess

import pytest

from cluster import PATIENCE_S, STEADY_MS, Client, Refused, wait_for, word
from harness.served import ServedCluster
from logs import whole_lines
from memory_box import MIB, MemoryBox, peak_bytes
from network import Loopback

pytestmark = pytest.mark.inside("small_disks")
LIMIT = 160 * MIB
FULL, NOMEM = 13, 7
EXEC_SQL, QUERY_SQL, RESULT = 8, 9, 6
OUTGROWN = "would outgrow the memory of a node"
MEGABYTE = "INSERT INTO t SELECT randomblob(4000) FROM many LIMIT 250"
SCHEMA = (
    "CREATE TABLE t (v); "
    "CREATE VIEW many AS WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT i FROM n"
)


@pytest.fixture
def cluster(work, free_address):
    with ServedCluster(work, free_address) as cluster:
        cluster.timing_options = [f"--network-latency={STEADY_MS}ms"]
        yield cluster


@pytest.fixture
def box(work):
    return MemoryBox(work / "box", LIMIT)


def is_admitted(cluster, sql):
    """Executes SQL that may fail only because the databases would grow too large."""
    with Client(cluster.leader().address) as client:
        client.open(cluster.database)
        try:
            client.exec(sql)
        except Refused as error:
            if error.code != FULL or OUTGROWN not in error.text:
                raise
            return False
    return True


def grow_until_refused(cluster):
    assert not all(is_admitted(cluster, MEGABYTE) for _ in range(LIMIT // MIB)), "the databases do not fit"


def problems(stage, cluster):
    command = [stage.program, "status", "-s", cluster.servers, "--json"]
    done = subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)
    return json.loads(done.stdout)["problems"]


def figure(cluster, column):
    return cluster.query(f"SELECT {column} FROM dqlite_status")[0][0]


@pytest.mark.smoke
def test_growth_is_refused_near_the_limit_and_an_operator_gets_out_also_after_a_restart(
    cluster, box, stage, dqlite, work
):
    node = cluster.serve(stage.program, enter=box.enter)
    cluster.exec(SCHEMA)
    for _ in range(LIMIT // MIB):
        cluster.exec(MEGABYTE)
        if figure(cluster, "databases_size > 0.85 * databases_limit"):
            break
    [problem] = problems(stage, cluster)
    assert problem.startswith(f"{node.address} is short of memory"), problem
    assert "--disk-mode" in problem
    assert "is short of memory" in dqlite("status", "-s", node.address, "--wait=1s")
    wait_for("a warning", lambda: "restart the node with --disk-mode" in whole_lines(node.log))
    cluster.exec(MEGABYTE)
    grow_until_refused(cluster)
    assert figure(cluster, "databases_size") > LIMIT // 3
    assert peak_bytes(node.process) < LIMIT

    with contextlib.closing(sqlite3.connect(work / "other.db")) as file:
        file.executescript("CREATE TABLE u (v); INSERT INTO u VALUES (randomblob(3e7))")
    restore = ["restore", "-s", node.address, "--from-file", "other.db", "--to-database", "other"]
    assert OUTGROWN in dqlite(*restore, code=1)

    node.restart()
    cluster.leader()
    # Another program takes nearly all that is left, so a DROP cannot afford a copy of its table.
    box.leave(8 * MIB)
    grow_until_refused(cluster)
    dqlite("database", "limit", "-s", node.address, "other", "1GB")
    cluster.exec("UPDATE t SET v = randomblob(4000) WHERE rowid = 1; DELETE FROM t WHERE rowid > 10000")
    cluster.exec(MEGABYTE)
    dqlite("-s", node.address, cluster.database, "PRAGMA secure_delete = ON; DROP TABLE t")
    cluster.exec("CREATE TABLE t (v); VACUUM")
    box.leave(LIMIT)
    assert peak_bytes(node.process) < LIMIT
    wait_for("a sound status", lambda: not problems(stage, cluster), pause_s=0.2)
    cluster.exec(MEGABYTE)


def test_a_sqlite_program_can_drop_a_table_but_not_add_rows_when_memory_is_short(
    cluster, box, stage, dqlite, run, work
):
    node = cluster.serve(stage.program, enter=box.enter)
    dqlite("-s", node.address, "shop", "CREATE TABLE t (v); INSERT INTO t VALUES (randomblob(2e7))")
    dqlite("link", "-s", node.address, "shop", "shop.db")
    box.leave(4 * MIB)
    program = ["run", "--", "sqlite3", "shop.db"]
    assert "full" in dqlite(*program, "INSERT INTO t VALUES (randomblob(5e6))", code=FULL)
    dqlite(*program, "PRAGMA secure_delete = ON; DROP TABLE t; VACUUM")
    assert dqlite(*program, "PRAGMA page_count").strip() == "1"


def test_the_leader_protects_a_follower_with_less_memory_as_long_as_that_runs(cluster, box, stage):
    cluster.serve(stage.program)
    cluster.serve(stage.program)
    small = cluster.serve(stage.program, enter=box.enter)
    cluster.wait_for_voters(3)
    assert cluster.leader() != small
    cluster.exec(SCHEMA)
    grow_until_refused(cluster)
    cluster.converge()
    assert peak_bytes(small.process) < LIMIT
    [problem] = wait_for("a problem", lambda: problems(stage, cluster), pause_s=0.2)
    assert problem.startswith(f"{small.address} is short of memory"), problem
    small.kill()
    more = "INSERT INTO t VALUES (zeroblob(3e7))"
    wait_for("growth without the small node", lambda: is_admitted(cluster, more), pause_s=1)


def test_a_host_of_the_c_api_is_warned_in_its_own_terms_and_goes_on(members, box, monkeypatch):
    network = Loopback()
    monkeypatch.setattr(network, "command", lambda _id: box.enter)
    box.leave(MIB)
    cluster = members("ours", network=network)
    cluster.exec(SCHEMA)
    for _ in range(8):
        cluster.exec(MEGABYTE)
    assert "call dqlite_node_enable_disk_mode" in figure(cluster, "memory_shortage")
    assert figure(cluster, "buffers_limit") is None


def test_unread_rows_of_many_writers_are_limited_without_a_budget(cluster, box, stage):
    node = cluster.serve(stage.program, enter=box.enter)
    cluster.exec(SCHEMA)
    sql = b"INSERT INTO t SELECT i FROM many LIMIT 120 RETURNING zeroblob(100000)"
    with contextlib.ExitStack() as clients:
        for _ in range(20):
            client = clients.enter_context(Client(node.address))
            client.open(cluster.database)
            client.send(QUERY_SQL, word(0) + sql + bytes(8 - len(sql) % 8))
            with contextlib.suppress(Refused, ConnectionError):
                client.receive()
        assert figure(cluster, "memory_refusals") > 0
        assert peak_bytes(node.process) < LIMIT


def test_unfinished_small_requests_are_limited_without_a_budget(cluster, box, stage):
    node = cluster.serve(stage.program, enter=box.enter)
    body = word(0) + b"SELECT 1".ljust(MIB - 16) + bytes(8)
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Client(node.address)) for _ in range(200)]
        for client in clients:
            client.open("app")
        for client in clients:
            with contextlib.suppress(ConnectionError):
                client.socket.sendall(struct.pack("<IBBH", len(body) // 8, EXEC_SQL, 0, 0) + body[:-8])
        wait_for("a refusal", lambda: figure(cluster, "memory_refusals") > 0)
        codes = set()
        for client in clients:
            try:
                client.socket.sendall(body[-8:])
                client.expect(RESULT)
            except Refused as error:
                codes.add(error.code)
            except ConnectionError:
                pass
        assert NOMEM in codes
        assert peak_bytes(node.process) < LIMIT
