"""Each voter of a mixed cluster is recovered by its own library, as with `cluster edit` of LXD and Incus."""

import shutil

import pytest

from cluster import OURS, QUICK_MS, C, wait_for, with_library
from harness.fixtures import each_release

pytestmark = [pytest.mark.usefixtures("release", "c_library")]
ROWS = "SELECT v FROM t ORDER BY rowid"


@pytest.fixture
def recover(cc, run):
    program = cc("recover", "c-tests/recover.c", "-ldqlite")

    def force(cluster, member, library):
        voters = [word for voter in cluster.members for word in (voter.id, voter.address)]
        run(*with_library(library, program, member.directory, *voters))

    return force


def write(cluster, value):
    cluster.exec_repeatable(f"REPLACE INTO t VALUES ('{value}')")
    cluster.converge()


def stop_all(cluster, stale=None):
    """Writes "early" and "late", and kills all members. The member `stale` misses the second row."""
    # In term 1, C dqlite would mistake its forced entry for a write of the same index.
    leader = cluster.leader()
    cluster.lead(cluster.members[1])
    cluster.lead(leader)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (v PRIMARY KEY)")
    write(cluster, "early")
    if stale:
        stale.kill()
    write(cluster, "late")
    for member in cluster.members:
        if member.running():
            member.kill()


@each_release
@pytest.mark.parametrize("runs_newer", [C, OURS])
def test_a_stale_log_that_we_have_recovered_does_not_win(members, recover, dqlite, runs_newer):
    cluster = members(C, C, OURS, latency_ms=QUICK_MS)
    newer, _, stale = cluster.members
    stop_all(cluster, stale)
    for member in cluster.members:
        recover(cluster, member, member.library)
    newer.start(runs_newer)
    stale.start(OURS)
    reason = "does not count the vote of node 1"
    wait_for("the reason", lambda: reason in dqlite("status", "-s", stale.address, code=1))
    # These steps are the advice of the status.
    for member in newer, stale:
        member.kill()
    copies = [f"--from={member.directory}" for member in (stale, newer)]
    voters = [f"--server={member.id}@{member.address}" for member in (stale, newer)]
    dqlite("recover", *copies, *voters, "--yes")
    shutil.rmtree(stale.directory)
    shutil.copytree(newer.directory, stale.directory)
    newer.start(runs_newer)
    stale.start(OURS)
    assert cluster.query(ROWS) == [("early",), ("late",)]
    cluster.converge()


@each_release
@pytest.mark.parametrize("runs_others", [C, OURS])
def test_a_voter_that_starts_last_does_not_undo_the_writes_since_the_recovery(members, recover, runs_others):
    cluster = members(C, C, OURS, latency_ms=QUICK_MS)
    *others, last = cluster.members
    stop_all(cluster)
    for member in cluster.members:
        recover(cluster, member, member.library)
    for member in others:
        member.start(runs_others)
    write(cluster, "new")
    last.start(OURS)
    cluster.converge()
    assert cluster.query(ROWS) == [("early",), ("late",), ("new",)]


@each_release
@pytest.mark.parametrize("recovers_c", [C, OURS])
def test_the_newer_log_is_elected_with_the_vote_of_c_dqlite(members, recover, recovers_c):
    cluster = members(OURS, C, C, latency_ms=QUICK_MS)
    newer, _, stale = cluster.members
    stop_all(cluster, stale)
    recover(cluster, newer, OURS)
    recover(cluster, stale, recovers_c)
    for member in newer, stale:
        member.start(member.library)
    assert cluster.query(ROWS) == [("early",), ("late",)]
    cluster.converge()
