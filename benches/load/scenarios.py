"""Measurements of `make bench` that give one figure: memory, a start with a long log, and a failover.

Each function takes the name of a library and a directory. A wrong answer raises an AssertionError.
"""

import contextlib
import functools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from cluster import Cluster, Refused, Session, wait_for  # type: ignore[import-not-found, import-untyped, unused-ignore]
from light_load import light_load
from table import DATA_MB, LOG_INSERTS, OURS
from vanished import vanished

# Half of these bytes can be compressed. A row fills a page.
FILL_ROWS = 250
FILL = f"""WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {FILL_ROWS})
    INSERT INTO filler SELECT randomblob(2000), zeroblob(2000) FROM n"""
PAGE_BYTES = 4096
NO_SNAPSHOTS = {"threshold": 100_000_000, "trailing": 100_000_000}
# An open loop plans an exact number of inserts, however long they take.
LOG_SECONDS = 4
START_S_MAX = 300
IDLE_PERIOD_S, IDLE_TICKS_MAX, SETTLE_S_MAX = 0.1, 1, 3


def processor_ticks(cluster: Any) -> int:
    stats = (Path(f"/proc/{member.process.pid}/stat").read_text() for member in cluster.members)
    return sum(int(ticks) for stat in stats for ticks in stat.rsplit(") ", 1)[1].split()[11:13])


def settle(cluster: Any) -> None:
    """Waits until the nodes have ended their snapshots, which would slow down the next measurement."""
    end = time.monotonic() + SETTLE_S_MAX
    while cluster.members and time.monotonic() < end:
        before = processor_ticks(cluster)
        time.sleep(IDLE_PERIOD_S)
        if processor_ticks(cluster) - before <= IDLE_TICKS_MAX:
            return


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


@contextlib.contextmanager
def three_nodes(library: str, directory: str) -> Iterator[Any]:
    cluster = Cluster(directory, latency_ms=0)
    try:
        with cluster:
            yield cluster.form([library] * 3)
    finally:
        shutil.rmtree(cluster.directory)


def memory(library: str, directory: str) -> float:
    """Returns the leader's resident bytes for each byte of a database that was just filled."""
    with three_nodes(library, directory) as cluster:
        cluster.exec("CREATE TABLE IF NOT EXISTS filler (dense BLOB, sparse BLOB)")
        session = Session(cluster, timeout_s=START_S_MAX)
        transactions = DATA_MB * 1_000_000 // (FILL_ROWS * PAGE_BYTES)
        for _ in range(transactions):
            assert session.call(lambda client: client.exec(FILL)) == FILL_ROWS
        session.close()
        settle(cluster)
        resident = resident_bytes(cluster.leader().process.pid)
        assert cluster.query("SELECT count(*) FROM filler") == [(transactions * FILL_ROWS,)]
        return resident / (int(cluster.query("PRAGMA page_count")[0][0]) * PAGE_BYTES)


def failover(library: str, directory: str) -> float:
    """Returns the milliseconds from the kill of the leader to the next acknowledged write."""
    with three_nodes(library, directory) as cluster:
        cluster.exec("CREATE TABLE IF NOT EXISTS numbers (number INTEGER PRIMARY KEY)")
        cluster.exec("INSERT OR IGNORE INTO numbers VALUES (1)")
        cluster.converge()
        leader = cluster.leader()
        begin = time.monotonic()
        leader.kill()
        cluster.exec("INSERT OR IGNORE INTO numbers VALUES (2)")
        took_s = time.monotonic() - begin
        assert cluster.query("SELECT number FROM numbers") == [(1,), (2,)]
        return took_s * 1000


@functools.cache
def long_log(directory: str) -> tuple[Any, Path, int]:
    """Returns a stopped cluster of one node, a copy of its directory, and the number of its rows."""
    with Cluster(directory, latency_ms=0, **NO_SNAPSHOTS) as cluster:
        member = cluster.form([OURS]).members[0]
        load = [os.environ["LOAD"], "-r", str(LOG_INSERTS / LOG_SECONDS), "insert", "64", "0"]
        load += [str(LOG_SECONDS * 1000), cluster.database, member.address]
        output = subprocess.run(load, stdout=subprocess.PIPE, text=True, check=True).stdout
        member.stop()
    rows = json.loads(output.splitlines()[-1])["written"]
    assert rows == LOG_INSERTS, f"only {rows} inserts"
    return cluster, Path(member.directory).rename(f"{member.directory}.log-only"), rows


def start(library: str, directory: str) -> float:
    """Returns the milliseconds from the start of a node to its first answer. The files are in the cache."""
    cluster, original, rows = long_log(directory)
    member = cluster.members[0]
    shutil.copytree(original, member.directory)
    os.sync()
    session = Session(cluster, timeout_s=START_S_MAX)

    def answer() -> object:
        with contextlib.suppress(OSError, Refused):
            return session.call(lambda client: client.query("SELECT max(id) FROM rows"))
        return None

    try:
        with cluster:
            begin = time.monotonic()
            member.start(library)
            assert wait_for("the first answer", answer, START_S_MAX) == [(rows,)]
            return (time.monotonic() - begin) * 1000
    finally:
        session.close()
        shutil.rmtree(member.directory)


def reading(directory: str) -> float:
    """Returns the milliseconds that `cat` needs for the log of `start`, from the cache."""
    command = ["cat", *map(str, long_log(directory)[1].iterdir())]
    begin = time.monotonic()
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True)
    return (time.monotonic() - begin) * 1000


SCENARIOS: dict[str, Callable[[str, str], float]] = {
    "memory": memory,
    "written": light_load,
    "start": start,
    "failover": failover,
    "vanished": vanished,
}
