"""Nodes and clients inside a program that treats its process as programs in C do."""

import contextlib
import ctypes
import os
import signal
import socket
import threading
from pathlib import Path

import pytest
from in_process_clients import Library

PATIENCE_MS = 60_000
WRITE = "CREATE TABLE IF NOT EXISTS t (n)"

pytestmark = pytest.mark.inside


@pytest.fixture
def library(stage):
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)
    return Library(stage.lib)


@pytest.fixture
def tls(stage, run, work):
    run(stage.program, "certificate", "cluster", cwd=work)
    return str(work / "cluster.crt"), str(work / "cluster.key")


@pytest.fixture
def embed(library, work, free_address):
    """embed(*tls) starts a server in this process, and returns its address."""
    c = library.c
    server = ctypes.c_void_p()
    (work / "server").mkdir()

    def start(*tls):
        address = free_address()
        assert c.dqlite_server_create(bytes(work / "server"), ctypes.byref(server)) == 0
        assert c.dqlite_server_set_address(server, address.encode()) == 0
        assert c.dqlite_server_set_auto_bootstrap(server, True) == 0
        assert not tls or c.dqlite_server_set_tls(server, *map(str.encode, tls)) == 0
        assert c.dqlite_server_start(server) == 0
        return address

    yield start
    assert not server or c.dqlite_server_stop(server) == 0


@contextlib.contextmanager
def closed_standard_descriptors():
    copies = [os.dup(number) for number in range(3)]
    os.closerange(0, 3)
    try:
        yield
    finally:
        for number, copy in enumerate(copies):
            os.dup2(copy, number)


def hang_up(listener: socket.socket) -> None:
    """Answers like a web server, and closes with the rest of the request unread."""
    while True:
        with listener.accept()[0] as connection:
            try:
                connection.recv(8)
                connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n", socket.MSG_NOSIGNAL)
                connection.shutdown(socket.SHUT_WR)
            except OSError:
                continue


def test_no_handshake_raises_sigpipe(library, embed, tls):
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=hang_up, args=[listener], daemon=True).start()
    for _ in range(8):
        for client in library.clients(f"127.0.0.1:{listener.getsockname()[1]}", 100, tls):
            assert client.run(WRITE) != "ok"
    address = embed(*tls)
    host, port = address.split(":")
    for _ in range(50):
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
    assert [client.run(WRITE) for client in library.clients(address, PATIENCE_MS, tls)] == ["ok", "ok"]


def test_our_threads_take_no_signals(library, embed):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    address = embed()
    assert [client.run(WRITE) for client in library.clients(address, PATIENCE_MS)] == ["ok", "ok"]
    assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == before
    masks = {}
    for task in Path("/proc/self/task").iterdir():
        try:
            fields = dict(line.split(":\t", 1) for line in (task / "status").read_text().splitlines())
        except OSError:
            continue
        # A thread that has ended shows no mask.
        if int(task.name) != os.getpid() and int(fields["Threads"]) > 0:
            masks[fields["Name"]] = int(fields["SigBlk"], 16)
    assert {"dqlite/raft", "dqlite/disk", "dqlite/server"} <= set(masks), masks
    for number in signal.SIGTERM, signal.SIGALRM, signal.SIGCHLD, signal.SIGPIPE, signal.SIGRTMAX:
        assert all(mask >> (number - 1) & 1 for mask in masks.values()), (number, masks)
    assert not masks["dqlite/raft"] >> (signal.SIGSEGV - 1) & 1, "the handler of the host reports faults"


def test_a_client_takes_no_closed_standard_descriptor(library, serve):
    address = serve(1).servers

    def without_standard_descriptors(step):
        with closed_standard_descriptors():
            result = step()
            for link in (Path(f"/proc/self/fd/{number}") for number in range(3)):
                assert not link.is_symlink() or link.readlink() == Path("/dev/null"), link.readlink()
        return result

    for name in address, address.replace("127.0.0.1", "localhost"):
        client, _ = without_standard_descriptors(lambda name=name: library.clients(name, PATIENCE_MS))
        assert without_standard_descriptors(lambda client=client: client.run(WRITE)) == "ok"


def test_a_server_takes_no_closed_standard_descriptor(embed):
    address = embed()
    host, port = address.split(":")
    with socket.socket() as connection, closed_standard_descriptors():
        connection.connect((host, int(port)))
        # The version of the protocol, and the request LEADER.
        connection.sendall(b"\1\0\0\0\0\0\0\0" * 2 + bytes(8))
        assert connection.recv(8)
        sockets = [n for n in range(3) if "socket:" in os.path.realpath(f"/proc/self/fd/{n}")]
        assert sockets == []


@pytest.mark.inside("own_loopback")
def test_a_name_outlasts_chroot(library, serve, work):
    """The name was looked up before, and the new root has no file."""
    name = serve(1).servers.replace("127.0.0.1", "localhost")
    assert library.clients(name, PATIENCE_MS)[0].run(WRITE) == "ok"
    (work / "jail").mkdir()
    root = os.open("/", os.O_RDONLY)
    os.chroot(work / "jail")
    os.chdir("/")
    try:
        for _ in range(3):
            assert library.clients(name, PATIENCE_MS)[0].run(WRITE) == "ok"
    finally:
        # pytest needs its files for the report.
        os.fchdir(root)
        os.chroot(".")
