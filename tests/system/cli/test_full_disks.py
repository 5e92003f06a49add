"""Nodes get by with little space. `dqlite status` names a full disk, and roles go to nodes with space."""

import contextlib
import itertools
import json
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from cluster import PATIENCE_S, SPARE, STANDBY, STEADY_MS, VOTER, Client, Refused, wait_for
from harness.served import ServedCluster

pytestmark = pytest.mark.inside("small_disks")
BY_HAND = "--no-role-management"
DISK_BYTES = 96 << 20


@pytest.fixture
def form(run, work, stage, free_address):
    """form(3, *options) starts a cluster in which each node has a small disk of its own."""

    def start(count, *options):
        cluster.timing_options = [f"--network-latency={STEADY_MS}ms"]
        for number in range(1, count + 1):
            directory = Path(cluster.directory, f"node{number}")
            directory.mkdir()
            run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", directory)
            cluster.serve(stage.program, options)
        cluster.keep_term()
        return cluster

    with ServedCluster(work, free_address) as cluster:
        yield start


@pytest.fixture
def await_status(stage):
    """await_status(cluster, *full) waits until the only problems are the disks of these nodes."""

    def wait(cluster, *full):
        def report():
            command = [stage.program, "status", "-s", cluster.servers, "--json"]
            done = subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)
            found = json.loads(done.stdout)
            causes = [problem.split(". ")[0] for problem in found["problems"]]
            if causes != [f"{node.address} has a full disk" for node in full]:
                return None
            assert done.returncode == (1 if full else 0)
            flagged = [server["address"] for server in found["servers"] if server["disk_full"]]
            assert flagged == [node.address for node in full]
            return found

        return wait_for(f"a status with {len(full)} full disks", report, pause_s=0.2)

    return wait


@contextlib.contextmanager
def filled(node, left=0):
    """Lets another program take all but `left` bytes of the node's disk."""
    assert shutil.disk_usage(node.directory).total == DISK_BYTES, (
        "this is not the disk that the test has mounted"
    )
    # The node may take space at the same time, for example for a spare segment.
    with open(node.directory / "ballast", "wb", buffering=0) as ballast, contextlib.suppress(OSError):
        while shutil.disk_usage(node.directory).free > left:
            ballast.write(bytes(1 << 16))
    yield
    (node.directory / "ballast").unlink()


def assign(cluster, node, role):
    cluster.on_leader(lambda client: client.assign(node.id, role))


def role_of(cluster, node):
    return cluster.roles().get(node.address, (0, None))[1]


def write_megabytes(cluster, count):
    cluster.exec("CREATE TABLE IF NOT EXISTS t (v)")
    for _ in range(count):
        cluster.exec("INSERT INTO t VALUES (randomblob(1000000))")


def test_a_full_disk_is_a_problem_in_every_role_until_there_is_room(form, await_status, dqlite):
    cluster = form(2, BY_HAND)
    leader, other = cluster.members
    for role in SPARE, STANDBY, VOTER:
        if role_of(cluster, other) != role:
            assign(cluster, other, role)
        with filled(other):
            await_status(cluster, other)
        await_status(cluster)
    with filled(leader):
        await_status(cluster, leader)
        text = dqlite("status", "-s", cluster.servers, code=1)
        assert "It is the leader, so writes fail" in text and "never delete log segments" in text
    await_status(cluster)


@pytest.mark.long
def test_a_voter_that_has_run_out_of_log_space_is_not_called_late(form, await_status, dqlite):
    cluster = form(3)
    cluster.wait_for_voters(3)
    _, second, third = cluster.members
    with filled(third, left=1 << 20):
        write_megabytes(cluster, 30)
        found = await_status(cluster, third)
        assert found["servers"][2]["lag"] > 0
        assert "its disk is full" in dqlite("drain", "-s", cluster.servers, second.address, code=1)
    await_status(cluster)


