# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures what a large database costs in disk mode: `sh benches/load/measure.sh large`.

One node imports a file of recorder.py, restarts twice, and is backed up. Then the other nodes join, a program
runs VACUUM on a link, and the digests of all replicas are compared. The releases take turns with this whole
sequence, so that the disk holds only one cluster at a time. A job that fails, or for which the machine is too
small, is recorded as such, and the run continues. The exit status is 1 if a job of this release has failed.

    LARGE_MB       1000, the size of the database in millions of bytes
    LARGE_NODES    3. The disk needs room for the data 1.5 times, and twice more for each node.
                   VACUUM needs about twice as much
    LARGE_FILE     where the generated file is kept, for later runs of the same size
    MINUTES        the time after which the remaining jobs are skipped; no limit without it
    BASE_PREFIX    an installation of an earlier release, which is measured too
    BENCH_ROUNDS   1; the table has the medians
    BENCH_ONLY     a regular expression for jobs: clean stop, kill, backup, restore, new node, VACUUM.
                   The import always runs, and a restore needs the backup
"""

import contextlib
import json
import math
import os
import shutil
import sqlite3
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import large_report as names
from cluster import Client, Refused
from harness.served import Server
from large_report import BASE, OURS, PLAIN, Report
from measurement import PREFIX, WORK, is_chosen, output_of
from meter import RESERVE_BYTES, JobFailed, JobSkipped, Meter, disk_use
from network import Loopback
from publish import ROOT

SIZE_MB = int(os.environ.get("LARGE_MB") or 1000)
NODES = int(os.environ.get("LARGE_NODES") or 3)
SOURCE = Path(os.environ.get("LARGE_FILE") or WORK / "recorder.db").absolute()
DEADLINE = time.monotonic() + 60 * float(os.environ.get("MINUTES") or math.inf)
DATABASE = "recorder"
NEWEST_ROW = "SELECT max(state_id) FROM states"
# Without the purge of the oldest rows, VACUUM could leave pages as they are.
PURGE = "DELETE FROM states WHERE state_id < 100; VACUUM"
PROGRAM = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).executescript(sys.argv[2])"
# The `Meter` ends a job that hangs, so the commands need no time limit of their own.
PATIENT = "--timeout=1h"
# Nodes have finished their background work, such as a snapshot, when they have been idle for so long.
QUIET_S = 3


def require_room(copies: float) -> None:
    needed = copies * SIZE_MB * 1e6 + RESERVE_BYTES
    free = shutil.disk_usage(WORK).free
    if free < needed:
        raise JobSkipped(f"it needs {needed / 1e9:.1f} GB of disk, and {free / 1e9:.1f} GB are free")


def newest_row_of(file: Path) -> int:
    with contextlib.closing(sqlite3.connect(file)) as database:
        return int(database.execute(NEWEST_ROW).fetchone()[0])


class Turn:
    """The jobs of one side of the table, in a folder of their own."""

    def __init__(self, report: Report, side: str) -> None:
        self.report = report
        self.side = side
        self.folder = WORK / side.replace(" ", "-")
        self.folder.mkdir()
        self.nodes: list[Any] = []

    def meter(self, syncs: bool = True) -> Meter:
        """Begins a measurement. The sync keeps the writes of earlier jobs out of it."""
        if syncs:
            output_of("sync", "--file-system", self.folder)
        meter = Meter(self.folder, DEADLINE)
        for node in self.nodes:
            if node.running() and node.process.poll() is None:
                meter.watch(node.directory.name, node.process, is_new=False)
        return meter

    def attempt(self, job: str, work: Callable[[], None], copies: float = 0) -> bool:
        """Does a job that needs room for so many more copies of the data. Returns whether it has worked."""
        try:
            if time.monotonic() > DEADLINE:
                raise JobSkipped("the run was out of time")
            require_room(copies)
            work()
        except JobSkipped as reason:
            self.report.add_gap(self.side, job, "skipped", reason)
        except JobFailed as error:
            self.report.add_gap(self.side, job, "failed", error)
        except Exception as error:  # noqa: BLE001
            # The other jobs of a long run are still worth their time.
            traceback.print_exc()
            self.report.add_gap(self.side, job, "failed", repr(error))
        else:
            return True
        return False

    def measure_vacuum(self, file: Path, *launcher: object) -> None:
        meter = self.meter()
        meter.run("program", *launcher, sys.executable, "-c", PROGRAM, file, PURGE)
        self.report.add_costs(self.side, names.VACUUM, meter)
        self.report.add(self.side, names.VACUUM, {names.MEMORY: meter.peak_memory["program"] / 1e6})

    def close(self) -> None:
        for node in self.nodes:
            if node.running():
                node.kill()
            shutil.copy(node.log, ROOT / f"build/bench/large-{self.folder.name}-{node.log.name}")
        shutil.rmtree(self.folder)


class PlainTurn(Turn):
    """Plain SQLite opens its file in place of a restart, and copies it in place of an import or a backup."""

    def play(self) -> None:
        if is_chosen(names.RESTART):
            self.attempt(names.RESTART, self.open)
        if self.attempt(names.IMPORT, self.copy, 1) and is_chosen(names.VACUUM):
            self.attempt(names.VACUUM, lambda: self.measure_vacuum(self.folder / "copy.db"), 2)

    def open(self) -> None:
        meter = self.meter()
        meter.run("sqlite3", "sqlite3", SOURCE, NEWEST_ROW)
        self.report.add_costs(PLAIN, names.RESTART, meter)

    def copy(self) -> None:
        meter = self.meter()
        meter.run("sqlite3", "sqlite3", SOURCE, f".backup '{self.folder}/copy.db'")
        for job in names.IMPORT, *filter(is_chosen, [names.BACKUP, names.RESTORE]):
            self.report.add_costs(PLAIN, job, meter)
        self.report.add(PLAIN, names.SETTLING, {names.DISK: disk_use(self.folder, []) / self.report.size})


class ClusterTurn(Turn):
    def __init__(self, report: Report, side: str, prefix: Path) -> None:
        super().__init__(report, side)
        self.program = prefix / "bin/dqlite"
        self.network = Loopback()
        self.newest_row = newest_row_of(SOURCE)
        self.copies = self.folder / "copies"
        self.restored = self.copies / "restored.db"
        self.first = self.launch_node()
        self.servers = ["-s", self.first.address, PATIENT]

    def play(self) -> None:
        if not self.attempt(names.IMPORT, self.import_file, 2):
            return
        self.attempt(names.SETTLING, self.measure_disk)
        if is_chosen(names.RESTART):
            self.attempt(names.STOP, self.stop)
            self.attempt(names.RESTART, self.restart)
        if is_chosen(names.CRASH):
            self.attempt(names.CRASH, self.crash)
        if is_chosen(names.BACKUP) or is_chosen(names.RESTORE):
            self.copies.mkdir()
            if self.attempt(names.BACKUP, self.back_up, 1.4) and is_chosen(names.RESTORE):
                is_restored = self.attempt(names.RESTORE, self.restore, 1)
                if is_restored and self.side == OURS:
                    self.attempt(names.CHECK, self.check_restored)
            shutil.rmtree(self.copies)
        if is_chosen(names.JOIN) and NODES > 1:
            for _ in range(1, NODES):
                if not self.attempt(names.JOIN, self.join, 1.4):
                    return
            self.attempt(names.DIGESTS, self.compare_digests)
        if is_chosen(names.VACUUM):
            # The program has SQLite's temporary database and the transaction. Each node has the new pages,
            # their log, and a snapshot.
            is_vacuumed = self.attempt(names.VACUUM, self.vacuum, 2 + 2.4 * len(self.nodes))
            if is_vacuumed and len(self.nodes) > 1:
                self.attempt(names.DIGESTS, self.compare_digests)

    def launch_node(self, *options: str) -> Any:
        number = len(self.nodes) + 1
        # Role management would give no vote to the second of two nodes.
        options = ("--disk-mode", "--no-role-management", *options)
        node = Server(self.program, self.folder / f"node{number}", self.network.address(number), options)
        node.enter = ["env", "LIBDQLITE_TRACE=2"]
        node.launch()
        self.nodes.append(node)
        return node

    def table(self, name: str) -> dict[str, list[dict[str, Any]]]:
        """Returns the rows of a status table by the addresses of the nodes that answer."""
        command = [self.program, "status", "-s", self.first.address, "--timeout=5", "--json", "--table", name]
        output = subprocess.run([*map(str, command)], capture_output=True, check=False).stdout
        servers = json.loads(output) if output.startswith(b"[") else []
        return {server["address"]: server["rows"] for server in servers if server.get("rows")}

    def has_applied_all(self) -> bool:
        """Whether every node votes, and has applied all that any node knows to be committed."""
        rows = [row for [row] in self.table("status").values()]
        if len(rows) < len(self.nodes):
            return False
        if any(row["role"] != "voter" or row["amnesia"] for row in rows):
            return False
        return bool(min(row["applied_index"] for row in rows) >= max(row["commit_index"] for row in rows))

    def digests(self, meter: Meter) -> list[str]:
        """Returns the present digest of the database on each node."""
        found: list[str] = []

        def have_all_answered() -> bool:
            found.clear()
            for rows in self.table("digests").values():
                states = [(row["last_index"], row["digest"]) for row in rows if row["database"] == DATABASE]
                found.append(max(states)[1])
            return len(found) == len(self.nodes)

        meter.wait(have_all_answered, 0.5)
        return found

    def answers(self) -> bool:
        try:
            with Client(self.first.address, 5) as client:
                client.open(DATABASE)
                rows = client.query(NEWEST_ROW)
        except (OSError, Refused):
            return False
        if rows != [(self.newest_row,)]:
            raise JobFailed(f"the newest row is {rows}, and not {self.newest_row}")
        return True

    def write(self) -> None:
        """Commits a row, which the first answer after a restart must show."""
        output_of(self.program, *self.servers, DATABASE, "INSERT INTO states (state) VALUES ('unavailable')")
        self.newest_row += 1

    def settle(self) -> Meter:
        """Waits until the nodes have stopped reading, writing and removing files."""
        meter = self.meter(syncs=False)
        last_moved = 0.0
        last_files = set(self.folder.glob("node*/*"))
        busy_at_s = 0.0

        def is_quiet() -> bool:
            nonlocal last_moved, last_files, busy_at_s
            moved = meter.total().read + meter.total().written
            files = set(self.folder.glob("node*/*"))
            has_unfinished_file = any(file.name.startswith("tmp-") for file in files)
            if moved > last_moved + 500_000 or files != last_files or has_unfinished_file:
                last_moved = moved
                last_files = files
                busy_at_s = meter.seconds
            return meter.seconds > busy_at_s + QUIET_S

        meter.wait(is_quiet, 0.25)
        meter.seconds = busy_at_s
        return meter

    def import_file(self) -> None:
        self.meter().wait(self.first.was_ready)
        meter = self.meter()
        options = ["--from-file", SOURCE, "--to-database", DATABASE]
        meter.run("command", self.program, "restore", *self.servers, *options)
        self.report.add_costs(self.side, names.IMPORT, meter)

    def measure_disk(self) -> None:
        self.report.add_costs(self.side, "background work after an import", self.settle())
        size = disk_use(self.first.directory, [self.first.process.pid])
        self.report.add(self.side, names.SETTLING, {names.DISK: size / self.report.size})

    def stop(self) -> None:
        self.write()
        # To sync its pages is a part of the node's stop.
        meter = self.meter(syncs=False)
        self.first.process.terminate()
        meter.wait_for_end(self.first.directory.name)
        if status := self.first.process.returncode:
            raise JobFailed(f"exit status {status} after {meter.seconds:.0f} s")
        self.report.add_costs(self.side, names.STOP, meter)

    def measure_start(self, job: str) -> Meter:
        meter = self.meter()
        self.first.launch()
        meter.watch(self.first.directory.name, self.first.process)
        meter.wait(self.answers)
        self.report.add_costs(self.side, job, meter)
        self.settle()
        return meter

    def restart(self) -> None:
        # The node is still running if its stop has stalled.
        self.first.kill()
        self.measure_start(names.RESTART)

    def crash(self) -> None:
        self.write()
        self.first.kill()
        patterns = "snapshot-*", "0*-*", "open-*", "hidden-*"
        stored = sum(file.stat().st_size for each in patterns for file in self.first.directory.glob(each))
        meter = self.measure_start(names.CRASH)
        self.report.add(self.side, names.CRASH, {names.READ_OF_STORED: meter.total().read / stored})

    def back_up(self) -> None:
        meter = self.meter()
        meter.run("command", self.program, "backup", *self.servers, "--all", self.copies / "backup")
        self.report.add_costs(self.side, names.BACKUP, meter)
        self.report.add(self.side, names.BACKUP, {names.DISK: disk_use(self.copies, []) / self.report.size})

    def restore(self) -> None:
        meter = self.meter()
        options = ["--from-backup", self.copies / "backup" / DATABASE, "--at=now", "--to-file", self.restored]
        output = meter.run("command", self.program, "restore", "--json", *options)
        self.report.add_costs(self.side, names.RESTORE, meter)
        restored = json.loads(output.splitlines()[-1])["digest"], newest_row_of(self.restored)
        expected = self.digests(meter)[0], self.newest_row
        if restored != expected:
            raise JobFailed(f"digest and newest row of the file are {restored}, and not {expected}")

    def check_restored(self) -> None:
        meter = self.meter()
        check = "PRAGMA cache_size = -64000; PRAGMA integrity_check"
        verdict = meter.run("sqlite3", "sqlite3", self.restored, check)
        if verdict != "ok":
            raise JobFailed(verdict[:500])
        self.report.add_costs(PLAIN, names.CHECK, meter)
        self.report.note(self.side, names.CHECK, "ok", "the restored file passed `integrity_check`")

    def join(self) -> None:
        meter = self.meter()
        node = self.launch_node("--join", self.first.address, "--join-timeout=1h")
        meter.watch(node.directory.name, node.process)
        meter.wait(node.was_ready)
        # After the promotion, the command watches the role for some seconds, which must not count.
        assign = [self.program, "assign", *self.servers, node.address, "voter"]
        meter.run("assign", *assign, until=lambda: "this node: voter" in node.log.read_text())
        meter.wait(self.has_applied_all, 0.2)
        self.report.add_costs(self.side, names.JOIN, meter)
        if len(self.nodes) < NODES:
            self.settle()

    def compare_digests(self) -> None:
        meter = self.meter(syncs=False)
        meter.wait(self.has_applied_all, 0.5)
        digests = self.digests(meter)
        if len(set(digests)) != 1:
            raise JobFailed(f"the replicas differ: {digests}")
        sentence = f"the database had the same checksum on all {len(digests)} nodes"
        self.report.note(self.side, names.DIGESTS, f"equal on {len(digests)} nodes", sentence)

    def vacuum(self) -> None:
        self.settle()
        link = self.folder / "link.db"
        output_of(self.program, "link", *self.servers, DATABASE, link)
        self.measure_vacuum(link, self.program, "run", "--")
        ends = f"SELECT min(state_id) FROM states; {NEWEST_ROW}"
        rows = output_of(self.program, *self.servers, DATABASE, ends).split()
        if rows != ["100", str(self.newest_row)]:
            raise JobFailed(f"the oldest and the newest row are {rows}")


def prepare_source() -> int:
    """Generates the file unless it exists, and returns its size."""
    nodes = NODES if is_chosen(names.JOIN) else 1
    try:
        require_room(2 * nodes + (0.5 if SOURCE.exists() else 1.5))
    except JobSkipped as reason:
        raise SystemExit(f"large: {reason}") from None
    if not SOURCE.exists():
        begin = time.monotonic()
        generator = Path(__file__).with_name("recorder.py")
        output_of("setpriv", "--pdeathsig", "KILL", sys.executable, generator, SOURCE, SIZE_MB)
        print(f"generated {SOURCE} in {time.monotonic() - begin:.0f} s", flush=True)
    size = SOURCE.stat().st_size
    if not SIZE_MB <= size / 1e6 < SIZE_MB + 5:
        raise SystemExit(f"large: {SOURCE} has {size / 1e6:.0f} MB, but LARGE_MB is {SIZE_MB}")
    return size


def main() -> None:
    prefixes = {OURS: PREFIX}
    base_name = BASE
    if base := os.environ.get("BASE_PREFIX"):
        prefixes[BASE] = Path(base).absolute()
        base_name = output_of(prefixes[BASE] / "bin/dqlite", "--version").split()[1]
    report = Report(prepare_source())
    sides = [OURS, PLAIN, BASE] if base else [OURS, PLAIN]
    method = f"The database has {SIZE_MB:,} MB in {newest_row_of(SOURCE):,} rows with three indexes."
    try:
        for _ in range(int(os.environ.get("BENCH_ROUNDS") or 1)):
            for side in sides:
                turn = PlainTurn(report, side) if side == PLAIN else ClusterTurn(report, side, prefixes[side])
                with contextlib.closing(turn):
                    turn.play()
            sides.reverse()
    finally:
        report.finish(base_name, method)
    sys.exit(any(side != BASE and word == "failed" for (side, _), word in report.gaps.items()))


if __name__ == "__main__":
    main()
