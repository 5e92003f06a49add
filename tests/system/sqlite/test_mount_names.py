"""Names in a mount behave as programs expect: new ones, shared ones, lock files, copies and removal."""

import pytest

from harness.mounting import SIDECAR


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a", "app")
    return cluster


@pytest.fixture
def mount(mount_host, cluster):
    return mount_host.mount(cluster.servers)


def test_a_new_name_is_created_once_and_listed_after_a_commit(mount_host, mount):
    path = mount.db / "new"
    create = ["dd", "if=/dev/null", f"of={path}", "conv=excl"]
    mount_host.output(*create)
    mount.kill_worker()
    assert "File exists" in mount_host.refusal(*create)
    assert mount_host.output("ls", "-A", mount.db) == "app"
    mount_host.output("rm", path)
    mount_host.output(*create)
    mount_host.connect(f"file:{path}?mode=rw").exec("CREATE TABLE u (b)")
    assert mount_host.output("ls", "-A", mount.db).split() == ["app", "new"]


@pytest.mark.parametrize("place", [pytest.param([], marks=pytest.mark.long), SIDECAR], ids=["beside", "sidecar"])
def test_a_pool_opens_a_new_or_resolved_name_on_all_its_threads_at_once(mount_host, cluster, place, setting):
    source = """
        import os, sqlite3, sys, threading
        from concurrent.futures import ThreadPoolExecutor
        barrier = threading.Barrier(8)

        def use(path):
            barrier.wait(60)
            db = sqlite3.connect(path, timeout=60, isolation_level=None)
            db.executescript("BEGIN IMMEDIATE; CREATE TABLE IF NOT EXISTS u (b); COMMIT")
            [(row,)] = db.execute("INSERT INTO u VALUES (1) RETURNING rowid")
            return row

        with ThreadPoolExecutor(8) as pool:
            for number in range(int(sys.argv[2])):
                for path in f"{sys.argv[1]}/new{number}", os.path.realpath(f"{sys.argv[1]}/app"):
                    rows = sorted(pool.map(use, [path] * 8))
                    assert rows == list(range(rows[0], rows[0] + 8)), rows
    """
    rounds = setting("MOUNT_POOLS", 2, long=15)
    mount_host.python(source, mount_host.mount(cluster.servers, user=place).db, rounds)
    assert cluster.query("SELECT count(*) FROM u", "app") == [(8 * rounds,)]


def test_flock_excludes_also_across_a_crash_and_lockf_is_refused(mount_host, mount):
    source = """
        import errno, fcntl, os, signal, sys, threading
        from fcntl import LOCK_EX, LOCK_NB, LOCK_SH

        def take(name, kind, call=fcntl.flock):
            descriptor = os.open(name, os.O_RDWR | os.O_CREAT)
            try:
                call(descriptor, kind)
            except OSError as error:
                return errno.errorcode[error.errno]
            return descriptor

        def give_up(*_):
            raise OSError(errno.EINTR, "alarm")

        path = sys.argv[1]
        names = [lambda: path, lambda: path + ".lock", lambda: os.path.realpath(path) + ".migrate"]
        held = [take(name(), LOCK_EX) for name in names]
        os.kill(int(sys.argv[2]), signal.SIGKILL)
        for name, descriptor in zip(names, held):
            assert take(name(), LOCK_SH | LOCK_NB) == "EAGAIN"
            threading.Timer(0.2, os.close, [descriptor]).start()
            assert take(name(), LOCK_SH) > 0 and take(name(), LOCK_SH | LOCK_NB) > 0
            assert take(name(), LOCK_EX | LOCK_NB) == "EAGAIN"
            assert take(name(), LOCK_EX, fcntl.lockf) == "ENOLCK"
        descriptor = os.open(path, os.O_RDWR)
        signal.signal(signal.SIGALRM, give_up)
        signal.setitimer(signal.ITIMER_REAL, 0.3)
        try:
            fcntl.flock(descriptor, LOCK_EX)
        except InterruptedError:
            print("interrupted")
    """
    assert mount_host.python(source, mount.db / "app", *mount.workers()) == "interrupted"
    assert mount_host.output("ls", "-A", mount.db) == "app"


def test_one_transaction_writes_two_attached_files(mount_host, mount):
    attach = "ATTACH 'odd.db' AS odd; ATTACH 'even.db' AS even;"
    export = "BEGIN; CREATE TABLE odd.o AS SELECT a FROM t; CREATE TABLE even.e AS SELECT a + 1 FROM t; COMMIT"
    mount_host.output("sqlite3", mount.db / "app", attach + export)
    assert mount_host.output("sqlite3", "", attach + "SELECT * FROM o, e") == "1|2"
    assert [file.name for file in mount.directory.iterdir()] == ["db"]


@pytest.mark.long
def test_a_super_journal_outlives_the_mount(mount_host, mount):
    journal = mount_host.output("realpath", mount.db / "app") + "-mj1A2B3C94D"
    mount_host.python("import sys; print('odd.db-journal', file=open(sys.argv[1], 'x'))", journal)
    mount.kill()
    mount.start()
    assert mount_host.output("cat", journal) == "odd.db-journal"


@pytest.mark.parametrize("tool", ['cp -a "$0/." copy', 'tar cf all.tar -C "$0" . && tar xf all.tar -C copy'])
def test_a_copy_of_the_mount_point_has_the_data(mount_host, mount, tool):
    mount_host.connect(mount.db / "new").exec("CREATE TABLE t AS SELECT 2 AS a")
    mount_host.output("sh", "-c", f"mkdir copy && {tool}", mount.directory)
    for name, value in ("app", "1"), ("new", "2"):
        assert mount_host.output("sqlite3", f"copy/.snapshots/{name}", "SELECT a FROM t") == value
    assert "Read-only" in mount_host.refusal("rm", mount.directory / ".snapshots/app")


def test_a_program_removes_the_databases_that_the_option_names(mount_host, cluster):
    mount = mount_host.mount(cluster.servers, "--allow-remove=cache,test-*")
    path = mount.db / "test-1"
    for _ in range(2):
        mount_host.output("sqlite3", path, "CREATE TABLE u (b)")
        mount_host.refusal("mv", path, "moved.db")
        mount_host.output("sqlite3", path, "SELECT b FROM u")
        mount_host.output("rm", "-f", path, f"{path}-wal", f"{path}-shm")
        assert "No such file" in mount_host.refusal("stat", path)
    mount_host.refusal("rm", mount.db / "app")
    assert "--allow-remove" in mount.logged()
    assert mount_host.output("ls", mount.db) == "app"
