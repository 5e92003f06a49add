"""Results in which a link, a mount or a SQL client could differ from a file, beside new databases and leaders."""

import sqlite3
import sys
import textwrap
import time

import pytest

from cluster import BUSY, PATIENCE_S, Work, wait_for
from harness import SUPPORT
from harness.mounting import SIDECAR

# The code with which a commit reports an unknown outcome.
LEADERSHIP_LOST = 10506
PRELUDE = """
import os, signal, sqlite3, sys
def connect(name, timeout=60):
    return sqlite3.connect(name, isolation_level=None, uri=True, timeout=timeout)
def code_of(db, sql):
    try:
        db.execute(sql).fetchall()
    except sqlite3.Error as error:
        return error.sqlite_errorcode
"""
VALUE = "SELECT a FROM t"
INCREMENT = "UPDATE t SET a = a + 1"


@pytest.fixture
def cluster_of(serve):
    def form(count):
        cluster = serve(count)
        cluster.database = "app"
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
        return cluster

    return form


@pytest.fixture
def python(mount_host, stage):
    """Runs code below `dqlite run`, and returns the lines of its output."""

    def run(code, *arguments):
        command = ["env", "DQLITE_VFS_QUIET=1", stage.program, "run", "--", sys.executable, "-c"]
        return mount_host.output(*command, PRELUDE + textwrap.dedent(code), *arguments).splitlines()

    return run


def uri(cluster, name="app"):
    return f"file:{name}?vfs=dqlite&servers={cluster.servers}&timeout={PATIENCE_S}"


FIRST_STATEMENTS = """
    for number, first in enumerate([
        "",
        "PRAGMA auto_vacuum = FULL",
        "PRAGMA synchronous = 1; PRAGMA auto_vacuum = 2; PRAGMA journal_mode = WAL",
        "PRAGMA page_size = 4096; PRAGMA auto_vacuum = 1; PRAGMA auto_vacuum = INCREMENTAL",
        "PRAGMA auto_vacuum = NONE",
        "BEGIN IMMEDIATE; CREATE TABLE u (a); ROLLBACK",
        "PRAGMA journal_mode = WAL; PRAGMA page_size = 8192",
        "PRAGMA journal_mode = WAL; PRAGMA page_size = 1024",
        "PRAGMA page_size = 1024; BEGIN IMMEDIATE; CREATE TABLE u (a); COMMIT",
        "PRAGMA page_size = 65536",
        "PRAGMA page_size = 8192; PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = MEMORY",
        "PRAGMA synchronous = 1; PRAGMA locking_mode = EXCLUSIVE; BEGIN; CREATE TABLE u (a); ROLLBACK",
        "PRAGMA journal_mode = DELETE; PRAGMA user_version = 1; VACUUM",
    ]):
        name = sys.argv[1].replace("NAME", f"{sys.argv[2]}{number}")
        db = connect(name)
        db.executescript(f"{first}; CREATE TABLE t AS SELECT zeroblob(200000); DELETE FROM t")
        db.executescript("PRAGMA incremental_vacuum")
        db.close()
        db = connect(name)
        state = "SELECT auto_vacuum, freelist_count > 0 FROM pragma_auto_vacuum, pragma_freelist_count"
        print(first, db.execute(state).fetchall(), db.execute("PRAGMA integrity_check").fetchall())
"""


def test_auto_vacuum_before_the_first_table_works_and_page_size_does_no_harm(mount_host, cluster_of, python):
    cluster = cluster_of(1)
    expected = python(FIRST_STATEMENTS, "NAME", "file")
    assert python(FIRST_STATEMENTS, uri(cluster, "NAME"), "link") == expected
    assert python(FIRST_STATEMENTS, mount_host.mount(cluster.servers).db / "NAME", "mount") == expected


def test_unix_excl_works_on_a_mount_below_dqlite_run(mount_host, cluster_of, python):
    path = mount_host.mount(cluster_of(1).servers).db / "app"
    code = f"""
        db = connect(f"file:{path}?vfs=unix-excl")
        print(code_of(db, "{INCREMENT}"), code_of(connect("{path}", 0), "{INCREMENT}"))
    """
    assert python(code) == [f"None {BUSY}"]


