"""How long writers wait while a large SQLite file is loaded into their cluster, and while a copy of it is made.

    large_copies.py DIRECTORY PROGRAM MEGABYTES

Three nodes have two databases. Clients write to both all the time, with short pauses. Meanwhile `dqlite load`
adds the file to the first database, and `dqlite backup` copies that database. The copy must have every row of the
file, and what the clients have written up to one transaction.

Prints a table.
"""

import os
import sqlite3
import subprocess
import sys
import threading
import time

from cluster import BUSY, OURS, Cluster, Refused, Session, Work

CLIENTS = 4
PAUSE_S = 0.01
QUIET_S = 20


class Writer:
    """Client that inserts rows all the time, and notes when each write began and how long it took."""

    def __init__(self, cluster, database):
        self.session = Session(cluster, timeout_s=60, database=database)
        self.writes = []
        self.is_over = threading.Event()
        self.work = Work(self.write)

    def write(self):
        while not self.is_over.wait(PAUSE_S):
            begun = time.monotonic()
            while not self.is_done():
                pass
            self.writes.append((begun, time.monotonic() - begun))

    def is_done(self):
        try:
            self.session.call(lambda client: client.exec("INSERT INTO written VALUES (random())"))
            return True
        except Refused as error:
            if error.code != BUSY:
                raise
            return False


class Measurement:
    """Clients of both databases, and how long they waited at which time."""

    def __init__(self, cluster):
        self.writers = {}
        for database in ["loaded", "other"]:
            cluster.exec("CREATE TABLE written (value INTEGER)", database=database)
            self.writers[database] = [Writer(cluster, database) for _ in range(CLIENTS)]
        print(f"{'writes of ' + str(CLIENTS) + ' clients':42} per second   median     99 %  longest", flush=True)

    def during(self, name, work):
        """Does something, and prints how long the writes took meanwhile."""
        begun = time.monotonic()
        work()
        ended = time.monotonic()
        for database, writers in self.writers.items():
            writes = [write for writer in writers for write in list(writer.writes)]
            waits_ms = sorted(1000 * wait for at, wait in writes if at + wait > begun and at < ended)
            median, slow, longest = (waits_ms[int(part * (len(waits_ms) - 1))] for part in (0.5, 0.99, 1))
            what = f"{name}, {ended - begun:.0f} s, database {database}"
            print(f"{what:42} {len(waits_ms) / (ended - begun):10.0f} {median:5.0f} ms {slow:5.0f} ms {longest:5.0f} ms",
                  flush=True)

    def acknowledged(self, database):
        return sum(len(writer.writes) for writer in self.writers[database])

    def end(self):
        for writer in sum(self.writers.values(), []):
            writer.is_over.set()
            writer.work.finish()


def make_file(path, megabytes):
    database = sqlite3.connect(path)
    database.execute("PRAGMA journal_mode = OFF")
    database.execute("CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT NOT NULL, content BLOB)")
    database.execute("CREATE INDEX item_name ON item (name)")
    numbers = f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {megabytes * 1000})"
    database.execute(f"{numbers} INSERT INTO item SELECT i, hex(randomblob(8)), randomblob(900) FROM n")
    database.commit()
    database.close()


def compare(cluster, copy, file, acknowledged):
    """Checks that a copy has the state of the database after one of its transactions."""
    database = sqlite3.connect(copy)
    database.execute("ATTACH ? AS source", (file,))
    items = [database.execute(f"SELECT * FROM {schema}.item ORDER BY id") for schema in ("main", "source")]
    assert all(copied == item for copied, item in zip(*items, strict=True)), "the copy has other rows than the file"
    written = database.execute("SELECT rowid, value FROM written ORDER BY rowid").fetchall()
    assert len(written) >= acknowledged, f"{acknowledged} writes were committed before, the copy has {len(written)}"
    assert written == cluster.query(f"SELECT rowid, value FROM written ORDER BY rowid LIMIT {len(written)}", "loaded")
    database.close()


def main(directory, program, megabytes):
    file, copy = os.path.join(directory, "large.db"), os.path.join(directory, "copy.db")
    make_file(file, int(megabytes))
    # No node is lost here, so a busy machine must not cause an election.
    with Cluster(directory, latency_ms=500).form([OURS] * 3) as cluster:
        servers = ",".join(member.address for member in cluster.members)
        run = lambda command, file: subprocess.run([program, command, "-s", servers, "loaded", file], check=True)
        measurement = Measurement(cluster)
        measurement.during("nothing else", lambda: time.sleep(QUIET_S))
        measurement.during("load", lambda: run("load", file))
        measurement.during("nothing else", lambda: time.sleep(QUIET_S))
        acknowledged = measurement.acknowledged("loaded")
        measurement.during("backup", lambda: run("backup", copy))
        measurement.end()
        compare(cluster, copy, file, acknowledged)


if __name__ == "__main__":
    main(*sys.argv[1:])
