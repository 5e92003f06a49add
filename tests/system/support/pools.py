"""Controls pools of SQLite connections in other processes, which run pool_process.py."""

import json
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from cluster import PATIENCE_S, Refused
from mounts import without_preloading

PROGRAM = Path(__file__).with_name("pool_process.py")


class PoolConnection:
    """Has `exec` and `query` of a `Client`. OSError means that the process has ended."""

    def __init__(self, channel: socket.socket) -> None:
        self.channel = channel
        self.answers = channel.makefile("rb")

    def order(self, *words: object) -> dict:
        self.channel.sendall(json.dumps(words).encode() + b"\n")
        line = self.answers.readline()
        if not line.endswith(b"\n"):
            raise ConnectionError("the pool has ended")
        answer = json.loads(line)
        if "code" in answer:
            raise Refused(answer["code"], answer["text"])
        return answer

    def open(self, path: object, busy_timeout_s: float = 0) -> "PoolConnection":
        """Closes the database that is open, and opens a path or a URI."""
        self.order("open", str(path), busy_timeout_s)
        return self

    def exec(self, sql: str) -> int:
        return self.order("sql", sql)["changed"]

    def query(self, sql: str) -> list[tuple]:
        return [tuple(row) for row in self.order("sql", sql)["rows"]]


class Pool:
    """One process. Each of its `connections` has a thread there, and belongs to one thread here."""

    def __init__(self, size: int, enter: Sequence[object] = ()) -> None:
        pairs = [socket.socketpair() for _ in range(size)]
        descriptors = [theirs.fileno() for _, theirs in pairs]
        command = [*map(str, [*enter, sys.executable, "-S", PROGRAM, *descriptors])]
        self.process = subprocess.Popen(
            command, env=without_preloading(), stdin=subprocess.DEVNULL, pass_fds=descriptors
        )
        for _, theirs in pairs:
            theirs.close()
        self.connections = [PoolConnection(ours) for ours, _ in pairs]

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)

    def close(self) -> int:
        """Lets the process close its databases and end. Returns its exit code."""
        for connection in self.connections:
            connection.answers.close()
            connection.channel.close()
        return self.process.wait(PATIENCE_S)