@pytest.mark.long
def test_an_entry_that_does_not_fit_beside_the_reserve_is_a_full_disk(form, await_status, dqlite):
    cluster = form(2, BY_HAND)
    other = cluster.members[1]
    assign(cluster, other, STANDBY)
    other.stop()
    # The node starts with three small segments, and has space left, but less than the entry needs.
    with filled(other, left=5 << 19):
        other.start()
        await_status(cluster)
        cluster.exec("CREATE TABLE t AS SELECT randomblob(3000000) AS v")
        await_status(cluster, other)
        assert "gets no vote: its disk is full" in dqlite("reconfigure", "-s", cluster.servers, "--yes")
    await_status(cluster)


@pytest.mark.long
def test_a_node_whose_log_fills_its_disk_while_it_catches_up_makes_room(form, stage):
    # The leader keeps its whole log, so it sends no snapshot.
    cluster = form(2, BY_HAND, "--snapshot-threshold", 10_000, "--snapshot-trailing", 10_000)
    other = cluster.members[1]
    assign(cluster, other, STANDBY)
    cluster.exec("CREATE TABLE t AS SELECT 0 AS n, '' AS v")

    def lag():
        command = [stage.program, "status", "-s", cluster.servers, "--json"]
        done = subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)
        return json.loads(done.stdout)["servers"][1]["lag"]

    other.stop()
    # These entries are too few for a catch-up by difference, and arrive as committed entries.
    for _ in range(20):
        cluster.exec("UPDATE t SET n = n + 1, v = printf('%.*c', 300000, char(65 + n))")
    # Small segments take all of this but about 400 KB, in which the compressed snapshot fits.
    with filled(other, left=41 << 16):
        other.start()
        wait_for("the stand-by to catch up", lambda: lag() == 0)
        other.restart()
    rows = cluster.query("SELECT * FROM t")
    assign(cluster, other, VOTER)
    cluster.lead(other)
    assert cluster.query("SELECT * FROM t") == rows and rows[0][0] == 20


@pytest.mark.long
def test_a_scratch_file_that_cannot_grow_is_a_full_disk(form, await_status):
    cluster = form(1, "--disk-mode")
    [node] = cluster.members
    # This many pages stay in memory anyway.
    write_megabytes(cluster, 18)
    wait_for("the spare segments", lambda: len(list(node.directory.glob("open-*"))) == 3)
    # The scratch file leaves the last 16 MiB to the log.
    with filled(node, left=15 << 20):
        write_megabytes(cluster, 7)
        await_status(cluster, node)
        assert "no space for more log" not in node.log.read_text()
    await_status(cluster)


@pytest.mark.long
def test_a_snapshot_that_does_not_fit_is_a_full_disk(form, await_status):
    cluster = form(2, BY_HAND, "--snapshot-threshold", 4, "--snapshot-trailing", 4)
    other = cluster.members[1]
    write_megabytes(cluster, 20)
    wait_for("a snapshot", lambda: cluster.query("SELECT snapshot_index > 12 FROM dqlite_status") == [(1,)])
    with filled(other, left=6 << 20):
        assign(cluster, other, STANDBY)
        await_status(cluster, other)
    await_status(cluster)


@pytest.mark.parametrize("way", ["stop", "drain"])
def test_a_vote_is_handed_to_the_stand_by_that_has_space(way, form, await_status, dqlite):
    cluster = form(5, BY_HAND)
    _, leaving, _, full, roomy = cluster.members
    for node, role in zip(cluster.members[1:], [VOTER, VOTER, STANDBY, STANDBY], strict=True):
        assign(cluster, node, role)
    dqlite("weight", "-s", cluster.servers, roomy.address, 9)
    with filled(full):
        await_status(cluster, full)
        if way == "stop":
            leaving.stop()
        else:
            dqlite("drain", "-s", cluster.servers, leaving.address)
        assert [role_of(cluster, node) for node in (full, roomy)] == [STANDBY, VOTER]


