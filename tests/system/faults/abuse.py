"""How long others wait for a quick read and a write while clients abuse a node, and what it keeps afterwards.

    abuse.py DIRECTORY LIBRARY

Prints a table in Markdown. Fails if this library keeps a tenth more memory or descriptors than before. Pages
by which the database has grown are added to the memory before. abuse.sh has the settings.
"""

import contextlib
import os
import sys
import threading
import time

from cluster import OURS, Client, Cluster, Refused, text, word

WATCHED_S = float(os.environ.get("ABUSE_SECONDS", "5"))
# What a wait is given up after, and counted as.
GIVEN_UP_S = 20.0
# Longest wait for the node to return memory and descriptors.
RETURN_S = float(os.environ.get("ABUSE_RETURN_SECONDS", "240"))
ENDLESS = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n"
# 14 levels: some seconds of compilation.
VIEWS = ["CREATE VIEW v0 AS SELECT 1 AS x"] + [
    f"CREATE VIEW v{n} AS SELECT x FROM v{n - 1} WHERE x IN (SELECT x FROM v{n - 1})" for n in range(1, 13)
]


def query(sql):
    return 9, word(0) + text(sql)


def execute(sql):
    return 8, word(0) + text(sql)


# Each client sends one of these again and again. Without the answer being read: the name ends with "unread".
ABUSES = {
    "endless query": query(ENDLESS),
    "endless insert": execute(f"INSERT INTO scratch {ENDLESS}"),
    "views that double": query("SELECT x FROM v12 WHERE 0"),
    "instr on megabytes": query("SELECT instr(hex(zeroblob(200000)), hex(zeroblob(100000)) || '1')"),
    "replace on megabytes": query("SELECT length(replace(hex(zeroblob(200000)), hex(zeroblob(100000)) || '1', ''))"),
    "LIKE on a megabyte": query("SELECT hex(zeroblob(25000)) LIKE '%0%0%0%1'"),
    "drop of a large table": execute(
        "CREATE TABLE IF NOT EXISTS d (x); INSERT INTO d SELECT zeroblob(3000) FROM t, t u LIMIT 5000; DROP TABLE d"
    ),
    "a hundred thousand statements": execute("REPLACE INTO scratch VALUES (1);" * 100_000),
    "large sort": query("SELECT max(y) FROM (SELECT a.x || b.x AS y FROM t a, t b ORDER BY y LIMIT -1 OFFSET 1)"),
    "update returning, unread": query("UPDATE big SET n = n RETURNING x"),
    "large rows, unread": query("SELECT x FROM big"),
    "dump, unread": (15, text("test.db")),
    "open and close": None,
}


def numbers(member):
    """Returns the resident KiB and the descriptors of a node."""
    with open(f"/proc/{member.process.pid}/status") as status:
        resident = next(int(line.split()[1]) for line in status if line.startswith("VmRSS:"))
    return resident, len(os.listdir(f"/proc/{member.process.pid}/fd"))


def database_kib(member):
    with Client(member.address) as client:
        client.open("test.db")
        return client.query("PRAGMA page_count")[0][0] * 4


def is_back(before, after):
    return all(now <= 1.1 * then for then, now in zip(before, after))


class Abuser:
    def __init__(self, address, name, ending):
        self.address, self.name, self.ending = address, name, ending
        self.request = ABUSES[name]
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def run(self):
        while not self.ending.is_set():
            with contextlib.suppress(OSError, Refused), Client(self.address, 1.0) as client:
                client.open("test.db")
                if self.request is not None:
                    self.repeat(client)

    def repeat(self, client):
        while not self.ending.is_set():
            client.send(*self.request)
            while not self.ending.is_set():
                if self.name.endswith("unread"):
                    self.ending.wait(0.1)
                    continue
                with contextlib.suppress(TimeoutError):
                    client.socket.recv(1 << 16)
                    break


