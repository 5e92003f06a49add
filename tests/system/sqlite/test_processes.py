"""What a page client does to its process: memory, descriptors, threads, signals and `fork`."""

import ctypes
import os
import signal
import socket
import sqlite3
import threading
import traceback
from contextlib import closing
from pathlib import Path

import pytest
from in_process_clients import load_extension
from link_files import uri

from cluster import wait_for

PATIENCE_S = 120
CONFIG_MEMSTATUS = 9

pytestmark = pytest.mark.inside


@pytest.fixture
def extension(node, vfs):
    # SQLite counts its memory under a global lock, which another thread could hold at a fork.
    library = ctypes.CDLL("libsqlite3.so.0")
    assert library.sqlite3_shutdown() == 0
    assert library.sqlite3_config(CONFIG_MEMSTATUS, 0) == 0
    load_extension(vfs)


def connect(name="app", parameters=""):
    path = uri(name, f"&timeout={PATIENCE_S}{parameters}")
    return sqlite3.connect(path, uri=True, isolation_level=None, timeout=PATIENCE_S)


def counting():
    database = connect()
    database.executescript("CREATE TABLE counter (n); INSERT INTO counter VALUES (0)")
    return database


def count(database):
    return database.execute("SELECT n FROM counter").fetchall()[0][0]


def increment(database):
    database.execute("UPDATE counter SET n = n + 1")


def fork(function):
    if child := os.fork():
        return child
    try:
        function()
    except BaseException:  # noqa: BLE001
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def join(child):
    assert os.waitpid(child, 0)[1] == 0


def status(field, task="self"):
    lines = Path(f"/proc/{task}/status").read_text().splitlines()
    return next(line.split()[1] for line in lines if line.startswith(f"{field}:"))


def test_memory_stays_within_the_cache(extension):
    """Two databases share one cache, and each is ten times as large."""
    cache_kib, names = 2048, ("one", "other")

    def fill():
        for database in map(connect, names):
            database.execute("CREATE TABLE t (b)")
            for _ in range(10):
                database.execute("INSERT INTO t VALUES (zeroblob(?))", (cache_kib * 1024,))

    join(fork(fill))
    databases = [connect(name, f"&cache_size={cache_kib}KiB") for name in names]
    for database in databases:
        database.execute("PRAGMA cache_size = 10")
        assert database.execute("PRAGMA page_count").fetchall()[0][0] * 4 >= 10 * cache_kib
    # The cache would fill memory that pytest has freed, without any growth.
    ctypes.CDLL(None).malloc_trim(0)
    before, grown = int(status("RssAnon")), []
    for database in databases * 2:
        database.set_progress_handler(lambda: grown.append(int(status("RssAnon")) - before), 10)
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
    # Beside the cache there are the pages that were read ahead, and the stack of a thread.
    assert cache_kib // 2 <= max(grown) <= cache_kib + 1536, f"{max(grown)} KiB"


def test_forks_beside_busy_threads(extension):
    """Children use the connection of their parent, whose other threads are in the middle of requests."""
    database, stopping, forks = counting(), threading.Event(), 25

    def read(parameters):
        reader = connect(parameters=parameters)
        while not stopping.is_set():
            count(reader)

    def use(expected):
        for _ in range(10):
            assert count(database) == expected
        increment(database)

    threads = [threading.Thread(target=read, args=(each,), daemon=True) for each in ("", "&lease=0")]
    for thread in threads:
        thread.start()
    for expected in range(forks):
        assert all(count(database) == expected for _ in range(10))
        join(fork(lambda expected=expected: use(expected)))
    assert all(thread.is_alive() for thread in threads)
    stopping.set()
    for thread in threads:
        thread.join()
    assert count(database) == forks


def test_child_does_not_keep_the_write_lock(extension):
    database, (reading, writing) = counting(), os.pipe()

    def die_in_a_transaction():
        database.execute("BEGIN IMMEDIATE")
        increment(database)
        os.close(writing)
        fork(lambda: os.read(reading, 1))
        os.kill(os.getpid(), signal.SIGKILL)

    os.waitpid(fork(die_in_a_transaction), 0)
    increment(database)
    assert count(database) == 1


