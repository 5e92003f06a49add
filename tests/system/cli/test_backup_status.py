"""`dqlite status` shows the backups and their age. Each call also checks that the exit status is 0."""

import json
import re
import time

import pytest

from cluster import wait_for


def status(dqlite, servers):
    return json.loads(dqlite("status", "-s", servers, "--json"))


def ages(found):
    return {each["database"]: each["age_ms"] for each in found["backups"]}


def streams(found):
    return [each["database"] for each in found["backup_streams"]]


def test_a_backup_is_shown_while_it_follows_and_ages_after_its_end(serve, dqlite, run, stage, work):
    servers = serve(1).servers
    for name in "shop", "wiki":
        dqlite("-s", servers, name, "CREATE TABLE t (v)")
    assert "Backups" not in dqlite("status", "-s", servers)
    backup = run.start(stage.program, "backup", "-s", servers, "shop", "--continuous=one", cwd=work)
    shown = r'follows "shop"\.\n  The backup of "shop" is \d+ s old\.\n  No backup has been reported for "wiki"'
    wait_for("the backup", lambda: re.search(shown, dqlite("status", "-s", servers)))
    backup.kill()
    wait_for("the end of the stream", lambda: not streams(status(dqlite, servers)))
    ended_at = time.monotonic()
    found = status(dqlite, servers)
    assert (found["result"], found["warnings"], found["without_backup"]) == ("sound", [], ["wiki"])
    assert int((time.monotonic() - ended_at) * 1000) <= ages(status(dqlite, servers))["shop"]


@pytest.mark.long
def test_the_newest_report_to_any_leader_counts(serve, dqlite):
    cluster = serve(3)
    for name in "shop", "wiki":
        dqlite("-s", cluster.servers, name, "CREATE TABLE t (v)")
        dqlite("backup", "-s", cluster.servers, name, "copy.db")
    cluster.lead(next(member for member in cluster.members if member is not cluster.leader()))
    begun = time.monotonic()
    dqlite("backup", "-s", cluster.servers, "shop", "copy.db")
    found = ages(status(dqlite, cluster.servers))
    assert found["shop"] <= (time.monotonic() - begun) * 1000
    assert "wiki" in found


@pytest.mark.long
@pytest.mark.parametrize("older", ["server", "backup"])
def test_backups_and_status_work_with_the_last_release(serve, dqlite, run, stage, work, last_release, older):
    programs = {"server": stage.program, "backup": stage.program, older: last_release().program}
    servers = serve(1, program=programs["server"]).servers
    dqlite("-s", servers, "shop", "CREATE TABLE t (v)")
    run.start(programs["backup"], "backup", "-s", servers, "--all", "--continuous=all", cwd=work)
    wait_for("the age", lambda: "shop" in ages(status(dqlite, servers)))
    wait_for("the streams", lambda: streams(status(dqlite, servers)) == [None])


def test_c_dqlite_shows_no_backups(members, dqlite):
    cluster = members("C")
    cluster.exec("CREATE TABLE t (v)")
    found = status(dqlite, cluster.leader().address)
    assert found["backups"] == found["backup_streams"] == found["without_backup"] == []
