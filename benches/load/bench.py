"""Runs the cells of `make bench`: bench.sh has the settings, report.py the tables.

    bench.py DIRECTORY RESULTS

Each round starts a new cluster of each library for every number of nodes and every workload. The libraries
take turns after each cell, and each cell has its own database. RESULTS is written after every cell, so an
interrupted run is not lost."""

import contextlib
import datetime
import json
import os
import pathlib
import platform
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

import mounts
import publish
import report
import scenarios
import table
from cluster import C, LIBRARIES, OURS, Cluster, Refused
from network import CLIENTS, Loopback, Switch, Treatment, both_ways
from table import BASE, SQLITE

WORKLOADS = "insert transaction batch upsert read scan mix large kine beside juju juju-4"
BESIDE_CLIENTS = [1, 17]
# Each of these replaces the rows of the table by all combinations of workloads, clients and nodes.
MATRIX = "BENCH_LONG BENCH_WORKLOADS BENCH_CLIENTS BENCH_NODES BENCH_RATE BENCH_ROUND_TRIP_MS"
# No target compares these rows of the table with the earlier release.
WITHOUT_BASE = ["scan", "program-read", "program-insert", "mount-read", "mount-insert", "failover", "vanished"]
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
    if name != SQLITE and not os.path.exists(f"{LIBRARIES.get(name)}/libdqlite.so.0"):
        sys.exit(f"bench: BENCH_LIBRARIES: there is no library for {word}")
    return name


def chosen_rows():
    only = os.environ.get("BENCH_ONLY", "")
    if not only and not os.environ.get("BASE_PREFIX"):
        return table.PAGE_ROWS
    return [
        row
        for row in table.ROWS
        if re.search(only, row.workload.partition("@")[0]) or re.search(only, f"{row.workload} x {row.clients}")
    ]


class Settings:
    def __init__(self):
        self.is_table = not any(os.environ.get(name) for name in MATRIX.split())
        self.workloads = words("BENCH_WORKLOADS", WORKLOADS)
        self.clients = [int(word) for word in words("BENCH_CLIENTS", "1 4 16 64")]
        self.nodes = [int(word) for word in words("BENCH_NODES", "1 3")]
        if self.is_table:
            self.rows = chosen_rows()
            self.workloads = list(dict.fromkeys(row.workload.partition("@")[0] for row in self.rows))
            self.nodes = [table.NODES]
        on_mount = [workload for workload in self.workloads if workload.startswith("mount-")]
        if on_mount and (reason := mounts.obstacle()):
            say(f"skipped: {' '.join(on_mount)}: {reason}")
            self.workloads = [workload for workload in self.workloads if workload not in on_mount]
        far = [workload for workload in self.workloads if table.round_trip_ms(workload)]
        if far and not os.environ.get("HAS_NAMESPACES"):
            say(f"skipped: {' '.join(far)}: there are no network namespaces")
            self.workloads = [workload for workload in self.workloads if workload not in far]
        if prefix := os.environ.get("BENCH_PREFIX"):
            library_named(f"{OURS}={prefix}")
        default = f"{OURS} {C} {SQLITE}" if self.is_table else f"{OURS} {C}"
        self.libraries = [library_named(word) for word in words("BENCH_LIBRARIES", default)]
        if prefix := os.environ.get("BASE_PREFIX"):
            self.libraries.insert(0, library_named(f"{BASE}={prefix}"))
        self.is_whole_table = self.is_table and C in self.libraries and not os.environ.get("BENCH_ONLY")
        self.rate = os.environ.get("BENCH_RATE", "")
        if self.rate.endswith("%") and C not in self.libraries:
            sys.exit("bench: BENCH_LIBRARIES needs C for a load at a part of its rate")
        self.perf = os.environ.get("BENCH_PERF")
        self.rounds = int(setting("BENCH_ROUNDS", 3))
        self.seconds = setting("BENCH_SECONDS", 1.5 if self.is_table else 5)
        self.warm_up_ms = setting("BENCH_WARM_UP_MS", 300 if self.is_table else 1000)
        self.limits = os.environ.get("BENCH_LONG") == "1"
        self.round_trip_ms = setting("BENCH_ROUND_TRIP_MS", 0)

    def cells_of(self, workload):
        """Returns names and numbers of clients. The name of an open loop is WORKLOAD@RATE."""
        if self.is_table:
            return [row[:2] for row in self.rows if row.workload.partition("@")[0] == workload]
        names = [f"{workload}@{self.rate}" if self.rate else workload]
        if self.rate.endswith("%"):
            names.insert(0, workload)
        counts = BESIDE_CLIENTS if workload == "beside" else self.clients
        return [(name, clients) for name in names for clients in counts]

    def libraries_of(self, workload, round):
        """Returns the libraries that can do a workload. Every second round has them in reverse order."""
        without = {BASE} if self.is_whole_table and workload in WITHOUT_BASE else set()
        if workload.startswith(("client-", "program-", "processes-", "mount-")):
            without.add(C)
        if table.round_trip_ms(workload):
            without.add(SQLITE)
        if workload.startswith("client-") or workload in scenarios.SCENARIOS:
            without.add(SQLITE)
        return [library for library in self.libraries if library not in without][:: 1 if round % 2 else -1]

    @contextlib.contextmanager
    def network(self, nodes, workload):
        """Nodes that are far from each other have networks of their own. The clients are near to each, unless
        the workload says how far all are apart."""
        everywhere_ms = table.round_trip_ms(workload)
        if not self.round_trip_ms and not everywhere_ms:
            yield Loopback()
            return
        with contextlib.closing(Switch(nodes)) as switch:
            ids = [*range(1, nodes + 1), *([CLIENTS] if everywhere_ms else [])]
            delay_s = (everywhere_ms or self.round_trip_ms) / 2000
            switch.treat(both_ways(ids, ids), Treatment(delay_s=delay_s, jitter=0))
            yield switch

    def command(self):
        given = [
            f"{name}='{value}'" for name, value in sorted(os.environ.items()) if name.startswith("BENCH_")
        ]
        return " ".join([*given, "make bench ONLY=workloads"])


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


