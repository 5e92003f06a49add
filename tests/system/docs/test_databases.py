"""The commands of docs/guide/databases.md and docs/guide/undo.md, as they stand there."""

import json
import os
import re
import subprocess

import pytest

from cluster import wait_for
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
            settings |= {"ALL": self.cluster.servers, "TLS": ""}
            settings["PATH"] = f"{stage.program.parent}:{os.environ['PATH']}"
            return run("sh", "-euc", commands, cwd=work, env=settings)

        def names(self):
            return [each["name"] for each in json.loads(self.dqlite("database", "list", "--json"))["databases"]]

    made = Shop()
    made.dqlite("shop", "CREATE TABLE orders (id INTEGER PRIMARY KEY ON CONFLICT REPLACE AUTOINCREMENT, customer TEXT)")
    made.dqlite("shop", "INSERT INTO orders (customer) VALUES ('ada'), ('bob'), ('ada')")
    return made


@pytest.mark.smoke
def test_the_commands_that_manage_databases(shop):
    assert re.search(r"(?m)^staging +12 kB$", shop.follow("databases.md", "Managing databases"))
    assert shop.names() == ["shop"]


def test_a_size_limit(shop):
    shop.follow("databases.md", "Limit the size")
    listed = json.loads(shop.dqlite("database", "list", "--json"))["databases"]
    assert [each["size_limit"] for each in listed if each["name"] == "shop"] == [500_000_000]


def test_a_mistake_is_found_and_undone(shop, run, stage, work):
    def commit(sql):
        shop.dqlite("shop", sql)
        return int(shop.dqlite("shop", "SELECT commit_index FROM dqlite_status"))

    def follow(heading, mistake=0):
        def edit(commands):
            commands = re.sub(r"\b47\d\d\b", lambda index: str(int(index[0]) - 4711 + mistake), commands)
            return commands if "--print-sql" in commands else commands.replace("undo -s", "undo --yes -s")

        return shop.follow("undo.md", heading, edit)

    def orders():
        return shop.dqlite("shop", ORDERS).split()

    following = "backup", "-s", shop.cluster.servers, "shop", "--continuous", "shop-backup", "--store-every=100ms"
    run.start(stage.program, *following, cwd=work)
    wait_for("the first copy", lambda: list(work.glob("shop-backup/copy-*.lz4")))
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
        (database,) = json.loads(shop.dqlite("backup", "list", "--json", "shop-backup"))["databases"]
        return database["ranges"][0]["last"]["index"]

    wait_for("the changes", lambda: stored() >= last)
    follow("What an undo cannot revert", first)
    before = ["1|ada", "2|bob", "3|ada", "17|cyd"]
    assert run("sqlite3", work / "before.db", ORDERS).split() == before
    follow("Reset the whole database", first)
    assert orders() == before
