"""`dqlite status` shows the backups and their age, and the cluster remembers each continuous backup."""

import json
import re
import socket
import time

import pytest

from cluster import wait_for
from harness.accidents import Machine
from harness.backups import DUMP, with_certificates


def status(dqlite, servers):
    return json.loads(dqlite("status", "-s", servers, "--json"))


def ages(found):
    return {each["database"]: each["age_ms"] for each in found["backups"]}


def locations(found):
    return sorted({each["location"].rpartition("/")[2] for each in found["continuous_backups"]})


def streams(found):
    return [each["database"] for each in found["backup_streams"]]


def test_a_backup_is_shown_while_it_follows_and_ages_after_its_end(serve, dqlite, run, stage, work):
    servers = serve(1).servers
    for name in "shop", "wiki":
        dqlite("-s", servers, name, "CREATE TABLE t (v)")
    assert "Backups" not in dqlite("status", "-s", servers)
    backup = run.start(stage.program, "backup", "-s", servers, "shop", "--continuous=one", cwd=work)
    shown = r'follows "shop"\.\n  The backup of "shop" in ".*:/.*/one" is \d+ s old\.\n  No backup .* for "wiki"'
    wait_for("the backup", lambda: re.search(shown, dqlite("status", "-s", servers)))
    backup.kill()
    wait_for("the end of the stream", lambda: not streams(status(dqlite, servers)))
    ended_at = time.monotonic()
    found = status(dqlite, servers)
    assert (found["result"], found["warnings"], found["without_backup"]) == ("sound", [], ["wiki"])
    assert int((time.monotonic() - ended_at) * 1000) <= ages(status(dqlite, servers))["shop"]


@pytest.mark.smoke
def test_a_dead_backup_is_late_until_it_is_retired_whatever_else_copies_the_database(
    launch, dqlite, run, work, monkeypatch
):
    backup = with_certificates(dqlite, work, monkeypatch)
    machine = Machine(run, work, "all")
    for name, value in machine.env.items():
        monkeypatch.setenv(name, value)
    node = launch()
    node.enter += machine.enter
    servers = "-s", node.address
    check = "status", *servers, "--max-backup-age=30m", "--wait=0"
    dqlite(*servers, "shop", "CREATE TABLE t (v)")
    for place in "dead", "alive":
        backup("backup", *servers, "--all", place)
    dqlite(*check)

    # Only the saved reports survive the restart, and the second one of "alive" must be saved too.
    for hours in 1, 2:
        node.kill()
        machine.set_clock(hours * 3600)
        node.launch()
        backup("backup", *servers, "--all", work / "alive")
    node.kill()
    node.launch()
    backup("backup", *servers, "shop", "copy.db")
    dead = f"{socket.gethostname()}:{(work / 'dead').resolve()}"
    (finding,) = json.loads(dqlite(*check, "--json", "--prometheus=checks", code=1))["findings"]
    assert finding["code"] == "backup_late" and finding["text"].endswith(f"--retire={dead}")
    assert 'dqlite_check_backup_recent{database="shop"} 0' in (work / "checks").read_text()
    assert int(dqlite(*servers, "shop", "SELECT backup_age_ms FROM dqlite_databases WHERE name = 'shop'")) > 7_000_000
    assert f"--retire={dead}" in dqlite("status", *servers, "--wait=5", "--require-members", node.address)
    listed = json.loads(dqlite("database", "list", *servers, "--json"))["databases"]
    assert [each["name"] for each in listed] == ["shop"]

    assert "needs the right admin" in dqlite("backup", *servers, *DUMP, "--retire", dead, code=1)
    assert dead in dqlite("backup", *servers, "--retire=dead", code=1)
    dqlite(*check, code=1)
    dqlite("backup", *servers, "--retire", dead)
    dqlite(*check)
    node.kill()
    node.launch()
    assert locations(json.loads(dqlite("status", *servers, "--json", "--wait=60"))) == ["alive"]
    dqlite("backup", "verify", "dead")


