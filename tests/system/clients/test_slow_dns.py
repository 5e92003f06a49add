"""Slow names are no dead servers: nodes and clients with a slow name server, in a network of their own."""

import os
import signal
import socket
import struct
import subprocess
import threading

import pytest
from in_process_clients import Library, PageClient

from cluster import wait_for
from harness.processes import succeeds

PATIENCE_MS = 60_000
WRITE = "REPLACE INTO t VALUES (1)"
FILES = {"resolv.conf": "nameserver 127.0.0.53\noptions timeout:30\n", "nsswitch.conf": "hosts: dns\n"}

pytestmark = [pytest.mark.inside("own_loopback"), pytest.mark.takes(20)]


class NameServer:
    """Answers after `delay_s`, and only while `is_open` is set. With `fails`, it reports a failure."""

    def __init__(self) -> None:
        self.hosts, self.delay_s, self.fails, self.is_open = {}, 0.0, False, threading.Event()
        self.is_open.set()
        self.senders = {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind(("127.0.0.53", 53))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self) -> None:
        while True:
            timer = threading.Timer(0, self.answer, self.socket.recvfrom(512))
            timer.interval, timer.daemon = self.delay_s, True
            timer.start()

    def answer(self, question: bytes, sender: tuple) -> None:
        name = question[13 : 13 + question[12]].decode()
        self.senders.setdefault(name, set()).add(sender)
        self.is_open.wait()
        end = question.index(0, 12)
        host = self.hosts[name]
        has_record = question[end + 1 : end + 3] == b"\0\1" and not self.fails
        head = question[:2] + struct.pack(">5H", 0x8582 if self.fails else 0x8580, 1, has_record, 0, 0)
        record = struct.pack(">3HIH4B", 0xC00C, 1, 1, 0, 4, 127, 0, 0, host) if has_record else b""
        self.socket.sendto(head + question[12 : end + 5] + record, sender)


@pytest.fixture
def names(run, work):
    for file, text in FILES.items():
        (work / file).write_text(text)
        run("mount", "--bind", work / file, f"/etc/{file}")
    return NameServer()


@pytest.fixture
def library(stage):
    return Library(stage.lib)


def test_clients_keep_their_timeouts_and_known_addresses(names, library, launch, dqlite, stage):
    """The name server holds its answers back, so a call that returns has not waited for them."""
    names.hosts["db"] = 11
    node = launch("--listen", "0.0.0.0:9001", "--insecure", address="127.0.0.1:9001")
    dqlite("-s", node.address, "app", "CREATE TABLE t (n PRIMARY KEY)")
    names.is_open.clear()
    errors = [client.run(WRITE) for client in library.clients("db.test:9001", 2500)]
    assert "ok" not in errors and "lookup of db.test" in errors[0], errors
    for command in ["status"], ["app", WRITE]:
        ended = subprocess.run(
            [stage.program, *command, "-s", "db.test:9001", "--timeout", "2"],
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode != 0 and "lookup of db.test" in ended.stdout + ended.stderr, ended
    # The lookups of the parent are under way, and the child has none of their threads.
    if (child := os.fork()) == 0:
        # It only reads, because the parent writes at the same time without a busy timeout.
        results = [client.run("SELECT n FROM t") for client in library.clients("db.test:9001", PATIENCE_MS)]
        print("the child has got", results, flush=True)
        os._exit(results != ["ok", "ok"])
    names.is_open.set()
    assert [client.run(WRITE) for client in library.clients("db.test:9001", PATIENCE_MS)] == ["ok", "ok"]
    assert os.waitpid(child, 0)[1] == 0
    changes = lambda: None, lambda: setattr(names, "fails", True), names.is_open.clear
    for port, change in enumerate(changes, start=1):
        change()
        # Another port makes it another database for the page client, but not another name.
        servers = f"db.test:9001,db.test:{port}"
        assert [client.run(WRITE) for client in library.clients(servers, PATIENCE_MS)] == ["ok", "ok"]


def test_a_child_does_not_ask_through_the_socket_of_a_lookup_of_its_parent(names, library):
    def look_up(*hosts):
        servers = ",".join(f"{host}.test:9001" for host in hosts)
        for client in library.clients(servers, 1000):
            client.run(WRITE)
        return all(host in names.senders for host in hosts)

    names.is_open.clear()
    wait_for("the lookups of the parent", lambda: look_up("a", "b", "c", "d"))
    if (child := os.fork()) == 0:
        try:
            while True:
                look_up("child")
        finally:
            os._exit(1)
    wait_for("the lookup of the child", lambda: "child" in names.senders)
    os.kill(child, signal.SIGKILL)
    assert not [host for host in "abcd" if names.senders[host] & names.senders["child"]]


@pytest.mark.long
def test_a_cluster_forms_and_follows_a_new_address(names, library, launch, dqlite, stage):
    """Each lookup takes longer than a server may take for its answer."""
    names.hosts, names.delay_s = {"db1": 11, "db2": 12, "db3": 13}, 3.2
    servers = ",".join(f"{name}.test:9001" for name in names.hosts)
    nodes = [launch("--cluster", servers, address=address) for address in servers.split(",")]
    dqlite("init", "-s", servers)
    wait_for("a cluster", lambda: all(node.was_ready() for node in nodes))
    dqlite("-s", servers, "--timeout", "60", "app", "CREATE TABLE t (n PRIMARY KEY)")
    assert PageClient(servers, PATIENCE_MS).run(WRITE) == "ok"
    # Only with the new address of the third server is there a majority.
    nodes[1].kill()
    nodes[2].kill()
    names.hosts["db3"] = 23
    nodes[2].launch()
    assert [client.run(WRITE) for client in library.clients(servers, PATIENCE_MS)] == ["ok", "ok"]
    nodes[1].launch()
    wait_for("a sound cluster", lambda: succeeds(stage.program, "status", "-s", servers, "--timeout", "60"))
