"""A client with the right write-pages commits damaged and crafted pages. SQL, the tables about the nodes and
backups then use them. No node may crash, stop, hang or differ from the others, and no backup may crash or hang.

SEED= repeats a run, and FORGED_FIRST= begins it at a later round.
"""

import socket
import ssl
import struct
import subprocess
import time
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from forgery import PAGE, SLOW, Forger, choose_damage, intact_files
from harness import PATIENCE

CORRUPT = 11
# Time after which a client gives a statement up, and number of its responses that it reads.
STATEMENT_S = 1.5
RESPONSES_MAX = 50
TABLES = ["status", "servers", "connections", "databases", "events", "statements", "latency", "digests"]
READS = [
    "SELECT count(*) FROM log",
    "SELECT * FROM log",
    "SELECT * FROM t",
    "SELECT a FROM t WHERE a > '5' ORDER BY a DESC",
    "SELECT * FROM v",
    "SELECT * FROM sqlite_schema",
    "SELECT rank, highlight(f, 0, '[', ']') FROM f('common OR word1*') ORDER BY rank",
    "SELECT * FROM r WHERE x0 > 20",
    "SELECT count(*) FROM dbstat",
    "SELECT * FROM dqlite_databases",
    "PRAGMA integrity_check",
    "PRAGMA foreign_key_check",
]
WRITES = [
    "INSERT INTO log VALUES (zeroblob(40000))",
    "INSERT INTO t(a) SELECT printf('%.3000c', 'z') FROM t LIMIT 20",
    "UPDATE t SET a = a || 'more' WHERE id % 3 = 0",
    "DELETE FROM t WHERE id % 2",
    "DELETE FROM w",
    "DELETE FROM log",
    "INSERT INTO f VALUES ('new words'); INSERT INTO f(f) VALUES ('optimize')",
    "DELETE FROM r WHERE id < 100; INSERT INTO r VALUES (900, 1, 2)",
    "CREATE TABLE more AS SELECT * FROM t",
    "CREATE INDEX tb ON t(b, a)",
    "ALTER TABLE t RENAME COLUMN b TO d",
    "DROP TABLE t",
    "DROP TABLE f",
    "BEGIN; PRAGMA cache_size = 2; UPDATE t SET a = zeroblob(5000); ROLLBACK",
    "PRAGMA secure_delete = ON; DELETE FROM t",
    "PRAGMA incremental_vacuum",
    "REINDEX",
    "ANALYZE",
    "VACUUM",
]


