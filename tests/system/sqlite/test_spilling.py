"""A large transaction on a link or a mount keeps most of its pages in a temporary file."""

import os
import re
import signal
import sys
import textwrap
import time
from contextlib import suppress
from pathlib import Path

import pytest
from failed_requests_proxy import Proxy, frame
from test_mount_restarts import unread_bytes

from cluster import Work, wait_for

MB = 1 << 20
INTACT_ROWS = "SELECT count(*) FROM t WHERE n = substr(text, -9) + 0"
WAYS = ["link", "mount"]


def insert(megabytes):
    """Returns a statement that writes 250 rows, of one page each, for each megabyte."""
    return (
        f"WITH c(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c LIMIT {250 * megabytes}) "
        "INSERT INTO t SELECT n, printf('%4000d', n) FROM c"
    )


class Machine:
    """A mount namespace whose temporary directory is a disk of 200 MB, beside a cluster."""

    def __init__(self, host, cluster):
        self.host = host
        self.cluster = cluster
        self.disk = host.work / "temporary"
        self.disk.mkdir()
        host.output("mount", "-t", "tmpfs", "-o", "size=200m", "tmpfs", self.disk)
        self.enter = ["env", f"SQLITE_TMPDIR={self.disk}"]
        self.mount = None

    def uri(self, name="app"):
        return f"file:{name}?vfs=dqlite&servers={self.cluster.servers}&cache_size=1MiB"

    def connect(self, way, name="app"):
        self.cluster.exec("CREATE TABLE t AS SELECT 0 AS n, '0' AS text", name)
        if way == "link":
            return self.host.pool(1, *self.enter, self.host.program, "run", "--").connections[0].open(self.uri(name))
        options = ["--timeout=2m", "-p", "cache_size=1MiB"]
        self.mount = self.mount or self.host.mount(self.cluster.servers, *options, user=self.enter)
        return self.host.connect(self.mount.db / name, 60)

    def python(self, source):
        """Runs a program in which `db` is a link with an open transaction of 12 MB."""
        self.cluster.exec("CREATE TABLE t (n, text)", "app")
        start = f"import os, sqlite3\ndb = sqlite3.connect({self.uri()!r}, uri=True, isolation_level=None)\n"
        start += f"db.execute('BEGIN')\ndb.execute({insert(12)!r})\n"
        command = [self.host.program, "run", "--", sys.executable, "-c", start + textwrap.dedent(source)]
        return self.host.output(*self.enter, *command)

    def disk_bytes(self):
        return int(self.host.output("df", "-B1", "--output=used", self.disk).split()[-1])

    def memory_bytes(self):
        """The peak memory of the process that holds the transaction, and the mount's shared memory."""
        process = Path(f"/proc/{self.mount.workers()[0] if self.mount else self.host.pools[0].process.pid}")
        shared = 0
        for descriptor in (process / "fd").iterdir():
            with suppress(FileNotFoundError):
                if "dqlite-records" in os.readlink(descriptor):
                    shared = descriptor.stat().st_blocks * 512
        return shared + (int(re.search(r"VmHWM:\s*(\d+)", (process / "status").read_text())[1]) << 10)

    def rows(self, name="app"):
        assert self.cluster.query("PRAGMA integrity_check", name) == [("ok",)]
        return self.cluster.query(INTACT_ROWS, name)[0][0]


@pytest.fixture
def machine(mount_host, serve):
    return Machine(mount_host, serve(1))


@pytest.mark.parametrize("way", ["link", pytest.param("mount", marks=pytest.mark.long)])
def test_memory_does_not_grow_with_a_transaction(machine, way):
    db = machine.connect(way)
    db.query(INTACT_ROWS)
    before = machine.memory_bytes()
    db.exec("BEGIN")
    db.exec(insert(48))
    assert machine.memory_bytes() - before < 30 * MB
    db.exec("COMMIT")
    db.exec("VACUUM")
    assert machine.memory_bytes() - before < 30 * MB
    assert (machine.rows(), machine.disk_bytes()) == (12001, 0)