def record(settings, pid, name):
    """Starts `perf record` on a process for the measured time."""
    output = f"build/bench/{name}.perf"
    command = ["perf", "record", "-q", *settings.perf.split(), "-o", output, "-p", str(pid)]
    return subprocess.Popen([*command, "--", "sleep", str(settings.seconds)])


class Files:
    """Stands in for a cluster where plain SQLite is measured."""

    members = ()

    def __init__(self, directory):
        self.directory = tempfile.mkdtemp(dir=directory)

    def __exit__(self):
        pass


@contextlib.contextmanager
def mounted(cluster, library, workload):
    """Yields a mount of the cluster in a namespace of its own, or None if the cell needs none."""
    if library == SQLITE or not workload.startswith("mount-"):
        yield None
        return
    program = pathlib.Path(LIBRARIES[library]).parent / "bin/dqlite"
    servers = ",".join(member.address for member in cluster.members)
    with contextlib.closing(mounts.Namespace()) as namespace:
        mount = mounts.Mount(program, tempfile.mkdtemp(dir=cluster.directory), servers, enter=namespace.enter)
        try:
            yield mount.start()
        finally:
            mount.kill()


def load_command(settings, cluster, mount, library, workload, clients, rate):
    """Returns the command line of the load generator."""
    workload = workload.partition("~")[0]
    program, name = [os.environ["LOAD"]], f"{workload.replace('@', '-').rstrip('%')}-{clients}"
    addresses = [member.address for member in cluster.members]
    if library == SQLITE:
        program = [f"{program[0]}-sqlite"]
        addresses = [pathlib.Path(cluster.directory).resolve().as_uri() + "/{}"]
    elif mount:
        program = [*mount.enter, f"{program[0]}-sqlite"]
        addresses = [mount.db.as_uri() + "/{}"]
    elif workload.startswith(("program-", "processes-")):
        program = ["env", f"LOAD_EXTENSION={LIBRARIES[library]}/dqlite/vfs", f"{program[0]}-sqlite"]
        addresses = ["file:{}?vfs=dqlite&servers=" + ",".join(addresses)]
    elif workload.startswith("client-"):
        program = ["env", f"LD_LIBRARY_PATH={LIBRARIES[library]}", f"{program[0]}-client"]
        addresses = [",".join(addresses)]
    if workload.startswith("processes-"):
        program = ["env", "LOAD_BUSY_TIMEOUT_MS=5000", *program, "-p"]
    workload = re.sub(r"^(program|processes|client|mount)-", "", workload.partition("@")[0])
    times_ms = [str(settings.warm_up_ms), str(settings.seconds * 1000)]
    options = ["-r", str(rate)] if rate else []
    return [*program, *options, workload, str(clients), *times_ms, name, *addresses]


