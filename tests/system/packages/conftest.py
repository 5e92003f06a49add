"""The Debian packages. The other tests have the optimised library, so these build it without optimisation."""

import pytest

from harness import BUILD
from harness.builds import BUILD_S, UNOPTIMISED


@pytest.fixture
def packages(builds):
    """The folder with the packages of `make deb`."""
    env = UNOPTIMISED | {"DPKG_DEB_COMPRESSOR_LEVEL": 1}
    builds.once("deb", lambda run: run("sh", "debian/build.sh", env=env, seconds=BUILD_S), niceness=12)
    return BUILD / "deb"
