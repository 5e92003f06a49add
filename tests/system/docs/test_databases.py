"""The commands of docs/databases.md, and those that undo a mistake, as they stand there."""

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
            commands = edit(blocks(heading, f"docs/{page}")["sh"])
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
    def stored():
        (database,) = json.loads(shop.dqlite("backup", "list", "--json", "shop-backup"))["databases"]
        return database["ranges"][0]

    def commit(sql):
        shop.dqlite("shop", sql)
        return json.loads(shop.dqlite("backup", "--json", "shop", "copy.db"))["index"]

    def ada_by_index(commands):
        return commands.replace("--at", "--index").replace("id < 3", "customer = 'ada'")

    following = "backup", "-s", shop.cluster.servers, "shop", "--continuous", "shop-backup", "--store-every=100ms"
    run.start(stage.program, *following, cwd=work)
    wait_for("the first copy", lambda: list(work.glob("shop-backup/copy-*.lz4")))
    commit("INSERT INTO orders (customer) VALUES ('cyd')")
    shop.dqlite("other", "CREATE TABLE t (a)")
    mistake = commit("DELETE FROM orders WHERE customer <> 'cyd'")
    commit("UPDATE orders SET customer = 'dan'")
    last = commit("INSERT INTO orders (customer) VALUES ('eve')")
    wait_for("the changes", lambda: stored()["last"]["index"] >= last)
    found = shop.follow("backup.md", "Find the last good state", GOOD=stored()["first"]["index"], BAD=last)
    good = int(re.findall(r"Index (\d+) is good", found)[0])
    assert good == mistake - 1
    with pytest.raises(pytest.fail.Exception, match="exit code 1"):
        shop.follow("backup.md", "Find the last good state", GOOD=mistake, BAD=last)

    shop.dqlite("shop", "INSERT INTO orders VALUES (3, 'newer')")
    with pytest.raises(pytest.fail.Exception, match="exit code 1"):
        shop.follow("everyday.md", "Undo a DELETE", ada_by_index, BEFORE=good)
    assert shop.dqlite("shop", ORDERS).split() == ["3|newer", "4|dan", "5|eve"]
    shop.dqlite("shop", "DELETE FROM orders WHERE id = 3")
    shop.follow("everyday.md", "Undo a DELETE", ada_by_index, BEFORE=good)
    assert shop.dqlite("shop", ORDERS).split() == ["1|ada", "3|ada", "4|dan", "5|eve"]
    assert shop.names() == ["other", "shop"]
    shop.follow("backup.md", "All deleted rows", GOOD=good)
    assert shop.dqlite("shop", ORDERS).split() == ["1|ada", "2|bob", "3|ada", "4|dan", "5|eve"]
    shop.follow("backup.md", "The whole database", GOOD=good)
    assert shop.dqlite("shop", ORDERS).split() == ["1|ada", "2|bob", "3|ada", "4|cyd"]
