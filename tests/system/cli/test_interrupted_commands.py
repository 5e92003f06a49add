"""An interrupted or failed command removes what is incomplete, or says what stays and how to go on."""

import contextlib
import json
import re
import signal
import sqlite3
import subprocess

import pytest

from cluster import PATIENCE_S, SPARE, wait_for
from harness import PATIENCE


@pytest.fixture
def start(run, stage, work):
    """start(*arguments) starts a command in `work`, which is also its TMPDIR. Its input is a pipe."""

    def call(*arguments):
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        program = ["env", "--default-signal=INT", stage.program]
        return run.start(*program, *arguments, env={"TMPDIR": work}, cwd=work, text=True, **pipes)

    return call


def interrupt(process, number=signal.SIGINT):
    """Ends a command with a signal, and returns its output."""
    process.send_signal(number)
    assert process.wait(PATIENCE_S) == -number
    return process.stdout.read()


def send(process, text):
    process.stdin.write(text)
    process.stdin.flush()


def follow(dqlite, output, words):
    """Runs the command that the output has after these words."""
    dqlite(*re.search(rf"{words}: dqlite (.*?)(\. |$)", output, re.MULTILINE)[1].split())


def write_file(path, rows):
    with contextlib.closing(sqlite3.connect(path)) as db, db:
        db.execute("CREATE TABLE t (a)")
        db.executemany("INSERT INTO t VALUES (randomblob(1000))", [()] * rows)


def test_a_script_and_an_import_say_how_far_they_are_committed(serve, start, dqlite):
    app = ["-s", serve(1).servers, "app"]
    assert "committed up to statement 1." in dqlite(*app, "CREATE TABLE t (a); SELECT 1; wrong", code=1)
    undone = "PRAGMA foreign_keys = OFF; BEGIN; INSERT INTO t VALUES (0); wrong"
    assert "committed up to" not in dqlite(*app, undone, code=1)

    script = start(*app)
    send(
        script, "INSERT INTO t VALUES (1);\nINSERT INTO t VALUES (2);\nBEGIN;\nDELETE FROM t;\n.print there\n"
    )
    assert script.stdout.readline() == "there\n"
    assert "interrupted. The input is committed up to a statement in line 2." in interrupt(script)
    assert dqlite(*app, "SELECT a FROM t") == "1\n2\n"

    importer = start(*app, ".import --csv /dev/stdin towns")
    send(importer, "name,country\n" + "London and its surroundings,GB\n" * 12000)
    wait_for(
        "rows",
        lambda: dqlite(*app, ".tables towns") and dqlite(*app, "SELECT max(rowid) FROM towns") == "10000\n",
    )
    output = interrupt(importer, signal.SIGTERM)
    assert "is imported above line 5002" in output
    assert 'drop the new table "towns"' in output


def test_an_interrupted_benchmark_drops_its_table(serve, start, dqlite):
    servers = ["-s", serve(1).servers]
    bench = start("bench", *servers, "--clients=1", "--seconds=10m")
    wait_for(
        "rows",
        lambda: (
            dqlite(*servers, "bench", ".tables")
            and dqlite(*servers, "bench", "SELECT 1 FROM dqlite_bench LIMIT 1")
        ),
    )
    assert interrupt(bench) == ""
    assert dqlite(*servers, "bench", ".tables") == ""


def test_a_load_that_fails_names_its_table_and_continues(serve, dqlite, work):
    servers = ["-s", serve(1).servers]
    write_file(work / "file", 400)
    dqlite(*servers, "app", "CREATE TABLE other (a)")
    dqlite("database", "limit", *servers, "app", "200kB")
    assert "the table dqlite_load" in dqlite("load", *servers, "app", "file", code=1)
    dqlite("database", "limit", *servers, "app", "10MB")
    dqlite("load", *servers, "app", "file")
    assert dqlite(*servers, "app", "SELECT count(*) FROM t") == "400\n"


