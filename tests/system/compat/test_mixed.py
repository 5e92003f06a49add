"""Clusters that mix our library and the C library. MIXED_ROUNDS sets how often everything is done."""

import os

import pytest

from harness.fixtures import each_release

pytestmark = [pytest.mark.timeout(500), pytest.mark.usefixtures("release", "c_library")]
LONG = pytest.mark.long


@each_release
@pytest.mark.takes(20)
def test_mixed_demo(script, setting):
    """Debian's dqlite-demo runs in clusters that mix our library and C dqlite."""
    script("tests/system/compat/mixed.sh", MIXED_ROUNDS=setting("MIXED_ROUNDS", "", campaign="5"))


@each_release
@pytest.mark.takes(20)
@pytest.mark.parametrize(
    "name",
    ["leaders", "snapshots", *(pytest.param(name, marks=LONG) for name in ("membership", "roles", "reads"))],
)
def test_mixed(scenario, setting, name):
    """Runs one scenario of mixed.py, in which some nodes have our library and the others C dqlite."""
    for _ in range(setting("MIXED_ROUNDS", 1, campaign=5)):
        scenario("mixed.py", name, seconds=200)


@each_release
@pytest.mark.takes(20)
def test_mixed_upgrade(scenario, setting):
    """A rolling upgrade and back, under load, for at least MIXED_SECONDS."""
    seconds = setting("MIXED_SECONDS", 5, campaign=60)
    for _ in range(setting("MIXED_ROUNDS", 1, campaign=5)):
        scenario("mixed.py", "upgrade", seconds, seconds=seconds + 200)


@pytest.mark.long
@pytest.mark.takes(20)
def test_mixed_truncation(scenario, setting, release):
    if release or os.environ.get("PEER_LIBRARY"):
        pytest.skip("a stop in a truncation is known by the trace of the installed C-raft")
    for _ in range(setting("MIXED_ROUNDS", 1, campaign=5)):
        scenario("mixed.py", "truncation", seconds=200)
