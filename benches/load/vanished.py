"""The measurement of `make bench` with a leader that is stopped, and so closes no connection.

All have their default timing: ours is `dqlite serve`, because hosts of the C API keep that of C. One client
tries the other two servers in turns until a write is acknowledged.
"""

import base64
import contextlib
import functools
import json
import os
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from cluster import LIBRARIES, Client, Cluster, Refused, wait_for  # type: ignore[import-not-found, import-untyped, unused-ignore]
from harness.served import ServedCluster  # type: ignore[import-not-found, import-untyped, unused-ignore]
from network import Loopback  # type: ignore[import-not-found, import-untyped, unused-ignore]
from suspension import suspend  # type: ignore[import-not-found, import-untyped, unused-ignore]
from table import ETCD, C

# A follower of etcd passes a request on to the stopped leader, so the client must give it up.
ANSWER_S = 0.05

# The process of a server, and a function that writes through it.
Server = tuple[subprocess.Popen[bytes], Callable[[], object]]


@contextlib.contextmanager
def dqlite_servers(library: str, directory: str) -> Iterator[list[Server]]:
    """Yields three servers, the leader first."""

    def write(member: Any) -> None:
        with Client(member.address, ANSWER_S) as client:
            client.open(cluster.database)
            client.exec("INSERT INTO numbers VALUES (1)")

    loopback = Loopback()
    cluster: Any = (
        Cluster(directory, 0) if library == C else ServedCluster(Path(directory), lambda: loopback.address(0))
    )
    with cluster:
        if library == C:
            cluster.form([C] * 3)
        else:
            for _ in range(3):
                cluster.serve(Path(str(LIBRARIES[library])).parent / "bin/dqlite")
            cluster.wait_for_voters(3)
        cluster.exec("CREATE TABLE IF NOT EXISTS numbers (number)")
        cluster.converge()
        leader = cluster.leader()
        members = sorted(cluster.members, key=lambda member: member is not leader)
        yield [(member.process, functools.partial(write, member)) for member in members]


def ask_etcd(url: str, path: str, request: dict[str, str]) -> Any:
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"{url}/v3/{path}", json.dumps(request).encode(), ANSWER_S) as answer:
        return json.load(answer)


@contextlib.contextmanager
def etcd_servers(directory: str) -> Iterator[list[Server]]:
    """Yields three servers, the leader first."""

    def leads(url: str) -> bool:
        with contextlib.suppress(OSError):
            status = ask_etcd(url, "maintenance/status", {})
            return bool(status.get("leader") == status["header"]["member_id"])
        return False

    loopback = Loopback()
    peers = {f"http://{loopback.address(0)}": f"http://{loopback.address(0)}" for _ in range(3)}
    initial = ",".join(f"etcd{number}={peer}" for number, peer in enumerate(peers.values()))
    word = base64.b64encode(b"1").decode()
    servers: dict[str, Server] = {}
    with contextlib.ExitStack() as stack:
        for number, (url, peer) in enumerate(peers.items()):
            command = ["setpriv", "--pdeathsig", "KILL", os.environ["ETCD"], f"--name=etcd{number}"]
            command += [f"--listen-client-urls={url}", f"--advertise-client-urls={url}"]
            command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
            command += [f"--initial-cluster={initial}"]
            process = stack.enter_context(subprocess.Popen(command, cwd=directory, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
            servers[url] = (process, functools.partial(ask_etcd, url, "kv/put", {"key": word, "value": word}))
        leader = wait_for("a leader of etcd", lambda: next(filter(leads, peers), None))
        yield [servers.pop(leader), *servers.values()]


def has_written(server: Server) -> bool:
    try:
        server[1]()
    except (OSError, Refused):
        return False
    return True


def vanished(library: str, directory: str) -> float:
    """Returns the milliseconds from the stop of the leader to the next acknowledged write."""
    with tempfile.TemporaryDirectory(dir=directory) as own:
        servers = etcd_servers(own) if library == ETCD else dqlite_servers(library, own)
        with servers as (leader, *others):
            # The servers settle meanwhile.
            time.sleep(1)
            wait_for("a write", lambda: has_written(leader))
            begin = time.monotonic()
            suspend(leader[0])
            wait_for("a write with another leader", lambda: any(map(has_written, others)))
            return (time.monotonic() - begin) * 1000
