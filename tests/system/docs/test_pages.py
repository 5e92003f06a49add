"""The commands and programs of the manual, as they stand there, and the demos."""

import re

import pytest

from harness import ROOT


@pytest.fixture
def examples(builds):
    return {name: builds.program(f"examples/{name}") for name in ("demo", "keyvalue", "people", "visits")}


@pytest.mark.takes(5)
@pytest.mark.timeout(400)
def test_embedding(script, examples, setting):
    script("tests/system/docs/readme.sh", README_CARGO=setting("README_CARGO", "", long="1"))


@pytest.mark.takes(5)
def test_clients(script, examples):
    script("tests/system/docs/book.sh")


@pytest.mark.takes(20)
def test_operating(script):
    script("tests/system/docs/serve.sh")


def test_backup(script):
    script("tests/system/docs/backup.sh")


def test_the_results_in_the_readme_are_those_of_the_table():
    """`make bench` rewrites the table, but not the sentences."""
    results = (ROOT / "README.md").read_text().split("\n## Performance\n")[1].split("<!--")[0]
    table = (ROOT / "docs/performance.md").read_text().split("<!--")[1]
    # Shorter numbers are conditions, such as that of the clients.
    figure = r"\d[\d,]+\d"
    quoted = set(re.findall(figure, results))
    assert quoted and quoted <= set(re.findall(figure, table))


def test_upgrading(script):
    script("tests/system/docs/rehearsal.sh")


@pytest.mark.takes(5)
def test_demo(run, examples):
    run(examples["demo"], 1)


def test_demo_in_c(script):
    script("examples/c/demo.sh")