def test_child_cannot_commit_for_its_parent(extension):
    database = counting()
    database.execute("BEGIN IMMEDIATE")
    increment(database)

    def commit():
        try:
            database.execute("COMMIT")
        except sqlite3.OperationalError as error:
            assert error.sqlite_errorname == "SQLITE_IOERR_WRITE"
        database.rollback()
        assert count(database) == 0

    join(fork(commit))
    increment(database)
    database.execute("COMMIT")
    assert count(database) == 2


def test_signals_do_no_harm(extension):
    database = counting()
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
    for expected in range(30):
        assert all(count(database) == expected for _ in range(10))
        increment(database)
    signal.setitimer(signal.ITIMER_REAL, 0)

    def blocked_by_the_other_thread():
        assert all(count(database) == 30 for _ in range(10))
        others = set(os.listdir("/proc/self/task")) - {str(os.getpid())}
        try:
            masks = {task: int(status("SigBlk", f"self/task/{task}"), 16) for task in others}
            # A thread that has ended shows no mask.
            return [mask for task, mask in masks.items() if status("Threads", f"self/task/{task}") != "0"]
        except OSError:
            return []

    for mask in wait_for("the thread of the lease", blocked_by_the_other_thread):
        assert all(mask >> (number - 1) & 1 for number in (signal.SIGALRM, signal.SIGINT, signal.SIGTERM))
    assert not signal.pthread_sigmask(signal.SIG_BLOCK, [])


def descriptors():
    return len(os.listdir("/proc/self/fd"))


def sockets():
    """Returns the names of the open sockets by their descriptors."""
    names = {int(path.name): path.resolve().name for path in Path("/proc/self/fd").iterdir()}
    return {descriptor: name for descriptor, name in names.items() if name.startswith("socket:")}


def request(parameters=f"&linger={PATIENCE_S}"):
    with closing(connect(parameters=parameters)) as database:
        return [count(database) for _ in range(10)][-1]


@pytest.mark.parametrize("linger", ["0", "300ms"])
def test_nothing_stays_after_the_lingering(extension, linger):
    def use(name):
        with closing(connect(name, f"&linger={linger}")) as database:
            assert all(database.execute("PRAGMA user_version").fetchall() == [(0,)] for _ in range(10))

    # A build that shares tokio with the tests keeps a pair of sockets for signals from the first search on.
    use("app")
    wait_for("the end of the threads", lambda: status("Threads") == "1")
    before = descriptors()
    for number in range(40):
        use(f"app{number // 2}")
    wait_for("the end of the threads", lambda: (descriptors(), status("Threads")) == (before, "1"))


def test_the_next_connection_has_the_sockets_of_the_last_and_sees_each_commit(extension):
    join(fork(counting))
    foreign = set(sockets().values())
    seen = set()
    for expected in range(10):
        assert [request() for _ in range(3)] == [expected] * 3
        seen |= set(sockets().values()) - foreign
        join(fork(lambda: increment(connect(parameters="&lease=0"))))
    assert 3 <= len(seen) < 30


def test_sockets_of_the_program_stay_untouched_where_lingering_ones_were(extension):
    join(fork(counting))
    own, other = socket.socketpair()
    other.sendall(b"for the program")
    request("&linger=0")
    wait_for("the end of the threads", lambda: status("Threads") == "1")
    foreign = set(sockets())
    for expected in range(3):
        assert [request() for _ in range(5)] == [expected] * 5
        lingering = set(sockets()) - foreign
        assert lingering
        for descriptor in lingering:
            os.closerange(descriptor, descriptor + 1)
        # This commit outlasts the lease, so no thread is between the check and the use of a descriptor.
        join(fork(lambda: increment(connect(parameters="&lease=0"))))
        foreign |= {os.dup2(own.fileno(), descriptor) for descriptor in lingering}
    assert request("&linger=0") == 3
    wait_for("the end of the threads", lambda: status("Threads") == "1")
    assert set(sockets()) == foreign
    assert own.recv(100, socket.MSG_DONTWAIT) == b"for the program"
    with pytest.raises(BlockingIOError):
        other.recv(100, socket.MSG_DONTWAIT)