def connection_class():
    """The module `cluster` can be imported only within a test."""
    from cluster import PATIENCE_S, ROWS_DONE, Client, Reader, Refused, text, word

    class Connection(Client):
        """Connection with TLS, which also takes texts that are no UTF-8."""

        def __init__(self, address, context):
            host, port = address.rsplit(":", 1)
            plain = socket.create_connection((host, int(port)), PATIENCE_S)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.socket = context.wrap_socket(plain, server_hostname="dqlite")
            self.socket.sendall(word(1))

        def receive(self):
            words, kind = struct.unpack("<IB", self.receive_exactly(8)[:5])
            reader = Reader(self.receive_exactly(words * 8))
            if kind == 0:
                raise Refused(reader.word(), reader.body[8:].rstrip(b"\0").decode(errors="replace"))
            return kind, reader

        def extension(self, format, body, expected):
            return self.call(16, format.ljust(8, b"\0")[::-1] + body, expected)

        def table(self, name):
            return self.rows(self.extension(b"status\0" + bytes([TABLES.index(name)]), b"", 7))

        def read_locally(self, name):
            self.extension(b"local", word(0) + word(0) + text(name), 8)

        def commit(self, name, file, known=b""):
            """Makes `file` the content of a database. Sends only the pages that differ from `known`."""
            version = self.extension(b"lockpage", text(name) + word(0) * 2 + word(10**7), 131).bytes(16)
            pages = {at // PAGE + 1: file[at : at + PAGE] for at in range(0, len(file), PAGE)}
            numbers = [n for n, page in pages.items() if page != known[(n - 1) * PAGE : n * PAGE]] or [1]
            fields = [time.time_ns(), len(pages), len(numbers), *numbers]
            head = struct.pack(f"<QII{len(numbers)}I", *fields) + bytes(len(numbers) % 2 * 4)
            self.extension(b"commit", text(name) + version + head + b"".join(map(pages.get, numbers)), 133)

        def attempt(self, sql):
            """Executes SQL, which may fail. Returns false if it is given up, and the connection with it."""
            self.socket.settimeout(STATEMENT_S)
            with suppress(TimeoutError):
                try:
                    self.send(9 if sql in READS else 8, word(0) + text(sql))
                    for _ in range(RESPONSES_MAX):
                        kind, reader = self.receive()
                        if kind != 7 or reader.body.endswith(word(ROWS_DONE)):
                            return True
                except Refused:
                    return True
            # After an orderly end of the input, the node would go on for a while.
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            return False

    return Connection


class Scene:
    """Three nodes with TLS, of which one has its databases on the disk, and a continuous backup of them."""

    def __init__(self, run, launch, program, work, addresses):
        self.run, self.program, self.work, self.addresses = run, program, work, addresses
        self.connection = connection_class()
        run(program, "certificate", "cluster", cwd=work)
        run(program, "certificate", "client", "forger", "--database", "forged-*", cwd=work)
        self.contexts = {name: self.context(name) for name in ("cluster", "forger")}
        self.client = ["-s", ",".join(addresses), "-c", "cluster.crt", "-k", "cluster.key"]
        self.nodes = {address: self.serve(launch, address) for address in addresses}
        timeout = f"--timeout={60 * PATIENCE}s"
        run(program, *self.client, timeout, "neighbour", "CREATE TABLE t AS SELECT 0 AS n", cwd=work)
        follow = ["--all", "--continuous=place", "--store-every=1s", "--copy-every=20s"]
        self.follower = self.start("backup.log", "backup", *self.client, *follow)

    def context(self, name):
        context = ssl.create_default_context(cafile=self.work / "cluster.crt")
        context.load_cert_chain(self.work / f"{name}.crt", self.work / f"{name}.key")
        return context

    def start(self, log, *arguments):
        with open(self.work / log, "ab") as output:
            return subprocess.Popen([self.program, *arguments], cwd=self.work, stdout=output, stderr=output)

    def serve(self, launch, address):
        from cluster import STEADY_MS

        options = ["--cluster", *self.client[1:], "--snapshot-threshold=64", "--snapshot-trailing=64"]
        # A round needs one leader from its beginning to its end.
        options += [f"--network-latency={STEADY_MS}ms"]
        options += ["--disk-mode"] * (address == self.addresses[1])
        return launch(*options, address=address)

    def connect(self, address, name="cluster"):
        return self.connection(address, self.contexts[name])

    def wait_for(self, what, condition):
        from cluster import Refused, wait_for

        def holds():
            self.check_processes()
            with suppress(OSError, Refused):
                return condition()

        return wait_for(what, holds)

    def table(self, address, name):
        with self.connect(address) as client:
            return client.table(name)

    def leader(self):
        def ask():
            with self.connect(self.addresses[0]) as client:
                address = client.leader()[1]
            with self.connect(address or self.addresses[0]) as client:
                client.open("neighbour")
                client.exec("UPDATE t SET n = n + 1")
                return address

        return self.wait_for("a leader that commits", ask)

    def check_processes(self):
        nodes = [(address, node.process) for address, node in self.nodes.items()]
        for name, process in [*nodes, ("the continuous backup", self.follower)]:
            assert process.poll() is None, f"{name} has ended with {process.returncode}"

    def check_nodes(self, name):
        """All statements end with their clients, all tables can be read, and all nodes have the same pages."""

        def pages(address):
            with self.connect(address) as client:
                for table in TABLES:
                    client.table(table)
                return client.dump(name)[name]

        for address in self.addresses:
            self.wait_for("the end of all statements", lambda at=address: not self.table(at, "statements"))
        self.wait_for("equal pages on all nodes", lambda: len(set(map(pages, self.addresses))) == 1)

    def restart(self, address):
        self.nodes[address].stop()
        self.nodes[address].launch()
        self.wait_for("the restarted node", lambda: self.table(address, "status"))

    def command(self, *arguments):
        """Runs the program, which may refuse the damage."""
        from cluster import PATIENCE_S

        options = {"cwd": self.work, "capture_output": True, "timeout": 4 * PATIENCE_S}
        done = subprocess.run([self.program, *arguments], check=False, **options)
        assert done.returncode in (0, 1) and b"panicked" not in done.stderr, done


def use(scene, address, name, statements, is_local=False):
    """Executes statements, as far as possible on one connection."""
    from cluster import Refused

    statements = list(statements)
    while statements:
        with scene.connect(address, "forger") as client:
            try:
                if is_local:
                    client.read_locally(name)
                client.open(name)
            except Refused:
                return
            while statements and client.attempt(statements.pop(0)):
                pass


def play_round(scene, random, name, intact, forged):
    """Returns whether the leader has accepted the forged file."""
    from cluster import Refused

    leader = scene.leader()
    with scene.connect(leader, "forger") as writer, scene.connect(leader) as earlier:
        writer.commit(name, intact)
        # This connection has the old schema and pages in its caches, and the writer a schema that has passed.
        earlier.open(name)
        earlier.attempt("SELECT * FROM t")
        writer.commit(name, intact, known=intact)
        try:
            writer.commit(name, forged, known=intact)
        except Refused as refusal:
            assert refusal.code == CORRUPT, refusal
            return False
        use(scene, leader, name, [READS[0], *random.sample(READS, 2)])
        use(scene, random.choice(scene.addresses), name, random.sample(READS, 2), is_local=True)
        use(scene, leader, name, ["DELETE FROM w WHERE v = 1"])
        use(scene, leader, name, ["SELECT * FROM planted"])
        earlier.attempt(random.choice(READS + WRITES))
    use(scene, leader, name, random.sample(WRITES, 5))
    use(scene, leader, name, random.sample(READS + WRITES, 3))
    return True


@pytest.mark.takes(15)
@pytest.mark.timeout(0)
def test_forged_pages_neither_crash_nor_hang_a_node(run, launch, stage, work, free_address, setting, seed):
    first_seed = seed()
    first = setting("FORGED_FIRST", 0)
    rounds = setting("FORGED_ROUNDS", 18, long=300, campaign=10**9)
    end = time.monotonic() + 60 * setting("MINUTES", 20.0)
    files = intact_files(work / "scratch.db")
    scene = Scene(run, launch, stage.program, work, [free_address() for _ in range(3)])
    accepted = 0
    for number in count(first):
        random = Random(f"{first_seed} {number}")
        name = f"forged-{number % 3}"
        intact = random.choice(files)
        forger = Forger(intact, random, work / "scratch.db")
        kinds = choose_damage(random, number)
        print(f"round {number}:", *(damage.__name__ for damage in kinds), flush=True)
        for damage in kinds:
            damage(forger)
        accepted += play_round(scene, random, name, intact, forger.finish())
        scene.check_nodes(name)
        if number % 4 == 0 or set(kinds) & set(SLOW):
            scene.command("backup", *scene.client, name, "copy.db")
        if number % 100 == 15:
            scene.restart(scene.leader())
            scene.command("backup", "verify", "place")
        if number + 1 - first == rounds or time.monotonic() > end:
            break
    print(f"{number + 1 - first} rounds, of which the leader has accepted {accepted}")
    assert accepted > (number - first) / 2, "the damage must get past the checks of the leader"
    scene.follower.terminate()
    scene.follower.wait(60 * PATIENCE)
    for node in scene.nodes.values():
        node.stop()
    assert not [log for log in work.glob("*.log") if b"panicked" in log.read_bytes()]
