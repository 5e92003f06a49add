"""Transactions of a link or a mount that go to the leader in parts, and into its log in pieces."""

import contextlib
import sqlite3

import pytest
from link_files import link


@pytest.mark.timeout(900)
@pytest.mark.parametrize("megabytes", [9, pytest.param(600, marks=pytest.mark.long)])
def test_a_table_is_rebuilt_indexed_vacuumed_and_dropped(each_way, megabytes):
    rows = 250 * megabytes
    name = link(name="app")
    with contextlib.closing(sqlite3.connect(name, isolation_level=None)) as db:
        db.executescript(f"""
            CREATE TABLE t AS WITH c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < {rows})
                SELECT n, printf('%4000d', n) AS text FROM c;
            BEGIN;
            CREATE TABLE new AS SELECT * FROM t;
            DROP TABLE t;
            ALTER TABLE new RENAME TO t;
            CREATE INDEX i ON t (n);
            COMMIT;
            VACUUM;
        """)
    with contextlib.closing(sqlite3.connect(name, isolation_level=None)) as db:
        assert db.execute("SELECT count(*) FROM t WHERE n = text + 0").fetchall() == [(rows,)]
        assert db.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        db.execute("DROP TABLE t")
