"""Nodes whose disks, small ones of their own, fill up, turn read-only or break."""

import contextlib
import shutil
import subprocess
from pathlib import Path

import pytest

from cluster import Refused, wait_for
from harness import PATIENCE
from harness.served import Server

MIB = 1 << 20


@pytest.mark.timed
@pytest.mark.takes(50)
def test_full_disk(scenario, small_disks, setting):
    """Writers and readers run while the disk of a node is full, and after it has space again."""
    env = {"RESUME_S": setting("RESUME_S", 2 * PATIENCE, long=2)}
    scenario("full_disk.py", enter=small_disks, env=env, seconds=150)


@pytest.mark.takes(60)
def test_disk_faults(scenario, loop_disks):
    """Disks turn read-only or answer with EIO under load, and a data directory is removed."""
    scenario("disk_faults.py", enter=loop_disks, seconds=150)


@pytest.mark.takes(45)
def test_disk_mode(scenario, small_disks, setting):
    """Databases that are much larger than the memory of their nodes, and a full disk."""
    sizes = setting("DISK_MODE_MB", 400), setting("DISK_MODE_SECONDS", 3, long=10)
    scenario("disk_mode.py", *sizes, enter=small_disks, seconds=setting("DISK_MODE_TIMEOUT", 250))


@pytest.mark.takes(40)
@pytest.mark.timeout(400)
def test_no_leader(scenario, stage, loop_disks):
    """Clusters lose their leader for various causes, and `dqlite status` must name each cause."""
    scenario("no_leader.py", stage.program, enter=loop_disks)


@pytest.mark.inside("small_disks")
def test_a_small_disk_gets_each_snapshot_that_fits(work, stage, free_address, dqlite):
    disk = work / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", disk], check=True)
    node = Server(stage.program, disk / "node", free_address(), [])
    node.log = work / "node.log"
    node.start()

    def fill_a_segment():
        dqlite("-s", node.address, "app", "DROP TABLE IF EXISTS t; CREATE TABLE t AS SELECT zeroblob(600000)")

    def large_snapshots():
        found = set()
        for meta in node.directory.glob("snapshot-*.meta"):
            with contextlib.suppress(FileNotFoundError):
                found |= {meta} if meta.with_suffix("").stat().st_size > 5 * MIB else set()
        return found

    # The snapshot needs the room that a larger disk would keep for the log.
    dqlite("-s", node.address, "app", f"CREATE TABLE large AS SELECT randomblob({5 * MIB})")
    fill_a_segment()
    wait_for("a snapshot of the large value", large_snapshots)
    wait_for("the removal of its log", lambda: shutil.disk_usage(disk).free > 8 * MIB)
    # A new process has no snapshot under way.
    node.stop()
    before = large_snapshots()
    (disk / "foreign").write_bytes(bytes(shutil.disk_usage(disk).free - 4 * MIB))
    node.start()
    fill_a_segment()
    assert large_snapshots() == before
    (disk / "foreign").unlink()
    wait_for("the overdue snapshot, without a further write", lambda: large_snapshots() - before)


@pytest.mark.inside("small_disks")
@pytest.mark.parametrize(
    ("count", "megabytes", "source"),
    [
        (1, 30, "snapshot"),
        pytest.param(1, 90, "log", marks=pytest.mark.long),
        pytest.param(3, 90, "log", marks=pytest.mark.long),
    ],
)
def test_a_node_in_disk_mode_starts_on_a_full_disk(serve, run, work, dqlite, count, megabytes, source):
    disk = work / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", disk)
    threshold = 4 if source == "snapshot" else 10000
    cluster = serve(count, "--disk-mode", "--snapshot-threshold", threshold, quick_elections=True)
    node = cluster.members[-1]
    node.stop()
    node.directory = Path(shutil.move(node.directory, disk))
    node.start()
    wait_for("a leader", cluster.find_leader)
    pages = node.directory / "page-cache"
    cluster.exec("CREATE TABLE t (v)", "app")
    for _ in range(megabytes):
        cluster.exec("INSERT INTO t VALUES (printf('%1000000d', 7))", "app")

    def has_all_rows():
        query = "SELECT count(*) FROM t WHERE v = printf('%1000000d', 7)"
        return dqlite("-s", node.address, "--max-age", "any", "app", query).strip() == str(megabytes)

    def can_write():
        with contextlib.suppress(OSError, Refused, AssertionError):
            cluster.exec("INSERT INTO t VALUES ('')", "app")
            return True

    wait_for("the rows", has_all_rows)
    wait_for("a snapshot", lambda: source == "log" or list(node.directory.glob("snapshot-*.meta")))
    for end in node.stop, node.kill:
        fill_up(disk)
        end()
        # The file is left behind to keep its space, but a start must also cope without that space.
        pages.unlink()
        fill_up(disk)
        node.start()
        wait_for("the rows", has_all_rows)
    run("mount", "-o", "remount,size=800m", disk)
    # The newest 16 MiB, and the WAL, stay in memory.
    wait_for("pages on the disk", lambda: pages.stat().st_size > megabytes * 10**6 - 24 * MIB)
    wait_for("a write", can_write)
    assert has_all_rows()


def fill_up(disk):
    """Another program takes all free space."""
    assert disk.is_mount()
    with open(disk / "ballast", "ab", buffering=0) as ballast, contextlib.suppress(OSError):
        while True:
            ballast.write(bytes(MIB))
