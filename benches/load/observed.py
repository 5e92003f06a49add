"""Measures what it costs to watch a node, see observed.sh: observed.py PROGRAM DIRECTORY ROUNDS SECONDS.

The speed of a shared machine changes within seconds by more than this cost. So the clients of both nodes run
during the same seconds, and are stopped and continued in short turns.
"""

import contextlib
import http.client
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time

from cluster import PATIENCE_S, Client, Work
from network import Loopback
from suspension import suspend

PROGRAM, DIRECTORY, ROUNDS, SECONDS = sys.argv[1:]
TURN_S = 0.05
ADDRESSES = Loopback()


@contextlib.contextmanager
def running(*arguments, **environment):
    command = ["setpriv", "--pdeathsig", "KILL", PROGRAM, *arguments]
    outputs = dict(stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    with subprocess.Popen(command, env=dict(os.environ, **environment), **outputs) as process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def node(*options, **environment):
    """Runs a node, and yields its address."""
    address = ADDRESSES.address(0)
    with tempfile.TemporaryDirectory(dir=DIRECTORY) as directory:
        with running("serve", "--dir", directory, "--address", address, *options, **environment) as process:
            process.stdout.readline()
            yield address


def watch(address, metrics, load):
    while load.returncode is None:
        with contextlib.closing(http.client.HTTPConnection(metrics, timeout=PATIENCE_S)) as connection:
            connection.request("GET", "/metrics")
            assert b"dqlite_commit_index" in connection.getresponse().read()
        with Client(address) as client:
            client.open("bench")
            client.query("SELECT * FROM dqlite_status, dqlite_servers, dqlite_connections")
        time.sleep(1)


def measure():
    """Returns the results of `dqlite bench` for the plain node and for the watched one."""
    metrics = ADDRESSES.address(0)
    bench = lambda address: running("bench", "-s", address, "--json", "--seconds", SECONDS)
    with node("--slow-requests", "0") as plain, node("--metrics", metrics, LIBDQLITE_TRACE="2") as watched:
        with bench(plain) as first, bench(watched) as second:
            watcher = Work(lambda: watch(watched, metrics, second))
            for waiting, working in itertools.cycle([(first, second), (second, first)]):
                if first.poll() is not None and second.poll() is not None:
                    break
                suspend(waiting)
                working.send_signal(signal.SIGCONT)
                time.sleep(TURN_S)
            watcher.finish()
            return [json.load(load.stdout) for load in (first, second)]


results = [measure() for _ in range(int(ROUNDS))]
for work in ("writes", "reads"):
    ratios = [watched[work]["per_second"] / plain[work]["per_second"] for plain, watched in results]
    rounds = " ".join(f"{ratio:.3f}" for ratio in ratios)
    print(f"{work} per second, watched / plain: median {statistics.median(ratios):.3f} of {rounds}")
