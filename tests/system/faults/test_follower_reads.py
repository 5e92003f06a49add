"""Measures reads on a follower: their time with 20 ms between the nodes, and their rate beside the leader's."""

import contextlib
import subprocess
import sys
import threading

import pytest

from cluster import OURS, Client, Work
from harness import BUILD_S, CARGO, TARGET
from network import Switch, Treatment, both_ways

ROUND_TRIP_S, WRITE_PERIOD_S = 0.02, 0.01
# Arguments of client_load, and the longest median that is allowed for each, in round trips.
MODES = {"leader": None, "linearizable": 1.1, "500": 0.1, "any": 0.1}
TABLE = """CREATE TABLE rows (id INTEGER PRIMARY KEY, value TEXT);
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
INSERT INTO rows SELECT i, hex(randomblob(50)) FROM n"""
# Prints the median time of a request to an address, in microseconds.
PING = """
import statistics, sys, timeit
from cluster import Client
print(statistics.median(timeit.repeat(Client(sys.argv[1]).leader, number=1, repeat=50)) * 1e6)"""

pytestmark = pytest.mark.campaign


@pytest.fixture
def program(builds, setting):
    """The program client_load of testkit, optimised. READS_CLIENT_LOAD names another build."""
    if chosen := setting("READS_CLIENT_LOAD", ""):
        return chosen
    target = ["-p", "dqlite-testkit", "--bin", "client_load", "--target-dir", TARGET / "measurements"]
    builds.once("measurements", lambda run: run(*CARGO, "build", "--release", *target, seconds=BUILD_S))
    return TARGET / "measurements/release/client_load"


@pytest.fixture
def seconds(setting):
    """Length of each measurement."""
    return setting("READS_SECONDS", "3")


def name(mode):
    return f"at most {mode} ms old" if mode.isdigit() else mode


def fill(cluster):
    """Creates the table. Returns the leader and a follower."""
    cluster.exec(TABLE, "bench")
    leader = cluster.leader()
    return leader, next(member for member in cluster.members if member is not leader)


def beside(member, *command):
    """The numbers that a program prints on the machine of a node."""
    output = subprocess.run([*member.surroundings, *command], check=True, stdout=subprocess.PIPE).stdout
    return [float(number) for number in output.split()]


@contextlib.contextmanager
def writes(leader):
    stopping = threading.Event()

    def write():
        with Client(leader.address) as client:
            client.open("bench")
            while not stopping.wait(WRITE_PERIOD_S):
                client.exec("UPDATE rows SET value = hex(randomblob(50)) WHERE id = 1")

    work = Work(write)
    yield
    stopping.set()
    work.finish()


@pytest.mark.inside("namespaces", needs=["program"])
def test_read_times(members, program, seconds):
    """Prints how many round trips a read on a follower takes in each mode, beside a writer."""
    with (
        contextlib.closing(Switch(3)) as network,
        members(*[OURS] * 3, latency_ms=100, network=network) as cluster,
    ):
        leader, follower = fill(cluster)
        network.treat(both_ways([1, 2, 3], [1, 2, 3]), Treatment(delay_s=ROUND_TRIP_S / 2, jitter=0))
        [round_trip_us] = beside(follower, sys.executable, "-c", PING, leader.address)
        print(f"Clients beside a follower, and a writer. A round trip takes {round_trip_us / 1000:.1f} ms.")
        print(f"{'':22}{'clients':>8}{'median':>10}{'99 %':>10}{'target':>8}  (round trips)")
        with writes(leader):
            for mode, target in MODES.items():
                for clients in ("1", "16"):
                    _, *times_us = beside(follower, program, follower.address, "read", clients, seconds, mode)
                    median, slow = (time_us / round_trip_us for time_us in times_us)
                    verdict = (
                        "" if target is None else f"{target:8}  {'met' if median <= target else 'MISSED'}"
                    )
                    print(f"{name(mode):22}{clients:>8}{median:10.3f}{slow:10.3f}{verdict}", flush=True)


def test_read_rates(members, program, seconds):
    """Prints the reads per second in each mode, compared with reads on the leader."""
    with members(*[OURS] * 3, latency_ms=100) as cluster:
        _, follower = fill(cluster)
        print(f"\nOne machine, no writer.\n{'':22}{'clients':>8}{'reads/s':>10}{'of leader':>10}")
        for clients in ("1", "16"):
            found = {}
            for mode in MODES:
                found[mode], *_ = beside(follower, program, follower.address, "read", clients, seconds, mode)
                print(f"{name(mode):22}{clients:>8}{found[mode]:10.0f}{found[mode] / found['leader']:10.2f}")
