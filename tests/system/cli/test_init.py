"""Nodes with addresses of a network form a cluster only through `dqlite init`."""

import json
import select
import shutil
import socket
import subprocess
import threading
from contextlib import suppress

import pytest

from cluster import PATIENCE, PATIENCE_S, wait_for
from harness.served import Server
from logs import whole_lines

pytestmark = pytest.mark.inside("own_loopback")

ADDRESSES = [f"192.0.2.{number}:9001" for number in (1, 2, 3)]
ALL = ",".join(ADDRESSES)
TLS = ["-c", "cluster.crt", "-k", "cluster.key"]
PATIENTLY = f"--timeout={PATIENCE_S}"
BRIEFLY = f"--timeout={2 * PATIENCE}"
ASKS_FOR_INIT = "To create a new cluster, run 'dqlite init -s "


@pytest.fixture
def network(run, dqlite):
    """Gives the private loopback device of the test the addresses, and creates the certificate."""
    for address in ADDRESSES:
        run("ip", "address", "add", address.replace(":9001", "/32"), "dev", "lo")
    dqlite("certificate", "cluster")


def says(node, words):
    wait_for(f"{words}, see {node.log}", lambda: words in whole_lines(node.log))


def init(dqlite, servers=ALL):
    return json.loads(dqlite("init", "-s", servers, *TLS, PATIENTLY, "--json").splitlines()[-1])["result"]


def sql(dqlite, text, servers=ALL):
    return dqlite("-s", servers, *TLS, PATIENTLY, "app", text).strip()


def has_no_identity(nodes):
    return not [path for node in nodes for path in node.directory.glob("*.yaml")]


def restart_empty(node):
    node.kill()
    shutil.rmtree(node.directory)
    node.log.unlink()
    node.launch()


def test_a_connection_that_closes_after_the_permission_is_no_problem_of_certificates(network, launch, dqlite):
    """A node closes the connections that it has accepted when it stops waiting."""
    node = launch("--cluster", ADDRESSES[0], "--listen=127.0.0.1:9002", *TLS, address=ADDRESSES[0])
    closed = []
    turns = threading.Semaphore(5)

    def forward(near):
        with near, suppress(OSError):
            if not has_no_identity([node]) and turns.acquire(blocking=False):
                closed.append(near.recv(65536))
                return
            with socket.create_connection(("127.0.0.1", 9002)) as far:
                while data := (source := select.select([near, far], [], [])[0][0]).recv(65536):
                    (far if source is near else near).sendall(data)

    def accept(listener):
        while True:
            threading.Thread(target=forward, args=[listener.accept()[0]], daemon=True).start()

    says(node, ASKS_FOR_INIT)
    threading.Thread(target=accept, args=[socket.create_server(("192.0.2.1", 9001))], daemon=True).start()
    assert init(dqlite, ADDRESSES[0]) == "created"
    assert len(closed) == 5


def test_nodes_whose_volumes_are_missing_wait_for_them(network, launch, dqlite):
    nodes = [launch("--cluster", ALL, *TLS, address=address) for address in ADDRESSES]
    # One address is enough, because the nodes name the others.
    assert init(dqlite, ADDRESSES[1]) == "created"
    sql(dqlite, "CREATE TABLE orders AS SELECT 42 AS n")
    assert "exists already" in dqlite("init", "-s", ALL, *TLS)

    for node in nodes:
        node.kill()
        node.log.unlink()
        node.directory.rename(node.directory.with_suffix(".volume"))
    for node in nodes:
        node.launch()
    for node in nodes:
        says(node, ASKS_FOR_INIT + ALL)
    assert "check that their volumes are mounted" in dqlite("status", "-s", ALL, *TLS, code=1)
    assert "empty data directory" in dqlite("-s", ALL, *TLS, BRIEFLY, "app", "CREATE TABLE t (n)", code=1)
    assert has_no_identity(nodes)

    # The third volume is lost for good.
    for node in nodes[:2]:
        node.kill()
        shutil.rmtree(node.directory)
    for node in nodes[:2]:
        node.directory.with_suffix(".volume").rename(node.directory)
        node.launch()
    assert init(dqlite) == "exists"
    dqlite("status", "-s", ALL, *TLS, f"--wait={PATIENCE_S}")
    assert sql(dqlite, "SELECT n FROM orders") == "42"


