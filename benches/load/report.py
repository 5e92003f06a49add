"""Prints the tables of `make bench` from its results.

    report.py RESULTS

They contain the medians of the rounds for each library, and whether each target of the project is met.
"""

import json
import statistics
import sys

import targets as ratios
from table import OURS, C, Results, number

PLAIN, SPECULATIVE = "execute-sqlite-off", "execute-speculative"
COLUMNS = ["rate", "p50_us", "p99_us", "p999_us", "busy_op", "leader_cpu_us_op", "follower_cpu_us_op"]
COLUMNS += ["leader_bytes_op", "device_bytes_op", "leader_mb", "load_cpu_us_op"]


class Medians:
    """Medians of the rounds, by number of nodes, workload, number of clients and library."""

    def __init__(self, results):
        groups = {}
        self.refusals = {}
        for cell in results["cells"]:
            key = cell["nodes"], cell["workload"], cell["clients"], cell["library"]
            rounds = groups.setdefault(key, [])
            if "failed" not in cell:
                rounds.append(cell)
                for refusal in cell["refusals"]:
                    name = refusal["code"] or "connection"
                    counts = self.refusals.setdefault(key, {})
                    counts[name] = counts.get(name, 0) + refusal["count"]
        self.values = {
            key: {column: statistics.median(cell.get(column, 0) for cell in rounds) for column in COLUMNS}
            for key, rounds in groups.items()
            if rounds
        }
        self.keys = list(dict.fromkeys(key[:3] for key in groups))

    def both(self, nodes, workload, clients):
        return [self.values.get((nodes, workload, clients, library)) for library in (OURS, C)]


def title(nodes, workload, clients):
    if workload == "beside":
        clients = f"1 writer + {clients - 1} SELECTs"
    else:
        clients = f"{clients} client{'s' * (clients > 1)}"
    return f"{nodes} node{'s' * (nodes > 1)}, {workload}, {clients}"


def rows(medians):
    """Yields a row for each cell and library. The ratio is that to the first library."""
    for key in medians.keys:
        measured = {full[3]: values for full, values in medians.values.items() if full[:3] == key}
        for place, (library, values) in enumerate(measured.items()):
            first = next(iter(measured.values()))["rate"]
            cells = ["" if place else title(*key), library, number(values["rate"])]
            cells += [f"{values['rate'] / first:.2f}" if first else "-"]
            cells += [number(values[column] / scale) for column, scale in SHOWN.values()]
            yield [*cells, str(medians.refusals.get((*key, library), ""))]


SHOWN = {
    "p50 ms": ("p50_us", 1000),
    "p99 ms": ("p99_us", 1000),
    "p99.9 ms": ("p999_us", 1000),
    "leader us/op": ("leader_cpu_us_op", 1),
    "follower": ("follower_cpu_us_op", 1),
    "clients": ("load_cpu_us_op", 1),
    "BUSY/op": ("busy_op", 1),
    "disk kB/op": ("device_bytes_op", 1000),
    "leader MB": ("leader_mb", 1),
}
HEAD = ["", "library", "per second", "ratio", *SHOWN, "other refusals"]


def table(medians):
    lines = [HEAD, *rows(medians)]
    widths = [max(len(line[i]) for line in lines) for i in range(len(HEAD))]
    return "\n".join(
        "  ".join(f"{text:<{width}}" for text, width in zip(line, widths)).rstrip() for line in lines
    )


def surroundings(results):
    """Describes where, when and how the results were measured, and how busy the machine was."""
    machine = results["machine"]
    loads = [cell["load_average"] for cell in results["cells"]] or [0]
    return (
        f"{results['date']}, `{results['command']}`, {results['rounds']} rounds of {results['seconds']:g} s. "
        f"{machine['processors']}, {machine['memory_gb']} GB, {machine['file_system']}, "
        f"Linux {machine['kernel']}, libdqlite0 {machine['c_version']}, nice {machine['nice']}, "
        f"load average {min(loads):.0f} to {max(loads):.0f}."
    )


def limit(results, name, column):
    return statistics.median(limit[column] for limit in results["limits"] if limit["name"] == name)


def limit_names(results):
    return list(dict.fromkeys(limit["name"] for limit in results["limits"]))


