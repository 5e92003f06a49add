"""The Rust tests, and the checks of the compiler.

Each group runs in one worker, in the order of this file. xdist gives a worker more work when it has only two
tests left, so "rust" ends with short tests: otherwise that work would wait for all Rust tests. "cargo" has the
tests that compile, because cargo locks its directory.
"""

import json
import os
import re

import pytest

from harness import CARGO
from harness.changes import chosen_since

NEXTEST = [*CARGO, "nextest", "run", "--workspace"]
RUST_GROUP = pytest.mark.xdist_group("rust")
CARGO_GROUP = pytest.mark.xdist_group("cargo")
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
# Rust has no way to skip a test while it runs, so for other users these tests would pass without checking anything.
NEED_ROOT = "test(files_that_root_created_are_given_to_the_owner_of_the_directory)"
WARNINGS = re.compile(r"generated \d+ warning")
# Nothing waits for the checks of the compiler, so they get the processor time that is left over.
LEFT_OVER = pytest.mark.busy(niceness=15)

pytestmark = [pytest.mark.busy, pytest.mark.timeout(1800)]


@pytest.fixture
def built(builds):
    return builds.rust()


@pytest.fixture
def simulator(builds):
    return builds.simulator()


@pytest.fixture
def programs(request, run, builds, built, work):
    """The filter of nextest for the test programs of this run: all, or those that SINCE= chooses."""
    if not request.config.option.since:
        return "all()"
    command = [*CARGO, "nextest", "list", "--workspace", "--list-type=binaries-only", "--message-format=json"]
    with open(work / "programs", "w") as listed:
        run(*command, env=builds.rust_env, stdout=listed)
    names = json.loads((work / "programs").read_text())["rust-binaries"]
    pattern = chosen_since(request.config.option.since)
    return " | ".join(f"binary_id(={name})" for name in names if pattern.search(f"[{name}]"))


@RUST_GROUP
@pytest.mark.smoke
@pytest.mark.compiles
@pytest.mark.busy(niceness=0)
def test_rust(request, run, builds, programs, seed):
    """Runs all Rust tests, each with the time limit of .config/nextest.toml.

    Their nodes have time limits too, so they do not give way to others as the compilers do.
    """
    env = builds.rust_env | {"PROPTEST_RNG_SEED": seed()}
    chosen = f"({programs}) - {NEED_ROOT}"
    if request.config.option.long:
        env |= LONG_SIZES | {"NEXTEST_PROFILE": "long"}
        # The optimised simulators have these seeds, too.
        chosen += " - test(no_seed_breaks_a_promise)"
    else:
        env |= SHORT_SIZES
    # The log gets the time of each test, and the failures in the form that `excerpt` finds.
    run(*NEXTEST, "--status-level=pass", "--no-output-indent", f"--filterset={chosen}", env=env)


@RUST_GROUP
@pytest.mark.smoke
@pytest.mark.compiles
def test_rust_as_root(run, builds, built):
    if os.geteuid() != 0:
        pytest.skip(f"only root can run {NEED_ROOT}")
    run(*NEXTEST, f"--filterset={NEED_ROOT}", env=builds.rust_env)


@RUST_GROUP
@pytest.mark.smoke
def test_format(run):
    run(*CARGO, "fmt", "--all", "--check")


@CARGO_GROUP
@pytest.mark.smoke
@pytest.mark.compiles
def test_examples_in_comments(run, builds, built):
    run(*CARGO, "test", "--doc", "--workspace", env=builds.rust_env)


@CARGO_GROUP
@pytest.mark.compiles
@pytest.mark.long
def test_other_releases_of_sqlite(run, built):
    run("sh", "tests/sqlite_versions.sh")


@RUST_GROUP
@pytest.mark.smoke
@pytest.mark.compiles
@LEFT_OVER
def test_clippy(run, builds):
    if builds.is_one_build:
        output = builds.rust()
        assert "Finished" in output
        assert not WARNINGS.search(output), output[output.index("warning") :]
    else:
        targets = ["--workspace", "--lib", "--bins", "--tests", "--examples"]
        run(*CARGO, "clippy", *targets, "--", "-D", "warnings")


@CARGO_GROUP
@pytest.mark.compiles
@pytest.mark.busy(niceness=0)
def test_what_is_shipped_compiles_without_warnings(run, built):
    """The build of the tests has the feature `internals`, which hides unused code and uses of that feature."""
    libraries = ["-p", "dqlite", "-p", "dqlite-vfs", "-p", "dqlite-preload", "--lib"]
    output = run(*CARGO, "check", *libraries, "-p", "dqlite-cli", "--bin", "dqlite")
    assert "Finished" in output and not WARNINGS.search(output), output


@CARGO_GROUP
@pytest.mark.compiles
@LEFT_OVER
@pytest.mark.long
@pytest.mark.parametrize(
    "selection",
    [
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
@pytest.mark.parametrize("name", ["macos", "miri"])
def test_toolchain(run, name):
    run("sh", "tests/toolchains.sh", name)


@RUST_GROUP
@pytest.mark.long
def test_simulator(run, simulator):
    """Optimised, every seed twice, and every planted defect."""
    run(simulator, "--nocapture", "--skip", "databases::", env={"SIM_RUNS": 1000, "SIM_SECONDS": 60})


@RUST_GROUP
@pytest.mark.long
def test_simulator_with_databases(run, simulator):
    run(simulator, "--nocapture", "databases::", env={"SIM_DB_RUNS": 60})


@pytest.mark.xdist_group("program")
@pytest.mark.long
@pytest.mark.compiles
def test_fuzz(run):
    run("sh", "tests/fuzz/run.sh", env={"FUZZ_SECONDS": 10})
