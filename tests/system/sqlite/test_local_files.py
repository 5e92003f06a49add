"""Under a lock, no write stays in an ordinary SQLite file by accident."""

import json
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from cluster import PATIENCE_S, wait_for
from instances import LOCK_LOST

PRELUDE = """
import os, socket, sqlite3, sys, time
def connect(path):
    return sqlite3.connect(path, isolation_level=None)
def attempt(db, sql):
    try:
        db.executescript(sql)
        print("done")
    except sqlite3.Error as error:
        print(error.sqlite_errorname)
"""
OPEN_LINK = "link = connect('app.db'); link.execute('SELECT * FROM t').fetchall()\n"
REFUSED = "SQLITE_READONLY"
# As a program with SQLite built in.
UNLOADED = ["env", "-u", "LD_PRELOAD"]


@pytest.fixture
def servers(serve, dqlite):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 42 AS a", "app")
    dqlite("link", "-s", cluster.servers, "app", "app.db")
    return cluster.servers


@pytest.fixture
def locked(dqlite, servers):
    """locked(source, *options) runs Python code under the lock, checks the exit code, and returns all output."""

    def call(source, *options, code=0, enter=(), lock=("--lock-for=app.db",)):
        program = *enter, sys.executable, "-Su", "-c", PRELUDE + source
        return dqlite("run", *lock, "--lock-timeout=10m", *options, "--", *program, code=code)

    return call


def results(output):
    return [line for line in output.splitlines() if not line.startswith("dqlite:")]


def local(path, sql):
    with closing(sqlite3.connect(path, isolation_level=None)) as db:
        return [db.execute(statement).fetchall() for statement in sql.split(";")][-1]


@pytest.mark.smoke
def test_a_file_beside_the_link_takes_writes_only_if_it_is_named(locked, servers, work):
    (work / "other").mkdir()
    source = OPEN_LINK + """
for path in "a.db", "b.db", "other/c.db":
    attempt(connect(path), "VACUUM; CREATE TABLE u (a); DROP TABLE u")
"""
    output = locked(source)
    assert results(output) == [REFUSED, REFUSED, "done"]
    assert "`dqlite link`" in output and "`--local a.db`" in output
    assert results(locked(source, lock=["-s", servers, "--lock=app"])) == [REFUSED, REFUSED, "done"]
    assert results(locked(source, "--local=a*")) == ["done", REFUSED, "done"]
    assert results(locked(source, "--local=x", "--local=other/../b.db")) == [REFUSED, "done", "done"]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_an_existing_file_can_be_read_and_no_kind_of_write_changes_it(locked, work, journal):
    local(work / "old.db", f"PRAGMA journal_mode = {journal}; CREATE TABLE o AS SELECT x'00' AS a")
    source = """
link.execute("ATTACH 'old.db' AS old")
attempt(link, "INSERT INTO t SELECT a FROM o")
attempt(link, "DELETE FROM o")
attempt(link, "DETACH old")
for sql in (
    "INSERT INTO o VALUES ('vacuum')", "PRAGMA user_version = 1", "BEGIN IMMEDIATE; DELETE FROM o; COMMIT",
    "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = WAL; DELETE FROM o",
):
    attempt(db := connect("old.db"), sql)
    db.close()
try:
    connect("old.db").blobopen("o", "a", 1).write(b"x")
except sqlite3.Error as error:
    print(error.sqlite_errorname)
"""
    assert results(locked(OPEN_LINK + source)) == ["done", REFUSED, "done", *[REFUSED] * 5]
    assert local(work / "old.db", "SELECT a, user_version FROM o, pragma_user_version") == [(b"\0", 0)]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_a_connection_that_would_skip_the_write_lock_cannot_write(locked, work, journal):
    local(work / "old.db", f"PRAGMA journal_mode = {journal}; CREATE TABLE o AS SELECT 1 AS a")
    source = """
exclusive, attach = "PRAGMA locking_mode = EXCLUSIVE", "ATTACH 'old.db' AS old"
def fails(db, *steps):
    for sql in steps:
        try:
            db.execute(sql).fetchall()
        except sqlite3.Error:
            pass
    attempt(db, "DELETE FROM o")
    db.close()
fails(sqlite3.connect("file:old.db?nolock=1", uri=True, isolation_level=None))
for first, second in (attach, exclusive), (exclusive, attach):
    for step in "SELECT 1", "VACUUM old", "PRAGMA journal_mode = WAL", "PRAGMA journal_mode = OFF":
        fails(connect(":memory:"), first, second, step)
unfetched = (db := connect("old.db")).execute("PRAGMA journal_mode")
fails(db)
del unfetched
fails(connect(":memory:"), attach, "PRAGMA journal_mode = DELETE", exclusive, "VACUUM old")
switches = [f"PRAGMA journal_mode = {mode}" for mode in ("WAL", "DELETE", "WAL")]
fails(connect(":memory:"), attach, switches[0], "SELECT * FROM o", *switches[1:], exclusive)
attempt(connect(":memory:"), f"{exclusive}; CREATE TABLE m (a); VACUUM INTO 'copy.db'")
"""
    *failures, backup = results(locked(OPEN_LINK + source))
    assert len(failures) == 12 and "done" not in failures and backup == "done"
    assert local(work / "old.db", "SELECT a FROM o") == [(1,)]


