"""`dqlite link` and `dqlite run`."""

import json
import os
import shutil
import sqlite3
import subprocess
import sys
import sysconfig

import pytest


@pytest.fixture
def dqlite(stage, work):
    """dqlite(*arguments) returns the exit code, and both outputs as one text."""

    def call(*arguments, program=stage.program, **env):
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
        done = subprocess.run([program, *arguments], cwd=work, env=os.environ | env, check=False, **streams)
        return done.returncode, done.stdout

    return call


@pytest.mark.smoke
def test_link_writes_one_line_that_a_program_can_open(serve, dqlite, work):
    cluster = serve(1)
    servers = cluster.servers
    code, output = dqlite("link", "a b?", "db", DQLITE_SERVERS=servers)
    assert code == 0 and "which the first write will create" in output
    ((cluster_id,),) = cluster.query("SELECT cluster_id FROM dqlite_status", "a b?")
    line = f"file:a%20b%3F?vfs=dqlite&servers={servers}&_cluster={cluster_id}&_original={work}/db\n"
    assert (work / "db").read_text() == line
    assert dqlite("run", "--", "sqlite3", "db", "CREATE TABLE t AS SELECT 1 AS a") == (0, "")
    assert cluster.query("SELECT a FROM t", "a b?") == [(1,)]

    # Another link file is replaced, behind its symbolic link and with its permissions.
    (work / "db").chmod(0o640)
    (work / "symbolic").symlink_to("db")
    shutil.copy(cluster.members[0].directory / "cluster.yaml", work)
    options = ["-s", "file://cluster.yaml", "--timeout", "90", "-p", "cache_size=8MiB", "--json"]
    result = json.loads(dqlite("link", *options, "-p", "cluster=any", "a b?", "symbolic")[1])
    uri = f"file:a%20b%3F?vfs=dqlite&servers=file://{work}/cluster.yaml&timeout=90000ms&cache_size=8MiB"
    uri += f"&_original={work}/db"
    assert result == {"result": "done", "file": "symbolic", "uri": uri, "database_exists": True}
    assert (work / "db").read_text() == f"{uri}\n" and (work / "db").stat().st_mode & 0o777 == 0o640
    assert dqlite("run", "sqlite3", "-readonly", "symbolic", "SELECT a FROM t") == (0, "1\n")


def test_a_link_to_another_database_is_replaced_only_with_consent(serve, dqlite, stage, work):
    link = ["link", "-s", serve(1).servers]
    for _ in range(2):
        assert dqlite(*link, "shop", "db")[0] == 0
    for options in [], ["--json"]:
        code, output = dqlite(*link, *options, "staging", "db")
        assert code == 1 and "is a link to the database shop. It will lead to staging" in output
        assert "--yes" in output and (work / "db").read_text().startswith("file:shop?")
    assert dqlite(*link, "--yes", "staging", "db")[0] == 0
    keyboard, terminal = os.openpty()
    for answer, code, database in (b"no\n", 1, "staging"), (b"yes\n", 0, "shop"):
        os.write(keyboard, answer)
        done = subprocess.run([stage.program, *link, "shop", "db"], cwd=work, stdin=terminal, check=False)
        assert done.returncode == code
        assert (work / "db").read_text().startswith(f"file:{database}?")
    os.close(keyboard)
    os.close(terminal)


def test_show_reads_a_link_or_its_hidden_copy_without_a_cluster(dqlite, work):
    def shown(name):
        code, output = dqlite("link", "--show", name, "--json", DQLITE_SERVERS="127.0.0.1:1")
        assert code == 0, output
        return json.loads(output)

    assert shown("db") == {"is_link": False, "database": None, "parameters": {}}
    (work / "db").write_text("# file:old?vfs=dqlite\n'file:a%20b?vfs=dqlite&servers=h:1&cert=c+d&cert=e'\n")
    (work / "symbolic").symlink_to("db")
    link = {"database": "a b", "parameters": {"vfs": "dqlite", "servers": "h:1", "cert": "c+d"}}
    assert shown("db") == shown("symbolic") == {"is_link": True, **link}
    text = "db is a link to the database a b.\n  cert=c+d\n  servers=h:1\n  vfs=dqlite\n"
    assert dqlite("link", "--show", "db") == (0, text)

    (work / "db").rename(work / ".db.dqlite")
    assert shown("db") == {"is_link": False, **link}
    (work / "db").write_bytes(b"SQLite format 3\0")
    assert shown("symbolic") == {"is_link": False, **link}
    (work / "db").write_text("file:shop?servers=h:1\n")
    code, output = dqlite("link", "--show", "db")
    assert code == 1 and "needs vfs=dqlite" in output
    assert dqlite("link", "--show", "db", "--move-back", "db")[0] == dqlite("link", "shop", "db")[0] == 2


def test_link_names_the_settings_that_it_drops(serve, dqlite):
    link = ["link", "-s", serve(1).servers, "shop", "db"]
    assert dqlite(*link[1:4], "CREATE TABLE t (a)")[0] == 0
    for _ in range(2):
        assert "warning" not in dqlite(*link, "-p", "mode=ro", "-p", "copies=refuse")[1]
    code, output = dqlite(*link)
    assert code == 0 and "settings of the old one: mode=ro, copies=refuse. " in output


