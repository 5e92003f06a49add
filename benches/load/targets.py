"""The targets for speed on real work, as ratios to an earlier release (BASE_PREFIX) and to the C library.

A ratio is the median of those of the rounds, because the two sides of a round were measured in turns, while
the speed of the machine changes between rounds.
"""

import math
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
    ROWS,
    SQLITE,
    C,
    Results,
    markdown_table,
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
    # An open loop has the rate that it is offered.
    *(
        beside(BASE, row.workload, row.clients, 0.95)
        for row in ROWS
        if row.clients and row.workload != OPEN_READ
    ),
    many_beside_one("transaction"),
    many_beside_one("client-transaction"),
    *(beside(C, "read", clients, 1.2) for clients in (16, 64)),
    *(beside(C, OPEN_READ, clients, 1, "p99_us") for clients in (16, 64)),
    Target("juju, 400 databases / 4", Side("juju", 64, OURS), Side("juju-4", 64, OURS), 0.8),
    beside(C, "juju", 64, 10),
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


def median_error(values: list[float]) -> float:
    """Returns the standard error of the median, which for normal noise is 1.25 times that of the mean."""
    return 1.25 * statistics.stdev(values) / math.sqrt(len(values))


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
            f"{ratio:.3f}",
            f"{median_error(ratios):.3f}" if len(ratios) > 2 else "",
            f"{min(ratios):.2f} to {max(ratios):.2f}",
            f"{'<=' if is_upper else '>='} {target.bound:.3g}",
            "met" if is_met else "NOT MET",
        ]


def markdown(results: Results) -> str:
    """Returns a table of the targets whose two sides were measured. "x 64" is 64 clients; p99 is in us."""
    measured = list(rows(results))
    head = ["target", "this", "other", "ratio", "standard error", "in the rounds", "bound", ""]
    return markdown_table([head, *measured]) if measured else ""
