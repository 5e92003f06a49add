"""A plain SQLite file with everything that `restore` and `load` must keep, and the comparison of two files."""

import os
import sqlite3

SCHEMA = """
PRAGMA page_size = 8192;
PRAGMA user_version = 42;
PRAGMA application_id = 77;
CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE NOT NULL CHECK (length(name) > 0));
CREATE TABLE child (p REFERENCES parent (id) ON DELETE CASCADE, q REFERENCES child (q), "odd ""name" TEXT);
CREATE TABLE keyed (a TEXT COLLATE NOCASE, b INT, v ANY, PRIMARY KEY (a DESC, b)) WITHOUT ROWID;
CREATE TABLE computed (a INT, b INT GENERATED ALWAYS AS (a * 2) STORED, c TEXT AS (a || 'x'), rowid TEXT);
CREATE TABLE "it's [a] table" (a);
CREATE TABLE emptied (a INTEGER PRIMARY KEY AUTOINCREMENT);
CREATE INDEX partial ON child ("odd ""name" COLLATE NOCASE) WHERE p IS NOT NULL;
CREATE UNIQUE INDEX expression ON computed (b, a + 1);
CREATE VIEW counts AS SELECT name, count(*) AS n FROM parent JOIN child ON p = id GROUP BY 1;
CREATE TRIGGER adds AFTER INSERT ON parent BEGIN INSERT INTO child VALUES (new.id, NULL, 'added'); SELECT 1; END;
CREATE TRIGGER instead INSTEAD OF INSERT ON counts BEGIN INSERT INTO parent (name) VALUES (new.name); END;
CREATE VIRTUAL TABLE docs USING fts5 (title, body, tag UNINDEXED, prefix = '2 3', tokenize = 'porter unicode61');
INSERT INTO docs (docs, rank) VALUES ('automerge', 5), ('rank', 'bm25(10.0, 5.0)');
CREATE TABLE notes (id INTEGER PRIMARY KEY, t TEXT);
CREATE VIRTUAL TABLE "notes index" USING fts5 (t, content = 'notes', content_rowid = 'id');
CREATE TRIGGER indexes AFTER INSERT ON notes BEGIN INSERT INTO "notes index" (rowid, t) VALUES (new.id, new.t); END;
CREATE VIRTUAL TABLE old USING fts4 (x, y, tokenize = porter);
CREATE VIRTUAL TABLE area USING rtree (id, x0, x1, +label TEXT);
"""

# Values that are easily lost on the way: texts with a NUL or invalid UTF-8, large integers, infinity.
VALUES = ["NULL", "-9223372036854775808", "9007199254740993", "1.0", "9e999", "''", "'a' || char(0) || 'b'",
          "CAST(x'ff00fe41' AS TEXT)", "x''", "x'00ff'", "zeroblob(100000)", "'\u00fc\u20ac\U0001f600'"]

# Tables in which virtual tables keep their data. It may have another layout after a copy.
HIDDEN = ("_data", "_idx", "_content", "_docsize", "_segments", "_segdir", "_stat", "_node", "_rowid", "_parent")


def create(path):
    if os.path.exists(path):
        os.remove(path)
    database = sqlite3.connect(path)
    database.executescript(SCHEMA)
    for number in range(1, 300):
        database.execute("INSERT INTO parent VALUES (?, ?)", (number * 3, f"name {number}"))
        database.execute("INSERT INTO computed (a, rowid) VALUES (?, ?)", (number, f"row {number}"))
        database.execute("INSERT INTO docs (rowid, title, body) VALUES (?, ?, ?)", (number * 2, f"t{number}", "running"))
        database.execute("INSERT INTO notes VALUES (?, ?)", (number * 5, f"note number {number}"))
        database.execute("INSERT INTO old (docid, x) VALUES (?, 'walking')", (number + 3,))
        database.execute("INSERT INTO area VALUES (?, ?, ?, ?)", (number, number + 0.1, number + 0.9, f"l{number}"))
    for number, value in enumerate(VALUES):
        database.execute(f"INSERT INTO keyed VALUES ('K', {number}, {value})")
        database.execute(f"INSERT INTO \"it's [a] table\" (rowid, a) VALUES ({number * 7 - 5}, {value})")
    database.execute("INSERT INTO child (rowid, p) VALUES (100000, 99999)")
    database.execute("DELETE FROM parent WHERE id = 897")
    database.execute("INSERT INTO emptied VALUES (41)")
    database.execute("DELETE FROM emptied")
    database.commit()
    database.close()


def names(database, sql):
    return [row[0].decode() for row in database.execute(sql)]


def quoted(name):
    return '"' + name.replace('"', '""') + '"'


def content(path):
    """The schema, all rows with their row ids, and what full-text queries find."""
    database = sqlite3.connect(path)
    database.text_factory = bytes
    assert database.execute("PRAGMA integrity_check").fetchall() == [(b"ok",)], path
    schema = "SELECT type, name, tbl_name, sql FROM sqlite_master WHERE sql IS NOT NULL ORDER BY name"
    found = {"schema": database.execute(schema).fetchall()}
    for setting in ["user_version", "application_id"]:
        found[setting] = database.execute(f"PRAGMA {setting}").fetchall()
    for table in names(database, "SELECT name FROM sqlite_master WHERE type IN ('table', 'view')"):
        if table.endswith(HIDDEN):
            continue
        columns = names(database, f"SELECT name FROM pragma_table_xinfo({quoted(table)}) WHERE hidden <> 1")
        values = ", ".join(f"typeof({quoted(column)}), quote({quoted(column)})" for column in columns)
        rowid = "0" if table in ("keyed", "counts") or table.endswith("_config") else "_rowid_"
        rows = database.execute(f"SELECT {rowid}, {values} FROM {quoted(table)}").fetchall()
        found[table] = sorted(rows, key=repr)
    for table, word in [("docs", "run"), ("notes index", "number"), ("old", "walk")]:
        if table in found:
            sql = f"SELECT rowid FROM {quoted(table)} WHERE {quoted(table)} MATCH ? ORDER BY 1"
            found[f"{word} in {table}"] = database.execute(sql, (word,)).fetchall()
    database.close()
    return found


def compare(expected, path):
    found = content(path)
    different = [name for name in {**expected, **found} if expected.get(name) != found.get(name)]
    assert not different, f"{path}: {different} are different"
