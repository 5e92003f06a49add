"""A database in a mount looks like a file where programs look, and cannot be taken out of the cluster."""

import sqlite3
import sys
import threading
from contextlib import closing

import pytest

from cluster import Refused, Work, wait_for

READONLY, CANTOPEN = 8, 14
# Three pages for each row, so that a copy takes many reads.
FILL = """CREATE TABLE rows AS WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n LIMIT 60)
    SELECT k, 0 AS version, zeroblob(10000) AS pad FROM n"""


@pytest.fixture
def cluster(serve):
    cluster = serve(1)
    cluster.database = "app"
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
    return cluster


@pytest.fixture
def mount(mount_host, cluster):
    return mount_host.mount(cluster.servers)


def primary_code(call, *arguments):
    with pytest.raises(Refused) as caught:
        call(*arguments)
    return caught.value.code & 0xFF


def test_a_database_is_missing_until_it_is_created(mount_host, cluster, mount):
    host, path = mount_host, mount.db / "new"
    assert "No such file" in host.refusal("stat", path)
    assert primary_code(host.connect, f"file:{path}?mode=rw") == CANTOPEN
    assert host.output("ls", mount.db) == "app"
    db = host.connect(path)
    assert db.query("SELECT count(*) FROM sqlite_schema") == [(0,)]
    db.exec("CREATE TABLE u AS SELECT 2 AS b")
    assert db.query("PRAGMA journal_mode") == [("wal",)]
    assert cluster.query("SELECT b FROM u", "new") == [(2,)]
    for each in mount, host.mount(cluster.servers):
        assert host.output("ls", "-A", each.db).split() == ["app", "new"]
        assert host.output("stat", "-L", "-c", "%F %s %a", each.db / "new") == "regular file 8192 600"
        assert host.output("head", "-c", 15, each.db / "new") == "SQLite format 3"


def test_the_time_of_a_database_changes_with_commits_only(mount_host, cluster, mount):
    def modified():
        return mount_host.output("stat", "-L", "-c", "%.9Y", mount.db / "app")

    db = mount_host.connect(mount.db / "app")
    times = [modified()]
    db.query("SELECT a FROM t")
    assert modified() == times[0]
    for writer in db, cluster:
        writer.exec("UPDATE t SET a = a + 1")
        times.append(modified())
    assert times == sorted(set(times))


@pytest.mark.smoke
def test_a_copy_beside_a_writer_is_a_committed_state(mount_host, cluster, mount, work, setting):
    cluster.exec(FILL)
    writer = mount_host.connect(mount.db / "app")
    stopping = threading.Event()
    acknowledged = [0]

    def write():
        while not stopping.wait(0.002):
            writer.exec("UPDATE rows SET version = version + 1 WHERE k % 20 = 0")
            acknowledged.append(len(acknowledged))

    writing = Work(write)
    copiers = [["cp", mount.db / "app", "copy.db"], ["dd", f"if={mount.db}/app", "of=copy.db", "bs=1000"]]
    for number in range(setting("MOUNT_COPIES", 4, long=40)):
        count = len(acknowledged)
        wait_for("a commit", lambda count=count: len(acknowledged) > count or writing.error)
        oldest = acknowledged[-1]
        mount_host.output(*copiers[number % 2])
        with closing(sqlite3.connect(work / "copy.db")) as copy:
            assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            [(version,)] = copy.execute("SELECT DISTINCT version FROM rows WHERE k % 20 = 0").fetchall()
        assert oldest <= version <= acknowledged[-1] + 1
    stopping.set()
    writing.finish()


def test_removing_renaming_and_overwriting_fail(mount_host, cluster, mount, work):
    host, path = mount_host, mount.db / "app"
    host.output("sqlite3", "local.db", "CREATE TABLE t AS SELECT 99 AS a")
    old, new = (connection.open(path) for connection in host.pool(2).connections)
    commands = [
        ["rm", "-f", path],
        ["sh", "-c", 'rm -f "$(realpath "$0")"', path],
        ["rm", "-r", mount.db],
        ["mv", path, mount.db / "other"],
        ["mv", path, work / "away"],
        ["mv", mount.db, mount.directory / "other"],
        ["cp", "local.db", path],
        ["cp", "--remove-destination", "local.db", path],
        ["mv", "local.db", path],
        ["truncate", "-s", 0, path],
        ["dd", "if=local.db", f"of={path}", "conv=notrunc"],
        ["sh", "-c", 'echo more >> "$0"', path],
        ["cp", "local.db", f"{path}-wal"],
        ["cp", "local.db", mount.directory / "notes.txt"],
        ["mkdir", mount.db / "uploads"],
    ]
    for command in commands:
        host.refusal(*command)
        assert old.query("SELECT a FROM t") == new.open(path).query("SELECT a FROM t") == [(1,)], command
    assert cluster.query("SELECT a FROM t") == [(1,)]
    assert host.output("ls", "-A", mount.db) == "app"
    assert 'dqlite: refused: database "app"' in mount.logged()


def test_a_file_comes_in_by_restore_and_not_by_a_copy(mount_host, cluster, mount, stage):
    host, path = mount_host, mount.db / "new"
    host.output("sqlite3", "template.db", "CREATE TABLE u AS SELECT 2 AS b")
    host.refusal("cp", "template.db", path)
    host.refusal("sh", "-c", 'cat template.db > "$0"', path)
    assert cluster.query("SELECT count(*) FROM sqlite_schema", "new") == [(0,)]
    assert "No such file" in host.refusal("stat", path)
    host.output(stage.program, "restore", "-s", cluster.servers, "--to-database=new", "--from-file=template.db")
    assert host.connect(path).query("SELECT b FROM u") == [(2,)]


