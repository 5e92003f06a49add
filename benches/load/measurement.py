"""Settings, turns and output that the tables of measure.sh share."""

import datetime
import math
import os
import re
import statistics
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import publish
from habits_program import VALUE_BYTES
from table import filled, markdown_table, number

PREFIX = Path(os.environ["BENCH_PREFIX"])
WORK = Path(os.environ["WORK"])
DQLITE = str(PREFIX / "bin/dqlite")
# Command that runs a program whose SQLite opens links.
RUN = [DQLITE, "run", "--"]


def output_of(*command: object) -> str:
    return subprocess.check_output([*map(str, command)], text=True).strip()


def link(cluster: Any, database: str, path: Path, servers: str = "") -> Path:
    output_of(DQLITE, "link", "-s", servers or cluster.servers, *cluster.tls_options, database, path)
    return path


def rows_script(rows: int) -> str:
    return f"""BEGIN; CREATE TABLE counter AS SELECT 0 AS n;
        CREATE TABLE rows (id INTEGER PRIMARY KEY, value TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO rows SELECT i, printf('%{VALUE_BYTES}d', i) FROM n; COMMIT"""


def fill_both(cluster: Any, database: str, rows: int) -> Path:
    """Makes a database in the cluster and as a WAL file, unless they exist. Returns the file."""
    file = WORK / f"{database}.db"
    if not file.exists():
        cluster.exec(rows_script(rows), database)
        output_of("sqlite3", file, f"PRAGMA journal_mode = WAL; {rows_script(rows)}")
    return file


def process_field(pid: int, file: str, name: str) -> int:
    """Returns a number from /proc/PID/status or /proc/PID/io."""
    return int(Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{name}:")[2].split()[0])


def peak_mb(pid: int) -> float:
    return process_field(pid, "status", "VmHWM") * 1024 / 1e6


def is_chosen(title: str) -> bool:
    return bool(re.search(os.environ.get("BENCH_ONLY", ""), title))


def verdict(value: float, goal: str) -> str:
    """Judges a value by a goal such as "<= 1.5", which may be empty."""
    if not goal:
        return ""
    relation, bound = goal.split()
    is_met = value >= float(bound) if relation == ">=" else value <= float(bound)
    return f"{goal}, {'met' if is_met else 'NOT MET'}"


class Turns(NamedTuple):
    """Values of two sides. Those of one turn are compared, because the speed of a machine changes."""

    own: list[float]
    other: list[float]

    def ratios(self) -> list[float]:
        return [own / other for own, other in zip(self.own, self.other, strict=True)]

    def differences(self) -> list[float]:
        return [own - other for own, other in zip(self.own, self.other, strict=True)]


def in_turns(
    own: Callable[[], float], other: Callable[[], float], count: int, enough_s: float = math.inf
) -> Turns:
    """Measures both sides `count` times, or BENCH_ROUNDS times. They alternate in going first.

    After three turns, none begins later than `enough_s` after the first.
    """
    end = time.monotonic() + enough_s
    turns = Turns([], [])
    sides = [(own, turns.own), (other, turns.other)]
    for _ in range(int(os.environ.get("BENCH_ROUNDS") or count)):
        for measure, values in sides:
            values.append(measure())
        sides.reverse()
        if len(turns.own) >= 3 and time.monotonic() > end:
            break
    return turns


class Table:
    """A table in Markdown whose rows are printed as they come."""

    def __init__(self, name: str, *head: str) -> None:
        self.name = name
        self.rows: list[Sequence[str]] = [head]
        print(markdown_table(self.rows), flush=True)

    def add(self, *cells: str) -> None:
        self.rows.append(cells)
        print(markdown_table(self.rows).splitlines()[-1], flush=True)

    def compare(
        self, title: str, turns: Turns, unit: str, goal: str, results: Sequence[float] = (), kind: str = "x"
    ) -> None:
        """Adds the medians of both sides, and median and quartiles of the results: by default the ratios."""
        results = sorted(results or turns.ratios())
        median = statistics.median(results)
        quarter = len(results) // 4
        spread = f"{number(results[quarter])} to {number(results[-1 - quarter])}"
        sides = [number(statistics.median(side)) + unit for side in turns]
        self.add(title, *sides, f"{number(median)} {kind}", spread, verdict(median, goal))

    def save(self, page_rows: Sequence[Sequence[str]] = (), method: str = "") -> None:
        """Keeps the table in a file, and in another its form for the manual, if it has one.

        Chosen rows do not replace a whole table, and are not published.
        """
        is_whole = not os.environ.get("BENCH_ONLY")
        version = output_of(DQLITE, "--version").splitlines()[0]
        today = datetime.datetime.now(datetime.UTC).date()
        origin = (
            f"This table was measured with `make bench ONLY={self.name}` on {today}, on a machine with "
            f"{os.cpu_count()} processors. The measured program reported its version as {version}."
        )

        def write(suffix: str, rows: Sequence[Sequence[str]]) -> Path:
            path = publish.ROOT / f"build/bench/{self.name}{suffix}"
            path.write_text(f"{markdown_table(rows)}\n\n{filled(f'{origin} {method}')}\n")
            return path

        write(".md" if is_whole else ".chosen.md", self.rows)
        if is_whole and page_rows:
            page = write(".page.md", page_rows)
            if os.environ.get("UPDATE_DOCS") == "1":
                publish.update_table(page)
