"""Time limits that the manual publishes, as they are written. Other tests scale them for a busy machine."""

import json
import time

import pytest

from cluster import Client, Refused, tls_context, wait_for
from logs import whole_lines

pytestmark = [pytest.mark.long, pytest.mark.alone]

CLUSTER = ["-c", "cluster.crt", "-k", "cluster.key"]


def test_a_revoked_connection_is_closed_within_three_seconds(dqlite, launch, work):
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "shop", "--database", "shop")
    address = launch(*CLUSTER).address
    dqlite("-s", address, *CLUSTER, "shop", "CREATE TABLE t (a)")
    with Client(address, 3, tls_context(work / "shop.crt", work / "shop.key")) as client:
        client.open("shop")
        (work / "cluster.rights").write_text("shop = none\n")
        with pytest.raises((ConnectionError, Refused)):
            client.receive()


def test_a_backup_finds_a_database_within_two_seconds_and_archives_within_ten(
    serve, run, stage, dqlite, work
):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "old")
    log = work / "backup.log"
    with open(log, "w") as file:
        command = ["backup", "-s", cluster.servers, "--all", "--continuous", work / "all", "--json"]
        run.start(stage.program, *command, stdout=file)
    wait_for("the first base backup", lambda: '"copied"' in whole_lines(log))
    cluster.exec("CREATE TABLE t (a)", "new")
    wait_for("the new database", lambda: '"database":"new"' in whole_lines(log), 2)

    def last_index():
        listed = json.loads(dqlite("backup", "list", "all/old", "--json"))
        return listed["databases"][0]["ranges"][-1]["last"]["index"]

    cluster.exec("INSERT INTO t VALUES (1)", "old")
    committed_at = time.time()
    [(index,)] = cluster.query("SELECT commit_index FROM dqlite_status", "old")
    wait_for("the commit in the backup", lambda: last_index() >= index, pause_s=0.2)
    archived_at = max(path.stat().st_mtime for path in work.glob("all/old/*.lz4"))
    assert archived_at - committed_at <= 10


def test_a_node_stops_within_ten_seconds_during_an_endless_statement(serve):
    [node] = serve(1).members
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT count(*) FROM n"
    with Client(node.address) as client:
        client.open("app")
        client.ask(endless)
        time.sleep(0.5)
        begin = time.monotonic()
        node.stop()
    assert time.monotonic() - begin < 10
