"""`dqlite undo`: the search, the report, the refusals, and the cases that random histories do not reach."""

import json
import os
import subprocess
import threading
import time
from datetime import UTC, datetime, timedelta

import pytest

from cluster import PATIENCE_S, wait_for
from harness.accidents import Machine
from harness.backups import DUMP, start_bucket

SCHEMA = """
    CREATE TABLE project (id INTEGER PRIMARY KEY, name UNIQUE);
    CREATE TABLE person (id INTEGER PRIMARY KEY, project REFERENCES project ON DELETE SET NULL, note);
    CREATE TABLE bill (id INTEGER PRIMARY KEY AUTOINCREMENT, payer REFERENCES person ON DELETE CASCADE);
    CREATE TABLE log (deed);
    CREATE TRIGGER created AFTER INSERT ON project BEGIN INSERT INTO log VALUES ('created'); END;
    INSERT INTO project VALUES (1, 'trip'), (2, 'flat');
    INSERT INTO person (project) VALUES (1), (1), (2);
    INSERT INTO bill (payer) VALUES (1), (2), (3)"""
TRIP = "SELECT count(*) FROM project WHERE name = 'trip'"


class Shop:
    """The database `shop`, whose backup of all databases is in the directory `all`."""

    def __init__(self, cluster, dqlite):
        self.cluster, self.dqlite = cluster, dqlite
        self.servers = ["-s", cluster.servers]
        self.commit(SCHEMA)
        self.back_up()

    def commit(self, sql):
        """Returns the index of the last commit."""

        def with_foreign_keys(client):
            client.exec(f"PRAGMA foreign_keys = ON; {sql}")
            return client.query("SELECT commit_index FROM dqlite_status")[0][0]

        return self.cluster.on_leader(with_foreign_keys, database="shop")

    def rows(self, sql):
        return self.cluster.query(sql, "shop")

    def dump(self):
        return self.dqlite(*self.servers, "shop", ".dump")

    def back_up(self):
        self.dqlite("backup", *self.servers, "--all", "all")

    def undo(self, *options, code=0):
        return self.dqlite("undo", *self.servers, "shop", "--from-backup=all", *options, code=code)

    def refusal(self, *options):
        """Returns the output of an undo that must fail and change nothing."""
        before = self.rows("SELECT commit_index FROM dqlite_status")
        output = self.undo(*options, "--yes", code=1)
        assert self.rows("SELECT commit_index FROM dqlite_status") == before
        return output


@pytest.fixture
def shop(serve, dqlite):
    return Shop(serve(1), dqlite)


@pytest.mark.smoke
def test_a_delete_is_reverted_with_its_side_effects_and_only_once(shop):
    earlier = shop.commit("DELETE FROM bill WHERE id = 3")
    mistake = shop.commit("DELETE FROM project WHERE name = 'trip'")
    shop.commit("INSERT INTO log VALUES ('unrelated')")
    later = shop.commit(
        "BEGIN; UPDATE person SET note = 'kept' WHERE id = 1; UPDATE log SET deed = 'edited' WHERE rowid = 3; END"
    )
    plan = json.loads(shop.undo("--was-true", TRIP, "--dry-run", "--json"))
    assert [commit["index"] for commit in plan["commits"]] == [mistake]
    assert [commit["index"] for commit in plan["neighbours"]] == [earlier, later]
    assert [table["name"] for table in plan["neighbours"][1]["tables"]] == ["log", "person"]
    counts = {table["name"]: [table["insert"], table["delete"], table["update"]] for table in plan["tables"]}
    assert counts == {"project": [1, 0, 0], "person": [0, 0, 2]}
    assert "--yes" in shop.undo("--was-true", TRIP, code=1)
    assert shop.rows(TRIP) == [(0,)]

    output = shop.undo("--was-true", TRIP, "--yes")
    assert "insert id = 1, name = 'trip'" in output and "project from NULL to 1" in output
    assert shop.rows("SELECT * FROM person") == [(1, 1, "kept"), (2, 1, None), (3, 2, None)]
    assert shop.rows("SELECT id FROM bill") == [(1,), (2,)]
    assert shop.rows("SELECT deed FROM log") == [("created",), ("created",), ("edited",)]
    assert "already reverted" in shop.refusal("--was-true", TRIP)
    # The database now looks as it did after the mistake, but this deletion was made on purpose.
    again = shop.commit("DELETE FROM project WHERE name = 'trip'")
    assert "already reverted" in shop.refusal("--index", mistake)
    output = shop.refusal("--was-true", TRIP)
    assert "more than once" in output and f"commit {mistake} " in output and f"commit {again} " in output


