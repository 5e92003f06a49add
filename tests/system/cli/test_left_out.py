"""A member that a recovery has left out stops serving, and `dqlite add` takes it back."""

import shutil
import time

import pytest

from cluster import STEADY_MS, Client, Refused, wait_for
from harness.served import Server

# Longer than an election, and than the pause between two questions to a member.
QUIET_S = 4


def await_cluster_id(members):
    def has_id(member):
        file = member.directory / "cluster-id"
        return file.exists() and "settled" in file.read_text()

    wait_for("the cluster id", lambda: all(map(has_id, members)))


def recover_alone(dqlite, node, id):
    dqlite("recover", "--yes", "--from", node.directory, "--server", f"{id}@{node.address}")


def is_left_out(node):
    return (node.directory / "left-out").exists()


def assert_serves_nobody(node):
    with Client(node.address) as client:
        assert client.leader()[0] == 0
        with pytest.raises(Refused):
            client.open("app")
    assert "was removed" not in node.log.read_text()


@pytest.mark.takes(20)
def test_nodes_that_were_left_out_stop_serving_and_stay_out_until_they_are_added(serve, dqlite):
    cluster = serve(3, quick_elections=True)
    cluster.database = "app"
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t AS SELECT 'old' AS v")
    cluster.converge()
    await_cluster_id(cluster.members)
    survivor, *others = cluster.members
    survivor.kill()
    # The others have a leader when the recovered node appears.
    cluster.query("SELECT v FROM t")
    recover_alone(dqlite, survivor, survivor.id)
    survivor.start()
    wait_for("both nodes to notice", lambda: all(map(is_left_out, others)))
    cluster.exec_repeatable("UPDATE t SET v = 'new'")
    for node in others:
        assert_serves_nobody(node)
    assert "rejoin it" in dqlite("status", "-s", cluster.servers, code=1)

    survivor.kill()
    for node in others:
        node.restart()
    time.sleep(QUIET_S)
    for node in others:
        assert_serves_nobody(node)
        assert "was left out" in dqlite("status", "-s", node.address, code=1)
    dqlite("-s", others[0].address, "--timeout", "1s", "--max-age", "any", "app", "SELECT v FROM t", code=1)

    # `dqlite add` fails if the leader changes.
    for node in cluster.members:
        node.options = [*node.options, f"--network-latency={STEADY_MS}ms"]
        node.restart()
    for node in others:
        dqlite("add", "-s", cluster.servers, node.id, node.address, "--role", "voter")
    wait_for("the marks to go", lambda: not any(map(is_left_out, others)))
    wait_for("the votes", lambda: not any((node.directory / "past-unknown").exists() for node in others))
    survivor.kill()
    assert cluster.query("SELECT v FROM t") == [("new",)]


def test_a_recovered_copy_at_another_address_does_not_stop_the_original(serve, dqlite, free_address):
    cluster = serve(3, quick_elections=True)
    await_cluster_id(cluster.members)
    original = cluster.members[2]
    original.kill()
    directory = shutil.copytree(original.directory, original.directory.with_name("staging"))
    staging = Server(original.program, directory, free_address(), [])
    recover_alone(dqlite, staging, original.id)
    staging.start()
    try:
        time.sleep(QUIET_S)
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (v)")
        assert not any(map(is_left_out, cluster.members))
    finally:
        staging.kill()


def test_a_former_member_is_added_although_the_survivor_joined_while_it_was_down(serve, dqlite, stage):
    cluster = serve(3, quick_elections=True)
    await_cluster_id(cluster.members)
    *lost, returned = cluster.members
    returned.kill()
    cluster.serve(stage.program, ())
    survivor = cluster.members[-1]
    await_cluster_id([survivor])
    cluster.database = "app"
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS later AS SELECT 42")
    cluster.converge()
    for member in [*lost, survivor]:
        member.kill()
    recover_alone(dqlite, survivor, survivor.id)
    survivor.start()
    returned.start()

    dqlite("add", "-s", survivor.address, returned.id, returned.address, "--role", "voter")
    assert dqlite("-s", returned.address, "--max-age", "0", "app", "SELECT * FROM later").strip() == "42"


def test_a_former_member_is_added_although_it_knows_none_of_the_addresses(serve, dqlite, free_address):
    cluster = serve(3)
    cluster.allow_elections()
    await_cluster_id(cluster.members)
    survivor, returned, _ = cluster.members
    for member in cluster.members:
        member.kill()
    survivor.address = free_address()
    recover_alone(dqlite, survivor, survivor.id)
    survivor.start()
    cluster.exec("CREATE TABLE later AS SELECT 42", "app")
    returned.start()

    dqlite("add", "-s", survivor.address, returned.id, returned.address, "--role", "stand-by")
    assert returned.address in cluster.roles()
    assert dqlite("-s", returned.address, "--max-age", "any", "app", "SELECT * FROM later").strip() == "42"
