"""The Debian packages. The other tests have the optimised library, so these build it without optimisation."""

import pytest

from harness.builds import BUILD_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.takes(300),
    pytest.mark.usefixtures("packages"),
]
QUICK = {
    "DPKG_DEB_COMPRESSOR_LEVEL": 1,
    "CARGO_PROFILE_RELEASE_OPT_LEVEL": 0,
    "CARGO_PROFILE_RELEASE_LTO": "off",
}


@pytest.fixture
def packages(builds):
    builds.once("deb", lambda run: run("sh", "debian/build.sh", env=QUICK, seconds=BUILD_S), niceness=12)


@pytest.mark.busy
def test_contents(run):
    run("sh", "tests/packaging/contents.sh")


def test_swap(run):
    run("sh", "tests/packaging/swap.sh")
