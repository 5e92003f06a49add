"""`restore --all`, and links and backups that meet a cluster in place of their own."""

import json
import shutil
import time
from datetime import UTC, datetime

import pytest

from cluster import wait_for
from harness.backups import with_certificates


@pytest.fixture
def dqlite(dqlite, work, monkeypatch):
    return with_certificates(dqlite, work, monkeypatch)


def moment():
    """The present time, apart from all commits by more than the inaccuracy of a sole node."""
    time.sleep(0.6)
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    time.sleep(0.6)
    return now


@pytest.mark.smoke
def test_databases_come_back_as_they_were_at_a_time(dqlite, launch, work):
    old, new = ["-s", launch().address], ["-s", launch().address]
    long = "é" * 250

    def restore(at, code=0):
        result = json.loads(dqlite("restore", *new, "--all", "--from-backup=all", "--at", at, "--json", code=code))
        return {each["database"]: each["result"] for each in result.get("databases", [])} or result["error"]

    def listed():
        databases = json.loads(dqlite("database", "list", *new, "--json"))["databases"]
        return {each["name"]: each.get("size_limit") for each in databases}

    for name in "big", "early", "late", long:
        dqlite(*old, name, "CREATE TABLE t AS SELECT 1 AS v; CREATE TABLE pad AS SELECT zeroblob(50000)")
    dqlite("database", "limit", *old, "big", "20kB")
    before_backup = moment()
    dqlite("backup", *old, "--all", "all")
    dqlite("database", "drop", *old, "early", "--yes")
    dqlite(*old, "unsaved", "CREATE TABLE t (v)")
    wanted = moment()
    dqlite(*old, "young", "CREATE TABLE t (v)")
    dqlite(*old, "big", "UPDATE t SET v = 2")
    dqlite("database", "drop", *old, "late", "--yes")
    dqlite("backup", *old, "--all", "all")

    # That the backup has no state of a database does not mean that there was none.
    assert restore(before_backup, code=1)["big"] == "failed"
    outcomes = restore(wanted, code=1)
    assert [outcomes[name] for name in ("big", "late", long)] == ["done"] * 3
    assert [outcomes[name] for name in ("early", "young", "unsaved")] == ["absent", "absent", "failed"]
    assert listed().items() >= {"big": 20_000, "late": None, long: None}.items() and len(listed()) == 4

    assert "other content of 1 database (big)" in restore("now", code=1)
    assert "young" not in listed()
    (copy,) = work.glob("all/unsaved/copy-*")
    content = copy.read_bytes()
    copy.write_bytes(content[:-9])
    output = dqlite("restore", *new, "--all", "--from-backup=all", "--at=now", "--yes", code=1)
    assert copy.name in output and "could not restore 1 database (unsaved)" in output
    assert dqlite(*new, "big", "SELECT v FROM t") == "2\n"
    copy.write_bytes(content)
    assert restore("now")["unsaved"] == "done"


def test_a_link_to_a_node_without_a_write_has_the_id_of_its_cluster(dqlite, launch, work):
    servers = ["-s", launch().address]
    dqlite("link", *servers, "app", "app.db")
    cluster_id = dqlite(*servers, "app", "SELECT cluster_id FROM dqlite_status").strip()
    assert f"_cluster={cluster_id}" in (work / "app.db").read_text()
    assert json.loads(dqlite("database", "list", *servers, "--json"))["databases"] == []


def test_a_backup_that_fails_ends_with_an_event(dqlite, launch, work):
    node = launch()
    servers = ["-s", node.address]
    dqlite(*servers, "app", "CREATE TABLE t (v)")
    wait_for("the id", lambda: "settled" in dqlite(*servers, "app", "SELECT cluster_id_state FROM dqlite_status"))
    dqlite("backup", *servers, "--all", "all")
    node.kill()
    shutil.rmtree(node.directory)
    node.launch()
    for form in ["--all", "all"], ["app", "--continuous=all/app"], ["--all", "--continuous=x", "--encryption-key=none"]:
        last = json.loads(dqlite("backup", *servers, "--json", *form, code=1).splitlines()[-1])
        assert last["event"] == last["result"] == "failed" and last["text"] == last["error"]
