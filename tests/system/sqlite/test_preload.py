"""The preloaded library of `dqlite run`, whatever programs do with their file, flags and process."""

import contextlib
import os
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest
from link_files import new_name, on_the_wire, servers, uri

NAME = "app"
PRELOADED = pytest.mark.inside("preloaded")
PRELUDE = """
import ctypes, os, signal, sqlite3, sys
def connect(name, **options):
    return sqlite3.connect(name, isolation_level=None, uri=True, timeout=0, **options)
def show(db, sql):
    try:
        cursor = db.execute(sql)
        print(cursor.fetchall(), *(column[0] for column in cursor.description or []))
    except sqlite3.Error as error:
        print(error.sqlite_errorname)
"""
NOBODY = 65534


def python(code, *arguments, is_preloaded=True):
    """Runs code in a new process. Returns its output and its errors."""
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(code), *arguments]
    enter = [os.environ["DQLITE"], "run", "--"] if is_preloaded else []
    done = subprocess.run([*enter, *command], capture_output=True, text=True, check=False)
    assert done.returncode == 0, (done.returncode, done.stderr)
    return done.stdout.strip(), done.stderr


@pytest.fixture
def files(node):
    """A link and a WAL file with the same table."""
    schema = "CREATE TABLE t AS SELECT 42 AS a"
    on_the_wire(NAME, schema)
    link("link")
    with contextlib.closing(sqlite3.connect("file")) as db:
        db.executescript(f"PRAGMA journal_mode=WAL; {schema}")


def link(path, *options):
    command = [os.environ["DQLITE"], "link", "-s", servers(), *options, NAME, path]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


def rows():
    return int(on_the_wire(NAME, "SELECT count(*) FROM t"))


def insert(path):
    """Inserts a row twice, with two connections. Returns what the process has said."""
    code = 'for _ in "12": show(connect(sys.argv[1]), "INSERT INTO t VALUES (1)")'
    output, errors = python(code, path)
    assert output == "[]\n[]"
    return errors


def assert_as_on_a_file(code):
    assert python(code, "link")[0] == python(code, "file")[0]


def test_a_path_without_its_link_still_leads_to_the_cluster(files):
    os.chmod("link", 0o600)
    link("link")
    line = Path("link").read_text()
    ways = ["rm link*", ": > link", "echo > link", "mv link link.corrupt"]
    for count, way in enumerate(ways, start=1):
        subprocess.run(way, shell=True, check=True)
        assert insert("link").count("removed or emptied") == 1, way
        assert rows() == 1 + 2 * count
        assert (Path("link").read_text(), os.stat("link").st_mode & 511) == (line, 384)


@PRELOADED
def test_the_other_vfses_for_files_find_links_and_keep_their_locks(files):
    for vfs in "unix-excl", "unix-dotfile":
        assert insert(f"file:link?vfs={vfs}") == ""
        os.remove("link")
        assert "removed or emptied" in insert(f"file:link?vfs={vfs}")
        with contextlib.closing(sqlite3.connect(f"file:{vfs}?vfs={vfs}", uri=True)) as db:
            db.execute("BEGIN EXCLUSIVE")
            assert os.path.exists(f"{vfs}.lock") == (vfs == "unix-dotfile")
    assert rows() == 9


def test_lack_of_descriptors_is_no_outage(files):
    code = """
        import resource
        db = connect("link")
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        show(db, "SELECT a FROM t")"""
    output, errors = python(code)
    assert output == "SQLITE_CANTOPEN"
    assert "ulimit -n" in errors


@PRELOADED
def test_a_link_marker_that_cannot_be_read_makes_no_local_database(files):
    os.remove("link")
    Path(".link.dqlite").write_text("damaged")
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        sqlite3.connect("link")
    assert not os.path.exists("link")


@pytest.mark.parametrize("replace", ["mv file link", "ln -sf file link"])
def test_a_database_in_the_place_of_a_link_is_refused(files, replace):
    subprocess.run(replace, shell=True, check=True)
    code = """
        try:
            connect("link")
        except sqlite3.Error as error:
            print(error.sqlite_errorname)
        show(connect("file:link?mode=ro"), "SELECT a FROM t")"""
    output, errors = python(code)
    assert output == "SQLITE_CANTOPEN\n[(42,)] a" and "was replaced" in errors
    os.remove(".link.dqlite")
    assert (insert("link"), rows()) == ("", 1)


