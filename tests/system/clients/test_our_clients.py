"""The Rust and the C client while leaders are killed, replaced and paused."""

import subprocess
import threading

import pytest

from cluster import wait_for

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def rust_client(builds):
    return builds.program("rust_client")


@pytest.fixture
def c_client(cc, stage):
    return cc("load", "-Werror", "c-tests/client_load.c", "-ldqlite", f"-Wl,-rpath,{stage.lib}")


@pytest.fixture
def disturb(scenario, setting, seed):
    """Leaders are killed CLIENT_ROUNDS times, and are replaced and paused two fifths as often."""

    def play(client, nodes, cancelled, mode="load"):
        kills = setting("CLIENT_ROUNDS", 2, long=10, campaign=50)
        others = (kills * 2 + 4) // 5
        arguments = [client, nodes, kills, others, others, cancelled, seed(), mode]
        scenario("rust_client.py", *arguments, seconds=kills * 30 + 300)

    return play


@pytest.mark.takes(4)
@pytest.mark.parametrize("nodes", ["ours,ours,ours", "ours,C,ours"])
def test_rust_client(disturb, rust_client, setting, nodes, c_library):
    """The Rust client works on while leaders are killed, replaced and paused, and calls are cancelled."""
    disturb(rust_client, nodes, setting("CLIENT_CANCELLED", 200, long=2000, campaign=10000))


@pytest.mark.takes(4)
def test_rust_client_streams_a_large_result(scenario, rust_client, setting):
    scenario(
        "rust_client.py", rust_client, "stream", setting("CLIENT_MEGABYTES", 200, long=10000), seconds=600
    )


@pytest.mark.smoke
def test_c_client(disturb, c_client, setting):
    """The C client works on while leaders are killed, replaced and paused."""
    disturb(c_client, setting("CLIENT_LIBRARIES", "ours,ours,ours"), 0)


@pytest.mark.takes(4)
@pytest.mark.parametrize("client", ["rust_client", pytest.param("c_client", marks=pytest.mark.long)])
def test_counters_equal_their_acknowledgements(disturb, request, client):
    disturb(request.getfixturevalue(client), "ours,ours,ours", 0, "count")


def test_the_shell_executes_each_statement_once_while_leaders_are_killed(stage, serve, run, setting):
    cluster = serve(3)
    cluster.exec("CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS n", "db")
    shell = run.start(stage.program, "-s", cluster.servers, "db", stdin=subprocess.PIPE)
    is_over, sent = threading.Event(), 0

    def counter():
        return cluster.query("SELECT n FROM counter", "db")[0][0]

    def feed():
        nonlocal sent
        while not is_over.is_set() and shell.poll() is None:
            # Long lines keep the number of statements in the pipe small.
            shell.stdin.write(b"UPDATE counter SET n = n + 1;".ljust(1000) + b"\n")
            sent += 1
        shell.stdin.close()

    feeder = threading.Thread(target=feed, daemon=True)
    feeder.start()
    for _ in range(setting("CLIENT_ROUNDS", 2, long=10, campaign=50)):
        before = counter()
        wait_for("the shell to write", lambda before=before: counter() > before or shell.poll() is not None)
        leader = cluster.leader()
        leader.kill()
        leader.start()
    is_over.set()
    feeder.join()
    assert shell.wait() == 0
    assert counter() == sent
