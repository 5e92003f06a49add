"""The targets for speed on real work, as ratios to an earlier release (BASE_PREFIX) and to the C library.

A ratio is the median of those of the rounds, because the two sides of a round were measured in turns, while
the speed of the machine changes between rounds.
"""

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from table import (
    BASE,
    ETCD,
    FAR_INSERT,
    OPEN_READ,
    OURS,
    READING,
    SQLITE,
    C,
    Results,
    number,
)


class Side(NamedTuple):
    workload: str
    clients: int
    library: str
    column: str = "rate"


class Target(NamedTuple):
    text: str
    own: Side
    other: Side
    bound: float

    def is_upper_bound(self) -> bool:
        return self.own.column != "rate"


def beside(library: str, workload: str, clients: int, bound: float, column: str = "rate") -> Target:
    own = Side(workload, clients, OURS, column)
    text = f"{workload} x {clients}, {column.removesuffix('_us')}" if clients else workload
    return Target(f"{text} / {library}", own, own._replace(library=library), bound)


def many_beside_one(workload: str) -> Target:
    return Target(f"{workload} x 64 / x 1", Side(workload, 64, OURS), Side(workload, 1, OURS), 1)


def round_trips(clients: int, bound: float) -> Target:
    own = Side(FAR_INSERT, clients, OURS, "operation_ms")
    text = f"ms from commit to commit x {clients} / round trip"
    return Target(text, own, own._replace(column="round_trip_ms"), bound)


TARGETS = [
    beside(BASE, "mix", 64, 1.7),
    beside(BASE, "mix", 64, 0.5, "p99_us"),
    *(beside(BASE, "kine", clients, 1.7) for clients in (16, 64)),
    many_beside_one("transaction"),
    many_beside_one("client-transaction"),
    *(beside(BASE, "client-transaction", clients, 1.2) for clients in (1, 64)),
    *(beside(C, "read", clients, 1.2) for clients in (16, 64)),
    *(beside(C, OPEN_READ, clients, 1, "p99_us") for clients in (16, 64)),
    Target("juju, 400 databases / 4", Side("juju", 64, OURS), Side("juju-4", 64, OURS), 0.8),
    beside(C, "juju", 64, 10),
    *(beside(BASE, "insert", clients, 0.95) for clients in (1, 64)),
    *(beside(BASE, "read", clients, 0.95) for clients in (1, 16, 64)),
    beside(BASE, "memory", 0, 1 / 0.95, "value"),
    beside(C, "written", 0, 1.2, "value"),
    beside(SQLITE, "processes-writes-0", 4, 2.8),
    beside(SQLITE, "processes-writes-0.1", 4, 1.3),
    beside(SQLITE, "processes-writes-1", 4, 0.6),
    beside(SQLITE, "processes-writes-1", 1, 0.9),
    round_trips(1, 2.2),
    *(round_trips(clients, 2.3) for clients in (4, 16)),
    beside(SQLITE, "mount-read", 1, 0.1),
    Target("mount-insert / extension", Side("mount-insert", 1, OURS), Side("program-insert", 1, OURS), 0.6),
    beside(READING, "start", 0, 5, "value"),
    # 0.7 s, where etcd needs 1.2 s and C 5 s.
    beside(ETCD, "vanished", 0, 0.7 / 1.2, "value"),
    beside(C, "vanished", 0, 0.7 / 5, "value"),
]


def rows(results: Results) -> Iterator[list[str]]:
    for target in TARGETS:
        own, other = results.rounds(*target.own), results.rounds(*target.other)
        ratios = [value / other[turn] for turn, value in own.items() if other.get(turn)]
        if not ratios:
            continue
        ratio, is_upper = statistics.median(ratios), target.is_upper_bound()
        is_met = ratio <= target.bound if is_upper else ratio >= target.bound
        yield [
            target.text,
            *(number(statistics.median(side.values())) for side in (own, other)),
            f"{ratio:.2f}",
            f"{min(ratios):.2f} to {max(ratios):.2f}",
            f"{'<=' if is_upper else '>='} {target.bound:.3g}",
            "met" if is_met else "NOT MET",
        ]


def markdown(results: Results) -> str:
    """Returns a table of the targets whose two sides were measured. "x 64" is 64 clients; p99 is in us."""
    lines = [f"| {' | '.join(row)} |" for row in rows(results)]
    head = ["| target | this | other | ratio | in the rounds | bound | |", "|---|" + "---:|" * 6]
    return "\n".join([*head, *lines]) if lines else ""
