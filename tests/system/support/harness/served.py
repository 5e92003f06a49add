"""Clusters of `dqlite serve` processes."""

import contextlib
import os
import shutil
import signal
import ssl
import subprocess
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from cluster import PATIENCE_S, VOTER, Client, Cluster, Refused, tls_context, wait_for, word
from logs import whole_lines
from network import Loopback, Switch
from suspension import suspend


def without_our_preloading() -> dict[str, str]:
    """The environment of a node. A test may run below `dqlite run`, but its nodes do not."""
    env = dict(os.environ)
    if "preload.so" in env.get("LD_PRELOAD", ""):
        del env["LD_PRELOAD"]
    return env


class Server:
    """One process of `dqlite serve`. Its output is in the file `log`."""

    def __init__(self, program: Path, directory: Path, address: str, options: Sequence[object]) -> None:
        self.program, self.directory, self.address, self.options = program, directory, address, options
        self.log = directory.with_suffix(".log")
        self.id = 0
        self.was_paused = False
        # Command that runs it in surroundings of its own.
        self.enter: Sequence[object] = ()
        self.tls: ssl.SSLContext | None = None
        self.process: subprocess.Popen | None = None

    def start(self) -> None:
        """Starts it, or starts it again, and waits until it answers."""
        self.launch()
        wait_for(f"an answer of {self.address}, see {self.log}", self.answers)

    def launch(self) -> None:
        """Starts it without waiting."""
        command = [self.program, "serve", "--dir", self.directory, "--address", self.address, *self.options]
        with open(self.log, "ab") as log:
            self.process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *map(str, [*self.enter, *command])],
                env=without_our_preloading(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def answers(self) -> bool:
        assert self.process.poll() is None, f"{self.address} has ended, see {self.log}"
        try:
            with Client(self.address, tls=self.tls) as client:
                client.leader()
        except (OSError, Refused):
            return False
        return True

    def was_ready(self) -> bool:
        """Whether it has finished a start. A node answers before its identity is on disk."""
        return " is ready at " in whole_lines(self.log)

    def running(self) -> bool:
        return self.process is not None

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)
        self.process = None

    def stop(self) -> None:
        self.process.terminate()
        status, self.process = self.process.wait(PATIENCE_S), None
        assert status == 0, f"{self.address} has ended with {status}, see {self.log}"

    def restart(self) -> None:
        """Kills it if it runs, and starts it."""
        if self.running():
            self.kill()
        self.start()

    def move_to(self, disk: Path) -> None:
        """Moves the directory of a stopped node to another disk, where it does not count as a copy."""
        self.directory = Path(shutil.move(self.directory, disk))
        (self.directory / "file-identity").unlink()

    def pause(self) -> None:
        self.was_paused = True
        suspend(self.process)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)


class ServedCluster(Cluster):
    """Has the methods of `Cluster`: leader(), lead(member), exec(sql, database), query(sql, database), ..."""

    # The options with which commands of `dqlite` get its certificate.
    tls_options: Sequence[object] = ()
    # The options for the election timeout of its servers. Without any, they have quick failover.
    timing_options: Sequence[object] = ()

    def __init__(self, directory: Path, free_address: Callable[[], str]) -> None:
        super().__init__(directory)
        self.free_address = free_address

    def encrypt(self, certificate: Path) -> None:
        """Gives the servers that start from now on this certificate, and the file `.key` beside it."""
        key = certificate.with_suffix(".key")
        self.tls_options = ["-c", certificate, "-k", key]
        self.tls = tls_context(certificate, key)

    @property
    def servers(self) -> str:
        """The addresses with commas between them, as `dqlite -s` takes them."""
        return ",".join(member.address for member in self.members)

    def serve(self, program: Path, options: Sequence[object] = (), enter: Sequence[object] = ()) -> Server:
        """Starts one more server, and waits until it is a member and has written its files."""
        joining = ["--join", self.servers] if self.members else []
        directory = Path(self.directory, f"node{len(self.members) + 1}")
        options = [*joining, *self.tls_options, *self.timing_options, *options]
        server = Server(program, directory, self.free_address(), options)
        server.enter = enter
        server.tls = self.tls
        self.members.append(server)
        server.launch()
        if not joining and not server.address.startswith("127."):
            self.init(program)
        wait_for(f"{server.address} to be ready", lambda: server.answers() and server.was_ready())
        server.id = wait_for(f"{server.address} to join", lambda: self.roles().get(server.address))[0]
        return server

    def init(self, program: Path) -> None:
        """Creates the cluster, which forms by itself only on loopback addresses."""
        command = [program, "init", "-s", self.servers, *self.tls_options, f"--timeout={PATIENCE_S}"]
        subprocess.run(
            list(map(str, command)), env=without_our_preloading(), stdout=subprocess.DEVNULL, check=True
        )

    def roles(self) -> dict[str, tuple[int, int]]:
        """Id and role by address. Empty if there is no leader."""
        if (leader := self.find_leader()) is None:
            return {}
        try:
            with Client(leader.address, tls=self.tls) as client:
                reader = client.call(16, word(1), 3)
        except (OSError, Refused):
            return {}
        rows = [(reader.word(), reader.text(), reader.word()) for _ in range(reader.word())]
        return {address: (id, role) for id, address, role in rows}

    def wait_for_voters(self, count: int) -> None:
        wait_for(f"{count} voters", lambda: [role for _, role in self.roles().values()].count(VOTER) >= count)

    def find_leader(self, timeout_s: float = 2.0) -> Server | None:
        """The running member that says that it leads."""
        for member in filter(Server.running, self.members):
            try:
                with Client(member.address, timeout_s, self.tls) as client:
                    if client.leader()[1] == member.address:
                        return member
            except (OSError, Refused):
                continue
        return None


@contextlib.contextmanager
def served_cluster(
    directory: Path,
    prefix: Path,
    network: Loopback | Switch,
    enter: Sequence[str] = (),
    options: Sequence[object] = (),
    certificate: Path | None = None,
    count: int = 3,
    first: int = 1,
) -> Iterator[ServedCluster]:
    """Yields voters on the machines of a network from `first` on. `enter` is a command that runs each."""
    with ServedCluster(directory, lambda: network.address(first + len(cluster.members))) as cluster:
        if certificate:
            cluster.encrypt(certificate)
        for machine in range(first, first + count):
            cluster.serve(prefix / "bin/dqlite", options, enter=[*network.command(machine), *enter])
        cluster.wait_for_voters(count)
        yield cluster
