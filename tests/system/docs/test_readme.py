"""The README's programs in C and Go, as they stand there, and its figures."""

import re
import shutil
import signal
import subprocess

import pytest

from cluster import wait_for
from harness import ROOT, SUPPORT
from harness.manual import blocks

README = (ROOT / "README.md").read_text()


@pytest.fixture
def shell(run, stage, work):
    """shell(script) runs in `work`, with the variables that the quick start exports."""
    (work / "build").mkdir()
    (work / "build/stage").symlink_to(stage.path)
    exports = "\n".join(re.findall(r"(?m)^export .*", README))
    return lambda script: run("sh", "-euc", f"{exports}\n{script}", cwd=work)


@pytest.mark.smoke
def test_three_nodes_in_c_survive_their_leader(shell, run, stage, work, free_address, dqlite):
    section = blocks("A C program", "README.md")
    assert section["c"] == (ROOT / "examples/c/cluster.c").read_text().partition("\n")[2]
    addresses = [free_address() for _ in range(3)]
    source = re.sub(r"127\.0\.0\.1:900(\d)", lambda found: addresses[int(found[1]) - 1], section["c"])
    (work / "examples/c").mkdir(parents=True)
    (work / "examples/c/cluster.c").write_text(source)
    shell(section["sh"].splitlines()[0] + " -Wall -Wextra -Werror")

    def start(address):
        (work / address).mkdir(exist_ok=True)
        command = work / "build/cluster", work / address, address
        return run.start(*command, env={"LD_LIBRARY_PATH": stage.lib}, stderr=subprocess.PIPE, text=True)

    def ask(*arguments):
        return dqlite("-s", ",".join(addresses), "app", *arguments).strip()

    nodes = {address: start(address) for address in addresses}
    assert [node.stderr.readline() for node in nodes.values()] == ["stored a row\n"] * 3
    leader = ask(".leader")
    nodes[leader].kill()
    nodes[leader].wait()
    wait_for("another leader", lambda: ask(".leader") != leader)
    assert ask("SELECT count(*) FROM starts") == "3"
    nodes[leader] = start(leader)
    assert nodes[leader].stderr.readline() == "stored a row\n"
    assert ask("SELECT count(*) FROM starts") == "4"
    for node in nodes.values():
        node.send_signal(signal.SIGTERM)
    assert [node.wait() for node in nodes.values()] == [0] * 3


@pytest.mark.compiles
def test_the_line_for_cgo_links_this_library(shell, run, stage, work):
    run("sh", "-c", "reason=$(sh tests/system/support/go_modules.sh) || { echo skipped: $reason; exit 77; }")
    for file in ROOT / "examples/go/main.go", SUPPORT / "go-app/go.mod", SUPPORT / "go-app/go.sum":
        shutil.copy(file, work)
    build = blocks("A Go program", "README.md")["sh"].strip()
    script = f"cd '{ROOT}'; . tests/system/support/go_env.sh; cd '{work}'\n{build} -o program; ldd program"
    assert "libdqlite.so.0 => " + str(work / "build/stage/lib") in shell(script)


def figures(row):
    """The rates, times and sizes in the row of docs/reference/performance.md that begins with this text."""
    page = (ROOT / "docs/reference/performance.md").read_text()
    (rest,) = re.findall(rf"(?m)^\| {re.escape(row)} (\|.*)", page)
    return numbers(rest)


def numbers(text):
    found = re.findall(r"(\d[\d,.]*)(?:/s| ms| MB|\s+times)", text)
    return [float(number.replace(",", "")) for number in found]


def test_the_figures_are_those_of_the_tables():
    """`make bench` rewrites the tables, but not the README."""
    rows = [
        "idle node: stripped library",
        "idle node: resident memory",
        "write, 10 members, loopback: transactions",
        "write, 10 members, loopback: 99th percentile latency",
        "read, 6 members, loopback: transactions",
    ]
    measured = [figure for row in rows for figure in figures(row)[::2]]
    measured += figures("time without writes after the leader vanishes (stops responding)")[:2]
    on_link, on_file, _ = figures("through a link file: insert one row | 1")
    site, local_site = figures("public pages: requests served to 8 concurrent visitors")
    measured += [on_file / on_link, site / local_site]
    assert numbers(README.partition("\n## Main limits\n")[2]) == pytest.approx(measured, rel=0.05)
