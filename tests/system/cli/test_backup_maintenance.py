"""Backups in ordinary use, with the certificate of the manual: typos, dropped databases and lost files."""

import json
import os
import re
import shutil
import subprocess

import pytest

from cluster import PATIENCE_S, wait_for
from harness.backups import DUMP, with_certificates
from harness.manual import blocks
from suspension import suspend

NAMES = ["a b", "format", "shop"]
# Holds a backup at the moment at which a copy gets its name, just before the backup reports the copy, until
# the test has stopped the node.
WAIT_AT_RENAME = r"""
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>

int rename(const char *from, const char *to) {
    close(creat("renaming", 0644));
    while (access("node-stopped", F_OK) != 0) {
        usleep(1000);
    }
    return renameat(AT_FDCWD, from, AT_FDCWD, to);
}
"""


@pytest.fixture
def dqlite(dqlite, work, monkeypatch):
    return with_certificates(dqlite, work, monkeypatch)


@pytest.fixture
def servers(launch, dqlite):
    servers = ["-s", launch().address]
    for name in NAMES:
        dqlite(*servers, name, f"CREATE TABLE t AS SELECT '{name}' AS v")
    return servers


@pytest.fixture(params=["plain", "encrypted"])
def maybe_key(request, run, work, monkeypatch):
    if request.param == "encrypted":
        run("age-keygen", "-o", work / "key")
        monkeypatch.setenv("DQLITE_ENCRYPTION_KEY", str(work / "key"))


@pytest.fixture
def restored(launch, dqlite):
    """restored(place) restores all into another cluster, and returns the names of the restored databases."""
    servers = ["-s", launch().address]

    def restore(place):
        output = dqlite("restore", *servers, "--all", "--from-backup", place, "--at=now", "--yes", "--json")
        databases = json.loads(output[output.index("{") :])["databases"]
        return [each["database"] for each in databases if each["result"] == "done"]

    return restore


def small_files(place):
    names = "format", "database", "databases", "cluster"
    return {file for file in place.rglob("*") if file.is_file() and file.name.removesuffix(".age") in names}


def test_a_mistyped_unit_of_keep_is_refused(servers, dqlite, work):
    backup = "backup", *servers, "--all", "all", "--keep"
    for keep in "6M", "1d 6 M", "6m", "1y6m":
        assert "is ambiguous: write mo for months, or min for minutes" in dqlite(*backup, keep, code=2)
    assert "M is ambiguous" in dqlite("restore", "--from-backup=all", "--at=6M ago", "--to-file=a", code=2)
    assert not (work / "all").exists()
    for keep in "6mo", "1y", "1d":
        assert "warning" not in dqlite(*backup, keep)
    assert "warning: --keep means 6 minutes" in dqlite(*backup, "6min")
    assert "warning" in [json.loads(line)["event"] for line in dqlite(*backup, "6min", "--json").splitlines()]


def test_a_dropped_database_is_recorded_and_pruned(servers, dqlite, restored, run, stage, work):
    dqlite(*servers, "without tables", "CREATE TABLE t (v); DROP TABLE t")
    dqlite("backup", *servers, "--all", "cron")
    assert json.loads((work / "cron/databases").read_text()) == NAMES
    running = run.start(stage.program, "backup", *servers, *DUMP, "--all", "--continuous=all", cwd=work)
    wait_for("the copy", lambda: list(work.glob("all/%66ormat/copy-*")))
    dqlite("database", "drop", *servers, "format", "--yes")
    dqlite("backup", *servers, "--all", "cron")
    wait_for("the deletion", lambda: list(work.glob("all/*/deleted-*")))
    running.terminate()
    running.wait(PATIENCE_S)
    assert restored("all") == restored("cron") == ["a b", "shop"]
    dqlite("backup", *servers, "--all", "cron", "--keep=1ms")
    assert not (work / "cron/%66ormat").exists()


