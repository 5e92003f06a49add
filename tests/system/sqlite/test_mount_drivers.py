"""Pools of sqlx and HikariCP, and libsql, notice no kill or reload of the worker and no outage.

Each program of drivers/pools gets a path and the names of its clients, and ends at its first error. A client
repeats a transaction of two halves until its directory has the file `stop`. In each half a writer adds an
entry, and every client reads the view `audit`. While the file `hold-NAME` exists, it waits between the
halves. It prints "holds NAME" when it begins to wait, and "committed NAME NUMBER AUDIT AUDIT" after a commit.
"""

import itertools
import random
import shutil
import sqlite3
import time
from collections import Counter
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for
from harness import BUILD, CARGO, building, downloaded
from logs import whole_lines

pytestmark = [pytest.mark.campaign, pytest.mark.timeout(3600)]

POOLS = Path(__file__).parent / "drivers/pools"
LIBSQL = "libsql==0.1.11"
JARS = [
    "com.zaxxer:HikariCP:7.0.2",
    "org.xerial:sqlite-jdbc:3.50.3.0",
    "org.slf4j:slf4j-api:2.0.17",
    "org.slf4j:slf4j-simple:2.0.17",
]
CLIENTS = ["writer1", "writer2", "reader1", "reader2"]
# A reload waits so long for write transactions.
GRACE_S = 5
# The accounts fill 40 pages and an entry changes 8, while SQLite caches 5. So every audit reads from the
# mount, and a writer has pages in its WAL before the commit. The state depends only on the number of entries.
SCHEMA = [
    "CREATE TABLE entries (writer, number)",
    "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, padding)",
    """WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < 160)
        INSERT INTO accounts SELECT id, 0, zeroblob(900) FROM ids""",
    """CREATE TRIGGER book AFTER INSERT ON entries BEGIN
        UPDATE accounts SET balance = balance + new.rowid WHERE id % 20 = new.rowid % 20; END""",
    """CREATE VIEW audit AS SELECT printf('%d/%d/%d/%d',
        (SELECT count(*) FROM entries), count(*), sum(balance), sum(id * balance)) AS state FROM accounts""",
]


