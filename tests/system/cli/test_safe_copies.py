"""Copies of files that are in use, copies of databases with a bad index, and the report of `dqlite load`."""

import json
import sqlite3
from contextlib import closing

import pytest


@pytest.fixture
def servers(serve):
    return ["-s", serve(1).servers]


def test_a_copy_replaces_no_file_that_is_open_in_wal_mode(servers, dqlite, work):
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 'cluster' AS v")
    dqlite("backup", *servers, "--all", "all")
    commands = [
        ["backup", *servers, "app", "app"],
        ["restore", "--from-backup=all/app", "--at=now", "--yes", "--to-file=app"],
        [*servers, "app", ".dump " + servers[1]],
    ]

    def local_file(mode):
        (work / "app").unlink(missing_ok=True)
        with closing(sqlite3.connect(work / "app")) as db:
            db.executescript(f"PRAGMA journal_mode = {mode}; CREATE TABLE t AS SELECT 'local' AS v")
        return closing(sqlite3.connect(work / "app"))

    for command in commands:
        with local_file("WAL") as application:
            # A connection holds no lock before its first read.
            assert "open in WAL mode" in dqlite(*command, code=1)
            application.execute("SELECT * FROM t").fetchall()
            assert "open in WAL mode" in dqlite(*command, code=1)
        with (work / "app").open("rb"):
            dqlite(*command)
        with local_file("DELETE") as application:
            application.execute("SELECT * FROM t").fetchall()
            dqlite(*command)
        with closing(sqlite3.connect(work / "app")) as db:
            assert db.execute("SELECT v FROM t").fetchall() == [("cluster",)]


def test_a_database_with_a_bad_index_is_backed_up_and_restored(servers, dqlite):
    dqlite(
        *servers,
        "app",
        "CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE UNIQUE INDEX u ON t (v) WHERE id < 3;"
        "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'a'); PRAGMA writable_schema = ON;"
        "UPDATE sqlite_master SET sql = 'CREATE UNIQUE INDEX u ON t (v)' WHERE name = 'u';"
        "PRAGMA writable_schema = OFF; CREATE TABLE later (v)",
    )
    events = map(json.loads, dqlite("backup", *servers, "--all", "all", "--json").splitlines())
    assert {"inconsistent", "copied"} <= {event["event"] for event in events}
    assert "--quick" in dqlite("backup", "verify", "all", code=1)
    dqlite("backup", "verify", "all", "--quick")
    from_backup = ["restore", "--from-backup=all/app", "--at=now"]
    assert "missing from index u" in dqlite(*from_backup, "--to-file=copy.db")
    assert "missing from index u" in dqlite(*from_backup, *servers, "--to-database=first")
    from_file = ["restore", *servers, "--from-file=copy.db", "--to-database=second"]
    assert "--quick" in dqlite(*from_file, code=1)
    dqlite(*from_file, "--quick")
    for name in "first", "second":
        assert dqlite(*servers, name, "SELECT count(*) FROM t NOT INDEXED") == "3\n"


@pytest.mark.parametrize("conflicts", ["skip", "replace"])
def test_a_load_reports_each_table_and_the_triggers(conflicts, servers, dqlite, work):
    schema = "CREATE TABLE t (id INTEGER PRIMARY KEY, v); CREATE TABLE same (v); INSERT INTO same VALUES (1);"
    with closing(sqlite3.connect(work / "file.db")) as db:
        db.executescript(
            f"{schema} INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'c'), (4, 'd'), (5, 'e'), (6, 'f');"
            "CREATE TABLE new AS SELECT 1; CREATE TRIGGER late AFTER INSERT ON new BEGIN SELECT 1; END"
        )
    dqlite(
        *servers,
        "app",
        f"{schema} INSERT INTO t VALUES (1, 'a'), (2, 'other'), (3, NULL); CREATE TABLE log (v);"
        "CREATE TRIGGER direct AFTER INSERT ON t BEGIN INSERT INTO log VALUES (1); END;"
        "CREATE TRIGGER indirect AFTER INSERT ON log BEGIN SELECT 1; END;"
        "CREATE TRIGGER on_delete AFTER DELETE ON t BEGIN SELECT 1; END;"
        "CREATE TRIGGER idle AFTER INSERT ON same BEGIN SELECT 1; END",
    )
    result = json.loads(dqlite("load", *servers, "app", "file.db", "--conflicts", conflicts, "--json"))
    counts = {
        table["name"]: [table["added"], table["equal"], table["different"]] for table in result["by_table"]
    }
    assert counts == {"t": [3, 1, 2], "same": [0, 1, 0], "new": [1, 0, 0]}
    assert result["triggers"] == ["direct", "indirect"]
    assert result["skipped"] == (4 if conflicts == "skip" else 2)
