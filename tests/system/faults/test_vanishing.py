"""Leaders that vanish, and leaders that only seem to. The two scripts that are named here have the details."""

import json
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

WAYS = ("stopped", "cut-off", "cannot-send", "cannot-receive")
# A quarter of a round, so that the clusters do not all fail over at the same moment.
STAGGER_S = 2
BUSY_PER_CORE = 8
MORE_ELECTIONS_MAX = 2
IDLE_PERCENT_MAX = 1


@pytest.fixture
def start(namespaces, work):
    """start(FILE, *arguments) starts a script in a network of its own, so that several can run at once."""

    def start(file, *arguments):
        command = [*namespaces, sys.executable, Path(__file__).with_name(file), work, *arguments]
        env = os.environ | {"PYTHONPATH": "tests/system/support", "PYTHONDONTWRITEBYTECODE": "1"}
        return subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, text=True, env=env)

    return start


def output_of(process):
    output = process.stdout.read()
    assert process.wait() == 0, f"{' '.join(process.args[-4:])} has failed"
    return output


@pytest.mark.takes(20)
@pytest.mark.timeout(3600)
def test_vanished_leaders(start, stage, setting):
    """Prints how long writes stop. No write may fail or get lost."""
    ways = setting("VANISH_WAYS", "cannot-receive", long=" ".join(WAYS)).split()
    rounds = setting("VANISH_ROUNDS", 1, campaign=20)
    prefix = Path(setting("VANISH_PREFIX", str(stage.path))).resolve()
    processes = []
    for way in ways:
        time.sleep(STAGGER_S if processes else 0)
        processes.append(start("vanishing.py", prefix, way, rounds))
    print("", *map(output_of, processes), sep="\n")


@pytest.mark.campaign
@pytest.mark.timeout(7200)
def test_needless_elections(start, stage, setting, cc, work):
    """Prints the elections of this build, and those of BASE_PREFIX at the same time."""
    seconds = setting("ELECTIONS_SECONDS", 600)
    chosen = setting("ELECTIONS_CONDITIONS", "idle slow-disks jitter busy").split()
    base = setting("BASE_PREFIX", "")
    prefixes = [stage.path, *([Path(base).resolve()] if base else [])]
    cc("slow_syncs.so", "-shared", "-fPIC", Path(__file__).with_name("slow_syncs.c"))
    for together in ["idle"], ["slow-disks", "jitter"], ["busy"]:
        length_s = min(seconds, 60) if together == ["idle"] else seconds
        running = {
            condition: [start("needless_elections.py", prefix, condition, length_s) for prefix in prefixes]
            for condition in together
            if condition in chosen
        }
        with ExitStack() as stack:
            if "busy" in running:
                assert all(process.stdout.readline() == "ready\n" for process in running["busy"])
                for _ in range(BUSY_PER_CORE * len(os.sched_getaffinity(0))):
                    busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
                    stack.callback(busy.kill)
                (work / "busy").touch()
            for condition, processes in running.items():
                print(describe(condition, length_s, *(json.loads(output_of(each)) for each in processes)))


def describe(condition, seconds, ours, base=None):
    def figures(result):
        if condition == "idle":
            return f"{result['elections']} elections, {result['percent']:.2f} % of a processor"
        return f"{result['elections']} elections, {result['writes']} writes"

    is_met = ours["elections"] <= (base["elections"] if base else 0) + MORE_ELECTIONS_MAX
    is_met &= condition != "idle" or ours["percent"] < IDLE_PERCENT_MAX
    beside = f" (base: {figures(base)})" if base else ""
    return f"\n{condition}, {seconds} s: {figures(ours)}{beside}: {'met' if is_met else 'NOT MET'}"
