"""What a program on a mount sees when a server, another program or the mount itself fails."""

import signal
import time

import pytest

from cluster import BUSY, PATIENCE, PATIENCE_S, Refused, Work, wait_for
from harness.mounting import SIDECAR
from mounts import REFUSED_COMMIT, UNKNOWN_COMMIT, WAITING_COMMIT
from suspension import suspend

IOERR, CANTOPEN, PROTOCOL, IOERR_WRITE = 10, 14, 15, 778
VALUE = "SELECT a FROM t"


@pytest.fixture
def cluster_of(serve):
    def form(count):
        cluster = serve(count)
        cluster.database = "app"
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a")
        return cluster

    return form


def code_of(call, sql):
    with pytest.raises(Refused) as caught:
        call(sql)
    return caught.value.code


def begin_writing(db):
    db.exec("BEGIN IMMEDIATE")
    db.exec("UPDATE t SET a = a + 1")


def test_a_transaction_outlives_the_leader_unless_another_writes(mount_host, cluster_of):
    cluster = cluster_of(3)
    first, second = (mount_host.mount(cluster.servers, "--timeout=2m") for _ in range(2))
    db = mount_host.connect(first.db / "app")
    other = mount_host.connect(second.db / "app", busy_timeout_s=60)

    begin_writing(db)
    leader = cluster.leader()
    leader.kill()
    # Another connection of the same mount does not get the lock that was lost.
    assert code_of(mount_host.connect(first.db / "app").exec, "UPDATE t SET a = 10") == BUSY
    db.exec("COMMIT")
    assert other.query(VALUE) == [(2,)]
    leader.start()

    begin_writing(db)
    first.pause()
    cluster.leader().kill()
    other.exec("UPDATE t SET a = 10")
    first.resume()
    assert code_of(db.exec, "COMMIT") == IOERR_WRITE
    assert REFUSED_COMMIT in first.logged() and UNKNOWN_COMMIT not in first.logged()
    assert db.query(VALUE) == cluster.query(VALUE) == [(10,)]
    begin_writing(db)
    db.exec("COMMIT")
    assert other.query(VALUE) == [(11,)]


@pytest.mark.parametrize("loss", ["leader", pytest.param("timeout", marks=pytest.mark.long)])
def test_a_long_transaction_keeps_its_pool_out_unless_its_lock_was_taken_on_purpose(mount_host, serve, loss):
    cluster = serve(1, *(["--transaction-timeout=2s"] if loss == "timeout" else []))
    path = mount_host.mount(cluster.servers).db / "app"
    db, other = mount_host.connect(path), mount_host.connect(path, busy_timeout_s=600)
    db.exec("CREATE TABLE t AS SELECT 1 AS a")
    begin_writing(db)
    waiting = Work(lambda: other.exec("UPDATE t SET a = a + 10"))
    if loss == "timeout":
        waiting.finish()
        assert code_of(db.exec, "COMMIT") == IOERR_WRITE
        return
    cluster.members[0].restart()
    cluster.leader()
    # That is longer than a link keeps the others out.
    time.sleep(4)
    db.exec("COMMIT")
    waiting.finish()
    assert db.query(VALUE) == [(12,)]


def test_an_outage_is_a_pause_and_only_a_begin_can_time_out(mount_host, serve):
    # The node starts from a snapshot that is newer than the open transactions.
    cluster = serve(1, "--snapshot-threshold=8", "--snapshot-trailing=8")
    for name in "reading", "committing", "idle":
        cluster.exec("CREATE TABLE t AS SELECT 1 AS a", name)
        cluster.exec("CREATE TABLE u AS SELECT zeroblob(2000000), 7 AS b", name)
    mount = mount_host.mount(cluster.servers, f"--timeout={2 * PATIENCE}s", "-p", "cache_size=0", "-p", "lease=0")
    reading, committing, idle = (mount_host.connect(mount.db / name, 600) for name in ("reading", "committing", "idle"))
    for db in reading, committing:
        begin_writing(db)
    assert idle.query(VALUE) == [(1,)]
    idle.query("PRAGMA busy_timeout = 0")
    for _ in range(30):
        cluster.exec("UPDATE t SET a = a + 1", "idle")
    cluster.members[0].kill()
    waiting = [Work(lambda: reading.exec("UPDATE t SET a = (SELECT b FROM u)")), Work(lambda: committing.exec("COMMIT"))]
    assert code_of(idle.query, VALUE) & 0xFF == BUSY
    with pytest.raises(Refused):
        mount_host.connect(mount.db / "idle")
    for name in "reading", "committing":
        mount.await_line(f'waits: database "{name}"')
    mount.kill_worker()
    assert all(each.is_alive() for each in waiting)
    cluster.members[0].start()
    for each in waiting:
        each.finish()
    reading.exec("COMMIT")
    idle.query("PRAGMA busy_timeout = 600000")
    assert [db.query(VALUE) for db in (reading, committing, idle)] == [[(7,)], [(2,)], [(31,)]]