def test_a_refused_commit_does_not_deny_that_of_an_earlier_database(cluster_of, python, stage, run):
    cluster = cluster_of(1)
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a", "other")
    run(stage.program, "database", "limit", "-s", cluster.servers, "other", "1MB")
    code = """
        for main in sys.argv[1], ":memory:":
            db = connect(main)
            db.execute("ATTACH ? AS other", [sys.argv[2]])
            db.executescript("BEGIN; CREATE TABLE main.new (a); UPDATE other.t SET a = zeroblob(1500000)")
            print(code_of(db, "COMMIT"), "nothing" in db.execute("PRAGMA other.dqlite_last_error").fetchone()[0])
    """
    expected = [f"{LEADERSHIP_LOST} False", f"{sqlite3.SQLITE_FULL} True"]
    assert python(code, uri(cluster), uri(cluster, "other")) == expected
    assert cluster.query("SELECT count(*) FROM new") == [(0,)]


def test_a_link_keeps_the_other_processes_of_its_machine_out_when_the_leader_changes(cluster_of, python, work):
    cluster = cluster_of(1)
    code = f"""
        import time
        db = connect(sys.argv[1])
        db.executescript("BEGIN IMMEDIATE; {INCREMENT}")
        open("{work}/begun", "w").close()
        while not os.path.exists("{work}/tried"):
            time.sleep(0.05)
        db.execute("COMMIT")
    """
    writing = Work(lambda: python(code, uri(cluster)))
    wait_for("the transaction", (work / "begun").exists)
    cluster.members[0].kill()
    cluster.members[0].start()
    other = f"print(code_of(connect(sys.argv[1], float(sys.argv[2])), '{INCREMENT}'))"
    try:
        assert [python(other, uri(cluster), timeout) for timeout in (0, 0.5)] == [[str(BUSY)]] * 2
    finally:
        (work / "tried").touch()
    writing.finish()
    assert python(other, uri(cluster), PATIENCE_S) == ["None"]
    assert cluster.query(VALUE) == [(3,)]


def test_a_handled_signal_ends_no_pause_in_a_sidecar(mount_host, cluster_of, work):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers, f"--timeout={PATIENCE_S}s", "-p", "lease=0", user=SIDECAR)
    code = f"""
        sys.path.append("{SUPPORT}")
        from suspension import suspend_all
        db = connect("{mount.db}/app", 0)
        db.executescript("BEGIN; {VALUE}")
        suspend_all([{cluster.members[0].process.pid}])
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
        open("{work}/begun", "w").close()
        db.execute("{INCREMENT}")
        db.execute("COMMIT")
        signal.setitimer(signal.ITIMER_REAL, 0)
    """
    writing = Work(lambda: mount_host.python(PRELUDE + textwrap.dedent(code)))
    wait_for("the transaction", (work / "begun").exists)
    time.sleep(2)
    cluster.members[0].resume()
    writing.finish()
    assert cluster.query(VALUE) == [(2,)]


def test_a_select_can_optimize_a_full_text_index(cluster_of):
    cluster = cluster_of(1)
    for sql in "CREATE VIRTUAL TABLE f USING fts4 (a)", "INSERT INTO f VALUES ('a')", "INSERT INTO f VALUES ('b')":
        cluster.exec(sql)
    assert cluster.query("SELECT optimize(f) FROM f LIMIT 1") == [("Index optimized",)]
    assert cluster.query("SELECT count(*) FROM f_segdir") == [(1,)]


def test_a_query_has_the_new_columns_with_a_c_leader(members, stage, run):
    cluster = members("C")
    sql = "CREATE TABLE t AS SELECT 1 AS a; SELECT * FROM t; ALTER TABLE t ADD b DEFAULT 2; SELECT * FROM t;"
    assert run(stage.program, "-s", cluster.members[0].address, "app", sql).split() == ["1", "1|2"]
