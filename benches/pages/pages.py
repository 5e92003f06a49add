"""Measures page clients in turns with a plain WAL file and with SQL clients, on three nodes of this machine.

    python3 benches/pages/pages.py

Prints each ratio beside its target, as the median of the rounds. It takes about three minutes, and fails only
if an answer is wrong.

    PAGES_ROUNDS   3
    PAGES_SECONDS  2, the measured time of each side of a row
    PAGES_ONLY     a regular expression for the only rows
    BASE_PREFIX    an installation of an earlier release, with whose nodes SQL clients are compared
    BENCH_DIR      where the data directories are made; build without it
"""

import contextlib
import os
import re
import signal
import socket
import statistics
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
STAGE = ROOT / "build/stage"
ROUNDS = int(os.environ.get("PAGES_ROUNDS") or 3)
SECONDS = float(os.environ.get("PAGES_SECONDS") or 2)
PATIENCE_S = 60
# The small database fits into SQLite's own cache. The large one has 22 MB, and needs that of the process.
ROWS = {"small": 5000, "large": 200_000}
WRITE_PERIOD_US = 10_000
# Holders of leases read seldom, so that a write beside them does not wait for a processor.
HOLDERS, HOLDER_PERIOD_US = 8, 1000


class Result(NamedTuple):
    """Operations per second, and times of writes."""

    rate: float
    median_ms: float
    second_longest_ms: float
    longest_ms: float


@dataclass(frozen=True)
class Job:
    """Arguments of a client."""

    arguments: tuple[str, ...]

    def doing(self, workload: str, database: str, period_us: int = 0) -> "Job":
        named = (argument.replace("{}", database) for argument in self.arguments)
        return Job((*named, workload, str(ROWS[database]), str(period_us)))


