"""Servers that return with their directories at other addresses, and copies of directories."""

import json
import shutil
import subprocess
import threading
import time

import pytest

from cluster import OURS, PATIENCE_S, C, Client, Refused, wait_for
from harness.served import Server
from logs import whole_lines

LONG = pytest.mark.long


class Writer(threading.Thread):
    """Inserts rows all the time, and remembers those that were acknowledged."""

    def __init__(self, cluster):
        super().__init__(daemon=True)
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY)")
        self.cluster, self.acknowledged, self.ends = cluster, [], threading.Event()
        self.start()

    def run(self):
        number = 0
        while not self.ends.wait(0.02):
            try:
                if leader := self.cluster.find_leader():
                    with Client(leader.address) as client:
                        client.open(self.cluster.database)
                        while not self.ends.wait(0.02):
                            client.exec(f"INSERT INTO t VALUES ({(number := number + 1)})")
                            self.acknowledged.append(number)
            except (OSError, Refused):
                continue

    def goes_on(self):
        before = len(self.acknowledged)
        wait_for("a write", lambda: len(self.acknowledged) > before)

    def check(self):
        self.ends.set()
        self.join(PATIENCE_S)
        assert set(self.acknowledged) <= {n for (n,) in self.cluster.query("SELECT n FROM t")}
        self.cluster.converge()


def listed(member):
    try:
        with Client(member.address) as client:
            reader = client.call(16, (1).to_bytes(8, "little"), 3)
    except (OSError, Refused):
        return {}
    rows = [(reader.word(), reader.text(), reader.word()) for _ in range(reader.word())]
    return {id: address for id, address, _ in rows}


def wait_until_whole(cluster):
    expected = {member.id: member.address for member in cluster.members}
    wait_for("the new addresses", lambda: all(listed(member) == expected for member in cluster.members))


def state(cluster):
    return cluster.query("SELECT term, leader_id FROM dqlite_status"), cluster.roles()


def copy_of(member, address, options=()):
    directory = member.directory.with_name(f"copy-{address}")
    shutil.copytree(member.directory, directory, ignore=shutil.ignore_patterns("*tmp*"))
    return Server(member.program, directory, address, options)


def refusal(server):
    command = [server.program, "serve", "--dir", server.directory, "--address", server.address]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert ended.returncode == 1
    return ended.stderr


def move(stage, cluster, *arguments):
    servers = ",".join(member.address for member in cluster.members)
    command = [stage.program, "move", "--json", "-s", servers, *map(str, arguments)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=3 * PATIENCE_S, check=False)
    result = json.loads(ended.stdout)
    assert ended.returncode == (result["result"] != "done")
    return result["error"] or "done"


@pytest.mark.takes(15)
@pytest.mark.parametrize("form", ["short", pytest.param("long", marks=[LONG, pytest.mark.alone])])
def test_servers_move_in_turn_and_all_at_once_under_writes(serve, free_address, form):
    cluster = serve(3, quick_elections=True)
    writer = Writer(cluster)
    writer.goes_on()
    turns = [[member] for member in cluster.members] if form == "long" else [[cluster.leader()]]
    for number, moving in enumerate([*turns, cluster.members] * (2 if form == "long" else 1)):
        for member in moving:
            member.kill() if number <= len(turns) else member.stop()
            member.address = free_address()
        begin = time.monotonic()
        for member in moving:
            member.options = ["--cluster", cluster.servers]
            member.start()
        wait_until_whole(cluster)
        writer.goes_on()
        print(f"{len(moving)} moved: whole after {time.monotonic() - begin:.1f} s")
        assert form == "short" or time.monotonic() - begin < 20
    before = state(cluster)
    for member in cluster.members:
        assert "a copy: " in refusal(copy_of(member, free_address()))
    assert form == "short" or state(cluster) == before
    wait_until_whole(cluster)
    writer.check()


@LONG
@pytest.mark.takes(25)
def test_a_copy_waits_while_its_original_is_paused_and_stays_out_when_that_restarts(serve, free_address):
    cluster = serve(3, quick_elections=True)
    writer = Writer(cluster)
    original = next(member for member in cluster.members if member is not cluster.leader())
    before = cluster.roles()
    original.pause()
    copy = copy_of(original, free_address())
    copy.start()
    try:
        wait_for("the warning", lambda: "cannot move" in whole_lines(copy.log))
        # Longer than the time after which a server moves.
        time.sleep(8)
        assert cluster.roles() == before
        original.resume()
        assert copy.process.wait(PATIENCE_S) == 1
    finally:
        copy.kill()
    original.kill()
    assert "a copy: " in refusal(copy)
    original.start()
    wait_until_whole(cluster)
    writer.check()


def test_a_copy_of_the_only_server_is_refused_after_that_has_moved(serve, free_address):
    cluster = serve(1)
    (only,) = cluster.members
    only.stop()
    only.address, only.options = free_address(), []
    only.start()
    wait_for("the stored list", lambda: only.address in (only.directory / "cluster.yaml").read_text())
    assert "a copy: " in refusal(copy_of(only, free_address()))


@pytest.mark.smoke
def test_move_checks_both_addresses(serve, stage, free_address):
    cluster = serve(3)
    one, other, _ = sorted(cluster.members, key=lambda member: member is cluster.leader())
    assert "no node answers" in move(stage, cluster, one.id, free_address())
    assert f"node {other.id} has the address" in move(stage, cluster, one.id, other.address)
    assert "all interfaces" in move(stage, cluster, one.id, "0.0.0.0:1")
    alias = "[::ffff:" + one.address.replace(":", "]:")
    assert move(stage, cluster, one.address, alias) == "done"
    wait_for("the alias", lambda: listed(other)[one.id] == alias)
    cluster.exec("CREATE TABLE IF NOT EXISTS t (n)")
    cluster.converge()


@LONG
@pytest.mark.takes(40)
def test_move_with_force_gets_a_leader_although_a_process_keeps_the_old_address(serve, stage, free_address):
    cluster = serve(3, quick_elections=True)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 7 AS n")
    cluster.converge()
    _, gone, original = cluster.members
    gone.kill()
    original.pause()
    cluster.members[2] = copy = copy_of(original, free_address())
    copy.id = original.id
    # As on a cloned disk. A node that knows that its files were copied does not vote.
    (copy.directory / "file-identity").unlink()
    try:
        copy.start()
        wait_for("the end of the leadership", lambda: cluster.find_leader() is None)
        assert "no leader" in move(stage, cluster, original.id, copy.address)
        assert move(stage, cluster, "--force", original.id, copy.address) == "done"
    finally:
        original.kill()
    gone.start()
    wait_until_whole(cluster)
    assert cluster.query("SELECT n FROM t") == [(7,)]


@LONG
@pytest.mark.takes(15)
@pytest.mark.usefixtures("c_library")
def test_moves_in_a_cluster_with_c_nodes(members, stage, free_address):
    with members(OURS, OURS, C) as cluster:
        first, second, c_node = cluster.members
        cluster.exec("CREATE TABLE IF NOT EXISTS t (n)")
        for member in second, c_node:
            cluster.lead(first)
            member.stop()
            member.address = free_address()
            member.start(member.library)
            if member is c_node:
                assert move(stage, cluster, member.id, member.address) == "done"
            wait_until_whole(cluster)
            cluster.exec("INSERT INTO t VALUES (1)")
            cluster.converge()
        cluster.lead(c_node)
        cluster.exec("INSERT INTO t VALUES (2)")
        cluster.converge()
        assert "cannot change addresses" in move(stage, cluster, "--force", first.id, free_address())
