"""Connections outlive the processes of their mount."""

import itertools
import shutil
import signal
import threading
import time
from collections import Counter
from pathlib import Path

import pytest

from cluster import Refused, Work, wait_for

CANTOPEN = 14
VALUE = "SELECT a FROM t"
INCREMENT = "UPDATE t SET a = a + 1"
# Ways in which another worker takes over without a crash.
PAUSES = {
    "reload": lambda mount: mount.reload(),
    "stop": lambda mount: mount.stop() or mount.start(),
    "restart": lambda mount: mount.stop(signal.SIGUSR2) or mount.start(),
    "kill-supervisor": lambda mount: mount.kill_supervisor() or mount.start(),
}


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.database = "app"
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
    return cluster


@pytest.fixture
def mount(mount_host, cluster):
    return mount_host.mount(cluster.servers, "--timeout=2m")


def primary_code(call, sql):
    with pytest.raises(Refused) as caught:
        call(sql)
    return caught.value.code & 0xFF


@pytest.mark.smoke
def test_idle_connections_only_pause(mount_host, cluster, mount):
    db, *unused = (connection.open(mount.db / "app") for connection in mount_host.pool(6).connections)
    db.exec(INCREMENT)
    for change, first_use in zip([*PAUSES.values(), type(mount).kill_worker], unused):
        change(mount)
        cluster.exec(INCREMENT)
        assert db.query(VALUE) == cluster.query(VALUE)
        first_use.exec(INCREMENT)
        db.exec(INCREMENT)
    assert cluster.query(VALUE) == [(17,)]
    mount.stop()
    assert str(mount.directory) not in mount_host.output("cat", "/proc/self/mounts")
    assert mount_host.pools[0].close() == 0
    wait_for("the end of the worker", lambda: not mount.workers())


@pytest.mark.long
def test_a_first_statement_waits_while_nothing_is_mounted(mount_host, cluster, mount):
    db = mount_host.connect(mount.db / "app")
    mount.stop()
    writing = Work(lambda: db.exec(INCREMENT))
    time.sleep(0.5)
    mount.start()
    writing.finish()
    assert cluster.query(VALUE) == [(2,)]


@pytest.mark.long
def test_two_signals_a_replaced_link_and_an_outage_end_no_connection(mount_host, cluster, work):
    link = work / "data.db"
    link.symlink_to("mount1/db/other")
    mount = mount_host.mount(cluster.servers, "--timeout=8s", f"--link={link}=other")
    db = mount_host.connect(mount.db / "app")
    db.exec("BEGIN")
    assert db.query(VALUE) == [(1,)]
    link.unlink()
    link.touch()
    cluster.members[0].kill()
    wait_for("the end of the command", lambda: mount.process.terminate() or not mount.is_running())
    db.exec("COMMIT")
    mount.start()
    cluster.members[0].start()
    assert db.exec(INCREMENT) == 1


class Server:
    """A pool whose connections write pairs of rows. One of them reconnects."""

    def __init__(self, mount_host, path, reconnects):
        self.path = path
        self.stopping = threading.Event()
        self.acknowledged = []
        self.commits = Counter()
        pool = [connection.open(path, 60) for connection in mount_host.pool(4).connections]
        pool[0].exec("CREATE TABLE notes (text)")
        self.writers = [
            Work(lambda db=db, name=name: self.write(db, name, reconnects and name == 0))
            for name, db in enumerate(pool)
        ]

    def write(self, db, name, reconnects):
        while not self.stopping.wait(0.005):
            text = f"{name} {self.commits[name]}"
            if reconnects:
                db.open(self.path, 60)
            db.exec("BEGIN IMMEDIATE")
            for _ in range(2):
                db.exec(f"INSERT INTO notes VALUES ('{text}')")
            db.exec("COMMIT")
            self.acknowledged += [(text,)] * 2
            self.commits[name] += 1

    def await_commits(self):
        """Returns when each connection has committed."""
        before = self.commits.copy()
        wait_for("commits", lambda: len(self.commits - before) == 4 or any(w.error for w in self.writers))

    def finish(self):
        self.stopping.set()
        for writer in self.writers:
            writer.finish()


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "way", ["reload", "kill-worker", *(pytest.param(way, marks=pytest.mark.long) for way in list(PAUSES)[1:])]
)
def test_a_pool_writes_through_changes_of_the_worker(mount_host, cluster, mount, setting, way):
    # Between a stop and a start, nothing is mounted that a program could open.
    server = Server(mount_host, mount.db / "new", reconnects=way != "stop")
    server.await_commits()
    for _ in range(setting("MOUNT_CHANGES", 5, long=50)):
        PAUSES.get(way, type(mount).kill_worker)(mount)
        server.await_commits()
    server.finish()
    print(f"{way}: {server.commits.total()} commits")
    assert "not reloaded" not in mount.logged()
    assert sorted(cluster.query("SELECT text FROM notes", "new")) == sorted(server.acknowledged)
    assert cluster.query("PRAGMA integrity_check", "new") == [("ok",)]


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
@pytest.mark.parametrize("way", ["kill-worker", *(pytest.param(way, marks=pytest.mark.long) for way in PAUSES)])
def test_open_transactions_outlive_the_worker(mount_host, cluster, mount, way, locking):
    cluster.exec("CREATE TABLE big AS SELECT randomblob(100000) AS b")
    db, reader, other = (each.open(mount.db / "app") for each in mount_host.pool(3).connections)
    reader.exec("BEGIN")
    assert reader.query(VALUE) == [(1,)]
    [(old_blob,)] = cluster.query("SELECT hex(b) FROM big")
    cluster.exec("UPDATE big SET b = randomblob(100000)")
    settings = f"PRAGMA locking_mode = {locking}", "PRAGMA cache_size = 5"
    # With that cache, SQLite has the changed pages only in its WAL.
    for sql in *settings, INCREMENT, "BEGIN IMMEDIATE", INCREMENT, "UPDATE big SET b = zeroblob(200000)":
        db.query(sql)
    for _ in range(2):
        PAUSES.get(way, type(mount).kill_worker)(mount)
        with pytest.raises(Refused, match="locked"):
            other.exec(INCREMENT)
        assert db.query("SELECT b = zeroblob(200000) FROM big") == [(1,)]
        db.exec(INCREMENT)
    db.exec("COMMIT")
    assert db.query(VALUE) == cluster.query(VALUE) == [(5,)]
    assert reader.query("SELECT a, hex(b) FROM t, big") == [(1, old_blob)]
    assert cluster.query("PRAGMA integrity_check") == [("ok",)]


