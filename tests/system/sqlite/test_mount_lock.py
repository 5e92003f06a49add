"""Only an instance whose mount works keeps the lock of `dqlite run --lock`."""

import signal
import sys
import time

import pytest

from cluster import PATIENCE_S, wait_for
from instances import LOCK_LOST
from logs import whole_lines

DATABASE = "app"
# A server: an error fails one request. It keeps its connection, or opens one for each request.
SERVER = """
import sqlite3, sys, time
path, style = sys.argv[1:]
db = None
while True:
    try:
        db = db or sqlite3.connect(path, isolation_level=None)
        db.execute("CREATE TABLE IF NOT EXISTS t (a)")
        db.execute("INSERT INTO t VALUES (1)")
        print("wrote", flush=True)
    except sqlite3.Error as error:
        print(error, flush=True)
    if db and style == "reopens":
        db = db.close()
    time.sleep(0.2)
"""


class Locked:
    """The server under the lock."""

    def __init__(self, run, host, servers, path, style="keeps", program=None):
        self.log = host.work / "locked.log"
        lock = [host.program, "run", "-s", servers, "--lock", DATABASE, "--lock-timeout", "10m", "--"]
        with open(self.log, "w") as log:
            command = program or [sys.executable, "-S", "-c", SERVER, path, style]
            self.process = run.start(*host.enter, *lock, *command, stdout=log, stderr=log)

    def await_output(self, text, count=1):
        known = whole_lines(self.log).count(text)
        wait_for(f"{text!r} in {self.log}", lambda: whole_lines(self.log).count(text) >= known + count)
        return self

    def assert_ends(self, reason):
        assert self.process.wait(PATIENCE_S) == LOCK_LOST
        assert f"killed the program: {reason}" in whole_lines(self.log)


@pytest.mark.parametrize("style", ["keeps", "reopens"])
def test_the_lock_is_freed_when_the_mount_of_the_program_dies(serve, run, mount_host, style):
    cluster = serve(1)
    other = mount_host.mount(cluster.servers)
    mount = mount_host.mount(cluster.servers)
    locked = Locked(run, mount_host, cluster.servers, mount.db / DATABASE, style).await_output("wrote", 5)
    # The mount of other programs does not count, even with the same database.
    mount_host.connect(other.db / DATABASE, 60).query("SELECT * FROM t")
    locked.await_output("wrote", 3)
    other.kill()
    locked.await_output("wrote", 5)
    mount.kill()
    locked.assert_ends(f"its mount {mount.directory} has ended")
    assert cluster.query("SELECT * FROM holder", f"{DATABASE}.lock_7f3a9c1e") == []


def test_pauses_and_restarts_of_the_mount_move_nothing_until_it_is_killed(serve, run, mount_host):
    cluster = serve(1)
    mount = mount_host.mount(cluster.servers, "--timeout=10m")
    locked = Locked(run, mount_host, cluster.servers, mount.db / DATABASE).await_output("wrote")

    def pause():
        mount.pause()
        time.sleep(1)
        mount.resume()

    def restart(number):
        mount.stop(number)
        time.sleep(0.5)
        mount.start()

    for event in (
        pause,
        mount.reload,
        mount.kill_worker,
        lambda: restart(signal.SIGUSR2),
        lambda: restart(signal.SIGTERM),
    ):
        event()
        locked.await_output("wrote", 3)
    mount.kill()
    mount.start()
    locked.assert_ends("its mount")


def test_a_mount_that_cannot_tell_of_its_use_is_found_by_the_open_files(serve, run, mount_host):
    """A mount is asked only about the database that has the name of the lock."""
    cluster = serve(1)
    mount = mount_host.mount(cluster.servers)
    (mount_host.work / "other.db").symlink_to(mount.db / "other")
    locked = Locked(run, mount_host, cluster.servers, mount_host.work / "other.db").await_output("wrote", 8)
    mount.kill()
    locked.assert_ends("its mount")


def test_a_replaced_link_ends_the_program_and_each_later_one(serve, run, mount_host, work):
    cluster = serve(1)
    mount_host.mount(cluster.servers, "--link", f"{work}/app.db={DATABASE}")
    locked = Locked(run, mount_host, cluster.servers, work / "app.db").await_output("wrote")
    (work / "restored").touch()
    (work / "restored").rename(work / "app.db")
    locked.assert_ends("a --link of the mount")
    Locked(run, mount_host, cluster.servers, work / "app.db").assert_ends("a --link of the mount")


@pytest.mark.takes(6)
def test_a_program_that_starts_on_a_dead_mount_is_ended(serve, run, mount_host):
    cluster = serve(1)
    mount = mount_host.mount(cluster.servers)
    mount.kill()
    Locked(run, mount_host, cluster.servers, mount.db / DATABASE).assert_ends("its mount")


BREAKING = """
import os, signal, sqlite3, sys, time
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript("BEGIN; SELECT * FROM sqlite_schema")
while not os.path.exists(sys.argv[2]):
    print("begun", flush=True)
    time.sleep(0.05)
try:
    db.execute("SELECT hex(a) FROM t").fetchall()
finally:
    signal.pause()
"""


@pytest.mark.takes(6)
def test_a_connection_that_fails_for_good_ends_the_program(serve, run, mount_host, work):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT zeroblob(2000000) AS a", DATABASE)
    mount = mount_host.mount(cluster.servers, "-p", "cache_size=0", "-p", "lease=0")
    program = [sys.executable, "-S", "-c", BREAKING, mount.db / DATABASE, work / "go"]
    locked = Locked(run, mount_host, cluster.servers, None, program=program).await_output("begun")
    cluster.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT", DATABASE)
    (work / "go").touch()
    locked.assert_ends("its connection on the mount")