def test_a_retirement_names_the_node_that_it_could_not_reach(serve, dqlite):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (v)")
    dqlite("backup", "-s", cluster.servers, "--all", "all")
    (backup,) = status(dqlite, cluster.servers)["continuous_backups"]
    follower = next(member for member in cluster.members if member is not cluster.leader())
    follower.kill()
    output = dqlite("backup", "-s", cluster.servers, "--retire", backup["location"])
    assert f"{follower.address} was not asked" in output


def test_a_backup_that_is_not_monitored_is_logged(serve, dqlite):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t (v)")
    for number in range(33):
        dqlite("backup", "-s", cluster.servers, "--all", f"all{number}")
    wait_for("the warning", lambda: "a backup is not monitored" in cluster.leader().log.read_text())
    assert len(locations(status(dqlite, cluster.servers))) == 32


def test_reports_are_not_saved_again_at_once(serve, dqlite):
    cluster = serve(1)
    for number in range(5):
        cluster.exec("CREATE TABLE t (v)", f"db '{number}")
    index = "SELECT commit_index FROM dqlite_status"
    ((before,),) = cluster.query(index)
    dqlite("backup", "-s", cluster.servers, "--all", "all")
    ((saved,),) = cluster.query(index)
    dqlite("backup", "-s", cluster.servers, "--all", "all")
    assert saved > before and cluster.query(index) == [(saved,)]
    assert len(status(dqlite, cluster.servers)["continuous_backups"]) == 5


@pytest.mark.long
def test_a_dead_backup_is_seen_and_retired_during_an_upgrade(serve, dqlite, stage, last_release):
    old = last_release().program
    cluster = serve(3, program=old)
    cluster.allow_elections()
    cluster.exec("CREATE TABLE t (v)", "shop")
    servers = "-s", cluster.servers
    new = next(member for member in cluster.members if member is not cluster.leader())
    new.program = stage.program
    new.restart()
    dqlite("status", *servers, "--wait=60")
    for place in "dead", "retired":
        dqlite("backup", *servers, "--all", place)
    found = status(dqlite, cluster.servers)["continuous_backups"]
    by_name = {each["location"].rpartition("/")[2]: each["location"] for each in found}
    assert sorted(by_name) == ["dead", "retired"]
    dqlite("backup", *servers, "--retire", by_name["retired"])

    # The new leader also saves what it has only heard as a follower. The old program finds nothing amiss.
    cluster.lead(new)
    dqlite("backup", *servers, "--all", "alive")
    found = json.loads(dqlite("status", *servers, "--max-backup-age=1h", "--json", "--wait=60", program=old))
    assert (found["warnings"], found["without_backup"], found["locks"]) == ([], [], [])
    new.restart()
    wait_for("the saved reports", lambda: locations(json.loads(dqlite("status", *servers, "--json", "--wait=60"))))
    assert locations(status(dqlite, cluster.servers)) == ["alive", "dead"]
    assert cluster.leader() is not new
    dqlite("backup", *servers, "--retire", by_name["dead"])
    wait_for("the retirement", lambda: locations(status(dqlite, cluster.servers)) == ["alive"])


def test_c_dqlite_replicates_the_saved_reports_and_can_lead_afterwards(members, dqlite):
    cluster = members("ours", "C", "C")
    ours, other, _ = cluster.members
    cluster.exec("CREATE TABLE t (v)")
    dqlite("backup", "-s", ours.address, "--all", "all")
    (backup,) = status(dqlite, ours.address)["continuous_backups"]
    cluster.lead(other)
    cluster.exec("INSERT INTO t VALUES (1)")
    assert locations(status(dqlite, ours.address)) == ["all"]
    dqlite("backup", "-s", ours.address, "--retire", backup["location"])
    wait_for("the retirement", lambda: not locations(status(dqlite, ours.address)))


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
