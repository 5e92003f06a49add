"""A program in exclusive locking mode keeps other writers out, with any of its usual settings."""

import contextlib
import signal
import sys
import textwrap
import threading

import pytest

from cluster import BUSY, PATIENCE_S, Refused, Work, wait_for

VALUE = "SELECT a FROM t"
INCREMENT = "UPDATE t SET a = a + 1"
EXCLUSIVE = "PRAGMA locking_mode = EXCLUSIVE"


@pytest.fixture
def cluster_of(serve):
    def form(count):
        cluster = serve(count)
        cluster.database = "app"
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
        return cluster

    return form


def assert_keeps_out(other):
    with pytest.raises(Refused) as caught:
        other.exec(INCREMENT)
    assert caught.value.code & 0xFF == BUSY


@pytest.mark.parametrize("first", ["SELECT 1", VALUE], ids=["at once", "after a read"])
def test_the_exclusive_mode_keeps_other_writers_out(mount_host, cluster_of, first):
    cluster = cluster_of(1)
    path = mount_host.mount(cluster.servers).db / "app"
    db, other = (each.open(path) for each in mount_host.pool(2).connections)
    db.query(first)
    assert db.query(EXCLUSIVE) == [("exclusive",)]
    db.exec("PRAGMA cache_size = 2")
    db.query("PRAGMA wal_autocheckpoint = 20")
    db.exec("CREATE TABLE big (b)")
    for end in ["COMMIT", "ROLLBACK"] * 3:
        for sql in "BEGIN", "INSERT INTO big VALUES (1)", "UPDATE big SET b = randomblob(30000)", INCREMENT, end:
            db.exec(sql)
        assert db.query(VALUE) == other.query(VALUE)
    assert_keeps_out(other)
    assert db.query("PRAGMA wal_checkpoint(TRUNCATE)") == [(0, 0, 0)]
    # As with a file, only a connection that has begun in the normal mode can return to it.
    if db.query("PRAGMA main.locking_mode = NORMAL") != [("normal",)]:
        db.open(path)
    db.exec(INCREMENT)
    other.open(path, 60).exec(INCREMENT)
    assert db.query(VALUE) == [(6,)]
    assert cluster.query("PRAGMA integrity_check") == [("ok",)]


SETTINGS = """
    import itertools, sys
    module = __import__(sys.argv[2])
    def connect(query=""):
        if module.__name__ == "apsw":
            return module.Connection(f"file:{sys.argv[1]}?{query}", flags=0x46)
        return module.connect(f"file:{sys.argv[1]}?{query}", uri=True, isolation_level=None, timeout=0)
    def run(db, *statements):
        return [list(db.execute(sql)) for sql in statements][-1]
    other, value = connect(), 1
    for mode in sys.argv[3:]:
        settings = ["PRAGMA locking_mode = EXCLUSIVE", f"PRAGMA journal_mode = {mode}", "PRAGMA synchronous = OFF"]
        for query, order in [("", order) for order in itertools.permutations(settings)] + [
            ("", [settings[0], "BEGIN EXCLUSIVE", "COMMIT", settings[1]]),
            ("vfs=unix-excl", settings),
            ("vfs=unix-excl", settings[1:]),
        ]:
            # The kernel reports the close of the last one late.
            run(other, "PRAGMA busy_timeout = 60000", "BEGIN IMMEDIATE", "COMMIT", "PRAGMA busy_timeout = 0")
            db = connect(query)
            run(db, *order, "PRAGMA cache_size = 2", "UPDATE t SET a = a + 1", "CREATE TABLE big (b)")
            run(db, "INSERT INTO big VALUES (zeroblob(50000))", "DROP TABLE big", "VACUUM")
            if mode != "OFF":
                run(db, "BEGIN", "UPDATE t SET a = 0", "ROLLBACK")
            value += 1
            assert run(db, "SELECT a FROM t") == run(other, "SELECT a FROM t") == [(value,)], (query, order)
            try:
                run(other, "UPDATE t SET a = 0")
                sys.exit(f"another one has written: {query} {order}")
            except module.Error as error:
                assert "locked" in str(error), error
            db.close()"""


@pytest.mark.parametrize("module", ["sqlite3", pytest.param("apsw", marks=pytest.mark.long)])
def test_the_usual_settings_work_in_any_order(mount_host, cluster_of, request, setting, module):
    cluster = cluster_of(1)
    python = request.getfixturevalue("apsw_python") if module == "apsw" else sys.executable
    modes = setting("MOUNT_JOURNAL_MODES", "DELETE MEMORY", long="DELETE TRUNCATE PERSIST MEMORY OFF WAL").split()
    path = mount_host.mount(cluster.servers).db / "app"
    mount_host.output(python, "-c", textwrap.dedent(SETTINGS), path, module, *modes)
    assert cluster.query("PRAGMA integrity_check") == [("ok",)]


