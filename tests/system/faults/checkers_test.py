"""The checkers of histories take what is right, and find what is wrong: violations are planted in small
histories."""

import random

from registers import NEVER, Operation, after, contradiction
from transactions import ABORTED, APPEND, DONE, READ, UNKNOWN, Transaction, Wrong, chained, check


def txn(begin, end, *steps, outcome=DONE):
    """Steps are ("x", 1), which appends 1 to the list x, and ("x", [1]), which reads it."""
    kinds = [(READ if isinstance(value, list) else APPEND, key, value) for key, value in steps]
    return Transaction(begin, NEVER if outcome == UNKNOWN else end, outcome, tuple(kinds))


def cells(begin, end, *steps):
    """Steps are ("x", 1, 2), which reads 1 in the cell x and writes 2, and ("x", 1), which reads only."""
    kinds = []
    for cell, seen, *written in steps:
        kinds += [(READ, cell, seen), *((APPEND, cell, value) for value in written)]
    return Transaction(begin, end, DONE, tuple(kinds))


RIGHT = {
    "a concurrent append is seen or not": [txn(0, 9, ("x", 1)), txn(1, 2, ("x", [])), txn(3, 4, ("x", [1]))],
    "a lost answer is seen late": [txn(0, 1, ("x", 1), outcome=UNKNOWN), txn(2, 3, ("x", [])), txn(4, 5, ("x", [1]))],
    "a lost answer is never seen": [txn(0, 1, ("x", 1), outcome=UNKNOWN), txn(2, 3, ("x", []))],
    "a transaction sees what it did": [txn(0, 1, ("x", 1), ("x", [1]), ("x", 2)), txn(2, 3, ("x", [1, 2]))],
    "a rollback leaves nothing": [txn(0, 1, ("x", 1), outcome=ABORTED), txn(2, 3, ("x", []))],
}
WRONG = {
    "lost write": [txn(0, 1, ("x", 1)), txn(0, 1, ("x", 2)), txn(2, 3, ("x", [2]))],
    "phantom acknowledgement": [txn(0, 1, ("x", 1)), txn(2, 3, ("x", []))],
    "stale read": [txn(0, 1, ("x", 1)), txn(2, 3, ("x", [])), txn(4, 5, ("x", [1]))],
    "read that goes back": [txn(0, 9, ("x", 1)), txn(1, 2, ("x", [1])), txn(3, 4, ("x", []))],
    "torn transaction": [txn(0, 9, ("x", 1), ("y", 1)), txn(0, 9, ("x", [1]), ("y", [])), txn(10, 11, ("y", [1]))],
    "write skew": [
        txn(0, 9, ("x", []), ("y", 1)), txn(0, 9, ("y", []), ("x", 1)), txn(10, 11, ("x", [1]), ("y", [1]))],
    "lost update": [
        txn(0, 9, ("x", []), ("x", 1)), txn(0, 9, ("x", []), ("x", 2)), txn(10, 11, ("x", [1, 2]))],
    "circular flow": [txn(0, 9, ("x", 1), ("y", [1])), txn(0, 9, ("y", 1), ("x", [1]))],
    "duplicate": [txn(0, 1, ("x", 1)), txn(2, 3, ("x", [1, 1]))],
    "reordering": [txn(0, 9, ("x", 1)), txn(0, 9, ("x", 2)), txn(1, 2, ("x", [1, 2])), txn(1, 2, ("x", [2, 1]))],
    "order against time": [txn(0, 1, ("x", 1)), txn(2, 3, ("x", 2)), txn(4, 5, ("x", [2, 1]))],
    "aborted read": [txn(0, 1, ("x", 1), outcome=ABORTED), txn(2, 3, ("x", [1]))],
    "intermediate read": [txn(0, 9, ("x", 1), ("x", 2)), txn(0, 9, ("x", [1]))],
    "unrepeatable read": [txn(0, 9, ("x", 1)), txn(0, 9, ("x", []), ("x", [1]))],
    "value from nowhere": [txn(0, 1, ("x", [1]))],
    "own write unseen": [txn(0, 1, ("x", 1), ("x", []))],
}
RIGHT_CELLS = {"a chain of cells": [cells(0, 1, ("x", 0, 1)), cells(2, 3, ("x", 1, 2)), cells(4, 5, ("x", 2))]}
WRONG_CELLS = {
    "lost update of a cell": [cells(0, 9, ("x", 0, 1)), cells(0, 9, ("x", 0, 2)), cells(10, 11, ("x", 2))],
    "write skew of cells": [
        cells(0, 9, ("x", 0), ("y", 0, 1)), cells(0, 9, ("y", 0), ("x", 0, 1)), cells(10, 11, ("x", 1), ("y", 1))],
    "stale read of a cell": [cells(0, 1, ("x", 0, 1)), cells(2, 3, ("x", 0)), cells(4, 5, ("x", 1))],
    "cell from nowhere": [cells(0, 1, ("x", 7))],
}


def write(value, begin, end):
    return Operation("write", begin, end, value=value)


def read(seen, begin, end):
    return Operation("read", begin, end, seen=seen)


def cas(expected, value, begin, end, done):
    return Operation("cas", begin, end, expected, value, done=done)


