"""Data directories that go from one library to the other."""

import pytest

from harness.fixtures import each_release

STOPS = ["clean", "killed-under-writers", "lz4-snapshots-killed", "recovered-by-program"]
MORE_STOPS = [
    "killed-idle",
    "killed-with-snapshots-under-writers",
    "lz4-snapshots-clean",
    "raw-snapshots-clean",
    "raw-snapshots-killed",
    "truncated",
    "recovered-by-ours",
    "recovered-by-C",
    "killed-on-a-full-disk",
]


@each_release
@pytest.mark.parametrize("stop", STOPS + [pytest.param(stop, marks=pytest.mark.long) for stop in MORE_STOPS])
def test_exchange(request, scenario, cc, stage, c_library, stop):
    """Both ways and back, after every kind of stop."""
    enter = request.getfixturevalue("small_disks") if stop == "killed-on-a-full-disk" else []
    env = {"PROGRAM": stage.program, "RECOVER": cc("recover", "c-tests/recover.c", "-ldqlite")}
    scenario("exchange.py", stop, enter=enter, env=env, seconds=190)


@pytest.mark.timeout(400)
def test_recover(script, setting):
    """The survivor of a cluster is recovered to a single server, which starts with either library."""
    script(
        "tests/system/compat/recover.sh",
        RECOVER_TOOLS=setting("RECOVER_TOOLS", "program", long="program C Rust"),
    )
