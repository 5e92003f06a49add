"""Whatever request of a transaction fails, and however the program reacts, it is told the truth."""

import shutil
import sys
from pathlib import Path

import pytest

from harness import SUPPORT, downloaded

# Packages of conda-forge, with their releases of SQLite.
PACKAGES = {"oldest": ("sqlite", "3.34.0"), "newest": ("libsqlite", "3.54.1")}
# Each run commits a whole database, which the node need not keep.
SHORT_LOG = ["--snapshot-threshold", 256, "--snapshot-trailing", 256]


def library_of(run, package, release):
    def fetch(folder):
        if not shutil.which("micromamba"):
            pytest.skip("micromamba is missing, which installs other releases of SQLite")
        run("micromamba", "create", "-yq", "-p", folder / "env", "-c", "conda-forge", f"{package}={release}")

    return downloaded(f"sqlite-{release}", fetch) / "env/lib/libsqlite3.so.0"


@pytest.fixture
def sweep(request, program, stage, run, work, free_address, seed, setting):
    """Runs failing.py. FAILING_SIZE is "short" or "long"."""

    def play(part, way, library=""):
        enter = request.getfixturevalue("mount_host").enter if way == "mount" else ()
        python = sys.executable if way == "mount" or library else None
        proxy = free_address()
        node = free_address()
        run.start(
            stage.program, "serve", "--dir", work / "node", "--address", proxy, "--listen", node, *SHORT_LOG
        )
        env = {
            "PYTHONPATH": f"{Path(__file__).parent}:{SUPPORT}",
            "DQLITE_VFS_QUIET": 1,
            "SQLITE_LIBRARY": library,
        }
        arguments = proxy, way, part, setting("FAILING_SIZE", "short", long="long"), seed("FAILING_SEED")
        return program("failing.py", node, *arguments, python=python, enter=enter, env=env)

    return play


@pytest.mark.takes(90)
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("way", ["link", "mount"])
@pytest.mark.parametrize(
    "sqlite", ["system", *(pytest.param(name, marks=pytest.mark.long) for name in PACKAGES)]
)
def test_each_request_of_each_statement_fails(sweep, run, sqlite, way):
    if sqlite == "system":
        sweep("statements", way)
        return
    package, release = PACKAGES[sqlite]
    assert f"SQLite {release}," in sweep("statements", way, library_of(run, package, release))


@pytest.mark.takes(20)
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("way", ["link", pytest.param("mount", marks=pytest.mark.long)])
def test_each_request_meets_each_fault(sweep, way):
    sweep("faults", way)
