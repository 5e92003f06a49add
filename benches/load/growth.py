# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures how costs grow with the size of the data: `sh benches/load/measure.sh growth`.

For each size and mode, one node with the default settings is filled once, and serves all rows. Two more run
during the rows about catching up. A fifth of the data cannot be compressed. A peak is the most that a process
has had in memory during a row. A pause is the longest commit to another database meanwhile.

    GROWTH_MB        200 2000, the sizes
    GROWTH_TABLE_MB  further sizes for the rows of the large table alone; 4000 unless GROWTH_MB is set.
                     These rows need up to five times the size in memory, and ten times on the disk
    GROWTH_MODES     memory disk
    GROWTH_NODES     1 or 3, the nodes for the rows of the large table
"""

import contextlib
import functools
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import mounts
from cluster import PATIENCE_S, Client, Refused, wait_for
from harness.served import served_cluster
from measurement import (
    DQLITE,
    PREFIX,
    RUN,
    WORK,
    Table,
    is_chosen,
    link,
    output_of,
    peak_mb,
    process_field,
)
from network import Loopback
from pools import Pool
from table import number

MODES = {"memory": [], "disk": ["--disk-mode"]}
ROWS_PER_FILL = 976
FILL_1_MB = f"""WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS_PER_FILL})
    INSERT INTO large (dense, sparse) SELECT randomblob(200), zeroblob(800) FROM n"""
CHECKSUM = "SELECT count(*), sum(id * instr(dense, x'07')) FROM "
MISSED_COMMITS = 42_000
COMMITTERS = 50
COMMITS_PER_STEP = 4000
TENANTS_PER_MB = 5
QUIET_S = 0.5
BACKUP_STALL_S = 20

COMMIT = "written for a commit of one page"
NEW_SERVER = "received by a new server"
FOLLOWER = f"received by a follower that missed {MISSED_COMMITS:,} commits"
UPDATES = "disk for 1 MB after 1,200 updates of it"
BACKUP = "`backup --all`"
WAYS = ["SQL client", "link", "mount"]
# Each step has its statement, and the rows that must then equal those of the large table.
STEPS = {
    "copy": ("CREATE TABLE copy AS SELECT * FROM large", "copy"),
    "DROP": ("DROP TABLE copy", "large"),
    "VACUUM": ("VACUUM", "large"),
    "index": ("CREATE INDEX dense ON large (dense)", "large INDEXED BY dense"),
}


def step_title(step: str, way: str) -> str:
    return f"large table: {step}, {way}"


def written_bytes(server: Any) -> int:
    return process_field(server.process.pid, "io", "write_bytes")


def loopback_mb() -> float:
    """Returns all traffic of this network namespace, in both directions and with the headers."""
    return int(Path("/proc/net/dev").read_text().partition("lo:")[2].split()[0]) / 1e6


def reset_peak(pid: int) -> None:
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def sockets(pid: int) -> int:
    count = 0
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            count += os.readlink(descriptor).startswith("socket:")
    return count


def snapshots(server: Any) -> list[Path]:
    """Returns the files of the complete snapshots, the oldest first."""
    files = [meta.with_suffix("") for meta in server.directory.glob("snapshot-*.meta")]
    return sorted(filter(Path.exists, files), key=lambda file: int(file.name.split("-")[2]))


class Column:
    """The rows of one size and mode. `note` takes the title and the result of each."""

    def __init__(self, cluster: Any, size_mb: int, note: Callable[[str, str], None]) -> None:
        self.cluster = cluster
        self.leader = cluster.members[0]
        self.size_mb = size_mb
        self.note = note
        self.is_filled = False
        self.commits = 0
        cluster.exec("CREATE TABLE counter AS SELECT 0 AS n", "small")

    @contextlib.contextmanager
    def client(self, database: str) -> Iterator[Any]:
        with Client(self.leader.address, 10 * PATIENCE_S) as client:
            client.open(database)
            yield client

    def execute(self, sql: str, database: str) -> None:
        with self.client(database) as client:
            client.exec(sql)

    def settle(self) -> None:
        """Waits until no node writes a snapshot."""

        def is_quiet() -> bool:
            running = [server for server in self.cluster.members if server.running()]
            before = sum(map(written_bytes, running))
            time.sleep(QUIET_S)
            return sum(map(written_bytes, running)) - before < 100_000

        wait_for("the nodes to stop writing", is_quiet)

    def fill(self) -> None:
        if not self.is_filled:
            self.execute("CREATE TABLE large (id INTEGER PRIMARY KEY, dense, sparse)", "large")
            with ThreadPoolExecutor(4) as fillers:
                list(fillers.map(lambda _: self.execute(FILL_1_MB, "large"), range(self.size_mb)))
            self.is_filled = True

    def commit(self, count: int) -> None:
        load = [WORK / "load", "-n", count // COMMITTERS, "count", COMMITTERS, 0, PATIENCE_S * 1000]
        output_of(*load, "small", self.leader.address)
        self.commits += count
        assert self.cluster.query("SELECT n FROM counter", "small") == [(self.commits,)], "commits are lost"

    def commit_until_snapshot(self) -> None:
        newest = snapshots(self.leader)[-1:]

        def has_another() -> bool:
            self.commit(COMMITS_PER_STEP)
            return snapshots(self.leader)[-1:] != newest

        wait_for("a snapshot", has_another)
        self.settle()

    def commit_kb(self) -> float:
        """Measures from one snapshot to a later one, so that each commit pays its share of them."""
        self.settle()
        self.commit_until_snapshot()
        bytes_before = written_bytes(self.leader)
        commits_before = self.commits
        self.commit(4 * COMMITS_PER_STEP)
        self.commit_until_snapshot()
        return (written_bytes(self.leader) - bytes_before) / (self.commits - commits_before) / 1000

    def commit_row(self) -> None:
        alone_kb = self.commit_kb()
        self.fill()
        self.note(COMMIT, f"{number(self.commit_kb())} kB; {number(alone_kb)} kB without the data")

    def catch_up(self, start: Callable[[], Any]) -> str:
        """Measures from the start of a server until it has applied all, while nothing else is sent."""
        self.settle()
        [(index,)] = self.cluster.query("SELECT applied_index FROM dqlite_status", "small")
        before_mb = loopback_mb()
        begin = time.monotonic()
        server = start()
        sql = f"SELECT applied_index >= {index} FROM dqlite_status WHERE address = '{server.address}'"

        def has_all() -> bool:
            time.sleep(0.1)
            command = [DQLITE, "-s", server.address, "--max-age", "any", "small", sql]
            return subprocess.run(command, capture_output=True, check=False).stdout.strip() == b"1"

        wait_for(f"{server.address} to catch up", has_all)
        took_s = time.monotonic() - begin
        peak = number(peak_mb(server.process.pid))
        return f"{number(loopback_mb() - before_mb)} MB in {number(took_s)} s, peak {peak} MB"

    def join(self) -> Any:
        server = self.cluster.serve(DQLITE, self.leader.options)
        self.cluster.add(server)
        return server

    def new_server_row(self) -> None:
        result = self.catch_up(self.join)
        files = [f"last snapshot {number(file.stat().st_size / 1e6)} MB" for file in snapshots(self.leader)]
        self.note(NEW_SERVER, "; ".join([result, *files[-1:]]))

    def resize(self, nodes: int) -> None:
        while len(self.cluster.members) < nodes:
            self.catch_up(self.join)
        self.cluster.lead(self.leader)
        while len(self.cluster.members) > nodes:
            server = self.cluster.members.pop()
            with self.client("small") as client:
                client.remove(server.id)
            server.kill()
            shutil.rmtree(server.directory)

    def follower_row(self) -> None:
        """The time includes that in which the follower loads its own directory."""
        self.resize(3)
        away = self.cluster.members[-1]
        away.stop()
        self.commit(MISSED_COMMITS)
        self.note(FOLLOWER, self.catch_up(lambda: away.start() or away))
        # It fails if digests differ.
        output_of(DQLITE, "status", "-s", self.cluster.servers)

    @contextlib.contextmanager
    def connection(self, way: str) -> Iterator[tuple[Any, list[int]]]:
        """Yields a new connection to the large database, and the processes on its side."""
        with contextlib.ExitStack() as stack:
            if way == "SQL client":
                yield stack.enter_context(self.client("large")), []
                return
            folder = Path(tempfile.mkdtemp(dir=WORK))
            workers = []
            if way == "mount":
                mount = mounts.Mount(DQLITE, folder, self.cluster.servers).start()
                stack.callback(mount.stop)
                workers = mount.workers()
                path = mount.db / "large"
            else:
                path = link(self.cluster, "large", folder / "link.db")
            pool = stack.enter_context(contextlib.closing(Pool(1, RUN if way == "link" else [])))
            yield pool.connections[0].open(path), [pool.process.pid, *workers]

    def longest_commit_ms(self, stopping: threading.Event) -> float:
        longest_s = 0.0
        with self.client("small") as client:
            while not stopping.wait(0.01):
                begin = time.monotonic()
                client.exec("UPDATE counter SET n = n + 1")
                longest_s = max(longest_s, time.monotonic() - begin)
                self.commits += 1
        return longest_s * 1000

    def transaction(self, way: str, sql: str) -> str:
        self.settle()
        nodes = [server.process.pid for server in self.cluster.members]
        for pid in nodes:
            reset_peak(pid)
        stopping = threading.Event()
        with self.connection(way) as (connection, clients), ThreadPoolExecutor(1) as beside:
            pause_ms = beside.submit(self.longest_commit_ms, stopping)
            begin = time.monotonic()
            try:
                connection.exec(sql)
            finally:
                stopping.set()
            parts = [f"{number(time.monotonic() - begin)} s", f"peak {number(max(map(peak_mb, nodes)))} MB"]
            parts += [f"client {number(sum(map(peak_mb, clients)))} MB"] if clients else []
            return ", ".join([*parts, f"pause {number(pause_ms.result())} ms"])

    def table_rows(self, chosen: list[tuple[str, str]]) -> None:
        self.resize(int(os.environ.get("GROWTH_NODES") or 1))
        checksum = self.cluster.query(CHECKSUM + "large", "large")
        assert checksum[0][0] == self.size_mb * ROWS_PER_FILL
        for step, way in chosen:
            sql, rows = STEPS[step]
            try:
                self.prepare(step)
                result = self.transaction(way, sql)
            except Refused as error:
                result = f"FAILED with code {error}"
                rows = "large"
            self.note(step_title(step, way), result)
            assert self.cluster.query(CHECKSUM + rows, "large") == checksum, f"wrong rows after {sql}"

    def prepare(self, step: str) -> None:
        """Removes what earlier steps have left, so that any can be chosen."""
        self.execute("DROP INDEX IF EXISTS dense", "large")
        if step == "DROP":
            self.execute("CREATE TABLE IF NOT EXISTS copy AS SELECT * FROM large", "large")
        else:
            self.execute("DROP TABLE IF EXISTS copy", "large")

    def data_rows(self, is_table_only: bool) -> None:
        """Measures the rows that share the large database."""
        if is_chosen(COMMIT) and not is_table_only:
            self.commit_row()
        for title, row in (NEW_SERVER, self.new_server_row), (FOLLOWER, self.follower_row):
            if is_chosen(title) and not is_table_only:
                self.fill()
                row()
        ways = [way for way in WAYS if way != "mount" or not mounts.obstacle()]
        if chosen := [(step, way) for way in ways for step in STEPS if is_chosen(step_title(step, way))]:
            self.fill()
            self.table_rows(chosen)

    def updates_row(self) -> None:
        self.execute("CREATE TABLE value AS SELECT randomblob(1000000) AS bytes", "small")
        self.execute("UPDATE value SET bytes = randomblob(1000000);" * 1200, "small")
        self.settle()
        used_mb = sum(file.stat().st_blocks * 512 for file in self.leader.directory.iterdir()) / 1e6
        self.note(UPDATES, f"{number(used_mb)} MB, peak {number(peak_mb(self.leader.process.pid))} MB")

    def backup_row(self) -> None:
        count = self.size_mb * TENANTS_PER_MB
        with ThreadPoolExecutor(16) as tenants:
            list(tenants.map(lambda n: self.execute("CREATE TABLE t (a)", f"tenant-{n}"), range(count - 1)))
        place = f"{self.cluster.directory}/backup"
        log = Path(f"{place}.log")
        command = [DQLITE, "backup", "-s", self.leader.address, "--all", "--continuous", place]
        begin = progressed_at = time.monotonic()
        copied = most_threads = most_sockets = 0
        with log.open("w") as file, subprocess.Popen(command, stdout=file, stderr=file) as backup:
            try:
                while copied < count and time.monotonic() < progressed_at + BACKUP_STALL_S:
                    time.sleep(0.2)
                    assert backup.poll() is None, "the backup has ended"
                    most_threads = max(most_threads, process_field(backup.pid, "status", "Threads"))
                    most_sockets = max(most_sockets, sockets(backup.pid))
                    if (seen := log.read_text().count(": copy of index ")) > copied:
                        copied = seen
                        progressed_at = time.monotonic()
                usage = (
                    f"peak {number(peak_mb(backup.pid))} MB, {most_threads} threads, {most_sockets} sockets"
                )
            finally:
                backup.kill()
        self.note(BACKUP, f"{copied:,} of {count:,} databases in {number(progressed_at - begin)} s, {usage}")


@contextlib.contextmanager
def new_node(size_mb: int, mode: str, results: dict[str, dict[str, str]]) -> Iterator[Column]:
    def note(title: str, result: str) -> None:
        head = f"{size_mb:,} MB, {mode} mode"
        results[head][title] = result
        print(f"{head}: {title}: {result}", flush=True)

    options = ["--no-role-management", *MODES[mode]]
    with served_cluster(WORK, PREFIX, Loopback(), options=options, count=1) as cluster:
        yield Column(cluster, size_mb, note)
    shutil.rmtree(cluster.directory)


def main() -> None:
    sizes_mb = [*map(int, os.environ.get("GROWTH_MB", "200 2000").split())]
    further = os.environ.get("GROWTH_TABLE_MB", "" if "GROWTH_MB" in os.environ else "4000")
    modes = os.environ.get("GROWTH_MODES", "memory disk").split()
    if not set(modes) <= set(MODES):
        raise SystemExit("GROWTH_MODES is memory, disk or both")
    output_of("ip", "link", "set", "lo", "up")
    results: dict[str, dict[str, str]] = defaultdict(dict)
    for size_mb in [*sizes_mb, *map(int, further.split())]:
        for mode in modes:
            node = functools.partial(new_node, size_mb, mode, results)
            with node() as column:
                column.data_rows(is_table_only=size_mb not in sizes_mb)
            # This row does not depend on the size.
            if is_chosen(UPDATES) and size_mb in sizes_mb[:1]:
                with node() as column:
                    column.updates_row()
            if is_chosen(BACKUP) and size_mb in sizes_mb:
                with node() as column:
                    column.backup_row()
    print()
    table = Table("growth", "work", *results)
    for title in dict.fromkeys(title for cells in results.values() for title in cells):
        table.add(title, *(cells.get(title, "") for cells in results.values()))
    table.save()


if __name__ == "__main__":
    main()
