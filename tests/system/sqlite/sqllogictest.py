"""sqllogictest.py FILE: gives the SQL of a file of sqllogictest to a WAL file and to a cluster, and compares."""

import re
import sqlite3
import sys
from pathlib import Path

from linked import link, new_name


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


name = link(name=new_name())
plain, writer, reader = (
    sqlite3.connect(path, isolation_level=None) for path in (f"{name}.local", name, name)
)
plain.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=OFF")
# Its pages then come from the VFS, and not from the cache of SQLite.
reader.execute("PRAGMA cache_size=0")
count = 0
for count, sql in enumerate(records(Path(sys.argv[1]).read_text()), start=1):
    is_shared = sql.upper().startswith("SELECT") and outcome(
        plain, "SELECT count(*) FROM temp.sqlite_schema"
    ) == [(0,)]
    expected, found = (
        outcome(plain, sql),
        outcome(reader if is_shared and not plain.in_transaction else writer, sql),
    )
    assert found == expected, f"record {count}: {sql}: {found}, and a file gives {expected}"
assert count > 0 and outcome(reader, "PRAGMA integrity_check") == [("ok",)]
print(f"{sys.argv[1]}: {count} records are equal")
