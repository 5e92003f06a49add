"""Prints the table of performance.md from the results of `make bench`.

    publish.py RESULTS

With UPDATE_DOCS=1 it also writes it into that page, between two lines that mark the place.

    publish.py build/bench/NAME.page.md

writes a table of measure.sh into docs/reference/performance.md.
"""

import json
import os
import sys
from pathlib import Path

import table

ROOT = Path(__file__).resolve().parents[2]


def replace_marked(page: Path, text: str, command: str = "make bench") -> None:
    first, last = (f"<!-- {side} of what {command} writes -->\n" for side in ("begin", "end"))
    before, begin, rest = page.read_text().partition(first)
    _, end, after = rest.partition(last)
    if not end:
        raise SystemExit(f"{page} does not have the lines {first.strip()} and {last.strip()}")
    page.write_text(f"{before}{begin}\n{text}\n\n{end}{after}")


def update_documents(results: table.Results) -> None:
    for row in table.PAGE_ROWS:
        rounds = results.rounds(row.workload, row.clients, table.OURS, "round")
        if len(rounds) != results.saved["rounds"]:
            raise SystemExit(f"the documents stay as they are: not all rounds of {row.workload} have worked")
    replace_marked(ROOT / "docs/reference/performance.md", table.markdown(results))


def update_table(path: Path) -> None:
    name = path.name.partition(".")[0]
    replace_marked(ROOT / "docs/reference/performance.md", path.read_text().strip(), f"make bench ONLY={name}")


def main(path: Path) -> None:
    results = table.Results(json.loads(path.read_text()))
    print(f"\n{table.markdown(results)}")
    if os.environ.get("UPDATE_DOCS") == "1":
        update_documents(results)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    given = Path(sys.argv[1])
    if given.suffix == ".md":
        update_table(given)
    else:
        main(given)
