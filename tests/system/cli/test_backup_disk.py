"""A continuous backup whose disk, a tmpfs, is full."""

import contextlib
import json
import os
import sqlite3
import subprocess

import pytest

from cluster import PATIENCE_S, wait_for
from harness.backups import DUMP, with_certificates
from logs import whole_lines


def fill(disk):
    with open(disk / "foreign", "ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(4096))


@pytest.fixture
def node(dqlite, launch, work, monkeypatch):
    with_certificates(dqlite, work, monkeypatch)
    return launch()


class Commands:
    def __init__(self, directory, program, address, what="app"):
        self.what = what
        self.directory = directory
        self.program = program
        self.address = address
        self.root = directory / "disk/backup"
        self.place = self.root / "app" if what == "--all" else self.root
        self.log = directory / "backup.log"

    def run(self, *arguments):
        subprocess.run([self.program, *arguments], check=True, timeout=PATIENCE_S)

    def sql(self, text):
        self.run("-s", self.address, "app", text)

    @contextlib.contextmanager
    def backup(self, *options):
        command = [self.program, "backup", "--json", "-s", self.address, self.what, "--continuous", self.root]
        command += DUMP
        with open(self.log, "w") as log:
            process = subprocess.Popen([*command, "--store-every", "100ms", *options], cwd=self.directory, stdout=log)
        try:
            yield process
        finally:
            process.terminate()
            process.wait(PATIENCE_S)

    def events(self):
        return [json.loads(line).get("event") for line in whole_lines(self.log).splitlines()]

    def copies(self):
        return sorted(self.place.glob("copy-*.lz4"))

    def newest(self):
        file = self.directory / "newest.db"
        self.run("restore", "--from-backup", self.place, "--at", "now", "--to-file", file, "--yes")
        with contextlib.closing(sqlite3.connect(file)) as db:
            return db.execute("SELECT max(n) FROM t").fetchone()[0]


@pytest.mark.takes(10)
@pytest.mark.inside("small_disks")
def test_continuous_backup_on_a_full_disk(work, stage, node):
    disk = work / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", disk], check=True)
    commands = Commands(work, stage.program, node.address)
    commands.sql("CREATE TABLE t (n); INSERT INTO t VALUES (0); CREATE TABLE b AS SELECT randomblob(300000)")
    with commands.backup("--copy-every", "200ms"):
        wait_for("the first copy", commands.copies)
        for count in 2, 3:
            commands.sql(f"PRAGMA user_version = {count}")
            wait_for("the next copy", lambda count=count: len(commands.copies()) >= count)
    copies = commands.copies()
    fill(disk)
    commands.sql("INSERT INTO t VALUES (1)")

    # All states are to be kept, so the command can only say what would help.
    with commands.backup() as process:
        assert process.wait(PATIENCE_S) == 1
    assert "shorter --keep" in whole_lines(commands.log) and commands.copies() == copies

    # The newest copy is damaged, so the one before it must stay.
    os.truncate(copies[-1], copies[-1].stat().st_size - 1)
    with commands.backup("--keep", "1s"):
        wait_for("the pruning", lambda: "pruned" in commands.events())
    assert commands.copies()[0] == copies[-2], commands.copies()
    assert commands.newest() == 0

    # With the space of one copy the changes are stored again, although no new copy fits.
    (disk / "foreign").unlink()
    with commands.backup("--keep", "7d"):
        wait_for("a sound copy", lambda: "copied" in commands.events())
    copies = commands.copies()
    copies[-2].unlink()
    fill(disk)
    commands.sql("INSERT INTO t VALUES (2)")
    with commands.backup("--keep", "1ms", "--copy-every", "1s"):
        wait_for("the change", lambda: commands.copies() == copies[-1:] and commands.newest() == 2)
    assert "copied" not in commands.events()
    commands.run("backup", "verify", commands.place)


@pytest.mark.takes(10)
@pytest.mark.inside("small_disks")
@pytest.mark.parametrize("what", ["app", "--all"], ids=["one", "all"])
def test_a_full_disk_never_costs_the_changes_after_the_only_copy(work, stage, node, what):
    disk = work / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", disk], check=True)
    commands = Commands(work, stage.program, node.address, what)
    commands.sql("CREATE TABLE t AS SELECT 0 AS n, randomblob(100000) AS b")
    change = "UPDATE t SET n = n + 1, b = randomblob(100000);"
    with commands.backup() as process:
        wait_for("the copy", commands.copies)
        commands.sql(5 * change)
        wait_for("the changes", lambda: commands.newest() == 5)
        fill(disk)
        commands.sql(change)
        assert process.wait(PATIENCE_S) == 1
    assert "shorter --keep" in whole_lines(commands.log)
    with commands.backup("--keep", "1s") as process:
        assert process.wait(PATIENCE_S) == 1
    assert "Free some disk space" in whole_lines(commands.log) and commands.newest() == 5
    (disk / "foreign").unlink()
    with commands.backup("--keep", "1s"):
        wait_for("the last change", lambda: commands.newest() == 6)
    assert (commands.root / ".retention").read_text().startswith("1000 ms")
    commands.run("backup", "verify", commands.root)


@pytest.mark.takes(5)
@pytest.mark.inside("small_disks")
def test_a_full_disk_is_recognised_while_a_large_transaction_is_received(work, stage, node, run):
    disk = work / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=3m", "tmpfs", disk)
    commands = Commands(work, stage.program, node.address)
    commands.sql("CREATE TABLE t AS SELECT 0 AS n")
    with commands.backup() as process:
        wait_for("the base backup", commands.copies)
        # The backup receives a transaction of this size into a temporary file beside its other files.
        commands.sql("CREATE TABLE b AS SELECT zeroblob(8000000)")
        assert process.wait(PATIENCE_S) == 1
    log = whole_lines(commands.log)
    assert "cannot spool" in log and "shorter --keep" in log, log
