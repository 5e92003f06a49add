"""Random histories of an application that keeps notes, with the schemas that make an undo hard.

The notes may have implicit rowids that another table refers to, generated columns, and a search index. The index
may leave out hidden notes, hold prepared texts, and be maintained by triggers or by the application. A history has
up to three mistakes, which may also change keys.

The oracle is plain SQLite: `oracles[n]` runs the history with only its first n mistakes. An undo may always be
refused, but if it succeeds, the content must be that of an oracle. A note is identified by its column `uid`,
whatever becomes of its key and its rowid. A transaction is left out of the history unless it does the same to the
same notes in all oracles, because no undo can know what it would have done otherwise.
"""

import random
import sqlite3
from collections import Counter

WORDS = ["ash", "birch", "cedar", "elm", "fir"]
KEYS = {"id": "k INTEGER PRIMARY KEY", "text": "k TEXT PRIMARY KEY", "none": "k TEXT UNIQUE"}
SEARCHES = {"own": "", "external": ", content = note", "contentless": ", content = ''"}
COLUMNS = ["k", "folder", "hidden", "title", "body", "net"]
MARKS = "SELECT mark.id, uid FROM mark LEFT JOIN note ON note.rowid = mark.target"


def has_search(db: sqlite3.Connection) -> bool:
    return bool(db.execute("SELECT 1 FROM sqlite_master WHERE name = 'search'").fetchone())


def content(db: sqlite3.Connection) -> dict[str, object]:
    """The rows, the notes that the marks refer to, and the hits of each search in the order of their rank."""
    queries = {"notes": "SELECT * FROM note ORDER BY uid", "marks": f"{MARKS} ORDER BY 1"}
    queries["check"] = "PRAGMA integrity_check(note)"
    for word in WORDS if has_search(db) else []:
        queries[word] = (
            f"SELECT uid, round(rank, 9) FROM search ('{word}') LEFT JOIN note ON note.rowid = search.rowid"
            " ORDER BY rank, uid"
        )
    return {name: db.execute(query).fetchall() for name, query in queries.items()}


def copy_of(db: sqlite3.Connection) -> sqlite3.Connection:
    copy = sqlite3.connect(":memory:", isolation_level=None)
    db.backup(copy)
    return copy


