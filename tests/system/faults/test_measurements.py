"""The tables of benches/load/measure.sh in their smallest form. They check answers; no time is judged."""

import re

import pytest


@pytest.mark.long
@pytest.mark.takes(20)
@pytest.mark.parametrize(
    ("table", "only", "rows"),
    [
        ("bank", "16 clients, 0.5 ms", 9),
        ("habits", "each request|idleness|new process", 9),
        ("growth", "new server|VACUUM", 4),
        ("pages", "wire|follower", 5),
    ],
    ids=["bank", "habits", "growth", "pages"],
)
def test_a_table_has_its_chosen_rows(script, work, namespaces, fuse, table, only, rows):
    # PostgreSQL runs as another user.
    work.chmod(0o711)
    sizes = {"BENCH_ROUNDS": 1, "BENCH_SECONDS": 1, "GROWTH_MB": 10, "GROWTH_MODES": "disk"}
    output = script("benches/load/measure.sh", table, BENCH_ONLY=only, BENCH_DIR=work, **sizes)
    assert len(re.findall(rf"(?m)^\| [^|]*(?:{only})[^|]*\| \d", output)) == rows


@pytest.mark.long
@pytest.mark.takes(40)
def test_the_table_of_the_hosts_has_all_goals(script, work, namespaces):
    settings = {"BENCH_ONLY": ".", "BENCH_DIR": work, "BENCH_ROUNDS": 1, "BENCH_SECONDS": 0.3}
    output = script("benches/load/measure.sh", "hosts", **settings)
    assert len(re.findall(r"(?m)^\| [^|]+ \| \d.*, (?:met|NOT MET) \|$", output)) == 9


@pytest.mark.long
@pytest.mark.takes(40)
def test_the_table_of_a_large_database_has_all_jobs_and_checks(script, work):
    # With BENCH_ONLY, the table of a real run stays in build/bench.
    output = script("benches/load/measure.sh", "large", BENCH_ONLY=".", BENCH_DIR=work, LARGE_MB=10)
    assert len(re.findall(r"(?m)^\| [^|]*: seconds \| \d", output)) == 8
    assert "`integrity_check` of the restored file: ok" in output
    assert "digests: equal on 3 nodes" in output


@pytest.mark.long
@pytest.mark.takes(10)
def test_the_table_of_an_undo_has_all_jobs(script, work):
    settings = {"BENCH_ONLY": ".", "BENCH_DIR": work, "LARGE_MB": 10, "UNDO_COMMITS": 200}
    output = script("benches/load/measure.sh", "undo", **settings)
    assert len(re.findall(r"(?m)^\| [^|]+ \| \d", output)) == 4
