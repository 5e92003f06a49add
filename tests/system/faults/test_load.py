"""Clients that abuse a node, the time of a failover, and the load generator of the benchmarks."""

import json

import pytest


@pytest.mark.takes(20)
def test_abuse(scenario, setting):
    """Prints how long others wait while clients abuse a node, and checks what it keeps afterwards.

    ABUSE_ONLY names the abuses, with semicolons between them. ABUSE_RETURN_SECONDS (240) is the longest wait
    until memory and descriptors are back. ABUSE_LIBRARY=C measures the C library.
    """
    env = {
        "ABUSE_ONLY": setting("ABUSE_ONLY", "update returning, unread", campaign=""),
        "ABUSE_CLIENTS": setting("ABUSE_CLIENTS", "8", campaign="1 8 64"),
        "ABUSE_SECONDS": setting("ABUSE_SECONDS", "2", campaign="5"),
    }
    scenario("abuse.py", setting("ABUSE_LIBRARY", "ours"), env=env, seconds=7200)


@pytest.mark.campaign
def test_failover(scenario, setting, c_library):
    """Prints how long writes stop. FAILOVER_CASES selects cases, as in "ours/*/default C/kill/*"."""
    rounds = setting("FAILOVER_ROUNDS", 30)
    scenario("failover.py", rounds, *setting("FAILOVER_CASES", "*").split(), seconds=rounds * 150 + 120)


@pytest.mark.takes(15)
@pytest.mark.parametrize(
    ("libraries", "workloads", "rate"),
    [
        ("ours", "insert transaction upsert scan kine client-transaction", ""),
        ("ours sqlite", "program-mix", "200"),
        pytest.param("ours sqlite", "mount-mix", "200", marks=pytest.mark.long),
        pytest.param("ours sqlite", "juju juju-4 memory failover vanished", "", marks=pytest.mark.long),
        # It fills the log at a fixed rate.
        pytest.param("ours", "start", "", marks=[pytest.mark.long, pytest.mark.alone]),
    ],
)
def test_bench_gets_right_answers(script, work, libraries, workloads, rate):
    script(
        "benches/load/bench.sh",
        BENCH_LIBRARIES=libraries,
        BENCH_WORKLOADS=workloads,
        BENCH_RATE=rate,
        BENCH_CLIENTS=4,
        BENCH_NODES=3,
        BENCH_ROUNDS=1,
        BENCH_SECONDS=0.5,
        BENCH_WARM_UP_MS=0,
        BENCH_RESULTS=work / "results.json",
    )
    results = json.loads((work / "results.json").read_text())
    measured = [cell for cell in results["cells"] + results["figures"] if cell["library"] == "ours"]
    assert [cell["workload"].partition("@")[0] for cell in measured] == workloads.split()
    if rate:
        # An open loop counts all that it has planned, however slow the machine is.
        assert [cell["samples"] for cell in results["cells"]] == [100, 100]
