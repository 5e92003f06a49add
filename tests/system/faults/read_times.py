"""Measures reads on a follower: their time with 20 ms between the nodes, and their rate beside the leader's.

    read_times.py DIRECTORY CLIENT_LOAD SECONDS

CLIENT_LOAD is the program of testkit with that name. Each measurement takes SECONDS.
"""

import contextlib
import statistics
import subprocess
import sys
import threading
import time

from cluster import OURS, Client, Cluster, Work
from network import Switch, Treatment, both_ways

ROUND_TRIP_S, WRITE_PERIOD_S = 0.02, 0.01
# Arguments of client_load, and the longest median that is allowed for each, in round trips.
MODES = {"leader": None, "linearizable": 1.1, "500": 0.1, "any": 0.1}
TABLE = """CREATE TABLE rows (id INTEGER PRIMARY KEY, value TEXT);
WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
INSERT INTO rows SELECT i, hex(randomblob(50)) FROM n"""


def name(mode):
    return f"at most {mode} ms old" if mode.isdigit() else mode


def form(cluster):
    """The leader and a follower."""
    cluster.form([OURS] * 3).exec(TABLE, "bench")
    leader = cluster.leader()
    return leader, next(member for member in cluster.members if member is not leader)


def beside(member, *command):
    """The numbers that a program prints on the machine of a node."""
    output = subprocess.run([*member.surroundings, *command], check=True, stdout=subprocess.PIPE).stdout
    return [float(number) for number in output.split()]


def ping(address):
    with Client(address) as client:
        times = []
        for _ in range(50):
            begin = time.perf_counter()
            client.leader()
            times.append(time.perf_counter() - begin)
    print(statistics.median(times) * 1e6)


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


def times(directory, program, seconds):
    with contextlib.closing(Switch(3)) as network, Cluster(directory, 100, network=network) as cluster:
        leader, follower = form(cluster)
        network.treat(both_ways([1, 2, 3], [1, 2, 3]), Treatment(delay_s=ROUND_TRIP_S / 2, jitter=0))
        [round_trip_us] = beside(follower, sys.executable, __file__, leader.address)
        print(f"Clients beside a follower, and a writer. A round trip takes {round_trip_us / 1000:.1f} ms.")
        print(f"{'':22}{'clients':>8}{'median':>10}{'99 %':>10}{'target':>8}  (round trips)")
        with writes(leader):
            for mode, target in MODES.items():
                for clients in ("1", "16"):
                    _, *times_us = beside(follower, program, follower.address, "read", clients, seconds, mode)
                    median, slow = (time_us / round_trip_us for time_us in times_us)
                    verdict = "" if target is None else f"{target:8}  {'met' if median <= target else 'MISSED'}"
                    print(f"{name(mode):22}{clients:>8}{median:10.3f}{slow:10.3f}{verdict}", flush=True)


def rates(directory, program, seconds):
    with Cluster(directory, 100) as cluster:
        _, follower = form(cluster)
        print(f"\nOne machine, no writer.\n{'':22}{'clients':>8}{'reads/s':>10}{'of leader':>10}")
        for clients in ("1", "16"):
            found = {}
            for mode in MODES:
                found[mode], *_ = beside(follower, program, follower.address, "read", clients, seconds, mode)
                print(f"{name(mode):22}{clients:>8}{found[mode]:10.0f}{found[mode] / found['leader']:10.2f}")


if len(sys.argv) == 2:
    ping(sys.argv[1])
else:
    times(*sys.argv[1:])
    rates(*sys.argv[1:])