def test_a_search_that_finds_no_single_mistake_says_why(shop):
    def moment(seconds):
        return (between + timedelta(seconds=seconds)).isoformat(timespec="milliseconds")

    first = shop.commit("DELETE FROM project WHERE id = 2")
    shop.commit("INSERT INTO project VALUES (2, 'again')")
    time.sleep(0.6)
    between = datetime.now(UTC)
    time.sleep(0.6)
    second = shop.commit("DELETE FROM project WHERE id = 2")
    for query, reason in {
        TRIP: "still true",
        "SELECT count(*) FROM project WHERE id = 9": "not true in any state",
        "SELECT name FROM project": "which SQL counts as false",
        "SELECT count(*) FROM projcet": "no such table: projcet",
        "SELECT count(*) FORM project": "syntax error",
        "SELECT * FROM project WHERE id = 2": "one column",
        "DELETE FROM project RETURNING 1": "one column",
        "SELECT 1; SELECT 2": "more than one statement",
    }.items():
        assert reason in shop.refusal("--was-true", query), query
    query = "-- Any value but 0 is true.\nSELECT id / 4.0 FROM project WHERE id = 2;"
    # The search adds a margin of two seconds to each time.
    assert "more than once" in shop.refusal("--was-true", query, "--since", moment(0))
    assert f"The mistake is commit {second}," in shop.undo(
        "--was-true", query, "--since", moment(2), "--dry-run"
    )
    assert "not in the past" in shop.refusal("--was-true", query, "--since", moment(3600))
    assert "after --until" in shop.refusal("--was-true", query, "--until", moment(-3600))
    output = shop.undo("--was-true", query, "--until", moment(-2), "--dry-run", code=1)
    assert f"The mistake is commit {first}," in output and "given its key to another row" in output
    assert f"The last commit is {second}" in shop.refusal("--index", second + 5)
    assert "ends in the future" in shop.refusal("--index", f"{first}-{second}0")
    assert "no state before" in shop.refusal("--index", 1)
    assert "lower index" in shop.undo("--index", "9-8", code=2)


def test_a_query_that_is_true_again_leads_to_the_conflict_or_to_the_index(shop, monkeypatch):
    mistake = shop.commit("DELETE FROM project WHERE id = 2")
    shop.commit("INSERT INTO project (name) VALUES ('new')")
    assert "given its key" in shop.refusal("--was-true", "SELECT count(*) FROM project WHERE id = 2")
    assert "has 1 conflict" in shop.undo("--index", mistake, "--print-sql")
    mistake = shop.commit("DELETE FROM bill")
    shop.commit("INSERT INTO bill (payer) VALUES (1)")
    assert f"anyway, use --index {mistake}" in shop.refusal("--was-true", "SELECT count(*) FROM bill")
    monkeypatch.setenv("TMPDIR", "/missing")
    assert "Set TMPDIR" in shop.refusal("--index", mistake)


def test_a_query_that_scans_a_large_table_still_finds_the_exact_commit(shop):
    shop.commit(
        "CREATE TABLE wide (id INTEGER PRIMARY KEY, v); WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n"
        " WHERE i < 3000) INSERT INTO wide SELECT i, zeroblob(3000) FROM n"
    )
    updates = [f"UPDATE wide SET v = 'x{number}' || v WHERE id = {number}" for number in range(1, 200)]
    shop.commit("; ".join(updates[:150]))
    mistake = shop.commit("DELETE FROM wide WHERE id = 3000")
    shop.commit("; ".join(updates[150:]))
    output = shop.undo("--was-true", "SELECT count(*) FROM wide WHERE +id = 3000", "--yes")
    assert f"The mistake is commit {mistake}," in output and "not run after every commit" in output


