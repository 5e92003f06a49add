"""Names, link files and errors, as a program below `dqlite run` sees them."""

import contextlib
import os
import sqlite3
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest
from link_files import link, on_the_wire, servers, uri

NAME = "app"
PRELOADED = pytest.mark.inside("preloaded")


def value(name, sql, **options):
    with contextlib.closing(sqlite3.connect(name, **options)) as db:
        return db.execute(sql).fetchone()[0]


def python(code, *arguments, is_preloaded=True, **options):
    """Runs code in a new process, in which the extension has not started yet."""
    command = [sys.executable, "-c", f"import sqlite3, sys\n{textwrap.dedent(code)}", *arguments]
    enter = [os.environ["DQLITE"], "run", "--"] if is_preloaded else []
    return subprocess.run([*enter, *command], capture_output=True, text=True, check=False, **options)


@pytest.fixture
def link_file(node):
    on_the_wire(NAME, "CREATE TABLE t AS SELECT 42 AS a")
    link("link", NAME)


def assert_prints(expected, code, *arguments):
    done = python(code, *arguments)
    assert (done.stdout.strip(), done.stderr) == (expected, "")


@PRELOADED
def test_every_name_of_a_link_file_leads_to_the_cluster(link_file):
    os.mkdir("a b")
    os.symlink("../link", "a b/symbolic")
    names = ["link", "./link", os.path.abspath("link"), "a b/symbolic", "a b/../link"]
    uris = ["file:link?mode=rw", f"file://{os.getcwd()}/a%20b/symbolic", "file:link?vfs=dqlite&lease=0"]
    for name in [*names, *uris, "file:link?timeout=of_the_driver&cache=shared", uri(NAME)]:
        assert value(name, "SELECT a FROM t", uri=True) == 42, name
    assert sorted(os.listdir()) == ["a b", "link"]


@PRELOADED
def test_a_link_file_may_come_from_any_editor(link_file):
    for form in "{}", "\ufeff{}\r\n", "\n  {} \n\n":
        Path("saved").write_bytes(form.format(uri(NAME)).encode())
        assert value("saved", "SELECT a FROM t") == 42


@PRELOADED
def test_local_files_with_the_name_of_the_database_are_left_alone(link_file):
    os.symlink("elsewhere", NAME)
    files = {f"elsewhere{suffix}": b"\x01" * 5000 for suffix in ("", "-wal", "-journal")}
    for file, content in files.items():
        Path(file).write_bytes(content)
    assert value(uri(NAME), "INSERT INTO t VALUES (7) RETURNING a", uri=True) == 7
    assert files == {file: Path(file).read_bytes() for file in files}


def test_a_local_database_may_attach_the_first_one_of_a_cluster(link_file):
    code = """
        db = sqlite3.connect("local", uri=True)
        db.execute("CREATE TABLE IF NOT EXISTS own(a)")
        db.execute("ATTACH ? AS far", sys.argv[1:])
        print(*db.execute("SELECT a FROM far.t").fetchone())"""
    for name in "link", uri(NAME):
        assert_prints("42", code, name)


def test_threads_may_load_the_extension_at_the_same_time(link_file):
    code = """
        import concurrent.futures, threading
        barrier = threading.Barrier(8)
        def read(_):
            barrier.wait()
            return sqlite3.connect("link").execute("SELECT a FROM t").fetchone()[0]
        print(sum(concurrent.futures.ThreadPoolExecutor(8).map(read, range(8))))"""
    assert_prints("336", code)


def test_a_uri_needs_no_working_directory(link_file):
    code = """
        import os
        os.mkdir("gone"), os.chdir("gone"), os.rmdir("../gone")
        print(*(sqlite3.connect(sys.argv[1], uri=True).execute("SELECT a FROM t").fetchone()[0] for _ in "12"))"""
    assert_prints("42 42", code, uri(NAME))


