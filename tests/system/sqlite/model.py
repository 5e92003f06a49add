"""model.py SEED STEPS NAME [shrink]: gives random SQL to connections of a WAL file and of a cluster, and compares.

It uses the program DRIVER if that is set, or APSW if that is installed, or the module sqlite3. They reach the
cluster through the mount MOUNTED, or else through the extension. BUSY_TIMEOUT_MS is their busy timeout.
With "shrink" it also makes the database smaller, which old C servers cannot follow.
"""

import importlib.util
import itertools
import os
import random
import subprocess
import sys

from link_files import link, mounted, on_the_wire

MOUNTED = mounted()

if "DRIVER" in os.environ:
    from driver_connection import Connection as connect
    from driver_connection import Error
elif importlib.util.find_spec("apsw") is None:
    import sqlite3

    Error, serialize = sqlite3.Error, sqlite3.Connection.serialize

    def connect(path):
        return sqlite3.connect(path, timeout=0, isolation_level=None)
else:
    import apsw

    Error, connect = apsw.Error, apsw.Connection
    if not MOUNTED:
        loader = connect("")
        loader.enable_load_extension(True)
        loader.load_extension(os.environ["VFS"])
        loader.close()

    def serialize(db):
        return db.serialize("main")


CONNECTIONS = 3
BUSY, BUSY_SNAPSHOT = 5, 517
SUMMARY = "SELECT count(*), total(k), total(length(v)), total(unicode(v)) FROM {}"


def statement(choose, may_shrink):
    table, key, size = choose.choice("ab"), choose.randrange(300), choose.choice([10, 500, 3000, 20000])
    text = f"printf('%.*c', {size}, char({choose.randrange(65, 91)}))"
    rows = (
        f"WITH RECURSIVE n(k) AS (SELECT {key} UNION ALL SELECT k + 1 FROM n LIMIT {choose.randrange(1, 30)})"
    )
    weighted = {
        f"{rows} INSERT OR REPLACE INTO {table} SELECT k, {text} FROM n": 12,
        # Fails in the middle if a key exists.
        f"{rows} INSERT INTO {table} SELECT k, {text} FROM n": 4,
        f"UPDATE {table} SET v = {text} WHERE k % 11 = {key % 11}": 6,
        f"DELETE FROM {table} WHERE k BETWEEN {key} AND {key + 90}": 6,
        SUMMARY.format(table): 10,
        f"CREATE INDEX {table}_start ON {table}(substr(v, 1, 200))": 1,
        f"DROP INDEX {table}_start": 1,
        choose.choice(["BEGIN", "BEGIN IMMEDIATE"]): 3,
        "COMMIT": 10,
        "ROLLBACK": 2,
        "SAVEPOINT s": 3,
        "ROLLBACK TO s": 5,
        "RELEASE s": 3,
        f"PRAGMA cache_size = {choose.choice([2, 20, 2000])}": 2,
        f"PRAGMA user_version = {key}": 1,
        "SELECT * FROM pragma_page_count, pragma_freelist_count, pragma_user_version": 2,
    }
    if may_shrink:
        weighted |= {
            "VACUUM": 2,
            f"PRAGMA auto_vacuum = {key % 3}": 2,
            f"PRAGMA incremental_vacuum({key})": 2,
        }
    return choose.choices(list(weighted), list(weighted.values()))[0]


def outcome(call):
    try:
        return call()
    except Error as error:
        code = getattr(error, "sqlite_errorcode", None) or error.extendedresult
        # A mount cannot choose the extended code.
        return code & 0xFF if MOUNTED else code


class Side:
    """The connections to one database, each with a cursor that may stay open across commits."""

    def __init__(self, path):
        self.path = path
        self.connections = [connect(path) for _ in range(CONNECTIONS)]
        for number in range(CONNECTIONS):
            self.execute(number, f"PRAGMA busy_timeout = {os.environ.get('BUSY_TIMEOUT_MS', '0')}")
        self.cursors = [db.cursor() for db in self.connections]
        for sql in "PRAGMA journal_mode=WAL", *(f"CREATE TABLE {t}(k INTEGER PRIMARY KEY, v)" for t in "ab"):
            self.execute(0, sql)

    def disable_checkpoints(self):
        """Makes a local file return SQLITE_BUSY_SNAPSHOT only if another connection has committed.

        After a checkpoint, the next writer restarts the WAL, even if that writer then rolls back. SQLite
        takes the restart for a commit, and refuses the writes of all transactions that were already reading.
        The moment of a checkpoint depends on the length of the file's WAL, which a cluster does not imitate.
        """
        for number in range(CONNECTIONS):
            assert self.execute(number, "PRAGMA wal_autocheckpoint = 0") == [(0,)]

    def execute(self, number, sql):
        return outcome(lambda: list(self.connections[number].execute(sql)))

    def advance(self, number, step):
        if step == "open":
            return outcome(lambda: self.cursors[number].execute("SELECT k, length(v) FROM a").fetchone())
        if step == "next":
            return outcome(self.cursors[number].fetchone)
        self.cursors[number].close()
        self.cursors[number] = self.connections[number].cursor()
        return None

    def image(self):
        if not MOUNTED:
            return serialize(self.connections[0])
        self.execute(0, "PRAGMA wal_checkpoint(TRUNCATE)")
        return subprocess.run(["cat", self.path], stdout=subprocess.PIPE, check=True).stdout


def main(seed, steps, name, may_shrink):
    choose = random.Random(seed)
    sides, number, failures = [Side(f"{name}.local"), Side(link(name=name, more="&cache_size=400kB"))], 0, 0
    sides[0].disable_checkpoints()
    for step in range(steps):
        if choose.random() < 0.1:
            # Most transactions end before another connection goes on, so that most writes are not refused.
            if choose.random() < 0.8:
                expected, found = ((s.advance(number, "close"), s.execute(number, "COMMIT")) for s in sides)
                assert found == expected, f"step {step}, connection {number}: COMMIT"
            number = choose.randrange(CONNECTIONS)
        if choose.random() < 0.12:
            action = choose.choice(["open", "next", "next", "close"])
            expected, found = (side.advance(number, action) for side in sides)
        else:
            action = statement(choose, may_shrink)
            expected, found = (side.execute(number, action) for side in sides)
            if (expected, found) == (BUSY, BUSY_SNAPSHOT):
                # A file reports an outdated state only when no other connection writes.
                for side, other in itertools.product(sides, set(range(CONNECTIONS)) - {number}):
                    side.execute(other, "ROLLBACK")
                expected = sides[0].execute(number, action)
        assert found == expected, (
            f"step {step}, connection {number}: {action}: {found}, and a file gives {expected}"
        )
        failures += expected in (BUSY, BUSY_SNAPSHOT)
    assert failures < steps / 2, "too few steps have done something"
    for side in sides:
        for number in range(CONNECTIONS):
            side.advance(number, "close")
            side.execute(number, "ROLLBACK")
    for sql in "PRAGMA integrity_check", "SELECT * FROM a", "SELECT * FROM b":
        assert sides[0].execute(0, sql) == sides[1].execute(0, sql), sql
    assert on_the_wire(name, "PRAGMA integrity_check") == "ok"
    images = [side.image() for side in sides]
    assert images[0][100:] == images[1][100:], "the pages differ from those of the file"
    print("SQLite", sides[1].execute(0, "SELECT sqlite_version()")[0][0])


main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3], "shrink" in sys.argv[4:])