@pytest.mark.long
def test_a_leader_with_a_full_disk_loses_the_leadership_and_its_vote(form, await_status):
    cluster = form(4)
    cluster.wait_for_voters(3)
    cluster.allow_elections()
    first = cluster.members[0]
    await_status(cluster)
    assert cluster.leader() is first
    with filled(first):
        wait_for("the demotion", lambda: role_of(cluster, first) == STANDBY, seconds=2 * PATIENCE_S)
        write_megabytes(cluster, 1)
        await_status(cluster, first)


def move_to_small_disk(run, work, node):
    """Moves the directory of a stopped node to a disk of its own."""
    disk = work / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", disk)
    node.move_to(disk)


def test_a_voter_catches_up_on_a_disk_that_holds_the_data_but_not_the_missed_log(serve, run, work):
    cluster = serve(3, "--network-latency=100ms")
    write_megabytes(cluster, 14)
    leader = cluster.leader()
    tight, other = [node for node in cluster.members if node is not leader]
    tight.kill()
    move_to_small_disk(run, work, tight)
    for _ in range(50):
        cluster.exec_repeatable("UPDATE t SET v = randomblob(1000000) WHERE rowid <= 2")
    other.kill()
    # A newly elected leader sends its log, and not only the pages that differ.
    wait_for("the leader to step down", lambda: cluster.find_leader() is not leader)
    with filled(tight, left=75 << 20):
        tight.start()
        wait_for("a leader", cluster.find_leader)
        cluster.exec_repeatable("REPLACE INTO t (rowid, v) VALUES (1, 'after')")
        assert "far behind" not in tight.log.read_text()
        cluster.lead(tight)
        assert cluster.query("SELECT count(*), sum(v = 'after') FROM t") == [(14, 1)]


def test_a_nearly_full_disk_settles(form, await_status):
    cluster = form(1)
    [node] = cluster.members
    write_megabytes(cluster, 18)
    cluster.exec("CREATE TABLE small (v)")
    wait_for("the spare segments", lambda: len(list(node.directory.glob("open-*"))) == 3)

    def is_accepted(sql):
        with Client(node.address) as client:
            client.open(cluster.database)
            try:
                client.exec(sql)
            except Refused as refusal:
                assert "disk is full" in refusal.text
                return False
        return True

    # Neither a further segment fits, nor the snapshot that would free the log.
    with filled(node, left=(8 << 20) - 100_000):
        update = "UPDATE t SET v = randomblob(80000) WHERE rowid = 1"
        wait_for("a refusal", lambda: not is_accepted(update), pause_s=0.01)
        results = []
        for _ in range(100):
            results.append(is_accepted("INSERT INTO small VALUES (1)"))
            time.sleep(0.03)
        assert sum(one != other for one, other in itertools.pairwise(results)) <= 2, results
        await_status(cluster, node)
        assert node.log.read_text().count("writing a snapshot failed") <= 3
    wait_for("a write", lambda: is_accepted("INSERT INTO small VALUES (1)"))


@pytest.mark.long
@pytest.mark.parametrize("has_data", [False, True], ids=["snapshot", "difference"])
def test_pages_of_the_leader_that_do_not_fit_are_a_full_disk(has_data, form, await_status):
    cluster = form(2, BY_HAND, "--disk-mode", "--snapshot-threshold", 4, "--snapshot-trailing", 4)
    other = cluster.members[1]
    cluster.exec("CREATE TABLE t (v)")
    if has_data:
        assign(cluster, other, STANDBY)
        await_status(cluster)
        assign(cluster, other, SPARE)
    # The compressed snapshot is small.
    for _ in range(20):
        cluster.exec("INSERT INTO t VALUES (printf('%.*c', 1000000, 'x'))")
    wait_for("a snapshot", lambda: cluster.query("SELECT snapshot_index > 12 FROM dqlite_status") == [(1,)])
    with filled(other, left=20 << 20):
        assign(cluster, other, STANDBY)
        found = await_status(cluster, other)
        assert found["servers"][1]["loading"] is None
        assert "where disk mode keeps them" in other.log.read_text()
    await_status(cluster)
