"""The commands of `dqlite` for running clusters."""

import os
import re
import shutil
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from cluster import PATIENCE_S, VOTER, Client, Refused, wait_for
from harness import SUPPORT


@pytest.mark.takes(25)
@pytest.mark.parametrize("nodes", ["ours,ours,ours", "C,C,C", "C,ours,C", "ours,C,ours"])
def test_operate(scenario, stage, nodes, c_library):
    """The commands that administer a cluster work on our nodes, on C dqlite, and on a mix of both."""
    scenario("operate.py", *nodes.split(","), env={"PROGRAM": stage.program}, seconds=100)


@pytest.mark.takes(20)
@pytest.mark.parametrize("certificate", ["", "tests/node/tls/cluster"], ids=["plain", "encrypted"])
def test_serve(run, stage, work, certificate):
    """Nodes of `dqlite serve` form a cluster, report their state, and explain wrong options."""
    run(sys.executable, "tests/system/cli/serve.py", stage.program, work, certificate, seconds=120)


class Demo:
    """A process of Debian's dqlite-demo, an app of go-dqlite, with the library of a folder."""

    def __init__(self, run, library, data, api, address, *options):
        self.library = library
        self.api = api
        self.address = address
        self.directory = data / address
        command = ["dqlite-demo", "--dir", data, "--api", api, "--db", address, *options]
        self.process = run.start("sh", SUPPORT / "with_library.sh", library, *command)

    def wait_for_leader(self):
        """The demo opens its port for HTTP when its node has a leader."""
        listening = f"0100007F:{int(self.api.rpartition(':')[2]):04X} 00000000:0000 0A"
        wait_for("dqlite-demo", lambda: listening in Path("/proc/net/tcp").read_text())
        mapped = Path(f"/proc/{self.process.pid}/maps").read_text()
        assert str((self.library / "libdqlite.so.0").resolve()) in mapped
        return self

    def has_three_voters(self):
        with suppress(OSError, Refused), Client(self.address) as client:
            return list(client.servers().values()) == [VOTER] * 3
        return False

    def ask(self, method, key, value=None):
        request = urllib.request.Request(f"http://{self.api}/{key}", value, method=method)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(request, timeout=PATIENCE_S) as answer:
            return answer.read().strip()


@pytest.fixture
def demo(run, work, libraries, free_address):
    """demo(address, *options, library=) starts a `Demo`."""
    if not shutil.which("dqlite-demo"):
        pytest.skip("Debian's go-dqlite is not installed (make deps)")

    def start(address, *options, library="ours"):
        return Demo(run, libraries[library], work / "data", free_address(), address, *options)

    return start


@pytest.mark.parametrize("library", ["ours", "C"])
def test_shell(run, stage, work, demo, c_library, free_address, library):
    """The SQL shell by pipe and in a terminal, compared with Debian's shell."""
    address = free_address()
    node = demo(address, library=library).wait_for_leader().process
    (home := work / "home").mkdir()
    shell = [sys.executable, "tests/system/cli/shell.py", stage.program, address, library]
    run(*shell, env={"HOME": home}, seconds=60)
    node.terminate()
    assert node.wait() == 0


def test_recover_a_cluster_of_go_dqlite(demo, dqlite, run, free_address):
    """It loses its first node, and the other two move. `recover` and the commands that it prints help."""
    first = demo(free_address()).wait_for_leader()
    others = [demo(free_address(), "--join", first.address).wait_for_leader() for _ in range(2)]
    wait_for("three voters", first.has_three_voters, 2 * PATIENCE_S)
    assert first.ask("PUT", "before", b"first") == b"done"
    for node in first, *others:
        node.process.kill()
        node.process.wait()

    addresses = [free_address() for _ in others]
    options = []
    for node, address in zip(others, addresses, strict=True):
        directory = node.directory.rename(node.directory.with_name(address))
        server_id = re.search(r"(?m)^ID: (\d+)", (directory / "info.yaml").read_text())[1]
        options += ["--from", directory, "--server", f"{server_id}@{address}"]
    printed = re.findall(r"(?m)^ *\$ (.*)", dqlite("recover", *options, "--yes"))
    run("sh", "-ec", "\n".join(printed))

    moved = [demo(address, "--join", first.address) for address in addresses]
    second, third = (node.wait_for_leader() for node in moved)
    wait_for("the old value", lambda: third.ask("GET", "before") == b"first")
    assert second.ask("PUT", "after", b"second") == b"done"
    assert third.ask("GET", "after") == b"second"


@pytest.mark.long
def test_promtool_accepts_the_metrics(script):
    script("tests/system/cli/promtool.sh")


def test_the_shell_asks_in_a_terminal_before_it_forces_a_configuration(serve, stage, dqlite, work):
    [node] = serve(1).members
    node.stop()
    (work / "list.yaml").write_text("- Address: 127.0.0.1:7\n  ID: 7\n  Role: 0\n")
    command = [stage.program, "-s", node.address, "app", f".reconfigure {node.directory} {work}/list.yaml"]
    keyboard, terminal = os.openpty()
    for answer, code in ("no", 1), ("yes", 0):
        os.write(keyboard, f"{answer}\n".encode())
        done = subprocess.run(command, stdin=terminal, capture_output=True, text=True, check=False)
        assert done.returncode == code and "Type yes" in done.stdout, done
        assert ("127.0.0.1:7" in dqlite("check", node.directory, "--json").split('"')) == (answer == "yes")
    os.close(keyboard)
    os.close(terminal)
