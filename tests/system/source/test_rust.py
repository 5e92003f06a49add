"""The Rust tests, and the checks of the compiler.

Each group runs in one worker, in the order of this file, and needs at least three tests: xdist gives a worker
more work when it has only two left. "cargo" has all that compiles, because cargo locks its directory.
"""

import json
import os
import re
import subprocess
from pathlib import Path

import pytest

from harness import CARGO, ROOT

CARGO_GROUP = pytest.mark.xdist_group("cargo")
COMPUTING_GROUP = pytest.mark.xdist_group("computing")
# The programs whose tests wait for nodes most of the time have groups of their own, with the longest first
# and short ones to fill them up. All other programs compute.
WAITING = {
    "node": "nodes",
    "memory_budget": "nodes",
    "sqlite_heap_limit": "nodes",
    "program": "program",
    "unit-dqlite-cli": "program",
    "unit-dqlite-protocol": "program",
    # It only waits, which would prolong the gate at the end of another group.
    "conformance": "cargo",
}
# Tests that compute gain nothing from more threads than this, and would slow down those with time limits.
PROCESSORS = min(len(os.sched_getaffinity(0)), 4)
# The long form of the tests that have one. Each test explains its variable.
LONG_SIZES = {
    "CRASH_IMAGES": 10000,
    "FAULT_LIVES": 2,
    "REPAIR_SEEDS": 4,
    "SESSION_SEEDS": 300,
    "COPIES_SEEDS": 30,
    "LOST_DISKS_ROUNDS": 30,
}
# Two seeds for each of the four kinds of session. One seed of each simulator shows that it is deterministic.
SHORT_SIZES = {"SESSION_SEEDS": 8, "SIM_TWICE": 1}
# Nothing waits for the checks of the compiler, so they get the processor time that is left over.
LEFT_OVER = pytest.mark.busy(niceness=15)

pytestmark = [pytest.mark.busy, pytest.mark.timeout(1800)]


def programs():
    """The source file and the package's folder of every test program."""
    command = [*CARGO, "metadata", "--no-deps", "--format-version=1"]
    packages = json.loads(subprocess.run(command, cwd=ROOT, capture_output=True, check=True).stdout)[
        "packages"
    ]
    found = {}
    for package in packages:
        for target in package["targets"]:
            # The programs of testkit have no tests of their own.
            if target["test"] and package["name"] != "dqlite-testkit":
                name = target["name"] if target["kind"] == ["test"] else f"unit-{package['name']}"
                found[name] = target["src_path"], Path(package["manifest_path"]).parent
    for name in WAITING | found:
        group = pytest.mark.xdist_group(WAITING.get(name, "computing"))
        yield pytest.param(*found[name], 4 if name in WAITING else PROCESSORS, id=name, marks=group)


@pytest.fixture
def built(builds):
    return builds.rust()


@pytest.fixture
def simulator(builds):
    return builds.simulator()


@COMPUTING_GROUP
def test_downloads(downloads):
    """Comes first, because the worker of this group has nothing to do until the Rust tests are built."""
    if missing := [line for line in downloads.splitlines() if "will be skipped" in line]:
        pytest.skip(" ".join(missing))


@pytest.mark.busy(niceness=0)
@pytest.mark.parametrize(("source", "folder", "threads"), list(programs()))
def test_rust(request, run, built, seed, source, folder, threads):
    """Runs a program as `cargo test` does, which would wait for the lock that clippy holds.

    Its nodes have time limits, so it does not give way to others as the compilers do.
    """
    is_long = request.config.option.long
    env = {
        "CARGO_MANIFEST_DIR": folder,
        "RUST_TEST_THREADS": threads,
        "PROPTEST_RNG_SEED": seed("PROPTEST_RNG_SEED"),
    }
    # The optimised simulators have these seeds, too.
    skipped = ["--skip", "no_seed_breaks_a_promise"] if is_long else []
    output = run(built[source], *skipped, env=env | (LONG_SIZES if is_long else SHORT_SIZES), cwd=folder)
    assert "test result: ok. " in output


@CARGO_GROUP
def test_format(run):
    run(*CARGO, "fmt", "--all", "--check")


@CARGO_GROUP
@pytest.mark.compiles
def test_examples_in_comments(run, builds, built):
    run(*CARGO, "test", "--doc", "--workspace", env=builds.rust_env)


@CARGO_GROUP
@pytest.mark.compiles
@pytest.mark.long
def test_other_releases_of_sqlite(run, built):
    run("sh", "tests/sqlite_versions.sh")


@CARGO_GROUP
@pytest.mark.compiles
@LEFT_OVER
def test_clippy(run, builds):
    if builds.includes_clippy:
        builds.rust()
        output = (builds.logs / "build-rust.log").read_text()
        assert "Finished" in output
        assert not re.search(r"generated \d+ warning", output), output[output.index("warning") :]
    else:
        run(
            *CARGO,
            "clippy",
            "--workspace",
            "--lib",
            "--bins",
            "--tests",
            "--examples",
            "--",
            "-D",
            "warnings",
        )


@CARGO_GROUP
@pytest.mark.compiles
@LEFT_OVER
@pytest.mark.long
@pytest.mark.parametrize(
    "selection",
    [
        # The tests open the inside of the library, which hides unused code. The gate finds it in the stage.
        pytest.param("", id="shipped"),
        pytest.param("-p dqlite --no-default-features --features client", id="client"),
        pytest.param("-p dqlite --no-default-features --features tls", id="client-tls"),
    ],
)
def test_clippy_with_other_features(run, selection):
    run(*CARGO, "clippy", *selection.split(), "--", "-D", "warnings")


@CARGO_GROUP
@pytest.mark.compiles
@LEFT_OVER
@pytest.mark.long
@pytest.mark.parametrize("options", [[], ["--document-private-items"]], ids=["public", "private"])
def test_rustdoc(run, options):
    run(*CARGO, "doc", "--no-deps", *options, env={"RUSTDOCFLAGS": "-D warnings"})


@CARGO_GROUP
@pytest.mark.compiles
@pytest.mark.long
@pytest.mark.parametrize("name", ["oldest", "macos", "miri"])
def test_toolchain(run, name):
    run("sh", "tests/toolchains.sh", name)


@COMPUTING_GROUP
@pytest.mark.long
def test_simulator(run, simulator):
    """Optimised, every seed twice, and every planted defect."""
    run(simulator, "--nocapture", "--skip", "databases::", env={"SIM_RUNS": 1000, "SIM_SECONDS": 60})


@COMPUTING_GROUP
@pytest.mark.long
def test_simulator_with_databases(run, simulator):
    run(simulator, "--nocapture", "databases::", env={"SIM_DB_RUNS": 60})


@pytest.mark.xdist_group("program")
@pytest.mark.long
@pytest.mark.compiles
def test_fuzz(run):
    run("sh", "tests/fuzz/run.sh", env={"FUZZ_SECONDS": 10})
