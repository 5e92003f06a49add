"""failing.py SEED ADDRESS WAY: fails each request of a transaction in turn, with each failure of a cluster.

The node is at SERVERS, and tells its clients ADDRESS, where the proxy is. The program reacts to an error in
each ordinary way. The database must then equal a plain file with the statements that were reported as
committed. ctypes is the driver, because it can repeat a step.

WAY is "extension" or "mount". For mounts, it must run in a mount namespace of its own.
"""

import ctypes
import dataclasses
import itertools
import os
import random
import sqlite3
import sys
from collections import Counter

from failing_proxy import Fault, Proxy
from linked import SERVERS

from cluster import Client, wait_for
from mounts import UNKNOWN_COMMIT, Mount

ROW, DONE, BUSY, UNKNOWN = 100, 101, 5, 10506
PATIENCE_S = 120
ROWS = 12
SCHEMA = f"""
    CREATE TABLE t (id INTEGER PRIMARY KEY, n, pad); CREATE TABLE other (a);
    CREATE VIRTUAL TABLE words USING fts5(word);
    CREATE TABLE people (name, town); CREATE INDEX by_name ON people (name); CREATE INDEX by_town ON people (town);
    WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c WHERE i < {ROWS})
    INSERT INTO t SELECT i, 0, zeroblob(1300) FROM c"""
CONTENT = """SELECT (SELECT group_concat(n) FROM t), (SELECT count(*) FROM other),
    (SELECT coalesce(group_concat(name || town), '') FROM people)"""
# Statements that only read, with their right rows.
READS = {
    "SELECT id FROM t": [str(number) for number in range(1, ROWS + 1)],
    "PRAGMA integrity_check": ["ok"],
    # SQLite ignores the errors of the queries with which it connects to virtual tables here.
    "PRAGMA table_list(words)": ["main"],
}
# Busy, no memory, read-only, I/O, refused pages, full, no right, an old version, forgotten, not the leader.
REFUSALS = [5, 7, 8, 10, 11, 13, 23, 517, 1010, 10250]
FAULTS = [
    *(Fault(code) for code in REFUSALS),
    *(Fault(code, has_other_writer=True) for code in (517, 10250)),
    *(
        Fault(code, is_executed, has_other_writer)
        for code, is_executed, has_other_writer in itertools.product(
            [None, UNKNOWN], [False, True], [False, True]
        )
    ),
    *(Fault(is_executed=is_executed, lasts=True) for is_executed in (False, True)),
]
REACTIONS = ["repeat the step", "repeat the statement", "skip", "roll back"]

library = ctypes.CDLL("libsqlite3.so.0")
library.sqlite3_column_text.restype = ctypes.c_char_p


class Program:
    """One connection, and what it has been told about its writes."""

    def __init__(self, reaction, timeout):
        self.reaction = reaction
        self.db = ctypes.c_void_p()
        self.pending = []
        self.committed = []
        self.unknown = []
        self.codes = []
        # Whether SQLite has rolled writes back without an error.
        self.is_misled = False
        uri = f"file:failing?vfs=dqlite&servers={address}&cache_size=0&lease=0&timeout={timeout}"
        self.mount = mounts.get(timeout)
        if self.mount:
            uri = f"file:{self.mount.db}/failing"
            self.log_size = self.mount.log_size()
        assert library.sqlite3_open_v2(uri.encode(), ctypes.byref(self.db), 0x46, None) == 0
        library.sqlite3_extended_result_codes(self.db, 1)

    def is_in_transaction(self):
        return not library.sqlite3_get_autocommit(self.db)

    def run(self, statements):
        for sql in statements:
            if self.execute(sql) or self.reaction == "skip":
                continue
            # That includes COMMIT.
            if self.reaction == "repeat the statement":
                self.execute(sql)
            elif self.reaction == "roll back":
                self.execute("ROLLBACK")
                break
        assert library.sqlite3_close(self.db) == 0

    def execute(self, sql):
        """Returns whether the statement has succeeded."""
        statement = ctypes.c_void_p()
        was_in_transaction = self.is_in_transaction()
        if code := library.sqlite3_prepare_v2(self.db, sql.encode(), -1, ctypes.byref(statement), None):
            self.note_error(sql, code, was_in_transaction)
            return False
        rows = []
        retries = 2 if self.reaction == "repeat the step" else 0
        while (code := library.sqlite3_step(statement)) != DONE:
            if code == ROW:
                rows.append(library.sqlite3_column_text(statement, 0).decode())
                assert rows == READS[sql][: len(rows)] or self.may_hide_failure(sql), f"{sql} returns {rows}"
                continue
            self.note_error(sql, code, was_in_transaction)
            was_in_transaction = self.is_in_transaction()
            # After any other error, SQLite begins the statement again.
            if code & 0xFF != BUSY:
                rows = []
            if (retries := retries - 1) < 0:
                break
        library.sqlite3_finalize(statement)
        if code == DONE and self.may_hide_failure(sql):
            if self.pending and not self.is_in_transaction():
                self.pending = []
                self.is_misled = True
        elif code == DONE:
            assert self.is_in_transaction() or not was_in_transaction or sql in ("COMMIT", "ROLLBACK"), sql
            assert rows == READS.get(sql, []), f"{sql} returns {rows}"
            self.note_success(sql)
        return code == DONE

    def may_hide_failure(self, sql):
        """The two pragmas go on after a failed read. Only a VFS can prevent that; see docs/mount.md."""
        return self.mount and sql.startswith("PRAGMA") and proxy.countdown < 0

    def note_success(self, sql):
        assert not self.is_misled, f"{sql} succeeds after a rollback that nobody has reported"
        if is_write(sql):
            self.pending.append(sql)
        if not self.is_in_transaction():
            self.committed += [] if sql == "ROLLBACK" else self.pending
            self.pending = []

    def note_error(self, sql, code, was_in_transaction):
        self.codes.append(code)
        self.is_misled = False
        proxy.is_down = False
        assert code & 0xFF not in (11, 26), f"{sql}: the code {code} says that the database is damaged"
        if code & 0xFF == BUSY:
            assert self.is_in_transaction() == was_in_transaction, f"{sql}: {code} has ended the transaction"
        if self.is_unknown(code):
            self.unknown.append([*self.pending, sql] if is_write(sql) else self.pending)
        if not self.is_in_transaction():
            self.pending = []

    def is_unknown(self, code):
        """Whether a failed commit may have happened. With a mount, only its log says so."""
        if not self.mount:
            return code == UNKNOWN
        logged = self.mount.logged(self.log_size)
        self.log_size = self.mount.log_size()
        return UNKNOWN_COMMIT in logged


