"""SQLite's cache, locking modes and hidden rollbacks, on one connection to a mount."""

import contextlib
import itertools
import sys

import pytest
from failing_proxy import DATABASE, Fault, Proxy

from cluster import BUSY, Refused, Work

VERSION_LOST = 517
VALUE = "SELECT a FROM t"
INCREMENT = "UPDATE t SET a = a + 1"
WORDS = ["CREATE VIRTUAL TABLE one USING fts5(text)", "CREATE VIRTUAL TABLE two USING fts5(text)"]


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.database = "app"
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
    return cluster


@pytest.fixture
def path(mount_host, cluster):
    return mount_host.mount(cluster.servers).db / "app"


def attempt(db, statements):
    """Runs a transaction as CPython does, whose commit() does nothing if SQLite has rolled back."""
    try:
        for sql in "BEGIN", *statements, "COMMIT":
            db.query(sql)
    except Refused as error:
        with contextlib.suppress(Refused):
            db.exec("ROLLBACK")
        return "no transaction is active" in str(error)
    return True


@pytest.mark.parametrize(
    ("schema", "last", "errors_max"),
    [
        pytest.param([], VALUE, 1, id="ordinary"),
        pytest.param(["ANALYZE"], "ALTER TABLE t ADD COLUMN c{}", 2, id="statistics"),
        pytest.param(WORDS, "PRAGMA table_list", 2, id="virtual"),
    ],
)
def test_a_failed_fetch_is_told_before_the_commit(mount_host, launch, free_address, schema, last, errors_max):
    address = free_address()
    node = free_address()
    proxy = Proxy(address, node, write=None, outage_s=0)
    launch("--listen", node, address=address)
    path = mount_host.mount(address, "-p", "cache_size=0", "-p", "lease=0").db / DATABASE
    db, other = mount_host.pool(2).connections
    assert attempt(other.open(path), ["CREATE TABLE t AS SELECT 0 AS a", *schema])
    counts = []
    for position in itertools.count():
        # Another commit empties the cache of SQLite, but leaves its schema.
        db.open(path).query(VALUE)
        other.exec("UPDATE t SET a = -1")
        proxy.plant(position, Fault(VERSION_LOST))
        counts.append(next(n for n in range(9) if attempt(db, [INCREMENT, last.format(position)])))
        proxy.heal()
        assert other.query(VALUE) == [(0,)], proxy.failed_request
        if not proxy.failed_request:
            break
    assert 1 <= max(counts) <= errors_max


@pytest.mark.parametrize("first", ["SELECT 1", VALUE], ids=["at once", "after a read"])
def test_the_exclusive_mode_keeps_other_writers_out(mount_host, cluster, path, first):
    db, other = (each.open(path) for each in mount_host.pool(2).connections)
    db.query(first)
    assert db.query("PRAGMA locking_mode = EXCLUSIVE") == [("exclusive",)]
    db.exec("PRAGMA cache_size = 2")
    db.query("PRAGMA wal_autocheckpoint = 20")
    db.exec("CREATE TABLE big (b)")
    for end in ["COMMIT", "ROLLBACK"] * 3:
        for sql in (
            "BEGIN",
            "INSERT INTO big VALUES (1)",
            "UPDATE big SET b = randomblob(30000)",
            INCREMENT,
            end,
        ):
            db.exec(sql)
        assert db.query(VALUE) == other.query(VALUE)
    with pytest.raises(Refused) as caught:
        other.exec(INCREMENT)
    assert caught.value.code == BUSY
    assert db.query("PRAGMA wal_checkpoint(TRUNCATE)") == [(0, 0, 0)]
    # As with a file, only a connection that has begun in the normal mode can return to it.
    if db.query("PRAGMA main.locking_mode = NORMAL") != [("normal",)]:
        db.open(path)
    db.exec(INCREMENT)
    other.open(path, 60).exec(INCREMENT)
    assert db.query(VALUE) == [(6,)]
    assert cluster.query("PRAGMA integrity_check") == [("ok",)]


def test_the_exclusive_mode_refuses_other_journal_modes_and_loses_nothing(mount_host, cluster, path):
    db = mount_host.connect(path)
    for value, mode in enumerate(["DELETE", "TRUNCATE", "MEMORY", "OFF"], start=2):
        db.open(path, 60).query("PRAGMA locking_mode = EXCLUSIVE")
        db.exec("UPDATE t SET a = a - 1")
        with pytest.raises(Refused):
            db.query(f"PRAGMA journal_mode = {mode}")
        db.open(path, 60).exec("UPDATE t SET a = a + 2")
        assert db.query(VALUE) == cluster.query(VALUE) == [(value,)], mode


