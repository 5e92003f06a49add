"""The SQLite program of failed_requests.py. ctypes is its driver, because it can repeat a step.

SQLITE_LIBRARY is the path of another SQLite than that of the system.
"""

import ctypes
import enum
import os
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

OK, ERROR, BUSY, ROW, DONE, UNKNOWN = 0, 1, 5, 100, 101, 10506
READ_WRITE_CREATE_URI = 0x46
# End of a query of which the program reads one row. It stays open until after the last statement.
STAYS_OPEN = "-- stays open"
Rows = tuple[tuple[str, ...], ...]

# Loaded first in any case, so that Python's module sqlite3 does not get the other library by its name.
library = ctypes.CDLL("libsqlite3.so.0")
if OTHER_LIBRARY := os.environ.get("SQLITE_LIBRARY"):
    library = ctypes.CDLL(OTHER_LIBRARY, os.RTLD_DEEPBIND)
for function in library.sqlite3_column_text, library.sqlite3_errmsg, library.sqlite3_libversion:
    function.restype = ctypes.c_char_p
VERSION = library.sqlite3_libversion().decode()


class Answer(NamedTuple):
    """Everything that a program learns from one execution of a statement."""

    sql: str
    code: int
    message: str
    rows: Rows
    is_in_transaction: bool

    def __str__(self) -> str:
        outcome = f"error {self.code}, {self.message}" if self.code else "ok"
        state = "" if self.is_in_transaction else ", autocommit"
        return f"{self.sql}: {outcome}{state} {str(self.rows or '')[:200]}"


class Connection:
    def __init__(self, uri: str) -> None:
        self.db = ctypes.c_void_p()
        self.open_queries: list[ctypes.c_void_p] = []
        assert library.sqlite3_open_v2(uri.encode(), ctypes.byref(self.db), READ_WRITE_CREATE_URI, None) == OK
        library.sqlite3_extended_result_codes(self.db, 1)

    def load_extension(self, path: str) -> None:
        library.sqlite3_enable_load_extension(self.db, 1)
        assert library.sqlite3_load_extension(self.db, path.encode(), None, None) == OK

    def is_in_transaction(self) -> bool:
        return not library.sqlite3_get_autocommit(self.db)

    def script(self, sql: str) -> None:
        code = library.sqlite3_exec(self.db, sql.encode(), None, None, None)
        assert code == OK, str(self.answer(sql, code, []))

    def execute(self, sql: str) -> Answer:
        [answer] = self.attempts(sql, 1)
        return answer

    def attempts(self, sql: str, count_max: int) -> Iterator[Answer]:
        """Executes a statement, and repeats a step that has failed."""
        statement = ctypes.c_void_p()
        if code := library.sqlite3_prepare_v2(self.db, sql.encode(), -1, ctypes.byref(statement), None):
            yield self.answer(sql, code, [])
            return
        rows = []
        for _ in range(count_max):
            while (code := library.sqlite3_step(statement)) == ROW:
                columns = range(library.sqlite3_column_count(statement))
                values = (library.sqlite3_column_text(statement, column) for column in columns)
                rows.append(tuple("NULL" if value is None else value.decode() for value in values))
                if sql.endswith(STAYS_OPEN):
                    self.open_queries.append(statement)
                    yield self.answer(sql, OK, rows)
                    return
            yield self.answer(sql, OK if code == DONE else code, rows)
            if code == DONE:
                break
            # After any other error, SQLite begins the statement again.
            if code & 0xFF != BUSY:
                rows = []
        library.sqlite3_finalize(statement)

    def answer(self, sql: str, code: int, rows: Sequence[tuple[str, ...]]) -> Answer:
        message = library.sqlite3_errmsg(self.db).decode() if code else ""
        return Answer(sql, code, message, tuple(rows), self.is_in_transaction())

    def close_queries(self) -> None:
        while self.open_queries:
            library.sqlite3_finalize(self.open_queries.pop())

    def close(self) -> None:
        self.close_queries()
        assert library.sqlite3_close(self.db) == OK


class Reaction(enum.Enum):
    """The ordinary ways in which a program deals with an error."""

    RETRY_TRANSACTION = enum.auto()
    SKIP = enum.auto()
    REPEAT_STEP = enum.auto()
    REPEAT_STATEMENT = enum.auto()
    ROLL_BACK = enum.auto()


class Program:
    """Runs transactions on one connection, and keeps the answers. `notify` gets each of them at once."""

    def __init__(self, connection: Connection, notify: Callable[[Answer], None]) -> None:
        self.connection = connection
        self.notify = notify
        self.answers: list[Answer] = []

    def run(self, statements: Sequence[str], reaction: Reaction) -> bool:
        """Returns whether the program has come to the end of the statements."""
        if reaction == Reaction.RETRY_TRANSACTION:
            return self.run(statements, Reaction.ROLL_BACK) or self.run(statements, Reaction.ROLL_BACK)
        is_complete = all(self.goes_on_after(sql, reaction) for sql in statements)
        self.connection.close_queries()
        if self.connection.is_in_transaction():
            self.succeeds("ROLLBACK")
        return is_complete

    def goes_on_after(self, sql: str, reaction: Reaction) -> bool:
        if self.succeeds(sql, attempts=3 if reaction == Reaction.REPEAT_STEP else 1):
            return True
        # That includes COMMIT.
        if reaction == Reaction.REPEAT_STATEMENT:
            self.succeeds(sql)
        return reaction != Reaction.ROLL_BACK

    def succeeds(self, sql: str, attempts: int = 1) -> bool:
        for answer in self.connection.attempts(sql, attempts):
            self.answers.append(answer)
            self.notify(answer)
        return self.answers[-1].code == OK
