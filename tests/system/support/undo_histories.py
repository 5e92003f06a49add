"""Random schemas and histories with one mistake, and what `dqlite undo` must make of them.

Two plain SQLite databases are the oracle. `actual` runs the whole history, and `clean` runs it without the
mistake. A later transaction is *independent* of the mistake if it changes the same rows in the same way in
both. If all later transactions are independent, the undo must produce the content of `clean`. If one of them
conflicts, by the rules of the manual, the undo must change nothing. A random transaction that is neither is
left out of the history, such as one that deletes a row which the mistake has deleted already.

Every row has a number in the column `uid`, by which statements select it. The table `audit`, which triggers
fill, has no such column and is full of equal rows.
"""

import random
import sqlite3
from collections import Counter
from dataclasses import dataclass, field

Row = dict[str, object]
# The rows of each table by their key. A row of `audit` has its value and the number of its copy as the key.
State = dict[str, dict[tuple, Row]]
# For each table and key, the row before and after a change. A missing row is None.
Difference = dict[tuple[str, tuple], tuple[Row | None, Row | None]]

# The key columns of each kind of table, their definition, and the end of the CREATE statement.
KINDS = {
    "rowid": (["k"], "k INTEGER PRIMARY KEY", ")"),
    "autoincrement": (["k"], "k INTEGER PRIMARY KEY AUTOINCREMENT", ")"),
    "text": (["k"], "k TEXT COLLATE NOCASE PRIMARY KEY ON CONFLICT IGNORE NOT NULL", ")"),
    "real": (["k"], "k REAL PRIMARY KEY", ") WITHOUT ROWID"),
    "composite": (["j", "k"], "k TEXT, j INTEGER", ", PRIMARY KEY (j DESC, k)) WITHOUT ROWID"),
    "keyless": (["uid"], "k", ")"),
}
VALUES = ["NULL", "0", "1", "-7", "2.5", "3.0", "''", "'x'", "'it''s'", "'é' || char(0, 13)", "x'00ff'"]
WORDS = ["ash", "birch", "cedar", "elm", "fir"]


@dataclass
class Table:
    name: str
    kind: str
    parent: "Table | None"
    has_unique: bool


def difference(old: State, new: State) -> Difference:
    found = {}
    for name in old.keys() | new.keys():
        before, after = old.get(name, {}), new.get(name, {})
        for key in before.keys() | after.keys():
            if repr(before.get(key)) != repr(after.get(key)):
                found[name, key] = (before.get(key), after.get(key))
    return found


def changed_columns(old: Row, new: Row) -> set[str]:
    return {column for column in old if repr(old[column]) != repr(new[column])}


def effect(changes: Difference) -> Counter:
    """What a transaction has done, without the values that it has left alone."""
    deeds: Counter = Counter()
    for (name, key), (old, new) in changes.items():
        if old and new:
            deeds.update(repr((name, key, column, new[column])) for column in changed_columns(old, new))
        else:
            deeds[repr((name, key[:1] if name == "audit" else key, new))] += 1
    return deeds


def content(db: sqlite3.Connection) -> dict[str, list[str]]:
    """The schema, all rows, and what the full-text indexes find, in the order of its rank."""
    listed = (
        "SELECT name, type, sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' AND name NOT GLOB 'f?_*'"
    )
    objects = db.execute(listed).fetchall()
    found = {"schema": sorted(map(repr, objects))}
    for name, kind, sql in objects:
        if sql.startswith("CREATE VIRTUAL"):
            search = f"SELECT ?1, rowid, round(rank, 9) FROM {name}(?1) ORDER BY rank, rowid"
            found[name] = [repr(row) for word in WORDS for row in db.execute(search, [word])]
        elif kind == "table":
            found[name] = sorted(map(repr, db.execute(f"SELECT * FROM {name}")))
    return found