def test_without_the_mount_there_is_no_local_database(mount_host, mount):
    mount.stop()
    assert str(mount.directory) not in mount_host.output("cat", "/proc/self/mounts")
    assert primary_code(mount_host.connect, mount.db / "app") == CANTOPEN
    mount_host.refusal("mkdir", "-p", mount.db)


@pytest.mark.long
def test_a_symbolic_link_leads_into_the_mount_and_can_be_removed(mount_host, cluster, mount, work):
    (work / "data.db").symlink_to(mount.db / "app")
    mount_host.connect(work / "data.db").exec("UPDATE t SET a = 2")
    assert [file.name for file in work.glob("data.db*")] == ["data.db"]
    mount_host.output("rm", "data.db")
    assert cluster.query("SELECT a FROM t") == [(2,)]


@pytest.mark.long
def test_a_pool_may_open_a_path_that_it_has_resolved_once(mount_host, mount):
    path = mount_host.output("realpath", mount.db / "app")
    first, second = (connection.open(path) for connection in mount_host.pool(2).connections)
    first.exec("BEGIN")
    assert first.query("SELECT a FROM t") == [(1,)]
    second.exec("UPDATE t SET a = 2")
    assert first.query("SELECT a FROM t") == [(1,)]
    first.exec("COMMIT")
    assert first.query("SELECT a FROM t") == [(2,)]


def test_a_second_reader_of_a_process_sees_new_commits(mount_host, cluster, mount):
    first, second = (connection.open(mount.db / "app") for connection in mount_host.pool(2).connections)
    assert second.query("SELECT a FROM t") == [(1,)]
    first.exec("BEGIN")
    assert first.query("SELECT a FROM t") == [(1,)]
    cluster.exec("UPDATE t SET a = 2")
    assert second.query("SELECT a FROM t") == [(2,)]
    assert first.query("SELECT a FROM t") == [(1,)]


@pytest.mark.long
def test_a_mode_without_locks_is_refused(mount_host, cluster, mount):
    def write_without_locks():
        mount_host.connect(f"file:{mount.db}/app?nolock=1").exec("UPDATE t SET a = 2")

    assert primary_code(write_without_locks) == CANTOPEN
    assert cluster.exec("UPDATE t SET a = 3 WHERE a = 1") == 1


@pytest.mark.long
def test_shared_cache_and_flock_block_no_transaction(mount_host, mount):
    uri = f"file:{mount.db}/app?cache=shared"
    writer, reader = (connection.open(uri) for connection in mount_host.pool(2).connections)
    writer.exec("BEGIN")
    writer.exec("UPDATE t SET a = 2")
    # With one cache for both, the table would be locked.
    assert reader.query("SELECT a FROM t") == [(1,)]
    writer.exec("COMMIT")
    path = mount.db / "app"
    assert mount_host.output("flock", path, "sqlite3", path, "UPDATE t SET a = 3 RETURNING a") == "3"


@pytest.mark.long
def test_an_immutable_connection_keeps_one_state(mount_host, cluster, mount):
    cluster.exec(FILL)
    db = mount_host.connect(f"file:{mount.db}/app?immutable=1")
    assert db.query("SELECT a FROM t") == [(1,)]
    cluster.exec("UPDATE rows SET version = 1 WHERE k % 20 = 0")
    assert db.query("SELECT sum(version), count(*) FROM rows") == [(0, 60)]
    assert primary_code(db.exec, "UPDATE t SET a = 2") == READONLY


@pytest.mark.long
@pytest.mark.parametrize("parameter", ["mode=ro", "max_age=2s"])
def test_a_mount_for_reading_refuses_writes(mount_host, cluster, parameter):
    db = mount_host.connect(mount_host.mount(cluster.servers, "-p", parameter).db / "app")
    assert db.query("SELECT a FROM t") == [(1,)]
    assert primary_code(db.exec, "UPDATE t SET a = 2") == READONLY


@pytest.mark.long
@pytest.mark.busy
@pytest.mark.timeout(3600)
def test_calls_of_stat_do_not_add_up_in_memory(mount_host, mount, run, setting):
    def look(count):
        script = "import os, sys\nfor _ in range(int(sys.argv[2])): os.stat(sys.argv[1])"
        run(*mount_host.enter, sys.executable, "-c", script, mount.db / "app", count)
        return mount.resident_mb()

    count = setting("MOUNT_STATS", 200_000, campaign=1_000_000)
    # That fills the table of names that nobody has opened.
    before_mb = look(40_000)
    after_mb = look(count)
    print(f"{before_mb:.1f} MiB before {count} calls, {after_mb:.1f} MiB after them")
    # That is less than the smallest allocation for each call.
    assert after_mb - before_mb < count * 16 / 2**20


@pytest.mark.long
def test_memory_is_bounded_by_the_cache(mount_host, cluster):
    mount = mount_host.mount(cluster.servers, "-p", "cache_size=1MiB")
    db = mount_host.connect(mount.db / "app")
    sizes_mb = []
    for _ in range(5):
        for _ in range(40):
            db.exec("INSERT INTO t VALUES (zeroblob(200000))")
            db.open(mount.db / "app")
        assert db.query("PRAGMA integrity_check") == [("ok",)]
        sizes_mb.append(mount.resident_mb())
    print(sizes_mb)
    # The database has grown by 32 MB meanwhile.
    assert sizes_mb[-1] - sizes_mb[0] < 8
