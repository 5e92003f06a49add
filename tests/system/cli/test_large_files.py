"""Files that are large enough for their integrity check to run in parallel with their transfer."""

import contextlib
import re
import sqlite3
import subprocess

import pytest

from harness import PATIENCE

CONTENT = """PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
    CREATE TABLE t (a, b, filler); CREATE INDEX i ON t (a);
    WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100000)
    INSERT INTO t SELECT i * 7919 % 100003, iif(i = 100000, -1, i * 7919 % 100003), zeroblob(150) FROM n"""
# The columns differ only in the last row, so the check finds the damage at its very end.
WRONG_INDEX = "CREATE INDEX i ON t (b)"


def redefinition(index):
    return f"PRAGMA writable_schema = ON; UPDATE sqlite_master SET sql = '{index}' WHERE name = 'i'"


def execute(path, sql):
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(sql)


@pytest.fixture
def file(work):
    execute(work / "large.db", CONTENT)
    assert (work / "large.db").stat().st_size > 16 << 20
    return work / "large.db"


@pytest.fixture
def servers(serve):
    return ["-s", serve(1).members[0].address]


def test_a_file_with_a_wrong_index_never_becomes_visible_and_takes_no_space(dqlite, servers, file):
    execute(file, redefinition(WRONG_INDEX))
    dqlite(*servers, "old", "CREATE TABLE kept (a)")
    for name, tables in ("new", ""), ("old", "kept"):
        restore = ["restore", "--from-file", file, "--to-database", name, "--yes"]
        for command in restore, [*restore, "--sql"], ["load", name, file]:
            assert "is damaged: row 100000 missing from index i" in dqlite(*command, *servers, code=1)
            assert dqlite(*servers, name, "SELECT name FROM sqlite_master").strip() == tables
            assert int(dqlite(*servers, name, "PRAGMA page_count")) <= 2
            assert dqlite(*servers, name, "PRAGMA integrity_check").strip() == "ok"


@pytest.mark.parametrize("key", ["own(a)", "a COLLATE own"])
def test_an_index_that_needs_the_application_is_reported_as_unchecked(dqlite, servers, file, key):
    execute(file, redefinition(f"CREATE INDEX i ON t ({key})"))
    assert "Not checked: table t" in dqlite("restore", *servers, "--from-file", file, "--to-database", "app")


def test_a_copy_with_malformed_pages_is_not_stored(dqlite, servers, work):
    dqlite(*servers, "app", "CREATE TABLE t AS SELECT 1 AS a, 2 AS b; CREATE INDEX i ON t (a)")
    # The page of the index then belongs to nothing.
    dqlite(*servers, "app", "PRAGMA writable_schema = ON; DELETE FROM sqlite_master WHERE name = 'i'")
    assert "base backup is damaged" in dqlite("backup", *servers, "app", "--continuous", "place", code=1)
    assert list((work / "place").glob("copy*")) == []


def test_import_backup_and_restore_keep_the_pages_and_read_them_few_times(stage, servers, file, work):
    def passes(*arguments):
        """Runs a command, and returns the bytes that it has read as a multiple of the file's size."""
        command = ["sh", "-ec", '"$@"; cat /proc/$$/io', "sh", stage.program, *arguments]
        output = subprocess.check_output(command, cwd=work, text=True, timeout=60 * PATIENCE)
        return int(re.search(r"rchar: (\d+)", output)[1]) / file.stat().st_size

    assert passes("restore", *servers, "--from-file", file, "--to-database", "app") < 5
    assert passes("backup", *servers, "--all", "place") < 2
    assert passes("restore", "--from-backup", "place/app", "--at=now", "--to-file", "restored.db") < 1
    assert (work / "restored.db").read_bytes()[100:] == file.read_bytes()[100:]
