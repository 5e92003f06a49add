"""Transactions of several log entries, beside servers and in directories of C dqlite, which cannot apply them."""

import contextlib
import sqlite3

import pytest

from cluster import OURS, PATIENCE_S, C, Client, Refused, wait_for
from harness.fixtures import each_release

LARGE = "INSERT INTO t VALUES (zeroblob(9000000))"
LAST_CHANGE = "SELECT max(first_index) FROM dqlite_digests"
SIZE = "SELECT sum(length(b)) FROM t"


def entries_of_a_large_transaction(cluster):
    """Commits one on the first member, and a small one after it."""
    cluster.exec("CREATE TABLE IF NOT EXISTS t (b); INSERT INTO t VALUES (NULL)")
    with Client(cluster.member(1).address, 4 * PATIENCE_S) as client:
        client.open(cluster.database)
        [(before,)] = client.query(LAST_CHANGE)
        client.exec(LARGE)
        [(after,)] = client.query(LAST_CHANGE)
        client.exec("INSERT INTO t VALUES (x'00')")
    return after - before


@pytest.fixture
def staging(monkeypatch):
    monkeypatch.setenv("MEMBER_STAGING", "1")


@each_release
def test_c_starts_the_directories_of_its_own_api_after_a_crash_and_takes_a_new_server(members, c_library):
    with members(OURS, OURS, latency_ms=300) as cluster:
        assert entries_of_a_large_transaction(cluster) == 1
        for member in cluster.members:
            member.kill()
        for member in cluster.members:
            member.start(C)
        assert cluster.query(SIZE) == [(9000001,)]
        cluster.join(C)
        cluster.converge()


def test_one_server_without_staging_keeps_it_from_all(members, staging, monkeypatch):
    with members(OURS, OURS) as cluster:
        assert entries_of_a_large_transaction(cluster) > 8
        monkeypatch.delenv("MEMBER_STAGING")
        cluster.join(OURS)
        assert entries_of_a_large_transaction(cluster) == 1


@each_release
def test_c_shows_no_rows_after_a_crash_until_a_node_has_run_without_staging(
    members, c_library, staging, monkeypatch
):
    with members(OURS) as cluster:
        assert entries_of_a_large_transaction(cluster) > 8
        member = cluster.member(1)
        assert member.traced("the log has a staged transaction")
        member.kill()
        # Whether C starts depends on its release.
        with contextlib.suppress(AssertionError):
            member.start(C)
        with pytest.raises((OSError, Refused)), Client(member.address, 1) as client:
            client.open(cluster.database)
            client.query(SIZE)
        member.kill()
        monkeypatch.delenv("MEMBER_STAGING")
        member.start(OURS)
        wait_for("the way back", lambda: member.traced("C dqlite can start this directory again"))
        member.kill()
        member.start(C)
        assert cluster.query(SIZE) == [(9000001,)]


@each_release
def test_a_c_server_that_joins_later_gets_a_snapshot_and_then_whole_transactions(members, c_library, staging):
    with members(OURS) as cluster:
        assert entries_of_a_large_transaction(cluster) > 8
        cluster.join(C)
        assert entries_of_a_large_transaction(cluster) == 1
        cluster.converge()


def test_beside_a_c_server_the_error_names_limit_and_remedy(members, c_library):
    endless = "WITH c(n) AS (SELECT 1 UNION ALL SELECT n FROM c) INSERT INTO t SELECT zeroblob(1e6) FROM c"
    with members(OURS, C) as cluster, Client(cluster.member(1).address, 4 * PATIENCE_S) as client:
        client.open(cluster.database)
        client.exec("CREATE TABLE t (b)")
        with pytest.raises(Refused, match=rf"^{sqlite3.SQLITE_FULL}: .*at most 520 MB.*upgrade all nodes"):
            client.exec(endless)
        assert client.query("SELECT count(*) FROM t") == [(0,)]
