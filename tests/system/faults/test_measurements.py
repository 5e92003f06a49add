"""The tables of benches/load/measure.sh in their smallest form. They check answers; no time is judged."""

import re

import pytest


@pytest.mark.long
@pytest.mark.takes(20)
@pytest.mark.parametrize(
    ("table", "only", "rows"),
    [
        ("habits", "each request|idleness|new process", 9),
        ("growth", "new server|VACUUM", 4),
        ("pages", "wire|follower", 5),
    ],
    ids=["habits", "growth", "pages"],
)
def test_a_table_has_its_chosen_rows(script, work, namespaces, fuse, table, only, rows):
    sizes = {"BENCH_ROUNDS": 1, "BENCH_SECONDS": 1, "GROWTH_MB": 10, "GROWTH_MODES": "disk"}
    output = script("benches/load/measure.sh", table, BENCH_ONLY=only, BENCH_DIR=work, **sizes)
    assert len(re.findall(rf"(?m)^\| [^|]*(?:{only})[^|]*\| \d", output)) == rows