def test_a_copy_reads_and_cannot_write_until_it_is_linked(files):
    os.mkdir("site")
    link("site/db")
    shutil.copytree("site", "staging")
    os.mkdir("deployed")
    link("old")
    os.rename("old", "renamed")
    copies = ["staging/db", shutil.copy("link", "link.test"), shutil.copy("link", "deployed"), "renamed"]
    code = """
        for name in sys.argv[1:]:
            db = connect(name)
            for sql in "DELETE FROM t", "VACUUM", "SELECT a FROM t":
                show(db, sql)"""
    output, errors = python(code, *copies)
    assert output.splitlines() == ["SQLITE_READONLY", "SQLITE_READONLY", "[(42,)] a"] * 4
    assert "link.test is a copy of the link" in errors and f"`dqlite link -s {servers()} DATABASE " in errors
    command = [os.environ["DQLITE"], "run", "--lock-for=staging/db", "true"]
    refusal = subprocess.run(command, capture_output=True, text=True, check=False)
    assert refusal.returncode == 1 and "is a copy of the link" in refusal.stderr
    link("staging/db")
    assert (insert("staging/db"), rows()) == ("", 3)


def test_a_directory_that_only_has_the_same_inode_number_holds_a_copy(files):
    """As the root of another volume has."""
    os.mkdir("site")
    link("site/db")
    os.rename("site", "volume")
    record = Path("volume/.db.dqlite")
    text, count = re.subn(r"_created=\d+", "_created=1", record.read_text())
    if not count:
        pytest.skip("this file system has no creation times")
    record.write_text(text)
    assert python('show(connect("volume/db"), "DELETE FROM t")')[0] == "SQLITE_READONLY"


def test_other_paths_of_a_link_are_no_copies(files):
    for directory in "site", "first":
        os.mkdir(directory)
        link(f"{directory}/db")
    os.rename("site", "moved")
    # As on another machine, where the directory is a symbolic link.
    shutil.copytree("first", "second")
    shutil.rmtree("first")
    os.symlink("second", "first")
    os.link("link", "hard")
    os.symlink("link", "symbolic")
    assert [insert(path) for path in ("moved/db", "first/db", "hard", "symbolic")] == [""] * 4
    link("lenient", "-p", "copies=warn")
    assert insert(shutil.copy("lenient", "allowed")).count("changes the original") == 1
    assert rows() == 11


@PRELOADED
def test_copies_can_be_refused(files):
    link("link", "-p", "copies=refuse")
    with pytest.raises(sqlite3.OperationalError, match="unable to open"):
        sqlite3.connect(shutil.copy("link", "c"))
    assert insert("link") == ""