def test_a_command_that_has_failed_creates_no_cluster_later(network, launch, dqlite, stage, work):
    """Two commands at once then create one cluster."""
    nodes = [launch("--cluster", ALL, *TLS, address=address) for address in ADDRESSES[:2]]
    for node in nodes:
        says(node, f"{ADDRESSES[2]} does not answer")
    output = dqlite("init", "-s", ",".join(ADDRESSES[:2]), *TLS, BRIEFLY, code=1)
    assert f"{ADDRESSES[2]} does not answer" in output
    nodes.append(launch("--cluster", ALL, *TLS, address=ADDRESSES[2]))
    for node in nodes:
        says(node, ASKS_FOR_INIT)
    assert has_no_identity(nodes)

    command = [stage.program, "init", "-s", ALL, *TLS, PATIENTLY]
    both = [subprocess.Popen(command, cwd=work) for _ in range(2)]
    assert [each.wait() for each in both] == [0, 0]
    dqlite("status", "-s", ALL, *TLS, f"--wait={PATIENCE_S}")


def test_a_single_node_is_alive_but_not_ready_until_the_administrator_creates_its_cluster(
    network, stage, dqlite, work
):
    dqlite("certificate", "client", "shop", "--database", "shop")
    [address, metrics] = ADDRESSES[0], "127.0.0.1:9101"
    node = Server(stage.program, work / "node", address, [*TLS, "--metrics", metrics])
    node.enter = ["env", "-C", work, "NOTIFY_SOCKET=@manager"]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("\0manager")
        manager.settimeout(PATIENCE_S)
        node.launch()
        state = manager.recv(4096).decode()
    assert ASKS_FOR_INIT + address in state and state.endswith("\nREADY=1")
    dqlite("probe", "--alive", "--metrics", metrics)
    assert ASKS_FOR_INIT in dqlite("probe", "--metrics", metrics, code=1)

    assert "Check --cert and --key" in dqlite("init", "-s", address, code=1)
    assert "the right admin" in dqlite("init", "-s", address, "-c", "shop.crt", "-k", "shop.key", code=1)
    assert has_no_identity([node])
    assert init(dqlite, address) == "created"
    says(node, " is ready at ")
    dqlite("probe", "--metrics", metrics)
    sql(dqlite, "CREATE TABLE orders AS SELECT 42 AS n", address)
    node.stop()
    node.launch()
    assert sql(dqlite, "SELECT n FROM orders", address) == "42"
    restart_empty(node)
    says(node, ASKS_FOR_INIT)


def test_nodes_without_a_list_do_not_become_two_clusters(network, launch, dqlite):
    nodes = [launch(*TLS, address=address) for address in ADDRESSES[:2]]
    for node in nodes:
        says(node, ASKS_FOR_INIT)
    assert "the lists differ" in dqlite("init", "-s", ",".join(ADDRESSES[:2]), *TLS, BRIEFLY, code=1)
    assert has_no_identity(nodes)


def test_an_emptied_node_without_a_list_returns_to_the_cluster_that_calls_it(network, launch, dqlite):
    first = launch(*TLS, address=ADDRESSES[0])
    init(dqlite, first.address)
    for address in ADDRESSES[1:]:
        says(launch("--join", first.address, *TLS, address=address), " is ready at ")
    voters = "SELECT count(*) FROM dqlite_servers WHERE role = 'voter'"
    wait_for("three voters", lambda: sql(dqlite, voters) == "3")
    sql(dqlite, "CREATE TABLE orders AS SELECT 42 AS n")
    dqlite("status", "-s", ALL, *TLS, f"--wait={PATIENCE_S}")
    restart_empty(first)
    says(first, " is ready at ")
    dqlite("status", "-s", ALL, *TLS, f"--wait={PATIENCE_S}")
    assert dqlite("-s", first.address, *TLS, "--max-age=0", "app", "SELECT n FROM orders").strip() == "42"


@pytest.mark.long
@pytest.mark.parametrize("is_cluster_old", [True, False])
def test_an_empty_node_joins_a_cluster_of_the_other_release(
    network, last_release, stage, dqlite, work, is_cluster_old
):
    programs = [last_release().program, stage.program]
    members, newcomer = programs if is_cluster_old else reversed(programs)
    nodes = [Server(members, work / f"node{at[8]}", at, ["--cluster", ALL, *TLS]) for at in ADDRESSES]
    for node in nodes:
        node.enter = ["env", "-C", work]
        node.launch()
    init(dqlite)
    sql(dqlite, "CREATE TABLE orders AS SELECT 42 AS n")
    dqlite("status", "-s", ALL, *TLS, f"--wait={PATIENCE_S}")
    nodes[0].program = newcomer
    restart_empty(nodes[0])
    says(nodes[0], " is ready at ")
    assert dqlite("-s", ADDRESSES[0], *TLS, "--max-age=0", "app", "SELECT n FROM orders").strip() == "42"
