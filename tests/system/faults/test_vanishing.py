"""How long writes stop when the leader of three `dqlite serve` vanishes and closes no connection.

The shell and a program with the extension write all the time, each to a database of its own. The pause of a
round is the longest time between two of their acknowledgements. A leader stays away for longer than an
election timeout, because an earlier return is a false alarm, after which the servers wait longer. Prints one
line for each client, and fails only if a write fails or is lost.
"""

import contextlib
import os
import random
import statistics
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from writers import Writer, program_writer, shell_writer

from cluster import wait_for
from harness.served import served_cluster
from network import CLIENTS, LOST, Switch, both_ways, one_way

LONG_WAYS = [pytest.param(way, marks=pytest.mark.long) for way in ("stopped", "cut-off", "cannot-send")]
WAYS = os.environ.get("VANISH_WAYS", "").split() or [*LONG_WAYS, "cannot-receive"]
AWAY_S = 3.5
# After a cut, TCP needs about as long as the cut has lasted until it repeats the last packets.
RECOVERY_S = 4.0
GOAL_MEDIAN_S, GOAL_LONGEST_S = 0.7, 2.0


@contextlib.contextmanager
def vanished(way: str, cluster: Any, switch: Any) -> Iterator[None]:
    leader = cluster.leader()
    own = [cluster.members.index(leader) + 1]
    others = [1, 2, 3, CLIENTS]
    if way == "stopped":
        leader.pause()
        yield
        leader.resume()
        return
    cut = {
        "cut-off": both_ways(own, others),
        "cannot-send": one_way(own, others),
        "cannot-receive": one_way(others, own),
    }[way]
    switch.treat(cut, LOST)
    yield
    switch.heal(cut)


def pauses_of_round(way: str, cluster: Any, switch: Any, writers: list[Writer]) -> list[float]:
    time.sleep(random.uniform(0.5, 0.6))
    with vanished(way, cluster, switch):
        begin = time.monotonic()
        time.sleep(AWAY_S)
        end = time.monotonic()
        wait_for("writes with another leader", lambda: all(each.has_written_since(end) for each in writers))
        pauses_s = [writer.longest_pause_s(begin) for writer in writers]
    time.sleep(RECOVERY_S)
    statuses = [member.process.poll() for member in cluster.members]
    assert statuses == [None] * 3, f"a node has ended: {statuses}"
    return pauses_s


@pytest.mark.takes(20)
@pytest.mark.timeout(3600)
@pytest.mark.inside("namespaces")
@pytest.mark.parametrize("way", WAYS)
def test_vanished_leaders(work, stage, setting, way):
    """Prints how long a SQL client and a SQLite program cannot write after the leader has gone silent."""
    rounds = setting("VANISH_ROUNDS", 1, campaign=20)
    prefix = Path(setting("VANISH_PREFIX", str(stage.path))).resolve()
    with contextlib.closing(Switch(3)) as switch, served_cluster(work, prefix, switch) as cluster:
        writers = [shell_writer(prefix, cluster), program_writer(prefix, cluster)]
        measured = [pauses_of_round(way, cluster, switch, writers) for _ in range(rounds)]
        for writer, pauses_s in zip(writers, zip(*measured, strict=True), strict=True):
            writer.finish()
            median_s, longest_s = statistics.median(pauses_s), max(pauses_s)
            is_met = median_s <= GOAL_MEDIAN_S and longest_s <= GOAL_LONGEST_S
            print(
                f"{way:15}{writer.name:11}{rounds} rounds, median {median_s:.2f} s, longest {longest_s:.2f} s: "
                f"{'met' if is_met else 'NOT MET'}"
            )
