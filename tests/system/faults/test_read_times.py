"""The benchmark of reads on a follower. read_times.py has the details."""

import pytest

from harness import CARGO, TARGET
from harness.builds import BUILD_S


@pytest.mark.campaign
@pytest.mark.timeout(BUILD_S)
def test_read_times(scenario, run, setting, namespaces):
    """READS_CLIENT_LOAD names a build of client_load to use instead of an optimised one."""
    program = setting("READS_CLIENT_LOAD", "")
    if not program:
        target = ["-p", "dqlite-testkit", "--bin", "client_load", "--target-dir", TARGET / "measurements"]
        run(*CARGO, "build", "--release", *target, seconds=BUILD_S)
        program = TARGET / "measurements/release/client_load"
    scenario("read_times.py", program, setting("READS_SECONDS", 3), enter=namespaces)
