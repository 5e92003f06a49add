"""Durability under kill -9: c-tests/kill9.c. 0 rounds leave a test out."""

import pytest

from harness import SUPPORT

pytestmark = pytest.mark.timeout(500)


@pytest.fixture
def kill(run, cc, work, libraries, free_address, seed):
    killer = cc("kill9", "c-tests/kill9.c", "c-tests/wire_client.c")

    def play(host, rounds):
        if rounds == 0:
            pytest.skip("0 rounds")
        command = [killer, host, free_address(), work / "data", rounds, seed()]
        run("sh", SUPPORT / "with_library.sh", libraries["ours"], *command, seconds=rounds * 20 + 60)

    return play


@pytest.fixture
def small_segments(builds):
    return builds.program("small_segments")


@pytest.mark.smoke
def test_kill9(kill, cc, setting):
    """Acknowledged writes survive when the host application is killed again and again."""
    host = cc("host", "c-tests/host.c", "c-tests/wire_client.c", "-ldqlite")
    kill(host, setting("KILL9_ROUNDS", 5, long=25, campaign=200))


@pytest.mark.takes(4)
def test_kill9_with_small_segments(kill, small_segments, setting):
    """The node has tiny segments, and takes a snapshot after every few entries."""
    kill(small_segments, setting("KILL9_SMALL", 5, long=25, campaign=1000))
