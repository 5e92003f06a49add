"""SQLite files with random damage, and with damage that is crafted against the readers of the format."""

import sqlite3
import struct
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from random import Random

PAGE = 4096
LOCK_BYTE_PAGE = (1 << 30) // PAGE + 1
INTERIOR_TABLE, LEAF_TABLE = 5, 13
# Deepest b-tree that SQLite follows.
DEPTH_MAX = 19
# Offset of the cell in a page that is made here.
CELL = 4000

CONTENT = """
CREATE TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT, a, b UNIQUE, c AS (length(a)));
CREATE INDEX ta ON t(a);
CREATE TABLE w(k PRIMARY KEY, v REFERENCES t ON DELETE CASCADE) WITHOUT ROWID;
CREATE TABLE log(a);
CREATE VIEW v AS SELECT id, a FROM t JOIN w ON v = id;
CREATE TRIGGER g AFTER UPDATE ON t BEGIN INSERT INTO log VALUES (new.a); END;
CREATE VIRTUAL TABLE f USING fts5(x);
CREATE VIRTUAL TABLE r USING rtree(id, x0, x1);
WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 150)
INSERT INTO t(a, b) SELECT printf('%d %.*c', i, iif(i % 50, 60, 9000), 'x'), i * 7 FROM n;
INSERT INTO w SELECT 'key' || id, id FROM t;
INSERT INTO f SELECT 'word' || id || ' common' FROM t;
INSERT INTO r SELECT id, id, id + 5 FROM t;
INSERT INTO log VALUES (zeroblob(30000));
DELETE FROM log;
ANALYZE;
"""
LONG_SCHEMA = "".join(f"CREATE VIEW long{n} AS SELECT '{'y' * 900 * n}';" for n in range(8))
SETTINGS = ["", "PRAGMA auto_vacuum = 1;", "PRAGMA auto_vacuum = 2;", "PRAGMA encoding = 'UTF-16le';"]

# Definition that overflows the stack of a node.
DEEP_VIEW = "CREATE VIEW log AS SELECT 1" + " COLLATE a" * 1_000_000
ODD_SQL = [
    "CREATE VIRTUAL TABLE log USING sqlite_dbpage",
    "CREATE VIEW log AS SELECT * FROM log",
    "CREATE VIEW log AS SELECT * FROM dqlite_databases",
    "CREATE VIRTUAL TABLE log USING dqlite_events",
    "CREATE VIRTUAL TABLE log USING fts5(a, content=log)",
    "CREATE TABLE log AS SELECT 1",
    "CREATE TABLE log(a); ATTACH 'neighbour' AS n",
    "CREATE TABLE log(a DEFAULT (load_extension('none')))",
    "CREATE TABLE log(a PRIMARY KEY) WITHOUT ROWID",
    "CREATE TABLE log(a",
    "",
]


def executed(path: Path, file: bytes, sql: str, *values: object) -> bytearray:
    """Returns a file after plain SQLite has executed a script, or one statement with values."""
    path.write_bytes(file)
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript("PRAGMA synchronous = OFF; PRAGMA writable_schema = ON")
        if values:
            database.execute(sql, values)
        else:
            database.executescript(sql)
    return bytearray(path.read_bytes())


def intact_files(path: Path) -> list[bytes]:
    """Returns databases with every kind of page. `path` is a file that is overwritten."""
    scripts = [setting + "PRAGMA journal_mode = WAL;" + CONTENT for setting in SETTINGS]
    return [bytes(executed(path, b"", script + more)) for script in scripts for more in ("", LONG_SCHEMA)]


