"""redirect.py SUITE [ARGUMENT...]: runs a suite that others wrote, with its databases moved.

Each database that the suite would create, in a file or in memory, becomes a link to a new database of the
cluster, or without SERVERS an empty WAL file. With MOUNTED, it becomes a symbolic link to a new database in
that directory. The outcomes of the tests go to outcomes.json.
"""

import contextlib
import io
import json
import os
import sqlite3
import sys
import unittest
import uuid
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

START = Path.cwd()
MOUNTED = os.environ.get("MOUNTED")
plain_connect = sqlite3.connect
outcomes = {}


def wal_file():
    with contextlib.closing(sqlite3.connect(START / "empty")) as db:
        db.execute("PRAGMA journal_mode=WAL")
    return (START / "empty").read_bytes()


EMPTY = wal_file()


def create(path):
    """Raises FileExistsError if the suite has a database there already."""
    database = uuid.uuid4().hex
    if MOUNTED:
        os.symlink(f"{MOUNTED}/{database}", path)
        # Like the WAL file, it must exist.
        with contextlib.closing(plain_connect(path)) as db:
            db.execute("PRAGMA user_version = 0")
        return
    link = f"file:{database}?vfs=dqlite&servers={os.environ['SERVERS']}\n".encode()
    with open(path, "xb") as file:
        file.write(link if os.environ["SERVERS"] else EMPTY)


def prepare(name):
    """Returns the name that is opened in place of this one."""
    if name in (":memory:", ""):
        name = str(START / uuid.uuid4().hex)
    # Suites also try wrong names, which SQLite must see as they are.
    with contextlib.suppress(OSError, TypeError, ValueError):
        path = os.fsdecode(name)
        if path.startswith("file:"):
            parts = urlsplit(path)
            if ":memory:" in parts.path or parse_qs(parts.query).keys() & {"mode", "vfs"}:
                return name
            path = unquote(parts.path, errors="surrogateescape")
        create(path)
        with open(START / "moved", "a") as counter:
            counter.write(".")
    return name


def redirect_sqlite3():
    def connect(*arguments, **options):
        if "database" in options:
            options["database"] = prepare(options["database"])
        return plain_connect(*map(prepare, arguments[:1]), *arguments[1:], **options)

    sqlite3.connect = sqlite3.dbapi2.connect = connect


def each_test(suite):
    for test in suite:
        yield from each_test(test) if isinstance(test, unittest.TestSuite) else [test]


def outcome(test):
    result = unittest.TextTestRunner(io.StringIO()).run(unittest.TestSuite([test]))
    problems = [text for _, text in result.errors + result.failures]
    print(*problems, sep="\n", end="", flush=True)
    return "failed" if problems else "skipped" if result.skipped else "passed"


def outcome_in_child(test):
    """Runs a test in a process of its own, so that what it leaves behind cannot break the next."""
    known = ["failed", "skipped", "passed"]
    if not (child := os.fork()):
        try:
            os._exit(known.index(outcome(test)))
        finally:
            os._exit(0)
    return dict(enumerate(known)).get(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), "crashed")


def run_unittests(suite, prefix, run=outcome, left_out=()):
    for test in each_test(suite):
        name = test.id().removeprefix(prefix)
        if not any(part in name for part in left_out):
            print(name, flush=True)
            outcomes[name] = run(test)


def cpython(*folders):
    sys.path[:0] = folders
    redirect_sqlite3()
    run_unittests(unittest.defaultTestLoader.loadTestsFromName("test.test_sqlite3"), "test.test_sqlite3.")


def apsw(*left_out):
    import apsw

    class Connection(apsw.Connection):
        def __init__(self, *arguments, **options):
            names = arguments[:1] if "vfs" in options else map(prepare, arguments[:1])
            super().__init__(*names, *arguments[1:], **options)

    if os.environ["SERVERS"] and not MOUNTED:
        with contextlib.closing(apsw.Connection("")) as loader:
            loader.enable_load_extension(True)
            loader.load_extension(os.environ["VFS"])
    apsw.Connection = Connection
    import apsw.tests.__main__ as tests

    run_unittests(
        unittest.defaultTestLoader.loadTestsFromModule(tests), "apsw.tests.", outcome_in_child, left_out
    )


def sqlalchemy(source, *files):
    import pytest

    class Recorder:
        def pytest_runtest_logreport(self, report):
            if report.when == "call" or not report.passed:
                outcomes[report.nodeid] = report.outcome

    redirect_sqlite3()
    options = ["-q", "--tb=short", "--maxfail=9999", "-p", "no:cacheprovider", "--db", "sqlite_file"]
    os.chdir(source)
    pytest.main([*options, *files], plugins=[Recorder()])


if __name__ == "__main__":
    {"cpython": cpython, "apsw": apsw, "sqlalchemy": sqlalchemy}[sys.argv[1]](*sys.argv[2:])
    (START / "outcomes.json").write_text(
        json.dumps({"outcomes": outcomes, "databases": (START / "moved").stat().st_size})
    )
