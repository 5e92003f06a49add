"""In disk mode, two compressed snapshots replace the log of an import."""

import contextlib
import sqlite3

import pytest

from cluster import wait_for

ROWS = 17000


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
def test_an_import_leaves_no_log_and_a_damaged_snapshot_loses_nothing(serve, dqlite, work, nodes):
    with contextlib.closing(sqlite3.connect(work / "plain.db")) as plain:
        plain.execute(
            f"CREATE TABLE t AS WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {ROWS}) "
            "SELECT i, zeroblob(3800) AS v FROM c"
        )
    cluster = serve(nodes, "--disk-mode")
    dqlite("restore", "-s", cluster.servers, "--from-file", work / "plain.db", "--to-database", "app")
    directories = [member.directory for member in cluster.members]
    wait_for("the removal of the log", lambda: not any(any(each.glob("0*-0*")) for each in directories))
    cluster.exec("INSERT INTO t VALUES (0, 'later')", "app")
    node = cluster.leader()
    node.kill()
    older, newest = sorted(node.directory.glob("snapshot-*[0-9]"), key=lambda file: file.stat().st_mtime_ns)
    assert older.read_bytes() == newest.read_bytes()
    newest.write_bytes(newest.read_bytes()[:-100])
    dqlite("repair", "--yes", node.directory)
    node.start()
    assert cluster.query("SELECT count(*) FROM t", "app") == [(ROWS + 1,)]
    assert list(node.directory.glob("snapshot-*[0-9]")) == [older]
