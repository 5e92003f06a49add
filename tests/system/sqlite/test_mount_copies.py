"""A copy of a database in a mount is whole or fails, and what `stat` shows can be relied on."""

import sqlite3
import sys
import textwrap
import threading
import time
from contextlib import closing

import pytest

from cluster import PATIENCE_S, Work

GROW = "INSERT INTO t VALUES (zeroblob(9000))"
# Sources of programs that copy their first argument to copy.db.
BY_SENDFILE = """
    import os, sys
    source, target = os.open(sys.argv[1], os.O_RDONLY), os.open("copy.db", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    while os.sendfile(target, source, None, 1 << 24):
        pass"""
BY_SIZE = """
    import os, sys, time
    size = os.stat(sys.argv[1]).st_size
    time.sleep(0.05)
    with open(sys.argv[1], "rb") as source, open("copy.db", "wb") as target:
        assert target.write(source.read(size)) == size"""


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.database = "app"
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
    return cluster


@pytest.fixture
def mount(mount_host, cluster):
    return mount_host.mount(cluster.servers)


def rows_in(path):
    with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as copy:
        assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        return copy.execute("SELECT count(*) FROM t").fetchone()[0]


@pytest.mark.parametrize("copier", [BY_SENDFILE, BY_SIZE], ids=["sendfile", "size first"])
def test_a_copy_of_a_growing_database_is_whole(mount_host, cluster, mount, work, setting, copier):
    writer = mount_host.connect(mount_host.mount(cluster.servers).db / "app", busy_timeout_s=PATIENCE_S)
    stopping = threading.Event()
    acknowledged = [1]

    def write():
        while not stopping.wait(0.001):
            acknowledged[0] += writer.exec(GROW)

    writing = Work(write)
    for number in range(setting("MOUNT_COPIES", 10, long=60)):
        oldest = acknowledged[0]
        mount_host.python(copier, mount.directory / ("db/app", ".snapshots/app")[number % 2])
        assert rows_in(work / "copy.db") >= oldest
    stopping.set()
    writing.finish()


@pytest.mark.parametrize("name", ["db/app", ".snapshots/app"])
def test_a_size_from_an_outage_brings_no_copy_without_earlier_commits(mount_host, cluster, work, name):
    path = mount_host.mount(cluster.servers, "--timeout=2m", "-p", "lease=0").directory / name
    mount_host.output("stat", "-L", path)
    cluster.exec(GROW)
    cluster.members[0].pause()
    attempts = []
    copier = [sys.executable, "-c", textwrap.dedent(BY_SIZE), path]
    copying = Work(lambda: attempts.append(mount_host.attempt(*copier)))
    # Longer than a `stat` waits for the cluster.
    time.sleep(4)
    cluster.members[0].resume()
    copying.finish()
    if name == "db/app" and attempts[0].returncode != 0:
        mount_host.output(*copier)
    assert rows_in(work / "copy.db") == 2


def test_a_program_gets_no_copy_without_its_own_commits(mount_host, mount, work):
    source = f"""
        import os, shutil, sqlite3, sys, threading
        db = sqlite3.connect(sys.argv[1], isolation_level=None, check_same_thread=False)
        def copy():
            with open(sys.argv[1], "rb") as source, open("copy.db", "wb") as target:
                shutil.copyfileobj(source, target)
        os.stat(sys.argv[1])
        db.execute("{GROW}")
        copy()
        assert os.stat(sys.argv[1]).st_size == os.stat("copy.db").st_size
        written, copied = threading.Event(), threading.Event()
        threading.Thread(target=lambda: (db.execute("{GROW}"), written.set(), copied.wait())).start()
        written.wait()
        try:
            copy()
        except OSError:
            print("refused once")
        copy()
        copied.set()"""
    assert mount_host.python(source, mount.db / "app") == "refused once"
    assert rows_in(work / "copy.db") == 3


def test_times_follow_the_clock_and_tell_rsync_of_each_change(mount_host, cluster, mount, work):
    snapshot = mount.directory / ".snapshots/app"
    times = []
    for value in range(2, 5):
        for _ in range(10):
            cluster.exec("UPDATE t SET a = a + 1")
            times.append(float(mount_host.output("stat", "-c%.9Y", snapshot)))
            assert times[-1] <= time.time()
        cluster.exec(f"UPDATE t SET a = {value}")
        mount_host.output("cp", "-a", snapshot, f"copy{value}.db")
        if value == 3:
            mount.reload()
    assert times == sorted(times)
    cluster.exec("UPDATE t SET a = 5")
    assert int(mount_host.output("stat", "-c%Y", snapshot)) > (work / "copy4.db").stat().st_mtime // 1


def test_a_database_keeps_its_inode(mount_host, mount):
    source = """
        import os, sqlite3, sys
        db = sqlite3.connect(sys.argv[1], isolation_level=None)
        inodes = {os.stat(sys.argv[1]).st_ino}
        for sql in "CREATE TABLE u (a)", "SELECT * FROM u":
            db.execute(sql)
            inodes |= {os.stat(sys.argv[1]).st_ino, os.lstat(sys.argv[1]).st_ino}
        print(*inodes)"""
    inode = mount_host.python(source, mount.db / "new")
    mount.reload()
    assert [mount_host.output("stat", *how, "-c%i", mount.db / "new") for how in ([], ["-L"])] == [inode] * 2
