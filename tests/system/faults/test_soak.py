"""Months in minutes: connections, databases and leaders come and go, while the data keeps its size.

Three nodes, a mount, a backup of all databases and one SQLite program live through the whole run. Each step
has 100 connections, creates and drops 10 databases, and changes the leader. No process may keep anything for
what is gone. The nodes have the default settings. The first third of the run fills the caches, and the last
third is compared with the second.
"""

import contextlib
import os
import struct
from collections import defaultdict, deque
from pathlib import Path

import pytest

from cluster import Client, Refused, wait_for

MB = 1 << 20
# Largest growth of the floor from the second third to the last. A leak raises all samples, while buffers for
# reading the log come and go. A log grows by segments of 8 MiB. The sizes that a mount has shown have a bound
# that the run does not reach, and take about 1 MiB in a third.
GROWTH_MAX = {"memory": 2 * MB, "descriptors": 4, "threads": 3, "disk": 16 * MB}
# As in src/db/replication/commit_ids.rs.
COMMIT_IDS_MAX = 262_144
CONNECTIONS = 100
DATABASES = 10
# Steps for which one database of each step lives, so that the backup copies it and another leader drops it.
LIFE_STEPS = 8
# Steps between two leaders that fall silent. The others hand over.
SILENCE_STEPS = 100
# Steps between two samples: no multiple of 3, so that each node leads in some.
SAMPLE_STEPS = 4
# Small transactions in each step. Those of 200 steps fill the log and the 64 MiB of the page history.
# Large ones would do that sooner, but lie denser in the heap, which would grow while small ones replace them.
TRANSACTIONS = 100
BUSY_TIMEOUT_S = 60
# Kinds of connections. The cheapest one, SQL, is also the most frequent.
KINDS = ["mount", "link", "link with new sockets", "SQL", "SQL"]
CREATE = "CREATE TABLE t AS SELECT 0 AS a"
DROP = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT"
INCREMENT = "UPDATE t SET a = a + 1"
READ = "SELECT a FROM t"
# Request for the changes after a position far in the future, with the type of its answer. A leader may refuse it.
CHANGES = (16, struct.pack("<4Q8s", 0x6368616E67657300, 1 << 40, 1, 0, b"main"), 128)