def test_the_path_of_a_link_is_not_silently_taken_for_a_database(serve, dqlite, run, work):
    servers = "-s", serve(1).servers
    run("sqlite3", work / "file", "CREATE TABLE t (a)")
    dqlite("restore", *servers, "--to-database=other", "--from-file=file")
    dqlite("link", *servers, "shop", "db")
    for command in (
        ("restore", "--from-backup=backup", "--at=now", "--to-database=db", "--yes"),
        ("database", "copy", "other", "db"),
        ("restore", "--from-file=file", "--to-database=db"),
        ("load", "db", "file"),
    ):
        code, output = dqlite(*command, *servers)
        assert code == 1 and "db is a link to the database shop" in output


def test_link_refuses_without_changing_a_file(serve, dqlite, work, free_address):
    servers, place = serve(1).servers, work / "place"
    place.mkdir()
    sqlite3.connect(place / "real").executescript("CREATE TABLE t(a)").connection.close()
    (place / "notes").write_text("x")
    (place / "moved-wal").write_text("frames")
    before = {file: file.read_bytes() for file in place.iterdir()}
    refusals = {
        "dqlite restore": ["-s", servers, "app", "place/real"],
        "no link file": ["-s", servers, "app", "place/notes"],
        "moved-wal": ["-s", servers, "app", "place/moved"],
        "not a regular file": ["-s", servers, "app", "place"],
        "cannot write": ["-s", servers, "app", "place/missing/db"],
        "reserved": ["-s", servers, "app-wal", "place/db"],
        "cache_size": ["-s", servers, "-p", "cache_size=much", "app", "place/db"],
        "No link file was written": ["-s", free_address(), "--timeout", "200ms", "app", "place/db"],
    }
    for reason, arguments in refusals.items():
        code, output = dqlite("link", *arguments)
        assert code == 1 and reason in output, output
    assert {file: file.read_bytes() for file in place.iterdir()} == before


def test_run_becomes_the_program_and_keeps_its_environment(dqlite, vfs, stage):
    preload = vfs.with_name("preload.so").resolve()
    script = 'echo "$PPID $LD_PRELOAD $1"; exit 3'
    nested = ["run", stage.program, "run", "sh", "-c", script, "sh", "--help"]
    assert dqlite(*nested, LD_PRELOAD="libm.so.6") == (3, f"{os.getpid()} libm.so.6:{preload} --help\n")
    assert [dqlite("run", "./missing")[0], dqlite("run", "/")[0], dqlite("run")[0]] == [127, 126, 2]


def test_run_finds_the_libraries_of_each_layout(serve, dqlite, stage, vfs, work):
    dqlite("link", "-s", serve(1).servers, "app", "db")
    debian = f"lib/{sysconfig.get_config_var('MULTIARCH')}"
    for prefix, folder in (work / "usr", debian), (work / "a b", "lib64"):
        program, libraries = prefix / "bin/dqlite", prefix / folder / "dqlite"
        program.parent.mkdir(parents=True)
        os.link(stage.program, program)
        code, output = dqlite("run", "true", program=program)
        assert code == 1 and "dqlite-vfs" in output
        shutil.copytree(vfs.parent, libraries, copy_function=os.link)
        assert dqlite("run", "sqlite3", "db", "PRAGMA journal_mode", program=program) == (0, "wal\n")

    (work / "usr" / debian / "dqlite/vfs.so").unlink()
    alone = str(work / "usr" / debian / "dqlite/preload.so")
    code, output = dqlite("db", "CREATE TABLE t(a)", program="sqlite3", LD_PRELOAD=alone)
    assert code != 0 and "unable to open database" in output and "vfs.so" in output


SERIALIZING = """
import sqlite3
db = sqlite3.connect("db", isolation_level=None)
db.execute("BEGIN")
print(db.execute("SELECT count(*) FROM sqlite_master").fetchone(), flush=True)
input()
copy = sqlite3.connect(":memory:")
image = bytearray(db.serialize())
image[18:20] = 1, 1
copy.deserialize(image)
print(copy.execute("SELECT a = printf('%.*c', 2000000, 'x') FROM t").fetchone())
"""


def test_serialize_outlasts_an_outage_instead_of_returning_zeros(serve, dqlite, run, stage, work):
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT printf('%.*c', 2000000, 'x') AS a", "shop")
    assert dqlite("link", "-s", cluster.servers, "--timeout=1s", "shop", work / "db")[0] == 0
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    program = run.start(stage.program, "run", "--", sys.executable, "-c", SERIALIZING, cwd=work, **pipes)
    assert program.stdout.readline() == "(1,)\n"
    cluster.members[0].kill()
    print(file=program.stdin, flush=True)
    assert "sqlite3_serialize waits for the cluster" in program.stderr.readline()
    cluster.members[0].start()
    assert program.stdout.readline() == "(1,)\n"