CONFLICTS = {
    "a reused id looks like the updated row": (
        "UPDATE person SET note = 'wrong'",
        "DELETE FROM person WHERE id = 3; INSERT INTO person VALUES (3, 2, 'wrong')",
        "person (id = 3): commit {first} has deleted it",
    ),
    "a reused id looks like the parent": (
        "DELETE FROM bill",
        "DELETE FROM person WHERE id = 3; INSERT INTO person (project) VALUES (1)",
        "restored rows would refer to it",
    ),
    "a counter that is back at its old value": (
        "UPDATE person SET project = project + 1 WHERE id < 3",
        "UPDATE person SET project = project - 1 WHERE id = 1",
        "set project to 1, after the mistake had changed it from 1 to 2",
    ),
    "a unique value": (
        "DELETE FROM project WHERE id = 1",
        "INSERT INTO project VALUES (7, 'trip')",
        "UNIQUE",
    ),
    "a reference": (
        "INSERT INTO project VALUES (7, 'new')",
        "UPDATE person SET project = 7",
        "person (project = 7): 3 rows would refer to a missing row of project",
    ),
    "an added column": (
        "INSERT INTO person VALUES (7, 1, 1)",
        "ALTER TABLE person ADD COLUMN age; UPDATE person SET age = 5",
        "has changed it",
    ),
    "a removed column": (
        "DELETE FROM person",
        "ALTER TABLE person RENAME note TO remark",
        "changed a column",
    ),
    "a table of the same name": (
        "DROP TABLE bill",
        "CREATE TABLE bill (other)",
        "created a table of this name",
    ),
    "a view of the same name": (
        "DROP TABLE bill",
        "CREATE VIEW bill AS SELECT 1",
        "name of the dropped table",
    ),
    "ALTER TABLE": ("ALTER TABLE bill ADD COLUMN amount", "", "altered the table bill"),
    "DROP TRIGGER": ("DROP TRIGGER created", "", "dropped the trigger created"),
    "user_version": (
        "PRAGMA user_version = 5",
        "",
        "restore --from-backup all/shop --index {before} --to-file",
    ),
    "VACUUM": ("VACUUM", "", "nothing to revert"),
}


def test_conflicts_and_other_changes_of_the_schema_change_nothing(serve, dqlite, work):
    cluster = serve(1)
    for name, (mistake, later, reason) in CONFLICTS.items():
        shop = Shop(cluster, dqlite)
        index = shop.commit(mistake)
        shop.commit(later)
        assert reason.format(first=index + 1, before=index - 1) in shop.refusal("--index", index), name
        dqlite("database", "drop", *shop.servers, "shop", "--yes")
    shop = Shop(cluster, dqlite)
    assert "was dropped" in shop.refusal("--index", index)


SPECIAL_SCHEMAS = """
    CREATE VIRTUAL TABLE area USING rtree (id, low, high, +label); INSERT INTO area VALUES (1, 0.5, 2, 'a'), (2, 3, 4, 'b');
    CREATE VIRTUAL TABLE notes USING fts4 (body); INSERT INTO notes VALUES ('one'), ('two');
    CREATE TABLE docs (body); INSERT INTO docs VALUES ('ash'), ('elm');
    CREATE VIRTUAL TABLE found USING fts4 (content=docs, body); INSERT INTO found (found) VALUES ('rebuild');
    CREATE TABLE [odd "name] (k TEXT PRIMARY KEY, v); INSERT INTO [odd "name] VALUES (NULL, 1), (NULL, CAST(x'e9' AS TEXT));
    CREATE TABLE orphan (id INTEGER PRIMARY KEY, project REFERENCES project);
    PRAGMA foreign_keys = OFF; INSERT INTO orphan VALUES (1, 99)"""
SPECIAL_MISTAKES = [
    "UPDATE project SET name = NULL; UPDATE project SET name = CASE id WHEN 1 THEN 'flat' ELSE 'trip' END",
    "UPDATE area SET high = 9 WHERE id = 1; DELETE FROM area WHERE id = 2; UPDATE notes SET body = 'wrong'",
    "DELETE FROM found WHERE docid = 1; DELETE FROM docs WHERE rowid = 1",
    'DELETE FROM [odd "name] WHERE v <> 1; UPDATE [odd "name] SET v = 2; DELETE FROM orphan',
    "DELETE FROM bill; DELETE FROM sqlite_sequence",
    "DROP TABLE notes; DROP TABLE area; DROP TABLE found; DROP TABLE docs; DROP TABLE bill",
]


def test_virtual_tables_swaps_null_keys_and_old_orphans_come_back(shop):
    def content():
        tables = ["project", "area", "notes", "docs", '[odd "name]', "orphan", "bill", "sqlite_sequence"]
        queries = [f"SELECT * FROM {table}" for table in tables]
        queries += [
            "SELECT docid FROM found WHERE body MATCH 'ash'",
            "SELECT sql FROM sqlite_master ORDER BY name",
        ]
        queries += ["SELECT docid FROM notes WHERE body MATCH 'two'", "PRAGMA integrity_check"]
        return shop.dqlite(
            *shop.servers,
            "shop",
            "--format=json",
            "; ".join(queries).replace("* FROM [odd", "k, hex(v) FROM [odd"),
        )

    shop.commit(SPECIAL_SCHEMAS)
    expected = content()
    for mistake in SPECIAL_MISTAKES:
        shop.undo("--index", shop.commit(f"BEGIN; {mistake}; COMMIT"), "--yes")
        assert content() == expected, mistake


