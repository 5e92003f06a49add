"""`dqlite restore` copies the pages of a file, also to a follower that runs C dqlite."""

import hashlib
import sqlite3
import struct
from pathlib import Path

import pytest

from cluster import PATIENCE_S, Client, text, wait_for

PAGE_SIZE = 4096
HEADER_SIZE = 100
LOCK_BYTE = 1 << 30
DATABASE = "restored"
DUMP, FILES = 15, 9


def make_file(path: Path, megabytes: int) -> None:
    database = sqlite3.connect(path)
    database.create_collation("backwards", lambda a, b: (a < b) - (a > b))
    database.executescript(f"""
        PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF;
        CREATE TABLE item (name TEXT COLLATE backwards UNIQUE, content BLOB);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {megabytes * 10})
        INSERT INTO item SELECT 'item ' || i, randomblob(100000) FROM n""")
    database.close()


def file_of(member, path: Path) -> Path:
    """Writes the files of the database of a member, and lets SQLite make one of them."""
    with Client(member.address, timeout_s=4 * PATIENCE_S) as client:
        client.send(DUMP, text(DATABASE))
        assert client.receive_exactly(8)[4] == FILES
        client.receive_exactly(8)
        for suffix in "", "-wal":
            client.receive_exactly(len(text(DATABASE + suffix)))
            (left,) = struct.unpack("<Q", client.receive_exactly(8))
            with open(f"{path}{suffix}", "wb") as file:
                while left:
                    left -= file.write(client.receive_exactly(min(left, 1 << 20)))
    database = sqlite3.connect(path)
    database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    database.close()
    return path


def hash_of(path: Path) -> str:
    """Returns the hash of a database without its header and the page of SQLite's locks.

    Nothing reads that page, and C dqlite leaves it uninitialised."""
    digest = hashlib.sha256()
    with path.open("rb") as file:
        file.seek(HEADER_SIZE)
        digest.update(file.read(LOCK_BYTE - HEADER_SIZE))
        file.seek(LOCK_BYTE + PAGE_SIZE)
        return hashlib.file_digest(file, lambda: digest).hexdigest()


@pytest.mark.takes(10)
@pytest.mark.timeout(1500)
def test_a_killed_restore_shows_nothing_and_ends_as_an_exact_copy(stage, members, c_library, run, work, setting):
    """The file has EXACT_COPY_MB megabytes. With 1100 it includes the page of SQLite's locks."""
    megabytes = setting("EXACT_COPY_MB", 20, long=200, campaign=1100)
    file = work / "file.db"
    make_file(file, megabytes)
    # No node is lost here, so a busy machine must not cause an election.
    cluster = members("ours", "C", "ours", latency_ms=500)
    servers = ",".join(member.address for member in cluster.members)
    command = [stage.program, "restore", "-s", servers, "--timeout", "2m"]
    command += ["--to-database", DATABASE, "--from-file", file]
    # A small file gets more pieces, so that there is time to interrupt it.
    command += ["--piece-pages", "50"] if megabytes < 100 else []

    def state():
        sql = "SELECT page_count, (SELECT count(*) FROM sqlite_master) FROM pragma_page_count"
        pages, objects = cluster.query(sql, DATABASE)[0]
        assert (objects > 0) == (pages * PAGE_SIZE == file.stat().st_size), f"{objects} objects, {pages} pages"
        return pages

    process = run.start(*command)
    wait_for("half of the file", lambda: state() * PAGE_SIZE > file.stat().st_size / 2, 60 + megabytes)
    process.kill()
    process.wait()
    print(f"killed after {state() * PAGE_SIZE / 1e6:.0f} of {megabytes} MB")
    run(*command, "--yes", seconds=120 + megabytes)
    expected = hash_of(file)
    for member in cluster.members:
        copy = work / "copy.db"
        wait_for("the copy", lambda m=member, c=copy: hash_of(file_of(m, c)) == expected, 60 + megabytes)
    cluster.lead(cluster.members[1])
    sql = "SELECT count(*), sum(length(content)) FROM item NOT INDEXED"
    assert cluster.query(sql, DATABASE) == [(megabytes * 10, megabytes * 1_000_000)]
