"""The commands of `dqlite` for running clusters."""

import shutil
import sys
from pathlib import Path

import pytest

from cluster import wait_for
from harness import SUPPORT


@pytest.mark.takes(25)
@pytest.mark.parametrize("nodes", ["ours,ours,ours", "C,C,C", "C,ours,C", "ours,C,ours"])
def test_operate(scenario, stage, nodes, c_library):
    scenario("operate.py", *nodes.split(","), env={"PROGRAM": stage.program}, seconds=100)


@pytest.mark.takes(20)
@pytest.mark.parametrize("certificate", ["", "tests/node/tls/cluster"], ids=["plain", "encrypted"])
def test_serve(run, stage, work, certificate):
    run(sys.executable, "tests/system/cli/serve.py", stage.program, work, certificate, seconds=120)


@pytest.mark.parametrize("library", ["ours", "C"])
def test_shell(run, stage, work, libraries, c_library, free_address, library):
    """The SQL shell by pipe and in a terminal, compared with Debian's shell."""
    if not shutil.which("dqlite-demo"):
        pytest.skip("Debian's go-dqlite is not installed (make deps)")
    address, api = free_address(), free_address()
    demo = ["dqlite-demo", "--dir", work / "data", "--api", api, "--db", address]
    node = run.start("sh", SUPPORT / "with_library.sh", libraries[library], *demo)
    # The demo opens its port for HTTP when its node has a leader.
    listening = f"0100007F:{int(api.rpartition(':')[2]):04X} 00000000:0000 0A"
    wait_for("dqlite-demo", lambda: listening in Path("/proc/net/tcp").read_text())
    assert (
        str((libraries[library] / "libdqlite.so.0").resolve()) in Path(f"/proc/{node.pid}/maps").read_text()
    )
    (home := work / "home").mkdir()
    shell = [sys.executable, "tests/system/cli/shell.py", stage.program, address, library]
    run(*shell, env={"HOME": home}, seconds=60)
    node.terminate()
    assert node.wait() == 0


def test_recover_a_cluster_of_go_dqlite(script):
    script("tests/system/cli/go_recover.sh")


@pytest.mark.long
def test_promtool_accepts_the_metrics(script):
    script("tests/system/cli/promtool.sh")
