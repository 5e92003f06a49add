"""A continuous backup whose next change lies far ahead in the log, after the entries of another database."""

import contextlib
import signal
import sqlite3
import subprocess
import time

import pytest

from cluster import PATIENCE_S, wait_for

LONG_LOG = ["--snapshot-threshold", 100000, "--snapshot-trailing", 100000]
# A node passes over at most 200 MB in the second for which a backup lets it wait.
BACKLOG_MB = 600


@pytest.mark.long
@pytest.mark.takes(30)
def test_a_stop_stores_that_change_with_its_own_time(serve, dqlite, stage, work):
    cluster = serve(1, *LONG_LOG)
    for database in "app", "other":
        cluster.exec("CREATE TABLE IF NOT EXISTS t AS SELECT 0 AS n", database)
    backup = subprocess.Popen(
        [stage.program, "backup", "-s", cluster.servers, "app", "--continuous", work / "backup"]
    )
    wait_for("the copy", lambda: list(work.glob("backup/copy-*")))
    backup.send_signal(signal.SIGSTOP)
    for _ in range(BACKLOG_MB):
        cluster.exec("UPDATE t SET n = randomblob(1000000)", "other")
    cluster.exec("UPDATE t SET n = 1", "app")
    after_commit = int(time.time()) + 3
    wait_for("a later time", lambda: time.time() > after_commit)
    backup.terminate()
    backup.send_signal(signal.SIGCONT)
    assert backup.wait(PATIENCE_S) == -signal.SIGTERM
    for moment in "now", time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(after_commit)):
        dqlite("restore", "--from-backup", "backup", "--at", moment, "--to-file", "app.db", "--yes")
        with contextlib.closing(sqlite3.connect(work / "app.db")) as file:
            assert file.execute("SELECT n FROM t").fetchall() == [(1,)], moment
