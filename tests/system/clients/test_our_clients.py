"""The Rust and the C client while leaders are killed, replaced and paused."""

import pytest

pytestmark = pytest.mark.timeout(400)


@pytest.fixture
def rust_client(builds):
    return builds.program("rust_client")


@pytest.fixture
def disturb(scenario, setting, seed):
    """Leaders are killed CLIENT_ROUNDS times, and are replaced and paused two fifths as often."""

    def play(client, nodes, cancelled):
        kills = setting("CLIENT_ROUNDS", 2, long=10, campaign=50)
        others = (kills * 2 + 4) // 5
        arguments = [client, nodes, kills, others, others, cancelled, seed("CLIENT_SEED")]
        scenario("rust_client.py", *arguments, seconds=kills * 30 + 300)

    return play


@pytest.mark.takes(4)
@pytest.mark.parametrize("nodes", ["ours,ours,ours", "ours,C,ours"])
def test_rust_client(disturb, rust_client, setting, nodes, c_library):
    disturb(rust_client, nodes, setting("CLIENT_CANCELLED", 200, long=2000, campaign=10000))


@pytest.mark.takes(4)
def test_rust_client_streams_a_large_result(scenario, rust_client, setting):
    scenario(
        "rust_client.py", rust_client, "stream", setting("CLIENT_MEGABYTES", 200, long=10000), seconds=600
    )


def test_c_client(disturb, cc, stage, setting):
    client = cc("load", "-Werror", "c-tests/client_load.c", "-ldqlite", f"-Wl,-rpath,{stage.lib}")
    disturb(client, setting("CLIENT_LIBRARIES", "ours,ours,ours"), 0)
