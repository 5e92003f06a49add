"""Voters that have lost acknowledged writes: `dqlite serve` waits for an operator, and the C API goes on."""

import json
import shutil
from pathlib import Path

import pytest

from cluster import OURS, wait_for

ROWS = 20


def segments_of(member):
    return sorted(Path(member.directory).glob("0*"))


def damage_the_last_row(cluster):
    """Writes rows in transactions of their own, stops the only node, and flips a bit in the last one."""
    cluster.exec("CREATE TABLE t (n)")
    for n in range(ROWS):
        cluster.exec(f"INSERT INTO t VALUES ({n})")
    [node] = cluster.members
    node.stop()
    newest = segments_of(node)[-1]
    content = bytearray(newest.read_bytes())
    content[-9] ^= 1
    newest.write_bytes(content)
    return node


def test_a_single_voter_that_lacks_commits_starts_only_after_a_repair(serve, dqlite):
    cluster = serve(1)
    node = damage_the_last_row(cluster)
    before = segments_of(node)
    report = json.loads(dqlite("check", "--json", node.directory, code=1))
    assert report["result"] == "refused"
    output = dqlite("serve", "--dir", node.directory, "--address", node.address, code=1)
    assert report["error"] in output and f"dqlite repair {node.directory}" in output
    assert segments_of(node) == before
    dqlite("repair", "--yes", node.directory)
    node.start()
    assert cluster.query("SELECT count(*) FROM t") == [(ROWS - 1,)]


def test_a_single_voter_of_the_c_api_keeps_the_rows_before_the_damage(members):
    with members(OURS) as cluster:
        node = damage_the_last_row(cluster)
        node.start(OURS)
        assert node.traced("acknowledged writes may be lost")
        assert cluster.query("SELECT count(*) FROM t") == [(ROWS - 1,)]


def write_the_first_row_and_kill(cluster):
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n UNIQUE); INSERT OR IGNORE INTO t VALUES (1)")
    cluster.converge()
    for member in cluster.members:
        member.kill()


def has_recorded_a_new_commit(member):
    """Whether the file `committed` names an entry after the closed segments."""
    path = member.directory / "committed"
    last = int(segments_of(member)[-1].name.split("-")[1])
    return path.exists() and int.from_bytes(path.read_bytes()[:8], "little") > last


def lose_the_second_row(cluster, count):
    """Commits two rows, and takes the second one from `count` nodes. The leader is the last to lose it."""
    write_the_first_row_and_kill(cluster)
    for member in cluster.members:
        member.start()
    cluster.query("SELECT n FROM t")
    kept = {segment for member in cluster.members for segment in segments_of(member)}
    cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (2)")
    wait_for("the recorded commits", lambda: all(map(has_recorded_a_new_commit, cluster.members)))
    cluster.converge()
    leader = cluster.leader()
    order = sorted(cluster.members, key=lambda member: member is leader)
    for member in order:
        member.kill()
    for member in order[:count]:
        for segment in {*segments_of(member), *member.directory.glob("open-*")} - kept:
            segment.unlink()
    for member in order:
        member.start()


def test_most_voters_get_their_lost_entries_from_the_third(serve):
    cluster = serve(3, quick_elections=True)
    lose_the_second_row(cluster, 2)
    assert cluster.query("SELECT n FROM t ORDER BY n") == [(1,), (2,)]


def test_voters_that_all_lack_a_commit_wait_for_a_recovery(serve, dqlite):
    cluster = serve(3, quick_elections=True)
    lose_the_second_row(cluster, 3)
    first = cluster.members[0]

    def finding():
        output = dqlite("status", "--json", "-s", first.address, code=1)
        return output if '"commits_missing"' in output else None

    assert "dqlite recover" in wait_for("the reason for waiting", finding, pause_s=0.2)
    assert cluster.find_leader() is None
    for member in cluster.members:
        member.kill()
    dqlite("recover", "--yes", "--from", first.directory, "--server", f"{first.id}@{first.address}")
    first.start()
    assert cluster.query("SELECT n FROM t") == [(1,)]


@pytest.mark.parametrize("size", [1, 3])
def test_nodes_on_copies_of_their_directories_go_on_without_an_alarm(serve, size):
    cluster = serve(size, quick_elections=True)
    write_the_first_row_and_kill(cluster)
    for member in cluster.members:
        old = member.directory.rename(member.directory.with_name(f"{member.directory.name}.old"))
        shutil.copytree(old, member.directory)
    for member in cluster.members:
        member.launch()
    assert cluster.query("SELECT n FROM t") == [(1,)]
    wait_for(
        "all votes", lambda: not any((each.directory / "past-unknown").exists() for each in cluster.members)
    )
    assert not any("may be lost" in member.log.read_text() for member in cluster.members)
