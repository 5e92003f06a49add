"""The Debian packages."""

import pytest

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.takes(300),
    pytest.mark.usefixtures("packages"),
]


@pytest.mark.busy
def test_contents(run, stage):
    """The packages have the right files, relations and symbols, and programs can be built against them."""
    run("sh", "tests/packaging/contents.sh")


@pytest.mark.compiles
def test_swap(run):
    """A busy cluster changes from Debian's library to our packages and back, node by node."""
    run("sh", "tests/packaging/swap.sh")


@pytest.mark.compiles
def test_incus(run, setting):
    """Clusters of Incus run with cowsql, with our package libcowsql0, and with both."""
    suites = setting("INCUS_SUITES", "trixie", campaign="trixie sid")
    run("sh", "tests/packaging/incus.sh", env={"INCUS_SUITES": suites})