def usage(pid, directory=None):
    """The disk of a process is its directory, and the files without a name that it holds open."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    descriptors = set(Path(f"/proc/{pid}/fd").iterdir())
    named = [Path(folder, name) for folder, _, names in os.walk(directory or "") for name in ["", *names]]
    blocks = {}
    for path in [*descriptors, *named]:
        with contextlib.suppress(OSError):
            if path not in descriptors or os.readlink(path).endswith(" (deleted)"):
                file = path.stat()
                blocks[file.st_dev, file.st_ino] = file.st_blocks
    return {
        "memory": sum(int(status[part].split()[0]) << 10 for part in ("RssAnon", "RssShmem", "VmSwap")),
        "descriptors": len(descriptors),
        "threads": int(status["Threads"]),
        "disk": 512 * sum(blocks.values()),
    }


def most_descriptors(cluster):
    return max(usage(member.process.pid)["descriptors"] for member in cluster.members)


def fill_commit_ids(cluster, dqlite):
    """Fills the list of commit ids on each node. The steps alone would let it grow until the end."""
    while cluster.query("SELECT last_index FROM dqlite_status")[0][0] < COMMIT_IDS_MAX:
        dqlite("bench", "-s", cluster.servers, "ids")
    cluster.exec(DROP, "ids")


class Work:
    """The clients. `count` is the value that the database "main" must have."""

    def __init__(self, cluster, mount, pool, dqlite):
        self.cluster = cluster
        self.dqlite = dqlite
        self.leader = cluster.leader()
        self.program, *self.long_lived = pool.connections
        self.count = 0
        self.living = deque()
        link = f"file:{{}}?vfs=dqlite&servers={cluster.servers}"
        self.paths = {"mount": f"{mount.db}/{{}}", "link": link, "link with new sockets": f"{link}&linger=0"}
        for connection, kind in zip(self.long_lived, ["mount", "link"], strict=True):
            connection.open(self.paths[kind].format("long_lived"), BUSY_TIMEOUT_S)

    @contextlib.contextmanager
    def connect(self, kind, database):
        if kind == "SQL":
            with Client(self.leader.address) as client:
                client.open(database)
                yield client
        else:
            yield self.program.open(self.paths[kind].format(database), BUSY_TIMEOUT_S)
            self.program.open(":memory:")

    def step(self, number):
        self.use_connections()
        self.replace_databases(number)
        self.cluster.exec(f"{INCREMENT};" * TRANSACTIONS, "long_lived")
        for connection in self.long_lived:
            connection.exec(INCREMENT)
        # Only a native client gives its requests ids.
        self.dqlite("-s", self.leader.address, "long_lived", INCREMENT)
        self.change_leader(is_silent=number % SILENCE_STEPS == SILENCE_STEPS // 2)

    def use_connections(self):
        for kind in KINDS:
            with self.connect(kind, "main") as connection:
                connection.exec(INCREMENT)
                self.count += 1
            # These end in their transactions.
            with self.connect(kind, "main") as connection:
                connection.exec("BEGIN")
                connection.exec(INCREMENT)
            with self.connect(kind, "main") as connection:
                connection.exec("BEGIN")
                assert connection.query(READ) == [(self.count,)]
        for member in self.cluster.members:
            with Client(member.address) as client:
                client.socket.sendall(b"half")
        for _ in range(CONNECTIONS - 3 * len(KINDS) - len(self.cluster.members) - 2 * DATABASES):
            with self.connect("SQL", "main") as connection:
                assert connection.query(READ) == [(self.count,)]

    def replace_databases(self, step):
        for number in range(DATABASES):
            name = f"tenant-{step}-{number}"
            with self.connect(KINDS[number % len(KINDS)], name) as connection:
                connection.exec(CREATE)
            if number == step % DATABASES:
                self.living.append(name)
                if len(self.living) <= LIFE_STEPS:
                    continue
                name = self.living.popleft()
            with self.connect("SQL", name) as connection:
                connection.exec(DROP)

    def change_leader(self, is_silent):
        """Two readers keep their transactions open meanwhile."""
        for connection in self.long_lived:
            connection.exec("BEGIN")
            connection.query(READ)
        old = self.leader
        members = self.cluster.members
        if is_silent:
            old.pause()
            wait_for("an election", lambda: self.cluster.find_leader(0.2))
            old.resume()
        self.leader = members[(members.index(old) + 1) % len(members)]
        self.cluster.lead(self.leader)
        # A leader frees the log that it has in memory unless a client has lately asked for changes. The backup
        # misses some short terms, so that memory would swing by 16 MiB.
        with Client(self.leader.address) as client, contextlib.suppress(Refused):
            client.call(*CHANGES)
        for connection in self.long_lived:
            connection.exec("COMMIT")


def floor(process, resource, amounts):
    """The first decile. For the backup's pool, which is empty in about a tenth of the samples, the minimum."""
    is_pool = (process, resource) == ("backup", "descriptors")
    return sorted(amounts)[0 if is_pool else len(amounts) // 10]


def sample(places):
    """Yields process, resource and amount."""
    for name, place in places.items():
        yield from ((name, *each) for each in usage(*place).items())


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_resources_level_off(serve, mount_host, stage, work, run, dqlite, setting):
    steps = setting("SOAK_STEPS", 3000)
    cluster = serve(3)
    for member in cluster.members:
        cluster.lead(member)
    without_clients = most_descriptors(cluster)
    fill_commit_ids(cluster, dqlite)
    for database in "main", "long_lived":
        cluster.exec(CREATE, database)

    mount = mount_host.mount(cluster.servers)
    pool = mount_host.pool(3, stage.program, "run", "--")
    clients = Work(cluster, mount, pool, dqlite)
    with open(work / "backup.log", "w") as log:
        command = ["backup", "-s", cluster.servers, "--all", "--continuous", work / "backup"]
        often = ["--keep=5s", "--copy-every=5s", "--store-every=2s"]
        backup = run.start(stage.program, *command, *often, stdout=log, stderr=log)
    places = {member.directory.name: [member.process.pid, member.directory] for member in cluster.members}
    places |= {"supervisor": [mount.process.pid], "worker": mount.workers(), "program": [pool.process.pid]}
    places["backup"] = [backup.pid, work / "backup"]
    samples = defaultdict(list)
    for number in range(steps):
        clients.step(number)
        assert backup.poll() is None, f"the backup has ended, see {log.name}"
        if number % SAMPLE_STEPS == 0:
            for process, resource, amount in sample(places):
                samples[process, resource].append(amount)

    print("\nfloors of each third; memory and disk in MiB")
    grown = []
    for (process, resource), amounts in samples.items():
        size = len(amounts) // 3
        thirds = [floor(process, resource, amounts[n * size : (n + 1) * size]) for n in range(3)]
        unit = MB if resource in ("memory", "disk") else 1
        line = f"{process:8} {resource:12}" + "".join(f"{amount / unit:8.1f}" for amount in thirds)
        if resource == "memory" and len(amounts) >= 15:
            # These tell a leak from a single step.
            size = len(amounts) // 15
            parts = [floor(process, resource, amounts[n * size : (n + 1) * size]) for n in range(5, 15)]
            line += "   from the second third on:" + "".join(f"{amount / unit:7.1f}" for amount in parts)
        print(line)
        if thirds[2] - thirds[1] > GROWTH_MAX[resource]:
            grown.append(line)
    assert not grown, "\n".join(grown)

    # The sockets that a node has gained are those that its clients keep open.
    for client in backup, mount, pool:
        client.kill()
    wait_for(f"at most {without_clients} descriptors", lambda: most_descriptors(cluster) <= without_clients)
