"""Locks, modes, threads and interfaces of SQLite on a database of a cluster, below `dqlite run` or on a mount."""

import contextlib
import os
import resource
import sqlite3
import subprocess
import threading

import pytest
from link_files import link, mounted, on_the_wire, servers

NAME = "app"
PATIENCE_S = 120


@pytest.fixture
def db(each_way):
    with contextlib.closing(connect(link(name=NAME))) as db:
        db.executescript("CREATE TABLE t(a); INSERT INTO t VALUES (0)")
        yield db


def connect(name=NAME, timeout=0):
    return sqlite3.connect(name, timeout=timeout, isolation_level=None, check_same_thread=False)


def value(sql, db):
    return db.execute(sql).fetchall()[0][0]


def assert_fails(code, db, sql):
    with pytest.raises(sqlite3.Error) as caught:
        db.execute(sql)
    assert caught.value.sqlite_errorname == code


@pytest.mark.smoke
def test_locks_are_those_of_a_wal_file(db):
    local = connect(f"{NAME}.local")
    local.executescript("PRAGMA journal_mode=WAL; CREATE TABLE t(a); INSERT INTO t VALUES (0)")
    for first, second in (local, connect(f"{NAME}.local")), (db, connect()):
        # A mount cannot choose the extended code.
        outdated = "SQLITE_BUSY" if mounted() and first is db else "SQLITE_BUSY_SNAPSHOT"
        first.execute("BEGIN IMMEDIATE")
        assert_fails("SQLITE_BUSY", second, "BEGIN IMMEDIATE")
        first.execute("UPDATE t SET a = 1")
        second.execute("BEGIN")
        assert value("SELECT a FROM t", second) == 0
        first.execute("COMMIT")
        assert value("SELECT a FROM t", second) == 0
        assert_fails(outdated, second, "UPDATE t SET a = 2")
        second.execute("ROLLBACK")
        assert value("UPDATE t SET a = a + 1 RETURNING a", second) == 2


def test_a_commit_succeeds_after_the_rollback_of_pages_that_were_written_twice(db):
    db.executescript("""
        PRAGMA cache_size = 2;
        BEGIN; UPDATE t SET a = 1; SAVEPOINT s;
        WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 300)
            INSERT INTO t SELECT zeroblob(3000) FROM n;
        UPDATE t SET a = randomblob(3000) WHERE rowid > 100;
        ROLLBACK TO s; COMMIT""")
    assert on_the_wire(NAME, "SELECT group_concat(a) FROM t") == "1"


def test_a_commit_is_stored_although_sqlite_has_left_out_its_checksums(db):
    """SQLite before 3.50.2 does so after it has rolled back frames that it had overwritten."""
    db.executescript("""
        PRAGMA cache_size = 4; CREATE TABLE u(k INTEGER PRIMARY KEY, v);
        BEGIN;
        WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 20)
            INSERT INTO u SELECT k, randomblob(3000) FROM n;
        SAVEPOINT s;
        INSERT INTO u SELECT k + 100, v FROM u; INSERT INTO u SELECT k + 200, v FROM u WHERE k > 100;
        UPDATE u SET v = randomblob(3001) WHERE k BETWEEN 105 AND 115; SELECT count(v || '') FROM u;
        ROLLBACK TO s; INSERT INTO u VALUES (2000, 'kept'); COMMIT""")
    assert on_the_wire(NAME, "SELECT count(*) FROM u") == "21"


def test_a_writer_that_gives_up_keeps_no_lock(db):
    db.execute("BEGIN IMMEDIATE")
    impatient = connect(timeout=0.05)
    assert_fails("SQLITE_BUSY", impatient, "DELETE FROM t")
    db.execute("ROLLBACK")
    connect().execute("DELETE FROM t")


