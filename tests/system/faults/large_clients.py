"""The guest of chaos.py with CHAOS_LARGE: large transactions, and followers that fall behind the log.

A SQL client, a page client and a program on a mount append to lists, of which many pages have a copy. So a
reader notices a part of a transaction, and the history is checked like that of the small lists. Before every
second fault a follower is left behind, so that the fault meets its catch-up. After each fault all servers
must have the same digests and the same pages.
"""

import contextlib
import copy
import hashlib
import random
import re
import subprocess
import threading
import time
from collections import Counter
from pathlib import Path

from faults import FOLLOWER, KINDS, choose
from mount_clients import MOUNTS, Program
from page_clients import TIMEOUT_S, PageClient
from transactions import ABORTED, APPEND, DONE, READ, UNKNOWN
from workloads import KEYS, WHOLE_S, Transactions

from cluster import LIBRARIES, OURS, Client, Refused, Session, Work, wait_for
from logs import whole_lines
from mounts import Mount

# Number of pages that have each list. The first is more than UNSTAGED_PAGES_MAX in src/config.rs. Nobody
# appends to the last, so that a catch-up has something to skip.
PAGES = (2300, 300, 20, 1, 500)
LARGE_KEY = 0
OUTCOMES = {DONE: "committed", ABORTED: "rolled back", UNKNOWN: "without an answer"}
# Lines of the logs that are counted.
EVENTS = {
    "catch-ups: by difference": r"caught up by difference",
    "catch-ups: with skipped pages": r"by difference: received (\d+) of (?!\1 )",
    "catch-ups: whole snapshots sent": r"gets the snapshot of entry",
}


class LargeLists(Transactions):
    name = "large"
    schema = "UPDATE copies SET v = '' WHERE v != ''"

    def create(self, cluster):
        """A row fills a page, and the pages of the lists are mixed."""
        keys = [key for key, count in enumerate(PAGES) for _ in range(count)]
        random.shuffle(keys)
        cluster.exec_repeatable(
            f"""CREATE TABLE IF NOT EXISTS copies AS
                SELECT value AS k, '' AS v, randomblob(100) AS dense, zeroblob(2000) AS sparse
                FROM json_each('{keys}');
            CREATE INDEX IF NOT EXISTS keys ON copies (k)"""
        )

    def steps(self):
        further = (random.choice((APPEND, READ)), random.randrange(KEYS))
        return [(APPEND, LARGE_KEY), further][: random.randint(1, 2)]

    def append(self, client, key, value):
        assert client.exec(f"UPDATE copies SET v = v || ' {value}' WHERE k = {key}") == PAGES[key]

    def read(self, client, key):
        found = client.query(f"SELECT v, count(*) FROM copies WHERE k = {key} GROUP BY v")
        assert [count for _, count in found] == [PAGES[key]], (
            f"a part of a transaction in list {key}: {found}"
        )
        return [int(value) for value in found[0][0].split()]


