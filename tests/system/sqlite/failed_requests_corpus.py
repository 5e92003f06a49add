"""The database of failed_requests.py, its statements, and the transactions around them."""

import itertools
from dataclasses import dataclass

from failed_requests_oracle import OTHERS_WRITES
from failed_requests_program import STAYS_OPEN

# Only other clients write to the first table. Its page stays the same in a VACUUM.
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE other AS SELECT 0 AS writes;
CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance);
CREATE TABLE receipts (text);
CREATE TABLE towns (name PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE people (id INTEGER PRIMARY KEY, name UNIQUE, photo,
    town REFERENCES towns ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
CREATE INDEX by_town ON people (town);
CREATE TABLE moves (id INTEGER PRIMARY KEY AUTOINCREMENT, name);
CREATE VIRTUAL TABLE words USING fts5(text);
CREATE VIRTUAL TABLE terms USING fts5vocab(words, row);
CREATE VIRTUAL TABLE notes USING fts4(text);
CREATE VIRTUAL TABLE places USING rtree(id, west, east);
CREATE VIEW residents AS SELECT people.name, town FROM people JOIN towns ON town = towns.name;
CREATE VIEW fruit AS SELECT rowid AS id, text FROM words WHERE words MATCH 'apple';
CREATE TRIGGER moved AFTER UPDATE OF town ON people BEGIN
    INSERT INTO moves (name) VALUES (new.name);
    INSERT INTO words VALUES (new.name || ' apple');
END;
CREATE TRIGGER settled INSTEAD OF INSERT ON residents BEGIN
    INSERT OR IGNORE INTO towns VALUES (new.town);
    INSERT INTO people (name, town) VALUES (new.name, new.town);
END;
INSERT INTO accounts VALUES (1, 100), (2, 100);
INSERT INTO towns VALUES ('Bern'), ('Oslo');
INSERT INTO people VALUES (1, 'Ada', zeroblob(2500), 'Bern'), (2, 'Bob', zeroblob(7000), 'Oslo'),
    (3, 'Eve', NULL, 'Oslo'), (4, 'Max', NULL, 'Rome');
INSERT INTO moves VALUES (7, zeroblob(9000));
INSERT INTO words VALUES ('red apple');
INSERT INTO words VALUES ('green apple'), ('green pear');
INSERT INTO notes VALUES ('red apple');
INSERT INTO notes VALUES ('green apple'), ('green pear');
INSERT INTO places VALUES (1, 0, 10), (2, 5, 15);
ANALYZE;
DELETE FROM moves;
"""
LONG_VIEWS = "".join(f"CREATE VIEW long{n} AS SELECT '{'x' * 3000 * n}';" for n in (1, 2))
WITHOUT_VIRTUAL_TABLES = """DROP TRIGGER moved; DROP VIEW fruit;
    DROP TABLE terms; DROP TABLE words; DROP TABLE notes; DROP TABLE places;"""
SCHEMAS = {
    "one page": SCHEMA,
    "several pages": SCHEMA + LONG_VIEWS,
    "no virtual tables": SCHEMA + LONG_VIEWS + WITHOUT_VIRTUAL_TABLES,
}

SUBJECTS = {
    "nothing": [],
    "scan": ["SELECT name, length(hex(photo)) FROM people ORDER BY id"],
    "index": ["SELECT count(*), max(name) FROM people WHERE town = 'Oslo'"],
    "open query": [f"SELECT name FROM towns {STAYS_OPEN}", "SELECT count(*) FROM fruit"],
    "view": ["INSERT INTO residents VALUES ('Kim', 'Riga')", "SELECT * FROM residents ORDER BY 1"],
    "trigger": ["UPDATE people SET town = 'Bern' WHERE id = 3"],
    "cascade": ["DELETE FROM towns WHERE name = 'Oslo'"],
    "conflicts": [
        "REPLACE INTO people (name) VALUES ('Bob')",
        "INSERT INTO people (name) VALUES ('Ada') ON CONFLICT (name) DO UPDATE SET photo = 1",
    ],
    "savepoint": ["SAVEPOINT s", "DELETE FROM people", "ROLLBACK TO s", "RELEASE s"],
    "spill": [
        "PRAGMA cache_size = 1",
        "UPDATE people SET photo = zeroblob(9000)",
        "PRAGMA table_info(fruit)",
    ],
    "temporary table": ["CREATE TEMP TABLE IF NOT EXISTS copy AS SELECT * FROM fruit", "SELECT * FROM copy"],
    "fts5 query": ["SELECT highlight(words, 0, '<', '>'), rank FROM words('green OR app*') ORDER BY rank"],
    "fts5 terms": ["SELECT * FROM terms"],
    "fts5 write": ["UPDATE words SET text = 'ripe apple' WHERE rowid = 3", "SELECT * FROM fruit"],
    "fts5 commands": [f"INSERT INTO words (words) VALUES ('{it}')" for it in ("optimize", "integrity-check")],
    "fts4 query": ["SELECT snippet(notes), hex(matchinfo(notes, 'nalx')) FROM notes WHERE text MATCH 'app*'"],
    "fts4 write": ["UPDATE notes SET text = 'ripe apple' WHERE rowid = 3"],
    "fts4 commands": [f"INSERT INTO notes (notes) VALUES ('{it}')" for it in ("optimize", "integrity-check")],
    "rtree": ["INSERT INTO places VALUES (NULL, 7, 8)", "SELECT id FROM places WHERE west > 1 ORDER BY 1"],
    "rtreecheck": ["SELECT rtreecheck('places')"],
    "create": ["CREATE INDEX by_photo ON people (length(photo))", "CREATE VIRTUAL TABLE new USING fts5(a)"],
    "drop": ["DROP INDEX by_town", "DROP TABLE notes"],
    "rename": ["ALTER TABLE moves RENAME TO journeys"],
    "add column": ["ALTER TABLE people ADD COLUMN age DEFAULT 1 CHECK (age > 0)"],
    "reindex": ["REINDEX people"],
    "analyze": ["INSERT INTO people (name) VALUES ('Kim')", "ANALYZE people"],
    "reload statistics": ["ANALYZE sqlite_master"],
    "optimize": ["SELECT count(*) FROM people WHERE town = 'Bern'", "PRAGMA optimize"],
    "table_list": ["PRAGMA table_list(fruit)"],
    "table_list, open query": [f"SELECT name FROM towns {STAYS_OPEN}", "PRAGMA table_list(towns)"],
    "table_list, savepoint": ["PRAGMA table_list(towns)", "SAVEPOINT s", "DELETE FROM places", "RELEASE s"],
    "snapshot": [OTHERS_WRITES, "PRAGMA table_list(towns)", OTHERS_WRITES],
    "table_info": ["PRAGMA table_info(places)", "SELECT name FROM pragma_table_xinfo('notes')"],
    "header": ["PRAGMA user_version = 7", "PRAGMA user_version", "PRAGMA freelist_count"],
    "writable_schema": ["PRAGMA writable_schema = ON", "SELECT count(*) FROM people"],
    "foreign_key_check": ["PRAGMA foreign_key_check"],
    "integrity_check": ["PRAGMA integrity_check"],
    "quick_check": ["SELECT * FROM pragma_quick_check"],
    "vacuum": ["VACUUM"],
}
# The long sweep tries these with each schema and each fault, and the others with one of them.
MOST_FRAGILE = ("nothing", "table_list")

DEBIT = "UPDATE accounts SET balance = balance - 10 WHERE id = 1"
CREDIT = "UPDATE accounts SET balance = balance + 10 WHERE id = 2"
BALANCES = "SELECT balance FROM accounts"
RECEIPT = "INSERT INTO receipts VALUES ('paid')"
# Each connection must be able to run this when the failure is over.
AFTERWARDS = ["BEGIN IMMEDIATE", RECEIPT, BALANCES, "COMMIT"]


@dataclass(frozen=True)
class Form:
    """A transaction around a subject. Without `begin` and `end`, each statement commits by itself."""

    begin: str
    end: str
    # Whether a write precedes the subject.
    writes_first: bool = False
    # Whether the connection has loaded a schema that has changed since. SQLite then loads it within a step.
    has_old_schema: bool = False

    def around(self, subject: list[str]) -> list[str]:
        middle = [DEBIT, *subject] if self.writes_first else [*subject, DEBIT]
        return [sql for sql in (self.begin, *middle, BALANCES, CREDIT, RECEIPT, self.end) if sql]


AUTOCOMMIT = Form("", "")
FORMS = [
    *itertools.starmap(
        Form, itertools.product(["BEGIN", "BEGIN IMMEDIATE"], ["COMMIT", "ROLLBACK"], [False, True])
    ),
    Form("BEGIN", "ROLLBACK", has_old_schema=True),
    Form("BEGIN IMMEDIATE", "COMMIT", has_old_schema=True),
    Form("SAVEPOINT whole", "RELEASE whole"),
    AUTOCOMMIT,
]
