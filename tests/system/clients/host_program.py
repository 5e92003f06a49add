"""host_program.py WORK LIB CASE ARGUMENT...: does what programs in C do to their process, around our library."""

import ctypes
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path

from hosted import Library

WORK, LIBRARY = Path(sys.argv[1]), Library(Path(sys.argv[2]))
C = LIBRARY.c
PATIENCE_MS = 60_000
WRITE = "CREATE TABLE IF NOT EXISTS t (n)"
signal.signal(signal.SIGPIPE, signal.SIG_DFL)


def start_server(address: str, *tls: str) -> ctypes.c_void_p:
    server = ctypes.c_void_p()
    (WORK / "server").mkdir()
    assert C.dqlite_server_create(bytes(WORK / "server"), ctypes.byref(server)) == 0
    assert C.dqlite_server_set_address(server, address.encode()) == 0
    assert C.dqlite_server_set_auto_bootstrap(server, True) == 0
    assert not tls or C.dqlite_server_set_tls(server, *map(str.encode, tls)) == 0
    assert C.dqlite_server_start(server) == 0
    return server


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


def sigpipe(address: str, *tls: str) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=hang_up, args=[listener], daemon=True).start()
    for _ in range(8):
        for client in LIBRARY.clients(f"127.0.0.1:{listener.getsockname()[1]}", 100, tls):
            assert client.run(WRITE) != "ok"
    start_server(address, *tls)
    host, port = address.split(":")
    for _ in range(50):
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
    assert [client.run(WRITE) for client in LIBRARY.clients(address, PATIENCE_MS, tls)] == ["ok", "ok"]


def signals(address: str) -> None:
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    start_server(address)
    assert [client.run(WRITE) for client in LIBRARY.clients(address, PATIENCE_MS)] == ["ok", "ok"]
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


def descriptors(address: str) -> None:
    sys.stdout = sys.stderr = os.fdopen(os.dup(2), "w", buffering=1)

    def without_standard_descriptors(step):
        os.closerange(0, 3)
        result = step()
        for link in (Path(f"/proc/self/fd/{number}") for number in range(3)):
            assert not link.is_symlink() or link.readlink() == Path("/dev/null"), link.readlink()
        return result

    # A server has threads that open files at any time, so the clients come first.
    for name in address, address.replace("127.0.0.1", "localhost"):
        client, _ = without_standard_descriptors(lambda name=name: LIBRARY.clients(name, PATIENCE_MS))
        assert without_standard_descriptors(lambda client=client: client.run(WRITE)) == "ok"


def descriptors_of_server(address: str) -> None:
    sys.stdout = sys.stderr = os.fdopen(os.dup(2), "w", buffering=1)
    start_server(address)
    host, port = address.split(":")
    with socket.socket() as connection:
        os.closerange(0, 3)
        connection.connect((host, int(port)))
        # The version of the protocol, and the request LEADER.
        connection.sendall(b"\1\0\0\0\0\0\0\0" * 2 + bytes(8))
        assert connection.recv(8)
        sockets = [n for n in range(3) if "socket:" in os.path.realpath(f"/proc/self/fd/{n}")]
        assert sockets == []


def jail(program: str) -> None:
    """The name was looked up before, and the new root has no file. Needs a network of its own."""
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.Popen([program, "serve", "--dir", WORK / "node", "--address", "127.0.0.1:9001"])
    name = "localhost:9001"
    assert LIBRARY.clients(name, PATIENCE_MS)[0].run(WRITE) == "ok"
    (WORK / "jail").mkdir()
    os.chroot(WORK / "jail")
    os.chdir("/")
    for _ in range(3):
        assert LIBRARY.clients(name, PATIENCE_MS)[0].run(WRITE) == "ok"


globals()[sys.argv[3]](*sys.argv[4:])
sys.stderr.flush()
os._exit(0)
