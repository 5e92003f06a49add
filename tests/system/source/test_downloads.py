"""The tools that tests download. Each test waits only for its own tools."""

import pytest


@pytest.mark.takes(200)
def test_downloads(builds):
    """Starts early, so that the tools are there before most tests ask for them."""
    names = "python-clients", "minio", "go-modules", "linters", "cargo-deny"
    output = "".join(map(builds.download, names))
    if missing := [line for line in output.splitlines() if "will be skipped" in line]:
        pytest.skip(" ".join(missing))
