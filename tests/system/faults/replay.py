"""Whether a database equals a plain WAL file on which its transactions were replayed.

Each transaction has an id, from which its statements follow. They do not commute, and they split, free and
reuse pages. The last one appends the id to the table `commits`, so the database tells its own order.
"""

import contextlib
import random
import sqlite3
import tempfile
from typing import NamedTuple

from transactions import ABORTED, DONE, Wrong

SCHEMA = """
CREATE TABLE IF NOT EXISTS commits (position INTEGER PRIMARY KEY, id INTEGER);
CREATE TABLE IF NOT EXISTS notes (k INTEGER PRIMARY KEY, n INTEGER, v TEXT);
CREATE INDEX IF NOT EXISTS notes_by_n ON notes (n);
DELETE FROM commits; DELETE FROM notes"""
CONTENT = """
SELECT 'commit', position, id, '' FROM commits UNION ALL SELECT 'note', k, n, v FROM notes ORDER BY 1, 2"""
NOTES = 16
MODULUS = 1_000_003


class Attempt(NamedTuple):
    begin: float
    end: float
    outcome: str
    client: str = ""


def statements(id):
    source = random.Random(id)
    checksum = f"(SELECT (coalesce(sum(n), 0) * 31 + {id}) % {MODULUS} FROM notes)"
    for _ in range(source.randint(1, 3)):
        key = source.randrange(NOTES)
        text = f"printf('%.*c', {source.choice((10, 1500, 9000))}, char({source.randrange(65, 91)}))"
        insert = f"INSERT OR REPLACE INTO notes VALUES ({key}, {checksum}, {text})"
        update = f"UPDATE notes SET n = (n * 7 + {id}) % {MODULUS}, v = v || n WHERE k % 3 = {key % 3}"
        yield source.choice((insert, insert, update, f"DELETE FROM notes WHERE k = {key}"))
    yield f"INSERT INTO commits (id) VALUES ({id})"


def replayed(order):
    """The rows of CONTENT in a file, after the transactions with these ids."""
    with tempfile.TemporaryDirectory() as directory:
        file = sqlite3.connect(f"{directory}/replay.db", isolation_level=None)
        with contextlib.closing(file):
            file.executescript(f"PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; {SCHEMA}")
            for id in order:
                file.executescript(f"BEGIN; {'; '.join(statements(id))}; COMMIT")
            return file.execute(CONTENT).fetchall()


def check(attempts, rows):
    """Raises Wrong unless `rows` of CONTENT are what the attempts, given by id, can have left."""
    order = [id for table, _, id, _ in rows if table == "commit"]
    if len(set(order)) < len(order):
        raise Wrong(f"a transaction was committed twice: {order}")
    latest_begin = 0
    for id in order:
        if id not in attempts or attempts[id].outcome == ABORTED:
            raise Wrong(f"{id} was committed, and its client knows {attempts.get(id)}")
        if attempts[id].end < latest_begin:
            raise Wrong(f"{id} comes after a transaction that began after its end: {order}")
        latest_begin = max(latest_begin, attempts[id].begin)
    if lost := [id for id, attempt in attempts.items() if attempt.outcome == DONE and id not in order]:
        raise Wrong(f"{lost} were acknowledged, and are not in {order}")
    if differing := set(rows) ^ set(replayed(order)):
        raise Wrong(f"a replay of {order} differs in {sorted(row[:3] for row in differing)}")
