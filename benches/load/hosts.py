# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures the habits of LXD, Incus and Juju beside two releases of C dqlite: `make bench ONLY=hosts`.

Each library runs three nodes of c-tests/member.c with the default settings. The members of go/hosts/main.go
read or write through go-dqlite. The libraries take turns in each round, each time on a new database, which
must end with exactly the acknowledged writes. A ratio is the median of the rounds' ratios to the C release
with the better median. Before any database exists, the footprint of the idle nodes is measured.

    BENCH_ROUNDS    3
    BENCH_SECONDS   1.2, the measured time of a turn of reads, after a warm-up of 0.3 s. Writes get three
                    times as long, because one can wait for seconds. The idle nodes get eight times as long
    BENCH_ONLY      matches "idle", and titles such as "read, 6 members, loopback"
    BENCH_PERF      options of `perf record`, which then writes profiles of the leaders to build/bench
    BASE_PREFIX     an earlier installation, which is measured too
    HOSTS_WORKLOAD  another file instead of go/hosts/workload.sql. Its table is not published
"""

import contextlib
import os
import re
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from cluster import LIBRARIES, Cluster
from distance import LAN_MS, Network
from jobs import Job, result_of
from measurement import (
    PREFIX,
    WORK,
    Table,
    is_chosen,
    output_of,
    process_field,
    verdict,
)
from network import PORT_FIRST, Loopback, host, run
from scenarios import resident_bytes, settle
from table import markdown_table, number

ROUNDS = int(os.environ.get("BENCH_ROUNDS") or 3)
SECONDS = float(os.environ.get("BENCH_SECONDS") or 1.2)
WRITE_SECONDS, IDLE_SECONDS = 3 * SECONDS, 8 * SECONDS
# A node counts as idle 17 s after its last request.
REST_SECONDS = 16 * SECONDS
OTHER_WORKLOAD = os.environ.get("HOSTS_WORKLOAD")
WORKLOAD = OTHER_WORKLOAD or Path(__file__).parent / "go/hosts/workload.sql"
OURS, BASE = "this library", "earlier installation"


class Setting(NamedTuple):
    kind: str
    members: int
    round_trip_ms: float = 0

    def __str__(self) -> str:
        distance = f"{self.round_trip_ms:g} ms" if self.round_trip_ms else "loopback"
        return f"{self.kind}, {self.members} member{'s' * (self.members > 1)}, {distance}"


READS = [Setting("read", 1), Setting("read", 6)]
WRITES = [Setting("write", 10), Setting("write", 10, LAN_MS)]
IDLE = Setting("idle", 0)


class Quantity(NamedTuple):
    title: str
    unit: str
    is_cost: bool = True


RATE = Quantity("transactions", "/s", is_cost=False)
PROCESSOR = Quantity("leader's processor time for each", " µs")
P99 = Quantity("99th percentile latency", " ms")
REPEATS = Quantity("repeats for each", "")
SIZE = Quantity("stripped library", " MB")
MEMORY = Quantity("resident memory", " MB")
WAKE_UPS = Quantity("wake-ups", "/s")


class Goal(NamedTuple):
    """A row of the last table, with a bound for each setting."""

    title: str
    quantity: Quantity
    settings: Sequence[Setting]
    bounds: Sequence[float]
    is_ratio: bool = True


GOALS = [
    Goal("reads per second, loopback, 1 and 6 members", RATE, READS, [1.25, 1.25]),
    Goal("the leader's processor time for a read, 1 and 6 members", PROCESSOR, READS, [0.6, 0.6]),
    Goal(f"writes per second, 10 members, loopback; {LAN_MS} ms", RATE, WRITES, [5, 1.5]),
    Goal("99th percentile of those writes", P99, WRITES, [0.05, 0.15]),
    Goal("repeats for each of those writes (not a ratio)", REPEATS, WRITES, [0.02, 0.02], is_ratio=False),
]
# For the reads of one member, as a ratio to the newer C release.
NEWER_C_GOAL = ">= 2"
IDLE_GOALS = {SIZE: "<= 5", MEMORY: "<= 8", WAKE_UPS: "<= 6"}

# For each library, the values of the rounds.
Series = dict[str, list[float]]
Results = dict[tuple[Setting, Quantity], Series]


class Machines(NamedTuple):
    """The machines of a switch, which several clusters share with a port for each."""

    switch: Any
    port: int

    def address(self, machine: int) -> str:
        return f"{host(machine)}:{self.port}"

    def command(self, machine: int) -> Any:
        return self.switch.command(machine)


def c_libraries() -> dict[str, Path]:
    """Returns the directories of the installed release, and of the one that measure.sh has fetched."""
    version = output_of("dpkg-query", "-W", "-f", "${Version}", "libdqlite0").partition("-")[0]
    files = map(Path, output_of("dpkg-query", "-L", "libdqlite0").splitlines())
    installed = next(file.parent for file in files if file.name == "libdqlite.so.0")
    newer = Path(os.environ["PEER_PREFIX"], "lib")
    [newer_version] = re.findall(r"(?m)^Version: *(\S+)", (newer / "pkgconfig/dqlite.pc").read_text())
    return {f"C dqlite {version}": installed, f"C dqlite {newer_version}": newer}


C_LIBRARIES = c_libraries()
NEWER_C = list(C_LIBRARIES)[-1]
OUR_LIBRARIES = {OURS: PREFIX / "lib"}
if base := os.environ.get("BASE_PREFIX"):
    OUR_LIBRARIES[BASE] = Path(base, "lib").resolve()
DIRECTORIES = OUR_LIBRARIES | C_LIBRARIES


@contextlib.contextmanager
def clusters_on(switch: Any = None) -> Iterator[dict[str, Any]]:
    """Yields a cluster for each library: on the machines of a switch, or else on loopback."""
    with contextlib.ExitStack() as stack:
        clusters = {}
        for port, library in enumerate(DIRECTORIES, PORT_FIRST):
            cluster = Cluster(WORK, latency_ms=0, network=Machines(switch, port) if switch else Loopback())
            clusters[library] = stack.enter_context(cluster).form([library] * 3)
        yield clusters


def processor_s(pid: int) -> float:
    # This is the clock that clock_getcpuclockid returns. /proc/PID/stat has steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def stripped_mb(directory: Path) -> float:
    """Includes libraft, if the library needs it."""
    library = directory / "libdqlite.so.0"
    rafts = re.findall(r"NEEDED +(libraft\S+)", output_of("objdump", "-p", library))
    size = 0
    for file in library, *(directory / name for name in rafts):
        run("strip", "-o", str(WORK / "stripped"), str(file))
        size += (WORK / "stripped").stat().st_size
    return size / 1e6


def sleeps(cluster: Any) -> dict[int, int]:
    """Returns how often each thread of the nodes has gone to sleep."""
    counts = {}
    for member in cluster.members:
        for thread in map(int, os.listdir(f"/proc/{member.process.pid}/task")):
            # A thread may just have ended.
            with contextlib.suppress(OSError):
                counts[thread] = process_field(thread, "status", "voluntary_ctxt_switches")
    return counts


def measure_idle(clusters: dict[str, Any], results: Results) -> None:
    """Takes the mean of the leader and its two followers."""
    for library, directory in DIRECTORIES.items():
        results[IDLE, SIZE][library] = [stripped_mb(directory)]
    time.sleep(REST_SECONDS)
    before = {library: sleeps(cluster) for library, cluster in clusters.items()}
    time.sleep(IDLE_SECONDS)
    for library, cluster in clusters.items():
        count = sum(total - before[library].get(thread, 0) for thread, total in sleeps(cluster).items())
        results[IDLE, WAKE_UPS][library] = [count / len(cluster.members) / IDLE_SECONDS]
        resident = statistics.mean(resident_bytes(member.process.pid) for member in cluster.members)
        results[IDLE, MEMORY][library] = [resident / 1e6]


def profile(pid: int, name: str, seconds: float) -> contextlib.AbstractContextManager[object]:
    if (options := os.environ.get("BENCH_PERF")) is None:
        return contextlib.nullcontext()
    output = f"build/bench/hosts-{re.sub(r'[ ,]+', '-', name)}.perf"
    command = ["perf", "record", "-q", *options.split(), "-o", output, "-p", str(pid)]
    return subprocess.Popen([*command, "--", "sleep", str(seconds)])


def turn(library: str, cluster: Any, setting: Setting, round_number: int) -> dict[Quantity, float]:
    leader = cluster.leader()
    workload = f"{setting.kind}-{setting.kind}{setting.members}round{round_number}"
    job = Job([WORK / "load-go", WORKLOAD], leader.address, workload, setting.members)
    seconds = SECONDS if setting in READS else WRITE_SECONDS
    with job.started(seconds) as load:
        before_s = processor_s(leader.process.pid)
        with profile(leader.process.pid, f"{library} {setting}", seconds):
            assert load.stdout and load.stdout.readline() == b"end\n", f"{setting} has failed on {library}"
            used_s = processor_s(leader.process.pid) - before_s
        result = result_of(load)
    settle(cluster)
    # On a stalled machine, no transaction may end within the measured time.
    done = max(result["done"], 1)
    if setting in READS:
        return {RATE: done / result["seconds"], PROCESSOR: used_s * 1e6 / done}
    return {RATE: done / result["seconds"], P99: result["p99_us"] / 1000, REPEATS: result["repeats"]}


def measure(clusters: dict[str, Any], setting: Setting, results: Results) -> None:
    order = list(clusters)
    for round_number in range(ROUNDS):
        for library in order:
            for quantity, value in turn(library, clusters[library], setting, round_number).items():
                results[setting, quantity].setdefault(library, []).append(value)
        order.reverse()
    print(f"hosts: measured {setting}", flush=True)


def ratio(series: Series, library: str, other: str) -> float:
    return statistics.median(own / theirs for own, theirs in zip(series[library], series[other], strict=True))


def figure(value: float) -> str:
    """Keeps two digits of a small value, which may be near its goal."""
    return f"{value:.3f}" if 0 < value < 0.1 else number(value)


def goal_cell(goal: Goal, library: str, results: Results) -> tuple[str, bool]:
    """Returns the text for a library, and whether it meets all bounds."""
    texts, is_met = [], True
    for setting, bound in zip(goal.settings, goal.bounds, strict=True):
        if not (series := results.get((setting, goal.quantity))):
            texts.append("-")
            continue
        medians = {name: statistics.median(values) for name, values in series.items()}
        better_c = (min if goal.quantity.is_cost else max)(C_LIBRARIES, key=medians.__getitem__)
        value = ratio(series, library, better_c) if goal.is_ratio else medians[library]
        texts.append(figure(value))
        is_met &= value <= bound if goal.quantity.is_cost else value >= bound
    return "; ".join(texts), is_met


def medians_of(series: Series, libraries: Sequence[str], unit: str) -> list[str]:
    return [figure(statistics.median(series[library])) + unit for library in libraries]


def figure_rows(results: Results, libraries: Sequence[str]) -> list[list[str]]:
    rows = [["measurement", *libraries]]
    for (setting, quantity), series in results.items():
        title = "idle node" if setting == IDLE else f"{setting}{' round trip' * bool(setting.round_trip_ms)}"
        rows.append([f"{title}: {quantity.title}", *medians_of(series, libraries, quantity.unit)])
    return rows


def report(results: Results, method: str) -> None:
    print(f"\n{markdown_table(figure_rows(results, [*DIRECTORIES]))}\n\n{method}\n")
    table = Table("hosts", "compared with the better of the two C releases", *OUR_LIBRARIES, "goal")
    for goal in GOALS:
        if any((setting, goal.quantity) in results for setting in goal.settings):
            cells = [goal_cell(goal, library, results) for library in OUR_LIBRARIES]
            bounds = f"{'<=' if goal.quantity.is_cost else '>='} {'; '.join(map(str, goal.bounds))}"
            texts, is_met = zip(*cells, strict=True)
            table.add(goal.title, *texts, f"{bounds}, {'met' if is_met[0] else 'NOT MET'}")
    if series := results.get((READS[0], RATE)):
        ratios = [ratio(series, library, NEWER_C) for library in OUR_LIBRARIES]
        title = f"reads per second of one member, compared with {NEWER_C}"
        table.add(title, *map(figure, ratios), verdict(ratios[0], NEWER_C_GOAL))
    if (IDLE, SIZE) in results:
        rows = [["one of three idle nodes of the C API", *DIRECTORIES, "goal"]]
        for quantity, bound in IDLE_GOALS.items():
            series = results[IDLE, quantity]
            cells_of_row = medians_of(series, [*DIRECTORIES], quantity.unit)
            rows.append([quantity.title, *cells_of_row, verdict(series[OURS][0], bound)])
        print(f"\n{markdown_table(rows)}")
    table.save([] if OTHER_WORKLOAD else figure_rows(results, [OURS, *C_LIBRARIES]), method)


def main() -> None:
    LIBRARIES.update({library: str(directory) for library, directory in DIRECTORIES.items()})
    *near, far = [*READS, *WRITES]
    near = [setting for setting in near if is_chosen(str(setting))]
    if not (near or is_chosen(str(far)) or is_chosen(IDLE.kind)):
        sys.exit(f'hosts: BENCH_ONLY matches no title; one is "{far}"')
    results: Results = defaultdict(dict)
    idle: Results = defaultdict(dict)
    method = (
        f"Each figure of a read or write is the median of {ROUNDS} rounds, of {SECONDS:g} s for reads and "
        f"{WRITE_SECONDS:g} s for writes."
    )
    run("ip", "link", "set", "lo", "up")
    if near or is_chosen(IDLE.kind):
        with clusters_on() as clusters:
            if is_chosen(IDLE.kind):
                measure_idle(clusters, idle)
            for setting in near:
                measure(clusters, setting, results)
    if is_chosen(str(far)):
        network = Network()
        method += f" A network round trip took {network.measured_round_trip_ms():.2f} ms."
        with contextlib.closing(network.switch), clusters_on(network.switch) as clusters:
            measure(clusters, far, results)
    report({**results, **idle}, method)


if __name__ == "__main__":
    main()