class Application:
    """One schema and its history."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.key = self.random.choice(list(KEYS))
        self.search = self.random.choice([None, "own", "external", "external", "contentless"])
        self.has_triggers = self.chance(0.7)
        self.is_filtered = self.chance(0.6)
        self.is_prepared = self.chance(0.5)
        self.has_marks = self.key != "id" and self.chance(0.6)
        self.last_uid = 0
        self.oracles = [sqlite3.connect(":memory:", isolation_level=None)]
        # Each transaction, and whether it is a mistake.
        self.transactions: list[tuple[str, bool]] = []
        self.add("; ".join(self.schema()))
        self.add("; ".join(self.insertion() for _ in range(self.random.choice([4, 8, 20]))))
        self.add_work(self.random.randint(0, 6))
        for _ in range(self.random.choice([1, 1, 2, 3])):
            self.add_mistake()
            self.add_work(self.random.choice([0, 1, 3, 8]))

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def schema(self) -> list[str]:
        choose = self.random.choice
        gross = f"gross AS (net * 2 + folder) {choose(['STORED', 'VIRTUAL'])}"
        schema = [
            f"CREATE TABLE note (uid, {KEYS[self.key]}, folder, hidden, title, body, net, {gross})",
            f"CREATE INDEX listing ON note {choose(['(folder)', '(gross)', '(upper(title)) WHERE NOT hidden'])}",
            "CREATE TABLE mark (id INTEGER PRIMARY KEY, target)",
        ]
        if self.search:
            schema.append(f"CREATE VIRTUAL TABLE search USING fts5 (title, body{SEARCHES[self.search]})")
            schema.append("INSERT INTO search (search, rank) VALUES ('rank', 'bm25(5, 1)')")
        if self.search and self.has_triggers:
            add, remove = self.indexing("new"), self.unindexing("old")
            update = choose(["UPDATE", "UPDATE OF k, hidden, title, body"])
            for event, body in ("INSERT", add), ("DELETE", remove), (update, f"{remove}; {add}"):
                schema.append(f"CREATE TRIGGER on_{event[:6]} AFTER {event} ON note BEGIN {body}; END")
        return schema

    def indexed_values(self, row: str, where: str | None) -> str:
        """The end of a query for what the index holds of `row`: of a trigger's row, or of the notes `where`."""
        body = f"replace({row}.body, '0', ' ')" if self.is_prepared else f"{row}.body"
        shown = f"NOT {row}.hidden" if self.is_filtered else "1"
        source = f"FROM note WHERE ({where}) AND" if where else "WHERE"
        return f"{row}.rowid, {row}.title, {body} {source} {shown}"

    def indexing(self, row: str, where: str | None = None) -> str:
        return f"INSERT INTO search (rowid, title, body) SELECT {self.indexed_values(row, where)}"

    def unindexing(self, row: str, where: str | None = None) -> str:
        if self.search == "own":
            rowids = f"SELECT rowid FROM note WHERE {where}" if where else f"{row}.rowid"
            return f"DELETE FROM search WHERE rowid IN ({rowids})"
        values = self.indexed_values(row, where)
        return f"INSERT INTO search (search, rowid, title, body) SELECT 'delete', {values}"

    def with_indexing(self, sql: str, where: str) -> str:
        """Adds what an application without triggers does for the notes that `sql` changes."""
        if not self.search or self.has_triggers:
            return sql
        return f"{self.unindexing('note', where)}; {sql}; {self.indexing('note', where)}"

    def value(self, column: str) -> str:
        choose = self.random.choice
        if column == "k":
            self.last_uid += 1
            return str(self.last_uid)
        if column in ("title", "body"):
            words = self.random.choices(WORDS, k=self.random.randint(1, 4))
            return "'" + "".join(word + choose("  0") for word in words) + "'"
        return str(choose([0, 0, 1]) if column == "hidden" else self.random.randint(1, 4))

    def insertion(self) -> str:
        values = ", ".join(map(self.value, COLUMNS))
        sql = f"INSERT INTO note ({', '.join(COLUMNS)}, uid) VALUES ({values}, {self.last_uid})"
        sql = self.with_indexing(sql, f"uid = {self.last_uid}")
        if self.has_marks and self.chance(0.6):
            sql += f"; INSERT INTO mark SELECT uid + 1000, rowid FROM note WHERE uid = {self.last_uid}"
        return sql

    def deletion(self, where: str) -> str:
        marks = f"DELETE FROM mark WHERE target IN (SELECT rowid FROM note WHERE {where})"
        return f"{marks}; " + self.with_indexing(f"DELETE FROM note WHERE {where}", where)

    def update(self, assignment: str, where: str) -> str:
        return self.with_indexing(f"UPDATE note SET {assignment} WHERE {where}", where)

    def some_uid(self) -> int:
        uids = self.oracles[-1].execute("SELECT uid FROM note ORDER BY uid").fetchall()
        return int(self.random.choice(uids or [(0,)])[0])

    def work(self) -> str:
        where, column = f"uid = {self.some_uid()}", self.random.choice(COLUMNS)
        roll = self.random.random()
        if roll < 0.3:
            return self.insertion()
        if roll < 0.45:
            return self.deletion(where)
        if roll < 0.5 and self.search:
            return "INSERT INTO search (search) VALUES ('optimize')"
        return self.update(f"{column} = {self.value(column)}", where)

    def mistake(self) -> str:
        choose, uid = self.random.choice, self.some_uid()
        where, column = choose([f"uid = {uid}", f"uid >= {uid}", "uid % 3 = 0", "1"]), choose(COLUMNS[1:])
        replaced = ", ".join(self.value(name) if name == column else name for name in COLUMNS)
        replacement = f"REPLACE INTO note ({', '.join(COLUMNS)}, uid) SELECT {replaced}, uid FROM note"
        return choose(
            [
                self.deletion(where),
                self.deletion(f"uid >= {uid}"),
                self.insertion(),
                self.update("hidden = 1", where),
                self.update(f"{column} = {self.value(column)}", where),
                self.update(choose(["k = k + 500", "k = k - 1"]), where),
                # An operator's own statement, which knows nothing of the application's index.
                f"UPDATE note SET {column} = {self.value(column)} WHERE {where}",
                f"{replacement} WHERE {where}",
            ]
        )

    def facts(self, db: sqlite3.Connection) -> Counter[tuple[object, ...]]:
        """Everything that the application writes itself. Each fact begins with the `uid` of its note."""
        found: Counter[tuple[object, ...]] = Counter()
        for uid, *values in db.execute(f"SELECT uid, {', '.join(COLUMNS)} FROM note"):
            found.update((uid, column, value) for column, value in zip(COLUMNS, values, strict=True))
        found.update((uid, "mark", mark) for mark, uid in db.execute(MARKS))
        if has_search(db) and not self.has_triggers:
            db.execute(
                "CREATE VIRTUAL TABLE IF NOT EXISTS temp.words USING fts5vocab (main, search, instance)"
            )
            entries = "SELECT uid, col, term, offset FROM words LEFT JOIN note ON note.rowid = doc"
            found.update(db.execute(entries))
        return found

    def effect(self, old: sqlite3.Connection, new: sqlite3.Connection) -> set[tuple[object, ...]]:
        """What a transaction has written, apart from the values that it has replaced."""
        before, after = self.facts(old), self.facts(new)
        deleted = {fact[0] for fact in before} - {fact[0] for fact in after}
        removed = (fact for fact in before - after if fact[0] not in deleted and len(fact) == 4)
        return {
            *(after - before),
            *((uid, "deleted") for uid in deleted),
            *((*fact, "removed") for fact in removed),
        }

    def add(self, sql: str) -> None:
        """Adds a transaction to the history, if it has the same effect in all oracles."""
        results = [copy_of(db) for db in self.oracles]
        try:
            for db in results:
                db.executescript(f"BEGIN; {sql}; COMMIT")
                content(db)
        except sqlite3.Error:
            return
        if len(results) > 1:
            actual = self.effect(self.oracles[-1], results[-1])
            for old, new in zip(self.oracles, results, strict=True):
                # A note that only a mistake has created may be changed in any way.
                uids = {None, *(uid for db in (old, new) for (uid,) in db.execute("SELECT uid FROM note"))}
                if self.effect(old, new) != {deed for deed in actual if deed[0] in uids}:
                    return
        self.oracles = results
        self.transactions.append((f"BEGIN; {sql}; COMMIT", False))

    def add_work(self, count: int) -> None:
        for _ in range(count):
            self.add(self.work())

    def add_mistake(self) -> None:
        while True:
            sql, db = f"BEGIN; {self.mistake()}; COMMIT", copy_of(self.oracles[-1])
            try:
                db.executescript(sql)
                if content(db)["notes"] != content(self.oracles[-1])["notes"]:
                    break
            except sqlite3.Error:
                continue
        self.oracles.append(db)
        self.transactions.append((sql, True))
