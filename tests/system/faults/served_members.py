"""Clusters of `dqlite serve --cluster` for chaos.py, with its quick failover and its management of roles."""

import contextlib
from collections.abc import Sequence
from pathlib import Path

from cluster import LIBRARIES, OURS, VOTER, Client, Cluster, Member, wait_for
from harness.served import ServedCluster, Server


class ServedMember(Member):
    """Its `id` is the number of its machine. The server chooses another one for Raft."""

    servers = ""
    kill = Server.kill
    stop = Server.stop

    def start(self, library: str) -> None:
        """Waits only until it listens, because with a new directory it needs servers that may start later."""
        self.library = library
        _, threshold, trailing = self.settings
        options = [
            "--cluster",
            self.servers,
            "--snapshot-threshold",
            threshold,
            "--snapshot-trailing",
            trailing,
        ]
        server = Server(
            Path(LIBRARIES[library]).parent / "bin/dqlite", Path(self.directory), self.address, options
        )
        server.enter = self.surroundings
        server.log = Path(self.log)
        self.log_start = server.log.stat().st_size if server.log.exists() else 0
        server.launch()
        self.process = server.process
        wait_for(f"node {self.id} to listen, see {self.log}", self.listens)

    def listens(self) -> bool:
        with contextlib.suppress(OSError), Client(self.address):
            return True
        return False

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
        self.init(Path(LIBRARIES[OURS]).parent / "bin/dqlite")
        wait_for("the servers to found a cluster", self.is_whole)
        return self

    def is_whole(self) -> bool:
        if not all(member.is_ready() for member in self.members):
            return False
        return [role for _, role in self.roles().values()] == [VOTER] * len(self.members)
