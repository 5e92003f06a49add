"""The programs of the manual that send a transaction as one text from Go and from Python.

The Python program runs as printed, except for its addresses and one addition at the end of `main`: for each
line of its input, it transfers 1 back from account 2 with that line as the key, and prints the outcome. So a
test can look at the database while the program still has its pool. For Go, the manual has only the functions,
and the `main` below does the same with them.
"""

import shutil
import subprocess

import pytest

from harness import BUILD, SUPPORT
from harness.manual import blocks

GO_IMPORTS = """package main

import (
	"context"
	"database/sql"
	"fmt"
	"os"

	"github.com/canonical/go-dqlite/v3/client"
	"github.com/canonical/go-dqlite/v3/driver"
)
"""
GO_MAIN = """
func main() {
	ctx := context.Background()
	store := client.NewInmemNodeStore()
	store.Set(ctx, []client.NodeInfo{{Address: os.Args[1]}, {Address: os.Args[2]}})
	dqlite, err := driver.New(store)
	check(err)
	sql.Register("dqlite", dqlite)
	db, err := sql.Open("dqlite", "bank")
	check(err)
	check(commit(ctx, db, schema))
	fmt.Println(transfer(ctx, db, "order-1", 1, 2, 7))
	fmt.Println(transfer(ctx, db, "order-2", 1, 2, 7))
	fmt.Println(transfer(ctx, db, "order-3", 1, 2, 3))
	for id := ""; ; {
		if _, err := fmt.Scan(&id); err != nil {
			return
		}
		fmt.Println(transfer(ctx, db, id, 2, 1, 1))
	}
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
"""
PYTHON_TRANSFERS = """
        while id := (await asyncio.to_thread(sys.stdin.readline)).strip():
            try:
                await transfer(db, id, 2, 1, 1)
                print(id, "is paid")
            except Exception as error:
                print(id, "has failed:", error)
"""
BOOKS = "SELECT (SELECT group_concat(id) FROM transfers), (SELECT group_concat(balance) FROM accounts)"


def replaced(text, *pairs):
    for old, new in pairs:
        assert text.count(old) == 1, f"the manual's program must have this once: {old}"
        text = text.replace(old, new)
    return text


@pytest.fixture
def go(builds):
    """The command of the Go program, which needs two addresses as arguments."""
    folder = BUILD / "go/one-request"

    def build(run):
        if not shutil.which("go"):
            pytest.skip("there is no Go here")
        folder.mkdir(parents=True, exist_ok=True)
        functions = blocks("One request from Go or Python", "docs/guide/clients.md")["go"]
        (folder / "main.go").write_text(GO_IMPORTS + functions + GO_MAIN)
        for file in (SUPPORT / "go-app").glob("go.*"):
            shutil.copy(file, folder)
        env = {"GOTOOLCHAIN": "local", "GOWORK": "off", "GOFLAGS": "-buildvcs=false"}
        run("go", "build", "-tags", "nosqlite3", "-o", "bank", cwd=folder, env=env)

    builds.once("one-request", build)
    return [folder / "bank"]


@pytest.fixture
def python(clients_python, work):
    """The command of the Python program, which needs two addresses as arguments."""
    program = replaced(
        blocks("A transaction in one request", "docs/guide/python.md")["python"],
        ("import asyncio", "import asyncio, sys"),
        ('["127.0.0.1:9301", "127.0.0.1:9302"]', "sys.argv[1:]"),
        ("\n\nasyncio.run", PYTHON_TRANSFERS + "\n\nasyncio.run"),
    )
    (work / "bank.py").write_text(program)
    return [clients_python, "-u", work / "bank.py"]


@pytest.fixture(params=["go", "python"])
def command(request):
    return request.getfixturevalue(request.param)


def start(run, command, cluster):
    addresses = [member.address for member in cluster.members[:2]]
    return run.start(*command, *addresses, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def ask(program, key):
    print(key, file=program.stdin, flush=True)


def outcome(program):
    """Returns "paid", or the line with the error."""
    line = program.stdout.readline()
    assert line, "the program has ended"
    return "paid" if line.endswith(("<nil>\n", " is paid\n")) else line


def check_printed_transfers(program, cluster):
    first, second, third = (outcome(program) for _ in range(3))
    assert (first, third) == ("paid", "paid")
    assert "CHECK constraint failed" in second
    assert cluster.query(BOOKS, "bank") == [("order-1,order-3", "0,10")]


def test_a_failed_statement_leaves_no_change_and_no_lock(command, run, serve):
    cluster = serve(3)
    program = start(run, command, cluster)
    check_printed_transfers(program, cluster)
    ask(program, "order-1")
    assert "UNIQUE constraint failed" in outcome(program)
    # Another client needs the write lock.
    cluster.exec("INSERT INTO transfers VALUES ('other', 1, 2)", "bank")
    assert cluster.query(BOOKS, "bank") == [("order-1,order-3,other", "0,10")]


def test_a_lost_leader_is_reported_and_a_retry_pays_once(command, run, serve):
    from cluster import wait_for

    cluster = serve(3)
    program = start(run, command, cluster)
    check_printed_transfers(program, cluster)
    leader = cluster.leader()
    followers = [member for member in cluster.members if member is not leader]
    for follower in followers:
        follower.pause()
    ask(program, "order-4")

    def is_in_log():
        return any(b"order-4" in segment.read_bytes() for segment in leader.directory.glob("open-*"))

    wait_for("the leader to store the transfer", is_in_log)
    leader.kill()
    for follower in followers:
        follower.resume()
    # If the driver had sent the text again, the outcome would be a payment or a violated key.
    unknown = outcome(program)
    assert unknown != "paid" and "constraint" not in unknown

    was_committed = "order-4" in cluster.query(BOOKS, "bank")[0][0]
    ask(program, "order-4")
    assert ("UNIQUE constraint failed" if was_committed else "paid") in outcome(program)
    assert cluster.query(BOOKS, "bank") == [("order-1,order-3,order-4", "1,9")]
