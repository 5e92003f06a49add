"""Commands that meet a missing or empty database do not mislead their user."""

import json
import subprocess


def test_a_misplaced_or_mistyped_command_fails(serve, dqlite, stage):
    servers = "-s", serve(1).servers
    for line in (*servers, "status"), ("stauts", *servers), ("whatever", *servers):
        assert "no SQL was given" in dqlite(*line, code=2)
    assert dqlite(*servers, "shop") == ""
    for script, code in ("-- nothing\n.quit\n", 2), (".cluster\n", 0), ("PRAGMA user_version=1;", 0), ("", 0):
        done = subprocess.run([stage.program, *servers, "status"], input=script, text=True, check=False)
        assert done.returncode == code, script
    piped = [stage.program, *servers, "stauts"]
    done = subprocess.run(piped, input="SELECT 1;", text=True, capture_output=True, check=True)
    assert done.stdout == "1\n" and "For the command, write: dqlite status" in done.stderr


def test_link_names_a_remedy_for_an_empty_database(serve, dqlite, run, work):
    cluster = serve(1)
    link = "link", "-s", cluster.servers, "app", "db"
    assert json.loads(dqlite(*link, "--json"))["database_is_empty"]
    cluster.exec("CREATE TABLE a (a); CREATE TABLE b (b); DROP TABLE a; DROP TABLE b", "app")
    assert f"remove {work}/db and {work}/.db.dqlite" in dqlite(*link)
    for name in "db", ".db.dqlite":
        (work / name).unlink()
    run("sqlite3", work / "db", "CREATE TABLE users AS SELECT 'admin' AS name")
    assert "is empty" not in dqlite(*link, "--move") + dqlite(*link)
    assert cluster.query("SELECT name FROM users", "app") == [("admin",)]
