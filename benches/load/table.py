"""The table of docs/performance.md: its rows, which the short form of `make bench` measures, and its text."""

import statistics
import textwrap
from typing import Any, NamedTuple

OURS, BASE, C, SQLITE = "ours", "base", "C", "sqlite"
# Name under which the time to read the long log is noted.
READING = "cat"
# Only the row "vanished" measures it.
ETCD = "etcd"
NODES = 3
DATA_MB, LOG_INSERTS = 200, 20_000
LIGHT_WRITES_PER_S = 40
LINE_WIDTH = 110


class Row(NamedTuple):
    """A workload of load.c with its clients, or without clients one of scenarios.py with its unit."""

    workload: str
    clients: int
    title: str
    unit: str = ""


OPEN_READ = "read@70%"
FAR_INSERT = "processes-insert~10"
ROWS = [
    *(Row("insert", clients, "insert one row") for clients in (1, 64)),
    *(Row("transaction", clients, "transaction of 10 inserts") for clients in (1, 64)),
    *(Row("client-transaction", clients, "the same with our C client") for clients in (1, 64)),
    *(Row("read", clients, "read one row by key") for clients in (1, 16, 64)),
    *(Row(OPEN_READ, clients, "the same at 70 % of C's highest rate") for clients in (16, 64)),
    Row("scan", 1, "read 1,000 rows"),
    Row("mix", 64, "90 % reads, 10 % inserts"),
    *(Row("kine", clients, "like k8s-dqlite") for clients in (16, 64)),
    Row("juju", 64, "like Juju, 400 databases"),
    Row("juju-4", 64, "the same on 4 databases"),
    Row("program-read", 1, "SQLite program: read one row by key"),
    Row("program-insert", 1, "SQLite program: insert one row"),
    Row("processes-writes-0", 4, "SQLite processes: reads, no inserts"),
    Row("processes-writes-0.1", 4, "SQLite processes: reads, 0.1 % inserts"),
    *(Row("processes-writes-1", clients, "SQLite processes: reads, 1 % inserts") for clients in (1, 4)),
    Row("mount-read", 1, "program on a mount: read one row by key"),
    Row("mount-insert", 1, "program on a mount: insert one row"),
    *(Row("insert~0.5", clients, "0.5 ms apart: insert one row") for clients in (1, 64)),
    Row("read~0.5", 1, "0.5 ms apart: read one row by key"),
    Row("processes-insert~0.5", 1, "0.5 ms apart: SQLite processes insert"),
    Row("processes-writes-0.1~0.5", 4, "0.5 ms apart: SQLite processes, 0.1 % inserts"),
    *(Row(FAR_INSERT, clients, "10 ms apart: SQLite processes insert") for clients in (1, 4, 16)),
    Row("memory", 0, f"memory for each byte of {DATA_MB} MB of data", " bytes"),
    Row("written", 0, f"written for an update like k8s-dqlite, at {LIGHT_WRITES_PER_S} a second", " kB"),
    Row("start", 0, f"start with {LOG_INSERTS:,} inserts in the log, one node", " ms"),
    Row("failover", 0, "no writes after the leader is killed", " ms"),
    Row("vanished", 0, "no writes after the leader vanishes", " ms"),
]


def round_trip_ms(workload: str) -> float:
    """Returns how far all machines of a workload are from each other."""
    return float(workload.partition("~")[2] or 0)


class Results:
    """Contents of the file that bench.py writes."""

    def __init__(self, saved: dict[str, Any]) -> None:
        self.saved = saved
        self.c_name = f"C {saved['machine']['c_version']}"

    def cells(self, workload: str, clients: int, library: str) -> list[dict[str, Any]]:
        cells = self.saved["cells"] if clients else self.saved["figures"]
        key = workload, clients, library, NODES
        return [
            cell
            for cell in cells
            if (cell["workload"], cell.get("clients", 0), cell["library"], cell.get("nodes", NODES)) == key
        ]

    def rounds(self, workload: str, clients: int, library: str, column: str) -> dict[int, float]:
        """Returns the value of each round that has not failed."""
        cells = self.cells(workload, clients, library)
        return {cell["round"]: cell[column] for cell in cells if "failed" not in cell}

    def median(self, workload: str, clients: int, library: str, column: str) -> float | None:
        values = self.rounds(workload, clients, library, column).values()
        return statistics.median(values) if values else None


def number(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.1f}" if value >= 10 else f"{value:.2f}"


def milliseconds(value_us: float) -> str:
    return f"{value_us / 1000:.3f}" if value_us < 10 else number(value_us / 1000)


def cell_text(results: Results, row: Row, library: str, column: str) -> str:
    value = results.median(row.workload, row.clients, library, column)
    if value is None:
        return "failed" if results.cells(row.workload, row.clients, library) else ""
    if column == "p99_us":
        return f"{milliseconds(value)} ms"
    return number(value) + (row.unit or "/s")


def filled(text: str) -> str:
    return textwrap.fill(text, LINE_WIDTH, break_on_hyphens=False)


def origin(results: Results) -> str:
    """Says what was measured, where and how."""
    saved, machine = results.saved, results.saved["machine"]
    return (
        f"Commit {saved['commit']}, {saved['date']}, on {machine['processors']} with {machine['memory_gb']} "
        f"GB of memory, {machine['file_system']}, Linux {machine['kernel']} and SQLite {machine['sqlite']}. "
        f"Medians of {saved['rounds']} rounds of {saved['seconds']:g} s."
    )


def markdown(results: Results) -> str:
    head = ["work", "clients", "this library", results.c_name, "plain SQLite"]
    head += ["p99, this library", "p99, C", "p99, SQLite"]
    lines = [f"| {' | '.join(head)} |", "|---|" + "---:|" * (len(head) - 1)]
    for row in ROWS:
        cells = [row.title, str(row.clients or "")]
        for column in ("rate", "p99_us") if row.clients else ("value", ""):
            cells += [cell_text(results, row, name, column) if column else "" for name in (OURS, C, SQLITE)]
        if etcd := cell_text(results, row, ETCD, "value"):
            cells[0] += f" (etcd {results.saved['machine']['etcd_version']}: {etcd})"
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join([*lines, "", filled(origin(results))])
