"""Runs the cells of `make bench`: bench.sh has the settings, report.py the tables.

    bench.py DIRECTORY RESULTS

Each round starts a new cluster of each library for every number of nodes and every workload. The libraries
take turns after each cell, and each cell has its own database. RESULTS is written after every cell, so an
interrupted run is not lost."""

import contextlib
import datetime
import functools
import json
import os
import platform
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

import report
from cluster import C, LIBRARIES, OURS, Cluster
from network import Loopback, Switch, Treatment, both_ways

WORKLOADS = "insert transaction batch upsert read scan mix large kine beside juju juju-4"
BESIDE_CLIENTS = [1, 17]
# Longest time that a cell may need after its measured time, because the last operations may wait for sixteen
# long SELECTs.
PATIENCE_S = 400


def words(name, default):
    return os.environ.get(name, default).split()


def setting(name, default):
    return float(os.environ.get(name, default))


def library_named(word):
    """Returns the name in a word of BENCH_LIBRARIES. NAME=PREFIX adds a library."""
    name, _, prefix = word.partition("=")
    if prefix:
        LIBRARIES[name] = os.path.abspath(f"{prefix}/lib")
    if not os.path.exists(f"{LIBRARIES.get(name)}/libdqlite.so.0"):
        sys.exit(f"bench: BENCH_LIBRARIES: there is no library for {word}")
    return name


class Settings:
    def __init__(self):
        self.workloads = words("BENCH_WORKLOADS", WORKLOADS)
        self.clients = [int(word) for word in words("BENCH_CLIENTS", "1 4 16 64")]
        self.nodes = [int(word) for word in words("BENCH_NODES", "1 3")]
        self.libraries = [library_named(word) for word in words("BENCH_LIBRARIES", f"{OURS} {C}")]
        self.rate = setting("BENCH_RATE", 0)
        self.perf = os.environ.get("BENCH_PERF")
        self.rounds = int(setting("BENCH_ROUNDS", 3))
        self.seconds = setting("BENCH_SECONDS", 5)
        self.warm_up_ms = setting("BENCH_WARM_UP_MS", 1000)
        self.limits = os.environ.get("BENCH_LIMITS", "1") != "0"
        self.round_trip_ms = setting("BENCH_ROUND_TRIP_MS", 0)

    def clients_of(self, workload):
        return BESIDE_CLIENTS if workload == "beside" else self.clients

    def cells(self):
        each = sum(len(self.clients_of(workload)) for workload in self.workloads)
        return each * len(self.nodes) * self.rounds * len(self.libraries)

    @contextlib.contextmanager
    def network(self, nodes):
        """Nodes that are far from each other have networks of their own. The clients are near to each."""
        if not self.round_trip_ms:
            yield Loopback()
            return
        with contextlib.closing(Switch(nodes)) as switch:
            ids = range(1, nodes + 1)
            switch.treat(both_ways(ids, ids), Treatment(delay_s=self.round_trip_ms / 2000, jitter=0))
            yield switch

    def command(self):
        given = [
            f"{name}='{value}'" for name, value in sorted(os.environ.items()) if name.startswith("BENCH_")
        ]
        return " ".join([*given, "make bench"])


def read(path):
    with open(path) as file:
        return file.read()


class Usage:
    """Processor time and bytes that a process has used so far. The processor time is the sum of the threads,
    in nanoseconds, because /proc/PID/stat has steps of 10 ms, which are too large for a cell with few
    operations."""

    def __init__(self, pid):
        self.threads = {}
        for thread in os.listdir(f"/proc/{pid}/task"):
            try:
                self.threads[thread] = int(read(f"/proc/{pid}/task/{thread}/schedstat").split()[0])
            except OSError:
                continue  # it has just ended
        lines = dict(line.split(": ") for line in read(f"/proc/{pid}/io").splitlines())
        self.bytes = int(lines["write_bytes"])

    def cpu_us_since(self, before):
        return sum(ns - before.threads.get(thread, 0) for thread, ns in self.threads.items()) / 1000