class Forger:
    """Damages one file. Each method is a kind of damage."""

    def __init__(self, file: bytes, random: Random, scratch: Path) -> None:
        self.file = bytearray(file)
        self.random = random
        self.scratch = scratch

    def size(self) -> int:
        return len(self.file) // PAGE

    def put(self, offset: int, number: int, width: int = 4) -> None:
        self.file[offset : offset + width] = (number % 256**width).to_bytes(width)

    def get(self, offset: int, width: int = 4) -> int:
        return int.from_bytes(self.file[offset : offset + width])

    def start(self, number: int) -> int:
        """Returns the offset of the b-tree header of a page."""
        return 100 if number == 1 else (number - 1) * PAGE

    def page(self, *kinds: int) -> int:
        """Chooses a page, if possible of one of these kinds."""
        numbers = range(1, self.size() + 1)
        return self.random.choice([n for n in numbers if self.file[self.start(n)] in kinds] or numbers)

    def target(self) -> int:
        """Chooses a page number for a pointer."""
        edges = [0, 1, 2, self.size(), self.size() + 1, LOCK_BYTE_PAGE, 2**31 - 1, 2**32 - 1]
        return self.random.choice(edges) if self.random.random() < 0.4 else self.page()

    def add_page(self, content: bytes) -> int:
        self.file += content.ljust(PAGE, b"\0")
        return self.size()

    def run(self, sql: str, *values: object) -> None:
        """Executes SQL, unless earlier damage prevents it."""
        with suppress(sqlite3.Error, UnicodeError):
            self.file = executed(self.scratch, bytes(self.file), sql, *values)

    def random_bytes(self) -> None:
        for _ in range(self.random.choice([1, 4, 40])):
            offset = self.start(self.page()) + self.random.randrange(self.random.choice([12, 60, PAGE - 100]))
            self.file[offset] = self.random.choice([0, 1, 0x7F, 0x80, 0xFF, self.random.randrange(256)])

    def header_field(self) -> None:
        if self.random.random() < 0.2:
            self.file[20] = self.random.choice([1, 8, 32, 255])
        else:
            self.put(self.random.choice([32, 36, 40, 44, 48, 52, 56, 64]), self.target())

    def page_kind(self) -> None:
        self.file[self.start(self.page())] = self.random.choice([0, 2, 5, 10, 13])

    def child_pointer(self) -> None:
        self.put(self.start(self.page(2, INTERIOR_TABLE)) + 8, self.target())

    def overflow_pointer(self) -> None:
        self.put(self.start(self.page(0)), self.target())

    def cell_pointer(self) -> None:
        offset = self.start(self.page(10, LEAF_TABLE)) + self.random.choice([1, 3, 5, 8, 10])
        self.put(offset, self.random.choice([0, 8, 100, PAGE - 1, PAGE, 0xFFFF]), 2)

    def copied_page(self) -> None:
        source = (self.page() - 1) * PAGE
        target = self.random.randrange(1, self.size()) * PAGE if self.size() > 1 else 0
        self.file[target : target + PAGE] = self.file[source : source + PAGE]

    def other_size(self) -> None:
        size = self.random.randrange(1, self.size() + 8)
        self.file = self.file[: size * PAGE].ljust(size * PAGE, b"\0")

    def freelist(self) -> None:
        """Declares pages free that are in use, or do not exist."""
        leaves = [self.target() for _ in range(self.random.choice([0, 1, 3, 30]))]
        following = self.random.choice([0, 0, self.size() + 1, self.target()])
        self.put(32, self.add_page(struct.pack(f">{2 + len(leaves)}I", following, len(leaves), *leaves)))
        self.put(36, self.random.choice([len(leaves) + 1, self.size() - 1, self.target()]))

    def pointer_map(self) -> None:
        offset = PAGE + 5 * self.random.randrange(self.size())
        if offset + 5 <= min(len(self.file), 2 * PAGE):
            self.file[offset] = self.random.randrange(7)
            self.put(offset + 1, self.target())

    def root_page(self) -> None:
        name = self.random.choice(["t", "ta", "w", "log", "f_data", "sqlite_sequence", "sqlite_stat1"])
        self.run("UPDATE sqlite_schema SET rootpage = ? WHERE name = ?", self.target(), name)

    def odd_definition(self) -> None:
        self.define(self.random.choice(ODD_SQL))

    def shadow_table(self) -> None:
        """Damages what full-text search and R*Tree store in their tables."""
        table, column = self.random.choice([("f_data", "block"), ("r_node", "data"), ("f_idx", "term")])
        noise = self.random.randbytes(self.random.choice([1, 2, 8]))
        at = self.random.choice([0, 2, 4, self.random.randrange(200)])
        damaged = f"CAST(substr({column}, 1, ?1) || ?2 || substr({column}, ?1 + length(?2) + 1) AS BLOB)"
        self.run(f"UPDATE OR IGNORE {table} SET {column} = {damaged}", at, noise)

    def define(self, sql: str) -> None:
        """Replaces the definition of `log`. The schema cookie stays as it is."""
        kind = "view" if " VIEW " in sql else "table"
        root = "rootpage" if sql.startswith("CREATE TABLE") else "0"
        self.run(f"UPDATE sqlite_schema SET sql = ?, type = ?, rootpage = {root} WHERE name = 'log'", sql, kind)

    def deep_view(self) -> None:
        self.define(DEEP_VIEW)

    def hidden_deep_view(self) -> None:
        """Stores that view behind cell pointers with bits that SQLite ignores."""
        self.deep_view()
        start = self.start(1)
        first = start + (12 if self.file[start] == INTERIOR_TABLE else 8)
        for offset in range(first, first + 2 * self.get(start + 3, 2), 2):
            self.file[offset] |= 0x10

    def shared_schema_page(self) -> None:
        """Makes a page of the schema the last leaf of `log`. Its trigger `plant` then stores the deep view."""
        pad = f"CREATE VIEW pad AS SELECT '{'p' * 3500}'; CREATE VIEW last AS SELECT 1; DROP VIEW pad"
        plant = "CREATE TRIGGER plant AFTER DELETE ON w WHEN old.v = 1 BEGIN INSERT INTO log {}; END"
        # With this length, little of the row stays in the leaf, so that it fits there.
        deep = "'CREATE VIEW planted AS SELECT 1' || replace(hex(zeroblob(1000131)), '00', ' COLLATE a')"
        self.run(plant.format(f"VALUES ('view', 'planted', 'planted', 0, {deep})") + ";" + pad)
        self.define("CREATE TABLE log(a, b, c, d, e)")
        leaf = self.get(self.start(1) + 8) if self.file[self.start(1)] == INTERIOR_TABLE else 1
        self.set_root(self.add_interior(leaf, 1))

    def add_interior(self, child: int, cells: int) -> int:
        """Adds an interior page whose children are all the same."""
        head = struct.pack(f">BHHHBI{cells}H", INTERIOR_TABLE, 0, cells, CELL, 0, child, *[CELL] * cells)
        return self.add_page(head.ljust(CELL, b"\0") + struct.pack(">IB", child, 1))

    def set_root(self, number: int) -> None:
        self.put(28, self.size())
        self.run("UPDATE sqlite_schema SET rootpage = ? WHERE name = 'log'", number)

    def endless_table(self) -> None:
        """Gives `log` a tree whose children are all the same page, so that it has over 10^40 rows."""
        head = struct.pack(">BHHHBH", LEAF_TABLE, 0, 1, CELL, 0, CELL)
        child = self.add_page(head.ljust(CELL, b"\0") + bytes([2, 1, 2, 0]))
        for _ in range(DEPTH_MAX - 1):
            child = self.add_interior(child, 300)
        self.set_root(child)

    def finish(self) -> bytes:
        """Returns the file. Its size is in its header, because a node refuses all others at once."""
        self.put(28, self.size())
        self.file[92:96] = self.file[24:28]
        return bytes(self.file)


Damage = Callable[[Forger], None]
# Plain SQLite must still be able to write to the file, so these come first.
THROUGH_SQL: list[Damage] = [Forger.root_page, Forger.odd_definition, Forger.shadow_table]
OF_BYTES: list[Damage] = [
    Forger.random_bytes,
    Forger.header_field,
    Forger.page_kind,
    Forger.child_pointer,
    Forger.overflow_pointer,
    Forger.cell_pointer,
    Forger.copied_page,
    Forger.other_size,
    Forger.freelist,
    Forger.pointer_map,
]
# Each of these takes a second or more.
SLOW: list[Damage] = [Forger.deep_view, Forger.hidden_deep_view, Forger.shared_schema_page, Forger.endless_table]


def choose_damage(random: Random, number: int) -> list[Damage]:
    """Returns the damage of a round. The first rounds have each kind alone, so that a short run has all."""
    alone = [*SLOW, *THROUGH_SQL, *OF_BYTES]
    if number < len(alone):
        return [alone[number]]
    first = random.choices([[], [random.choice(THROUGH_SQL)], [random.choice(SLOW)]], [70, 28, 2])[0]
    return first + random.choices(OF_BYTES, k=random.choice([0, 1] if first else [1, 1, 2, 4]))
