"""The extension and the preloaded library. Plain SQLite on a WAL file is the oracle."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness import ROOT

TLS = ROOT / "tests/node/tls"
# Executes each line of its input, and answers with the rows or the name of the code, and the last reason.
SESSION = """
import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=0.5, isolation_level=None, uri=True)
for line in sys.stdin:
    try:
        print(db.execute(line).fetchall(), flush=True)
    except sqlite3.Error as error:
        print(error.sqlite_errorname, *db.execute("PRAGMA dqlite_last_error").fetchone(), flush=True)
"""


@pytest.fixture
def session(stage, run):
    """session(servers, more) returns a function that executes SQL on one connection of another process."""

    def start(servers, more=""):
        command = [
            stage.program,
            "run",
            sys.executable,
            "-c",
            SESSION,
            f"file:app?vfs=dqlite&servers={servers}{more}",
        ]
        process = run.start(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

        def execute(sql):
            print(sql, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        return execute

    return start


def test_the_libraries_link_no_sqlite_and_export_only_their_entry_points(stage, run, vfs):
    def symbols(library):
        rows = [line.split() for line in run("readelf", "--dyn-syms", "-W", library).splitlines()]
        rows = [row for row in rows if len(row) >= 8 and row[4] in ("GLOBAL", "WEAK")]
        return [{row[7] for row in rows if (row[6] == "UND") == wanted} for wanted in (False, True)]

    interposed = {"sqlite3_open", "sqlite3_open16", "sqlite3_open_v2", "sqlite3_os_init", "__gmon_start__"}
    exported = {"sqlite3_extension_init", "sqlite3_vfs_init", "dqlite_vfs_report_local_file"}
    expected = {vfs: exported, vfs.with_name("preload.so"): interposed}
    for library, entry_points in expected.items():
        exported, imported = symbols(library)
        assert exported == entry_points
        assert not [name for name in imported if "qlite" in name]
        assert not re.search("NEEDED.*qlite", run("readelf", "-d", library))
    assert "NODELETE" in run("readelf", "-d", vfs)
    link_code = b"is a copy of the link"
    assert link_code in vfs.read_bytes() and link_code not in (stage.lib / "libdqlite.so.0").read_bytes()


@pytest.mark.takes(10)
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("sqlite", ["system", "newest"])
def test_random_sql(sqlite, request, serve, program, setting, seed):
    """Random SQL gives the same results on a cluster as on a WAL file."""
    python = request.getfixturevalue("apsw_python") if sqlite == "newest" else None
    servers, first = serve(1).servers, seed()
    steps = setting("MODEL_STEPS", 600, long=1500)
    for number in range(first, first + setting("MODEL_ROUNDS", 1, long=5, campaign=50)):
        program("model.py", servers, number, steps, f"model{number}", "shrink", python=python)


def test_c_servers_follow_but_cannot_lead(members, c_library, program, session):
    cluster = members("ours", "ours", "C")
    cluster.lead(cluster.members[0])
    servers = ",".join(member.address for member in cluster.members)
    program("model.py", servers, 1, 300, cluster.database)
    cluster.databases.add(cluster.database)
    cluster.converge()
    alone = members("C").members[0].address
    assert re.match("SQLITE_CANTOPEN .*(C dqlite|older release)", session(alone)("CREATE TABLE t(a)"))


def test_without_a_leader_the_program_gets_busy_and_the_reason(serve, session):
    cluster = serve(1)
    impatient, patient = session(cluster.servers, "&timeout=300ms&lease=0"), session(cluster.servers)
    assert patient("CREATE TABLE t AS SELECT 1 AS a") == "[]"
    cluster.members[0].stop()
    answer = impatient("SELECT a FROM t")
    assert answer.startswith("SQLITE_BUSY_RECOVERY") and cluster.servers in answer
    cluster.members[0].start()
    assert patient("SELECT a FROM t") == "[(1,)]"


def test_writing_needs_the_highest_right(session, stage, run, work, launch):
    files = ["--cert", TLS / "cluster.crt", "--key", TLS / "cluster.key"]
    address = launch(*files, "--allow", "client=read-write").address
    run(stage.program, "link", "-s", address, *files, "app", work / "link")
    (work / "client.crt").write_text((TLS / "client.crt").read_text() + (TLS / "cluster.crt").read_text())
    shutil.copy(TLS / "client.key", work)
    admin = session(address, f"&cert={TLS}/cluster.crt&key={TLS}/cluster.key")
    client = session(address, f"&cert={work}/client.crt&key={work}/client.key")
    assert admin("CREATE TABLE t AS SELECT 1 AS a") == "[]"
    assert client("SELECT a FROM t") == "[(1,)]"
    assert re.match("SQLITE_READONLY .*admin", client("DELETE FROM t"))
    # Paths in a link file start at its directory.
    (work / "link").write_text(f"file:app?vfs=dqlite&servers={address}&cert=client.crt&key=client.key")
    assert run(stage.program, "run", "sqlite3", work / "link", "SELECT a FROM t") == "1\n"


def test_a_connection_outlives_the_recovery_of_an_older_state(serve, session, stage, run, work):
    cluster = serve(1)
    node, execute = cluster.members[0], session(cluster.servers)
    execute("CREATE TABLE kept(a)")
    node.stop()
    shutil.copytree(node.directory, work / "older")
    node.start()
    assert execute("CREATE TABLE lost(a)") == execute("INSERT INTO lost VALUES (1)") == "[]"
    node.stop()
    shutil.rmtree(node.directory)
    (work / "older").rename(node.directory)
    run(stage.program, "recover", "--from", node.directory, "--server", f"{node.id}@{node.address}", "--yes")
    node.start()
    # It gets the root page and the schema cookie that the lost table had.
    cluster.exec("CREATE TABLE IF NOT EXISTS other(b)", "app")
    assert execute("INSERT INTO lost VALUES (2)").startswith("SQLITE_ERROR")
    assert execute("INSERT INTO other VALUES (3)") == "[]"
    assert cluster.query("SELECT b FROM other", "app") == [(3,)]


def test_the_shell_loads_the_extension(serve, run, vfs, work):
    uri = f"file:app?vfs=dqlite&servers={serve(1).servers}"
    (work / "link").write_text(uri)
    shell = ["sqlite3", "-bail", "-cmd", f".load {vfs.with_suffix('')}", "-cmd"]
    run(*shell, f".open {uri}", ":memory:", "CREATE TABLE t AS SELECT 1 AS a", cwd=work)
    assert run(*shell, ".open link", ":memory:", "SELECT a FROM t", cwd=work) == "1\n"


@pytest.mark.parametrize("way", ["loaded", "preloaded"])
def test_two_copies_of_sqlite_beside_an_embedded_node(way, stage, cc, run, vfs, work, free_address):
    hosts = cc("hosts", Path(__file__).with_name("hosts.c"), "-ldqlite", "-lsqlite3", "-ldl")
    copy = shutil.copy(run("cc", "-print-file-name=libsqlite3.so").strip(), work / "copy.so")
    address = free_address()
    (work / "link").write_text(f"file:app?vfs=dqlite&servers={address}")
    (work / "node").mkdir()
    command = [hosts, vfs] if way == "loaded" else [stage.program, "run", hosts, ""]
    env = {"LD_LIBRARY_PATH": f"{stage.lib}:{vfs.parent}"}
    assert run(*command, copy, "link", "node", address, env=env, cwd=work).endswith("ok\n")
