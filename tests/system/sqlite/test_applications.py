"""Applications that others wrote, unchanged, under `dqlite run`. Each does the same on a link as on a file."""

import json
import sqlite3
import urllib.error
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest

from cluster import PATIENCE_S, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

APPLICATIONS = Path(__file__).parent / "applications"
DATASETTE = "datasette==0.65.7"
DAEMON = "python-daemon==3.1.2"
# Without the others, pip builds twenty releases to find these.
HOME_ASSISTANT = ["homeassistant==2027.1.0"]

LIBRARY = """
    CREATE TABLE authors (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE books (id INTEGER PRIMARY KEY, title TEXT, year INTEGER, author INTEGER REFERENCES authors);
    INSERT INTO authors VALUES (1, 'Austen'), (2, 'Melville');
    INSERT INTO books VALUES (1, 'Emma', 1815, 1), (2, 'Persuasion', 1817, 1), (3, 'Moby Dick', 1851, 2);
    CREATE VIRTUAL TABLE books_fts USING fts5 (title, content="books");
    INSERT INTO books_fts (books_fts) VALUES ('rebuild');
    CREATE VIEW late AS SELECT * FROM books WHERE year > 1816;
"""
PAGES = [
    "/app.json",
    "/app/books.json?_labels=on",
    "/app/books.json?_facet=author&_sort_desc=year",
    "/app/books.json?_search=moby",
    "/app/books/2.json",
    "/app/late.json",
    "/app.json?sql=select+count(*)+from+books",
    "/app.json?sql=select+missing",
    "/app/missing.json",
]


@pytest.fixture
def cluster(serve):
    return serve(3)


@pytest.fixture
def places(cluster, stage, run, work):
    """Two paths with the name app.db: one for a file, and a link to the database app."""
    file, link = work / "file/app.db", work / "link/app.db"
    file.parent.mkdir()
    link.parent.mkdir()
    run(stage.program, "link", "-s", cluster.servers, "app", link)
    return file, link


def rows_of(file, sql):
    with closing(sqlite3.connect(file)) as db:
        return db.execute(sql).fetchall()


def test_php(cluster, places, stage, run, builds):
    builds.once("php", lambda run: run("sh", "tests/deps.sh", "php"))
    script = APPLICATIONS / "orders.php"
    on_file, on_link = (run(stage.program, "run", "php", script, path) for path in places)
    assert on_link == on_file and "UNIQUE constraint failed" in on_file and on_file.endswith("ok\n")
    sql = "SELECT id, item, count FROM orders"
    assert cluster.query(sql, "app") == rows_of(places[0], sql) != []


def test_datasette(places, stage, run, python_with, free_address):
    python = python_with(DATASETTE)
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def get(address, page):
        try:
            response = direct.open(f"http://{address}{page}")
        except urllib.error.HTTPError as refusal:
            response = refusal
        except urllib.error.URLError:
            return None
        with response:
            return response.status, response.read().decode()

    def visit(path):
        run(stage.program, "run", "sqlite3", path, f"PRAGMA journal_mode = WAL; {LIBRARY}")
        address = free_address()
        host, port = address.split(":")
        # Its time limits for queries would make the answers depend on the speed of the machine.
        limits = ["sql_time_limit_ms", "facet_time_limit_ms", "facet_suggest_time_limit_ms"]
        settings = [word for limit in limits for word in ("--setting", limit, "600000")]
        command = [python, "-m", "datasette", "serve", path, "--host", host, "--port", port, *settings]
        server = run.start(stage.program, "run", *command)
        wait_for(
            "Datasette", lambda: server.poll() is not None or get(address, "/-/versions.json"), 10 * PATIENCE_S
        )
        answers = {page: get(address, page)[0] for page in ["/", "/app", "/app/books", "/app/books/1"]}
        answers["csv"] = get(address, "/app/books.csv")
        for page in PAGES:
            status, text = get(address, page)
            members = json.loads(text).items()
            stable = {name: value for name, value in members if name not in ("query_ms", "size")}
            answers[page] = status, json.dumps(stable).replace(address, "HOST")
        run(stage.program, "run", "sqlite3", path, "INSERT INTO books VALUES (4, 'Typee', 1846, 2)")
        answers["new"] = get(address, "/app/books/4.json?_shape=array")
        server.terminate()
        server.wait()
        return answers

    on_file, on_link = map(visit, places)
    assert on_link == on_file
    assert on_file["/"] == 200 and "Typee" in on_file["new"][1]
    assert "Moby Dick" in on_file["/app/books.json?_search=moby"][1]


def test_python_daemon(cluster, places, stage, run, python_with):
    python = python_with(DAEMON)
    reports = []
    for path in places:
        run(stage.program, "run", python, APPLICATIONS / "service.py", path)
        wait_for("the daemon's report", path.with_name("report").exists, 10 * PATIENCE_S)
        reports.append({file.name: file.read_text() for file in path.parent.glob("[rl]*")})
    assert reports[1] == reports[0]
    assert reports[0]["report"] == "ok" and reports[0]["log0"].count("\n") == 20
    sql = "SELECT text FROM events"
    assert cluster.query(sql, "app") == rows_of(places[0], sql) != []


def test_home_assistant(cluster, stage, run, work, python_with, clients_python):
    python = python_with(*HOME_ASSISTANT, python=clients_python)
    database = work / "home/home-assistant_v2.db"
    database.parent.mkdir()
    run(stage.program, "link", "-s", cluster.servers, "home", database)

    def start(state):
        return run(stage.program, "run", python, APPLICATIONS / "home.py", database.parent, state)

    def recorded():
        sql = "SELECT state FROM states JOIN states_meta m USING (metadata_id) WHERE m.entity_id = 'sensor.test'"
        return [state for (state,) in cluster.query(f"{sql} ORDER BY state_id", "home")]

    assert "recorded first" in start("first")
    assert recorded() == ["first"]
    for member in cluster.members:
        member.stop()
    assert "recorded during" not in start("during")
    for member in cluster.members:
        member.start()
    cluster.leader()
    assert "recorded next" in start("next")
    assert recorded() == ["first", "next"]
    assert not database.exists() or not database.read_bytes().startswith(b"SQLite")
