"""`dqlite link --move` and `--move-back`. Plain SQLite says what a file has."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from cluster import wait_for
from suspension import suspend

ROWS = """CREATE TABLE t (a, b); CREATE INDEX i ON t (a); PRAGMA user_version = 7;
    WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100)
    INSERT INTO t SELECT i, randomblob(900) FROM n; DELETE FROM t WHERE a % 7 = 0;"""
UNCOMMITTED = "PRAGMA cache_size = 1; BEGIN; UPDATE t SET a = -a, b = zeroblob(2000);"
# Executes each line of its input on the file, and prints the rows or the error.
PROGRAM = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
for line in sys.stdin:
    try:
        print([db.execute(sql).fetchall() for sql in line.strip().split(";") if sql][-1], flush=True)
    except sqlite3.Error as error:
        print(error, flush=True)
"""


class Site:
    """A node, and a directory for the files of programs."""

    def __init__(self, cluster, stage, run, work):
        self.cluster, self.program, self.run = cluster, stage.program, run
        self.folder = work / "files"
        self.folder.mkdir()

    def link(self, *arguments, before=()):
        """Returns the JSON of the command."""
        command = [*before, self.program, "link", "--json", *arguments]
        done = subprocess.run(command, cwd=self.folder, stdout=subprocess.PIPE, check=False)
        result = json.loads(done.stdout)
        assert (done.returncode, result["result"]) in [(0, "done"), (1, "failed")]
        return result

    def move(self, name, *options, database=None, before=()):
        return self.link(
            "-s", self.cluster.servers, "--move", *options, database or name, name, before=before
        )

    def create(self, name, sql=ROWS):
        with closing(sqlite3.connect(self.folder / name)) as db:
            db.executescript(f"PRAGMA synchronous = OFF; {sql}")
        return self.folder / name

    def start(self, name, before=()):
        """Starts a program on a file. Its method `ask` executes statements."""
        streams = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = self.run.start(*before, sys.executable, "-c", PROGRAM, self.folder / name, **streams)

        def ask(sql):
            print(" ".join(sql.split()), file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        process.ask = ask
        return process

    def content(self, name, is_link=False):
        before = [self.program, "run"] if is_link else []
        queries = "PRAGMA integrity_check; PRAGMA user_version; SELECT sql FROM sqlite_master"
        return self.run(*before, "sqlite3", self.folder / name, queries, ".dump --preserve-rowids")

    def names(self):
        return sorted(file.name for file in self.folder.iterdir())


@pytest.fixture
def site(serve, stage, run, work):
    return Site(serve(1), stage, run, work)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("settings", "left"),
    [
        ("journal_mode = WAL", "db-wal"),
        ("journal_mode = DELETE", "db-journal"),
        ("page_size = 1024", "db-journal"),
    ],
)
def test_the_file_of_a_killed_program_moves_in_and_back_with_just_its_commits(site, settings, left):
    program = site.start("db")
    assert program.ask(f"PRAGMA {settings}; {ROWS} {UNCOMMITTED}") == "[]"
    program.kill()
    program.wait()
    assert (site.folder / left).stat().st_size > 0
    oracle = shutil.copytree(site.folder, site.folder.with_name("oracle"))
    wanted = site.content(oracle / "db")

    result = site.move("db")
    assert result["moved"] and result["kept"] == str(site.folder.resolve() / "db.before-dqlite")
    assert site.names() == [".db.dqlite", "db", "db.before-dqlite"]
    assert site.content("db", is_link=True) == site.content("db.before-dqlite") == wanted
    assert site.move("db")["moved"] is False

    # This is what an interruption before the last rename leaves.
    shutil.copy(site.folder / "db.before-dqlite", site.folder / "db")
    assert site.move("db")["kept"].endswith("db.before-dqlite-2")

    site.cluster.exec("INSERT INTO t VALUES ('in the cluster', 1)", "db")
    wanted = site.content("db", is_link=True)
    assert site.link("--move-back", "db", "--yes")["moved"]
    assert site.names() == ["db", "db.before-dqlite", "db.before-dqlite-2"]
    assert site.content("db") == wanted and "in the cluster" in wanted
    assert site.link("--move-back", "db")["moved"] is False


def test_owner_mode_and_symbolic_links_stay(site):
    file = site.create("real")
    (site.folder / "db").symlink_to("real")
    file.chmod(0o660)
    if os.geteuid() == 0:
        os.chown(file, 1234, 5678)

    def access(name):
        status = (site.folder / name).stat()
        return status.st_uid, status.st_gid, status.st_mode

    wanted = access("real")
    assert site.move("db")["moved"]
    assert access("real") == access("real.before-dqlite") == access(".real.dqlite") == wanted
    assert site.link("--move-back", "db")["moved"]
    assert access("real") == wanted and (site.folder / "db").is_symlink()
    assert site.names() == ["db", "real", "real.before-dqlite"]


def test_files_without_tables_and_with_newer_syntax_move_in_and_back(site):
    newer = """CREATE VIEW v AS SELECT 1; PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = sql || ' IN FUTURE SYNTAX' WHERE name IN ('v', 'i')"""
    for name, sql in ("bare", "PRAGMA user_version = 7"), ("newer", ROWS + newer):
        file = site.create(name, sql)
        before = file.read_bytes()
        assert bool(site.move(name)["notes"]) == (name == "newer")
        assert bool(site.link("--move-back", name)["unchecked"]) == (name == "newer")
        after = file.read_bytes()
        assert after[100:] == before[100:] and after[60:64] == (7).to_bytes(4, "big")