def test_threads_and_children_lose_no_update(db):
    def count(db):
        for _ in range(25):
            db.execute("UPDATE t SET a = a + 1")

    inherited, children = connect(timeout=PATIENCE_S), []
    value("SELECT a FROM t", inherited)
    for _ in range(2):
        if not (child := os.fork()):
            try:
                count(inherited)
            finally:
                os._exit(0)
        children.append(child)
    threads = [threading.Thread(target=count, args=[connect(timeout=PATIENCE_S)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for child in children:
        os.waitpid(child, 0)
    assert (value("SELECT a FROM t", db), on_the_wire(NAME, "SELECT a FROM t")) == (150, "150")


def test_the_modes_stay_and_other_settings_are_harmless(db):
    answers = {"journal_mode=DELETE": "wal", "journal_mode=off": "wal", "journal_mode=WAL": "wal"}
    answers |= {"locking_mode=NORMAL": "normal", "mmap_size=1000000": 0, "journal_size_limit=0": 0}
    answers |= {f"wal_checkpoint({mode})": 0 for mode in ("PASSIVE", "FULL", "RESTART", "TRUNCATE")}
    answers |= {"wal_autocheckpoint=1": 1}
    if mounted():
        # SQLite answers by it Its next statement finds the database in WAL mode again.
        modes = ("delete", "truncate", "persist", "memory", "off")
        answers |= {f"journal_mode={mode}": mode for mode in modes}
        answers |= {"journal_mode=DELETE": "delete", "mmap_size=1000000": 1000000}
    # They stay open, as in a pool.
    others = []
    for count, (pragma, answer) in enumerate(answers.items(), start=1):
        others.append(connect())
        for each in others[-1], db:
            assert value(f"PRAGMA {pragma}", each) == answer, pragma
            each.execute("UPDATE t SET a = a + 1")
            assert value("PRAGMA journal_mode", each) == "wal", pragma
        assert value("SELECT a FROM t", connect()) == 2 * count, pragma
    connect().executescript("PRAGMA page_size=8192; PRAGMA synchronous=OFF; VACUUM")
    assert value("PRAGMA page_size", db) == 4096


def test_data_version_changes_only_with_commits_of_others(db):
    before = value("PRAGMA data_version", db)
    db.execute("UPDATE t SET a = 1")
    assert value("PRAGMA data_version", db) == before
    on_the_wire(NAME, "UPDATE t SET a = 2")
    assert value("PRAGMA data_version", db) != before


def test_a_new_database_takes_an_encoding(each_way):
    db = connect(name := link())
    db.executescript("PRAGMA encoding='UTF-16le'; CREATE TABLE u AS SELECT 'ä' AS a")
    assert value("SELECT hex(a) FROM u", connect(name)) == "E400"


def test_backups_blobs_and_copies(db):
    db.execute("INSERT INTO t(rowid, a) VALUES (9, zeroblob(50000))")
    with db.blobopen("t", "a", 9) as blob:
        blob.seek(30000)
        blob.write(b"inside")
    local, other, image = (
        connect(":memory:"),
        connect(link()),
        connect(f"{NAME}.copy"),
    )
    db.backup(local, pages=3)
    local.backup(other, pages=3)
    db.execute(f"VACUUM INTO '{NAME}.copy'")
    for copy in local, other, image:
        assert value("SELECT substr(a, 30001, 6) FROM t WHERE rowid = 9", copy) == b"inside"
    assert len(db.serialize()) == 4096 * value("PRAGMA page_count", db)
    local = connect(":memory:")
    local.executescript("PRAGMA page_size=1024; CREATE TABLE u(a)")
    with pytest.raises(sqlite3.OperationalError, match="readonly"):
        local.backup(other)


def test_one_transaction_writes_to_local_files_and_clusters(db):
    far = link()
    db.executescript(f"""
        ATTACH '{far}' AS far; ATTACH '{far}.local' AS near; CREATE TEMP TABLE passing AS SELECT 5 AS a;
        BEGIN; CREATE TABLE far.u AS SELECT * FROM passing; CREATE TABLE near.u AS SELECT * FROM far.u;
        UPDATE t SET a = 5; COMMIT""")
    assert (on_the_wire(far, "SELECT a FROM u"), on_the_wire(NAME, "SELECT a FROM t")) == ("5", "5")
    assert value("SELECT a FROM u", connect(f"{far}.local")) == 5


def test_commits_beside_an_open_cursor_do_not_add_up_in_memory(each_way):
    db = connect(link(more="&cache_size=1MiB"))
    db.executescript("PRAGMA cache_size=10; CREATE TABLE u(a); INSERT INTO u VALUES (1), (2), (3), (4)")
    cursor = db.execute("SELECT rowid FROM u")
    for number in range(100):
        if number == 20:
            before_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        db.execute("UPDATE u SET a = randomblob(250000) WHERE rowid = ?", [1 + number % 2])
    assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before_kib < 10000
    assert value("PRAGMA integrity_check", db) == "ok"
    assert cursor.fetchall() == [(1,), (2,), (3,), (4,)]


def test_a_connection_notices_another_schema_with_the_same_cookie(db):
    assert value("PRAGMA schema_version", db) == 1
    on_the_wire(NAME, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
    on_the_wire(NAME, "CREATE TABLE u(b); PRAGMA schema_version = 1")
    assert on_the_wire(NAME, "PRAGMA schema_version") == "1"
    with pytest.raises(sqlite3.OperationalError, match="no such table"):
        db.execute("INSERT INTO t VALUES (1)")
    db.execute("CREATE TABLE v(c)")
    assert on_the_wire(NAME, "PRAGMA schema_version") == "2"
    on_the_wire(NAME, "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT")
    assert value("SELECT count(*) FROM sqlite_schema", db) == 0
    db.execute("CREATE TABLE w AS SELECT 3 AS d")
    assert on_the_wire(NAME, "SELECT d FROM w") == "3"


def test_a_connection_follows_a_copy_over_its_database_a_reset_and_a_drop(db):
    def manage(*arguments):
        subprocess.run([os.environ["DQLITE"], "database", *arguments, "-s", servers(), "--yes"], check=True)

    on_the_wire(f"{NAME}-other", "CREATE TABLE u(b); CREATE TABLE t(a); INSERT INTO t VALUES (7)")
    reader = connect()
    for verb in "reset", "drop":
        manage("copy", f"{NAME}-other", NAME)
        assert value("SELECT a FROM t", db) == 7
        reader.execute("BEGIN")
        assert value("SELECT count(*) FROM u", reader) == 0
        manage(verb, NAME)
        try:
            assert value("SELECT a FROM t", reader) == 7
        except sqlite3.OperationalError as error:
            assert (verb, str(error)) == ("drop", "disk I/O error")
            # A mount cannot tell whether SQLite has reported that error, so the connection stays failed.
            reader = connect() if mounted() else reader
        reader.rollback()
        with pytest.raises(sqlite3.OperationalError, match="no such table"):
            db.execute("SELECT a FROM t")
        db.execute("CREATE TABLE t AS SELECT 3 AS a")
        assert on_the_wire(NAME, "SELECT a FROM t") == "3"
        assert value("PRAGMA integrity_check", reader) == "ok"