@pytest.mark.parametrize("pragma", ["encoding = 'UTF-16be'", "auto_vacuum = FULL"])
def test_other_kinds_of_file(pragma, shop, run, work):
    rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION SELECT i + 1 FROM n WHERE i < 100) SELECT 'é' || i, zeroblob(i * 60) FROM n"
    schema = "CREATE TABLE a (k PRIMARY KEY, v); CREATE TABLE b (k PRIMARY KEY, v) WITHOUT ROWID"
    run(
        "sqlite3", work / "other.db", f"PRAGMA {pragma}; {schema}; INSERT INTO a {rows}; INSERT INTO b {rows}"
    )
    shop.dqlite("database", "drop", *shop.servers, "shop", "--yes")
    shop.dqlite("restore", *shop.servers, "--from-file=other.db", "--to-database=shop")
    expected = sorted(shop.dump().splitlines())
    for mistake in (
        "DELETE FROM b WHERE k > 'é3'; UPDATE a SET v = 1",
        "DROP TABLE a",
        "INSERT INTO a VALUES (1, zeroblob(99999))",
    ):
        shop.undo("--index", shop.commit(f"BEGIN; {mistake}; COMMIT"), "--yes")
        assert sorted(shop.dump().splitlines()) == expected, mistake
    assert shop.rows("PRAGMA integrity_check") == [("ok",)]


def test_gaps_and_damaged_files_hide_only_their_own_commits(serve, dqlite, work):
    shop = Shop(serve(1, "--snapshot-threshold=8", "--snapshot-trailing=8"), dqlite)

    def lose_the_log():
        index = shop.commit("")
        wait_for(
            "a snapshot",
            lambda: (
                shop.commit("INSERT INTO log VALUES (1);" * 20)
                and shop.rows("SELECT snapshot_index FROM dqlite_status")[0][0] > index + 30
            ),
        )

    known = shop.commit("DELETE FROM bill WHERE id = 1")
    conflicting = shop.commit("UPDATE person SET note = 'wrong' WHERE id = 2")
    shop.back_up()
    lost = shop.commit("DELETE FROM project WHERE name = 'trip'")
    shop.commit("UPDATE person SET note = 'later' WHERE id = 2")
    lose_the_log()
    # At first the gap reaches up to the live database, and then up to a new base backup.
    for _ in range(2):
        assert "in a gap" in shop.refusal("--was-true", TRIP)
        assert "in a gap" in shop.refusal("--index", lost)
        assert "a commit in the gap" in shop.refusal("--index", conflicting)
        shop.undo("--index", known, "--dry-run")
        shop.back_up()
    last = shop.commit("INSERT INTO log VALUES (2)")
    shop.back_up()
    (newest,) = work.glob(f"all/shop/changes-{last - 1:012}-{last:012}-*")
    newest.write_bytes(newest.read_bytes()[:-40])
    assert f"{newest.name} is damaged" in shop.undo("--index", known, "--yes")
    assert shop.rows("SELECT id FROM bill") == [(1,), (2,), (3,)]


@pytest.mark.parametrize("sources", ["all", "first"])
def test_restore_verify_and_undo_read_the_same_commits_after_a_damaged_merged_file(
    serve, dqlite, run, work, monkeypatch, sources
):
    cluster = serve(1, "--snapshot-threshold=8", "--snapshot-trailing=8")
    # The backup merges the files of each 20 minutes. All mistakes here fall into one such period.
    machine = Machine(run, work, "backup")
    for name, value in machine.env.items():
        monkeypatch.setenv(name, value)
    shift_s = 1201 - int(time.time()) % 1200
    machine.set_clock(shift_s)
    cluster.allow_elections()
    cluster.members[0].enter = machine.enter
    cluster.members[0].restart()
    shop = Shop(cluster, dqlite)
    mistakes = []
    for number in 1, 2, 3:
        mistakes.append(shop.commit(f"DELETE FROM bill WHERE id = {number}"))
        shop.back_up()
    small = set(work.glob("all/shop/changes-*"))
    machine.set_clock(shift_s + 1500)
    shop.commit("INSERT INTO log VALUES (1)")
    shop.back_up()
    added = set(work.glob("all/shop/changes-*")) - small
    (merged,) = (file for file in added if int(file.name.split("-")[1]) < mistakes[0])
    merged.write_bytes(merged.read_bytes()[:-1])
    for file in small:
        if sources == "first" and int(file.name.split("-")[2]) >= mistakes[1]:
            file.unlink(missing_ok=True)
    wait_for(
        "a snapshot",
        lambda: (
            shop.commit("INSERT INTO log VALUES (1);" * 20)
            and shop.rows("SELECT snapshot_index FROM dqlite_status")[0][0] > mistakes[2] + 30
        ),
    )
    verified = dqlite("backup", "verify", "all", code=1)
    assert verified.count(" is damaged") == 1 and merged.name in verified
    for index, code in (mistakes[0], 0), (mistakes[1], int(sources == "first")):
        restore = "restore", "--from-backup=all/shop", "--index", index, "--to-file=state.db", "--yes"
        assert merged.name in dqlite(*restore, code=code) or index == mistakes[0]
        output = shop.undo("--index", index, "--dry-run", code=code)
        assert merged.name in output and ("in a gap" in output) == bool(code)


