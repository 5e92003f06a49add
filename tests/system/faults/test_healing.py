"""Damaged files beside C dqlite or a second fault, and what operators see. The test of lives has the rest."""

import json
import subprocess
from pathlib import Path

import pytest

from cluster import LIBRARIES, OURS, QUICK_MS, STANDBY, C, wait_for


def flip(path):
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


def status(cluster):
    program = Path(LIBRARIES[OURS]).parent / "bin/dqlite"
    command = [program, "status", "-s", cluster.member(1).address, "--json"]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)


def segments_of(member):
    return sorted(Path(member.directory).glob("0*"))


def c_obstacle(member):
    command = [Path(LIBRARIES[OURS]).parent / "bin/dqlite", "check", "--json", member.directory]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout)["c_obstacle"]


def test_a_leader_whose_log_is_unreadable_brings_a_c_server_up_to_date(members, c_library):
    with members(OURS) as cluster:
        cluster.exec("CREATE TABLE t (b)")
        for _ in range(20):
            cluster.exec("INSERT INTO t VALUES (zeroblob(1000000))")
        directory = Path(cluster.member(1).directory)
        flip(wait_for("a full segment", lambda: sorted(directory.glob("0*"))[1:])[0])
        cluster.join(C)
        cluster.converge()
        report = status(cluster)
        assert report["problems"] == []
        assert any("The file is replaced" in text for text in report["warnings"])


def test_a_server_heals_beside_a_c_leader_although_no_file_names_it(members, c_library):
    """The leader connects again only with its heartbeats, which are 2.25 s apart."""
    with members(C, C, OURS, latency_ms=1500) as cluster:
        cluster.exec("CREATE TABLE t (n); INSERT INTO t VALUES (1)")
        cluster.converge()
        damaged = cluster.member(3)
        damaged.stop()
        directory = Path(damaged.directory)
        segments = sorted(directory.glob("0*"))
        for segment in segments:
            segment.write_bytes(b"\1\0")
        damaged.start(OURS)
        assert damaged.traced("the data directory was damaged")
        assert {path.name for path in segments} <= {path.name for path in (directory / "removed-1").iterdir()}
        cluster.converge()


@pytest.mark.parametrize("victims", [2, 3])
def test_voters_with_amnesia_serve_the_most_complete_log(members, victims):
    with members(OURS, OURS, OURS, latency_ms=QUICK_MS) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n UNIQUE); INSERT OR IGNORE INTO t VALUES (1)")
        cluster.converge()
        for member in cluster.members:
            member.stop()
        earlier = {member: segments_of(member) for member in cluster.members[:victims]}
        for member in cluster.members:
            member.start(OURS)
        cluster.exec_repeatable("DELETE FROM t")
        cluster.converge()
        for member in cluster.members:
            member.stop()
        for member, kept in earlier.items():
            for segment in set(segments_of(member)) - set(kept):
                segment.unlink()
            assert "lead alone" in c_obstacle(member)
        for member in cluster.members:
            member.start(OURS)
        cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (2)")
        assert len(cluster.query("SELECT n FROM t")) == (2 if victims == 3 else 1)
        wait_for(
            "the warning", lambda: any(member.traced("too many voters were put back") for member in earlier)
        )
        cluster.converge()


def close_segments(cluster):
    """Restarts all members, and returns their segments. It kills them, because a stop hands roles over."""
    cluster.converge()
    for member in cluster.members:
        member.kill()
        member.start(OURS)
    return {segment for member in cluster.members for segment in segments_of(member)}


@pytest.mark.parametrize("behind_id", [1, 3])
def test_voters_with_amnesia_from_both_sides_of_a_promotion_serve(members, behind_id):
    with members(OURS, OURS, latency_ms=QUICK_MS) as cluster:
        third = cluster.join(OURS, STANDBY)
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n UNIQUE)")
        before = close_segments(cluster)
        cluster.add(third)
        cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (1)")
        after = close_segments(cluster)
        cluster.exec_repeatable("DELETE FROM t")
        cluster.converge()
        for member in cluster.members:
            member.stop()
        for member in cluster.members:
            kept = before if member.id == behind_id else after
            for segment in set(segments_of(member)) - kept:
                segment.unlink()
            member.start(OURS)
        cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (2)")
        assert cluster.query("SELECT n FROM t ORDER BY n") == [(1,), (2,)]
        cluster.converge()