@contextlib.contextmanager
def started(jobs: Sequence[Job], seconds: float) -> Iterator[list["subprocess.Popen[str]"]]:
    """Lets clients begin together, when all have warmed up."""
    with contextlib.ExitStack() as stack:
        clients = []
        for job in jobs:
            client = subprocess.Popen(job.arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            clients.append(stack.enter_context(client))
            stack.callback(client.terminate)
            if not client.stdout or client.stdout.readline() != "ready\n":
                raise SystemExit(f"failed: {' '.join(job.arguments)}")
        for client in clients:
            print(seconds, file=client.stdin, flush=True)
        yield clients


def result_of(client: "subprocess.Popen[str]") -> Result:
    output, _ = client.communicate(timeout=SECONDS + PATIENCE_S)
    if client.returncode != 0:
        raise SystemExit(f"failed with {client.returncode}: {client.args!r}")
    return Result(*map(float, output.split()))


def measure(job: Job, beside: Sequence[Job] = (), copies: int = 1, stops_one: bool = False) -> Result:
    with started(beside, SECONDS + PATIENCE_S) as others, started([job] * copies, SECONDS) as clients:
        if stops_one:
            time.sleep(SECONDS / 3)
            others[0].send_signal(signal.SIGSTOP)
        try:
            results = [result_of(client) for client in clients]
        finally:
            for other in others:
                other.send_signal(signal.SIGCONT)
                other.terminate()
        for other in others:
            result_of(other)
    return results[0]._replace(rate=sum(result.rate for result in results))


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return f"127.0.0.1:{server.getsockname()[1]}"


@contextlib.contextmanager
def cluster(prefix: Path, directory: Path) -> Iterator[str]:
    """Runs three voters, and gives their addresses."""
    with voters(prefix, directory) as pids:
        yield ",".join(pids)


@contextlib.contextmanager
def voters(prefix: Path, directory: Path) -> Iterator[dict[str, int]]:
    """Runs three voters, and gives the ids of their processes by their addresses."""
    program = prefix / "bin/dqlite"
    addresses: list[str] = []
    pids = {}

    def wait_for(condition: str) -> None:
        sql = f"SELECT 'reached' FROM dqlite_servers GROUP BY 1 HAVING {condition}"
        command = [str(program), "-s", addresses[0], "small", sql]
        end = time.monotonic() + PATIENCE_S
        while "reached" not in subprocess.run(command, capture_output=True, text=True, check=False).stdout:
            if time.monotonic() > end:
                raise SystemExit(f"the nodes of {prefix} do not form a cluster")
            time.sleep(0.1)

    with contextlib.ExitStack() as stack:
        for number in range(1, 4):
            joining = ["--join", addresses[0]] if addresses else []
            addresses.append(free_address())
            options = ["--dir", str(directory / f"node{number}"), "--address", addresses[-1], *joining]
            quiet = subprocess.DEVNULL
            node = subprocess.Popen([program, "serve", *options], stdout=quiet, stderr=quiet)
            stack.enter_context(node)
            stack.callback(node.kill)
            pids[addresses[-1]] = node.pid
            wait_for(f"count(*) = {number}")
        wait_for("sum(role = 'voter') = 3")
        yield pids


@dataclass
class Row:
    """Comparison of two numbers. Without `other`, the first one itself has a target."""

    name: str
    unit: str
    target: str
    own: Callable[[], float]
    other: Callable[[], float] | None = None
    rounds: list[tuple[float, float]] = field(default_factory=list)

    def run(self) -> None:
        """The sides take turns in going first."""
        other = self.other or (lambda: 1.0)
        if len(self.rounds) % 2 == 0:
            self.rounds.append((self.own(), other()))
        else:
            second = other()
            self.rounds.append((self.own(), second))

    def line(self) -> str:
        ratios = [own / other for own, other in self.rounds]
        ratio, (relation, bound) = statistics.median(ratios), self.target.split()
        is_met = ratio >= float(bound) if relation == ">=" else ratio <= float(bound)
        own, other = (statistics.median(side) for side in zip(*self.rounds, strict=True))
        sides = f"{own:11,.2f} {f'{other:,.2f}' if self.other else '':>11} {self.unit:3}"
        spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
        verdict = "met" if is_met else "NOT MET"
        return f"{self.name:58}{sides} {ratio:7.2f} {spread:>17}  {self.target:8}{verdict}"


def rate(job: Job, beside: Sequence[Job] = (), copies: int = 1) -> Callable[[], float]:
    return lambda: measure(job, beside, copies).rate


def read_rows(pages: Job, unleased: Job, file: Job, wire: Job) -> Iterator[Row]:
    def reads(client: Job, database: str = "small", period_us: int | None = None) -> Callable[[], float]:
        writers = [] if period_us is None else [client.doing("write", database, period_us)]
        return rate(client.doing("read", database), writers)

    yield Row("warm point reads / file", "/s", ">= 2", reads(pages), reads(file))
    yield Row("warm point reads of 22 MB / file", "/s", ">= 2", reads(pages, "large"), reads(file, "large"))
    yield Row("warm point reads / wire", "/s", ">= 10", reads(pages), reads(wire))
    slowly = [reads(client, period_us=WRITE_PERIOD_US) for client in (pages, file)]
    yield Row("point reads beside 100 writes a second / file", "/s", ">= 1", slowly[0], slowly[1])
    yield Row("point reads without leases / wire", "/s", ">= 0.8", reads(unleased), reads(wire))
    busily = [reads(client, period_us=0) for client in (pages, wire)]
    yield Row("point reads beside a writer that never pauses / wire", "/s", ">= 0.8", busily[0], busily[1])
    for name, workload, target in ("warm", "scan", ">= 0.9"), ("cold", "cold", ">= 0.2"):
        scans = [rate(client.doing(workload, "large")) for client in (pages, file)]
        yield Row(f"{name} scan of 22 MB / file", "/s", target, scans[0], scans[1])


def write_rows(pages: Job, wire: Job) -> Iterator[Row]:
    write, paced = pages.doing("write", "small"), wire.doing("write", "small", 2 * WRITE_PERIOD_US)
    holders = [pages.doing("read", "small", HOLDER_PERIOD_US)] * HOLDERS
    yield Row("commits of one client / wire", "/s", ">= 0.8", rate(write), rate(wire.doing("write", "small")))
    yield Row("commits of four clients / of one", "/s", ">= 0.6", rate(write, copies=4), rate(write))
    yield Row(
        "time of a write beside eight lease holders / alone",
        "ms",
        "<= 1.3",
        lambda: measure(paced, holders).median_ms,
        lambda: measure(paced).median_ms,
    )

    def delay(once: bool) -> float:
        result = measure(paced, holders, stops_one=True)
        return (result.longest_ms if once else result.second_longest_ms) - result.median_ms

    yield Row("longest delay of a write after a holder was stopped", "ms", "<= 150", lambda: delay(True))
    # A second wait for a lease would take longer than this.
    yield Row("second longest delay", "ms", "<= 50", lambda: delay(False))


def sql_rows(wire: Job, base: Job) -> Iterator[Row]:
    for workload, copies in ("read", 1), ("write", 1), ("write", 16):
        own, other = (rate(client.doing(workload, "small"), copies=copies) for client in (wire, base))
        yield Row(f"{workload}s of {copies} SQL clients, no page client / base", "/s", ">= 0.98", own, other)


def leader_of(servers: str) -> str:
    host, port = servers.split(",")[0].split(":")
    with socket.create_connection((host, int(port))) as connection:
        # The version of the protocol, and the request LEADER. Its answer has a header, an id and the address.
        connection.sendall(struct.pack("<QQQ", 1, 1, 0))
        return connection.recv(4096)[16:].rstrip(b"\0").decode()


def follower_row(program: str, servers: str) -> Row:
    leader = leader_of(servers)
    follower = next(address for address in servers.split(",") if address != leader)
    own, other = (rate(Job((program, "copy", at, "{}")).doing("read", "small")) for at in (follower, leader))
    return Row("reads of a SQL client on a follower / on the leader", "/s", ">= 0.4", own, other)


def run(rows: Sequence[Row]) -> None:
    chosen = [row for row in rows if re.search(os.environ.get("PAGES_ONLY", ""), row.name)]
    for row in chosen:
        for _ in range(ROUNDS):
            row.run()
        print(row.line(), flush=True)


def main(work: Path) -> None:
    program = str(work / "client")
    libraries = [f"-I{STAGE}/include", f"-L{STAGE}/lib", f"-Wl,-rpath,{STAGE}/lib", "-ldqlite", "-lsqlite3"]
    sources = [str(ROOT / "benches/pages/client.c"), str(ROOT / "c-tests/wire_client.c")]
    flags = ["-std=gnu11", "-O2", "-Wall", "-Wextra"]
    subprocess.run(["cc", *flags, "-o", program, *sources, *libraries], check=True)

    def sqlite(uri: str) -> Job:
        return Job((program, "sqlite", uri, f"{STAGE}/lib/dqlite/vfs"))

    def filled(client: Job, databases: Sequence[str] = tuple(ROWS)) -> Job:
        for database in databases:
            measure(client.doing("fill", database))
        return client

    print(f"{'':58}{'measured':>11} {'other':>11}     {'ratio':>7} {'in the rounds':>17}  target", flush=True)
    with cluster(STAGE, work / "ours") as servers:
        wire = Job((program, "wire", servers, "{}"))
        filled(wire, ["small"])
        # These rows come before the nodes have seen a page client, and with the same data on both sides.
        if prefix := os.environ.get("BASE_PREFIX"):
            with cluster(Path(prefix), work / "base") as base:
                run([*sql_rows(wire, filled(Job((program, "wire", base, "{}")), ["small"]))])
        else:
            print("SQL clients / base: not measured; set BASE_PREFIX to an earlier installation", flush=True)
        run([follower_row(program, servers)])
        filled(wire, ["large"])
        uri = f"file:{{}}?vfs=dqlite&servers={servers}"
        file = filled(sqlite(f"{work}/{{}}.db"))
        run([*read_rows(sqlite(uri), sqlite(f"{uri}&lease=0"), file, wire), *write_rows(sqlite(uri), wire)])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(
        prefix="pages.", dir=os.environ.get("BENCH_DIR") or ROOT / "build"
    ) as name:
        main(Path(name))
