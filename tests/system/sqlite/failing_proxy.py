"""A proxy in front of a node, which makes one chosen request of a page client fail."""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable
from dataclasses import dataclass

CLUSTER_REQUEST = 16
READ_FORMAT = b"readpage"[::-1]


@dataclass(frozen=True)
class Fault:
    """A failure that a cluster can give. Without a `code` the connection ends."""

    code: int | None = None
    # Whether the node executes the request all the same.
    is_executed: bool = False
    # Whether another client commits before the page client learns of the failure.
    has_other_writer: bool = False
    # Whether all further requests fail too, until the program has got an error.
    lasts: bool = False


def receive(stream: socket.socket, size: int) -> bytes:
    data = stream.recv(size, socket.MSG_WAITALL) if size else b""
    if len(data) < size:
        raise ConnectionError
    return data


def frame(stream: socket.socket) -> bytes:
    header = receive(stream, 8)
    return header + receive(stream, 8 * struct.unpack_from("<I", header)[0])


def failure(code: int) -> bytes:
    return struct.pack("<IBBHQ", 2, 0, 0, 0, code) + b"planted\0"


def split(address: str) -> tuple[str, int]:
    host, port = address.rsplit(":", 1)
    return host, int(port)


class Proxy:
    def __init__(self, address: str, node: str, write: Callable[[], None]) -> None:
        self.node = split(node)
        self.write = write
        self.fault = Fault()
        # Number of the requests of page clients until the fault. It is negative afterwards.
        self.countdown = -1
        self.is_down = False
        # Held while a request is with the node.
        self.busy = threading.Lock()
        self.listener = socket.create_server(split(address))
        threading.Thread(target=self.accept, daemon=True).start()

    def plant(self, position: int, fault: Fault) -> None:
        self.fault = fault
        self.countdown = position

    def heal(self) -> bool:
        """Ends the fault, and waits for the request under way. Returns whether the fault has happened."""
        with self.busy:
            has_happened = self.countdown < 0
            self.countdown = -1
            self.is_down = False
        return has_happened

    def accept(self) -> None:
        while True:
            threading.Thread(target=self.serve, args=[self.listener.accept()[0]], daemon=True).start()

    def serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            protocol = receive(client, 8)
            while True:
                with socket.create_connection(self.node) as node:
                    node.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    node.sendall(protocol)
                    self.forward(client, node)

    def forward(self, client: socket.socket, node: socket.socket) -> None:
        """Returns when the node must have dropped the write lock, as it does when it refuses a write."""
        while True:
            request = frame(client)
            with self.busy:
                if self.is_down:
                    raise ConnectionError
                # Only the requests of page clients have the name of a database.
                is_about_pages = request[4] == CLUSTER_REQUEST and b"failing\0" in request
                is_chosen = is_about_pages and self.countdown == 0
                self.countdown -= is_about_pages
                fault = self.fault
                if not is_chosen or fault.is_executed:
                    node.sendall(request)
                    answer = frame(node)
                if not is_chosen:
                    client.sendall(answer)
                    continue
                keeps_lock = request[8:16] == READ_FORMAT and not fault.has_other_writer
                if not keeps_lock:
                    node.close()
                if fault.has_other_writer:
                    self.write()
                self.is_down = fault.lasts
                if fault.code is None:
                    raise ConnectionError
                client.sendall(failure(fault.code))
                if not keeps_lock:
                    return
