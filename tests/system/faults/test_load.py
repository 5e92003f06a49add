"""Clients that abuse a node, the time of a failover, and the load generator of the benchmarks."""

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
def test_bench_gets_right_answers(script, work):
    script(
        "benches/load/bench.sh",
        BENCH_LIBRARIES="ours",
        BENCH_WORKLOADS="insert transaction upsert scan kine",
        BENCH_CLIENTS=4,
        BENCH_NODES=3,
        BENCH_ROUNDS=1,
        BENCH_SECONDS=1,
        BENCH_WARM_UP_MS=200,
        BENCH_LIMITS=0,
        BENCH_RESULTS=work / "results.json",
    )
