"""A program beside a follower takes its pages from there, and never gets old ones."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from in_process_clients import load_extension

from cluster import wait_for
from harness.served import served_cluster
from network import CLIENTS, LOST, Switch, Treatment

ROWS = 300
FAR = Treatment(delay_s=0.1, jitter=0)


def sent_bytes(member):
    return int(Path(f"/proc/{member.process.pid}/net/dev").read_text().split("eth0:")[1].split()[8])


@pytest.mark.takes(15)
@pytest.mark.inside("namespaces")
def test_pages_come_from_a_near_follower_unless_it_lags_or_is_silent(work, stage, vfs):
    def total():
        return database.execute("SELECT sum(n) FROM t").fetchall()[0][0]

    def scans_from_follower():
        before = sent_bytes(cluster.members[2])
        assert total() == 2 * ROWS
        return sent_bytes(cluster.members[2]) - before > ROWS * 3000

    load_extension(vfs)
    with closing(Switch(3)) as switch, served_cluster(work, stage.path, switch) as cluster:
        cluster.lead(cluster.members[0])
        numbers = f"WITH RECURSIVE r(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM r WHERE i < {ROWS})"
        cluster.exec_repeatable(f"CREATE TABLE IF NOT EXISTS t AS {numbers} SELECT 2 AS n, zeroblob(3000) FROM r", "app")
        switch.treat([(CLIENTS, 1), (CLIENTS, 2)], FAR)
        path = f"file:app?vfs=dqlite&servers={cluster.servers}&cache_size=0&timeout=120"
        database = sqlite3.connect(path, uri=True, isolation_level=None)
        database.execute("PRAGMA cache_size = 10")

        wait_for("a scan from the follower", scans_from_follower)
        switch.heal([(CLIENTS, 1), (CLIENTS, 2)])

        switch.treat([(1, 3), (2, 3)], LOST)
        cluster.exec_repeatable("UPDATE t SET n = 3", "app")
        assert total() == 3 * ROWS

        switch.treat([(CLIENTS, 3)], LOST)
        assert [total(), total()] == [3 * ROWS] * 2
