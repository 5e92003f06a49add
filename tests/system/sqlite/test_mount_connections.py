"""SQLite's cache, and reads that can never succeed, on one connection to a mount."""

import contextlib
import itertools
import sys

import pytest
from failed_requests_proxy import DATABASE, Fault, Proxy

from cluster import Refused, Work

CANTOPEN, IOERR_READ, VERSION_LOST = 14, 266, 517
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


@pytest.fixture
def proxy(launch, free_address):
    address, node = free_address(), free_address()
    proxy = Proxy(address, node, write=None, outage_s=0)
    launch("--listen", node, address=address)
    return proxy, address


@pytest.mark.parametrize(
    ("schema", "last"),
    [
        pytest.param([], VALUE, id="ordinary"),
        pytest.param(["ANALYZE"], "ALTER TABLE t ADD COLUMN c{}", id="statistics"),
        pytest.param(WORDS, "PRAGMA table_list", id="virtual"),
    ],
)
def test_a_commit_that_reports_no_error_is_stored_whichever_fetch_fails(mount_host, proxy, schema, last):
    proxy, address = proxy
    path = mount_host.mount(address, "-p", "cache_size=0", "-p", "lease=0").db / DATABASE
    db, other = mount_host.pool(2).connections
    assert attempt(other.open(path, 60), ["CREATE TABLE t AS SELECT 0 AS a", *schema])
    failures = 0
    for position in itertools.count():
        # Another commit empties the cache of SQLite, but leaves its schema.
        db.open(path, 60).query(VALUE)
        other.exec(f"UPDATE t SET a = {10 * position + 10}")
        proxy.plant(position, Fault(VERSION_LOST))
        seems_stored = attempt(db, [INCREMENT, last.format(position)])
        proxy.heal()
        assert other.query(VALUE) == [(10 * position + 10 + seems_stored,)], proxy.failed_request
        failures += not seems_stored
        if not proxy.failed_request:
            break
    assert failures


IGNORING = """
    import ctypes as c, sys
    sqlite, db, file = c.CDLL("libsqlite3.so.0"), c.c_void_p(), c.POINTER(c.c_void_p)()
    sqlite.sqlite3_open(sys.argv[1].encode(), c.byref(db))
    FILE_POINTER, METHODS, READ = 7, 19, 2
    sqlite.sqlite3_file_control(db, b"main", FILE_POINTER, c.byref(file))
    methods = (c.c_void_p * METHODS).from_buffer_copy(c.string_at(file[0], METHODS * c.sizeof(c.c_void_p)))
    Read = c.CFUNCTYPE(c.c_int, c.c_void_p, c.c_void_p, c.c_int, c.c_int64)
    read = Read(lambda *arguments, read=Read(methods[READ]): read(*arguments) and 0)
    methods[READ] = c.cast(read, c.c_void_p).value
    file[0] = c.addressof(methods)
    show = c.CFUNCTYPE(c.c_int, c.c_void_p, c.c_int, c.POINTER(c.c_char_p), c.c_void_p)(
        lambda _, count, values, names: print(values[0].decode()) or 0)
    for sql in b"PRAGMA cache_size = 5; BEGIN; SELECT count(*) FROM big", b"INSERT INTO big VALUES (1)", b"COMMIT":
        if sqlite.sqlite3_exec(db, sql, show, None, None):
            print("error")"""


def test_a_sqlite_that_ignores_a_failed_read_gets_no_wrong_row_and_commits_nothing(mount_host, proxy):
    proxy, address = proxy
    path = mount_host.mount(address, "-p", "cache_size=0", "-p", "lease=0").db / DATABASE
    other = mount_host.connect(path, 60)
    other.exec("CREATE TABLE big AS WITH n(k) AS (SELECT 1 UNION SELECT k + 1 FROM n LIMIT 99) SELECT * FROM n")
    other.exec("UPDATE big SET k = zeroblob(300 * (k % 7))")
    for position in 15, 20, 25:
        proxy.plant(position, Fault(VERSION_LOST))
        assert set(mount_host.python(IGNORING, path).split()) == {"error"}
        proxy.heal()
        assert proxy.failed_request.startswith("readpage")
    assert other.query("SELECT count(*) FROM big") == [(99,)]


@pytest.mark.parametrize("mode", ["NORMAL", "EXCLUSIVE"])
def test_a_lost_state_is_reported_as_no_damage(mount_host, proxy, mode):
    proxy, address = proxy
    path = mount_host.mount(address, "-p", "cache_size=0", "-p", "lease=0").db / DATABASE
    db = mount_host.connect(path, 60)
    db.exec("CREATE TABLE t AS SELECT 1 AS a")
    db.exec("CREATE TABLE big AS SELECT zeroblob(500000) AS b")
    db.open(path, 60).query(f"PRAGMA locking_mode = {mode}")
    db.exec("BEGIN IMMEDIATE")
    db.exec(INCREMENT)
    proxy.plant(0, Fault(VERSION_LOST))
    with pytest.raises(Refused) as caught:
        db.query("SELECT length(hex(b)) FROM big")
    assert caught.value.code == IOERR_READ
    with pytest.raises(Refused):
        db.exec("COMMIT")
    proxy.heal()
    assert db.open(path, 60).query(VALUE) == [(1,)]


def test_a_connection_fails_for_good_after_a_lost_state_and_cannot_remove_the_database(mount_host, proxy):
    proxy, address = proxy
    mount = mount_host.mount(address, "-p", "cache_size=0", "-p", "lease=0", "--allow-remove=*")
    db = mount_host.connect(mount.db / DATABASE, 60)
    db.exec("CREATE TABLE t AS SELECT 1 AS a")
    # Beside statistics, the error is one of damage.
    db.exec("ANALYZE")
    db.open(mount.db / DATABASE, 60).exec("BEGIN IMMEDIATE")
    db.query("SELECT count(*) FROM sqlite_master")
    proxy.plant(0, Fault(VERSION_LOST))
    with pytest.raises(Refused):
        db.query(VALUE)
    # Drivers lose track of a connection on which this fails.
    db.exec("ROLLBACK")
    with pytest.raises(Refused) as caught:
        db.exec(INCREMENT)
    assert caught.value.code == CANTOPEN
    assert "open it again" in mount.logged()
    mount_host.refusal("rm", mount.db / DATABASE)
    assert db.open(mount.db / DATABASE, 60).query(VALUE) == [(1,)]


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
