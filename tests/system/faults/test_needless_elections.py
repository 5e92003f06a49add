"""How many elections three `dqlite serve` hold under a hard condition, although no leader fails.

The condition begins when the cluster is complete, and the shell writes all the time. The conditions are:

* `idle`: no client. Also measures the processor time of the busiest node.
* `slow-disks`: each sync takes 2 s.
* `jitter`: each packet between two nodes is delayed by 0 to 100 ms, that is by 50 ms with a jitter of 50 ms.
* `busy`: eight processes for each core compute all the time.

Elections are counted by the term, so those without a winner count too.
"""

import contextlib
import os
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest
from writers import shell_writer

from harness.served import served_cluster
from network import Switch, Treatment, both_ways

BUSY_PER_CORE = 8
MORE_ELECTIONS_MAX = 2
IDLE_PERCENT_MAX = 1
CHOSEN = set((os.environ.get("ELECTIONS_CONDITIONS") or "idle slow-disks jitter busy").split())
# The conditions of a group do not disturb each other, and run at the same time.
GROUPS = [sorted(CHOSEN & group) for group in ({"idle"}, {"slow-disks", "jitter"}, {"busy"})]
JITTER = Treatment(delay_s=0.05, jitter=1.0)


def term(prefix: Path, cluster: Any) -> int:
    query = [prefix / "bin/dqlite", "-s", cluster.servers, "shell", "SELECT term FROM dqlite_status"]
    return int(subprocess.run(query, stdout=subprocess.PIPE, text=True, check=True).stdout)


def processor_s(member: Any) -> float:
    fields = Path(f"/proc/{member.process.pid}/stat").read_text().rsplit(") ", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Trial:
    """One cluster under one condition, on the three machines from `first` on."""

    def __init__(self, stack, work, switch, first, condition, prefix):
        self.switch = switch
        self.machines = range(first, first + 3)
        self.condition = condition
        self.prefix = prefix
        self.slow_syncs = work / f"slow-syncs-{first}"
        slow = ["env", f"LD_PRELOAD={work / 'slow_syncs.so'}", f"SLOW_SYNCS={self.slow_syncs}"]
        enter = slow if condition == "slow-disks" else []
        self.cluster = stack.enter_context(served_cluster(work, prefix, switch, enter, first=first))
        self.writer = None if condition == "idle" else shell_writer(prefix, self.cluster)
        self.first_term = term(prefix, self.cluster)

    def begin(self):
        if self.condition == "slow-disks":
            self.slow_syncs.touch()
        elif self.condition == "jitter":
            self.switch.treat(both_ways(self.machines, self.machines), JITTER)
        self.begun = time.monotonic()
        self.before_s = {member: processor_s(member) for member in self.cluster.members}

    def result(self, seconds):
        used_s = max(processor_s(member) - before_s for member, before_s in self.before_s.items())
        result = {"percent": 100 * used_s / (time.monotonic() - self.begun), "writes": 0}
        if self.writer:
            result["writes"] = sum(0 < at - self.begun <= seconds for at in self.writer.acknowledged)
            assert self.condition != "slow-disks" or result["writes"] <= seconds, "the syncs were not slow"
            self.slow_syncs.unlink(missing_ok=True)
            self.writer.finish()
        return result | {"elections": term(self.prefix, self.cluster) - self.first_term}


@pytest.mark.campaign
@pytest.mark.inside("namespaces")
@pytest.mark.parametrize("conditions", list(filter(None, GROUPS)), ids="+".join)
def test_needless_elections(stage, setting, cc, work, conditions):
    """Prints the elections of this build, and those of BASE_PREFIX at the same time."""
    seconds = setting("ELECTIONS_SECONDS", 600)
    seconds = min(seconds, 60) if "idle" in conditions else seconds
    base = setting("BASE_PREFIX", "")
    prefixes = [stage.path, *([Path(base).resolve()] if base else [])]
    cc("slow_syncs.so", "-shared", "-fPIC", Path(__file__).with_name("slow_syncs.c"))
    pairs = [(condition, prefix) for condition in conditions for prefix in prefixes]
    with contextlib.closing(Switch(3 * len(pairs))) as switch, contextlib.ExitStack() as stack:
        trials = [Trial(stack, work, switch, 1 + 3 * number, *pair) for number, pair in enumerate(pairs)]
        if "busy" in conditions:
            for _ in range(BUSY_PER_CORE * len(os.sched_getaffinity(0))):
                busy = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
                stack.callback(busy.kill)
        for trial in trials:
            trial.begin()
        time.sleep(seconds)
        for condition in conditions:
            results = [trial.result(seconds) for trial in trials if trial.condition == condition]
            print(describe(condition, seconds, *results))


def describe(condition, seconds, ours, base=None):
    def figures(result):
        if condition == "idle":
            return f"{result['elections']} elections, {result['percent']:.2f} % of a processor"
        return f"{result['elections']} elections, {result['writes']} writes"

    is_met = ours["elections"] <= (base["elections"] if base else 0) + MORE_ELECTIONS_MAX
    is_met &= condition != "idle" or ours["percent"] < IDLE_PERCENT_MAX
    beside = f" (base: {figures(base)})" if base else ""
    return f"\n{condition}, {seconds} s: {figures(ours)}{beside}: {'met' if is_met else 'NOT MET'}"