@pytest.fixture
def commands(run, python_with):
    """The command of each program, by the name of its database."""
    if not shutil.which("mvn"):
        pytest.skip("there is no Maven here")

    def fetch(folder):
        for jar in JARS:
            run("mvn", "-B", "-q", "dependency:copy", f"-Dartifact={jar}", "-DoutputDirectory=.", cwd=folder)

    jars = downloaded("-".join(jar.partition(":")[2].replace(":", "-") for jar in JARS), fetch)
    target = BUILD / "sqlx-pool"
    with building():
        run(*CARGO, "build", "--locked", "--target-dir", target, cwd=POOLS)
    return {
        "sqlx": [target / "debug/sqlx-pool"],
        "hikari": ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}/*", POOLS / "HikariPool.java"],
        "libsql": [python_with(LIBSQL), POOLS / "libsql_processes.py"],
    }


class Program:
    """A running program of drivers/pools, and what it has printed."""

    def __init__(self, run, command, mount, folder):
        self.name = folder.name
        self.folder = folder
        folder.mkdir()
        with open(folder / "output", "a") as output, open(folder / "errors", "a") as errors:
            command = [*mount.enter, *command, mount.db / self.name, *CLIENTS]
            self.process = run.start(*command, cwd=folder, stdout=output, stderr=errors)
        self.bytes_read = 0
        self.counts = Counter()
        self.commits = []

    def errors(self):
        return (self.folder / "errors").read_text()

    def read(self):
        for line in whole_lines(self.folder / "output", self.bytes_read).splitlines(keepends=True):
            self.bytes_read += len(line)
            event, client, *details = line.split()
            self.counts[event, client] += 1
            if event == "committed":
                self.commits.append((client, *details))

    def count(self, event, client):
        assert self.process.poll() is None, f"{self.name} has ended: {self.errors()}"
        self.read()
        return self.counts[event, client]

    def await_more(self, event, client, count):
        wait_for(
            f"'{event} {client}' of {self.name}", lambda: self.count(event, client) > count, 4 * PATIENCE_S
        )


@contextmanager
def expecting(programs, event, clients):
    """After the block, waits until these clients of each program have printed the event once more."""
    before = {(each, client): each.count(event, client) for each in programs for client in clients}
    yield
    for (program, client), count in before.items():
        program.await_more(event, client, count)


def await_commits(programs, clients=CLIENTS):
    with expecting(programs, "committed", clients):
        pass


@contextmanager
def holding(programs, client):
    """Keeps a transaction of this client of each program open during the block."""
    files = [program.folder / f"hold-{client}" for program in programs]
    with expecting(programs, "holds", [client]):
        for file in files:
            file.touch()
    yield
    for file in files:
        file.unlink()


@contextmanager
def long_transactions(programs):
    """In the block one client writes, one waits for the lock, one has an outdated state, and one reads on."""
    with holding(programs, "reader1"):
        # The first of these commits can be older than the state of the reader.
        await_commits(programs, ["writer1"])
        await_commits(programs, ["writer1"])
        with holding(programs, "writer1"):
            yield


def states(count):
    """What the audit gives in plain SQLite, for each number of entries up to `count`."""
    with closing(sqlite3.connect(":memory:")) as db:
        db.executescript(";".join(SCHEMA))
        for _ in range(count + 1):
            yield db.execute("SELECT state FROM audit").fetchone()[0]
            db.execute("INSERT INTO entries DEFAULT VALUES")


def verify(program, cluster):
    entries = cluster.query("SELECT writer, number FROM entries ORDER BY rowid", program.name)
    expected = list(states(len(entries)))
    written = [(client, int(number)) for client, number, *_ in program.commits if client.startswith("writer")]
    assert sorted(entries) == sorted(written * 2)
    assert cluster.query("SELECT state FROM audit", program.name) == [(expected[-1],)]
    assert cluster.query("PRAGMA integrity_check", program.name) == [("ok",)]
    acknowledged = 0
    # A transaction sees at least what was acknowledged before the previous one of its client.
    oldest = Counter()
    for client, number, first, second in program.commits:
        seen = int(first.partition("/")[0])
        assert first == expected[seen] and seen >= oldest[client], (program.name, client, number)
        if client.startswith("writer"):
            assert entries[seen - 1 : seen + 1] == [(client, int(number))] * 2
            assert second == expected[seen + 1], (program.name, client, number)
            acknowledged = max(acknowledged, seen + 1)
        else:
            assert second == first and seen % 2 == 0, (program.name, client, number)
        oldest[client] = acknowledged
    # HikariCP replaces a broken connection, and says so only in its log.
    assert "WARN" not in program.errors()
    print(f"{program.name}: {len(written)} writes, {len(program.commits) - len(written)} reads")


def test_drivers_notice_only_pauses(commands, mount_host, serve, run, work, setting, seed):
    chance = random.Random(seed())
    cluster = serve(3)
    for name, sql in itertools.product(commands, SCHEMA):
        cluster.exec(sql, name)
    mount = mount_host.mount(cluster.servers)
    programs = [Program(run, command, mount, work / name) for name, command in commands.items()]
    await_commits(programs)

    # Every second kill comes at a random moment, so that it can also hit a begin or a commit.
    for number in range(setting("DRIVERS_KILLS", 50)):
        with long_transactions(programs) if number % 2 else nullcontext():
            time.sleep(chance.uniform(0, 0.2))
            mount.kill_worker()
        await_commits(programs)

    for _ in range(setting("DRIVERS_RELOADS", 50)):
        with long_transactions(programs):
            begun = time.monotonic()
            assert mount.reload()
            assert time.monotonic() - begun >= GRACE_S, "the reload has met no write transaction"
        await_commits(programs)

    # The clients end their wait when the nodes are gone, so reads, commits and begins all meet the outage.
    with long_transactions(programs):
        for node in cluster.members:
            node.kill()
    time.sleep(setting("DRIVERS_OUTAGE_S", 60))
    for node in cluster.members:
        node.start()
    await_commits(programs)

    for program in programs:
        (program.folder / "stop").touch()
    for program in programs:
        assert program.process.wait(120) == 0, program.errors()
        program.read()
        verify(program, cluster)