def test_the_header_is_that_of_the_database(mount_host, cluster, path):
    for sql in "PRAGMA user_version = 7", "PRAGMA application_id = 9", "CREATE TABLE u (a)":
        cluster.exec(sql)
    code = """if True:
        import os, struct, sys
        for flags in os.O_RDONLY, os.O_RDWR:
            print(*struct.unpack_from(">28xI28xI4xI", os.read(os.open(sys.argv[1], flags), 100)))"""
    assert mount_host.output(sys.executable, "-c", code, path) == "3 7 9\n3 7 9"


@pytest.mark.takes(15)
def test_no_cache_answers_after_the_mount_has_vanished_in_a_transaction(mount_host, path):
    """Each connection has another read lock when its unlock fails."""
    histories = [[VALUE] * count for count in range(5)]
    histories += [[INCREMENT, f"PRAGMA wal_checkpoint({mode})"] for mode in ("PASSIVE", "TRUNCATE")]
    histories += [[INCREMENT], [INCREMENT, VALUE], ["BEGIN", INCREMENT, "ROLLBACK"]]
    connections = mount_host.pool(len(histories)).connections
    for db, history in zip(connections, histories):
        db.open(path, 60)
        for sql in *history, "BEGIN", VALUE:
            db.query(sql)
    # This cuts the kernel off from all processes of the mount at once, and then finds the directory busy.
    mount_host.attempt("umount", "--force", path.parent.parent)

    def read_again(db):
        db.exec("COMMIT")
        with pytest.raises(Refused):
            db.query(VALUE)

    for work in [Work(lambda db=db: read_again(db)) for db in connections]:
        work.finish()


def test_the_exclusive_mode_goes_on_after_corrected_checksums(mount_host, cluster, path, apsw_python):
    """The newest SQLite commits with the header of a frame, and then writes that header again."""
    sql = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA cache_size = 1; CREATE TABLE big AS SELECT 1 AS b; BEGIN;"
    sql += "UPDATE big SET b = randomblob(90000);" * 3 + f"COMMIT; {INCREMENT}"
    code = "import apsw, sys; list(apsw.Connection(sys.argv[1]).execute(sys.argv[2]))"
    mount_host.output(apsw_python, "-c", code, path, sql)
    assert cluster.query(VALUE) == [(2,)]


def test_the_exclusive_mode_outlives_the_worker(mount_host, cluster):
    mount = mount_host.mount(cluster.servers)
    db = mount_host.connect(mount.db / "app")
    db.query("PRAGMA locking_mode = EXCLUSIVE")
    for value, change in enumerate([mount.reload, mount.kill_worker, mount.reload], start=2):
        db.exec(INCREMENT)
        change()
        db.exec("PRAGMA shrink_memory")
        assert db.query(VALUE) == cluster.query(VALUE) == [(value,)]


@pytest.mark.parametrize("locking", ["NORMAL", "EXCLUSIVE"])
def test_a_spill_after_a_crash_splits_no_transaction(mount_host, cluster, locking):
    for sql in *WORDS, "CREATE TABLE big (b)":
        cluster.exec(sql)
    mount = mount_host.mount(cluster.servers)
    db = mount_host.connect(mount.db / "app")
    settings = f"PRAGMA locking_mode = {locking}", "PRAGMA cache_size = 10"
    for sql in *settings, "BEGIN IMMEDIATE", INCREMENT, "INSERT INTO big VALUES (randomblob(200000))":
        db.query(sql)
    mount.kill_worker()
    with pytest.raises(Refused):
        for sql in "PRAGMA table_list", "INSERT INTO t VALUES (7)", "COMMIT":
            db.query(sql)
    assert cluster.query(VALUE) == [(1,)]


def test_the_exclusive_mode_does_not_begin_in_a_lost_transaction(mount_host, cluster):
    mount = mount_host.mount(cluster.servers)
    db = mount_host.connect(mount.db / "app")
    for sql in VALUE, "PRAGMA locking_mode = EXCLUSIVE", "BEGIN", VALUE:
        db.query(sql)
    mount.kill_worker()
    cluster.exec(INCREMENT)
    with pytest.raises(Refused):
        db.exec(f"{INCREMENT} WHERE 0")
    db.exec("ROLLBACK")
    db.exec(INCREMENT)
    assert db.query(VALUE) == [(3,)]
