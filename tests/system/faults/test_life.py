"""Random lives of clusters and deployments, in which features meet accidents and operators.

life/life.py has the details.
"""

import os

import pytest

# The ten lives from this seed on have no slow disks, on which a random life takes minutes.
GATE_SEED = 60


@pytest.fixture
def lives(scenario, cc, namespaces, loop_disks, c_library, last_release, setting, seed, request):
    """lives(KIND, COUNT, WORKERS, NAME=value) plays them. In a campaign, MINUTES ends them sooner."""
    folder = request.path.parent
    env = {
        "RECOVER": cc("recover", "c-tests/recover.c", "-ldqlite"),
        "FAILING_READS_LIBRARY": cc("failing_reads.so", "-shared", "-fPIC", folder / "life/failing_reads.c"),
        "SLOW_SYNCS_LIBRARY": cc("slow_syncs.so", "-shared", "-fPIC", folder / "slow_syncs.c"),
        "PYTHONPATH": f"{folder}:{folder.parent / 'support'}",
    }
    # The gate has no time to build the last release.
    is_gate = not (request.config.option.long or request.config.option.campaign)
    if not is_gate:
        env["LIFE_RELEASED"] = os.environ.get("LIFE_RELEASED") or last_release().path

    def play(kind, count, workers, **variables):
        sizes = count, setting("MINUTES", float("inf")), workers
        first = setting("SEED", GATE_SEED) if is_gate and kind == "clusters" else seed()
        scenario("life/life.py", kind, first, *sizes, env=env | variables)

    return play


# A hundred lives need more processor time than they get beside a dozen other tests.
@pytest.mark.timed
@pytest.mark.takes(60)
@pytest.mark.timeout(900)
def test_lives(lives, setting):
    """Clusters go through random sequences of writes, operations and faults, and keep their commits."""
    count = setting("LIVES", 10, long=100, campaign=2000)
    lives(setting("LIFE_KIND", "clusters"), count, setting("LIFE_WORKERS", 3, long=6, campaign=6))


@pytest.mark.takes(40)
@pytest.mark.timeout(900)
def test_short_lives_on_machines_that_half_work(lives):
    """Fixed lives meet each condition once: the cluster recovers in time, and its status is true."""
    lives("short", 4, 4, LIFE_SHRINK="0")


# Locks and mounts keep their default timeouts, and four lives have some fifty processes.
@pytest.mark.alone
@pytest.mark.long
@pytest.mark.timeout(1800)
def test_deployments(lives, promtool, fuse, setting):
    """Random lives also include applications, mounts, locks, a backup and monitoring."""
    lives("deployments", setting("LIVES", 24, campaign=200), setting("LIFE_WORKERS", 4), PROMTOOL=promtool)
