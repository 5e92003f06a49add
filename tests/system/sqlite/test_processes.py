"""What a page client does to its process: memory, descriptors, threads, signals and `fork`."""

import pytest

# Debian's Python can load extensions.
PYTHON = "/usr/bin/python3"


@pytest.mark.parametrize(
    "case",
    [
        "memory_stays_within_the_cache",
        "forks_beside_busy_threads",
        "child_does_not_keep_the_write_lock",
        "child_cannot_commit_for_its_parent",
        "signals_do_no_harm",
        "nothing_stays_after_the_last_close",
    ],
)
def test_process(case, stage, serve, run):
    cluster = serve(1)
    run(PYTHON, "tests/system/sqlite/processes.py", stage.lib / "dqlite/vfs", cluster.servers, case)