def test_backups_may_be_created_and_replaced_beside_the_link(locked, work):
    source = """
link.execute("/* nightly */ VACUUM INTO 'vacuumed.db'")
for _ in range(3):
    link.execute("UPDATE t SET a = a + 1")
    link.backup(copy := connect("copy.db"))
    time.sleep(0.5)
    copy.close()
attempt(connect("copy.db"), "DELETE FROM t")
"""
    assert results(locked(OPEN_LINK + source)) == [REFUSED]
    assert [local(work / name, "SELECT a FROM t") for name in ("vacuumed.db", "copy.db")] == [[(42,)], [(45,)]]


@pytest.mark.parametrize("journal", ["DELETE", "WAL"])
def test_a_program_with_sqlite_built_in_is_killed_for_commits_but_not_for_backups(dqlite, servers, work, journal):
    def locked(source, code):
        source = PRELUDE + f"db = connect('cache.db'); db.execute('PRAGMA journal_mode = {journal}')\n" + source
        program = *UNLOADED, sys.executable, "-S", "-c", source
        # A helper that has our extension must not make the file count as guarded for ever.
        script = 'sqlite3 app.db .tables; sqlite3 cache.db .tables; exec "$@"'
        return dqlite("run", "--lock-for=app.db", "--", "sh", "-c", script, "sh", *program, code=code)

    backups = """
(source := connect(':memory:')).execute('CREATE TABLE u (a)')
for _ in range(3):
    source.backup(db)
    time.sleep(0.7)
    db.close()
    db = connect('cache.db')
    time.sleep(0.7)
"""
    locked(backups, 0)
    commits = "for _ in range(200): db.execute('INSERT INTO u VALUES (1)'); time.sleep(0.1)"
    assert f"killed the program: it writes to the local file {work}/cache.db" in locked(commits, LOCK_LOST)


def test_a_holder_that_writes_only_a_local_file_is_ended(locked, work):
    (work / "other").mkdir()
    write = "connect('other/app.db').executescript('CREATE TABLE IF NOT EXISTS u (a); INSERT INTO u VALUES (1)')\n"
    message = f"it writes to the local file {work}/other/app.db, and has never opened the database app"
    assert f"killed the program: {message}" in locked(write + "time.sleep(100)", code=LOCK_LOST)
    assert message in locked(write, code=LOCK_LOST)
    assert locked(write, "--local=other/*") == ""
    assert locked(write + OPEN_LINK) == ""
    assert locked("connect('other/app.db').execute('SELECT * FROM u')") == ""


def test_a_sql_client_counts_as_having_opened_the_database(locked, servers, stage, work, run, dqlite):
    (work / "other").mkdir()
    write = "connect('other/cache.db').executescript('CREATE TABLE IF NOT EXISTS u (a); INSERT INTO u VALUES (1)')\n"
    assert locked(write + f"os.system('{stage.program} -s {servers} app .tables')") == "t\n"
    # A foreign driver sends no report.
    host, port = servers.split(":")
    connect = f"node = socket.create_connection(('{host}', {port})); sys.stdin.read()"
    command = "run", "--lock-for=app.db", "--lock-timeout=10m", "--", sys.executable, "-Sc"
    holder = run.start(stage.program, *command, PRELUDE + write + connect, stdin=subprocess.PIPE, cwd=work)

    def has_opened():
        locks = json.loads(dqlite("status", "-s", servers, "--json"))["locks"]
        return any(lock["application"] and lock["application"]["opened"] for lock in locks)

    wait_for("the holder to notice the connection", has_opened)
    holder.stdin.close()
    assert holder.wait(PATIENCE_S) == 0