@pytest.mark.long
def test_without_the_option_a_begin_waits_beyond_the_timeout(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers, "-p", "lease=0")
    db = mount_host.connect(mount.db / "app")
    cluster.members[0].kill()
    writing = Work(lambda: db.exec("UPDATE t SET a = 2"))
    mount.await_line('waits: database "app"')
    cluster.members[0].start()
    writing.finish()
    assert cluster.query(VALUE) == [(2,)]


@pytest.mark.long
def test_another_writer_and_an_old_snapshot_give_busy(mount_host, cluster_of):
    cluster = cluster_of(1)
    db, other = (mount_host.connect(mount_host.mount(cluster.servers).db / "app") for _ in range(2))
    begin_writing(other)
    assert code_of(db.exec, "BEGIN IMMEDIATE") == BUSY
    db.exec("BEGIN")
    assert db.query(VALUE) == [(1,)]
    other.exec("COMMIT")
    assert code_of(db.exec, "UPDATE t SET a = 10") & 0xFF == BUSY
    assert db.query(VALUE) == [(1,)]
    db.exec("ROLLBACK")
    db.exec("UPDATE t SET a = a + 1")
    assert other.query(VALUE) == [(3,)]


@pytest.mark.long
def test_without_a_majority_there_are_errors_until_it_returns(mount_host, cluster_of):
    cluster = cluster_of(3)
    mount = mount_host.mount(cluster.servers, "--timeout=3s", "--commit-timeout=3s")
    db = mount_host.connect(mount.db / "app")
    begin_writing(db)
    leader = cluster.leader()
    followers = [member for member in cluster.members if member is not leader]
    for follower in followers:
        follower.pause()
    assert code_of(db.exec, "COMMIT") == IOERR_WRITE
    assert UNKNOWN_COMMIT in mount.logged() and REFUSED_COMMIT not in mount.logged()
    for member in cluster.members:
        member.kill()
    assert code_of(db.query, VALUE) & 0xFF == BUSY
    assert 'dqlite: refused: database "app"' in mount.logged()
    # A program must not conclude that its database is missing or empty.
    assert mount_host.output("stat", "-L", "-c", "%s", mount.db / "app") == "8192"
    assert "timed out" in mount_host.refusal("stat", "-L", mount.db / "unseen")
    assert "timed out" in mount_host.refusal("cp", mount.db / "app", "copy.db")
    with pytest.raises(Refused) as caught:
        mount_host.connect(mount.db / "app").query("SELECT count(*) FROM sqlite_schema")
    assert caught.value.code & 0xFF in (IOERR, CANTOPEN)
    for member in cluster.members:
        member.start()
    cluster.exec("UPDATE t SET a = 10")
    db.query("PRAGMA busy_timeout = 60000")
    db.exec("UPDATE t SET a = a + 1")
    assert cluster.query(VALUE) == [(11,)]


@pytest.mark.parametrize("place", [[], pytest.param(SIDECAR, marks=pytest.mark.long)], ids=["beside", "sidecar"])
def test_a_commit_waits_for_its_outcome_and_only_a_fatal_signal_ends_the_wait(mount_host, cluster_of, place):
    cluster = cluster_of(1)
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a", "other")
    mount = mount_host.mount(cluster.servers, "--timeout=3s", user=place)
    db, doomed = (mount_host.connect(mount.db / name) for name in ("app", "other"))
    begin_writing(db)
    begin_writing(doomed)
    cluster.members[0].pause()
    committing = Work(lambda: db.exec("COMMIT"))
    Work(lambda: doomed.exec("COMMIT"))
    for name in "app", "other":
        mount.await_line(f'{WAITING_COMMIT}database "{name}"')
    # These use up the one interrupt that the kernel sends for a request.
    for pool in mount_host.pools:
        suspend(pool.process)
        time.sleep(0.7)
        pool.process.send_signal(signal.SIGCONT)
    mount_host.pools[1].kill()
    assert committing.is_alive()
    cluster.members[0].resume()
    committing.finish()
    db.exec("UPDATE t SET a = a + 10")
    assert cluster.query(VALUE) == [(12,)]


