# mypy: disable-error-code="import-not-found, import-untyped"
"""Measures the peak memory of three nodes while they commit one large transaction.

    sh benches/load/measure.sh memory

The transaction is that of a program under `dqlite run`, and then, on new nodes, that of a SQL client. A peak is
the most that a process has had in memory (VmHWM) when all nodes have applied the transaction and written a
snapshot of it.

    MEMORY_MB     500, the size of the transaction in millions of bytes
    BASE_PREFIX   an installation of an earlier release, which is measured too
"""

import os
import shutil
import sys
import time
from pathlib import Path
from typing import NamedTuple

from cluster import wait_for
from harness.served import served_cluster
from measurement import PREFIX, WORK, output_of, peak_mb
from network import Loopback

SIZE_MB = int(os.environ.get("MEMORY_MB") or 500)
# Largest peak of a node, as a multiple of the transaction.
TARGET = 2.6
# Number of entries before which a node takes no snapshot.
SNAPSHOT_ENTRIES = 1024
ROW_BYTES = 100_000
ROWS = SIZE_MB * 1_000_000 // ROW_BYTES
INSERT = (
    f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) "
    f"INSERT INTO t SELECT randomblob({ROW_BYTES}) FROM n"
)
PROGRAM = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).execute(sys.argv[2])"


class Peaks(NamedTuple):
    """Peak memory of the leader and of the larger follower, and the time of the transaction."""

    leader_mb: float
    follower_mb: float
    seconds: float


def measure(prefix: Path, client: str) -> Peaks:
    """Commits the transaction on new nodes. `client` is "program" or "SQL"."""

    def dqlite(*arguments: str) -> str:
        return output_of(prefix / "bin/dqlite", *arguments)

    with served_cluster(WORK, prefix, Loopback()) as cluster:
        servers = cluster.servers
        leader = cluster.leader()
        link = f"{cluster.directory}/link.db"
        dqlite("-s", servers, "large", "CREATE TABLE t (a)")
        dqlite("link", "-s", servers, "large", link)
        begin = time.monotonic()
        if client == "program":
            dqlite("run", "--", sys.executable, "-c", PROGRAM, link, INSERT)
        else:
            dqlite("-s", servers, "large", INSERT)
        seconds = time.monotonic() - begin
        if dqlite("-s", servers, "large", "SELECT count(*) FROM t") != str(ROWS):
            raise SystemExit("rows of the transaction are missing")
        dqlite("-s", servers, "small", "CREATE TABLE t (a);" + "INSERT INTO t VALUES (1);" * SNAPSHOT_ENTRIES)
        folders = [member.directory for member in cluster.members]
        wait_for("snapshots", lambda: all(any(folder.glob("snapshot-*.meta")) for folder in folders))
        peaks = {member: peak_mb(member.process.pid) for member in cluster.members}
    shutil.rmtree(cluster.directory)
    return Peaks(peaks.pop(leader), max(peaks.values()), seconds)


def main() -> None:
    prefixes = {"ours": PREFIX}
    if base := os.environ.get("BASE_PREFIX"):
        prefixes["base"] = Path(base)
    print(f"{f'one transaction of {SIZE_MB} MB':30}{'leader':>10}{'follower':>10}{'time':>9}{'ratio':>7}  target")
    for client in "program", "SQL":
        for name, prefix in prefixes.items():
            peaks = measure(prefix, client)
            ratio = max(peaks.leader_mb, peaks.follower_mb) / SIZE_MB
            verdict = f"<= {TARGET}  {'met' if ratio <= TARGET else 'NOT MET'}" if name == "ours" else ""
            figures = f"{peaks.leader_mb:7.0f} MB{peaks.follower_mb:7.0f} MB{peaks.seconds:7.1f} s{ratio:7.2f}"
            print(f"{f'{client}, {name}':30}{figures}  {verdict}", flush=True)


if __name__ == "__main__":
    main()
