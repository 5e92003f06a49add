"""The commands and programs of the manual, as they stand there, and the demos."""

import re

import pytest

from harness import ROOT


@pytest.fixture
def examples(builds):
    return {name: builds.program(f"examples/{name}") for name in ("demo", "keyvalue", "people", "visits")}


@pytest.mark.takes(60)
@pytest.mark.timeout(400)
@pytest.mark.compiles
def test_embedding(script, builds, examples, setting):
    """The programs of docs/guide/embedding.md are built and run as printed."""
    with_cargo = setting("README_CARGO", "", long="1")
    # The script also runs the README's `make install-strip`, which must find the build under test.
    script("tests/system/docs/readme.sh", README_CARGO=with_cargo, MAKEFLAGS=f"BUILT={builds.staged_build}")


@pytest.mark.takes(20)
@pytest.mark.compiles
def test_clients(script, examples, clients_python):
    """The programs of docs/guide/clients.md run as printed, and each sees the rows of those before it."""
    script("tests/system/docs/book.sh")


@pytest.mark.takes(20)
def test_quick_start(script):
    """The commands of the README, and the client of the protocol's page, run as printed."""
    script("tests/system/docs/serve.sh")


def test_backup(script):
    """The manual's commands for backup, restore and recovery run as printed."""
    script("tests/system/docs/backup.sh")


def figures(start):
    """The rates and times in the row of docs/reference/performance.md that begins with this text."""
    page = (ROOT / "docs/reference/performance.md").read_text()
    (rest,) = re.findall(rf"(?m)^\| {re.escape(start)} (.*)", page)
    return [float(figure.replace(",", "")) for figure in re.findall(r"([\d,.]+)(?:/s| ms)", rest)]


def test_the_ratios_in_the_readme_are_those_of_the_table():
    """`make bench` rewrites the table, but not the sentences."""
    results = (ROOT / "README.md").read_text().split("\n## Performance\n")[1].split("<!--")[0]
    quoted = [float(ratio) for ratio in re.findall(r"([\d.]+)\s+times", results)]
    site = figures("public pages: requests served to 8 concurrent visitors")
    reads = figures("through a link file: only reads | 4")
    mixed = figures("through a link file: 99 % reads, 1 % inserts | 4")
    many = figures("insert one row, with a network round trip of 0.5 ms | 64")
    one = figures("insert one row, with a network round trip of 0.5 ms | 1")
    ours_ms, c_ms, etcd_ms = figures("time without writes after the leader vanishes (stops responding)")
    on_link, on_file, _ = figures("through a link file: insert one row | 1")
    measured = [on_file / on_link]
    measured += [row[0] / row[1] for row in (site, reads, mixed, many, one)]
    measured += [etcd_ms / ours_ms, c_ms / ours_ms]
    assert quoted == pytest.approx(measured, rel=0.1)


def test_upgrading(script):
    """The rehearsal of docs/reference/compatibility.md moves three nodes to our library and back."""
    script("tests/system/docs/rehearsal.sh")


@pytest.mark.takes(5)
def test_demo(run, examples):
    """The program of `make demo` reads back every acknowledged value after kills of the leader."""
    run(examples["demo"], 1)


def test_demo_in_c(script):
    """The C program of `make demo-c` keeps its data after kill -9."""
    script("examples/c/demo.sh")
