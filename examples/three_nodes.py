"""What the demos with Django and Gitea share: three nodes and other processes in a temporary directory."""

import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

# The tests set CHECK_PATIENCE, because they share the machine.
TIMEOUT_S = 90 * int(os.environ.get("CHECK_PATIENCE") or 1)


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S} s for {what}")
        time.sleep(0.1)


def free_addresses(count: int) -> list[str]:
    """Returns ports below those of outgoing connections, which could take the port of a killed node."""
    first = int(os.environ.get("PORT_FIRST", "9400"))
    free: list[str] = []
    for port in range(first, first + 100):
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            free.append(f"127.0.0.1:{port}")
    return free[:count]


class ThreeNodes:
    """The processes of a demo, by their addresses or names. `others` are free addresses for its programs."""

    def __init__(self, program: str, directory: Path, others: int) -> None:
        self.program = program
        self.directory = directory
        addresses = free_addresses(others + 3)
        self.others = addresses[:others]
        self.nodes = addresses[others:]
        self.servers = ",".join(self.nodes)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, address: str, *command: str) -> None:
        with (self.directory / f"{address}.log").open("ab") as log:
            self.processes[address] = subprocess.Popen(
                command, cwd=self.directory, stdout=log, stderr=log, start_new_session=True
            )

    def kill(self, address: str) -> None:
        process = self.processes.pop(address)
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def run(self, *command: str) -> str:
        return subprocess.run(
            command, cwd=self.directory, capture_output=True, text=True, check=True, timeout=TIMEOUT_S
        ).stdout

    def start_node(self, address: str) -> None:
        self.start(address, self.program, "serve", "--dir", f"node-{self.nodes.index(address)}",
                   "--address", address, "--cluster", self.servers)

    def leader(self) -> str:
        """Returns the address of the leader, as soon as all three nodes answer and agree."""
        found: list[str] = []

        def ask() -> bool:
            try:
                status = self.run(self.program, "status", "--json", "-s", self.servers)
            except subprocess.CalledProcessError:
                return False
            found.append(json.loads(status)["leader"])
            return True

        wait_until("a whole cluster", ask)
        return found[0]

    def start_nodes(self) -> None:
        for address in self.nodes:
            self.start_node(address)
        self.run(self.program, "init", "-s", self.servers)
        self.leader()

    def query(self, database: str, sql: str) -> list[str]:
        return self.run(self.program, "-s", self.servers, database, sql).split()

    def check(self, address: str) -> bool:
        """Raises an error if a process has ended."""
        if self.processes[address].poll() is not None:
            raise subprocess.SubprocessError(f"{address} has ended")
        return True

    def stop(self) -> None:
        """Ends the programs, then the mounts, which must get the time to unmount, and then the nodes."""
        for address, process in reversed(list(self.processes.items())):
            if address not in self.nodes + self.others:
                process.terminate()
                with suppress(subprocess.TimeoutExpired):
                    process.wait(TIMEOUT_S)
            if address not in self.nodes:
                self.kill(address)
        for address in list(self.processes):
            self.kill(address)


Site = TypeVar("Site", bound=ThreeNodes)


def play(create: Callable[[str, Path], Site], demonstrate: Callable[[Site, int], bool], usage: str) -> int:
    """Runs a demo with the arguments PROGRAM [KILLS], and returns its exit code."""
    if len(sys.argv) not in (2, 3):
        sys.exit(usage)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory(prefix="dqlite-demo-") as directory:
        site = create(os.path.abspath(sys.argv[1]), Path(directory))
        try:
            return 0 if demonstrate(site, int(sys.argv[2]) if sys.argv[2:] else 10) else 1
        except (subprocess.SubprocessError, TimeoutError) as error:
            print(error, getattr(error, "stderr", None) or "", file=sys.stderr)
            for log in sorted(Path(directory).glob("*.log")):
                print(f"{log.name}:", *log.read_text().splitlines()[-20:], sep="\n", file=sys.stderr)
            return 1
        finally:
            site.stop()