def resident_mb(pid):
    line = next(line for line in read(f"/proc/{pid}/status").splitlines() if line.startswith("VmRSS"))
    return int(line.split()[1]) / 1024


def device_bytes(directory):
    """Returns the bytes that all processes have written to the disk of a directory; 0 if the file system has
    no disk. /proc/PID/io is not exact: if the page cache uses large folios, a written page counts like its
    whole folio."""
    number = os.stat(directory).st_dev
    try:
        return int(read(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}/stat").split()[6]) * 512
    except OSError:
        return 0


def usage(cluster):
    return {member.id: Usage(member.process.pid) for member in cluster.members}


def record(settings, leader, name):
    """Starts `perf record` on the leader for the measured time."""
    output = f"build/bench/{leader.library}-{name}.perf"
    command = ["perf", "record", "-q", *settings.perf.split(), "-o", output, "-p", str(leader.process.pid)]
    return subprocess.Popen([*command, "--", "sleep", str(settings.seconds)])


def measure(settings, cluster, workload, clients):
    """Measures one cell. Members of the result that end in _op are averages per operation."""
    leader = cluster.leader().id
    command = [
        *(os.environ["LOAD"], *(["-r", str(settings.rate)] if settings.rate else [])),
        *(workload, str(clients), str(settings.warm_up_ms), str(settings.seconds * 1000)),
        *(f"{workload}-{clients}", *(member.address for member in cluster.members)),
    ]
    errors = tempfile.TemporaryFile("w+")
    load = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True)
    patience = threading.Timer(settings.seconds + PATIENCE_S, load.kill)
    patience.start()
    samples, perf = [], None
    for mark in ("begin", "end"):
        if load.stdout.readline().strip() == mark:
            samples.append((usage(cluster), device_bytes(cluster.directory)))
            if mark == "begin" and settings.perf is not None:
                perf = record(settings, cluster.member(leader), f"{workload}-{clients}")
    output = load.stdout.read()
    status = load.wait()
    patience.cancel()
    if perf:
        perf.wait()
    if status != 0:
        errors.seek(0)
        return {
            "failed": errors.read().strip()
            or f"ended by signal {-status}, after {PATIENCE_S} s at the latest"
        }
    result = json.loads(output)
    (before, device_before), (after, device_after) = samples
    done = max(result["done"] + result["beside"], 1)
    cpu = {id: after[id].cpu_us_since(before[id]) / done for id in after}
    followers = [cpu[id] for id in cpu if id != leader]
    result["rate"] = result["done"] / result["seconds"]
    result["busy_op"] = result["busy"] / done
    result["load_cpu_us_op"] = result["load_cpu_us"] / done
    result["leader_cpu_us_op"] = cpu[leader]
    result["follower_cpu_us_op"] = sum(followers) / len(followers) if followers else 0
    result["leader_bytes_op"] = (after[leader].bytes - before[leader].bytes) / done
    result["device_bytes_op"] = (device_after - device_before) / done
    result["leader_mb"] = resident_mb(cluster.member(leader).process.pid)
    result["leader_changed"] = cluster.leader().id != leader
    return result


def say(line):
    print(f"bench: {line}", flush=True)


def brief(result):
    if "failed" in result:
        return "failed"
    return f"{result['rate']:,.0f}/s, p99 {result['p99_us'] / 1000:,.2f} ms"


