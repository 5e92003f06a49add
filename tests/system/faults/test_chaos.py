"""Clusters of processes under faults of every kind, while clients write and read. chaos.py has the details."""

import os
import shutil
import sys
import warnings

import pytest
import verdicts

from harness import BUILD, building


@pytest.fixture
def chaos(request, scenario, cc, work, namespaces, loop_disks, setting, builds, run):
    """CHAOS_LIBRARIES="ours C ours" mixes in the C library. CHAOS_MOUNTS is the number of mounts, up to 3."""
    libraries = os.environ.get("CHAOS_LIBRARIES", "").split()
    # A mount does not start while a C server leads.
    mounts = 0 if "C" in libraries else setting("CHAOS_MOUNTS", 0, long=2)
    if mounts:
        request.getfixturevalue("fuse")
    cc("host_faults.so", "-shared", "-fPIC", "c-tests/host_faults.c", "-ldl")
    (work / "host_faults").mkdir()
    # The time in which a cluster must be whole again. The manual's needs a machine without other tests.
    long_s = 10 if request.node.get_closest_marker("timed") else 30
    whole_s = setting("CHAOS_WHOLE_S", 30, long=long_s, campaign=10)
    common = {"HOST_FAULTS": work / "host_faults", "CHAOS_WHOLE_S": whole_s}
    common["CHAOS_MOUNTS"] = mounts
    # They stay until the next run, for other checkers.
    histories = BUILD / "histories" / request.node.name
    shutil.rmtree(histories, ignore_errors=True)
    common["CHAOS_HISTORIES"] = histories

    def play(minutes, seed, **env):
        limit_s = minutes * 60 + 300
        scenario("chaos.py", minutes, seed, *libraries, enter=namespaces, env=common | env, seconds=limit_s)
        try:
            porcupine = verdicts.build(builds)
        except pytest.skip.Exception as reason:
            # Our own checkers have passed. test_porcupine.py is skipped for the same reason.
            warnings.warn(f"Porcupine has not checked {histories}: {reason}", stacklevel=1)
            return
        # Its search is limited by steps, so a slow machine must not fail it.
        with building():
            run("echo", verdicts.judge(run, porcupine, histories))

    return play


@pytest.mark.timed
@pytest.mark.takes(70)
@pytest.mark.timeout(600)
def test_random_faults(chaos, setting, seed):
    """CHAOS_ONLY is a regular expression for the only faults. MEMBER_QUICK_FAILOVER=1 turns that on."""
    chaos(setting("MINUTES", 1.0, long=3.0, campaign=30.0), seed())


@pytest.mark.long
@pytest.mark.takes(70)
def test_wipes(chaos, seed):
    """The only faults are data directories that are wiped or rolled back, which cause amnesia."""
    chaos(1, seed(), CHAOS_ONLY="^(wipe|roll back) ")


@pytest.mark.long
@pytest.mark.takes(70)
@pytest.mark.timeout(600)
def test_quick_failover(chaos, seed):
    """Random faults hit nodes that have quick failover turned on."""
    chaos(2, seed(), MEMBER_QUICK_FAILOVER=1)


@pytest.mark.long
@pytest.mark.takes(130)
@pytest.mark.timeout(600)
def test_served_chaos(chaos, setting, seed):
    """Random faults hit a cluster of `dqlite serve` instead of hosts of the C API."""
    minutes = setting("MINUTES", 2.0, campaign=20.0)
    # A server that returns must also get its vote back.
    whole_s = setting("CHAOS_WHOLE_S", 30)
    # The bank has few writers, so that SQLite programs get their turns on a busy machine.
    chaos(minutes, seed(), CHAOS_SERVE=1, CHAOS_WHOLE_S=whole_s, CHAOS_WRITERS=6)


@pytest.mark.long
@pytest.mark.takes(130)
@pytest.mark.timeout(600)
def test_large_chaos(chaos, setting, seed):
    """A large transaction is stored whole or not at all, and a follower that lags gets the leader's pages."""
    served = {"CHAOS_SERVE": 1, "CHAOS_WHOLE_S": setting("CHAOS_WHOLE_S", 30), "CHAOS_WRITERS": 6}
    # Catch-ups are counted in the logs.
    chaos(setting("MINUTES", 2.0, campaign=20.0), seed(), CHAOS_LARGE=1, LIBDQLITE_TRACE=2, **served)


@pytest.mark.campaign
@pytest.mark.parametrize(
    "only",
    [
        pytest.param("^kill the leader$", id="kills"),
        pytest.param("^pause", id="pauses"),
        pytest.param("^(isolate|nobody|cut one link|unplug|slow and lossy|flapping)", id="partitions"),
        pytest.param("^(stop|transfer|kill (?!the leader$))", id="stops"),
    ],
)
def test_counted_faults(chaos, setting, seed, only):
    """The leader is killed FAULT_ROUNDS times, and each other kind of fault happens half as often."""
    kills = setting("FAULT_ROUNDS", 100)
    count = kills if only == "^kill the leader$" else (kills + 1) // 2
    # The time is only a limit, far above what a fault takes.
    chaos(count + 5, seed(), CHAOS_COUNT=count, CHAOS_ONLY=only)


@pytest.mark.campaign
def test_stalled(scenario, setting):
    """The leader's memory stays bounded while a follower stops reading and writers go on."""
    seconds = setting("FAULT_STALLED_S", 60)
    scenario("stalled.py", seconds, seconds=seconds * 3 + 300)


@pytest.mark.busy
def test_checkers_find_planted_violations(run):
    run(sys.executable, "tests/system/faults/checkers_test.py")
