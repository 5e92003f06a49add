"""Judges what a program of failed_requests.py was told, by doing the same on a plain file in WAL mode.

The file executes the statements that have succeeded, and must give the same rows. It rolls back only where
the program has got an error and was in no transaction afterwards. So a rollback that SQLite hides shows in
a later answer, or in the content at the end.
"""

import contextlib
import functools
import itertools
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from failed_requests_program import BUSY, ERROR, OK, UNKNOWN, VERSION, Answer, Connection, Rows, library

ABORT, CORRUPT, CONSTRAINT, NOTADB, IOERR_READ, CORRUPT_VTAB, IOERR_WRITE = 4, 11, 19, 26, 266, 267, 778
CONSTRAINT_FOREIGNKEY, IOERR_CORRUPTFS = 787, 8458
TRANSACTION_WRITES = 2
HAS_TABLE_LIST = int(VERSION.split(".")[1]) >= 37
FILE = Path("oracle.db")
SETTINGS = "PRAGMA foreign_keys = ON"
# The storage of a full-text index depends on when it was flushed, so only its answers are compared.
TABLES = """SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT IN ('other', 'sqlite_stat4')
    AND name NOT GLOB 'words_*' AND name NOT GLOB 'notes_*'"""
FTS4_CHECK = "INSERT INTO notes (notes) VALUES ('integrity-check')"
CHECKS = [
    "SELECT name, sql FROM sqlite_master",
    "SELECT rowid FROM notes WHERE text MATCH 'apple'",
    "INSERT INTO words (words) VALUES ('integrity-check')",
    FTS4_CHECK,
    "PRAGMA integrity_check",
    "PRAGMA user_version",
]
# The file has no other writer. This query must only give the same answer throughout a transaction.
OTHERS_WRITES = "SELECT writes FROM other"
Content = dict[str, tuple[int, list]]


class Violation(Exception):
    """A program was told something that is not so."""


@contextlib.contextmanager
def opened(image: bytes) -> Iterator[Connection]:
    FILE.unlink(missing_ok=True)
    FILE.write_bytes(image)
    with contextlib.closing(Connection(str(FILE))) as file:
        file.script("PRAGMA synchronous = OFF")
        yield file


@functools.cache
def created(schema: str) -> bytes:
    with opened(b"") as file:
        file.script(schema)
    return FILE.read_bytes()


def can_run(image: bytes, statements: Sequence[str]) -> bool:
    with opened(image) as file:
        return all(file.execute(sql).code == OK for sql in statements)


def query(image: bytes, sql: str) -> Rows:
    with opened(image) as file:
        return file.execute(sql).rows


@functools.lru_cache(maxsize=64)
def content(image: bytes) -> Content:
    with opened(image) as file:
        queries = [f"SELECT * FROM {name}" for (name,) in file.execute(TABLES).rows]
        return {each.sql: (each.code, sorted(each.rows)) for each in map(file.execute, queries + CHECKS)}


def excused(answer: Answer, way: str, subject: str) -> Answer:
    """Corrects the wrong answers that SQLite itself makes of a failed read, also with a file."""
    # FTS4 compares its checksums before it looks at the error.
    if answer.sql == FTS4_CHECK and answer.code == CORRUPT_VTAB:
        return answer._replace(code=IOERR_READ)
    # With this setting, a program asks SQLite to go on with the part of the schema that it could load.
    if subject == "writable_schema" and answer.message.startswith("no such table"):
        return answer._replace(code=IOERR_READ)
    # A view has no columns if its virtual table cannot be connected.
    if answer.rows == (("main", "fruit", "view", "0", "0", "0"),):
        return answer._replace(rows=(("main", "fruit", "view", "2", "0", "0"),))
    # The same pragma lists nothing if it cannot load a schema that has changed.
    if (
        answer.sql.startswith("PRAGMA table_list")
        and answer.code == OK
        and not answer.rows
        and HAS_TABLE_LIST
    ):
        return answer._replace(sql="SELECT 1 WHERE 0")
    # A check lists the pages that it cannot read. The extension interrupts it, which a mount cannot do.
    if way == "mount" and answer.sql.endswith(("integrity_check", "quick_check")):
        if answer.code:
            return answer._replace(rows=())
        if re.search(rf"unable to get the page\. error code=({IOERR_READ}|{IOERR_CORRUPTFS})", str(answer.rows)):
            return answer._replace(rows=(("ok",),))
    return answer


