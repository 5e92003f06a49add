"""How the Ansible role undoes a move. The folder ansible runs the role."""

import json
import os

import pytest

from harness import ROOT

SCRIPT = ROOT / "packaging/ansible/roles/dqlite/files/move-back.sh"
# Stands in for dqlite, and plays a job on another machine right after the file is back.
WRAPPER = """#!/bin/sh
"$REAL" "$@" || exit
case " $* " in *" --move-back "*) "$REAL" -s "$SERVERS" shop "$LATE_SQL" ;; esac
"""


@pytest.mark.parametrize("is_written", [False, True])
def test_the_database_is_deleted_unless_it_has_a_write_that_the_file_lacks(
    serve, dqlite, run, stage, work, is_written
):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 1 AS a", "shop")
    dqlite("link", "-s", cluster.servers, "shop", "app.db")
    (work / "dqlite").write_text(WRAPPER)
    (work / "dqlite").chmod(0o755)
    env = {"PATH": f"{work}:{os.environ['PATH']}", "REAL": stage.program, "SERVERS": cluster.servers}
    env["LATE_SQL"] = "INSERT INTO t VALUES (2)" if is_written else "SELECT 1"
    output = run("sh", SCRIPT, "shop", work / "app.db", "-s", cluster.servers, env=env)

    assert run("sqlite3", work / "app.db", "SELECT a FROM t") == "1\n"
    assert ("stays in the cluster" in output) == is_written
    if is_written:
        assert cluster.query("SELECT a FROM t", "shop") == [(1,), (2,)]
    else:
        assert json.loads(dqlite("database", "list", "-s", cluster.servers, "--json"))["databases"] == []