def test_a_database_that_does_not_exist_is_not_moved_back(site):
    site.create("dropped")
    site.move("dropped")
    site.run(site.program, "database", "drop", "-s", site.cluster.servers, "dropped", "--yes")
    site.link("-s", site.cluster.servers, "mistyped", "mistyped")
    for name in "dropped", "mistyped":
        assert f"has no database {name}" in site.link("--move-back", name, "--yes")["error"]
        assert (site.folder / name).read_text().startswith(f"file:{name}?")


def test_a_move_that_could_lose_something_is_refused_and_changes_nothing(site, free_address):
    site.cluster.exec("CREATE TABLE other (a)", "taken")
    for name in "taken", "linked", "damaged", "idle", "fine":
        site.create(name)
    os.link(site.folder / "linked", site.folder / "second")
    with open(site.folder / "damaged", "r+b") as file:
        file.seek(4096)
        file.write(b"\xff" * 100)
    (site.folder / "notes").write_text("no database")
    site.link("-s", site.cluster.servers, "elsewhere", "link")
    site.link("-s", site.cluster.servers, "lost", "lost")
    os.replace(site.create("local"), site.folder / "lost")
    idle = site.start("idle")
    assert idle.ask("SELECT count(*) FROM t") == "[(86,)]"
    before = {name: (site.folder / name).read_bytes() for name in site.names()}

    refusals = {
        "taken": "exists, and differs",
        "linked": "hard links",
        "damaged": "damaged: the file is damaged",
        "idle": f"the process {idle.pid} ",
        "notes": "no link file",
        "link": "another database",
        "missing": "no file",
    }
    for name, reason in refusals.items():
        assert reason in site.move(name)["error"]
    assert "No link" in site.link("-s", free_address(), "--timeout=200ms", "--move", "fine", "fine")["error"]
    for name, reason in {"lost": "no link any more", "notes": "no link file", "missing": "no file"}.items():
        assert reason in site.link("--move-back", name)["error"]
    assert {name: (site.folder / name).read_bytes() for name in site.names()} == before
    assert site.cluster.query("SELECT name FROM sqlite_master", "taken") == [("other",)]

    wanted = site.content("taken")
    assert site.move("taken", "--yes")["moved"] and site.content("taken", is_link=True) == wanted


def test_a_program_that_the_command_cannot_see_gets_an_error_and_loses_no_commit(site):
    blind = ["unshare", "--pid", "--fork", "--mount-proc"]
    if subprocess.run([*blind, "true"], check=False).returncode != 0:
        pytest.skip("no namespace for processes")
    site.create("db")
    program = site.start("db")
    # Without a journal on disk, SQLite does not notice that its file has lost its name.
    assert program.ask("PRAGMA journal_mode = MEMORY; INSERT INTO t VALUES ('early', 1)") == "[]"
    assert site.move("db", before=blind)["moved"]
    assert program.ask("INSERT INTO t VALUES ('late', 1)") == "file is not a database"
    assert site.cluster.query("SELECT a FROM t WHERE b = 1", "db") == [("early",)]

    site.create("busy", f"PRAGMA journal_mode = WAL; {ROWS}")
    program = site.start("busy")
    assert program.ask("SELECT count(*) FROM t") == "[(86,)]"
    assert "another program uses" in site.move("busy", before=blind)["error"]
    assert program.ask("INSERT INTO t VALUES ('late', 1)") == "[]"


def test_nobody_writes_the_file_during_a_move_and_a_killed_one_is_repeated(site):
    site.create("db")
    wanted = site.content("db")
    # The command waits for the write lock of the database.
    site.link("-s", site.cluster.servers, "db", "holder")
    holder = site.start("holder", before=[site.program, "run"])
    assert holder.ask("BEGIN IMMEDIATE") == "[]"
    mover = site.run.start(
        site.program, "link", "-s", site.cluster.servers, "--move", "db", site.folder / "db"
    )
    wait_for("the copy", (site.folder / "db.before-dqlite.partial").exists)
    suspend(mover)
    writer = site.start("db")
    assert writer.ask("PRAGMA busy_timeout = 0; DELETE FROM t") == "database is locked"
    for process in mover, holder, writer:
        process.kill()
        process.wait()
    assert site.content("db") == wanted
    assert site.move("db")["moved"] and site.content("db", is_link=True) == wanted
    assert not [name for name in site.names() if "partial" in name]


def test_the_way_back_is_refused_while_others_use_the_database(site):
    site.create("db")
    site.move("db")
    link = (site.folder / "db").read_bytes()
    writer = site.start("db", before=[site.program, "run"])
    assert writer.ask("BEGIN IMMEDIATE; INSERT INTO t VALUES ('late', 1)") == "[]"
    assert "of other clients" in site.link("--move-back", "db")["error"]
    assert (site.folder / "db").read_bytes() == link
    assert site.names() == [".db.dqlite", "db", "db.before-dqlite"]
    assert writer.ask("COMMIT") == "[]"
    assert site.link("--move-back", "db", "--yes")["moved"] and "'late'" in site.content("db")
    assert writer.ask("INSERT INTO t VALUES ('too late', 1)") == "attempt to write a readonly database"
    site.cluster.exec("INSERT INTO t VALUES ('unlocked', 1)", "db")
    assert site.cluster.query("SELECT a FROM t WHERE b = 1", "db") == [("late",), ("unlocked",)]
