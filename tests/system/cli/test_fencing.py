"""A program that has lost its lock cannot write, and an ended holder delays nobody."""

import signal
import urllib.request
from pathlib import Path

import pytest

from cluster import PATIENCE_S, Refused, wait_for
from harness import PATIENCE
from instances import LOCK_LOST, frozen

LOCK_DATABASE = "app.lock_7f3a9c1e"


def supervisors(pool):
    """`dqlite run` and its children. While they are stopped, the program runs as on a machine that wakes up."""
    pid = pool.process.pid
    return [pid, *map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]


@pytest.mark.parametrize("way", ["link", "mount", "exclusive"])
def test_a_former_holder_neither_writes_nor_blocks(serve, mount_host, stage, dqlite, work, way):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (author)", "app")
    lock = [stage.program, "run", "-s", cluster.servers, "--lock", "app", "--lock-timeout"]
    if way == "link":
        path = work / "app.db"
        dqlite("link", "-s", cluster.servers, "app", path)
    else:
        mount = mount_host.mount(cluster.servers)
        path = mount.db / "app"
    bystander = mount_host.pool(1, stage.program, "run", "--").connections[0].open(path)
    # Only the guard keeps the variable.
    old = mount_host.pool(2, *lock, 2 * PATIENCE, "--", "env", "-u", "DQLITE_LOCK_TOKEN")
    writer, idle = (connection.open(path) for connection in old.connections)
    if way == "exclusive":
        writer.exec("PRAGMA locking_mode = EXCLUSIVE")
    for sql in ("INSERT INTO t VALUES ('early')", "BEGIN IMMEDIATE", "INSERT INTO t VALUES ('late')"):
        writer.exec(sql)
    if way != "link":
        mount.kill_worker()
    with frozen(supervisors(old)):
        new = mount_host.pool(1, *lock, 600, "--").connections[0].open(path)
        new.exec("BEGIN IMMEDIATE")
        new.exec("ROLLBACK")
        with pytest.raises(Refused):
            writer.exec("COMMIT")
        with pytest.raises(Refused):
            idle.exec("INSERT INTO t VALUES ('woken')")
        new.exec("INSERT INTO t VALUES ('new')")
        bystander.exec("INSERT INTO t VALUES ('other')")
    assert cluster.query("SELECT author FROM t", "app") == [("early",), ("new",), ("other",)]
    assert old.process.wait(PATIENCE_S) == LOCK_LOST


def test_nobody_waits_for_a_holder_that_has_ended_in_an_outage(serve, run, stage, work):
    cluster = serve(1)
    lock = [stage.program, "run", "-s", cluster.servers, "--lock", "app", "--lock-timeout", "1h", "--"]
    holder = run.start(*lock, "sh", "-c", "touch started; exec sleep 1000", cwd=work)
    wait_for("the program", (work / "started").exists)
    ((token,),) = cluster.query("SELECT token FROM holder", LOCK_DATABASE)
    note = Path(f"/dev/shm/dqlite-lock-ended-{token % 2**64:016x}")
    cluster.members[0].kill()
    holder.terminate()
    assert holder.wait(PATIENCE_S) == -signal.SIGTERM
    assert note.exists()
    cluster.members[0].start()
    run(*lock, "true")
    assert not note.exists()


def test_a_lock_has_no_metrics_and_goes_with_its_database(launch, run, stage, dqlite, work, free_address):
    metrics = free_address()
    servers = launch("--metrics", metrics).address

    def names():
        return set(dqlite("-s", servers, "other", "SELECT name FROM dqlite_databases").split()) - {"other"}

    dqlite("-s", servers, "app", "CREATE TABLE t (a)")
    program = ["sh", "-c", "touch started; exec sleep 1000"]
    holder = run.start(stage.program, "run", "-s", servers, "--lock", "app", "--", *program, cwd=work)
    wait_for("the program", (work / "started").exists)
    with urllib.request.urlopen(f"http://{metrics}/metrics", timeout=PATIENCE_S) as answer:
        text = answer.read().decode()
    assert 'name="app"' in text and LOCK_DATABASE not in text
    drop = ["database", "drop", "-s", servers, "app", "--yes"]
    assert "its lock is held" in dqlite(*drop, code=1)
    holder.terminate()
    assert holder.wait(PATIENCE_S) == -signal.SIGTERM
    assert names() == {"app", LOCK_DATABASE}
    dqlite(*drop)
    wait_for("the end of the lock", lambda: names() == set())