class Run:
    def __init__(self, settings, directory, path):
        self.settings, self.directory, self.path = settings, directory, path
        self.begun = time.monotonic()
        self.finished = 0
        self.results = {
            "date": datetime.date.today().isoformat(),
            "command": settings.command(),
            "machine": machine(directory),
            "seconds": settings.seconds,
            "rounds": settings.rounds,
            "cells": [],
            "limits": [],
        }

    def save(self):
        with open(self.path + ".new", "w") as file:
            json.dump(self.results, file, indent=1)
        os.replace(self.path + ".new", self.path)

    def everything(self):
        for round in range(1, self.settings.rounds + 1):
            if self.settings.limits:
                self.limits(round)
            for nodes in self.settings.nodes:
                for workload in self.settings.workloads:
                    self.workload(round, nodes, workload)

    def limits(self, round):
        limits = [os.environ["LIMITS"], self.directory, str(self.settings.seconds * 200)]
        execute = [os.environ["EXECUTE"], self.directory]
        run = functools.partial(
            subprocess.run, stdout=subprocess.PIPE, text=True, check=True, timeout=PATIENCE_S
        )
        for line in "".join(run(command).stdout for command in (limits, execute)).splitlines():
            name, rate, p99_us = line.split()
            self.results["limits"].append(
                dict(round=round, name=name, rate=float(rate), p99_us=float(p99_us))
            )
        self.save()

    def workload(self, round, nodes, workload):
        # Each round begins with another library.
        libraries = self.settings.libraries if round % 2 else self.settings.libraries[::-1]
        # A switch has one cluster.
        turns = [[library] for library in libraries] if self.settings.round_trip_ms else [libraries]
        for libraries in turns:
            with self.settings.network(nodes) as network:
                self.cells(round, nodes, workload, libraries, network)

    def cells(self, round, nodes, workload, libraries, network):
        clusters = {library: Cluster(self.directory, latency_ms=0, network=network) for library in libraries}
        try:
            for library in libraries:
                clusters[library].form([library] * nodes)
            for clients in self.settings.clients_of(workload):
                cells = {}
                for library in libraries:
                    cells[library] = measure(self.settings, clusters[library], workload, clients)
                    self.note(round, nodes, workload, clients, library, cells[library])
                self.progress(round, nodes, workload, clients, cells)
        finally:
            for cluster in clusters.values():
                cluster.__exit__()
                shutil.rmtree(cluster.directory, ignore_errors=True)

    def note(self, round, nodes, workload, clients, library, result):
        cell = dict(round=round, nodes=nodes, workload=workload, clients=clients, library=library, **result)
        cell["load_average"] = os.getloadavg()[0]
        self.results["cells"].append(cell)
        self.save()

    def progress(self, round, nodes, workload, clients, cells):
        self.finished += len(cells)
        took = time.monotonic() - self.begun
        left = took / self.finished * (self.settings.cells() - self.finished)
        both = "; ".join(f"{library} {brief(cells[library])}" for library in cells)
        title = report.title(nodes, workload, clients)
        say(f"round {round}, {title}: {both} (about {left / 60:.0f} min left)")
        for library, cell in cells.items():
            if "failed" in cell:
                say(f"{library}: {cell['failed']}")


def machine(directory):
    lines = read("/proc/cpuinfo").splitlines()
    model = next((line.split(": ")[1] for line in lines if line.startswith("model name")), "?")
    kind = subprocess.run(
        ["stat", "-f", "-c", "%T", directory], stdout=subprocess.PIPE, text=True
    ).stdout.strip()
    memory_gb = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 1e9
    package = subprocess.run(
        ["dpkg-query", "-W", "-f", "${Version}", "libdqlite0"], stdout=subprocess.PIPE, text=True
    )
    return {
        "processors": f"{os.cpu_count()} x {model}",
        "memory_gb": round(memory_gb),
        "file_system": kind,
        "kernel": platform.release(),
        "nice": os.nice(0),
        "c_version": package.stdout or "?",
    }


def main():
    directory, path = sys.argv[1:]
    settings = Settings()
    # Nodes and clients inherit this. Some workloads have thousands of connections.
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    # After an interruption, the tables show the completed cells.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    run = Run(settings, directory, path)
    say(f"{settings.cells()} cells of {settings.seconds:g} s, results in {path}")
    try:
        run.everything()
    finally:
        print(report.tables(run.results), flush=True)
    failed = [cell for cell in run.results["cells"] if cell["library"] != C and "failed" in cell]
    sys.exit(1 if failed else 0)


main()