def test_voters_that_have_lost_a_change_of_the_members_wait_and_say_why(members, dqlite):
    with members(OURS, OURS, OURS, latency_ms=QUICK_MS) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n UNIQUE)")
        kept = close_segments(cluster)
        voters = list(cluster.members)
        cluster.join(OURS, STANDBY)
        cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (1)")
        cluster.converge()
        for member in cluster.members:
            member.stop()
        for member in voters:
            for segment in set(segments_of(member)) - kept:
                segment.unlink()
            member.start(OURS)

        def advice():
            output = " ".join(dqlite("status", "-s", voters[0].address, code=1).split())
            return output if "knows of a change of the members" in output else None

        assert "run `dqlite recover`" in wait_for("the reason for waiting", advice, pause_s=0.2)
        assert cluster.find_leader() is None


def test_a_server_heals_although_its_host_dials_a_machine_that_is_off(members, monkeypatch):
    with members(OURS, OURS, OURS) as cluster:
        cluster.exec("CREATE TABLE t (n)")
        cluster.converge()
        damaged = cluster.member(3)
        damaged.stop()
        damaged.start(OURS)
        cluster.exec("INSERT INTO t VALUES (1)")
        cluster.converge()
        damaged.stop()
        segments_of(damaged)[-1].write_bytes(b"\1\0")
        # The first server that is dialed is a voter, and takes longer than any answer may.
        cluster.join(OURS)
        cluster.join(OURS)
        cluster.lead(cluster.member(2))
        cluster.member(1).stop()
        monkeypatch.setenv("MEMBER_MACHINE_OFF", cluster.member(1).address)
        damaged.start(OURS)
        assert damaged.traced("the data directory was damaged")


@pytest.mark.long
def test_a_start_ends_although_its_connect_function_never_returns(members, monkeypatch):
    with members(OURS, OURS, OURS) as cluster:
        cluster.exec("CREATE TABLE t (n)")
        cluster.converge()
        damaged = cluster.member(3)
        damaged.stop()
        damaged.start(OURS)
        cluster.exec("INSERT INTO t VALUES (1)")
        cluster.converge()
        damaged.stop()
        segments_of(damaged)[-1].write_bytes(b"\1\0")
        monkeypatch.setenv("MEMBER_MACHINE_OFF", "all")
        with pytest.raises(AssertionError, match="did not start"):
            damaged.start(OURS)
        assert damaged.traced("No leader was found")


@pytest.mark.smoke
def test_two_voters_that_lost_their_whole_logs_elect_the_third(members):
    with members(OURS, OURS, OURS, latency_ms=QUICK_MS) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 0 AS n")
        cluster.converge()
        whole, second, third = cluster.members
        # From here on each commit needs the whole voter, also that of a handover.
        third.stop()
        cluster.exec_repeatable("UPDATE t SET n = 1")
        second.stop()
        whole.stop()
        for member in second, third:
            for segment in segments_of(member):
                segment.unlink()
        for member in cluster.members:
            member.start(OURS)
        cluster.exec_repeatable("UPDATE t SET n = 2 WHERE n = 1")
        cluster.converge()
        assert cluster.query("SELECT n FROM t") == [(2,)]


def test_a_log_that_the_leader_has_sent_again_is_not_reported_as_lost(members):
    """Without the file `committed`, as after a power cut, nothing tells the start of the other voters."""
    with members(OURS, OURS, OURS, latency_ms=QUICK_MS) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n)")
        cluster.converge()
        damaged = cluster.member(1)
        damaged.kill()
        Path(damaged.directory, "committed").unlink(missing_ok=True)
        flip(segments_of(damaged)[0])
        damaged.start(OURS)
        assert damaged.traced("set aside as corrupt")
        # Until the leader has sent the log, the server knows no cluster, and `status` fails.
        wait_for(lambda: f"a sound status: {status(cluster)}", lambda: status(cluster).get("problems") == [])