def unread_bytes(address):
    """The longest queue of a socket of a server."""
    port = f":{int(address.rpartition(':')[2]):04X}"
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return max(int(row[4].partition(":")[2], 16) for row in rows if row[1].endswith(port))


def is_stopped(pid):
    return all(") T " in stat.read_text() for stat in Path(f"/proc/{pid}/task").glob("*/stat"))


@pytest.mark.parametrize("locking", ["NORMAL", pytest.param("EXCLUSIVE", marks=pytest.mark.long)])
def test_a_commit_under_way_is_stored_once(mount_host, cluster, mount, locking):
    [node] = cluster.members
    cluster.exec("CREATE TABLE pad AS SELECT randomblob(3000) AS b FROM json_each('[1, 2, 3, 4, 5, 6]')")
    db = mount_host.connect(mount.db / "app", 30)
    value = 1
    for rewrites_frames, is_stored in itertools.product([False, True], repeat=2):
        if locking == "EXCLUSIVE":
            db.open(mount.db / "app", 30).exec("PRAGMA locking_mode = EXCLUSIVE")
        db.exec("PRAGMA cache_size = 1")
        db.exec("BEGIN IMMEDIATE")
        for _ in range(2 * rewrites_frames):
            db.exec("UPDATE pad SET b = randomblob(3000)")
        db.exec(INCREMENT)
        node.pause()
        wait_for("the pause of the node", lambda: is_stopped(node.process.pid))
        committing = Work(lambda: db.exec("COMMIT"))
        # In exclusive mode, the commit may wait behind a renewal of the lock.
        wait_for("the commit", lambda: unread_bytes(node.address) > 4096 * (locking == "NORMAL"))
        mount.pause()
        wait_for("the pause of the worker", lambda: is_stopped(*mount.workers()))
        (node.resume if is_stored else node.restart)()
        if locking == "NORMAL":
            wait_for("the outcome", lambda now=value + is_stored: cluster.query(VALUE) == [(now,)])
        mount.kill_worker()
        committing.finish()
        value += 1
        assert db.query(VALUE) == cluster.query(VALUE) == [(value,)]


@pytest.mark.parametrize("end", ["stop", pytest.param("kill_supervisor", marks=pytest.mark.long)])
def test_without_a_successor_connections_fail_for_good(mount_host, cluster, end):
    mount = mount_host.mount(cluster.servers, "--timeout=3s")
    idle, reading = (connection.open(mount.db / "app") for connection in mount_host.pool(2).connections)
    reading.exec("BEGIN")
    assert idle.query(VALUE) == reading.query(VALUE) == [(1,)]
    getattr(mount, end)()
    cluster.exec(INCREMENT)
    wait_for("the end of the worker", lambda: not mount.workers())
    reading.exec("COMMIT")
    assert [primary_code(db.query, VALUE) for db in (idle, reading, idle)] == [CANTOPEN] * 3
    assert str(mount.directory) not in mount_host.output("cat", "/proc/self/mounts")


@pytest.mark.long
def test_a_mount_of_another_cluster_takes_no_connection_over(mount_host, cluster, mount, stage, serve):
    db = mount_host.connect(mount.db / "app")
    assert db.query(VALUE) == [(1,)]
    other = serve(1).servers
    mount.stop(signal.SIGUSR2)
    mount_host.mount_at(mount.directory, stage.program, other)
    assert primary_code(db.query, VALUE) == CANTOPEN
    assert mount_host.output("ls", mount.db) == ""


@pytest.mark.long
def test_a_reload_runs_the_installed_program_unless_that_is_broken(mount_host, cluster, stage, work):
    installed = work / "dqlite"

    def install(program):
        installed.unlink(missing_ok=True)
        shutil.copy(program, installed)

    install(stage.program)
    mount = mount_host.mount(cluster.servers, program=installed)
    db = mount_host.connect(mount.db / "app")
    install(shutil.which("false"))
    assert not mount.reload()
    db.exec(INCREMENT)
    mount.kill_worker()
    db.exec(INCREMENT)
    install(stage.program)
    assert mount.reload()
    assert installed.samefile(f"/proc/{mount.workers()[0]}/exe")
    assert db.query(VALUE) == [(3,)]


@pytest.mark.long
def test_the_mount_ends_if_no_worker_can_start(mount_host, cluster, work):
    servers = work / "cluster.yaml"
    servers.write_text(f"- ID: 1\n  Address: {cluster.servers}\n  Role: 0\n")
    mount = mount_host.mount(f"file://{servers}", "--timeout=3s")
    db = mount_host.connect(mount.db / "app")
    assert db.query(VALUE) == [(1,)]
    servers.unlink()
    mount.signal_workers(signal.SIGKILL)
    assert primary_code(db.query, VALUE) == CANTOPEN
    assert mount.process.wait(60) == 1
    assert "cluster.yaml" in mount.logged()
