"""Nodes whose disks, small ones of their own, fill up, turn read-only or break."""

import contextlib
import shutil
import subprocess

import pytest

from cluster import Client, Refused, wait_for
from harness import PATIENCE
from harness.served import Server


@pytest.mark.timed
@pytest.mark.takes(50)
def test_full_disk(scenario, small_disks, setting):
    env = {"RESUME_S": setting("RESUME_S", 2 * PATIENCE, long=2)}
    scenario("full_disk.py", enter=small_disks, env=env, seconds=150)


@pytest.mark.takes(60)
def test_disk_faults(scenario, loop_disks):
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
def test_freed_space_goes_to_the_snapshot_that_a_small_disk_lacked(work, stage, free_address, dqlite):
    """A value that does not compress grows until the disk is full, as in a test of LXD."""
    disk = work / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m", "tmpfs", disk], check=True)
    (disk / "foreign").write_bytes(bytes(2 << 20))
    node = Server(stage.program, disk / "node", free_address(), [])
    node.log = work / "node.log"
    node.start()
    dqlite("-s", node.address, "app", "CREATE TABLE t AS SELECT NULL AS b")

    def snapshots():
        return set(node.directory.glob("snapshot-*.meta"))

    def rewrite(quarters):
        with Client(node.address) as client:
            client.open("app")
            client.exec(f"BEGIN; DELETE FROM t; INSERT INTO t VALUES (randomblob({quarters << 18})); COMMIT")

    with pytest.raises(Refused, match="disk is full"):
        for quarters in range(1, 64):
            before = snapshots()
            rewrite(quarters)
            # The first values need no snapshot, and the one for the last has no room.
            with contextlib.suppress(AssertionError):
                wait_for("a snapshot", lambda before=before: snapshots() != before, PATIENCE)
    assert quarters > 16, "a snapshot of more than 4 MiB had room"
    before = snapshots()
    (disk / "foreign").unlink()
    wait_for("the snapshot", lambda: snapshots() != before and not list(node.directory.glob("tmp-*")))
    wait_for("the removal of the log", lambda: shutil.disk_usage(disk).free > 8 << 20)
    rewrite(quarters)