def is_write(sql):
    return sql.startswith(("UPDATE", "INSERT"))


def write_elsewhere():
    node.exec("INSERT INTO other VALUES (1)")
    oracle.execute("INSERT INTO other VALUES (1)")


def compare(program):
    """Brings the file to the state that the program was told, and compares the database with it."""
    # A write waits for a commit that is still under way, whose program has given up.
    node.exec("DELETE FROM other WHERE 0")
    found = [tuple(row) for row in node.query(CONTENT)]
    for sql in program.committed:
        oracle.execute(sql)
    # The statements commute, so those with an unknown outcome may come last.
    for doubtful in itertools.product(*([[], statements] for statements in program.unknown)):
        oracle.execute("BEGIN")
        for sql in itertools.chain(*doubtful):
            oracle.execute(sql)
        expected = oracle.execute(CONTENT).fetchall()
        oracle.execute("COMMIT" if found == expected else "ROLLBACK")
        if found == expected:
            break
    assert found == expected, f"the cluster has {found}, and a file {expected}"
    assert [tuple(row) for row in node.query("PRAGMA integrity_check")] == [("ok",)]
    if found[0][2]:
        node.exec("DELETE FROM people")
        oracle.execute("DELETE FROM people")


def attempt(statements, position, fault, reaction):
    """Returns the codes that the program has got, or None if it has sent fewer requests."""
    # A program that gives up for lack of time is as right as one that gets the planted failure.
    program = Program(reaction, short_timeout if fault.lasts else PATIENCE_S)
    proxy.plant(position, fault)
    try:
        program.run(statements)
        has_happened = proxy.heal()
        compare(program)
    except AssertionError as error:
        error.add_note(f"request {position}, {fault}, {reaction}, codes {program.codes}, {statements}")
        raise
    return program.codes if has_happened else None


def fail_each_request(statements):
    tried = set()
    for fault in FAULTS:
        for position in itertools.count():
            if (codes := attempt(statements, position, fault, REACTIONS[0])) is None:
                break
            seen.update(codes)
            # Refusals that the program cannot tell apart leave it in the same state.
            state = position, tuple(codes), dataclasses.replace(fault, code=bool(fault.code))
            if codes and state not in tried:
                tried.add(state)
                for reaction in REACTIONS[1:]:
                    seen.update(attempt(statements, position, fault, reaction) or [])


def connect():
    try:
        client = Client(SERVERS, PATIENCE_S)
    except OSError:
        return None
    if client.leader()[1]:
        return client
    return client.socket.close()


def start_mount(timeout):
    options = ["--timeout", timeout, "-p", "cache_size=0", "-p", "lease=0"]
    directory = f"mount-{seed}-{timeout}"
    os.mkdir(directory)
    return Mount(os.environ["DQLITE"], directory, address, *options).start()


seed, address, way = sys.argv[1:]
choose = random.Random(int(seed))
proxy = Proxy(address, SERVERS, write_elsewhere)
node = wait_for("the node to lead", connect)
node.open("failing")
node.exec(SCHEMA)
oracle = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
oracle.executescript(SCHEMA)
# A mount must find the leader in that time when it starts.
short_timeout = "400ms" if way == "mount" else "50ms"
timeouts = [short_timeout, PATIENCE_S] if way == "mount" else []
mounts = {timeout: start_mount(timeout) for timeout in timeouts}
seen = Counter()
writes = ["UPDATE t SET n = n + 1", f"INSERT INTO people VALUES ('Ada', {choose.randrange(1000)})"]
choose.shuffle(writes)
scan, check, listing = READS
fail_each_request(["BEGIN IMMEDIATE", writes[0], listing, writes[1], "COMMIT"])
fail_each_request(["BEGIN", scan, writes[0], check, writes[1], "COMMIT"])
print(dict(seen))
# Conflicts, failed fetches, failed commits, and with the extension an interrupted check have all happened.
assert ({5, 266, 778} if mounts else {9, 266, 517, 778}) <= seen.keys()