class LargeClients:
    """Guest of chaos.py."""

    BRANCHES = ("large: done", "large: rolled back", "large: a look", "large: a follower left behind")
    # Counts without which a run has shown nothing.
    DEMANDED = ("large transactions: committed", "catch-ups: by difference")

    def __init__(self, cluster, _bank, _workloads, reached):
        self.reached = reached
        # The same members with another database, which the slow comparison of `converge` leaves out.
        self.cluster = copy.copy(cluster)
        self.cluster.database = "large.db"
        self.cluster.databases = set()
        self.dqlite = Path(LIBRARIES[OURS]).parent / "bin/dqlite"
        self.lists = LargeLists(reached)
        self.lists.create(self.cluster)
        self.session = Session(self.cluster, WHOLE_S)
        uri = f"file:large.db?vfs=dqlite&servers={cluster.servers}&timeout={TIMEOUT_S}"
        self.writers = {"a SQL client": None, "a page client": PageClient(uri, reached)}
        self.reader = PageClient(uri, reached)
        self.program = None
        if MOUNTS:
            directory = Path(cluster.directory, "large-mount")
            directory.mkdir()
            mount = Mount(self.dqlite, directory, cluster.servers, f"--timeout={TIMEOUT_S:.0f}").start()
            self.program = Program(directory.name, mount.db / "large.db", mount)
            self.program.writers[0].open()
            self.writers["a mount"] = self.program.writers[0]
        self.stopping = threading.Event()
        self.work = []
        self.logged = Counter()
        self.leaves_behind = False

    def begin(self):
        self.lists.begin(self.cluster)
        [follower] = choose(self.cluster, FOLLOWER)
        self.leaves_behind = not self.leaves_behind
        if self.leaves_behind:
            self.leave_behind(follower)
        # A cold cache takes its pages from the nearest server, which lags.
        self.reader.enter = follower.surroundings
        self.stopping.clear()
        self.work = [Work(self.write), Work(self.look)]

    def leave_behind(self, follower):
        """Keeps it away until the leader's log begins behind its own."""
        _, _, trailing = self.cluster.settings

        def index(column):
            return self.cluster.query(f"SELECT {column} FROM dqlite_status")[0][0]

        def is_behind():
            # A snapshot needs bytes as well as entries.
            self.cluster.exec_repeatable("UPDATE copies SET dense = randomblob(100) WHERE k = 2;" * 20)
            return index("snapshot_index") > last_index + trailing

        with KINDS[random.choice(("kill", "isolate"))].does(self.cluster, [follower]):
            last_index = index("last_index")
            # Only the catch-up can bring these pages.
            self.cluster.exec_repeatable("UPDATE copies SET dense = randomblob(100) WHERE random() % 50 = 0")
            wait_for(f"a snapshot behind the log of node {follower.id}", is_behind, 3 * WHOLE_S)
        self.reached("large: a follower left behind")

    def write(self):
        # The first transaction begins at about the same time as the fault.
        pause_s = random.uniform(0, 0.8)
        while not self.stopping.wait(pause_s):
            with contextlib.suppress(OSError, Refused):
                self.transact(*random.choice(list(self.writers.items())))
            pause_s = random.uniform(0, 4)

    def transact(self, name, writer):
        if writer:
            self.lists.operate(writer, name, time.monotonic())
        else:
            self.session.call(lambda client: self.lists.operate(client, name, time.monotonic()))

    def look(self):
        while not self.stopping.wait(random.uniform(0, 0.6)):
            key = random.randrange(KEYS)
            begin = time.monotonic()
            with contextlib.suppress(Refused):
                self.lists.note(begin, DONE, [(READ, key, self.lists.read(self.reader, key))], "the reader")
                self.reached("large: a look")

    def end(self, _restarts_majority):
        """Returns what it has counted."""
        self.stopping.set()
        for work in self.work:
            work.finish()
        self.session.close()
        self.end_page_clients()
        counts = Counter()
        for _, _, outcome, steps, name in self.lists.history:
            if steps and steps[0][:2] == (APPEND, LARGE_KEY):
                counts[f"large transactions: {OUTCOMES[outcome]}"] += 1
                counts[f"large transactions: committed by {name}"] += outcome == DONE
        logs = "".join(whole_lines(member.log) for member in self.cluster.members)
        before = self.logged
        self.logged = Counter({name: len(re.findall(line, logs)) for name, line in EVENTS.items()})
        return counts + (self.logged - before)

    def check(self):
        """Runs while nobody writes. Returns what it has counted."""
        checked = self.lists.check(self.cluster)
        wait_for("equal digests of all servers", self.has_equal_digests)
        wait_for("equal pages of all servers", self.has_equal_pages)
        return {"large lists: transactions checked": checked, "comparisons of digests and pages": 1}

    def has_equal_digests(self):
        command = [self.dqlite, "status", "-s", self.cluster.servers]
        status = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        verdicts = re.findall(r"(?m) (same|differs) +\S+$", status)
        assert "differs" not in verdicts, status
        return len(verdicts) == len(self.cluster.members)

    def has_equal_pages(self):
        hashes = set()
        for member in self.cluster.members:
            with Client(member.address, WHOLE_S) as client:
                hashes.add(hashlib.sha256(client.dump("large.db")["large.db"]).digest())
        return len(hashes) == 1

    def end_page_clients(self):
        self.writers["a page client"].end()
        self.reader.end()

    def close(self):
        self.stopping.set()
        self.end_page_clients()
        if self.program:
            mount = self.program.mount
            mount.kill()
            self.program.pool.kill()
            subprocess.run(["umount", "--lazy", mount.directory], check=False)
            assert " panicked at " not in mount.logged(), f"see {mount.log}"
