"""A program under `dqlite run --lock` does not go on with a local file in place of its link."""

import shutil
import signal
import sys

import pytest

from instances import LOCK_LOST

# As a program with SQLite built in.
UNLOADED = ["env", "-u", "LD_PRELOAD"]
PRELUDE = """
import os, shutil, signal, sqlite3, time
def write(path="app.db"):
    db = sqlite3.connect(path)
    db.executescript("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")
    print("wrote", path, flush=True)
    return db
"""
SWAP = 'write().close(); write("new").close(); os.replace("new", "app.db")'


@pytest.fixture
def servers(serve):
    return serve(1).servers


@pytest.fixture
def locked(dqlite, servers):
    """locked(source) runs Python code under the lock, checks the exit code, and returns all output."""

    def call(source, *arguments, code=LOCK_LOST, enter=()):
        program = *enter, sys.executable, "-S", "-c", PRELUDE + source, *arguments
        return dqlite(
            "run", "-s", servers, "--lock=app", "--lock-timeout=10m", "--local=*", "--", *program, code=code
        )

    return call


def test_a_program_is_ended_before_it_writes_to_the_file(dqlite, servers, locked):
    dqlite("link", "-s", servers, "app", "app.db")
    output = locked(f"{SWAP}; write()")
    assert output.count("wrote app.db") == 1 and "killed the program: the link" in output
    assert "wrote" not in locked("write()")
    dqlite("link", "-s", servers, "--move", "--yes", "app", "app.db")
    locked("write()", code=0)


def test_a_program_that_replaces_its_link_and_exits_at_once_does_not_succeed(dqlite, servers, locked):
    dqlite("link", "-s", servers, "app", "app.db")
    assert "was replaced" in locked(f"{SWAP}; os._exit(0)")


def test_a_link_without_a_link_marker_is_watched_and_remembered(servers, locked, work):
    (work / "app.db").write_text(f"file:app?vfs=dqlite&servers={servers}")
    assert "was replaced" in locked(f"{SWAP}; signal.pause()")
    assert "wrote" not in locked("write()")
    (work / ".app.db.dqlite").unlink()
    locked("write()", code=0)


@pytest.mark.parametrize(
    ("path", "swap"),
    [
        pytest.param("alias.db", "mv new alias.db", id="symbolic-link-to-it"),
        pytest.param("current/app.db", "mkdir next; mv new next/app.db; ln -sfn next current", id="release"),
        pytest.param("data/app.db", "mv data old; mkdir data; mv new data/app.db", id="directory"),
        pytest.param("data/app.db", "ln -sf ../new data/app.db", id="by-a-symbolic-link"),
    ],
)
@pytest.mark.long
def test_other_ways_to_replace_a_link_end_the_program_and_its_restart(dqlite, servers, locked, work, path, swap):
    (work / "data").mkdir()
    dqlite("link", "-s", servers, "app", "data/app.db")
    (work / "alias.db").symlink_to("data/app.db")
    (work / "current").symlink_to("data")
    # `dqlite run` compares the directory when it gets the report of the first open.
    source = f"write({path!r}).close(); write('new').close(); time.sleep(1); os.system({swap!r}); time.sleep(20)"
    assert "was replaced" in locked(source)
    assert "was replaced" in locked(f"write({path!r}); time.sleep(20)")


@pytest.mark.long
def test_a_link_that_still_leads_to_the_cluster_ends_nothing(dqlite, servers, locked):
    dqlite("link", "-s", servers, "app", "app.db")
    source = """
local = write("cache.db")
for change in "rm app.db", ": > app.db", "cp app.db copy && mv copy app.db":
    write().close()
    os.system(change)
    time.sleep(1)
write()"""
    locked(source, "app.db", code=0)
    assert dqlite("-s", servers, "app", "SELECT count(*) FROM t") == "4\n"


def test_the_link_of_a_mount_is_recognised_while_no_mount_runs(servers, locked, mount_host, work):
    mount_host.mount(servers, f"--link={work}/app.db=app").stop(signal.SIGTERM)
    assert "wrote" not in locked('os.remove("app.db"); write()')
    assert "a --link of the mount" in locked("db = write(); signal.pause()", enter=UNLOADED)


@pytest.mark.long
def test_a_mount_that_finds_a_file_in_place_of_its_link_marks_it(dqlite, servers, locked, mount_host, work):
    locked("write()", code=0)
    (work / "point").mkdir()
    assert "is not a link" in dqlite("mount", "-s", servers, "--link=app.db=app", "point", code=1)
    assert "a --link of the mount" in locked("signal.pause()", "--db=app.db", enter=UNLOADED)
    # A copy of the directory has the hidden file too, but has never had a link.
    (work / "backup").mkdir()
    for name in "app.db", ".app.db.dqlite":
        shutil.copy(work / name, work / "backup")
    locked('db = write("backup/app.db"); time.sleep(1)', code=0)
