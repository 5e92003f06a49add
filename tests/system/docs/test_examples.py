"""The commands and programs of the manual, as they stand there, and the demos."""

import pytest


@pytest.fixture
def examples(builds):
    return {name: builds.program(f"examples/{name}") for name in ("demo", "keyvalue", "people", "visits")}


@pytest.mark.takes(60)
@pytest.mark.timeout(400)
@pytest.mark.compiles
def test_embedding(script, builds, examples, setting):
    """The programs of docs/guide/embedding.md are built and run as printed."""
    with_cargo = setting("README_CARGO", "", long="1")
    # The script also runs the manual's `make install-strip`, which must find the build under test.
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
