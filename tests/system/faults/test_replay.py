"""The checker in replay.py accepts what a file does, and finds planted violations."""

import pytest
from registers import NEVER
from replay import Attempt, check, replayed
from transactions import ABORTED, DONE, UNKNOWN, Wrong


def test_planted_violations_are_found():
    attempts = {id: Attempt(id, id + 0.5, DONE) for id in range(1, 10)}
    attempts |= {10: Attempt(10, NEVER, UNKNOWN), 11: Attempt(11, NEVER, ABORTED)}
    order = list(range(1, 10))
    check(attempts, replayed(order))
    check(attempts, replayed([*order, 10]))
    without_its_writes = [row for row in replayed(order) if row[0] == "commit"]
    without_its_writes += [row for row in replayed(order[:-1]) if row[0] == "note"]
    planted = {
        "twice": replayed([*order, 9]),
        "its client knows": replayed([*order, 11]),
        "began after its end": replayed([2, 1, *order[2:]]),
        "were acknowledged": replayed(order[1:]),
        "a replay of": without_its_writes,
    }
    for complaint, rows in planted.items():
        with pytest.raises(Wrong, match=complaint):
            check(attempts, rows)
