# mypy: disable-error-code="import-not-found, import-untyped"
"""Compares `dqlite undo` with a restore, on a large database: `sh benches/load/measure.sh undo`.

One node imports a file of recorder.py. A continuous backup then stores a day of history, in which a sensor
reports once a second. The mistake at noon deletes 20 rows. Afterwards, a second mistake deletes a tenth of all
rows, to show how time and memory grow with the mistake. A writer measures how long each undo makes it wait.

    LARGE_MB       1000, the size of the database in millions of bytes
    LARGE_FILE     where the generated file is kept, for later runs of the same size
    UNDO_COMMITS   86400, the number of commits in the history
"""

import json
import math
import os
import subprocess
import threading
import time
from typing import Any

from cluster import Client, wait_for
from harness.served import Server
from large import DATABASE, PATIENT, SIZE_MB, SOURCE, newest_row_of, prepare_source
from measurement import DQLITE, WORK, output_of
from meter import Meter
from network import Loopback

COMMITS = int(os.environ.get("UNDO_COMMITS") or 86_400)
BACKUP = WORK / "backup"
READING = """INSERT INTO states SELECT NULL, metadata_id, state, attributes, 1.8e9 + {0}, printf('%010X', 1.8e9 + {0})
    FROM states WHERE state_id = 1 + {0} % 1000"""


def connect(node: Any) -> Any:
    client = Client(node.address, 3600)
    client.open(DATABASE)
    return client


def commit(client: Any, sql: str) -> int:
    client.exec(sql)
    return int(client.query("SELECT commit_index FROM dqlite_status")[0][0])


def measure(title: str, node: Any, *arguments: object, restore_s: float = 0) -> float:
    """Prints one row, and returns the seconds that the command has taken."""
    waits = [0.0]
    has_ended = threading.Event()

    def write() -> None:
        with connect(node) as client:
            while not has_ended.wait(0.05):
                begin = time.monotonic()
                client.exec(READING.format(COMMITS + len(waits)))
                waits.append(time.monotonic() - begin)

    output_of("sync", "--file-system", WORK)
    writer = threading.Thread(target=write)
    writer.start()
    meter = Meter(WORK, math.inf)
    try:
        meter.run("command", DQLITE, *arguments)
    finally:
        has_ended.set()
        writer.join()
    ratio = meter.seconds / (restore_s or meter.seconds)
    memory_mb = meter.peak_memory["command"] / 1e6
    print(f"| {title} | {meter.seconds:.1f} | {ratio:.2f} | {memory_mb:.0f} | {max(waits):.2f} |", flush=True)
    return float(meter.seconds)


def main() -> None:
    prepare_source()
    rows = newest_row_of(SOURCE)
    node = Server(DQLITE, WORK / "node", Loopback().address(1), ["--disk-mode", "--busy-timeout=1h"])
    node.start()
    servers = ["-s", node.address, PATIENT]
    output_of(DQLITE, "restore", *servers, "--from-file", SOURCE, "--to-database", DATABASE)
    following = [DQLITE, "backup", *servers, DATABASE, "--continuous", BACKUP, "--store-every=1s"]
    backup = subprocess.Popen([*map(str, following)], stdout=subprocess.DEVNULL)
    try:
        wait_for("the base backup", lambda: list(BACKUP.glob("copy-*")), 3600)
        client = connect(node)
        lost = f"state_id BETWEEN {rows // 2} AND {rows // 2 + 19}"
        for second in range(COMMITS):
            client.exec(READING.format(second))
            if second == COMMITS // 2:
                client.exec(f"DELETE FROM states WHERE {lost}")

        def await_backup(index: int) -> None:
            def has_index() -> bool:
                (listed,) = json.loads(output_of(DQLITE, "backup", "list", BACKUP, "--json"))["databases"]
                return bool(listed["ranges"][0]["last"]["index"] >= index)

            wait_for("the backup", has_index, 3600)

        def check_count(condition: str, expected: int) -> None:
            if (found := client.query(f"SELECT count(*) FROM states WHERE {condition}")) != [(expected,)]:
                raise SystemExit(f"undo: {found} rows have come back, and not {expected}")

        await_backup(commit(client, READING.format(COMMITS)))
        print(f"{SIZE_MB:,} MB in {rows:,} rows, and {COMMITS:,} commits\n")
        print("| job | seconds | ratio to a restore | peak memory, MB | longest wait of a writer, s |")
        print("|---|--:|--:|--:|--:|")
        restore = ["restore", "--from-backup", BACKUP, "--at=now", "--to-file", WORK / "restored.db"]
        restore_s = measure("restore to a file", node, *restore)
        (WORK / "restored.db").unlink()
        undo = ["undo", *servers, DATABASE, "--from-backup", BACKUP]
        scan = f"SELECT count(*) FROM states NOT INDEXED WHERE +{lost}"
        title = "find 20 deleted rows with a query that scans the table (`--dry-run`)"
        measure(title, node, *undo, "--was-true", scan, "--dry-run", restore_s=restore_s)
        query = f"SELECT count(*) FROM states WHERE {lost}"
        measure(
            "find and undo the deletion of 20 rows",
            node,
            *undo,
            "--was-true",
            query,
            "--yes",
            restore_s=restore_s,
        )
        check_count(lost, 20)
        lost = f"state_id > 1000 AND state_id <= {1000 + rows // 10}"
        index = commit(client, f"DELETE FROM states WHERE {lost}")
        await_backup(index)
        title = f"undo the deletion of {rows // 10:,} rows (`--index`)"
        measure(title, node, *undo, "--index", index, "--yes", restore_s=restore_s)
        check_count(lost, rows // 10)
    finally:
        backup.kill()
        node.kill()


if __name__ == "__main__":
    main()
