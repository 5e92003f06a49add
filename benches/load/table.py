"""The rows of `make bench`, and the text of those that docs/reference/performance.md has."""

import statistics
import textwrap
from collections.abc import Sequence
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
    title: str = ""
    unit: str = ""


OPEN_READ = "read@70%"
FAR_INSERT = "processes-insert~10"
# The rows of docs/reference/performance.md. Together with the tables of measure.sh they must fit into 18 minutes.
PAGE_ROWS = [
    *(Row("insert", clients, "insert one row") for clients in (1, 64)),
    *(Row("insert~0.5", clients, "insert one row, with a network round trip of 0.5 ms") for clients in (1, 64)),
    Row("transaction", 64, "transaction of 10 inserts"),
    *(Row("read", clients, "read one row by key") for clients in (1, 64)),
    Row("scan", 1, "read 1,000 rows"),
    Row("mix", 64, "90 % reads, 10 % inserts"),
    Row("kine", 64, "key-value reads and updates that imitate a Kubernetes datastore (k8s-dqlite)"),
    Row("program-insert", 1, "through a link file: insert one row"),
    Row("processes-writes-0", 4, "through a link file: only reads"),
    Row("processes-writes-1", 4, "through a link file: 99 % reads, 1 % inserts"),
    Row("mount-insert", 1, "through a mount: insert one row"),
    Row("mount-read", 1, "through a mount: read one row by key"),
    Row("failover", 0, "time without writes after the leader's process is killed", " ms"),
    Row("vanished", 0, "time without writes after the leader vanishes (stops responding)", " ms"),
    Row("start", 0, f"startup time of one node with {LOG_INSERTS:,} inserts in its log", " ms"),
    Row("memory", 0, f"leader's memory per byte of data, with {DATA_MB} MB of data", " bytes"),
]
# BENCH_ONLY chooses among these, and BASE_PREFIX measures them all. An open loop follows its closed ones.
ROWS = [
    *PAGE_ROWS,
    Row("transaction", 1),
    *(Row("client-transaction", clients) for clients in (1, 64)),
    Row("read", 16),
    *(Row(OPEN_READ, clients) for clients in (16, 64)),
    Row("read-text", 1),
    Row("kine", 16),
    Row("juju", 64),
    Row("juju-4", 64),
    Row("program-read", 1),
    Row("processes-writes-0.1", 4),
    Row("processes-writes-1", 1),
    Row("read~0.5", 1),
    Row("processes-insert~0.5", 1),
    Row("processes-writes-0.1~0.5", 4),
    *(Row(FAR_INSERT, clients) for clients in (1, 4, 16)),
    Row("written", 0),
]


def round_trip_ms(workload: str) -> float:
    """Returns how far all machines of a workload are from each other."""
    return float(workload.partition("~")[2] or 0)


class Results:
    """Contents of the file that bench.py writes."""

    def __init__(self, saved: dict[str, Any]) -> None:
        self.saved = saved
        self.c_name = f"C dqlite {saved['machine']['c_version']}"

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
        f"These tables were measured on {saved['date']} with {saved['release']}. The machine had "
        f"{machine['processors']} processors, {machine['memory_gb']} GB of memory, the file system "
        f"{machine['file_system']}, Linux {machine['kernel']} and SQLite {machine['sqlite']}. "
        f"Each figure is the median of {saved['rounds']} rounds of {saved['seconds']:g} s."
    )


def markdown_table(rows: Sequence[Sequence[str]]) -> str:
    """Returns a table whose first row is its head, with figures in all columns but the first."""
    head, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([head, "|---|" + "---:|" * (len(rows[0]) - 1), *body])


def markdown(results: Results) -> str:
    etcd_name = f"etcd {results.saved['machine']['etcd_version']}".strip()
    libraries = ["this library", results.c_name]
    rates = [["workload", "clients", *libraries, "plain SQLite", "p99 latency of this library"]]
    costs = [["measurement (lower is better)", *libraries, etcd_name]]
    for row in PAGE_ROWS:
        if row.clients:
            cells = [cell_text(results, row, library, "rate") for library in (OURS, C, SQLITE)]
            title = row.title
            rates.append([title, str(row.clients), *cells, cell_text(results, row, OURS, "p99_us")])
        else:
            cells = [cell_text(results, row, library, "value") for library in (OURS, C, ETCD)]
            costs.append([row.title, *cells])
    return "\n\n".join([markdown_table(rates), markdown_table(costs), filled(origin(results))])
