"""Delay and loss of packets alone must fail no transaction that begins with BEGIN IMMEDIATE.

Programs on links and on mounts, each on a machine of its own, increase a counter. In each round one writes
alone, so that it gets the idle lock. Then the switch drops or delays packets, and the others write too.
"""

import contextlib
import random
import subprocess
import threading
import time
from pathlib import Path

import pytest

from cluster import PATIENCE_S, Refused, Work
from harness.served import ServedCluster, served_cluster
from mounts import Mount
from network import LOST, Switch, Treatment, both_ways, one_way
from pools import Pool, PoolConnection

NODES = [1, 2, 3]
# Way, database, parameter and number of connections of each program, by the number of its machine.
MACHINES = {
    4: ("link", "app", "lease=1", 1),
    5: ("link", "app", "cache_size=0", 2),
    6: ("mount", "app", "lease=1", 1),
    7: ("mount", "app", "cache_size=0", 1),
    8: ("link", "other", "lease=1", 1),
}
DATABASES = {database for _, database, _, _ in MACHINES.values()}
# Treatments with their longest durations in seconds.
TREATMENTS = [
    (Treatment(lost=0.1), 1.0),
    (Treatment(lost=0.5), 0.5),
    (Treatment(lost=0.02, delay_s=0.02), 1.0),
    (Treatment(delay_s=0.15, jitter=0), 0.5),
    (Treatment(delay_s=0.4), 0.5),
    (LOST, 0.5),
]
COUNTER = "SELECT n FROM counter"


class Program:
    def __init__(self, machine: int, dqlite: Path, cluster: ServedCluster, switch: Switch) -> None:
        way, self.database, parameter, connections = MACHINES[machine]
        self.machine = machine
        self.name = f"{way} to {self.database} with {parameter}"
        path = Path(cluster.directory, f"{way}{machine}")
        enter = switch.command(machine)
        if way == "mount":
            path.mkdir()
            path = (
                Mount(dqlite, path, cluster.servers, "-p", parameter, enter=enter).start().db / self.database
            )
            self.pool = Pool(connections)
        else:
            link = [dqlite, "link", "-s", cluster.servers, "-p", parameter, self.database, path]
            subprocess.run(link, check=True, stdout=subprocess.DEVNULL)
            self.pool = Pool(connections, [*enter, dqlite, "run", "--"])
        # Values of the counter that its committed transactions have read.
        self.values: list[int] = []
        self.errors: list[Refused] = []
        self.longest_s = 0.0
        self.is_writing = False
        self.stopping = threading.Event()
        opened = [
            connection.open(path, busy_timeout_s=4 * PATIENCE_S) for connection in self.pool.connections
        ]
        self.work = [Work(lambda each=each: self.write(each)) for each in opened]

    def write(self, connection: PoolConnection) -> None:
        while not self.stopping.wait(random.uniform(0, 0.04)):
            if self.is_writing:
                self.increase(connection)

    def increase(self, connection: PoolConnection) -> None:
        begin = time.monotonic()
        try:
            connection.exec(sql := "BEGIN IMMEDIATE")
            [(value,)] = connection.query(sql := COUNTER)
            connection.exec(sql := f"UPDATE counter SET n = {value + 1}")
            connection.exec(sql := "COMMIT")
            self.values.append(value)
        except Refused as error:
            self.errors.append(error)
            print(f"{self.name}: {sql} fails after {time.monotonic() - begin:.2f} s: {error}", flush=True)
            with contextlib.suppress(Refused):
                connection.exec("ROLLBACK")
        self.longest_s = max(self.longest_s, time.monotonic() - begin)

    def finish(self) -> None:
        self.stopping.set()
        for work in self.work:
            work.finish()
        assert self.pool.close() == 0
        counts = f"{len(self.values)} committed, {len(self.errors)} failed"
        print(f"{self.name}: {counts}, the longest in {self.longest_s:.1f} s")


def play_round(programs: list[Program], switch: Switch, source: random.Random) -> None:
    first = source.choice([program for program in programs if program.database == "app"])
    for program in programs:
        program.is_writing = program is first
    # After a late holder, the leader grants no lease for up to a second and a half.
    time.sleep(source.uniform(0.8, 1.8))
    machines = [first.machine, *source.sample([*MACHINES, *NODES], source.choice((0, 0, 1, 4)))]
    ways = source.choice([one_way(machines, NODES), one_way(NODES, machines), both_ways(machines, NODES)])
    treatment, longest_s = source.choice(TREATMENTS)
    switch.treat(ways, treatment)
    for program in programs:
        program.is_writing = True
    time.sleep(source.uniform(0.25, longest_s))
    switch.heal(ways)


def retransmissions(switch: Switch, machine: int) -> int:
    command = [*switch.command(machine), "grep", "^Tcp:", "/proc/net/snmp"]
    names, values = map(str.split, subprocess.check_output(command, text=True).splitlines())
    return int(values[names.index("RetransSegs")])


def term(cluster: ServedCluster) -> int:
    return cluster.query("SELECT term FROM dqlite_status", "app")[0][0]


@pytest.mark.long
@pytest.mark.takes(70)
@pytest.mark.inside("namespaces")
def test_late_packets(work, stage, fuse, setting, seed):
    """A lost leader may fail a commit, so elections begin late, unless PACKETS_LATENCY=default."""
    seconds = 60 * setting("MINUTES", 1.0, campaign=10.0)
    latency = setting("PACKETS_LATENCY", "500ms")
    options = [] if latency == "default" else ["--network-latency", latency]
    source = random.Random(str(seed()))
    switch = Switch(max(MACHINES))
    with contextlib.closing(switch), served_cluster(work, stage.path, switch, options=options) as cluster:
        for database in DATABASES:
            cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS counter AS SELECT 0 AS n", database)
        first_term = term(cluster)
        programs = [Program(machine, stage.program, cluster, switch) for machine in MACHINES]
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            play_round(programs, switch, source)
        for program in programs:
            program.finish()
        repeated = sum(retransmissions(switch, machine) for machine in [*NODES, *MACHINES])
        print(f"TCP has repeated {repeated} segments; {term(cluster) - first_term} elections", flush=True)
        for database in DATABASES:
            [(count,)] = cluster.query(COUNTER, database)
            values = [value for each in programs if each.database == database for value in each.values]
            assert sorted(values) == list(range(count)), f"a commit to {database} is lost or doubled"
        assert not any(program.errors for program in programs), "transactions have failed"
        assert repeated and all(program.values for program in programs)