LOST_ANSWERS = [write(value, 0, NEVER) for value in range(100, 140)]
RIGHT_REGISTERS = {
    "an overlapping write is seen": [write(1, 0, 3), read(0, 0, 1), read(1, 1, 2)],
    "a lost answer is seen late": [write(1, 0, NEVER), write(2, 1, 2), read(2, 3, 4), read(1, 5, 6)],
    "a lost answer is never seen": [write(1, 0, NEVER), write(2, 1, 2), read(2, 3, 4)],
    "a lost answer lets a compare-and-set fail": [write(1, 0, NEVER), cas(0, 2, 1, 2, False)],
    "one of many lost answers is seen late": [*LOST_ANSWERS, write(2, 1, 2), read(2, 3, 4), read(100, 5, 6)],
}
WRONG_REGISTERS = {
    "stale read": [write(1, 0, 1), write(2, 2, 3), read(1, 4, 5)],
    "read that goes back": [write(1, 0, NEVER), read(1, 1, 2), read(0, 3, 4)],
    "lost write": [write(1, 0, 1), read(0, 2, 3)],
    "lost write among many lost answers": [*LOST_ANSWERS, write(1, 0, 1), read(0, 2, 3)],
    "write that happens twice": [write(1, 0, NEVER), read(1, 1, 2), write(2, 3, 4), read(2, 5, 6), read(1, 7, 8)],
    "two compare-and-sets of one value": [cas(0, 1, 0, 2, True), cas(0, 2, 1, 3, True)],
    "compare-and-set without its value": [write(1, 0, 1), cas(2, 3, 2, 3, True)],
}


def is_right(transactions):
    try:
        check(transactions)
        return True
    except Wrong:
        return False


def cells_are_right(transactions):
    try:
        return is_right(chained(transactions))
    except Wrong:
        return False


def registers_are_right(operations):
    return contradiction(operations) is None


def moments(source, clients=4, count=40):
    """Moments of operations in their order, each with the begin and the end of its operation, and a
    number."""
    found = []
    for client in range(clients):
        now = source.random()
        for number in range(count):
            begin, moment, end = sorted(now + source.random() * 3 for _ in range(3))
            found.append((moment, begin, end, client * count + number + 1))
            now = end
    return [each[1:] for each in sorted(found)]


def correct_registers(source):
    """Every operation happens at one moment between its begin and its end."""
    state, history = 0, []
    for begin, end, value in moments(source):
        kind = source.choice(["read", "write", "cas"])
        expected = source.choice([state, value])
        operation = Operation(kind, begin, end, expected, value, state, state == expected)
        following = after(state, operation)
        if kind != "read" and source.random() < 0.05:
            # The answer got lost, on the way there or on the way back.
            operation = operation._replace(end=NEVER, seen=None, done=None)
            following = source.choice([following, state])
        state = following
        history.append(operation)
    return history


def any_registers(source):
    """A short history of few values, right or wrong."""
    history = []
    for _ in range(source.randint(2, 6)):
        begin, kind, values = source.uniform(0, 3), source.choice(["read", "write", "cas"]), source.choices(range(3), k=3)
        is_lost = kind != "read" and source.random() < 0.5
        end, done = (NEVER, None) if is_lost else (begin + source.random(), source.random() < 0.5)
        history.append(Operation(kind, begin, end, *values, done))
    return history


def has_an_order(operations, state=0):
    """Tries all orders, without the short cuts of the checker."""
    first_end = min((each.end for each in operations), default=NEVER)
    steps = ((each, after(state, each)) for each in operations if each.begin <= first_end)
    return first_end == NEVER or any(
        following is not None and has_an_order([other for other in operations if other is not each], following)
        for each, following in steps
    )


def correct_transactions(source):
    lists, history = {key: [] for key in "xyz"}, []
    for begin, end, number in moments(source):
        outcome = source.choices([DONE, ABORTED, UNKNOWN], [8, 1, 1])[0]
        happens = outcome == DONE or (outcome == UNKNOWN and source.random() < 0.5)
        changed, steps = {key: list(values) for key, values in lists.items()}, []
        for step in range(source.randint(1, 4)):
            key = source.choice("xyz")
            if source.random() < 0.5:
                steps.append((key, list(changed[key])))
            else:
                changed[key].append(10 * number + step)
                steps.append((key, changed[key][-1]))
        lists = changed if happens else lists
        history.append(txn(begin, end, *steps, outcome=outcome))
    return [*history, txn(1000, 1001, *lists.items())]


def main():
    planted = 0
    for judge, right, wrong in (
        (is_right, RIGHT, WRONG),
        (cells_are_right, RIGHT_CELLS, WRONG_CELLS),
        (registers_are_right, RIGHT_REGISTERS, WRONG_REGISTERS),
    ):
        for name, history in right.items():
            assert judge(history), f"refused, and right: {name}"
        for name, history in wrong.items():
            assert not judge(history), f"not found: {name}"
            planted += 1
    for seed in range(20):
        source = random.Random(seed)
        operations = correct_registers(source)
        assert registers_are_right(operations), f"history {seed} of registers is right"
        stale = max((o for o in operations if o.kind == "read" and o.seen != 0), key=lambda o: o.begin)
        operations[operations.index(stale)] = stale._replace(seen=0)
        assert not registers_are_right(operations), f"a stale read in history {seed}"
        transactions = correct_transactions(source)
        check(transactions)
        # The last of them saw everything.
        transactions[-2] = txn(999, 999.5, ("x", []), ("y", []), ("z", []))
        assert not is_right(transactions), f"a stale transaction in history {seed}"
        planted += 2
    for seed in range(20_000):
        operations = any_registers(random.Random(seed))
        assert registers_are_right(operations) == has_an_order(operations), operations
    print(f"checkers: {planted} planted violations found")


main()
