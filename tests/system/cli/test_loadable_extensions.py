"""The option --extension of `serve`, `backup`, `restore` and `load`."""

import json
import subprocess

import pytest

SCHEMA = """CREATE TABLE t (a, name COLLATE backwards, b AS (twice(a)) CHECK (twice(a) < 100));
    CREATE INDEX by_twice ON t (twice(a)); CREATE INDEX by_name ON t (name);
    CREATE VIEW v AS SELECT name, twice(b) FROM t ORDER BY name; INSERT INTO t VALUES (1, 'a'), (2, 'b');"""
ROWS = "b|8\na|4\n"


def copy_to(command, database):
    if command == "restore":
        return "--from-file=copy.db", "--to-database", database
    return database, "copy.db"


@pytest.fixture
def twice(cc):
    return cc("libtwice0.so", "-shared", "-fPIC", "tests/system/cli/twice.c")


@pytest.mark.smoke
def test_all_connections_have_the_extension_and_clients_load_none(serve, dqlite, twice):
    cluster = serve(1, "--extension", twice.with_suffix(""), "--extension", f"{twice}:permanent")
    shell = ["-s", cluster.servers, "app"]
    dqlite(*shell, SCHEMA)
    assert dqlite(*shell, "SELECT doubled(4)") == "8\n"
    assert "not authorized" in dqlite(*shell, f"SELECT load_extension('{twice}')", code=1)
    cluster.members[0].restart()
    assert dqlite(*shell, "SELECT * FROM v") == dqlite("--max-age=any", *shell, "SELECT * FROM v") == ROWS
    assert dqlite(*shell, "SELECT extensions FROM dqlite_status") == "libtwice0,libtwice0:permanent\n"


def test_a_wrong_extension_ends_the_start_before_anything_is_written(dqlite, twice, work, free_address):
    (work / "text.so").write_text("no library")
    for extension, cause in [
        ("./none.so", "./none.so: cannot open shared object file"),
        ("text.so", "./text.so: "),
        (f"{twice.name}:none", "it has no function none"),
        (f"{twice.name}:failing", "no dictionary"),
    ]:
        output = dqlite("serve", "--dir=node", "--address", free_address(), "--extension", extension, code=1)
        assert f"cannot load the extension {extension}: " in output and cause in output
    assert not (work / "node").exists()


def test_a_server_without_the_extension_keeps_the_data_and_status_names_it(serve, dqlite, stage, twice):
    from cluster import wait_for

    cluster = serve(2, "--extension", twice)
    lacking = cluster.serve(stage.program)
    cluster.wait_for_voters(3)
    shell = ["-s", cluster.servers, "app"]
    cluster.lead(cluster.members[0])
    dqlite(*shell, SCHEMA)
    cluster.lead(lacking)
    assert "no such collation sequence" in dqlite(*shell, "SELECT name FROM t ORDER BY name", code=1)
    dqlite(*shell, "INSERT INTO t VALUES (3, 'c')", code=1)
    dqlite(*shell, "CREATE TABLE other (a)")
    status = [stage.program, "status", "--json", "-s", cluster.servers]

    def sound():
        done = subprocess.run(status, capture_output=True, check=False)
        return done.returncode == 0 and json.loads(done.stdout)["warnings"]

    (warning,) = wait_for("a sound status with a warning", sound)
    assert (
        f"{lacking.address} has none" in warning and f"{cluster.members[0].address} has libtwice0" in warning
    )
    cluster.lead(cluster.members[1])
    assert dqlite(*shell, "SELECT * FROM v; PRAGMA integrity_check") == f"{ROWS}ok\n"


def test_copies_need_the_extension_only_for_the_full_check_and_for_sql(serve, dqlite, twice):
    cluster = serve(1, "--extension", twice)
    servers, extension = ["-s", cluster.servers], ["--extension", twice]
    dqlite(*servers, "app", SCHEMA)
    assert "cannot check it" in dqlite("backup", *servers, "app", "copy.db")
    assert "cannot check it" not in dqlite("backup", *servers, *extension, "app", "copy.db")
    for command in "restore", "load":
        dqlite(command, *servers, *copy_to(command, f"{command}-pages"))
        assert "--extension" in dqlite(command, *servers, "--sql", *copy_to(command, f"{command}-sql"), code=1)
        dqlite(command, *servers, *extension, "--sql", *copy_to(command, f"{command}-sql"))
        for way in "pages", "sql":
            assert dqlite(*servers, f"{command}-{way}", "SELECT * FROM v") == ROWS
    cluster.members[0].stop()
    assert "Sound." in dqlite("check", cluster.members[0].directory)


@pytest.mark.long
def test_a_virtual_table_of_sqlite_vec_survives_every_way_of_copying(serve, dqlite, python_with, work):
    (library,) = python_with("sqlite-vec==0.1.9").parents[1].glob("lib/*/site-packages/sqlite_vec/vec0.so")
    extension = ["--extension", library]
    servers = ["-s", serve(1, *extension).servers]
    dqlite(*servers, "app", "CREATE VIRTUAL TABLE v USING vec0 (e float[2])")
    dqlite(*servers, "app", "INSERT INTO v (e) VALUES ('[1,2]'), ('[5,5]')")
    dqlite("backup", *servers, *extension, "app", "copy.db")
    (work / "dump.sql").write_text(dqlite(*servers, "app", ".dump"))
    dqlite(*servers, "dumped", ".read dump.sql")
    names = ["dumped"]
    for command in "restore", "load":
        for options in [], extension, ["--sql"], ["--sql", *extension]:
            names.append(f"copy{len(names)}")
            dqlite(command, *servers, *options, *copy_to(command, names[-1]))
    for name in names:
        dqlite(*servers, name, "INSERT INTO v (e) VALUES ('[1,1]')")
        assert dqlite(*servers, name, "SELECT rowid FROM v WHERE e MATCH '[1,1]' AND k = 2") == "3\n1\n", name
