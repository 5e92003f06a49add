"""The commands of docs/guide/databases.md and docs/guide/undo.md, as they stand there.

The tests also run the commands that reach a backup, from docs/guide/backup.md and docs/guide/backup-s3.md.
"""

import json
import os
import re
import shutil
import subprocess

import pytest

from cluster import wait_for
from harness.backups import start_bucket
from harness.manual import blocks

ORDERS = "SELECT id, customer FROM orders"


@pytest.fixture
def shop(run, stage, serve, work):
    """A cluster whose database shop has orders. follow(page, heading) runs the commands below a heading."""

    class Shop:
        cluster = serve(1)

        def dqlite(self, *arguments):
            # The output of `run` would also have that of the continuous backup.
            environment = os.environ | {"DQLITE_SERVERS": self.cluster.servers}
            return subprocess.check_output([stage.program, *arguments], cwd=work, env=environment, text=True)

        def follow(self, page, heading, edit=lambda commands: commands, **settings):
            commands = edit(blocks(heading, f"docs/guide/{page}")["sh"])
            settings |= {"DQLITE_SERVERS": self.cluster.servers, "HOME": str(work)}
            settings["PATH"] = f"{stage.program.parent}:{os.environ['PATH']}"
            return run("sh", "-euc", commands, cwd=work, env=settings)

        def names(self):
            return [
                each["name"] for each in json.loads(self.dqlite("database", "list", "--json"))["databases"]
            ]

    made = Shop()
    made.dqlite(
        "shop",
        "CREATE TABLE orders (id INTEGER PRIMARY KEY ON CONFLICT REPLACE AUTOINCREMENT, customer TEXT)",
    )
    made.dqlite("shop", "INSERT INTO orders (customer) VALUES ('ada'), ('bob'), ('ada')")
    return made


@pytest.mark.smoke
def test_the_commands_that_manage_databases(shop):
    assert re.search(r"(?m)^staging +12 kB$", shop.follow("databases.md", "Copy, list, empty or delete"))
    assert shop.names() == ["shop"]


def test_a_size_limit(shop):
    shop.follow("databases.md", "Limit the size")
    listed = json.loads(shop.dqlite("database", "list", "--json"))["databases"]
    assert [each["size_limit"] for each in listed if each["name"] == "shop"] == [500_000_000]


@pytest.fixture
def key(run, work):
    """The option for the backup's key, which is where the Ansible role puts it."""
    (work / "dqlite-certs").mkdir()
    run("age-keygen", "-o", work / "dqlite-certs/backup-key.txt")
    return "--encryption-key=dqlite-certs/backup-key.txt"


def test_a_mistake_is_undone_from_a_bucket(shop, key, minio, run, work, free_address, monkeypatch):
    start_bucket(minio, run, work, free_address(), monkeypatch)
    shop.dqlite("shop", "INSERT INTO orders VALUES (17, 'cyd')")
    shop.dqlite("backup", "--all", "s3://backups/all", key)
    shop.dqlite("shop", "DELETE FROM orders WHERE id = 17")
    check = blocks("3. Check the backup", "docs/guide/backup-s3.md")["sh"]
    check = check.replace("AKIAEXAMPLE", "$AWS_ACCESS_KEY_ID").replace(
        "YOUR_SECRET", '"$AWS_SECRET_ACCESS_KEY"'
    )
    output = shop.follow(
        "undo.md", "Find and revert the mistake", lambda undo: f"{check}{undo.strip()} --yes"
    )
    assert "Sound: every listed state can be restored" in output
    assert "17|cyd" in shop.dqlite("shop", ORDERS).split()


def test_a_mistake_is_found_and_undone(shop, key, run, stage, work):
    """The backup is like that of the Ansible role. The directory `far` stands for its machine."""
    fetch = blocks("Get access to the backup", "docs/guide/backup.md")["sh"]
    fetch = fetch.replace("ssh admin@10.0.0.12 sudo tar -C /var/lib/dqlite-backup", "tar -C far")
    assert "ssh" not in fetch

    def commit(sql):
        shop.dqlite("shop", sql)
        return int(shop.dqlite("shop", "SELECT commit_index FROM dqlite_status"))

    def follow(heading, mistake=0, page="undo.md"):
        def edit(commands):
            commands = re.sub(r"\b47\d\d\b", lambda index: str(int(index[0]) - 4711 + mistake), commands)
            commands = commands.replace('--at "2027-01-31 14:05:00"', f"--index {mistake - 1}")
            return fetch + (commands if "--print-sql" in commands else f"{commands.strip()} --yes")

        shutil.rmtree(work / "all", ignore_errors=True)
        return shop.follow(page, heading, edit)

    def orders():
        return shop.dqlite("shop", ORDERS).split()

    (work / "far").mkdir()
    following = (
        "backup",
        "-s",
        shop.cluster.servers,
        "--all",
        "--continuous=far/all",
        key,
        "--store-every=100ms",
    )
    run.start(stage.program, *following, cwd=work)
    wait_for("the first copy", lambda: list(work.glob("far/all/shop/copy-*.age")))
    commit("INSERT INTO orders VALUES (17, 'cyd')")
    first = commit("DELETE FROM orders WHERE id > 2")
    commit("UPDATE orders SET customer = 'dan' WHERE id = 2")
    assert f"Reverted commit {first} of shop" in follow("Find and revert the mistake")
    expected = ["1|ada", "2|dan", "3|ada", "17|cyd"]
    assert orders() == expected
    follow("Revert several commits", [commit(f"DELETE FROM orders WHERE id = {id}") for id in (1, 2, 3)][-1])
    assert orders() == expected

    mistake = commit("DELETE FROM orders WHERE id = 17")
    last = commit("INSERT INTO orders VALUES (17, 'eve')")
    follow("If there are conflicts", mistake)
    script = (work / "undo.sql").read_text()
    with pytest.raises(subprocess.CalledProcessError):
        shop.dqlite("shop", ".read undo.sql")
    (work / "undo.sql").write_text(re.sub(r"(?m)^CONFLICT.*\n", "", script).replace("(17,", "(18,"))
    shop.dqlite("shop", ".read undo.sql")
    assert orders() == [*expected[:3], "17|eve", "18|cyd"]

    def stored():
        (database,) = json.loads(shop.dqlite("backup", "list", "--json", "far/all", key))["databases"]
        return database["ranges"][0]["last"]["index"]

    wait_for("the changes", lambda: stored() >= last)
    follow("What an undo cannot revert", first)
    before = ["1|ada", "2|bob", "3|ada", "17|cyd"]
    assert run("sqlite3", work / "before.db", ORDERS).split() == before
    follow("Choose the moment to restore", first, "restore.md")
    assert run("sqlite3", work / "old.db", ORDERS).split() == before
    follow("Restore one database", first, "restore.md")
    assert orders() == before
