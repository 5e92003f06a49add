"""The options with which `dqlite status` checks applications, backups and members."""

import json
import re
import time

import pytest

from cluster import wait_for
from instances import Instance

NOW = "--wait=0"


def samples(path):
    return dict(line.rsplit(" ", 1) for line in path.read_text().splitlines() if not line.startswith("#"))


@pytest.mark.smoke
def test_a_missing_holder_or_an_old_backup_is_a_problem_only_on_request(serve, dqlite, work):
    cluster = serve(1)
    status = ["status", "-s", cluster.servers, NOW]
    name = 'a "b"\\c'
    for database in "shop", name:
        cluster.exec("CREATE TABLE t (a)", database)
    cluster.exec("CREATE TABLE t (a); DROP TABLE t", "without tables")
    dqlite(*status)
    assert 'Nobody holds the lock of "shop"' in dqlite(*status, "--require-holder=shop", code=1)
    result = json.loads(dqlite(*status, "--max-backup-age=1h", "--json", code=1))
    problems = result["problems"]
    assert len(problems) == 2 and all("know of no backup" in problem for problem in problems)
    assert result["findings"] == [
        {"code": "no_recent_backup", "severity": "problem", "server": None, "database": database, "text": text}
        for database, text in zip([name, "shop"], problems, strict=True)
    ]
    dqlite("backup", "-s", cluster.servers, "shop", "copy.db")
    dqlite(*status, "--max-backup-age=1h", "--backup-of=shop")
    assert "There is no database" in dqlite(*status, "--max-backup-age=1h", "--backup-of=shop, shpo", code=1)
    assert re.search(
        r'Problems:\n.*backup of "shop" is',
        dqlite(*status, "--max-backup-age=1ms", "--backup-of=shop", code=1),
    )

    file = work / "dqlite.prom"
    dqlite(
        *status,
        "--require-holder=shop",
        "--require-standby=shop",
        "--max-backup-age=1h",
        "--prometheus",
        file,
        code=1,
    )
    found = samples(file)
    assert abs(int(found.pop("dqlite_check_timestamp_seconds")) - time.time()) < 600
    assert int(found.pop('dqlite_check_backup_age_seconds{database="shop"}')) < 600
    assert found == {
        "dqlite_check_complete": "1",
        "dqlite_check_problems": "3",
        'dqlite_check_findings{code="no_holder",severity="problem",database="shop"}': "1",
        'dqlite_check_findings{code="no_standby",severity="problem",database="shop"}': "1",
        r'dqlite_check_findings{code="no_recent_backup",severity="problem",database="a \"b\"\\c"}': "1",
        'dqlite_check_lock_held{database="shop"}': "0",
        'dqlite_check_application_working{database="shop"}': "1",
        'dqlite_check_standbys{database="shop"}': "0",
        'dqlite_check_backup_recent{database="shop"}': "1",
        r'dqlite_check_backup_recent{database="a \"b\"\\c"}': "0",
    }
    assert file.stat().st_mode & 0o777 == 0o644
    assert "cannot write" in dqlite(*status, "--prometheus=missing/dqlite.prom", code=2)
    cluster.members[0].stop()
    dqlite(*status, "--require-holder=shop", "--prometheus", file, code=1)
    assert samples(file)["dqlite_check_complete"] == "0" and "lock_held" not in file.read_text()


def test_a_change_of_leader_raises_no_alarm(serve, dqlite, run, stage, work):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (a)", "shop")
    dqlite("link", "-s", cluster.servers, "shop", "shop.db")
    for name in "first", "second":
        Instance(run, work, name, [stage.program, "run", "--lock-for=shop.db", "--lock-timeout=10m"])
    # No later report can hide that this one is lost.
    dqlite("backup", "-s", cluster.servers, "--all", "backup")
    status = [
        "status",
        "-s",
        cluster.servers,
        "--require-holder=shop",
        "--require-standby=shop",
        "--max-backup-age=1h",
    ]
    dqlite(*status, "--wait=60")

    old_leader = cluster.leader()
    old_leader.kill()
    findings = json.loads(dqlite(*status, "--json", "--prometheus=dqlite.prom", code=1))["findings"]
    problems = [(found["code"], found["server"]) for found in findings if found["severity"] == "problem"]
    assert problems == [("unreachable", old_leader.address)]
    labels = f'code="unreachable",severity="problem",server="{old_leader.address}"'
    assert samples(work / "dqlite.prom")[f"dqlite_check_findings{{{labels}}}"] == "1"
    assert "0" not in [value for name, value in samples(work / "dqlite.prom").items() if "age" not in name]
    dqlite(*status, "--leaving", old_leader.address)

    staying = ",".join(member.address for member in cluster.members if member is not old_leader)
    members = ["status", "-s", cluster.servers, "--require-members"]
    dqlite(*members, staying, "--leaving", old_leader.address)
    assert f"{old_leader.address} is a member, but" in dqlite(*members, staying, code=1)
    assert "127.0.0.1:1 should be a member" in dqlite(
        *members, f"{staying},127.0.0.1:1", "--leaving", old_leader.address, code=1
    )


def test_the_messages_of_a_starting_cluster_do_not_alarm(launch, dqlite, free_address):
    addresses = [free_address() for _ in range(3)]
    servers = ",".join(addresses)
    assert "If the nodes are still starting, ask again" in dqlite("status", "-s", servers, code=1)
    nodes = [launch("--cluster", servers, address=address) for address in addresses[:2]]
    wait_for(
        "waiting nodes",
        lambda: "start all its nodes and run" in dqlite("status", "-s", servers, NOW, code=1),
    )
    nodes.append(launch("--cluster", servers, address=addresses[2]))
    dqlite("status", "-s", servers, "--wait=120")
    for node in nodes:
        wait_for("the role", lambda node=node: "this node: voter" in node.log.read_text())
        assert re.search(".*this node: ", node.log.read_text())[0].startswith("leader ")