@pytest.mark.long
def test_a_program_that_waits_for_a_leader_can_be_killed(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers, "--timeout=1h", "-p", "lease=0")
    reader, writer, opener = (mount_host.connect(mount.db / "app") for _ in range(3))
    writer.exec("BEGIN")
    assert reader.query(VALUE) == writer.query(VALUE)
    cluster.members[0].kill()
    calls = [lambda: reader.query(VALUE), lambda: writer.exec("DELETE FROM t"), lambda: opener.open(mount.db / "new")]
    waiting = [Work(call) for call in calls]
    time.sleep(1)
    assert all(each.is_alive() for each in waiting)
    for pool in mount_host.pools:
        pool.kill()
    cluster.members[0].start()
    assert mount_host.connect(mount.db / "app", busy_timeout_s=PATIENCE_S).exec("DELETE FROM t") == 1


def test_a_killed_program_leaves_neither_changes_nor_a_lock(mount_host, cluster_of):
    cluster = cluster_of(1)
    path = mount_host.mount(cluster.servers).db / "app"
    other = mount_host.connect(path, busy_timeout_s=PATIENCE_S)
    db = mount_host.connect(path)
    db.exec("PRAGMA cache_size = 2")
    begin_writing(db)
    db.exec("INSERT INTO t VALUES (zeroblob(200000))")
    mount_host.pools[-1].kill()
    other.exec("UPDATE t SET a = a + 10")
    assert cluster.query(VALUE) == [(11,)]


@pytest.mark.long
def test_a_program_waits_for_a_paused_mount_and_then_reads_fresh_data(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers)
    db = mount_host.connect(mount.db / "app")
    # So many reads get a read lease.
    for _ in range(100):
        assert db.query(VALUE) == [(1,)]
    mount.pause()
    cluster.exec("UPDATE t SET a = 2")
    rows = []
    reading = Work(lambda: rows.extend(db.query(VALUE)))
    time.sleep(1)
    assert reading.is_alive()
    mount.resume()
    reading.finish()
    assert rows == [(2,)]


@pytest.mark.long
def test_old_connections_fail_after_both_processes_are_killed_and_new_ones_work(mount_host, cluster_of):
    cluster = cluster_of(1)
    mount = mount_host.mount(cluster.servers)
    reader, writer = (mount_host.connect(mount.db / "app") for _ in range(2))
    assert reader.query(VALUE) == [(1,)]
    begin_writing(writer)
    mount.kill()
    mount.start()
    assert "removed the dead mount" in mount.logged()
    db = mount_host.connect(mount.db / "app", busy_timeout_s=PATIENCE_S)
    db.exec("UPDATE t SET a = a + 10")
    for pool, call, sql in zip(mount_host.pools, [reader.query, writer.exec], [VALUE, "COMMIT"]):
        with pytest.raises((Refused, OSError)) as caught:
            call(sql)
        if caught.type is Refused:
            assert caught.value.code & 0xFF in (IOERR, PROTOCOL)
        else:
            assert wait_for("the end of the program", pool.process.poll) == -signal.SIGBUS
    assert db.query(VALUE) == cluster.query(VALUE) == [(11,)]


@pytest.mark.long
def test_write_backs_and_evictions_cause_no_stale_read(mount_host, cluster_of, setting):
    """The kernel may write an old header of the WAL-index back after the mount has stored a new one."""
    cluster = cluster_of(1)
    path = mount_host.mount(cluster.servers).db / "app"
    *pressers, first, second = mount_host.pool(4).connections
    connections = [first.open(path, 10), second.open(path, 10)]
    seconds = setting("MOUNT_PRESSURE_S", 10, campaign=60)
    counts = []
    pressing = [Work(lambda p=p: counts.append(p.order("press memory", seconds))) for p in pressers]
    value = 1
    while pressing[0].is_alive():
        assert connections[value % 2].query("UPDATE t SET a = a + 1 RETURNING a") == [(value + 1,)]
        value += 1
        assert connections[value % 2].query(VALUE) == [(value,)]
    for work in pressing:
        work.finish()
    print(f"{value} commits beside {counts}")
    assert cluster.query(VALUE) == [(value,)]
    assert all(sum(each[what] for each in counts) for what in ("write-backs", "evictions"))
