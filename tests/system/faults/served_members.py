"""Clusters of `dqlite serve --cluster` for chaos.py, with its quick failover and its management of roles."""

import contextlib
import subprocess
from collections.abc import Sequence
from pathlib import Path

from cluster import LIBRARIES, PATIENCE_S, VOTER, Client, Cluster, Member, wait_for
from harness.served import ServedCluster


class ServedMember(Member):
    """Its `id` is the number of its machine. The server chooses another one for Raft."""

    servers = ""

    def start(self, library: str) -> None:
        """Waits only until it listens, because with a new directory it needs servers that may start later."""
        self.library = library
        _, threshold, trailing = self.settings
        command = [*self.surroundings, Path(LIBRARIES[library]).parent / "bin/dqlite", "serve"]
        command += ["--dir", self.directory, "--address", self.address, "--cluster", self.servers]
        command += [f"--snapshot-threshold={threshold}", f"--snapshot-trailing={trailing}"]
        with open(self.log, "ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_for(f"node {self.id} to listen, see {self.log}", self.listens)

    def listens(self) -> bool:
        with contextlib.suppress(OSError), Client(self.address):
            return True
        return False

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)
        self.process = None

    def stop(self) -> None:
        self.process.terminate()
        status = self.process.wait(PATIENCE_S)
        self.process = None
        assert status == 0, f"node {self.id} has ended with {status}, see {self.log}"

    def is_ready(self) -> bool:
        assert self.process.poll() is None, f"node {self.id} has ended, see {self.log}"
        return any(" is ready at " in line for line in self.trace())


class ServedMembers(ServedCluster):
    def __init__(self, *arguments: object, **settings: object) -> None:
        """Takes the arguments of `Cluster`, and ignores the latency."""
        Cluster.__init__(self, *arguments, **settings)

    def form(self, libraries: Sequence[str]) -> "ServedMembers":
        ids = range(1, len(libraries) + 1)
        self.members = [ServedMember(id, self.directory, self.settings, self.network) for id in ids]
        for member, library in zip(self.members, libraries, strict=True):
            member.servers = self.servers
            member.start(library)
        wait_for("the servers to found a cluster", self.is_whole)
        return self

    def is_whole(self) -> bool:
        if not all(member.is_ready() for member in self.members):
            return False
        return [role for _, role in self.roles().values()] == [VOTER] * len(self.members)
