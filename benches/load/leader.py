# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures what a writer gains from a leader on its own machine: `sh benches/load/measure.sh leader`.

Three nodes are on machines that are a round trip of 2 ms from each other. One SQLite program inserts rows
through a link, each in a transaction of its own. The program runs in turns on the machine of the leader and
on that of a follower. Each turn has a new database, which must end with every acknowledged row.

    BENCH_ROUNDS   5
    BENCH_SECONDS  2, the measured time of a turn, after a warm-up of 0.3 s
"""

import contextlib
import statistics
from typing import Any

from cluster import STEADY_MS, stored_term
from distance import Network
from harness.served import served_cluster
from jobs import SECONDS, result_of, sqlite
from measurement import PREFIX, WORK, Table, Turns, in_turns
from scenarios import settle
from table import number

ROUND_TRIP_MS = 2
ROUNDS = 5
# Numbers of the machines in the network. The first node leads.
LEADER_MACHINE = 1
FOLLOWER_MACHINE = 2
HEAD = [
    "one writer on a link file, 2 ms round trip",
    "leader on the same machine",
    "leader on another machine",
]


class Writer:
    """The program on one machine, with the results of its turns."""

    def __init__(self, cluster: Any, network: Network, machine: int) -> None:
        self.cluster = cluster
        self.machine = machine
        self.enter = network.switch.command(machine)
        self.results: list[dict[str, float]] = []

    def turn(self) -> float:
        """Returns the commits per second."""
        database = f"machine{self.machine}-turn{len(self.results)}"
        job = sqlite(f"file:{database}{{}}?vfs=dqlite&servers={self.cluster.servers}").doing("insert")
        with job._replace(command=[*self.enter, *job.command]).started(SECONDS) as load:
            result = result_of(load)
        self.results.append(result)
        settle(self.cluster)
        return result["done"] / result["seconds"]

    def latencies_ms(self, percentile: str) -> list[float]:
        return [result[f"{percentile}_us"] / 1000 for result in self.results]


def main() -> None:
    network = Network()
    network.set_round_trip(ROUND_TRIP_MS)
    measured_ms = network.measured_round_trip_ms()
    # A slow moment of the machine must not move the leadership.
    options = [f"--network-latency={STEADY_MS}ms"]
    with (
        contextlib.closing(network.switch),
        served_cluster(WORK, PREFIX, network.switch, options=options) as cluster,
    ):
        leader = cluster.members[LEADER_MACHINE - 1]
        cluster.lead(leader)
        term = stored_term(leader)
        near = Writer(cluster, network, LEADER_MACHINE)
        far = Writer(cluster, network, FOLLOWER_MACHINE)
        rates = in_turns(near.turn, far.turn, ROUNDS)
        assert stored_term(leader) == term, "there was an election during the measurement"
    rows = [
        ("commits", rates, "/s"),
        ("median latency", Turns(near.latencies_ms("p50"), far.latencies_ms("p50")), " ms"),
        ("99th percentile latency", Turns(near.latencies_ms("p99"), far.latencies_ms("p99")), " ms"),
    ]
    table = Table("leader", *HEAD, "result", "in the rounds", "goal")
    page_rows = [HEAD]
    for title, turns, unit in rows:
        table.compare(title, turns, unit, "")
        page_rows.append([title, *(number(statistics.median(side)) + unit for side in turns)])
    method = (
        f"Each figure is the median of {len(rates.own)} rounds of {SECONDS:g} s. "
        f"A network round trip took {measured_ms:.2f} ms."
    )
    print(f"\n{method}")
    table.save(page_rows, method)


if __name__ == "__main__":
    main()
