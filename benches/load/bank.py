# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures the transaction of pgbench beside PostgreSQL: `sh benches/load/measure.sh bank`.

It has three updates, a select and an insert. Both systems have three servers, the same tables, prepared
statements, the same network and no TLS. Each of our clients is a process of load.c; those on a mount share it.
All ways take turns in each round, and after each turn the books must balance. A share compares a way with
PostgreSQL at its default isolation in the same round. Requests are those that our leader got from the clients.
Bytes are what the network devices count during a whole turn, with headers. They are not measured on loopback.

The drivers for Go and Python run all their clients in one process (go/bank/main.go, bank_client.py). They
send the four writes as one text, which cannot return rows, and then read the balance with a second request.

    BENCH_ROUNDS   3
    BENCH_SECONDS  1.7, the measured time of a turn, after a warm-up of 0.3 s
    BENCH_ONLY     matches titles such as "link, 16 clients, 0.5 ms". The base of their shares is measured too
"""

import contextlib
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import mounts
import postgres
from distance import DIRECTIONS, LAN_MS, Network, sent_bytes
from harness.served import served_cluster
from jobs import WARM_UP_MS, Job, result_of, sql_client, sqlite
from measurement import DQLITE, PREFIX, WORK, Table, is_chosen, verdict
from network import Loopback, run
from scenarios import settle
from table import number

ROUNDS = int(os.environ.get("BENCH_ROUNDS") or 3)
# With the warm-up this makes whole seconds, which pgbench needs.
SECONDS = float(os.environ.get("BENCH_SECONDS") or 1.7)
# Part of a turn in which requests are counted. It ends while the clients are still connected.
COUNTED_PART = 0.7
DATABASE = "bank"
# As in workloads.c.
ROWS = {"accounts": 100_000, "tellers": 100, "branches": 10}
CHOICES = f"""\\set account random(1, {ROWS["accounts"]})
\\set teller random(1, {ROWS["tellers"]})
\\set branch random(1, {ROWS["branches"]})
\\set amount random(-5000, 5000)"""
TRANSFER = """UPDATE accounts SET balance = balance + :amount WHERE id = :account;
SELECT balance FROM accounts WHERE id = :account;
UPDATE tellers SET balance = balance + :amount WHERE id = :teller;
UPDATE branches SET balance = balance + :amount WHERE id = :branch;
INSERT INTO history VALUES (:teller, :branch, :account, :amount, CURRENT_TIMESTAMP);"""
BOOKS = """SELECT count(*), coalesce(sum(amount), 0), (SELECT sum(balance) FROM accounts),
    (SELECT sum(balance) FROM tellers), (SELECT sum(balance) FROM branches) FROM history"""

BASE = "PostgreSQL, a request for each statement"
# The scripts of pgbench. A pipeline is one transaction, whose statements are sent without waiting.
SCRIPTS = {
    BASE: f"{CHOICES}\nBEGIN;\n{TRANSFER}\nCOMMIT;\n",
    "PostgreSQL, the same but serializable": f"{CHOICES}\nBEGIN ISOLATION LEVEL SERIALIZABLE;\n{TRANSFER}\nCOMMIT;\n",
    "PostgreSQL, one request": f"{CHOICES}\n\\startpipeline\n{TRANSFER}\n\\endpipeline\n",
}
STATEMENTS = "SQL client, a request for each statement"
BATCH = "SQL client, one request"
LINK = "link"
MOUNT = "mount"
GO = "go-dqlite, one text"
PYTHON = "dqlite-client for Python, one text"
# The commands of the drivers' load generators. measure.sh builds the one for Go, if there is a Go.
DRIVERS = {
    GO: [WORK / "load-go"],
    PYTHON: [Path("build/venv/bin/python"), Path("benches/load/bank_client.py")],
}
# Our ways, with the share that each should have in the setting JUDGED.
GOALS = {STATEMENTS: ">= 0.3", BATCH: ">= 3", LINK: ">= 0.6", MOUNT: ">= 0.45"}
WAYS = [STATEMENTS, BATCH, *DRIVERS, LINK, MOUNT, *SCRIPTS]
# Row titles for docs/reference/performance.md, where each row must be understandable by itself.
PAGE_TITLES = {
    STATEMENTS: "dqlite SQL client, a request for each statement",
    BATCH: "dqlite SQL client, one request for the whole transaction",
    GO: "Go driver, one request for all writes and one for the select",
    PYTHON: "Python driver, one request for all writes and one for the select",
    LINK: "SQLite program on a dqlite link file",
    MOUNT: "SQLite program on a dqlite mount",
    "PostgreSQL, the same but serializable": "PostgreSQL (serializable), a request for each statement",
    "PostgreSQL, one request": "PostgreSQL, one request for the whole transaction",
}


class Setting(NamedTuple):
    clients: int
    round_trip_ms: float

    def __str__(self) -> str:
        distance = f"{self.round_trip_ms:g} ms" if self.round_trip_ms else "loopback"
        return f"{self.clients} client{'s' * (self.clients > 1)}, {distance}"


JUDGED = Setting(16, LAN_MS)
SETTINGS = [Setting(16, 0), JUDGED, Setting(16, 2), Setting(1, LAN_MS)]


class Turn(NamedTuple):
    rate: float
    # For each transaction. PostgreSQL does not count them.
    requests: float | None = None
    # For each transaction, in the order of DIRECTIONS. Empty on loopback.
    sent_bytes: Sequence[float] = ()


# The turns of each way, one for each round.
Turns = dict[str, list[Turn]]


def schema() -> str:
    """Returns SQL for both systems. The filler gives rows about the size that they have in pgbench."""
    tables = (
        f"""CREATE TABLE {name} (id INTEGER PRIMARY KEY, balance INTEGER, filler TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO {name} SELECT i, 0, '{" " * 84 if name == "accounts" else ""}' FROM n;"""
        for name, rows in ROWS.items()
    )
    history = "teller INTEGER, branch INTEGER, account INTEGER, amount INTEGER, time TIMESTAMP"
    return f"BEGIN; {' '.join(tables)} CREATE TABLE history ({history}); COMMIT"


def check_books(way: str, books: list[int], acknowledged: int) -> None:
    transfers, *sums = books
    assert transfers == acknowledged, f"{way}: {transfers} transfers are stored, {acknowledged} acknowledged"
    assert len(set(sums)) == 1, f"{way}: history, accounts, tellers and branches have the sums {sums}"


class Banks:
    """The bank on both systems."""

    def __init__(self, cluster: Any, mount: Any, primary: postgres.Postgres) -> None:
        self.cluster = cluster
        self.mount = mount
        self.primary = primary
        self.our_transfers = 0
        self.postgres_transfers = 0
        cluster.exec(schema(), DATABASE)
        primary.query(schema())
        primary.query("VACUUM ANALYZE")
        primary.settle()
        settle(cluster)

    def turn(self, way: str, clients: int) -> Turn:
        if way not in SCRIPTS:
            self.cluster.lead(self.cluster.members[0])
        transfers_before = self.our_transfers + self.postgres_transfers
        bytes_before = sent_bytes(self.primary.network)
        turn = self.postgres_turn(way, clients) if way in SCRIPTS else self.our_turn(way, clients)
        transfers = max(self.our_transfers + self.postgres_transfers - transfers_before, 1)
        counts = zip(bytes_before, sent_bytes(self.primary.network), strict=True)
        return turn._replace(sent_bytes=[(after - before) / transfers for before, after in counts])

    def postgres_turn(self, way: str, clients: int) -> Turn:
        # pgbench does this too before a run on its own tables.
        self.primary.query("VACUUM branches, tellers")
        rate, commits = self.primary.pgbench(SCRIPTS[way], clients, WARM_UP_MS / 1000, SECONDS)
        self.postgres_transfers += commits
        check_books(way, [*map(int, self.primary.query(BOOKS).split("|"))], self.postgres_transfers)
        self.primary.settle()
        return Turn(rate)

    def job(self, way: str, clients: int) -> Job:
        if way in DRIVERS:
            return Job(DRIVERS[way], self.cluster.servers, "text-bank", clients)
        if way in (STATEMENTS, BATCH):
            return sql_client(self.cluster).doing(
                "batched-bank" if way == BATCH else "deferred-bank", clients=clients
            )
        uri = (
            f"file:{{}}?vfs=dqlite&servers={self.cluster.servers}" if way == LINK else f"{self.mount.db}/{{}}"
        )
        return sqlite(uri).doing("immediate-bank", clients=clients)

    def progress(self) -> tuple[dict[int, int], int]:
        """Returns the requests so far of each connection to the bank, and the transfers so far."""
        connections = f"SELECT id, requests FROM dqlite_connections WHERE database = '{DATABASE}'"
        requests = dict(self.cluster.query(connections, DATABASE))
        return requests, self.cluster.query("SELECT coalesce(max(rowid), 0) FROM history", DATABASE)[0][0]

    def requests_per_transfer(self) -> float | None:
        """Counts during a turn that has just begun. Returns None if the clients may have left meanwhile."""
        end = time.monotonic() + SECONDS
        requests_before, transfers_before = self.progress()
        time.sleep(SECONDS * COUNTED_PART)
        requests, transfers = self.progress()
        if time.monotonic() > end or transfers == transfers_before:
            return None
        count = sum(total - requests_before.get(connection, 0) for connection, total in requests.items())
        return count / (transfers - transfers_before)

    def our_turn(self, way: str, clients: int) -> Turn:
        with self.job(way, clients).started(SECONDS) as load:
            requests = self.requests_per_transfer()
            result = result_of(load)
        self.our_transfers += int(result["written"])
        check_books(way, list(self.cluster.query(BOOKS, DATABASE)[0]), self.our_transfers)
        settle(self.cluster)
        return Turn(result["done"] / result["seconds"], requests)


@contextlib.contextmanager
def banks_on(network: Any, has_mount: bool) -> Iterator[Banks]:
    # PostgreSQL comes first, because its ports are fixed.
    with (
        postgres.replicated_postgres(network) as primary,
        served_cluster(WORK, PREFIX, network) as cluster,
        contextlib.ExitStack() as stack,
    ):
        mount = mounts.Mount(DQLITE, Path(tempfile.mkdtemp(dir=WORK)), cluster.servers)
        if has_mount:
            stack.callback(mount.start().stop)
        yield Banks(cluster, mount, primary)


def possible_ways() -> list[str]:
    obstacles = {MOUNT: mounts.obstacle()}
    for way, command in DRIVERS.items():
        obstacles[way] = None if command[0].exists() else "the driver is missing (make deps)"
    for way, obstacle in obstacles.items():
        if obstacle:
            print(f"{way}: skipped: {obstacle}", file=sys.stderr)
    return [way for way in WAYS if not obstacles.get(way)]


def measure(banks: Banks, setting: Setting, ways: list[str], table: Table) -> Turns:
    turns: Turns = {way: [] for way in [*ways, BASE]}
    order = list(turns)
    for _ in range(ROUNDS):
        for way in order:
            turns[way].append(banks.turn(way, setting.clients))
        order.reverse()
    for way, own in turns.items():
        shares = sorted(turn.rate / base.rate for turn, base in zip(own, turns[BASE], strict=True))
        share = statistics.median(shares)
        counts = [turn.requests for turn in own if turn.requests is not None]
        directions = zip(*(turn.sent_bytes for turn in own), strict=True)
        sent = [number(statistics.median(each)) for each in directions]
        table.add(
            f"{way}, {setting}",
            median_rate(own),
            number(share),
            f"{number(shares[0])} to {number(shares[-1])}",
            number(statistics.median(counts)) if counts else "",
            *(sent or [""] * len(DIRECTIONS)),
            verdict(share, GOALS.get(way, "") if setting == JUDGED else ""),
        )
    return turns


def median_rate(turns: list[Turn]) -> str:
    return f"{number(statistics.median(turn.rate for turn in turns))}/s"


def main() -> None:
    if obstacle := postgres.obstacle():
        print(f"bank: skipped: {obstacle}")
        sys.exit(77)
    ways = possible_ways()
    chosen = {setting: [way for way in ways if is_chosen(f"{way}, {setting}")] for setting in SETTINGS}
    near = [setting for setting in SETTINGS if chosen[setting] and not setting.round_trip_ms]
    far = [setting for setting in SETTINGS if chosen[setting] and setting.round_trip_ms]
    if not near and not far:
        sys.exit('bank: BENCH_ONLY matches no title; one is "link, 16 clients, 0.5 ms"')
    costs = ["requests each", *(f"bytes {direction}" for direction in DIRECTIONS)]
    table = Table("bank", "transactions", "rate", "share", "in the rounds", *costs, "goal")
    results: dict[Setting, Turns] = {}
    round_trips = []
    run("ip", "link", "set", "lo", "up")
    for setting in near:
        with banks_on(Loopback(), MOUNT in ways) as banks:
            results[setting] = measure(banks, setting, chosen[setting], table)
    if far:
        network = Network()
        with contextlib.closing(network.switch), banks_on(network.switch, MOUNT in ways) as banks:
            for setting in far:
                network.set_round_trip(setting.round_trip_ms)
                round_trips.append(f"{setting}: {network.measured_round_trip_ms():.2f} ms")
                results[setting] = measure(banks, setting, chosen[setting], table)
        print(f"\nRound trips without load. {'; '.join(round_trips)}.")
    headings = [f"{setting} round trip" if setting.round_trip_ms else str(setting) for setting in results]
    page_rows = [["transactions per second with", *headings]]
    for way in ways:
        rates = [median_rate(turns[way]) if way in turns else "" for turns in results.values()]
        page_rows.append([PAGE_TITLES.get(way, way), *rates])
    method = (
        f"The version of PostgreSQL was {banks.primary.version}. "
        f"Each figure is the median of {ROUNDS} rounds of {SECONDS:g} s."
    )
    table.save(page_rows, method)


if __name__ == "__main__":
    main()
