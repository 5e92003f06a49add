"""Whatever request of a transaction fails, and however the program reacts, it is told the truth."""

import sys
from pathlib import Path

import pytest

from harness import SUPPORT


@pytest.mark.takes(40)
@pytest.mark.parametrize("way", ["extension", pytest.param("mount", marks=pytest.mark.long)])
@pytest.mark.timeout(1200)
def test_each_request_fails_in_turn(way, request, program, stage, run, work, free_address, seed, setting):
    enter = request.getfixturevalue("mount_host").enter if way == "mount" else ()
    python = sys.executable if way == "mount" else None
    first = seed("FAILING_SEED")
    # A round on mounts takes minutes, because they have a longer timeout.
    rounds = setting("FAILING_ROUNDS", 1, long=1 if way == "mount" else 4, campaign=4)
    for number in range(first, first + rounds):
        proxy = free_address()
        node = free_address()
        run.start(
            stage.program, "serve", "--dir", work / f"node{number}", "--address", proxy, "--listen", node
        )
        env = {"PYTHONPATH": f"{Path(__file__).parent}:{SUPPORT}", "DQLITE_VFS_QUIET": 1}
        program("failing.py", node, number, proxy, way, python=python, enter=enter, env=env)