def with_damage_as_read_errors(answers: Sequence[Answer]) -> Iterator[Answer]:
    """Translates the errors of a connection to a mount whose read has failed for good.

    In a write transaction the error is one of damage, because only that leaves the transaction open. As on a
    file, the statement may stay half done, so a deferred foreign key can refuse the commit before the mount.
    """
    has_damage = False
    for answer in answers:
        is_damage = answer.code & 0xFF == CORRUPT
        has_damage |= is_damage
        is_commit = answer.sql in ("COMMIT", "RELEASE whole")
        is_consequence = has_damage and is_commit and answer.code == CONSTRAINT_FOREIGNKEY
        yield answer._replace(code=IOERR_READ) if is_damage or is_consequence else answer


def judge(before: bytes, answers: Sequence[Answer], after: bytes, is_broken: bool) -> None:
    """Raises `Violation` unless the answers are right, and lead from one database file to the other.

    `is_broken` says that a read on a mount has failed for good.
    """
    if is_broken:
        answers = list(with_damage_as_read_errors(answers))
    found = content(after)
    readings = (
        [answer, answer._replace(code=OK)] if answer.code == UNKNOWN else [answer] for answer in answers
    )
    for reading in itertools.product(*readings):
        try:
            expected = content_after(before, reading)
        except Violation as error:
            problem = error
            continue
        if found == expected:
            return
        sql = next(sql for sql in found | expected if found.get(sql) != expected.get(sql))
        problem = Violation(f"wrong data is stored: {sql} gives {found.get(sql)}, not {expected.get(sql)}")
    raise problem


@functools.lru_cache(maxsize=256)
def content_after(image: bytes, answers: tuple[Answer, ...]) -> Content:
    with opened(image) as file:
        file.script(SETTINGS)
        states = set()
        for answer in answers:
            if not file.is_in_transaction():
                states.clear()
            if answer.code != OK:
                follow_error(file, answer)
                continue
            if answer.sql == OTHERS_WRITES:
                states.add(answer.rows)
                if len(states) > 1:
                    raise Violation(f"a transaction sees two states: {states}")
                continue
            right = file.execute(answer.sql)
            file.close_queries()
            if right.code != OK or right.rows != answer.rows:
                raise Violation(f"a wrong answer: {answer}; a file has {right}")
            if has_written(file) and not answer.is_in_transaction:
                raise Violation(f"a rollback is hidden, so a driver's commit() would do nothing: {answer}")
    return content(FILE.read_bytes())


def has_written(file: Connection) -> bool:
    return library.sqlite3_txn_state(file.db, b"main") == TRANSACTION_WRITES


def follow_error(file: Connection, answer: Answer) -> None:
    kind = answer.code & 0xFF
    if kind in (CORRUPT, NOTADB):
        raise Violation(f"an error reports damage: {answer}")
    is_about_schema = kind == ERROR and answer.message.startswith(("no such table", "no such column"))
    is_about_data = is_about_schema or kind == CONSTRAINT
    if answer.rows or is_about_data:
        right = file.execute(answer.sql)
        if answer.rows != right.rows[: len(answer.rows)] or (is_about_data and right.code != answer.code):
            raise Violation(f"a wrong answer with an error: {answer}; a file has {right}")
    # A full-text table reads during the commit.
    commit_codes = (IOERR_WRITE, IOERR_READ, ABORT) if answer.sql == "RELEASE whole" else (IOERR_WRITE,)
    if answer.sql.startswith("RELEASE") and answer.code in commit_codes and answer.is_in_transaction:
        # If the commit of a RELEASE fails, SQLite rolls back and keeps the savepoint, also with a file.
        file.script(answer.sql.replace("RELEASE", "ROLLBACK; SAVEPOINT"))
    if file.is_in_transaction() and not answer.is_in_transaction:
        if kind == BUSY:
            raise Violation(f"an error that invites a retry has ended the transaction: {answer}")
        file.script("ROLLBACK")
