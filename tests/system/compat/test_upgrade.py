"""Nodes and backups of the last release are upgraded to this one, as upgrading.md says."""

import sqlite3
from contextlib import closing

import pytest

from cluster import wait_for

pytestmark = pytest.mark.long

INCREMENT = "UPDATE t SET a = a + 1"
VALUE = "SELECT a FROM t"


@pytest.fixture
def previous(last_release):
    return last_release().program


@pytest.mark.parametrize("mode", [[], ["--disk-mode"]], ids=["memory", "disk"])
def test_nodes_are_upgraded_one_at_a_time(serve, dqlite, stage, previous, mode):
    cluster = serve(3, *mode, program=previous, quick_elections=True)
    servers = "-s", cluster.servers
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 0 AS a", program=previous)
    dqlite(*servers, "app", "CREATE TABLE staged AS SELECT randomblob(9000000) AS b", program=previous)
    commits = 0
    for member in cluster.members:
        member.stop()
        dqlite("check", member.directory)
        member.program = stage.program
        member.start()
        cluster.wait_for_voters(3)
        # The upgraded node leads, and then a node of the last release if one is left. Both get both clients.
        for leader in member, cluster.members[-1]:
            cluster.lead(leader)
            for client in previous, stage.program:
                dqlite(*servers, "app", INCREMENT, program=client)
                commits += 1
    for member in cluster.members:
        own = "-s", member.address, "--max-age=any", "app"
        wait_for("its replica", lambda own=own: dqlite(*own, VALUE).split() == [str(commits)])
        assert dqlite(*own, "SELECT length(b) FROM staged").split() == ["9000000"]
    dqlite("status", *servers)
    assert dqlite("status", *servers, "--table=events").count("from the page cache") == (3 if mode else 0)


@pytest.mark.parametrize("key", [[], ["--encryption-key=key"]], ids=["plain", "encrypted"])
def test_a_backup_of_the_last_release_is_continued_and_restored(serve, dqlite, run, work, stage, previous, key):
    cluster = serve(1, program=previous)
    (node,) = cluster.members
    servers = "-s", node.address
    run("age-keygen", "-o", work / "key")
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 0 AS a")
    ours = stage.program
    indexes = []
    # The order is that of the manual: the node first, and then the backup.
    for server, writer in (previous, previous), (previous, previous), (ours, previous), (ours, ours):
        if node.program != server:
            node.stop()
            node.program = server
            node.start()
        dqlite(*servers, "app", INCREMENT)
        indexes.append(int(dqlite(*servers, "app", "SELECT last_index FROM dqlite_status")))
        dqlite("backup", *servers, "--all", "all", *key, program=writer)
    dqlite("backup", "verify", "all", *key)
    for value, index in enumerate(indexes, start=1):
        dqlite("restore", "--from-backup=all/app", "--index", index, f"--to-file={value}.db", *key)
        with closing(sqlite3.connect(work / f"{value}.db")) as db:
            assert db.execute(VALUE).fetchall() == [(value,)]
