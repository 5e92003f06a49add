"""Gives the SQL of sqllogictest to a WAL file and to a cluster, and compares."""

import os
import re
import sqlite3

import pytest
from link_files import link, new_name

from harness import ROOT


def records(text):
    for record in re.split(r"\n\s*\n", re.sub(r"(?m)^#.*\n", "", text)):
        lines, applies = record.strip().split("\n"), True
        while lines[0].startswith(("skipif", "onlyif")):
            condition, engine = lines.pop(0).split()[:2]
            applies &= (engine == "sqlite") == (condition == "onlyif")
        if applies and lines[0] == "halt":
            return
        if applies and lines[0].startswith(("statement", "query")):
            yield "\n".join(lines[1:]).partition("\n----")[0]


def outcome(db, sql):
    try:
        return db.execute(sql).fetchall()
    except sqlite3.Error as error:
        return str(error)


def compare(file):
    name = link(name=new_name())
    plain, writer, reader = (
        sqlite3.connect(path, isolation_level=None) for path in (f"{name}.local", name, name)
    )
    plain.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF")
    # Its pages then come from the VFS, and not from the cache of SQLite.
    reader.execute("PRAGMA cache_size=0")
    count = 0
    for count, sql in enumerate(records(file.read_text()), start=1):
        is_shared = sql.upper().startswith("SELECT") and outcome(
            plain, "SELECT count(*) FROM temp.sqlite_schema"
        ) == [(0,)]
        expected, found = (
            outcome(plain, sql),
            outcome(reader if is_shared and not plain.in_transaction else writer, sql),
        )
        assert found == expected, f"record {count}: {sql}: {found}, and a file gives {expected}"
    assert count > 0 and outcome(reader, "PRAGMA integrity_check") == [("ok",)]
    print(f"{file}: {count} records are equal")


@pytest.mark.campaign
@pytest.mark.timeout(7200)
def test_sqllogictest(each_way):
    """The smallest file of each folder below SQLLOGICTEST_DIR, or with SQLLOGICTEST_FILES those that match."""
    if not (top := os.environ.get("SQLLOGICTEST_DIR")):
        pytest.skip("SQLLOGICTEST_DIR names no copy of the collection")
    files = sorted((ROOT / top).rglob("*.test"), key=lambda file: file.stat().st_size, reverse=True)
    if pattern := os.environ.get("SQLLOGICTEST_FILES"):
        files = [file for file in files if re.search(pattern, str(file))]
    else:
        files = {file.parent: file for file in files}.values()
    assert files
    for file in files:
        compare(file)