def test_lost_small_files_cost_no_state_and_are_written_again(maybe_key, servers, dqlite, restored, work):
    dqlite("backup", *servers, "--all", "all")
    dqlite("database", "drop", *servers, "a b", "--yes")
    dqlite("backup", *servers, "--all", "all")
    files = small_files(work / "all")
    for file in files:
        file.unlink()
    assert "is lost" in dqlite("backup", "verify", "all")
    assert restored("all") == ["format", "shop"]
    assert 'taken to be "shop"' in dqlite("restore", "--from-backup=all/shop", "--at=now", "--to-file=shop.db")
    dqlite("backup", *servers, "--all", "all")
    assert small_files(work / "all") == files
    listed = json.loads(dqlite("backup", "verify", "all", "--json"))["databases"]
    assert [each["database"] for each in listed] == NAMES


def test_an_outdated_list_hides_no_database(servers, dqlite, restored, work):
    dqlite("backup", *servers, "--all", "all")
    (work / "all/databases").write_text('["shop"]')
    assert restored("all") == NAMES


def test_a_running_backup_replaces_what_its_directory_loses(servers, dqlite, run, stage, work):
    run.start(stage.program, "backup", *servers, *DUMP, "--all", "--continuous=all", "--store-every=1ms", cwd=work)
    wait_for("the copies", lambda: len(list(work.glob("all/*/cluster"))) == len(NAMES))
    files = small_files(work / "all")
    for file in files:
        file.unlink()
    for name in NAMES:
        dqlite(*servers, name, "INSERT INTO t VALUES (1)")
    wait_for("the files", lambda: small_files(work / "all") == files)


def test_the_copy_off_site_is_restored(maybe_key, servers, dqlite, restored, run, stage, work):
    settings = {"BACKUP": "all", "OFF_SITE": "far", "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
    for name in "early", "late":
        dqlite(*servers, name, "CREATE TABLE t (v)")
        dqlite("backup", *servers, "--all", "all")
        run("sh", "-euc", blocks("Copy it off-site", "docs/reference/backups.md")["sh"], cwd=work, env=settings)
    shutil.rmtree(work / "all")
    assert restored("far") == sorted([*NAMES, "early", "late"])


def test_a_missing_destination_and_a_relative_time_are_explained(servers, dqlite, work):
    dqlite("backup", *servers, "--all", "all")
    (work / "empty").mkdir()
    for place in "empty", "typo", "all/typo":
        for command in ["backup", "list"], ["backup", "verify"]:
            assert "nothing is there" in dqlite(*command, place, code=1)
        for destination in ["--to-file=a"], [*servers, "--all"]:
            assert "nothing is there" in dqlite("restore", "--from-backup", place, "--at=now", *destination, code=1)
    for name in NAMES:
        dqlite("restore", *servers, f"--from-backup=all/{name}", "--at=now", "--to-database=copy", "--yes")
        assert dqlite(*servers, "copy", "SELECT v FROM t") == f"{name}\n"
    restore = "restore", "--from-backup=all/shop", "--to-file=a", "--yes", "--at"
    (time,) = re.findall(r'use --at "(.*)"', dqlite(*restore, "0 seconds ago", code=1))
    dqlite("backup", *servers, "--all", "all")
    assert "use --at" not in dqlite(*restore, time)


def test_a_backup_is_reported_to_a_leader_that_stalls(launch, dqlite, run, stage, work):
    node = launch()
    servers = ["-s", node.address]
    dqlite(*servers, "shop", "CREATE TABLE t (v)")
    (work / "wait.c").write_text(WAIT_AT_RENAME)
    run("cc", "-shared", "-fPIC", "-o", work / "wait.so", work / "wait.c")
    settings = {"LD_PRELOAD": work / "wait.so"}
    backup = run.start(stage.program, "backup", *servers, *DUMP, "shop", "copy.db", cwd=work, env=settings)
    wait_for("the renaming of the copy", (work / "renaming").exists)
    suspend(node.process)
    (work / "node-stopped").touch()
    wait_for("the copy", (work / "copy.db").exists)
    with pytest.raises(subprocess.TimeoutExpired):
        backup.wait(4)
    node.resume()
    assert backup.wait(PATIENCE_S) == 0
    assert dqlite(*servers, "shop", "SELECT count(backup_age_ms) FROM dqlite_databases") == "1\n"
