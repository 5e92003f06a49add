"""A node has a large transaction in memory twice: as pages, and as its entry of the log."""

import json
import re
import sys
from pathlib import Path

import pytest

ROWS, ROW_BYTES = 800, 100_000
INSERT = (
    f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ROWS}) "
    f"INSERT INTO t SELECT zeroblob({ROW_BYTES}) FROM n"
)
PROGRAM = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).execute(sys.argv[2])"
# Buffers of a fixed size take a quarter of a copy.
COPIES_MAX = 2.7


def peak_bytes(member):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{member.process.pid}/status").read_text())[1]) << 10


@pytest.mark.parametrize("client", ["program", "SQL"])
def test_a_large_transaction_is_in_the_memory_of_each_node_twice(serve, run, stage, work, client):
    from cluster import wait_for

    def all_have_the_log():
        command = [stage.program, "status", "-s", cluster.servers, "--table", "status", "--json"]
        rows = [row for server in json.loads(run(*command)) for row in server.get("rows") or []]
        indexes = {row[column] for row in rows for column in ("last_index", "stored_index", "applied_index")}
        return len(rows) == 3 and len(indexes) == 1 and indexes.pop()

    # With this latency there is no election, after which the entry would be sent again.
    cluster = serve(3, "--network-latency", "2s")
    cluster.exec("CREATE TABLE IF NOT EXISTS t (a)", "app")
    # After a quarter of its timeout, the program would send the commit again.
    run(stage.program, "link", "-s", cluster.servers, "--timeout=240", "app", work / "link.db")
    index = wait_for("all nodes to have the log", all_have_the_log)
    before = [peak_bytes(member) for member in cluster.members]
    if client == "program":
        run(stage.program, "run", "--", sys.executable, "-c", PROGRAM, work / "link.db", INSERT)
    else:
        run(stage.program, "-s", cluster.servers, "app", INSERT)
    wait_for("all nodes to have the transaction", lambda: all_have_the_log() > index)
    copies = [(peak_bytes(member) - old) / (ROWS * ROW_BYTES) for member, old in zip(cluster.members, before)]
    print("copies on the nodes:", copies)
    assert all(1 < count < COPIES_MAX for count in copies), copies
    assert cluster.query("SELECT count(*) FROM t", "app") == [(ROWS,)]