def measure(settings, cluster, mount, library, workload, clients, rate):
    """Measures one cell. Members of the result that end in _op are averages per operation."""
    leader = cluster.leader().id if cluster.members else None
    command = load_command(settings, cluster, mount, library, workload, clients, rate)
    errors = tempfile.TemporaryFile("w+")
    load = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=errors, text=True)
    patience = threading.Timer(settings.seconds + PATIENCE_S, load.kill)
    patience.start()
    samples, perf = [], None
    for mark in ("begin", "end"):
        if load.stdout.readline().strip() == mark:
            samples.append((usage(cluster), device_bytes(cluster.directory)))
            if mark == "begin" and leader and settings.perf is not None:
                profiled = mount or cluster.member(leader)
                [pid] = mount and mount.workers() or [profiled.process.pid]
                perf = record(settings, pid, f"{library}-{workload}-{clients}")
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
    result["operation_ms"] = result["seconds"] * 1000 / done
    result["round_trip_ms"] = table.round_trip_ms(workload)
    result["busy_op"] = result["busy"] / done
    result["load_cpu_us_op"] = result["load_cpu_us"] / done
    result["device_bytes_op"] = (device_after - device_before) / done
    if leader:
        result["leader_cpu_us_op"] = cpu[leader]
        result["follower_cpu_us_op"] = sum(followers) / len(followers) if followers else 0
        result["leader_bytes_op"] = (after[leader].bytes - before[leader].bytes) / done
        result["leader_mb"] = scenarios.resident_bytes(cluster.member(leader).process.pid) / 2**20
        result["leader_changed"] = cluster.leader().id != leader
    return result


def say(line):
    print(f"bench: {line}", flush=True)


def brief(result):
    if "failed" in result:
        return f"failed: {result['failed']}"
    if "value" in result:
        return report.number(result["value"])
    return f"{result['rate']:,.0f}/s, p99 {result['p99_us'] / 1000:,.2f} ms"


