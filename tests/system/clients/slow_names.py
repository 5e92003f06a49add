"""slow_names.py WORK PREFIX CASE: nodes and clients with a name server that is slow. Has a network of its own."""

import os
import socket
import struct
import subprocess
import sys
import threading
from pathlib import Path

from hosted import Library, PageClient

from cluster import wait_for
from harness.served import Server

WORK, PREFIX = Path(sys.argv[1]), Path(sys.argv[2])
PROGRAM, LIBRARY = PREFIX / "bin/dqlite", Library(PREFIX / "lib")
PATIENCE_MS = 60_000
WRITE = "REPLACE INTO t VALUES (1)"


class NameServer:
    """Answers after `delay_s`, and only while `is_open` is set. With `fails`, it reports a failure."""

    def __init__(self) -> None:
        self.hosts, self.delay_s, self.fails, self.is_open = {}, 0.0, False, threading.Event()
        self.is_open.set()
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.53", 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            timer = threading.Timer(0, self.answer, self.socket.recvfrom(512))
            timer.interval, timer.daemon = self.delay_s, True
            timer.start()

    def answer(self, question: bytes, sender: tuple) -> None:
        self.is_open.wait()
        end = question.index(0, 12)
        host = self.hosts[question[13 : 13 + question[12]].decode()]
        has_record = question[end + 1 : end + 3] == b"\0\1" and not self.fails
        head = question[:2] + struct.pack(">5H", 0x8582 if self.fails else 0x8580, 1, has_record, 0, 0)
        record = struct.pack(">3HIH4B", 0xC00C, 1, 1, 0, 4, 127, 0, 0, host) if has_record else b""
        self.socket.sendto(head + question[12 : end + 5] + record, sender)


def dqlite(*arguments: str) -> subprocess.CompletedProcess:
    return subprocess.run([PROGRAM, *arguments], capture_output=True, text=True, check=False)


def clients() -> None:
    """The name server holds its answers back, so a call that returns has not waited for them."""
    names.hosts["db"] = 11
    node = Server(PROGRAM, WORK / "node", "127.0.0.1:9001", ["--listen", "0.0.0.0:9001"])
    node.start()
    assert dqlite("-s", node.address, "app", "CREATE TABLE t (n PRIMARY KEY)").returncode == 0
    names.is_open.clear()
    errors = [client.run(WRITE) for client in LIBRARY.clients("db.test:9001", 2500)]
    assert "ok" not in errors and "lookup of db.test" in errors[0], errors
    for command in ["status"], ["app", WRITE]:
        ended = dqlite(*command, "-s", "db.test:9001", "--timeout", "2")
        assert ended.returncode != 0 and "lookup of db.test" in ended.stdout + ended.stderr, ended
    # The lookups of the parent are under way, and the child has none of their threads.
    if (child := os.fork()) == 0:
        results = [client.run(WRITE) for client in LIBRARY.clients("db.test:9001", PATIENCE_MS)]
        os._exit(results != ["ok", "ok"])
    names.is_open.set()
    assert os.waitpid(child, 0)[1] == 0
    for change in lambda: None, lambda: setattr(names, "fails", True), names.is_open.clear:
        change()
        # Another port makes it another database for the page client, but not another name.
        servers = f"db.test:9001,db.test:{next(ports)}"
        assert [client.run(WRITE) for client in LIBRARY.clients(servers, PATIENCE_MS)] == ["ok", "ok"]


def cluster() -> None:
    """Each lookup takes longer than a server may take for its answer."""
    names.hosts, names.delay_s = {"db1": 11, "db2": 12, "db3": 13}, 3.2
    servers = ",".join(f"{name}.test:9001" for name in names.hosts)
    nodes = [Server(PROGRAM, WORK / name, f"{name}.test:9001", ["--cluster", servers]) for name in names.hosts]
    for node in nodes:
        node.answers = lambda: True
        node.start()
    wait_for("a cluster", lambda: all(node.was_ready() for node in nodes))
    assert dqlite("-s", servers, "--timeout", "60", "app", "CREATE TABLE t (n PRIMARY KEY)").returncode == 0
    assert PageClient(servers, PATIENCE_MS).run(WRITE) == "ok"
    # Only with the new address of the third server is there a majority.
    nodes[1].kill()
    nodes[2].kill()
    names.hosts["db3"] = 23
    nodes[2].start()
    assert [client.run(WRITE) for client in LIBRARY.clients(servers, PATIENCE_MS)] == ["ok", "ok"]
    nodes[1].start()
    wait_for("a sound cluster", lambda: dqlite("status", "-s", servers, "--timeout", "60").returncode == 0)


subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
FILES = {"resolv.conf": "nameserver 127.0.0.53\noptions timeout:30\n", "nsswitch.conf": "hosts: dns\n"}
for file, text in FILES.items():
    (WORK / file).write_text(text)
    subprocess.run(["mount", "--bind", WORK / file, f"/etc/{file}"], check=True)
names, ports = NameServer(), iter(range(1, 100))
globals()[sys.argv[3]]()