@dataclass
class History:
    seed: int
    # The transactions before the mistake, of the mistake, and after it. Each is one text of SQL.
    earlier: list[str] = field(default_factory=list)
    mistake: list[str] = field(default_factory=list)
    later: list[str] = field(default_factory=list)
    # The kind of the first conflict, if there is one.
    conflict: str | None = None

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.actual = sqlite3.connect(":memory:", isolation_level=None)
        self.clean = sqlite3.connect(":memory:", isolation_level=None)
        self.tables: list[Table] = []
        self.last_uid = 0
        self.is_mistaken = False
        self.create_tables()
        for _ in range(self.random.randint(0, 6)):
            self.add_earlier(self.transaction())
        self.make_mistake()
        self.add_later_transactions()

    def create_tables(self) -> None:
        choose, chance = self.random.choice, lambda share: self.random.random() < share
        self.clean.execute("PRAGMA foreign_keys = ON")
        self.define("CREATE TABLE audit (deed)")
        for number in range(self.random.randint(1, 4)):
            name, kind = f"t{number}", choose(list(KINDS))
            parents = [table for table in self.tables if table.kind not in ("keyless", "composite")]
            table = Table(name, kind, choose(parents) if parents and chance(0.8) else None, chance(0.4))
            unique = "UNIQUE" + choose(["", " ON CONFLICT REPLACE"]) if table.has_unique else ""
            action = choose(["CASCADE", "SET NULL", "NO ACTION"])
            reference = (
                table.parent and f"REFERENCES {table.parent.name} ON DELETE {action} ON UPDATE CASCADE"
            )
            columns = [
                "uid INTEGER",
                "a",
                "b TEXT",
                "big",
                f"u {unique}",
                f"p {reference or ''}",
                KINDS[kind][1],
            ]
            if chance(0.4):
                columns.append(f"g AS (typeof(a) || b) {choose(['VIRTUAL', 'STORED'])}")
            self.random.shuffle(columns)
            schema = [f"CREATE TABLE {name} ({', '.join(columns)}{KINDS[kind][2]}"]
            if chance(0.4):
                schema.append(f"CREATE INDEX i{number} ON {name} ({choose(['p', 'b, a', 'length(b)'])})")
            if chance(0.5):
                event = choose(["INSERT", "DELETE", "UPDATE OF a"])
                schema.append(
                    f"CREATE TRIGGER a{number} AFTER {event} ON {name} BEGIN {self.audit(name)}; END"
                )
            # REPLACE deletes rows without running triggers, and VACUUM may change rowids that are no key.
            if kind in ("rowid", "autoincrement") and "REPLACE" not in unique and chance(0.6):
                schema += self.full_text_index(name, f"f{number}")
            self.tables.append(table)
            self.define("; ".join(schema))
            for _ in range(self.random.randint(1, 3)):
                rows = [self.insertion(table) for _ in range(choose([3, 10, 60]))]
                self.add_earlier("; ".join(["BEGIN", *rows, "COMMIT"]))

    def define(self, sql: str) -> None:
        for db in self.actual, self.clean:
            db.executescript(sql)
        self.earlier.append(sql)

    def audit(self, name: str) -> str:
        return f"INSERT INTO audit VALUES ('{name}')"

    def full_text_index(self, name: str, index: str) -> list[str]:
        options = self.random.choice(["", f", content = {name}, content_rowid = k", ", content = ''"])
        add = f"INSERT INTO {index} (rowid, b) VALUES (new.k, new.b);"
        remove = f"INSERT INTO {index} ({index}, rowid, b) VALUES ('delete', old.k, old.b);"
        if not options:
            remove = f"DELETE FROM {index} WHERE rowid = old.k;"
        elif name in options and self.random.random() < 0.3:
            add = f"INSERT INTO {index} (rowid, b) SELECT k, b FROM {name} WHERE k = new.k;"
        bodies = {"INSERT": f"{add} {self.audit(index)};", "DELETE": remove, "UPDATE OF k, b": remove + add}
        return [f"CREATE VIRTUAL TABLE {index} USING fts5 (b{options})"] + [
            f"CREATE TRIGGER s{index}{event[0]} AFTER {event} ON {name} BEGIN {body} END"
            for event, body in bodies.items()
        ]

    def state(self, db: sqlite3.Connection) -> State:
        copies: Counter = Counter()
        state: State = {"audit": {}}
        for (deed,) in db.execute("SELECT deed FROM audit"):
            copies[deed] += 1
            state["audit"][deed, copies[deed]] = {"deed": deed}
        existing = {name for (name,) in db.execute("SELECT name FROM sqlite_master")}
        for table in (table for table in self.tables if table.name in existing):
            cursor = db.execute(f"SELECT * FROM {table.name}")
            names = [column[0] for column in cursor.description]
            # No statement writes to a generated or an added column.
            rows = [{name: value for name, value in zip(names, row) if name[0] not in "cg"} for row in cursor]
            state[table.name] = {tuple(row[name] for name in KINDS[table.kind][0]): row for row in rows}
        return state

    def existing(self, table: Table, column: str) -> str:
        """A value of the column, from the history with or without the mistake."""
        for db in self.random.sample([self.actual, self.clean], 2):
            if db.execute("SELECT 1 FROM sqlite_master WHERE name = ?", [table.name]).fetchone():
                values = db.execute(f"SELECT quote({column}) FROM {table.name} ORDER BY uid").fetchall()
                if values:
                    return str(self.random.choice(values)[0])
        return "NULL"

    def value(self, table: Table, column: str, may_collide: bool = False) -> str:
        self.last_uid += 1
        fresh, choose = self.last_uid, self.random.choice
        if may_collide and column in ("k", "u") and self.is_mistaken and self.random.random() < 0.3:
            return self.existing(table, column)
        if column == "k":
            long = choose(["", "", "w" * 1500])
            return {"text": f"'Key{fresh}{long}'", "composite": f"'{fresh}{long}'"}.get(
                table.kind, str(fresh)
            )
        if column == "big":
            # Values of one length make SQLite overwrite only the last overflow page.
            return choose(
                ["NULL", "NULL", f"hex(zeroblob(200)) || {fresh}", f"hex(zeroblob(5000)) || {fresh % 10}"]
            )
        return {
            "a": choose(VALUES),
            "b": f"'{choose(WORDS)} {choose(WORDS)}'",
            "j": str(choose([-300, 0, 1, 2**40])),
            "p": self.existing(table.parent, "k") if table.parent and column == "p" else "NULL",
        }.get(column, str(fresh))

    def insertion(self, table: Table) -> str:
        columns = ["uid", "k", "a", "b", "big", "u", "p", *(["j"] if table.kind == "composite" else [])]
        if table.kind in ("rowid", "autoincrement") and self.is_mistaken and self.random.random() < 0.3:
            columns.remove("k")
        values = [self.value(table, column, may_collide=True) for column in columns]
        return f"INSERT INTO {table.name} ({', '.join(columns)}) VALUES ({', '.join(values)})"

    def statement(self, is_wide: bool) -> str:
        table = self.random.choice(self.tables)
        where = f"uid = {self.existing(table, 'uid')}"
        kind = self.random.choice(["insert", "delete", "update", "update"])
        column = self.random.choice(["a", "a", "b", "big", "p", "u", "k"])
        if is_wide and (kind == "delete" or column not in ("k", "u")):
            where = self.random.choice([where, "1", "uid % 3 = 0", f"uid > {self.existing(table, 'uid')}"])
        if kind == "insert":
            return self.insertion(table)
        if kind == "delete":
            return f"DELETE FROM {table.name} WHERE {where}"
        return f"UPDATE {table.name} SET {column} = {self.value(table, column, True)} WHERE {where}"

    def transaction(self, is_wide: bool = False) -> str:
        if self.random.random() < 0.1:
            return "VACUUM"
        statements = [self.statement(is_wide) for _ in range(self.random.choice([1, 1, 2, 4]))]
        return "; ".join(["BEGIN", *statements, "COMMIT"])

    def attempt(self, db: sqlite3.Connection, sql: str) -> tuple[sqlite3.Connection, Difference | None]:
        """Runs `sql` on a copy of `db`. The difference is None if it fails."""
        copy = sqlite3.connect(":memory:", isolation_level=None)
        db.backup(copy)
        copy.execute("PRAGMA foreign_keys = ON")
        try:
            copy.executescript(sql)
        except sqlite3.Error:
            return db, None
        return copy, difference(self.state(db), self.state(copy))

    def add_earlier(self, sql: str) -> None:
        self.actual, changes = self.attempt(self.actual, sql)
        if changes is not None:
            self.clean.executescript(sql)
            self.earlier.append(sql)

    def replaces_keyless_row(self, changes: Difference) -> bool:
        """Whether a new row may get the rowid of a deleted one, which nobody can tell from an update."""
        keyless = ["audit", *(table.name for table in self.tables if table.kind == "keyless")]
        deeds = {(name, new is None) for (name, _), (old, new) in changes.items() if not (old and new)}
        return any({(name, True), (name, False)} <= deeds for name in keyless)

    def make_mistake(self) -> None:
        parents = {table.parent.name for table in self.tables if table.parent}
        indexed = {
            f"t{name[1]}"
            for (name,) in self.clean.execute("SELECT name FROM sqlite_master WHERE name GLOB 'f?'")
        }
        droppable = sorted({table.name for table in self.tables} - parents - indexed)
        while True:
            self.mistake = [self.transaction(is_wide=True) for _ in range(self.random.choice([1, 1, 1, 3]))]
            roll = self.random.random()
            if roll < 0.12 and droppable:
                self.mistake[-1] = f"DROP TABLE {self.random.choice(droppable)}"
            elif roll < 0.2:
                self.mistake[-1] = f"DELETE FROM audit WHERE rowid % {self.random.randint(1, 3)} = 0"
            db, changes = self.attempt(self.actual, "; ".join(self.mistake))
            if changes and not self.replaces_keyless_row(changes):
                self.actual, self.changes, self.is_mistaken = db, changes, True
                return

    def conflict_of(self, changes: Difference) -> str | None:
        """Applies the manual's rules for conflicts to a later transaction."""
        for (name, key), (old, new) in changes.items():
            if name == "audit":
                if new and any(at[0] == name and rows == (new, None) for at, rows in self.changes.items()):
                    return "equal row"
                continue
            before, after = self.changes.get((name, key), (None, None))
            if before and not after:
                return "key"
            if before and after and not new:
                return "deleted"
            if (
                before
                and after
                and old
                and new
                and changed_columns(before, after) & changed_columns(old, new)
            ):
                return "value"
            if after and not before and old and new:
                return "changed"
        return None

    def final_conflict(self, db: sqlite3.Connection) -> str | None:
        """Finds the conflicts that depend only on the last state."""
        state = self.state(db)
        reverted = {name: dict(rows) for name, rows in state.items()}
        for (name, key), (before, after) in self.changes.items():
            rows = reverted.setdefault(name, {})
            if before and after:
                rows[key] = rows.get(key, {}) | {
                    column: before[column] for column in changed_columns(before, after)
                }
            elif before:
                rows[key] = before
            else:
                rows.pop(key, None)
        for table in self.tables:
            rows = reverted.get(table.name, {})
            values = [row["u"] for row in rows.values() if row["u"] is not None]
            if table.has_unique and len(set(values)) < len(values):
                return "unique"
            keys = {row["k"] for row in reverted[table.parent.name].values()} if table.parent else set()
            if any(row["p"] is not None and row["p"] not in keys for row in rows.values()):
                return "reference"
        return None

    def is_matched_by_content(self, changes: Difference) -> bool:
        """Whether a keyless row is changed that the undo can only delete and insert as a whole."""
        changes_schema = any(not sql.startswith(("BEGIN", "DELETE")) for sql in self.mistake)
        keyless = {table.name for table in self.tables if table.kind == "keyless"}
        return changes_schema and any(at[0] in keyless and at in self.changes for at in changes)

    def add_later_transactions(self) -> None:
        wants_conflict = self.random.random() < 0.4
        for _ in range(self.random.choice([0, 5, 15, 40 if wants_conflict else 15])):
            sql = self.transaction()
            if self.random.random() < 0.04 and not self.conflict:
                sql = f"ALTER TABLE {self.random.choice(self.tables).name} ADD COLUMN c{len(self.later)} DEFAULT 5"
            actual, changes = self.attempt(self.actual, sql)
            if changes is None or self.replaces_keyless_row(changes) or self.is_matched_by_content(changes):
                continue
            if self.conflict:
                self.actual = actual
                self.later.append(sql)
                continue
            clean, expected = self.attempt(self.clean, sql)
            lasting = self.conflict_of(changes)
            self.conflict = lasting or self.final_conflict(actual)
            if self.conflict and not wants_conflict:
                self.conflict = None
            elif self.conflict or (expected is not None and effect(changes) == effect(expected)):
                self.actual, self.clean = actual, clean
                self.later.append(sql)
            # A further transaction could resolve a conflict of the last state.
            if self.conflict and not lasting:
                return
