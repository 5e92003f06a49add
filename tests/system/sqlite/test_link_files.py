"""Link files as people type and save them, and in a hardened service."""

import subprocess

import pytest

from harness import PATIENCE

# Makes the places of SQLite's temporary files read-only, and leaves the directory $0 writable.
READ_ONLY_ROOT = """
mount --bind "$0" "$0"
for place in /tmp /var/tmp /usr; do mount --rbind $place $place; mount -o remount,bind,ro $place; done
cd /usr
exec env -u TMPDIR -u SQLITE_TMPDIR "$@"
"""


@pytest.fixture
def query(serve):
    """The part of a URI after the name. The database app has a table t with the value 42."""
    cluster = serve(1)
    cluster.exec("CREATE TABLE t AS SELECT 42 AS a", "app")
    return f"?vfs=dqlite&servers={cluster.servers}"


@pytest.fixture
def through(stage, work):
    """through(text, sql) executes SQL on a link file with this text, and returns the finished process."""

    def execute(text, sql="SELECT a FROM t", encoding="utf-8", enter=()):
        (work / "link").write_bytes(text.encode(encoding))
        command = [*enter, stage.program, "run", "--", "sqlite3", work / "link", sql]
        return subprocess.run(command, capture_output=True, text=True, timeout=60 * PATIENCE, check=False)

    return execute


def test_a_link_may_have_comments_quotes_and_the_encodings_of_windows(query, through):
    for form, encoding in (
        ("# The shop. " * 20 + "\n\n{}\n# file:old?vfs=dqlite\n", "utf-8"),
        ("{}\t# why", "utf-8"),
        ("# M\xfcller\r{}\r", "cp1252"),
        ('"{}" \r\n', "utf-8-sig"),
        ("{}\r\n", "utf-16"),
        ("{}", "utf-16-le"),
        ("\ufeff{}\n", "utf-16-be"),
    ):
        done = through(form.format(f"file:app{query}"), encoding=encoding)
        assert (done.stdout, done.stderr) == ("42\n", ""), (form, encoding)


def test_a_mistake_in_a_link_is_named_with_its_line(query, through):
    for start in "file: app", "file:app ", "file:\xa0app", 'file:"app"', "file:\tapp", "FILE:app", "file://app":
        done = through(f"\n{start}{query}", "CREATE TABLE u(a)")
        assert done.returncode != 0 and "link: line 2: " in done.stderr, start
    for line in f"file:///app{query}", f"file:./app{query}", f"file:app{query}&_cluster=7?mode=ro":
        done = through(line, "CREATE TABLE u(a)")
        assert done.returncode == 0 and "link: line 1: " in done.stderr, line


def test_a_link_with_a_blank_still_opens_the_database_that_it_has_created(query, through):
    assert through(f"file:%20app{query}", "CREATE TABLE t AS SELECT 7 AS a").stderr == ""
    assert through(f"file: app{query}", "UPDATE t SET a = a + 1 RETURNING a").stdout == "8\n"


def test_a_link_needs_no_directory_for_temporary_files(query, through, work):
    from mounts import UNSHARE, obstacle

    if reason := obstacle():
        pytest.skip(reason)
    hardened = [*UNSHARE, "sh", "-ec", READ_ONLY_ROOT, work]
    done = through(f"file:app{query}", "UPDATE t SET a = a + 1 RETURNING a", enter=hardened)
    assert (done.stdout, done.stderr) == ("43\n", "")
