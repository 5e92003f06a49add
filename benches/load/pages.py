# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures page clients in turns with a WAL file and with SQL clients: `sh benches/load/measure.sh pages`.

The clients are workloads of load.c, on three nodes of this machine. It takes about four minutes.

    BENCH_ROUNDS   3
    BENCH_SECONDS  2, the measured time of each side of a row
    BASE_PREFIX    an installation of an earlier release, with whose nodes SQL clients are compared
"""

import contextlib
import os
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from harness.served import served_cluster
from jobs import PATIENCE_S, SECONDS, Job, result_of, sql_client, sqlite
from measurement import (
    PREFIX,
    WORK,
    Table,
    Turns,
    fill_both,
    in_turns,
    is_chosen,
    rows_script,
)
from network import Loopback
from suspension import suspend

# As in workloads.c. The small database fits into SQLite's own cache. The large one has 22 MB, and needs that
# of the process.
ROWS = {"small": 5000, "large": 200_000}
HOLDERS = 8


def measure(job: Job, beside: Sequence[Job] = (), stops_one: bool = False) -> dict[str, float]:
    with contextlib.ExitStack() as stack:
        others = [
            stack.enter_context(each._replace(warm_up_ms=0).started(SECONDS + PATIENCE_S)) for each in beside
        ]
        load = stack.enter_context(job.started(SECONDS))
        if stops_one:
            time.sleep(SECONDS / 3)
            suspend(others[0])
        result = result_of(load)
        for other in others:
            other.send_signal(signal.SIGCONT)
            other.terminate()
            result_of(other)
    return result


def rate(job: Job, beside: Sequence[Job] = ()) -> Callable[[], float]:
    def per_second() -> float:
        result = measure(job, beside)
        return result["done"] / result["seconds"]

    return per_second


def compare(
    table: Table,
    title: str,
    goal: str,
    own: Callable[[], float],
    other: Callable[[], float],
    unit: str = "/s",
) -> None:
    if is_chosen(title):
        table.compare(title, in_turns(own, other, 3), unit, goal)


def read_rows(table: Table, pages: Job, file: Job, wire: Job) -> None:
    def reads(client: Job, *writers: Job) -> Callable[[], float]:
        return rate(client.doing("lookup-small"), writers)

    def cold_scans(client: Job) -> Callable[[], float]:
        return lambda: 1e6 / measure(client.doing("sum-large", "-n", 1)._replace(warm_up_ms=0))["max_us"]

    compare(table, "warm point reads / file", ">= 2", reads(pages), reads(file))
    own, other = (rate(client.doing("lookup-large")) for client in (pages, file))
    compare(table, "warm point reads of 22 MB / file", ">= 2", own, other)
    compare(table, "warm point reads / wire", ">= 10", reads(pages), reads(wire))
    own, other = (reads(client, client.doing("update-small", "-r", 100)) for client in (pages, file))
    compare(table, "point reads beside 100 writes a second / file", ">= 1", own, other)
    unleased = pages._replace(address=f"{pages.address}&lease=0")
    compare(table, "point reads without leases / wire", ">= 0.8", reads(unleased), reads(wire))
    own, other = (reads(client, client.doing("update-small")) for client in (pages, wire))
    compare(table, "point reads beside a writer that never pauses / wire", ">= 0.8", own, other)
    own, other = (rate(client.doing("sum-large")) for client in (pages, file))
    compare(table, "warm scan of 22 MB / file", ">= 0.9", own, other)
    compare(table, "cold scan of 22 MB / file", ">= 0.2", cold_scans(pages), cold_scans(file))


def write_rows(table: Table, pages: Job, wire: Job) -> None:
    one, four = (rate(pages.doing("update-small", clients=clients)) for clients in (1, 4))
    compare(table, "commits of one client / wire", ">= 0.8", one, rate(wire.doing("update-small")))
    compare(table, "commits of four clients / of one", ">= 0.6", four, one)
    paced = wire.doing("update-small", "-w", 20_000)
    # Holders of leases read seldom, so that a write beside them does not wait for a processor.
    holders = [pages.doing("lookup-small", "-w", 1000)] * HOLDERS

    def write_ms(beside: Sequence[Job]) -> Callable[[], float]:
        return lambda: measure(paced, beside)["p50_us"] / 1000

    title = "time of a write beside eight lease holders / alone"
    compare(table, title, "<= 1.3", write_ms(holders), write_ms([]), " ms")
    title = "longest write after a holder was stopped / median"
    if is_chosen(title):
        results = [measure(paced, holders, stops_one=True) for _ in range(3)]
        # A second wait for a lease would take longer than 50 ms.
        for name, column, goal in (title, "max_us", "<= 150"), (f"second {title}", "second_max_us", "<= 50"):
            turns = Turns(*([result[key] / 1000 for result in results] for key in (column, "p50_us")))
            table.compare(name, turns, " ms", goal, turns.differences(), "ms more")


def base_rows(table: Table, cluster: Any, prefix: Path) -> None:
    with served_cluster(WORK, prefix, Loopback()) as base:
        base.exec(rows_script(ROWS["small"]), "small")
        for work, clients in ("lookup", 1), ("update", 1), ("update", 16):
            own, other = (
                rate(sql_client(each).doing(f"{work}-small", clients=clients)) for each in (cluster, base)
            )
            compare(table, f"{work}s of {clients} SQL clients, no page client / base", ">= 0.98", own, other)


def follower_row(table: Table, cluster: Any) -> None:
    leader = cluster.leader()
    follower = next(member for member in cluster.members if member is not leader)
    own, other = (rate(Job([WORK / "load", "-l"], at.address, "lookup-small")) for at in (follower, leader))
    compare(table, "reads of a SQL client on a follower / on the leader", ">= 0.4", own, other)


def main() -> None:
    table = Table("pages", "work", "measured", "other", "result", "in the rounds", "goal")
    with served_cluster(WORK, PREFIX, Loopback()) as cluster:
        fill_both(cluster, "small", ROWS["small"])
        # These rows come before the nodes have seen a page client, and with the same data on both sides.
        if prefix := os.environ.get("BASE_PREFIX"):
            base_rows(table, cluster, Path(prefix))
        follower_row(table, cluster)
        fill_both(cluster, "large", ROWS["large"])
        pages = sqlite(f"file:{{}}?vfs=dqlite&servers={cluster.servers}")
        read_rows(table, pages, sqlite(f"{WORK}/{{}}.db"), sql_client(cluster))
        write_rows(table, pages, sql_client(cluster))
    table.save()


if __name__ == "__main__":
    main()
