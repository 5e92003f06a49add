"""An application of a deployment, which gives out numbers and stores each in the table `numbers`.

    application.py JOURNAL NAME sqlite FILE [locked] [exclusive]
    application.py JOURNAL NAME client|batch SERVERS DATABASE CERTIFICATE KEY

It reads the last number at its start, and then counts in memory. Like most programs it survives an error.
Under the lock it is the only writer, so it has no busy timeout. It works only while the file "traffic" exists
beside its journal, which gets a line for each event: author, event, number, error code and text.
"""

import ctypes
import itertools
import os
import sqlite3
import sys
import time

PAUSE_S = 0.4
# Time for which a transaction of SQLite stays open, so that faults can meet it.
INSIDE_S = 0.1
FOREVER_S = 3600
LEADERSHIP_LOST, CLIENT_UNKNOWN = 10506, 103


class Failure(Exception):
    """Has the code and the text. The code LEADERSHIP_LOST stands for each unknown outcome."""


class SqliteProgram:
    def __init__(self, file, *modes):
        self.file, self.modes = file, modes
        self.db = self.connect()

    def connect(self):
        timeout_s = 0 if "locked" in self.modes else FOREVER_S
        db = sqlite3.connect(self.file, timeout=timeout_s, isolation_level=None)
        if "exclusive" in self.modes:
            db.execute("PRAGMA locking_mode = EXCLUSIVE")
        return db

    def last_number(self):
        return self.db.execute("SELECT coalesce(max(number), 0) FROM numbers").fetchone()[0]

    def store(self, insert, when_inside):
        try:
            self.db = self.db or self.connect()
            self.db.execute("BEGIN IMMEDIATE")
            self.db.execute(insert)
            when_inside()
            time.sleep(INSIDE_S)
            self.db.execute("COMMIT")
        except sqlite3.Error as error:
            if "locked" in self.modes:
                self.db.rollback()
            else:
                self.db = None
            raise Failure(error.sqlite_errorcode, error) from error


class NativeClient:
    def __init__(self, *arguments):
        self.c = ctypes.CDLL(os.environ["OUR_LIBRARY_PATH"] + "/libdqlite.so.0")
        self.c.dqlite_client_errmsg.restype = ctypes.c_char_p
        self.handle = ctypes.c_void_p()
        assert self.c.dqlite_client_open_tls(*map(str.encode, arguments), ctypes.byref(self.handle)) == 0
        self.c.dqlite_client_set_timeout(self.handle, FOREVER_S * 1000)

    def last_number(self):
        return 0

    def store(self, insert, _):
        if result := self.c.dqlite_client_exec(self.handle, insert.encode()):
            code = LEADERSHIP_LOST if result == CLIENT_UNKNOWN else self.c.dqlite_client_errcode(self.handle)
            raise Failure(code, self.c.dqlite_client_errmsg(self.handle).decode())


class BatchClient:
    """Sends each transaction as one request, as a driver of others would: it learns no lost outcomes."""

    def __init__(self, servers, database, certificate, key):
        from cluster import tls_context

        self.addresses, self.database = itertools.cycle(servers.split(",")), database
        self.tls, self.client = tls_context(certificate, key), None

    def last_number(self):
        return 0

    def store(self, insert, _):
        import one_request

        from cluster import NOT_LEADER, Client, Refused

        code = NOT_LEADER
        try:
            if not self.client:
                self.client = Client(next(self.addresses), 5, self.tls)
                self.client.open(self.database)
            code = LEADERSHIP_LOST
            any_changes = one_request.ANY_CHANGES
            one_request.run(
                self.client, [("BEGIN IMMEDIATE", any_changes), (insert, 1), ("COMMIT", any_changes)]
            )
        except (OSError, Refused) as error:
            self.client = None
            raise Failure(error.code if isinstance(error, Refused) else code, error) from error


def main(path, name, way, *arguments):
    author = f"{name}-{os.getpid()}"
    journal = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    def note(event, number, code=0, text=""):
        os.write(journal, f"{author} {event} {number} {code} {text}\n".encode())

    try:
        application = {"sqlite": SqliteProgram, "client": NativeClient, "batch": BatchClient}[way](*arguments)
        number = application.last_number()
    except sqlite3.Error as error:
        note("failed", 0, error.sqlite_errorcode, error)
        sys.exit(1)
    note("started", number)
    while True:
        if os.path.exists(os.path.join(os.path.dirname(path), "traffic")):
            number += 1
            try:
                insert = f"INSERT INTO numbers VALUES ({number}, '{author}')"
                application.store(insert, lambda number=number: note("inside", number))
                note("stored", number)
            except Failure as failure:
                note("failed", number, *failure.args)
        time.sleep(PAUSE_S)


if __name__ == "__main__":
    main(*sys.argv[1:])