def test_a_backup_of_another_database_or_cluster_is_refused(shop, launch, dqlite):
    mistake = shop.commit("DELETE FROM bill")
    shop.back_up()
    other = ["-s", launch().address]
    dqlite(*other, "shop", f"{SCHEMA}; DELETE FROM bill")
    dqlite(*shop.servers, "copy", f"{SCHEMA}; DELETE FROM bill")
    for servers, database in (other, "shop"), (shop.servers, "copy"):
        output = dqlite(
            "undo", *servers, database, "--from-backup=all/shop", "--index", mistake, "--yes", code=1
        )
        assert "backup of another database" in output
        assert dqlite(*servers, database, "SELECT count(*) FROM bill") == "0\n"


def test_a_conflict_that_arises_during_the_question_is_found(shop, stage, work):
    mistake = shop.commit("DELETE FROM project WHERE id = 2")
    keyboard, terminal = os.openpty()
    arguments = [stage.program, "undo", *shop.servers, "shop", "--from-backup=all", f"--index={mistake}"]
    with subprocess.Popen(arguments, cwd=work, stdin=terminal, stdout=subprocess.PIPE, text=True) as command:
        output = ""
        while not output.endswith("Type yes: "):
            output += command.stdout.read(1) or pytest.fail(output)
        # This also shows that the command holds no lock while it waits.
        shop.commit("INSERT INTO project (name) VALUES ('new')")
        os.write(keyboard, b"yes\n")
        assert "given its key to another row" in command.communicate(timeout=PATIENCE_S)[0]
    os.close(keyboard)
    os.close(terminal)
    assert command.returncode == 1
    assert shop.rows("SELECT name FROM project ORDER BY id") == [("trip",), ("new",)]


def test_no_write_of_a_running_application_is_lost(shop):
    shop.commit("UPDATE person SET note = 0")
    mistake = shop.commit("DELETE FROM project WHERE name = 'trip'")
    has_ended = threading.Event()
    commits = []

    def write():
        while not has_ended.is_set():
            commits.append(shop.commit("UPDATE person SET note = note + 1"))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        index = json.loads(shop.undo("--index", mistake, "--yes", "--json"))["index"]
        wait_for("a later write", lambda: commits[-1] > index)
    finally:
        has_ended.set()
        writer.join()
    assert shop.rows("SELECT project, note FROM person") == [(project, len(commits)) for project in (1, 1, 2)]


@pytest.mark.long
def test_an_encrypted_backup_in_a_bucket_needs_the_right_to_write_pages(
    minio, dqlite, launch, run, work, free_address, monkeypatch
):
    start_bucket(minio, run, work, free_address(), monkeypatch)
    (work / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(work / "tmp"))
    dqlite("certificate", "cluster")
    dqlite("certificate", "client", "backup", "--rights", "dump", "--database", "*")
    dqlite("certificate", "client", "shop", "--database", "shop")
    run("age-keygen", "-o", work / "key.txt")
    servers = ["-s", launch("-c", "cluster.crt", "-k", "cluster.key").address]
    application = [*servers, "-c", "shop.crt", "-k", "shop.key"]
    for sql in SCHEMA, "DELETE FROM project":
        dqlite(*application, "shop", sql)
        dqlite("backup", *servers, *DUMP, "--encryption-key=key.txt", "--all", "s3://backups/all")
    undo = ["undo", "shop", "--from-backup=s3://backups/all", "--was-true", TRIP, "--yes"]
    assert "--encryption-key" in dqlite(*undo, *application, code=1)
    assert "write-pages" in dqlite(*undo, *servers, *DUMP, "--encryption-key=key.txt", code=1)
    dqlite(*undo, *application, "--encryption-key=key.txt")
    assert dqlite(*application, "shop", TRIP) == "1\n"
    assert [path for path in (work / "tmp").rglob("*") if path.is_file()] == []
