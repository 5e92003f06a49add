"""Nodes whose disks, small ones of their own, fill up, turn read-only or break."""

import contextlib
import shutil
import subprocess

import pytest

from cluster import wait_for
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
