"""Histories of registers, and whether one order of the operations explains what all clients saw.

Registers do not touch each other, so each has a history of its own. The search is Wing and Gong's, with
Lowe's memory of the configurations that were tried: it takes the operations one by one in an order that
respects real time, and goes back when the next answer does not fit.

An operation without an answer may have happened at any time after its begin, or never: its end is never, and
the search may leave it out. The search takes such an operation only immediately before one that does not fit
without it; anywhere else it could as well happen later or never. Otherwise each lost answer would double the
number of configurations.
"""

import math
from typing import NamedTuple

NEVER = math.inf
CONFIGURATIONS_MAX = 3_000_000


class Operation(NamedTuple):
    """kind is read, write or cas (compare-and-set).

    `seen` is what a read found; `done` whether a cas changed anything, None if unknown.
    """

    kind: str
    begin: float
    end: float
    expected: int | None = None
    value: int | None = None
    seen: int | None = None
    done: bool | None = None
    client: str = ""


class Undecided(Exception):
    """The search would take too long."""


def after(state, operation):
    """The state behind the operation, None if its answer does not fit."""
    match operation.kind:
        case "read":
            return state if operation.seen == state else None
        case "write":
            return operation.value
        case "cas" if operation.done is False:
            return state if state != operation.expected else None
        case "cas":
            return operation.value if state == operation.expected else None


class Entry:
    """The begin or the end of an operation, in a list by time."""

    __slots__ = ("next", "number", "operation", "partner", "previous")

    def __init__(self, number, operation):
        self.number, self.operation = number, operation
        self.partner = self.previous = self.next = None

    def unlink(self):
        self.previous.next = self.next
        if self.next is not None:
            self.next.previous = self.previous

    def link(self):
        self.previous.next = self
        if self.next is not None:
            self.next.previous = self

    def take(self):
        self.unlink()
        if self.partner is not None:
            self.partner.unlink()

    def put_back(self):
        if self.partner is not None:
            self.partner.link()
        self.link()


def entries(operations):
    """The head of the list. At equal times begins come first."""
    timed = []
    for number, operation in enumerate(operations):
        begin = Entry(number, operation)
        timed.append((operation.begin, 0, number, begin))
        if operation.end != NEVER:
            begin.partner = Entry(number, None)
            timed.append((operation.end, 1, number, begin.partner))
    head = last = Entry(-1, None)
    for *_, entry in sorted(timed, key=lambda each: each[:3]):
        last.next, entry.previous = entry, last
        last = entry
    return head


def contradiction(operations, initial=0):
    """None if some order explains the answers of one register, otherwise the operations that no order
    reached."""
    head = entries(operations)
    answered = [operation.end != NEVER for operation in operations]
    remaining = sum(answered)
    state, taken, tried, way = initial, 0, set(), []
    fewest, best = remaining + 1, 0
    entry = head.next
    while remaining > 0:
        if remaining < fewest:
            fewest, best = remaining, taken
        if entry is not None and entry.operation is not None:
            following = after(state, entry.operation)
            # Behind an operation without an answer, the next step also depends on the state before it.
            configuration = (taken | 1 << entry.number, following, None if answered[entry.number] else state)
            is_detour = way and not answered[way[-1][0].number] and after(way[-1][1], entry.operation) is not None
            if following is None or is_detour or configuration in tried:
                entry = entry.next
                continue
            if len(tried) >= CONFIGURATIONS_MAX:
                raise Undecided(f"{len(operations)} operations, {remaining} of them in no order yet")
            tried.add(configuration)
            way.append((entry, state))
            taken, state, _ = configuration
            remaining -= answered[entry.number]
            entry.take()
            entry = head.next
            continue
        if not way:
            missed = [each for number, each in enumerate(operations) if not best >> number & 1]
            return sorted(missed, key=lambda each: each.begin)
        entry, state = way.pop()
        taken ^= 1 << entry.number
        remaining += answered[entry.number]
        entry.put_back()
        entry = entry.next
    return None
