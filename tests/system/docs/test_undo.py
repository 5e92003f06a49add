"""The recipes of "Undo a mistake", as printed, with TLS, an encryption key, S3 and a backup of all databases."""

import json
import os
import subprocess
import time

import pytest

from cluster import PATIENCE_S, wait_for
from harness.backups import DUMP, start_bucket
from harness.manual import blocks

pytestmark = pytest.mark.long
FIND = "Find the last good state"
REPAIRS = "Selected rows", "All deleted rows", "The whole database"
TLS = "-c", "cluster.crt", "-k", "cluster.key"
KEY = "--encryption-key=backup-key.txt"


@pytest.fixture(params=["sh", "bash"])
def shop(request, minio, dqlite, launch, run, stage, work, free_address, monkeypatch):
    """A database whose backup has begun before the table `orders` was created."""
    start_bucket(minio, run, work, free_address(), monkeypatch)
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "backup", "--rights", "dump", "--database", "*")
    run("age-keygen", "-o", work / "backup-key.txt")
    address = launch(*TLS).address

    class Shop:
        def sql(self, text):
            return dqlite("-s", address, *TLS, "shop", text).split()

        def commit(self, text):
            """Returns the index of the commit, once the backup has it."""
            index = int(self.sql(f"{text}; SELECT commit_index FROM dqlite_status")[0])
            wait_for("the backup", lambda: self.stored()["last"]["index"] >= index)
            return index

        def stored(self):
            listed = json.loads(dqlite("backup", "list", "s3://backups/all/shop", KEY, "--json"))
            return listed["databases"][0]["ranges"][0]

        def follow(self, *headings, **variables):
            """Runs the set-up and the recipes in one shell that, like a terminal, goes on after an error."""
            script = "".join(blocks(each, "docs/backup.md")["sh"] for each in ("Undo a mistake", *headings))
            variables |= {"ALL": address, "PATH": f"{stage.program.parent}:{os.environ['PATH']}"}
            done = subprocess.run(
                [request.param, "-c", script],
                cwd=work,
                env=os.environ | {name: str(value) for name, value in variables.items()},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=5 * PATIENCE_S,
                check=False,
            )
            return done.returncode, done.stdout + done.stderr

    made = Shop()
    made.sql("CREATE TABLE other (v)")
    backup = "backup", "-s", address, *DUMP, KEY, "--all"
    dqlite(*backup, "s3://backups/all")
    run.start(stage.program, *backup, "--continuous=s3://backups/all", "--store-every=100ms", cwd=work)
    return made


def test_a_mistake_is_found_from_a_rough_time_and_undone(shop):
    shop.commit("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer); INSERT INTO orders VALUES (1, 'ada')")
    # The times of a backup are exact to about two seconds.
    time.sleep(3)
    rough_time = time.strftime("%F %T", time.gmtime())
    time.sleep(3)
    shop.commit("INSERT INTO orders VALUES (2, 'bob'); INSERT INTO orders VALUES (3, 'ada')")
    mistake = shop.commit("DELETE FROM orders")
    shop.commit("INSERT INTO orders VALUES (4, 'eve')")
    code, output = shop.follow(FIND, "Selected rows", GOOD=rough_time)
    assert code == 0 and f"Index {mistake - 1} is good, and {mistake} is bad" in output, output
    assert shop.sql("SELECT id FROM orders") == ["1", "3", "4"]
    for heading, ids in ("All deleted rows", ["1", "2", "3", "4"]), ("The whole database", ["1", "2", "3"]):
        code, output = shop.follow(heading, GOOD=mistake - 1)
        assert code == 0, output
        assert shop.sql("SELECT id FROM orders") == ids


def test_a_search_that_cannot_succeed_names_no_state_and_changes_nothing(shop, dqlite, work):
    first = shop.stored()["first"]["index"]
    empty = shop.commit("CREATE TABLE orders (id INTEGER PRIMARY KEY, customer)")
    good = shop.commit("INSERT INTO orders VALUES (1, 'ada')")
    shop.commit("ALTER TABLE orders RENAME TO away; ALTER TABLE away RENAME TO orders; DELETE FROM orders")
    # A file from an earlier attempt must not be loaded.
    dqlite("restore", "--from-backup=s3://backups/all/shop", KEY, "--index", good, "--to-file=before.db")
    for variables, reason in [
        ({}, "set it to a time"),
        ({"GOOD": "1 year ago"}, "the backup begins later"),
        ({"GOOD": first}, f"the query fails at {first}"),
        ({"GOOD": empty}, "before the data was written"),
        ({"GOOD": good, "BAD": good}, "finds no mistake"),
        ({"GOOD": good, "BAD": empty}, "must be earlier"),
        ({"GOOD": good}, f"the query fails at {good + 1}"),
        ({"GOOD": good, "AWS_SECRET_ACCESS_KEY": "mistyped"}, "cannot be restored"),
    ]:
        code, output = shop.follow(FIND, *REPAIRS, **variables)
        assert code != 0 and reason in output and "is good" not in output, output
        assert shop.sql("SELECT count(*) FROM orders") == ["0"]
        assert "To repeat" not in output and '"error"' not in output, output
        assert not list(work.glob("probe.*"))
