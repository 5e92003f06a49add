"""Whether one order of all transactions explains what clients saw: strict serializability, by cycles.

Transactions append unique values to lists and read whole lists. So the longest read of a list tells in which
order values were appended, and each read, after which of them it happened. From that follow dependencies: a
transaction comes after the one whose value it read, before the one whose value it did not see yet, and after
all that had ended when it began. If they form a cycle, no order exists. This is the method of Elle (Kingsbury
and Alvaro, 2020).

A transaction without an answer may have happened at any time after its begin, or never.
"""

import bisect
import graphlib
from collections import Counter, defaultdict
from typing import NamedTuple

from registers import NEVER

APPEND, READ = "append", "read"
# What became of a transaction.
DONE, ABORTED, UNKNOWN = "done", "aborted", "unknown"


class Transaction(NamedTuple):
    """`steps` are (APPEND, key, value) and (READ, key, list), in their order."""

    begin: float
    end: float
    outcome: str
    steps: tuple
    client: str = ""


class Wrong(Exception):
    """No order explains the history."""


def chained(transactions):
    """Histories of cells instead of lists, as such of lists. A transaction reads a cell before it writes it,
    so each value tells which one it replaced; the list of a cell is all that it ever held."""
    replaced = {}
    for transaction in transactions:
        for (_, cell, seen), (kind, _, value) in zip(transaction.steps, transaction.steps[1:]):
            if kind == APPEND:
                replaced[cell, value] = seen

    def history(cell, value):
        values = []
        while value != 0:
            values.append(value)
            if (cell, value) not in replaced or len(values) > len(replaced):
                raise Wrong(f"cell {cell} holds {value}, which nobody wrote")
            value = replaced[cell, value]
        return values[::-1]

    return [
        each._replace(steps=tuple((k, c, history(c, v) if k == READ else v) for k, c, v in each.steps))
        for each in transactions
    ]


def check(transactions):
    """Raises Wrong, or returns how many transactions without an answer happened."""
    writers = {(key, v): t for t in transactions for kind, key, v in t.steps if kind == APPEND}
    lists = orders(transactions, writers)
    position = {(key, value): index for key, values in lists.items() for index, value in enumerate(values)}
    find_lost(transactions, position)
    happened = [t for t in transactions if t.outcome == DONE or any(
        kind == APPEND and (key, value) in position for kind, key, value in t.steps)]
    edges = defaultdict(dict)
    for transaction in happened:
        for before, after, why in dependencies(transaction, lists, position, writers):
            if before is not after:
                edges[id(after)].setdefault(id(before), why)
    respect_time(happened, edges)
    try:
        graphlib.TopologicalSorter(edges).prepare()
    except graphlib.CycleError as error:
        raise Wrong(explain(error.args[1], happened, edges)) from None
    return sum(transaction.outcome == UNKNOWN for transaction in happened)


def orders(transactions, writers):
    """The values of each list in their order, after a look at each read by itself."""
    lists = defaultdict(list)
    for transaction in transactions:
        own = defaultdict(list)
        for kind, key, value in transaction.steps:
            if kind == APPEND:
                own[key].append(value)
                continue
            seen, mine = value, own[key]
            if mine and seen[-len(mine) :] != mine:
                raise Wrong(f"a transaction does not see what it appended itself: {transaction}")
            foreign = seen[: len(seen) - len(mine)]
            look(transaction, key, foreign, writers)
            # Its own values have a place if it happened.
            longest, certain = lists[key], seen if transaction.outcome == DONE else foreign
            if certain[: len(longest)] != longest[: len(certain)]:
                raise Wrong(f"list {key} was {longest} and {certain}, seen by {transaction}")
            lists[key] = max(longest, certain, key=len)
    return lists


def find_lost(transactions, position):
    """An appended value that nobody saw is lost if anybody looked for it later."""
    looked = defaultdict(float)
    for transaction in transactions:
        for kind, key, _ in transaction.steps:
            if kind == READ:
                looked[key] = max(looked[key], transaction.begin)
    for transaction in transactions:
        for kind, key, value in transaction.steps:
            if (kind, transaction.outcome) == (APPEND, DONE) and (key, value) not in position:
                if looked[key] > transaction.end:
                    raise Wrong(f"{value} was acknowledged, and is not in list {key}: {transaction}")


def look(transaction, key, seen, writers):
    for value, count in Counter(seen).items():
        if count > 1:
            raise Wrong(f"list {key} has {value} {count} times: {transaction}")
        writer = writers.get((key, value))
        if writer is None:
            raise Wrong(f"list {key} has {value}, which nobody appended: {transaction}")
        if writer.outcome == ABORTED:
            raise Wrong(f"list {key} has {value} of a transaction that was rolled back: {transaction} saw {writer}")
    if seen:
        writer = writers[key, seen[-1]]
        last = [value for kind, of, value in writer.steps if kind == APPEND and of == key][-1]
        if last != seen[-1]:
            raise Wrong(f"list {key} was read in the middle of a transaction: {transaction} saw {writer}")


def dependencies(transaction, lists, position, writers):
    """(before, after, why) for each step."""
    appended = set()
    for kind, key, value in transaction.steps:
        order = lists[key]
        if kind == APPEND:
            appended.add(key)
            index = position.get((key, value))
            if index:
                yield writers[key, order[index - 1]], transaction, "appended before"
        elif key not in appended:
            if value:
                yield writers[key, value[-1]], transaction, "was seen by"
            if len(value) < len(order):
                yield transaction, writers[key, order[len(value)]], "did not see"


def respect_time(transactions, edges):
    """Adds that each transaction comes before all that began after its end: through moments, one for each
    end, since that needs few edges."""
    ended = sorted((t for t in transactions if t.outcome == DONE), key=lambda t: t.end)
    ends = [transaction.end for transaction in ended]
    for moment, transaction in enumerate(ended):
        edges[moment, "moment"] = {id(transaction): "ended before", (moment - 1, "moment"): ""}
    for transaction in transactions:
        moment = bisect.bisect_left(ends, transaction.begin) - 1
        if moment >= 0:
            edges[id(transaction)].setdefault((moment, "moment"), "")


def explain(cycle, transactions, edges):
    """The cycle, without the moments."""
    by_id = {id(transaction): transaction for transaction in transactions}
    lines = ["no order of these transactions explains what they saw; the last is the first again:"]
    for before, after in zip(cycle, cycle[1:]):
        if before in by_id:
            lines.append(f"  {by_id[before]}\n    {edges[after][before]}")
    return "\n".join([*lines, f"  {by_id.get(cycle[-1], '...')}"])
