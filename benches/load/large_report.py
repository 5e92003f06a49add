"""Collects the figures of large.py, prints each as it comes, and makes the tables."""

import statistics
import time
from collections import defaultdict
from typing import NamedTuple

from measurement import Table, verdict
from meter import Meter
from table import markdown_table, number

OURS = "this release"
BASE = "the earlier release"
PLAIN = "plain SQLite"

IMPORT = "import of a SQLite file"
SETTLING = "disk space after an import"
STOP = "clean stop of a node"
RESTART = "restart after a clean stop"
CRASH = "restart after `kill -9`"
BACKUP = "base backup"
RESTORE = "restore to a file"
CHECK = "`integrity_check` of the restored file"
JOIN = "adding a new node, until it is a voter"
VACUUM = "VACUUM through a link file"
DIGESTS = "comparison of the digests"

SECONDS = "seconds"
READ = "bytes read / database size"
WRITTEN = "bytes written / database size"
READ_OF_STORED = "bytes read / size of snapshots and log"
DISK = "bytes used / database size"
MEMORY = "MB of memory that the SQLite program uses"


class Row(NamedTuple):
    job: str
    figure: str
    # Goals for the figure itself, and for its ratio to the figure of the base release.
    goal: str = ""
    ratio_goal: str = ""


def rows_for(size: int) -> list[Row]:
    def costs(job: str, ratio_goal: str, bytes_goal: str = "") -> list[Row]:
        return [Row(job, SECONDS, "", ratio_goal), Row(job, READ, bytes_goal), Row(job, WRITTEN, bytes_goal)]

    return [
        Row(STOP, SECONDS),
        *costs(RESTART, "<= 0.1" if size >= 10e9 else "", "<= 0.02"),
        *costs(CRASH, "<= 1.0"),
        # Each stored byte is read once. The remainder allows for headers and for the first query.
        Row(CRASH, READ_OF_STORED, "<= 1.02"),
        *costs(JOIN, "<= 0.5"),
        *costs(IMPORT, "<= 0.6"),
        *costs(BACKUP, "<= 0.6"),
        *costs(RESTORE, "<= 0.6"),
        Row(CHECK, SECONDS),
        Row(SETTLING, DISK, "<= 1.8"),
        Row(VACUUM, SECONDS, "", "<= 1.1"),
        Row(VACUUM, MEMORY, "<= 256"),
    ]


def precise(value: float) -> str:
    return f"{value:.3f}" if value < 0.1 else number(value)


class Report:
    def __init__(self, size: int) -> None:
        self.size = size
        self.begin = time.monotonic()
        # The values of all rounds by side, job and figure.
        self.values: dict[tuple[str, str, str], list[float]] = defaultdict(list)
        # The word that stands in place of the figures, by side and job.
        self.gaps: dict[tuple[str, str], str] = {}
        self.notes: list[str] = []
        self.processes = [["job", "side", "process", "user, s", "system, s", "read, MB", "written, MB"]]

    def say(self, side: str, job: str, text: str) -> None:
        print(f"{time.monotonic() - self.begin:5.0f} s  {side}, {job}: {text}", flush=True)

    def note(self, side: str, job: str, text: str, sentence: str = "") -> None:
        """Prints a remark, and repeats it below the table, in the words of `sentence` if that is given."""
        self.say(side, job, text)
        remark = sentence or f"{job}: {text.rstrip('.')}"
        self.notes.append(f"With {side}, {remark}.")

    def add_gap(self, side: str, job: str, word: str, reason: object) -> None:
        self.gaps[side, job] = word
        self.note(side, job, f"{word}: {reason}")

    def add(self, side: str, job: str, figures: dict[str, float]) -> None:
        for figure, value in figures.items():
            self.values[side, job, figure].append(value)
        self.say(side, job, "; ".join(f"{precise(value)} {figure}" for figure, value in figures.items()))

    def add_costs(self, side: str, job: str, meter: Meter) -> None:
        total = meter.total()
        sizes = {READ: total.read, WRITTEN: total.written, "peak disk / data": meter.peak_disk}
        self.add(
            side, job, {SECONDS: meter.seconds} | {name: size / self.size for name, size in sizes.items()}
        )
        for name, usage in meter.usages.items():
            cells = [*map(number, [usage.user_s, usage.system_s, usage.read / 1e6, usage.written / 1e6])]
            self.processes.append([job, side, name, *cells])
            line = "{}: {} s user, {} s system, {} MB read, {} MB written".format(name, *cells)
            print(" " * 11 + line, flush=True)

    def cells(self, row: Row) -> list[str]:
        medians = {}
        cells = []
        for side in OURS, BASE, PLAIN:
            if values := self.values[side, row.job, row.figure]:
                medians[side] = statistics.median(values)
                cells.append(precise(medians[side]))
            else:
                cells.append(self.gaps.get((side, row.job), ""))
        goal = verdict(medians[OURS], row.goal) if OURS in medians else ""
        if OURS not in medians or not medians.get(BASE):
            return [*cells, "", goal]
        ratio = medians[OURS] / medians[BASE]
        if row.ratio_goal:
            goal = f"ratio {verdict(ratio, row.ratio_goal)}"
        return [*cells, precise(ratio), goal]

    def finish(self, base_name: str, method: str) -> None:
        print(f"\n{markdown_table(self.processes)}\n")
        table = Table("large", "job", OURS, base_name, PLAIN, f"ratio to {base_name}", "target")
        for row in rows_for(self.size):
            cells = self.cells(row)
            if any(cells):
                table.add(f"{row.job}: {row.figure}", *cells)
        remarks = [method, *dict.fromkeys(self.notes)]
        print("", *remarks, sep="\n", flush=True)
        # The manual describes only this release, and has no targets.
        page_rows = [[title, ours, plain] for title, ours, _, plain, _, _ in table.rows[1:]]
        own_remarks = [remark for remark in remarks if not remark.startswith(f"With {BASE},")]
        table.save([["job", "dqlite", PLAIN], *page_rows], " ".join(own_remarks))
