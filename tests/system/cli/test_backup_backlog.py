"""A continuous backup that must pass over the entries of another database."""

import contextlib
import itertools
import json
import signal
import sqlite3
import subprocess
import time
from datetime import datetime

import pytest

from cluster import PATIENCE_S, wait_for
from logs import whole_lines
from suspension import suspend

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
    suspend(backup)
    for _ in range(BACKLOG_MB):
        cluster.exec("UPDATE t SET n = randomblob(1000000)", "other")
    before_commit = int(time.time())
    cluster.exec("UPDATE t SET n = 1", "app")
    after_commit = int(time.time()) + 3
    wait_for("a later time", lambda: time.time() > after_commit)
    backup.terminate()
    backup.send_signal(signal.SIGCONT)
    assert backup.wait(PATIENCE_S) == -signal.SIGTERM
    restored = json.loads(dqlite("restore", "--from-backup=backup", "--at=now", "--to-file=app.db", "--json"))
    assert before_commit <= datetime.fromisoformat(f"{restored['time']}Z").timestamp() <= after_commit
    with contextlib.closing(sqlite3.connect(work / "app.db")) as file:
        assert file.execute("SELECT n FROM t").fetchall() == [(1,)]


@pytest.mark.takes(15)
def test_a_deletion_ends_the_backup_although_terms_are_short(serve, run, stage, work):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (v)", "app")
    log = work / "backup.log"
    with open(log, "w") as file:
        command = ["backup", "-s", cluster.servers, "app", "--continuous", work / "backup"]
        run.start(stage.program, *command, stdout=file, stderr=file)
    wait_for("the copy", lambda: "copy of index" in whole_lines(log))
    first = cluster.leader()
    leaders = itertools.cycle(sorted(cluster.members, key=lambda member: member is first))

    def has_ended_after_term():
        """To end, the backup needs a second without changes from one leader. A term has that only once."""
        cluster.lead(next(leaders))
        for _ in range(15):
            cluster.exec("CREATE TABLE t (v); DROP TABLE t", "other")
            time.sleep(0.1)
        return "The database is deleted" in whole_lines(log)

    cluster.exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT", "app")
    # The first leader sends the deletion.
    time.sleep(0.3)
    wait_for(log.read_text, has_ended_after_term)
