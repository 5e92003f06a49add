"""A proxy in front of a node, which makes one chosen request of a page client fail.

It cuts each fetch down to one page, so that no page arrives with another and each can fail.
"""

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

CLUSTER_REQUEST = 16
READ_FORMAT = b"readpage"[::-1]
KEEP_FORMAT = b"keepview"[::-1]
DATABASE = "failing"
# Offsets in a fetch, with a name of that length.
FIRST_PAGE_OFFSET, PAGE_COUNT_OFFSET = 40, 44


@dataclass(frozen=True)
class Fault:
    """A failure that a cluster can give. Without a `code` the connection ends."""

    code: int | None = None
    # Whether the node executes the request all the same.
    is_executed: bool = False
    # Whether another client commits before the page client learns of the failure.
    has_other_writer: bool = False
    # Whether further requests of the statement fail too: with a code its fetches, and otherwise all.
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


def describe(request: bytes) -> str:
    name = request[8:16][::-1].rstrip(b"\0").decode()
    if request[8:16] != READ_FORMAT:
        return name
    return f"{name} {struct.unpack_from('<I', request, FIRST_PAGE_OFFSET)[0]}"


def split(address: str) -> tuple[str, int]:
    host, port = address.rsplit(":", 1)
    return host, int(port)


class Proxy:
    def __init__(self, address: str, node: str, write: Callable[[], None], outage_s: float) -> None:
        self.node = split(node)
        self.write = write
        self.fault = Fault()
        # Number of the requests of page clients until the fault. It is negative afterwards.
        self.countdown = -1
        # Description of the request that the fault has hit, if there was one.
        self.failed_request = ""
        self.has_refused_fetch = False
        self.outage_s = outage_s
        self.outage_end = 0.0
        # Held while a request is with the node.
        self.busy = threading.Lock()
        self.listener = socket.create_server(split(address))
        threading.Thread(target=self.accept, daemon=True).start()

    def plant(self, position: int, fault: Fault) -> None:
        self.fault = fault
        self.countdown = position
        self.has_refused_fetch = False
        self.failed_request = ""

    def end_outage(self) -> None:
        self.outage_end = 0.0

    def heal(self) -> None:
        """Ends the fault, and waits for the request under way."""
        with self.busy:
            self.countdown = -1
            self.end_outage()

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
            request = bytearray(frame(client))
            is_fetch = request[8:16] == READ_FORMAT
            if is_fetch:
                struct.pack_into("<I", request, PAGE_COUNT_OFFSET, 1)
            with self.busy:
                if time.monotonic() < self.outage_end:
                    if self.fault.code is None:
                        raise ConnectionError
                    if is_fetch:
                        self.has_refused_fetch = True
                        client.sendall(failure(self.fault.code))
                        continue
                # Only the requests of page clients have the name of a database.
                is_about_pages = request[4] == CLUSTER_REQUEST and DATABASE.encode() in request
                # This one comes at any time, and no statement waits for it.
                is_about_pages &= request[8:16] != KEEP_FORMAT
                is_chosen = is_about_pages and self.countdown == 0
                self.countdown -= is_about_pages
                fault = self.fault
                if not is_chosen or fault.is_executed:
                    node.sendall(request)
                    answer = frame(node)
                if not is_chosen:
                    client.sendall(answer)
                    continue
                self.failed_request = describe(request)
                keeps_lock = is_fetch and not fault.has_other_writer
                if not keeps_lock:
                    node.close()
                if fault.has_other_writer:
                    self.write()
                if fault.lasts:
                    self.outage_end = time.monotonic() + self.outage_s
                if fault.code is None:
                    raise ConnectionError
                self.has_refused_fetch |= is_fetch
                client.sendall(failure(fault.code))
                if not keeps_lock:
                    return