def limits(results):
    rows = (
        (name, limit(results, name, "rate"), limit(results, name, "p99_us")) for name in limit_names(results)
    )
    return "\n".join(
        f"{name:<20} {rate:>12,.0f}/s   p99 {p99_us / 1000:.2f} ms" for name, rate, p99_us in rows
    )


def executing(results):
    """Prints the processor time of a transaction before it goes to the log, and that of plain SQLite
    (execute.rs)."""
    if PLAIN in limit_names(results):
        value = limit(results, PLAIN, "rate") / limit(results, SPECULATIVE, "rate")
        kept = "kept" if value <= 2 else "BROKEN"
        text = "executing an insert: processor time <= 2 x plain SQLite with synchronous=OFF"
        yield f"{kept:<7} {text}: {value:.2f}"


# ---- targets ----


def at_least(column, times):
    return f"{column} >= {times} x C", lambda ours, c: (
        ours[column] / c[column],
        ours[column] >= times * c[column],
    )


def at_most(column, times, text):
    return f"{column} <= {text} of C", lambda ours, c: (
        ours[column] / c[column],
        ours[column] <= times * c[column],
    )


def no_busy():
    return "no BUSY in ours", lambda ours, _c: (ours["busy_op"], ours["busy_op"] == 0)


TARGETS = [
    *((3, "insert", clients, at_least("rate", times)) for clients, times in ((1, 3.5), (16, 12), (64, 30))),
    *((1, "insert", clients, at_least("rate", times)) for clients, times in ((1, 1.1), (16, 6), (64, 10))),
    (3, "insert", 64, at_most("p99_us", 0.1, "1/10")),
    (3, "insert", 64, no_busy()),
    *((3, workload, 16, at_least("rate", 8)) for workload in ("upsert", "transaction", "kine")),
    *((nodes, "read", 1, at_least("rate", 1.3)) for nodes in (1, 3)),
    *((nodes, "read", clients, at_least("rate", 1.2)) for nodes in (1, 3) for clients in (16, 64)),
    *((nodes, "scan", 1, at_least("rate", 20)) for nodes in (1, 3)),
    *((nodes, "scan", 1, at_most("leader_cpu_us_op", 0.5, "1/2")) for nodes in (1, 3)),
    *((3, "insert", clients, at_most("follower_cpu_us_op", 0.2, "1/5")) for clients in (1, 4, 16, 64)),
]


def verdict(kept, text, key, value):
    return f"{'kept' if kept else 'BROKEN':<7} {title(*key)}: {text}: {value:.2f}"


def targets(medians):
    """Prints a line for each target whose cells were measured."""
    measured = set(medians.keys)
    for nodes, workload, clients, (text, judge) in TARGETS:
        both = medians.both(nodes, workload, clients)
        if all(both):
            value, kept = judge(*both)
            yield verdict(kept, text, (nodes, workload, clients), value)
    for nodes in sorted({key[0] for key in measured}):
        alone, beside = (medians.values.get((nodes, "beside", clients, OURS)) for clients in (1, 17))
        if alone and beside:
            value = beside["p99_us"] / alone["p99_us"]
            yield verdict(
                value <= 2, "p99_us of the writer <= 2 x without SELECTs", (nodes, "beside", 17), value
            )
    for key in sorted(key for key in measured if key[2] == 1 and all(medians.both(*key))):
        ours, c = medians.both(*key)
        for column in ("p50_us", "p99_us"):
            yield verdict(
                ours[column] <= c[column], f"{column} no worse than C", key, ours[column] / c[column]
            )


def figures(results):
    """Prints the medians of scenarios.py."""
    keys = dict.fromkeys((figure["workload"], figure["library"]) for figure in results["figures"])
    median = Results(results).median
    return "\n".join(
        f"{name:<10}{library:<10}{number(median(name, 0, library, 'value')):>8}" for name, library in keys
    )


def tables(results, with_targets=True):
    medians = Medians(results)
    parts = [
        surroundings(results),
        table(medians) if medians.keys else "",
        limits(results),
        figures(results),
        "\n".join([*executing(results), *targets(medians)]) if with_targets else "",
        ratios.markdown(Results(results)),
    ]
    return "\n\n".join(["", *(part for part in parts if part)])


def main():
    arguments = sys.argv[1:]
    with open(arguments[-1]) as file:
        results = json.load(file)
    print(tables(results))


if __name__ == "__main__":
    main()