@pytest.mark.long
@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
@pytest.mark.parametrize("way", WAYS)
def test_pages_on_disk_are_read_overwritten_and_rolled_back(machine, way, locking):
    db = machine.connect(way)
    db.query(f"PRAGMA locking_mode = {locking}")
    for sql in ["BEGIN", insert(12), "ROLLBACK", "BEGIN", insert(12), "UPDATE t SET n = -n", "SAVEPOINT s"]:
        db.exec(sql)
    for sql in ["UPDATE t SET n = 7", "ROLLBACK TO s", "UPDATE t SET n = -n", "CREATE INDEX i ON t (n)", "COMMIT"]:
        db.exec(sql)
    db.exec("DELETE FROM t WHERE n = 0")
    assert db.query(INTACT_ROWS) == [(3000,)]
    assert machine.rows() == 3000


@pytest.mark.parametrize("way", WAYS)
def test_a_small_temporary_disk_is_left_to_sqlite(machine, way):
    machine.host.output("mount", "-o", "remount,size=16m", machine.disk)
    db = machine.connect(way)
    db.exec("BEGIN")
    db.exec(insert(18))
    assert machine.disk_bytes() == 0
    # The sort needs a temporary file of 10 MB.
    db.exec("CREATE INDEX i ON t (text) WHERE n <= 2500")
    db.exec("COMMIT")
    assert machine.rows() == 4501


@pytest.mark.parametrize("locking", ["NORMAL", pytest.param("EXCLUSIVE", marks=pytest.mark.long)])
@pytest.mark.parametrize("way", ["link", pytest.param("mount", marks=pytest.mark.long)])
def test_a_transaction_goes_on_in_memory_when_the_temporary_disk_fills(machine, way, locking):
    db = machine.connect(way)
    db.query(f"PRAGMA locking_mode = {locking}")
    db.exec("PRAGMA temp_store = MEMORY")
    for end in "ROLLBACK", "COMMIT":
        machine.host.output("mount", "-o", "remount,size=200m", machine.disk)
        for sql in ["BEGIN", insert(11), "UPDATE t SET n = -n", "SAVEPOINT s"]:
            db.exec(sql)
        assert machine.disk_bytes() > MB
        machine.host.output("mount", "-o", f"remount,size={machine.disk_bytes()}", machine.disk)
        db.exec("UPDATE t SET n = 7")
        db.exec(insert(4))
        assert machine.disk_bytes() == 0
        if way == "mount":
            machine.mount.kill_worker()
        for sql in ["ROLLBACK TO s", "UPDATE t SET n = -n", end]:
            db.exec(sql)
    db.exec("VACUUM")
    assert (db.query(INTACT_ROWS), machine.rows(), machine.disk_bytes()) == ([(2751,)], 2751, 0)


def test_a_transaction_goes_on_in_memory_at_the_file_size_limit(machine):
    machine.python(f"""
        import resource, signal
        signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
        resource.setrlimit(resource.RLIMIT_FSIZE, (3_000_001, 3_000_001))
        db.execute({insert(9)!r})
        db.execute("COMMIT")""")
    assert machine.rows() == 5250


def test_a_transaction_fails_if_it_fits_neither_the_temporary_disk_nor_memory(machine):
    output = machine.python(f"""
        import resource
        db.execute({insert(50)!r})
        size = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (size + 10_000_000, -1))
        resource.setrlimit(resource.RLIMIT_FSIZE, (20_000_000, 20_000_000))
        try:
            db.execute({insert(4)!r})
        except sqlite3.OperationalError as error:
            print(error.sqlite_errorname)
        db.rollback()
        db.execute("INSERT INTO t VALUES (1, '1')")""")
    assert "SQLITE_FULL" in output
    assert machine.rows() == 1


@pytest.mark.parametrize(("way", "victim"), [("link", "program"), ("mount", "program"), ("mount", "mount")])
def test_no_data_stays_after_a_kill(machine, way, victim):
    db = machine.connect(way)
    db.exec("BEGIN")
    db.exec(insert(12))
    assert machine.disk_bytes() > MB
    assert machine.host.output("ls", "-A", machine.disk) == ""
    (machine.mount if victim == "mount" else machine.host.pools[0]).kill()
    wait_for("an empty disk", lambda: machine.disk_bytes() == 0)
    assert machine.rows() == 1