class Run:
    def __init__(self, settings, directory, path):
        self.settings, self.directory, self.path = settings, directory, path
        self.begun = time.monotonic()
        self.results = {
            "date": datetime.date.today().isoformat(),
            "command": settings.command(),
            "commit": commit(),
            "release": output_of(f"{LIBRARIES[OURS]}/../bin/dqlite", "--version").partition(" (")[0],
            "machine": machine(directory),
            "seconds": settings.seconds,
            "rounds": settings.rounds,
            "cells": [],
            "figures": [],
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
            for workload in self.settings.workloads:
                if workload in scenarios.SCENARIOS:
                    self.scenario(round, workload)
                    continue
                for nodes in self.settings.nodes:
                    self.workload(round, nodes, workload)

    def limits(self, round):
        execute = [os.environ["EXECUTE"], self.directory]
        done = subprocess.run(execute, stdout=subprocess.PIPE, text=True, check=True, timeout=PATIENCE_S)
        for line in done.stdout.splitlines():
            name, rate, p99_us = line.split()
            self.results["limits"].append(
                dict(round=round, name=name, rate=float(rate), p99_us=float(p99_us))
            )
        self.save()

    def scenario(self, round, name):
        figures = {}
        etcd = [table.ETCD] if name == "vanished" and os.environ.get("ETCD") else []
        for library in self.settings.libraries_of(name, round) + etcd:
            try:
                figures[library] = {"value": scenarios.SCENARIOS[name](library, self.directory)}
            except (AssertionError, OSError, Refused) as error:
                figures[library] = {"failed": repr(error)}
        if name == "start" and any("value" in figure for figure in figures.values()):
            figures[table.READING] = {"value": scenarios.reading(self.directory)}
        for library, figure in figures.items():
            self.results["figures"].append(dict(round=round, workload=name, library=library, **figure))
        self.save()
        self.progress(round, name, figures)

    def workload(self, round, nodes, workload):
        libraries = self.settings.libraries_of(workload, round)
        # A switch has one cluster.
        is_far = self.settings.round_trip_ms or table.round_trip_ms(workload)
        turns = [[library] for library in libraries] if is_far else [libraries]
        for libraries in turns:
            with self.settings.network(nodes, workload) as network:
                self.cells(round, nodes, workload, libraries, network)

    def cells(self, round, nodes, workload, libraries, network):
        clusters = {}
        try:
            for library in libraries:
                if library == SQLITE:
                    clusters[library] = Files(self.directory)
                else:
                    clusters[library] = Cluster(self.directory, latency_ms=0, network=network)
                    clusters[library].form([library] * nodes)
            for name, clients in self.settings.cells_of(workload):
                cells, rate = {}, self.offered_rate(round, nodes, name)
                for library in libraries if rate != 0 else []:
                    cluster = clusters[library]
                    with mounted(cluster, library, name) as mount:
                        cells[library] = measure(self.settings, cluster, mount, library, name, clients, rate)
                    self.note(round, nodes, name, clients, library, cells[library])
                    if "failed" not in cells[library]:
                        scenarios.settle(clusters[library])
                self.progress(round, report.title(nodes, name, clients), cells)
        finally:
            for cluster in clusters.values():
                cluster.__exit__()
                shutil.rmtree(cluster.directory, ignore_errors=True)

    def offered_rate(self, round, nodes, name):
        """Returns None for a closed loop, and 0 for a part of C's highest rate if this round has none."""
        workload, _, rate = name.partition("@")
        if not rate.endswith("%"):
            return float(rate) if rate else None
        key = dict(round=round, nodes=nodes, workload=workload, library=C).items()
        rates = [cell.get("rate", 0) for cell in self.results["cells"] if key <= cell.items()]
        return max(rates, default=0) * float(rate[:-1]) / 100

    def note(self, round, nodes, workload, clients, library, result):
        cell = dict(round=round, nodes=nodes, workload=workload, clients=clients, library=library, **result)
        cell["load_average"] = os.getloadavg()[0]
        self.results["cells"].append(cell)
        self.save()

    def progress(self, round, title, cells):
        each = "; ".join(f"{library} {brief(cells[library])}" for library in cells)
        took_s = time.monotonic() - self.begun
        say(f"{took_s:.0f} s, round {round} of {self.settings.rounds}, {title}: {each}")


def output_of(*command):
    """Returns nothing if the program is missing or fails."""
    with contextlib.suppress(OSError):
        return subprocess.run(command, capture_output=True, text=True).stdout.strip()
    return ""


def commit():
    changes = output_of("git", "status", "--porcelain", "--", ":!*.md", ":!docs")
    name = output_of("git", "rev-parse", "--short", "HEAD") or "unknown"
    return f"{name} with changes" if changes else name


def c_version():
    if os.environ.get("PEER_RELEASE"):
        return re.search(r"(?m)^Version: *(\S+)", read(f"{LIBRARIES[C]}/pkgconfig/dqlite.pc"))[1]
    if os.environ.get("PEER_LIBRARY"):
        return "library"
    return output_of("dpkg-query", "-W", "-f", "${Version}", "libdqlite0").partition("-")[0] or "library"


def machine(directory):
    lines = read("/proc/cpuinfo").splitlines()
    model = next((line.split(": ")[1] for line in lines if line.startswith("model name")), "?")
    memory_gb = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    return {
        "processors": f"{os.cpu_count()} x {model}",
        "memory_gb": round(memory_gb),
        "file_system": output_of("findmnt", "-n", "-f", "-o", "FSTYPE", "-T", directory),
        "kernel": platform.release().partition("-")[0],
        "sqlite": output_of("pkg-config", "--modversion", "sqlite3") or "?",
        "nice": os.nice(0),
        "c_version": c_version(),
        "etcd_version": "".join(output_of(os.environ.get("ETCD") or "etcd", "--version").split()[2:3]),
    }


def main():
    directory, path = sys.argv[1:]
    if os.environ.get("HAS_NAMESPACES"):
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    settings = Settings()
    # Nodes and clients inherit this. Some workloads have thousands of connections.
    _, descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors, descriptors))
    # After an interruption, the tables show the completed cells.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    run = Run(settings, directory, path)
    say(f"cells of {settings.seconds:g} s, results in {path}")
    try:
        run.everything()
    finally:
        print(report.tables(run.results, with_targets=not settings.is_table), flush=True)
    if settings.is_whole_table:
        publish.main(pathlib.Path(path))
    cells = run.results["cells"] + run.results["figures"]
    failed = [cell for cell in cells if cell["library"] not in (C, table.ETCD) and "failed" in cell]
    sys.exit(1 if failed else 0)


main()
