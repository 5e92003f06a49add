"""What `dqlite run --lock` and the destructive commands do when an operator has skipped a step."""

import json
import sqlite3
import sys
import time
from contextlib import closing

import pytest

from cluster import PATIENCE_S, wait_for
from instances import LOCK_LOST, Instance
from logs import whole_lines

# Like a web server, it opens a connection for each request, and survives errors.
SERVER = """
import sqlite3, sys, time
while True:
    try:
        db = sqlite3.connect(sys.argv[1], isolation_level=None)
        db.execute("CREATE TABLE IF NOT EXISTS t (a)")
        db.execute("INSERT INTO t VALUES (1)")
        db.close()
        print("wrote", flush=True)
    except sqlite3.Error as error:
        print("failed", flush=True)
    time.sleep(0.5)
"""


@pytest.fixture
def serve_requests(run, stage, work):
    def start(name, servers, path, before="true"):
        lock = [stage.program, "run", "-s", servers, "--lock", "app", "--lock-timeout=10m", "--"]
        program = ["sh", "-c", f'{before}; exec "$@"', "sh", sys.executable, "-S", "-c", SERVER, path]
        with open(work / f"{name}.log", "w") as log:
            return run.start(*lock, *program, stdout=log, stderr=log, cwd=work)

    return start


def await_text(work, name, text):
    wait_for(f"{text!r} in {name}.log", lambda: text in whole_lines(work / f"{name}.log"))


def write_sqlite_file(path):
    with closing(sqlite3.connect(path)) as db:
        db.execute("CREATE TABLE old (a)")


@pytest.mark.parametrize(
    "fault", ["&cert=gone.crt&key=gone.key", "&cluster=" + "f" * 32], ids=["certificate", "cluster"]
)
def test_a_holder_that_cannot_open_its_link_gives_way_once(serve, serve_requests, work, fault):
    servers = serve(1).servers
    (work / "broken.db").write_text(f"file:app?vfs=dqlite&servers={servers}{fault}\n")
    first = serve_requests("first", servers, "broken.db")
    # Nobody could do better yet.
    await_text(work, "first", "the program cannot open its database")
    assert first.poll() is None
    second = serve_requests("second", servers, "broken.db")
    assert first.wait(PATIENCE_S) == LOCK_LOST
    assert "another instance waits" in whole_lines(work / "first.log")
    serve_requests("third", servers, "broken.db")
    await_text(work, "third", "waiting for the lock")
    await_text(work, "second", "the program cannot open its database")
    time.sleep(2)
    assert second.poll() is None


@pytest.mark.long
def test_a_helper_that_cannot_open_the_database_costs_a_working_holder_nothing(
    serve, dqlite, serve_requests, work
):
    servers = serve(1).servers
    dqlite("link", "-s", servers, "app", "link.db")
    helper = f"(sleep 2; sqlite3 'file:app?vfs=dqlite&servers={servers}&cert=a&key=b' .tables) & true"
    holder = serve_requests("holder", servers, "link.db", helper)
    await_text(work, "holder", "cannot open")
    serve_requests("waiter", servers, "link.db")
    await_text(work, "waiter", "waiting for the lock")
    time.sleep(10)
    assert holder.poll() is None


def test_advice_spares_a_live_database_and_names_its_holder(serve, dqlite, run, stage, work, free_address):
    servers = ["-s", serve(1).servers]
    write_sqlite_file(work / "old.db")
    assert "repeat this command with --move" in dqlite("link", *servers, "app", "old.db", code=1)
    unknown = dqlite("link", "-s", free_address(), "--timeout=200ms", "app", "old.db", code=1)
    assert unknown.index("aside") < unknown.index("with --move")
    dqlite(*servers, "other", "CREATE TABLE u (a)")
    dqlite(*servers, "app", "CREATE TABLE t (a)")
    dqlite("backup", *servers, "--all", "backup")
    dqlite(*servers, "app", "INSERT INTO t VALUES ('live')")
    holder = Instance(
        run, work, "holder", [stage.program, "run", *servers, "--lock=app", "--lock-timeout=10m"]
    )
    holder.await_running()
    in_use = 'the database "app" is in use: its lock is held by'

    text = dqlite("link", *servers, "app", "old.db", code=1)
    assert in_use in text and "old.db aside" in text and "with --move" not in text and "--yes" not in text
    text = dqlite("link", *servers, "--move", "app", "old.db", code=1)
    assert text.index(in_use) < text.index("old.db aside") < text.index("--yes")
    for command in (
        ["database", "reset", "app"],
        ["database", "copy", "other", "app"],
        ["restore", "--from-file=old.db", "--to-database=app"],
        ["restore", "--from-backup=backup/app", "--at=now", "--to-database=app"],
        ["restore", "--from-backup=backup", "--at=now", "--all"],
    ):
        text = dqlite(*command, *servers, code=1)
        assert text.index(in_use) < text.index("--yes") and f"(process {holder.process.pid})" in text, command
    assert in_use in dqlite("database", "drop", "app", *servers, "--yes", code=1)
    assert dqlite(*servers, "app", "SELECT a FROM t") == "live\n"
    assert "in use" not in dqlite("database", "drop", "other", *servers, "--yes")
    warning, result = dqlite("database", "reset", "app", *servers, "--yes", "--json").splitlines()
    assert in_use in warning and json.loads(result)["result"] == "done"
