"""A SQLite program that keeps other writers out is named by `dqlite status`, and its transaction can be ended."""

import json
import subprocess
from pathlib import Path

import pytest


@pytest.mark.parametrize("way", ["extension", "mount"])
def test_an_ended_transaction_fails_although_nobody_else_has_written(way, request, serve, stage, run, work):
    from cluster import Refused, wait_for
    from pools import Pool

    cluster = serve(1)
    cluster.exec("CREATE TABLE t (a)", "app")
    if way == "mount":
        host = request.getfixturevalue("mount_host")
        path = host.mount(cluster.servers).db / "app"
        bystander, blocker = host.pool(1), host.pool(1)
    else:
        path = work / "app.db"
        run(stage.program, "link", "-s", cluster.servers, "app", path)
        bystander, blocker = (Pool(1, [stage.program, "run", "--"]) for _ in range(2))
    # A mount passes its connections from one program to the next.
    other = bystander.connections[0].open(path)
    other.exec("INSERT INTO t VALUES ('before')")
    holder = blocker.connections[0].open(path)
    holder.exec("BEGIN")
    holder.exec("INSERT INTO t VALUES ('first half')")
    with pytest.raises(Refused, match="locked"):
        other.exec("INSERT INTO t VALUES ('refused')")

    status = [stage.program, "status", "-s", cluster.servers, "--json"]

    def blockers():
        return json.loads(subprocess.run(status, capture_output=True, check=False).stdout)["blockers"]

    wait_for("a blocker", lambda: cluster.query("SELECT pid FROM dqlite_blockers", "app"))
    [found] = blockers()
    process = Path(f"/proc/{blocker.process.pid}")
    program = (process / "comm").read_text().strip() if way == "mount" else (process / "exe").resolve().name
    assert (found["database"], found["program"], found["pid"]) == ("app", program, blocker.process.pid)
    assert "Rolled back" in run(stage.program, "end-transaction", "-s", cluster.servers, found["id"])
    assert blockers() == []

    holder.exec("INSERT INTO t VALUES ('second half')")
    with pytest.raises(Refused, match="disk I/O error"):
        holder.exec("COMMIT")
    other.exec("INSERT INTO t VALUES ('other')")
    holder.exec("INSERT INTO t VALUES ('after')")
    assert holder.query("SELECT a FROM t") == [("before",), ("other",), ("after",)]
