"""Orderly restarts of the servers, of which SQLite programs must notice nothing but pauses."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = Path(__file__).with_name("restarts.py")
WRITERS = 4
ACCOUNTS = 60
SCHEMA = f"""
    CREATE TABLE IF NOT EXISTS journal (writer, number);
    CREATE TABLE IF NOT EXISTS accounts (id INTEGER PRIMARY KEY, balance, filling);
    WITH RECURSIVE ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < {ACCOUNTS})
    INSERT OR IGNORE INTO accounts SELECT id, 0, zeroblob(1000) FROM ids"""
BOOKED = "SELECT count(*), count(DISTINCT number) FROM journal GROUP BY writer ORDER BY writer"


@pytest.mark.smoke
@pytest.mark.takes(10)
def test_rolling_restarts_give_writers_no_error(serve, stage, run, setting):
    from cluster import PATIENCE_S, wait_for

    cluster = serve(3)
    cluster.wait_for_voters(3)
    cluster.exec(SCHEMA, "bank")
    command = [stage.program, "run", "--", sys.executable, "-B", PROGRAM, "bank", ACCOUNTS]
    options = {"env": {"SERVERS": cluster.servers}, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    writers = [run.start(*command, number, **options) for number in range(WRITERS)]

    def wait_for_commits_of_all():
        before = cluster.query(BOOKED, "bank")

        def all_have_committed():
            assert all(writer.poll() is None for writer in writers), f"a writer has failed, see {run.log}"
            now = cluster.query(BOOKED, "bank")
            return len(now) == WRITERS and all(new > old for new, old in zip(now, before, strict=False))

        wait_for("a commit of each writer", all_have_committed)

    for _ in range(int(setting("RESTARTS", 3, long=30))):
        # The leader changes with each restart.
        wait_for_commits_of_all()
        leader = cluster.leader()
        leader.stop()
        leader.start()
        cluster.wait_for_voters(3)
    wait_for_commits_of_all()

    outputs = [writer.communicate(timeout=PATIENCE_S)[0] for writer in writers]
    assert [writer.returncode for writer in writers] == [0] * WRITERS, f"see {run.log}"
    assert cluster.query(BOOKED, "bank") == [(int(output), int(output)) for output in outputs]
    assert cluster.query("SELECT sum(balance) FROM accounts", "bank") == [(0,)]
    assert cluster.query("PRAGMA integrity_check", "bank") == [("ok",)]