def test_the_exclusive_mode_goes_on_after_corrected_checksums(mount_host, cluster_of, apsw_python):
    """The newest SQLite commits with the header of a frame, and then writes that header again."""
    cluster = cluster_of(1)
    sql = f"{EXCLUSIVE}; PRAGMA cache_size = 1; CREATE TABLE big AS SELECT 1 AS b; BEGIN;"
    sql += "UPDATE big SET b = randomblob(90000);" * 3 + f"COMMIT; {INCREMENT}"
    code = "import apsw, sys; list(apsw.Connection(sys.argv[1]).execute(sys.argv[2]))"
    mount_host.output(apsw_python, "-c", code, mount_host.mount(cluster.servers).db / "app", sql)
    assert cluster.query(VALUE) == [(2,)]


def test_the_exclusive_mode_outlives_the_worker_with_a_long_wal(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers)
    db, other = (each.open(mount.db / "app") for each in mount_host.pool(2).connections)
    for sql in EXCLUSIVE, "PRAGMA wal_autocheckpoint = 0", "CREATE TABLE big AS SELECT zeroblob(6000000) AS b":
        db.query(sql)
    for value, change in enumerate([mount.reload, mount.kill_worker, mount.reload], start=2):
        db.exec(INCREMENT)
        change()
        assert_keeps_out(other)
        db.exec("PRAGMA shrink_memory")
        assert db.query("SELECT length(hex(b)) FROM big") == [(12000000,)]
        assert db.query(VALUE) == cluster.query(VALUE) == [(value,)]


def test_the_exclusive_mode_does_not_begin_on_an_old_state(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers)
    db = mount_host.connect(mount.db / "app")
    for sql in VALUE, EXCLUSIVE, "BEGIN", VALUE:
        db.query(sql)
    mount.kill_worker()
    cluster.exec(INCREMENT)
    with pytest.raises(Refused):
        db.exec(f"{INCREMENT} WHERE 0")
    db.exec("ROLLBACK")
    db.exec(INCREMENT)
    assert db.query(VALUE) == [(3,)]


def test_an_exclusive_program_that_was_cut_off_is_killed_after_another_has_written(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers)
    bystander = mount_host.connect(mount.db / "app", 60)
    program = mount_host.pool(1)
    db = program.connections[0].open(mount.db / "app")
    db.query(EXCLUSIVE)
    db.exec(INCREMENT)
    mount.pause()
    cluster.members[0].restart()
    cluster.exec("UPDATE t SET a = 10")
    mount.resume()
    assert program.process.wait(PATIENCE_S) == -signal.SIGKILL
    mount.await_line("would read outdated rows, so it was killed")
    assert bystander.exec(INCREMENT) == 1
    assert cluster.query(VALUE) == [(11,)]


@pytest.mark.long
def test_an_exclusive_connection_keeps_its_lock_while_a_second_instance_waits(mount_host, cluster_of):
    """The grace of a leader is 3 s of real time, so this needs a machine that is not overloaded."""
    cluster = cluster_of(3)
    mount, elsewhere = (mount_host.mount(cluster.servers) for _ in range(2))
    db, second = mount_host.connect(mount.db / "app"), mount_host.connect(elsewhere.db / "app")
    db.query(EXCLUSIVE)
    db.exec(INCREMENT)
    stopping = threading.Event()
    refusals = []

    def intrude():
        while not stopping.wait(0.005):
            with contextlib.suppress(Refused):
                second.exec("UPDATE t SET a = 0")
            refusals.append(1)

    def replace_leader(end, begin):
        leader = cluster.leader()
        end(leader)
        wait_for("another leader", lambda: cluster.find_leader() not in (None, leader))
        begin(leader)

    intruding = Work(intrude)
    changes = [
        lambda: replace_leader(lambda node: node.kill(), lambda node: node.start()),
        lambda: cluster.lead(next(node for node in cluster.members if node is not cluster.leader())),
        lambda: replace_leader(lambda node: node.pause(), lambda node: node.resume()),
        mount.kill_worker,
        mount.reload,
    ]
    for value, change in enumerate(changes, start=3):
        # A node that has restarted gets the claim within 4 s.
        stopping.wait(5)
        change()
        count = len(refusals)
        wait_for("attempts of the second instance", lambda count=count: len(refusals) > count + 100)
        db.exec(INCREMENT)
        assert cluster.query(VALUE) == [(value,)]
    stopping.set()
    intruding.finish()