def test_a_restore_that_is_interrupted_or_loses_its_cluster_says_what_the_database_has(
    serve, start, dqlite, work
):
    cluster = serve(1)
    write_file(work / "file", 8000)

    def begin(database):
        options = ["-s", cluster.servers, "--piece-pages=2", f"--timeout={2 * PATIENCE}"]
        restore = start("restore", *options, "--from-file=file", "--to-database", database)
        wait_for("pieces", lambda: cluster.query("PRAGMA freelist_count", database)[0][0] > 4)
        return restore

    assert "interrupted. one has either its old content" in interrupt(begin("one"))
    restore = begin("two")
    cluster.members[0].kill()
    assert restore.wait(PATIENCE_S) == 1
    assert re.search("two (has either its old content|is still empty)", restore.stdout.read())


def test_a_move_that_fails_at_its_end_reports_the_state_of_the_database(serve, start, dqlite, work):
    servers = ["-s", serve(1).servers]
    write_file(work / "app.db", 1)
    blocker = start(*servers, "app")
    send(blocker, "BEGIN IMMEDIATE;\n.print there\n")
    assert blocker.stdout.readline() == "there\n"
    move = start("link", *servers, "--timeout=10m", "--move", "app", "app.db")
    wait_for("the copy", (work / "app.db.before-dqlite.db.partial").exists)
    with open(work / "app.db", "rb"):
        blocker.communicate()
        assert "app.db was not moved. The database app keeps a copy of the file" in move.communicate()[0]
    dqlite("link", *servers, "--move", "app", "app.db")


def test_a_link_without_its_link_marker_says_what_is_written(serve, dqlite, work):
    link = ["link", "-s", serve(1).servers, "--move", "app", "app.db"]
    write_file(work / "app.db", 1)
    (work / ".app.db.dqlite").mkdir()
    output = dqlite(*link, code=1)
    assert "app.db.before-dqlite.db" in output
    assert "it is a link now, but lacks its record" in output
    (work / ".app.db.dqlite").rmdir()
    dqlite(*link)
    assert (work / ".app.db.dqlite").is_file()


def test_an_interrupted_addition_says_how_to_undo_it(serve, launch, start, dqlite):
    cluster = serve(1, "--voters=1")
    new_node = launch("--join", cluster.servers)
    new_node.id = wait_for("the node to join", lambda: cluster.roles().get(new_node.address))[0]
    wait_for("its start", new_node.was_ready)
    dqlite("remove", "-s", cluster.servers, new_node.address)
    # With another id than its own, the node never gets the data.
    add = start("add", "-s", cluster.servers, "--role=voter", "--timeout=10m", 7, new_node.address)
    wait_for("a role", lambda: cluster.roles().get(new_node.address, (0, SPARE))[1] != SPARE)
    output = interrupt(add)
    assert "may have another role" in output
    follow(dqlite, output, "To remove it")
    assert new_node.address not in cluster.roles()


def test_an_interrupted_drain_gives_the_weight_back(serve, start, dqlite):
    cluster = serve(3)
    drained = next(member for member in cluster.members if member is not cluster.leader())
    target = ["-s", cluster.servers, drained.address]
    wait_for("a sound cluster", lambda: start("status", "-s", cluster.servers).wait() == 0)

    def weight():
        return json.loads(dqlite("describe", "--json", *target))["weight"]

    drain = start("drain", *target)
    wait_for("the weight", lambda: weight() != 0 or drain.poll() is not None)
    drain.send_signal(signal.SIGINT)
    drain.wait(PATIENCE_S)
    assert weight() == 0


def test_a_removal_that_may_still_happen_is_not_called_undone(serve, dqlite):
    cluster = serve(3, quick_elections=True)
    leader = cluster.leader()
    lost, removed = (member for member in cluster.members if member is not leader)
    lost.kill()
    output = dqlite(
        "remove", "-s", cluster.servers, "--force", f"--timeout={3 * PATIENCE}", removed.address, code=1
    )
    assert f"{removed.address} may have been removed" in output