def test_ctypes_finds_link_files(link_file):
    code = """
        import ctypes
        library, db, statement = ctypes.CDLL("libsqlite3.so.0"), ctypes.c_void_p(), ctypes.c_void_p()
        assert library.sqlite3_open(b"link", ctypes.byref(db)) == 0
        assert library.sqlite3_prepare_v2(db, b"SELECT a FROM t", -1, ctypes.byref(statement), None) == 0
        print(library.sqlite3_step(statement), library.sqlite3_column_int(statement, 0))"""
    assert_prints(f"{sqlite3.SQLITE_ROW} 42", code)


def test_each_caller_gets_its_own_sqlite(link_file):
    code = """
        import ctypes, os, shutil
        original = next(line.split()[-1] for line in open("/proc/self/maps") if "libsqlite3" in line)
        def read_with_copy(name, mode):
            library, db = ctypes.CDLL(shutil.copy(original, name), mode), ctypes.c_void_p()
            print(library.sqlite3_open(b"link", ctypes.byref(db)), library.sqlite3_exec(db, b"SELECT * FROM t", 0, 0, 0))
        read_with_copy("./private.so", os.RTLD_LOCAL)
        read_with_copy("./global.so", os.RTLD_GLOBAL)
        print(*sqlite3.connect("link").execute("SELECT a FROM t").fetchone())"""
    assert_prints("0 0\n0 0\n42", code)


@PRELOADED
def test_looking_for_a_link_does_not_release_the_locks_of_a_local_file(link_file):
    for _ in "with the stand-in", "with the extension":
        with contextlib.closing(sqlite3.connect("local")) as holder:
            holder.execute("BEGIN EXCLUSIVE")
            sqlite3.connect("local").close()
            done = python('sqlite3.connect("local", timeout=0).execute("BEGIN EXCLUSIVE")')
            assert "database is locked" in done.stderr
        value("link", "SELECT a FROM t")


def test_without_the_library_a_link_file_is_no_database(link_file):
    content = Path("link").read_bytes()
    done = python('sqlite3.connect("link").execute("CREATE TABLE u(a)")', is_preloaded=False)
    assert "file is not a database" in done.stderr
    assert (os.listdir(), Path("link").read_bytes()) == (["link"], content)


def test_a_wrong_name_gives_a_reason_and_no_local_database(link_file):
    Path("two").write_text(f"{uri('a')}\n{uri('b')}\n")
    Path("bare").write_text("file:app?vfs=dqlite\n")
    link("wrong mode", NAME, "&mode=readonly")
    reasons = {
        "file:app?vfs=dqlite": "no servers=",
        f"file:app?vfs=dqlite&server={servers()}": '"server"',
        f"file:app?vfs=dqlite&sever={servers()}": "no servers=",
        "file:app?vfs=dqlite&servers=host": "HOST:PORT",
        uri("app", "&timout=1"): '"timout"',
        uri("app", "&cert=missing&key=missing"): "missing",
        uri(""): "no name",
        uri("app-wal"): "reserved",
        "wrong mode": '"mode"',
        "file:link?nolock=1": "nolock",
        "two": "one line",
        "bare": "no node",
    }
    code = """
        for name in sys.argv[1:]:
            try:
                sqlite3.connect(name, uri=True).execute("CREATE TABLE u(a)")
            except sqlite3.Error as error:
                print(error.sqlite_errorname)"""
    done = python(code, *reasons)
    assert done.stdout.split() == ["SQLITE_CANTOPEN"] * len(reasons)
    for line, reason in zip(done.stderr.splitlines(), reasons.values(), strict=True):
        assert reason in line
    assert sorted(os.listdir()) == ["bare", "link", "two", "wrong mode"]
    assert python(code, *reasons, env=os.environ | {"DQLITE_VFS_QUIET": "1"}).stderr == ""


@PRELOADED
def test_read_only_connections_cannot_write(link_file):
    for name in "file:link?mode=ro", link("ro", NAME, "&mode=ro"), uri(NAME, "&max_age=1s"):
        assert value(name, "SELECT a FROM t", uri=True) == 42
        with pytest.raises(sqlite3.OperationalError, match="readonly"):
            value(name, "DELETE FROM t", uri=True)