@pytest.fixture
def place():
    """A directory that every user can reach."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


def test_who_may_not_write_the_link_may_not_write_the_database(files, place):
    link(place / "link")
    (place / "link").chmod(0o444)
    code = f"""
        if os.geteuid() == 0:
            os.setuid({NOBODY})
        show(connect(sys.argv[1]), "DELETE FROM t")
        show(connect(sys.argv[1]), "SELECT a FROM t")"""
    assert python(code, place / "link") == ("SQLITE_READONLY\n[(42,)] a", "")


def test_a_program_may_change_its_root_before_its_first_connection(files, preloaded):
    code = 'os.chroot("."), show(connect("/link"), "SELECT a FROM t")'
    as_root = [] if os.geteuid() == 0 else ["unshare", "--map-root-user"]
    output = subprocess.check_output([*as_root, *preloaded, sys.executable, "-c", PRELUDE + code], text=True)
    assert output == "[(42,)] a\n"


def test_a_shared_cache_is_shared_only_within_one_database(files):
    code = """
        name, servers = sys.argv[1:]
        cluster = f"file:{name}?vfs=dqlite&cache=shared&servers="
        connect(f"file:{name}").execute("CREATE TABLE t AS SELECT 'local' AS a")
        local, first = connect(f"file:{name}?cache=shared"), connect(cluster + servers)
        first.executescript("BEGIN; UPDATE t SET a = 43")
        show(local, "SELECT a FROM t")
        show(connect(cluster + servers), "SELECT a FROM t")
        show(connect(cluster + "@nobody-listens&timeout=10ms"), "SELECT a FROM t")
        first.commit()
        show(connect(first.execute("PRAGMA database_list").fetchone()[2]), "SELECT a FROM t")"""
    expected = "[('local',)] a\nSQLITE_LOCKED_SHAREDCACHE\nSQLITE_BUSY_RECOVERY\n[(43,)] a"
    assert python(code, NAME, servers())[0] == expected


def test_the_first_link_splits_no_shared_database_in_memory(files):
    code = """
        shared = "file:catalogue?mode=memory&cache=shared"
        first = connect(shared)
        first.execute("CREATE TABLE kept AS SELECT 1 AS a")
        if "LD_PRELOAD" not in os.environ:
            library, db = ctypes.CDLL("libsqlite3.so.0"), ctypes.c_void_p()
            library.sqlite3_open(b"", ctypes.byref(db)), library.sqlite3_enable_load_extension(db, 1)
            assert library.sqlite3_load_extension(db, os.environb[b"VFS"], None, None) == 0
        show(connect("link"), "SELECT a FROM t")
        show(connect(shared), "SELECT a FROM kept")"""
    for is_preloaded in True, False:
        assert python(code, is_preloaded=is_preloaded) == ("[(42,)] a\n[(1,)] a", "")


def test_a_module_with_rtld_deepbind_finds_links_and_may_configure_sqlite(files, preloaded):
    code = """
        import ctypes, os
        library, db = ctypes.CDLL("libsqlite3.so.0", os.RTLD_GLOBAL | os.RTLD_DEEPBIND), ctypes.c_void_p()
        print(library.sqlite3_config(1), library.sqlite3_open(b"link", ctypes.byref(db)))
        print(library.sqlite3_exec(db, b"SELECT a FROM t", None, None, None))"""
    assert (
        subprocess.check_output([*preloaded, sys.executable, "-c", textwrap.dedent(code)], text=True)
        == "0 0\n0\n"
    )


def test_a_mode_without_creation_needs_a_database(files):
    for mode in "ro", "rw":
        code = 'for name in sys.argv[1:]: show(connect(name), "SELECT count(*) AS n FROM sqlite_schema")'
        output, errors = python(code, uri(new_name(), f"&mode={mode}"), uri(NAME, f"&mode={mode}"))
        assert output == "SQLITE_CANTOPEN\n[(1,)] n"
        assert "has no database" in errors


@PRELOADED
def test_readers_without_locks_get_no_outdated_data(files):
    parameters = ["nolock=1&mode=ro", "immutable=1", "immutable=true&mode=ro"]
    # From 3.54 on, SQLite acts on `immutable` before it calls the VFS, which can then only refuse to read.
    while sqlite3.sqlite_version_info >= (3, 54) and "immutable" in parameters[-1]:
        db = sqlite3.connect(f"file:link?{parameters.pop()}", uri=True)
        with contextlib.closing(db), pytest.raises(sqlite3.OperationalError, match="disk I/O error"):
            db.execute("SELECT a FROM t")
    for count, more in enumerate(parameters):
        with contextlib.closing(sqlite3.connect(f"file:link?{more}", uri=True)) as db:
            assert db.execute("SELECT a FROM t").fetchall() == [(42 + count,)]
            on_the_wire(NAME, "UPDATE t SET a = a + 1")
            assert db.execute("SELECT a FROM t").fetchall() == [(43 + count,)]
            with pytest.raises(sqlite3.OperationalError, match="readonly"):
                db.execute("DELETE FROM t")


def test_the_exclusive_mode_keeps_other_writers_out(files):
    assert_as_on_a_file("""
        first = connect(sys.argv[1])
        first.executescript("SELECT a FROM t; PRAGMA locking_mode=EXCLUSIVE")
        for _ in "12":
            show(first, "INSERT INTO t VALUES (1)")
            show(connect(sys.argv[1]), "DELETE FROM t")
        first.execute("PRAGMA locking_mode=NORMAL")
        show(first, "SELECT count(*) FROM t")
        show(connect(sys.argv[1]), "DELETE FROM t")""")


def test_pragmas_name_their_columns(files):
    code = """
        for pragma in "journal_mode=OFF", "main.locking_mode=EXCLUSIVE", "locking_mode=NORMAL":
            print(connect(sys.argv[1]).execute(f"PRAGMA {pragma}").description[0][0])"""
    assert_as_on_a_file(code)


def test_the_journal_mode_reaches_the_files_beside_a_link(files):
    code = """
        for main, attached in (sys.argv[1], "near"), ("near", sys.argv[1]):
            for mode in "TRUNCATE", "DELETE", "OFF", "WAL":
                db = connect(main)
                db.execute("ATTACH ? AS far", [attached])
                show(db, f"PRAGMA journal_mode={mode}")
                show(db, f"PRAGMA {'main' if main == 'near' else 'far'}.journal_mode")
                show(db, "INSERT INTO t VALUES (1)")
                show(db, "SELECT count(*) FROM t")
                db.close()"""
    assert_as_on_a_file(code)
    assert rows() == 9


def test_the_exclusive_mode_reaches_an_attached_link(files):
    assert_as_on_a_file("""
        steps = [f"ATTACH '{sys.argv[1]}' AS far", "PRAGMA locking_mode=EXCLUSIVE"]
        for main, order in ("near", steps), ("near", steps[::-1]), (":memory:", steps[::-1]):
            db = connect(main)
            db.executescript(";".join(order))
            other = connect(sys.argv[1])
            for _ in "12":
                show(db, "INSERT INTO t VALUES (1)")
                show(other, "DELETE FROM t")
            show(db, "PRAGMA main.locking_mode")
            db.close()
            show(other, "SELECT count(*) FROM t")
            other.close()""")
    assert rows() == 7


@PRELOADED
def test_the_pragmas_of_sql_clients_are_refused(files):
    for pragma in "delete_database", "dqlite_wait", "dqlite_wait = 5", "dqlite_last_error = 1":
        db = sqlite3.connect("link")
        with contextlib.closing(db), pytest.raises(sqlite3.OperationalError, match="SQL client"):
            db.execute(f"PRAGMA {pragma}")


def test_a_database_can_be_reset(files):
    code = """
        SQLITE_DBCONFIG_RESET_DATABASE = 1009
        library, db = ctypes.CDLL("libsqlite3.so.0"), ctypes.c_void_p()
        execute = lambda sql: print(library.sqlite3_exec(db, sql, None, None, None))
        for first in b"SELECT * FROM sqlite_schema", b"":
            show(connect(sys.argv[1]), "CREATE TABLE u (a)")
            library.sqlite3_open(sys.argv[1].encode(), ctypes.byref(db))
            execute(first)
            library.sqlite3_db_config(db, SQLITE_DBCONFIG_RESET_DATABASE, 1, None)
            execute(b"VACUUM")
            library.sqlite3_db_config(db, SQLITE_DBCONFIG_RESET_DATABASE, 0, None)
            show(connect(sys.argv[1]), "SELECT name FROM sqlite_schema")
            execute(b"CREATE TABLE t (b)")
            library.sqlite3_close(db)
            show(connect(sys.argv[1]), "PRAGMA integrity_check")"""
    assert_as_on_a_file(code)


def test_no_socket_takes_a_standard_descriptor_or_outlives_the_connections(files):
    code = """
        def descriptors():
            return sorted(int(name) for name in os.listdir("/proc/self/fd"))
        connect(sys.argv[1]).execute("SELECT a FROM t").connection.close()
        before = descriptors()
        for _ in "123":
            db = connect(sys.argv[1])
            os.close(0), os.close(2)
            for _ in range(50):
                db.execute("SELECT a FROM t").fetchall()
            for path in "/proc/self/fd/0", "/proc/self/fd/2":
                # After a slow answer the client has searched for the leader, and has opened /dev/null first.
                if not os.path.exists(path):
                    os.open(os.devnull, os.O_RDWR)
                print(os.readlink(path))
            db.close()
            print(descriptors() == before)"""
    link("brief", "-p", "linger=0")
    assert python(code, "brief")[0] == "\n".join(["/dev/null\n/dev/null\nTrue"] * 3)


def test_a_reason_that_nobody_reads_raises_no_signal(files):
    code = """
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        reading, writing = os.pipe()
        os.close(reading), os.dup2(writing, 2)
        show(connect(sys.argv[1]), "SELECT * FROM t")"""
    assert python(code, uri(new_name(), "&mode=ro"))[0] == "SQLITE_CANTOPEN"


def test_lack_of_memory_is_an_error(files):
    code = """
        import resource
        db = connect("link")
        db.execute("SELECT a FROM t").fetchall()
        used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (used + (int(sys.argv[1]) << 20),) * 2)
        # Without a temporary file, the transaction stays in memory.
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, 0))
        try:
            db.execute('''WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2000)
                INSERT INTO t SELECT zeroblob(100000) FROM n''')
        except MemoryError:
            show(db, "INSERT INTO t VALUES (1)")"""
    outputs, errors = zip(*(python(code, str(room_mb)) for room_mb in (20, 23, 29)), strict=True)
    assert (outputs, rows()) == (("[]",) * 3, 4)
    # At some limits, an allocation of SQLite itself is the first to fail, and the extension has nothing to say.
    assert "no memory" in "".join(errors)


def test_a_thread_with_a_small_stack_may_open_the_first_link(files):
    code = """
        import threading
        threading.stack_size(max(128 << 10, os.sysconf("SC_THREAD_STACK_MIN")))
        threading.Thread(target=lambda: show(connect("link"), "UPDATE t SET a = 1 RETURNING a")).start()"""
    assert python(code) == ("[(1,)] a", "")
