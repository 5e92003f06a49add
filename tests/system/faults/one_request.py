"""Transactions on the lists of the chaos that are one request each: protocol/src/wire/batch.rs."""

import random
import struct
import time

from transactions import ABORTED, APPEND, DONE, READ, UNKNOWN

from cluster import Reader, Refused, text, word

EXEC_SQL, BATCH_SCHEMA = 8, 128
RESULT, ROWS, RESULTS, FAILED_AT = 6, 7, 170, 171
ANY_CHANGES = 2**64 - 1
CONSTRAINT = 19
BRANCHES = ["one request: done", "one request: rolled back"]


def run(client, statements):
    """Returns the rows of each statement, which is a text with the number of rows that it must change."""
    body = word(0) + word(len(statements))
    body += b"".join(word(changes) + text(sql) + word(0) for sql, changes in statements)
    client.socket.sendall(struct.pack("<IBBH", len(body) // 8, EXEC_SQL, BATCH_SCHEMA, 0) + body)
    kind, reader = client.receive()
    if kind == FAILED_AT:
        client.receive()
    assert kind == RESULTS, kind
    results = [[]]
    while len(results) <= len(statements):
        words, kind = struct.unpack("<IB3x", reader.bytes(8))
        frame = Reader(reader.bytes(8 * words))
        if kind == ROWS:
            # A list is one row, so its frame is the last one.
            results[-1] += client.rows(frame)
        else:
            assert kind == RESULT, kind
            results.append([])
    return results[:-1]


def operate(lists, client, name, not_done):
    """Adds one transaction to the history of `lists`. After the codes `not_done`, nothing was executed."""
    begin = time.monotonic()
    steps = [(kind, key, next(lists.values) if kind == APPEND else None) for kind, key in lists.steps()]
    statements = [
        (f"SELECT v FROM lists WHERE k = {key}", ANY_CHANGES)
        if kind == READ
        else (f"INSERT INTO lists VALUES ({key}, '{value}') ON CONFLICT DO UPDATE SET v = v || ' {value}'", 1)
        for kind, key, value in steps
    ]
    is_undone = random.random() < 0.1
    end = ("DELETE FROM lists WHERE k < 0", 1) if is_undone else ("COMMIT", ANY_CHANGES)
    outcome = ABORTED if is_undone else UNKNOWN
    done = [step for step in steps if step[0] == APPEND]
    try:
        results = run(client, [("BEGIN IMMEDIATE", ANY_CHANGES), *statements, end])
        assert not is_undone, "a demand was ignored"
        done = [
            (kind, key, [int(each) for (row,) in rows for each in row.split()] if kind == READ else value)
            for (kind, key, value), rows in zip(steps, results[1:], strict=False)
        ]
        outcome = DONE
        lists.reached("one request: done")
    except Refused as error:
        outcome = ABORTED if error.code in not_done else outcome
        if not is_undone or error.code != CONSTRAINT:
            raise
        lists.reached("one request: rolled back")
    finally:
        lists.note(begin, outcome, done, name)