def longest_wait(address, ask, ending):
    """In milliseconds. "database is locked" is an answer."""
    longest = 0.0
    client = None
    while not ending.is_set():
        begin = time.monotonic()
        try:
            if client is None:
                client = Client(address, GIVEN_UP_S)
                client.open("test.db")
            ask(client)
        except Refused:
            time.sleep(0.01)
        except OSError:
            client = None
        longest = max(longest, time.monotonic() - begin)
        # Otherwise the log of these writes would be most of the memory that the node keeps.
        time.sleep(0.02)
    return longest * 1000


def measure(cluster, name, clients):
    member = cluster.members[0]
    before, database_before = numbers(member), database_kib(member)
    ending, over = threading.Event(), threading.Event()
    abusers = [Abuser(member.address, name, ending) for _ in range(clients)]
    time.sleep(0.5)
    waits = {}
    asks = {
        "read": lambda client: client.query("SELECT n FROM quick WHERE n = 1"),
        "write": lambda client: client.exec("UPDATE quick SET m = m + 1 WHERE n = 1"),
    }

    def watch(kind):
        waits[kind] = longest_wait(member.address, asks[kind], over)

    watchers = [threading.Thread(target=watch, args=(kind,), daemon=True) for kind in asks]
    [watcher.start() for watcher in watchers]
    over.wait(WATCHED_S)
    over.set()
    [watcher.join(2 * GIVEN_UP_S + 5) for watcher in watchers]
    ending.set()
    [abuser.thread.join(5) for abuser in abusers]
    # The node first completes the requests that it has got.
    after, end, growth = numbers(member), time.monotonic() + RETURN_S, None
    while member.library == OURS and time.monotonic() < end and not is_back(before, after):
        time.sleep(0.5)
        after = numbers(member)
        # The size is asked only once, when the clients are gone, because a node returns memory while it is idle.
        if growth is None and after[1] <= before[1]:
            time.sleep(3)
            growth = database_kib(member) - database_before
            before = (before[0] + growth, before[1])
    return waits.get("read", 2e3 * GIVEN_UP_S), waits.get("write", 2e3 * GIVEN_UP_S), before, after


def prepare(cluster):
    with Client(cluster.members[0].address) as client:
        client.open("test.db")
        client.exec("CREATE TABLE quick (n INTEGER PRIMARY KEY, m); INSERT INTO quick VALUES (1, 0)")
        client.exec("CREATE TABLE scratch (n INTEGER PRIMARY KEY); CREATE TABLE t (x); CREATE TABLE big (n, x)")
        some = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {})"
        client.exec(f"INSERT INTO t {some.format(600)} SELECT hex(randomblob(20)) FROM n")
        client.exec(f"INSERT INTO big {some.format(40)} SELECT i, randomblob(500000) FROM n")
        [client.exec(view) for view in VIEWS]


def main(directory, library):
    only = [name.strip() for name in os.environ.get("ABUSE_ONLY", "").split(";") if name.strip()]
    counts = [int(count) for count in os.environ.get("ABUSE_CLIENTS", "1 8 64").split()]
    print("| abuse | clients | read, ms | write, ms | MiB before and after | descriptors |")
    print("|---|--:|--:|--:|--:|--:|", flush=True)
    kept = []
    for name in only or ABUSES:
        for count in counts:
            # Of its own, so that none inherits what another one did.
            with Cluster(directory, latency_ms=0).form([library]) as cluster:
                prepare(cluster)
                read, write, before, after = measure(cluster, name, count)
            memory = f"{before[0] / 1024:.1f} / {after[0] / 1024:.1f}"
            print(f"| {name} | {count} | {read:.0f} | {write:.0f} | {memory} | {before[1]} / {after[1]} |", flush=True)
            if library == OURS and not is_back(before, after):
                kept.append(f"{name}, {count} clients")
    assert not kept, f"the node has kept memory or descriptors: {kept}"


main(sys.argv[1], sys.argv[2])
