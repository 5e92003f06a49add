"""`dqlite undo`: the search, the report, the refusals, and the cases that random histories do not reach."""

import json
import os
import re
import sqlite3
import subprocess
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import pairwise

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
    "a changed key, and then a deletion": (
        "UPDATE bill SET id = id + 10",
        "DELETE FROM bill WHERE id = 12",
        "bill (id = 12): commit {first} has deleted it, or changed its key",
    ),
    "a wrong row that got another key": (
        "INSERT INTO bill VALUES (7, 1)",
        "UPDATE bill SET id = 8 WHERE id = 7",
        "or changed its key",
    ),
    "shifted keys, and then an edit": (
        "PRAGMA foreign_keys = OFF; UPDATE project SET id = id - 1",
        "ALTER TABLE project ADD COLUMN budget; UPDATE project SET budget = 1 WHERE id = 1",
        "project (id = 1): commit",
    ),
    "a name that now means another parent": (
        "DELETE FROM ticket",
        "UPDATE project SET name = 'past' WHERE id = 1; INSERT INTO project VALUES (3, 'trip')",
        "project (id = 1): commit {first} has changed the value by which",
    ),
    "a rotated table": (
        "DELETE FROM log WHERE rowid = 1",
        "BEGIN; ALTER TABLE log RENAME TO old_log; CREATE TABLE log (deed); COMMIT",
        "log: commit {first} has probably replaced it",
    ),
    "a table that was dropped and created again": (
        "DELETE FROM bill",
        "BEGIN; DROP TABLE bill; CREATE TABLE bill (id INTEGER PRIMARY KEY AUTOINCREMENT, payer); COMMIT",
        "bill: commit {first} has probably replaced it",
    ),
    "a renamed column whose name is used again": (
        "DELETE FROM person WHERE id = 3",
        "BEGIN; ALTER TABLE person RENAME note TO remark; ALTER TABLE person ADD COLUMN note; COMMIT",
        "changed a column",
    ),
    "a column that was dropped and added again": (
        "DELETE FROM person WHERE id = 3",
        "UPDATE person SET note = id; BEGIN; ALTER TABLE person DROP note; ALTER TABLE person ADD note; COMMIT",
        "has probably replaced it, or a column",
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
        if "ticket" in mistake:
            shop.commit(
                "CREATE TABLE ticket (project REFERENCES project (name)); INSERT INTO ticket VALUES ('trip')"
            )
        index = shop.commit(mistake)
        shop.commit(later)
        assert reason.format(first=index + 1, before=index - 1) in shop.refusal("--index", index), name
        dqlite("database", "drop", *shop.servers, "shop", "--yes")
    shop = Shop(cluster, dqlite)
    assert "was dropped" in shop.refusal("--index", index)


def test_a_migration_that_replaces_nothing_is_no_conflict_but_is_named(shop):
    shop.commit("UPDATE person SET note = id; INSERT INTO person (id) VALUES (4), (5), (6)")
    mistake = shop.commit(
        "BEGIN; DELETE FROM person WHERE id = 4; UPDATE person SET project = 2 WHERE id = 1; END"
    )
    edit = shop.commit("UPDATE person SET note = 'edited' WHERE id = 1")
    shop.commit("UPDATE person SET note = 'unrelated' WHERE id = 2")
    migration = shop.commit(
        "BEGIN; ALTER TABLE person ADD age; CREATE INDEX by_age ON person (age); ALTER TABLE project ADD budget; END"
    )
    backfill = shop.commit("UPDATE person SET age = 30 WHERE id > 1")
    plan = json.loads(shop.undo("--index", mistake, "--dry-run", "--json"))
    assert [(commit["index"], commit["effect"]) for commit in plan["later_commits"]] == [
        (edit, "changes_affected_rows"),
        (migration, "adds_column"),
        (backfill, "changes_most_rows"),
    ]
    assert "person: changed most rows" in shop.undo("--index", mistake, "--yes")
    assert shop.rows("SELECT * FROM person WHERE id IN (1, 4)") == [
        (1, 1, "edited", None),
        (4, None, None, None),
    ]


# Each mistake is an obstacle for those before it.
CHAINS = [
    [
        "DELETE FROM bill WHERE payer = 3",
        "DELETE FROM person WHERE id = 3",
        "DELETE FROM project WHERE id = 2",
    ],
    [
        "UPDATE person SET note = 1",
        "UPDATE person SET note = 2, project = 1",
        "DELETE FROM person WHERE id = 2",
    ],
    ["INSERT INTO person VALUES (7, 1, 1)", "UPDATE person SET note = 2", "DELETE FROM person WHERE id = 7"],
    ["DELETE FROM project WHERE id = 2", "INSERT INTO project VALUES (2, 'new')"],
    ["DELETE FROM log WHERE deed = 'created'", "INSERT INTO log VALUES ('created')"],
    ["UPDATE bill SET payer = 1", "DROP TABLE bill"],
]


@pytest.mark.parametrize("is_one_by_one", [False, True])
def test_several_commits_are_undone_and_those_between_them_stay(shop, is_one_by_one):
    def content():
        return sorted(line for line in shop.dump().splitlines() if "other" not in line)

    shop.commit("CREATE TABLE other (n)")
    expected = content()
    for chain in CHAINS:
        shop.commit("DELETE FROM other")
        indexes = []
        for mistake in chain:
            indexes.insert(0, str(shop.commit(mistake)))
            shop.commit("INSERT INTO other VALUES (1)")
        shop.refusal("--index", indexes[-1])
        for index in indexes if is_one_by_one else [",".join(indexes)]:
            shop.undo("--index", index, "--yes")
        assert (content(), shop.rows("SELECT count(*) FROM other")) == (expected, [(len(chain),)]), chain


def test_a_later_mistake_that_changes_the_schema_and_a_table_without_a_key_is_undone(shop):
    shop.commit("CREATE TABLE spare (n)")
    expected = shop.dump()
    first = shop.commit("UPDATE person SET note = 'wrong'")
    second = shop.commit("BEGIN; DROP TABLE spare; UPDATE log SET deed = 'wrong'; COMMIT")
    shop.undo("--index", f"{first},{second}", "--yes")
    assert sorted(shop.dump().splitlines()) == sorted(expected.splitlines())


def test_a_commit_between_two_mistakes_is_checked_like_a_later_one(shop):
    first = shop.commit("UPDATE person SET project = 2")
    shop.commit("UPDATE person SET note = 'kept' WHERE id = 1")
    second = shop.commit("DELETE FROM person WHERE id = 1")
    output = shop.undo("--index", first, "--index", f"{second},{second}", "--yes")
    assert f"Reverted commits {first}, {second} of shop" in output
    assert shop.rows("SELECT * FROM person") == [(1, 1, "kept"), (2, 1, None), (3, 2, None)]
    first = shop.commit("UPDATE person SET note = 'wrong'")
    between = shop.commit("UPDATE person SET note = 'meant' WHERE id = 1")
    second = shop.commit("DELETE FROM person WHERE id = 1")
    assert f"commit {between} has set note" in shop.refusal("--index", f"{first},{second}")


def test_only_a_row_whose_rowid_is_taken_gets_another_and_only_if_nothing_refers_to_it(shop):
    shop.commit("CREATE TABLE tag (name TEXT PRIMARY KEY); INSERT INTO tag VALUES ('a'), ('b'), ('c'), ('d')")
    mistake = shop.commit("DELETE FROM tag WHERE name > 'a'")
    shop.commit("INSERT INTO tag VALUES ('e')")
    assert "The rowid changes for 1 row of tag" in shop.undo("--index", mistake, "--yes")
    assert shop.rows("SELECT rowid, name FROM tag ORDER BY 1") == list(enumerate("aecdb", start=1))

    shop.commit("CREATE TABLE label (tag_id); INSERT INTO label SELECT rowid FROM tag")
    mistake = shop.commit("DELETE FROM tag WHERE name = 'b'")
    shop.commit("INSERT INTO tag VALUES ('f')")
    assert "its rowid 5, to which label.tag_id may refer" in shop.refusal("--index", mistake)


@pytest.mark.parametrize(
    ("body", "is_conflict"),
    [
        ("INSERT INTO log (deed) VALUES ('paid'); UPDATE person SET note = 1 WHERE rowid = new.payer", False),
        ("INSERT INTO log (rowid, deed) VALUES (new.id, 'paid')", True),
        ("INSERT INTO log VALUES ('paid'); UPDATE person SET note = last_insert_rowid()", True),
        ("INSERT INTO log VALUES ('paid'); DELETE FROM log WHERE rowid = new.id", True),
    ],
)
def test_a_trigger_that_only_adds_rows_does_not_refer_to_their_rowids(shop, body, is_conflict):
    shop.commit(f"CREATE TRIGGER paid AFTER INSERT ON bill BEGIN {body}; END")
    shop.commit("INSERT INTO log (rowid, deed) VALUES (100, 'first'), (101, 'second')")
    mistake = shop.commit("DELETE FROM log WHERE deed = 'second'")
    shop.commit("INSERT INTO log VALUES ('third')")
    if is_conflict:
        assert "its rowid 101, to which paid may refer" in shop.refusal("--index", mistake)
    else:
        assert "The rowid changes for 1 row of log" in shop.undo("--index", mistake, "--yes")


# Makes SQLite claim to be another release, in which abs(7) is 8.
OTHER_SQLITE = """
#include <sqlite3.h>
static void off_by_one(sqlite3_context *context, int count, sqlite3_value **values) {
    sqlite3_result_int(context, sqlite3_value_int(values[count - 1]) + (sqlite3_value_int(values[0]) == 7));
}
static int override(sqlite3 *db) {
    int flags = SQLITE_UTF8 | SQLITE_DETERMINISTIC | SQLITE_INNOCUOUS;
    return sqlite3_create_function(db, "abs", 1, flags, 0, off_by_one, 0, 0);
}
__attribute__((constructor)) static void load(void) { sqlite3_auto_extension((void (*)(void))override); }
int sqlite3_libversion_number(void) { return 3999000; }
"""


def test_values_that_another_sqlite_computes_differently_are_refused(shop, run, work, monkeypatch):
    (work / "other.c").write_text(OTHER_SQLITE)
    run("cc", "-shared", "-fPIC", "-o", work / "other.so", work / "other.c", "-lsqlite3")
    schemas = {
        "stored": "CREATE TABLE stored (a, b, c, g AS (abs(a + b)) STORED)",
        "virtual": "CREATE TABLE virtual (a, b, c, g AS (abs(a + b))); CREATE INDEX i ON virtual (g)",
        "partial": "CREATE TABLE partial (a, b, c); CREATE INDEX j ON partial (b) WHERE abs(a + b) = 7",
    }
    for name, schema in schemas.items():
        shop.commit(f"{schema}; INSERT INTO {name} (a, b) VALUES (1, 0)")
        harmless = shop.commit(f"UPDATE {name} SET a = 2")
        shop.commit(f"UPDATE {name} SET c = 1")
        with monkeypatch.context() as other_machine:
            other_machine.setenv("LD_PRELOAD", str(work / "other.so"))
            shop.undo("--index", harmless, "--yes")
            mixed = shop.commit(f"UPDATE {name} SET a = 2")
            shop.commit(f"UPDATE {name} SET b = 6")
            assert "cannot be checked" in shop.refusal("--index", mixed), name
            shop.commit(f"UPDATE {name} SET a = 1")
            deletion = shop.commit(f"DELETE FROM {name}")
            assert "Run it on a machine with SQLite 3." in shop.refusal("--index", deletion), name
        shop.undo("--index", deletion, "--yes")
        assert shop.rows(f"SELECT a, b, c FROM {name}") == [(1, 6, 1)]
    assert shop.rows("PRAGMA integrity_check") == [("ok",)]


def test_a_later_write_of_the_shell_does_not_hide_the_applications_sqlite(shop, work):
    with closing(sqlite3.connect(work / "app.db")) as db:
        db.executescript("CREATE TABLE line (a, b, g AS (a * b) STORED); INSERT INTO line VALUES (1, 1)")
    with open(work / "app.db", "r+b") as file:
        file.seek(96)
        file.write((3_999_000).to_bytes(4))
    shop.dqlite("restore", *shop.servers, "--from-file=app.db", "--to-database=shop", "--yes")
    shop.commit("CREATE TABLE of_the_operator (a)")
    mistake = shop.commit("UPDATE line SET a = 2")
    shop.commit("UPDATE line SET b = 3")
    assert "several versions of SQLite" in shop.refusal("--index", mistake)
    assert "UPDATE" in shop.undo("--index", mistake, "--print-sql")


def test_an_sqlite_that_cannot_read_the_schema_is_named(shop, run, work, monkeypatch):
    narrow = OTHER_SQLITE.replace("int flags", "sqlite3_limit(db, SQLITE_LIMIT_COLUMN, 30); int flags")
    (work / "old.c").write_text(narrow)
    run("cc", "-shared", "-fPIC", "-o", work / "old.so", work / "old.c", "-lsqlite3")
    shop.commit(f"CREATE TABLE wide ({', '.join(f'c{number}' for number in range(40))})")
    mistake = shop.commit("DELETE FROM bill")
    monkeypatch.setenv("LD_PRELOAD", str(work / "old.so"))
    assert "If that is too old for the schema" in shop.refusal("--index", mistake)


def test_an_index_of_a_view_does_not_get_outdated_texts_back(shop):
    shop.commit("""CREATE VIEW named AS SELECT person.id, name FROM person JOIN project ON project = project.id;
        CREATE VIRTUAL TABLE search USING fts5 (name, content = named, content_rowid = id);
        INSERT INTO search (search) VALUES ('rebuild')""")
    deletion = "BEGIN; DELETE FROM search WHERE rowid = 3; DELETE FROM person WHERE id = 3; END"
    shop.undo("--index", shop.commit(deletion), "--yes")
    assert shop.rows("SELECT rowid FROM search ('flat')") == [(3,)]
    mistake = shop.commit(deletion)
    shop.commit("UPDATE project SET name = 'house' WHERE id = 2")
    assert "search: the index could be wrong" in shop.refusal("--index", mistake)


NOTES = """
    CREATE TABLE note (id INTEGER PRIMARY KEY, body);
    INSERT INTO note VALUES (1, 'ash'), (2, 'ash ash'), (3, 'elm ash'), (4, 'secret ash');
    CREATE VIRTUAL TABLE search USING fts5 (body, content = note, content_rowid = id);
    INSERT INTO search (rowid, body) SELECT * FROM note WHERE id < 4;
    INSERT INTO search (search, rank) VALUES ('rank', 'bm25(3)');
    CREATE VIRTUAL TABLE own USING fts5 (body); INSERT INTO own SELECT body FROM note;
    INSERT INTO own (own, rank) VALUES ('rank', 'bm25(0.5)')"""


def test_an_index_without_triggers_gets_its_earlier_storage_or_is_a_conflict(shop):
    def hits():
        return [
            shop.rows(f"SELECT rowid, rank FROM {index} ('ash') ORDER BY rank") for index in ("search", "own")
        ]

    shop.commit(NOTES)
    expected = hits()
    deletion = "BEGIN; DELETE FROM search WHERE rowid = 1; DELETE FROM note WHERE id = 1; END"
    for mistake in deletion, "BEGIN; DROP TABLE search; DROP TABLE own; END":
        index = shop.commit(mistake)
        shop.commit("VACUUM")
        assert "CONFLICT; -- Not about one statement: search" in shop.undo("--index", index, "--print-sql")
        shop.undo("--index", index, "--yes")
        assert hits() == expected, mistake
    assert "a setting" in shop.refusal(
        "--index", shop.commit("INSERT INTO own (own, rank) VALUES ('rank', 'bm25()')")
    )
    for mistake, later, reason in [
        (deletion, "INSERT INTO search (rowid, body) VALUES (4, 'secret ash')", "no trigger maintains it"),
        (
            "DELETE FROM note WHERE id = 2",
            "INSERT INTO search (search) VALUES ('rebuild')",
            "have indexed the rows",
        ),
        ("DROP TABLE search", "INSERT INTO note VALUES (9, 'fir')", "its table has changed since"),
        ("DELETE FROM note", "CREATE VIRTUAL TABLE young USING fts4 (content=note)", "young: later commits"),
    ]:
        index = shop.commit(mistake)
        shop.commit(later)
        assert reason in shop.refusal("--index", index), mistake


@pytest.mark.parametrize("module", ["fts4 (body, content=note)", "fts5 (body, content=note)"])
def test_triggers_update_an_index_only_if_they_revert_the_mistake(shop, module):
    add = "INSERT INTO search (rowid, body) SELECT new.id, new.body WHERE new.body NOT IN banned"
    remove = "DELETE FROM search WHERE rowid = old.id"
    shop.commit(f"""CREATE TABLE note (id INTEGER PRIMARY KEY, body); CREATE TABLE banned (body);
        CREATE VIRTUAL TABLE search USING {module};
        CREATE TRIGGER added AFTER INSERT ON note BEGIN {add}; END;
        CREATE TRIGGER removed BEFORE DELETE ON note BEGIN {remove}; END;
        CREATE TRIGGER changing BEFORE UPDATE ON note BEGIN {remove}; END;
        CREATE TRIGGER changed AFTER UPDATE ON note BEGIN {add}; END;
        INSERT INTO note VALUES (1, 'ash'), (2, 'elm ash')""")
    mistake = shop.commit("BEGIN; DELETE FROM note WHERE id = 1; UPDATE note SET body = 'oak'; END")
    shop.commit("INSERT INTO note VALUES (3, 'ash'); INSERT INTO banned VALUES ('ash')")
    assert "search: the index could be wrong" in shop.refusal("--index", mistake)
    shop.commit("DELETE FROM banned")
    assert "updated by its triggers" in shop.undo("--index", mistake, "--yes")
    assert shop.rows("SELECT rowid FROM search WHERE search MATCH 'ash'") == [(1,), (2,), (3,)]


def test_the_script_marks_each_conflict_truthfully_and_leaves_no_orphan(shop, work):
    def run(script, code):
        (work / "undo.sql").write_text(script)
        return shop.dqlite(*shop.servers, "shop", ".read undo.sql", code=code)

    shop.commit("PRAGMA foreign_keys = OFF; INSERT INTO bill VALUES (4, 99)")
    mistake = shop.commit("DELETE FROM bill")
    shop.commit("DELETE FROM person WHERE id = 3; INSERT INTO bill VALUES (1, 2)")
    lines = shop.undo("--index", mistake, "--print-sql").splitlines()[:-1]
    marked = [(line, below) for line, below in pairwise(lines) if line.startswith("CONFLICT")]
    assert [("Not about one statement" in line, below[-8:]) for line, below in marked] == [
        (True, ""),
        (False, " (1, 1);"),
    ]
    script = "\n".join(line for line in lines if not line.startswith("CONFLICT")).replace(
        "(1, 1);", "(5, 1);"
    )
    before = shop.dump()
    assert "a row of bill would refer to a missing row of person" in run(script, code=1)
    assert shop.dump() == before
    run(script.replace("(3, 3);", "(3, NULL);"), code=0)
    assert shop.rows("SELECT * FROM bill") == [(1, 2), (2, 2), (3, None), (4, 99), (5, 1)]


def test_the_script_loses_no_row_if_a_conflicting_statement_is_removed(shop, work):
    mistake = shop.commit("UPDATE project SET name = name || '?'")
    shop.commit("INSERT INTO project VALUES (3, 'trip')")
    script = shop.undo("--index", mistake, "--print-sql").partition("The script has")[0]
    (work / "undo.sql").write_text(re.sub(r"(?m)^CONFLICT.*\n.*\n", "", script))
    shop.dqlite(*shop.servers, "shop", ".read undo.sql")
    assert shop.rows("SELECT * FROM project ORDER BY id") == [(1, "trip?"), (2, "flat"), (3, "trip")]


def test_the_script_swaps_unique_values(shop, work):
    swap = (
        "UPDATE project SET name = NULL; UPDATE project SET name = CASE id WHEN 1 THEN 'flat' ELSE 'trip' END"
    )
    expected = sorted(shop.dump().splitlines())
    (work / "undo.sql").write_text(shop.undo("--index", shop.commit(f"BEGIN; {swap}; END"), "--print-sql"))
    shop.dqlite(*shop.servers, "shop", ".read undo.sql")
    assert sorted(shop.dump().splitlines()) == expected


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


@pytest.mark.long
def test_a_backup_by_the_last_release_serves_for_an_undo(serve, dqlite, last_release):
    shop = Shop(serve(1), partial(dqlite, program=last_release().program))
    expected = shop.dump()
    shop.commit("DELETE FROM project WHERE name = 'trip'")
    shop.back_up()
    dqlite("undo", *shop.servers, "shop", "--from-backup=all", "--was-true", TRIP, "--yes")
    assert shop.dump() == expected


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
