"""Whatever request of a transaction fails, and however the program reacts, it is told the truth."""

from pathlib import Path

import pytest

from harness import SUPPORT


@pytest.mark.takes(40)
def test_each_request_fails_in_turn(program, stage, run, work, free_address, seed, setting):
    first = seed("FAILING_SEED")
    for number in range(first, first + setting("FAILING_ROUNDS", 1, long=4)):
        proxy = free_address()
        node = free_address()
        run.start(
            stage.program, "serve", "--dir", work / f"node{number}", "--address", proxy, "--listen", node
        )
        env = {"PYTHONPATH": f"{Path(__file__).parent}:{SUPPORT}", "DQLITE_VFS_QUIET": 1}
        program("failing.py", node, number, proxy, env=env)