@pytest.mark.parametrize("way", WAYS)
def test_a_transaction_needs_no_writable_directory(machine, way):
    for directory in filter(os.path.isdir, ["/var/tmp", "/usr/tmp", "/tmp"]):
        machine.host.output("mount", "--bind", "-o", "ro", directory, directory)
    machine.enter = ["env", "-u", "TMPDIR", "SQLITE_TMPDIR=/nonexistent"]
    machine.connect(way).exec(insert(9))
    assert machine.rows() == 2251
    assert way == "link" or "stays in memory" in machine.mount.logged()


def test_a_child_neither_holds_nor_changes_the_file(machine):
    machine.python("""
        if os.fork() == 0:
            paths = [os.path.realpath(entry) for entry in os.scandir("/proc/self/fd")]
            try:
                db.execute("UPDATE t SET n = -1")
            except sqlite3.OperationalError:
                db.close()
                os._exit(any(path.startswith(os.environ["SQLITE_TMPDIR"]) for path in paths))
            os._exit(2)
        assert os.wait()[1] == 0
        db.execute("COMMIT")""")
    assert machine.rows() == 3000


def test_a_file_that_takes_over_the_descriptor_is_left_alone(machine):
    # Unlike tmpfs, a file system such as ext4 also reuses the inode number.
    machine.enter = ["env", f"SQLITE_TMPDIR={machine.host.work}"]
    output = machine.python("""
        os.closerange(3, 1000)
        own = os.open("own", os.O_RDWR | os.O_CREAT)
        numbers = [os.dup2(own, number) for number in range(700, 720)]
        try:
            db.execute("COMMIT")
        except sqlite3.OperationalError as error:
            print(error.sqlite_errorname)
        db.execute("INSERT INTO t VALUES (1, '1')")
        assert all(os.fstat(number).st_size == 0 for number in numbers)""")
    assert "SQLITE_IOERR_WRITE" in output
    assert machine.rows() == 1


class SlowUploads(Proxy):
    """Delays each part of a commit by a second."""

    parts = 0

    def forward(self, client, node):
        while True:
            request = frame(client)
            if request[8:16] == b"commpart"[::-1]:
                self.parts += 1
                time.sleep(1)
            node.sendall(request)
            client.sendall(frame(node))


@pytest.mark.long
def test_a_commit_outlasts_its_timeout_while_the_upload_makes_progress(launch, free_address, mount_host, stage):
    address, node = free_address(), free_address()
    proxy = SlowUploads(address, node, write=None, outage_s=0)
    launch("--listen", node, address=address)
    db = mount_host.pool(1, stage.program, "run", "--").connections[0]
    db.open(f"file:app?vfs=dqlite&servers={address}&lease=0&timeout=10").exec("CREATE TABLE t (n, text)")
    db.exec(insert(36))
    assert proxy.parts >= 18
    assert db.query(INTACT_ROWS) == [(9000,)]


def restart(mount):
    mount.stop(signal.SIGUSR2)
    mount.start()


@pytest.mark.parametrize("event", ["crash", pytest.param("reload and restart", marks=pytest.mark.long)])
def test_two_transactions_on_disk_outlive_the_worker(machine, event):
    connections = {name: machine.connect("mount", name) for name in ("first", "second")}
    for db in connections.values():
        db.exec("BEGIN")
        db.exec(insert(12))
        if event == "crash":
            machine.mount.kill_worker()
    if event != "crash":
        assert machine.mount.reload()
        restart(machine.mount)
    for name, db in connections.items():
        db.exec(insert(1))
        db.exec("COMMIT")
        assert machine.rows(name) == 3251
    assert machine.disk_bytes() == 0


@pytest.mark.long
def test_a_commit_from_disk_outlives_the_worker(machine):
    db = machine.connect("mount")
    db.exec("BEGIN")
    db.exec(insert(30))
    machine.cluster.members[0].pause()
    commit = Work(lambda: db.exec("COMMIT"))
    wait_for("the upload", lambda: unread_bytes(machine.cluster.servers) > 4096)
    machine.mount.kill_worker()
    machine.cluster.members[0].resume()
    commit.finish()
    assert (machine.rows(), machine.disk_bytes()) == (7501, 0)
