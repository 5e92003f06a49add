"""Where the nodes of a cluster live: on loopback, or each in a network namespace of its own.

A process that has a private /run and a network of its own (namespaces.sh) makes the namespaces. In each, and
beside the clients, is a device whose other end is the switch, a process that gets all packets:

    clients 192.0.2.100 ---+
    node1   192.0.2.1   ---+--- switch
    node2   192.0.2.2   ---+

For each way, a pair of sender and receiver, the switch can lose packets, delay them, or turn them into resets
of their connection. What is lost is lost in silence: connections stay and hang, as they do when a real switch
fails.
"""

import fcntl
import heapq
import multiprocessing
import os
import random
import select
import socket
import struct
import subprocess
import time
from typing import NamedTuple

CLIENTS = 100
# As for `free_port` in setup.sh.
PORT_FIRST, PORT_COUNT = int(os.environ.get("PORT_FIRST", 10000)), int(os.environ.get("PORT_COUNT", 22000))
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 1, 0x1000
PACKET_MAX = 65000
TCP, RST = 6, 4


class Loopback:
    """Nodes share the network of the script."""

    def __init__(self):
        self.ports = set()

    def address(self, _id):
        while True:
            port = PORT_FIRST + random.randrange(PORT_COUNT)
            if port in self.ports:
                continue
            with socket.socket() as s:
                try:
                    s.bind(("127.0.0.1", port))
                    self.ports.add(port)
                    return f"127.0.0.1:{port}"
                except OSError:
                    pass

    def command(self, _id):
        return []


class Treatment(NamedTuple):
    """Happens to the packets of a way. `lost` and `reset` are parts of them. The delay of each packet differs from
    `delay_s` by up to the part `jitter`; without jitter, packets keep their order."""

    lost: float = 0.0
    delay_s: float = 0.0
    reset: float = 0.0
    jitter: float = 0.5


LOST = Treatment(lost=1.0)


class Switch:
    def __init__(self, count):
        self.treatments = {}
        ends = {id: attach(id) for id in [*range(1, count + 1), CLIENTS]}
        self.orders, orders = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=forward, args=(ends, orders), daemon=True)
        self.process.start()
        for end in ends.values():
            os.close(end)

    def address(self, id):
        return f"{host(id)}:9001"

    def command(self, id):
        # `ip netns exec` would also copy the mounts, and so keep disks busy. This network is private.
        return ["env", "DQLITE_INSECURE=1", "nsenter", f"--net=/run/netns/node{id}"]

    def treat(self, ways, treatment):
        self.treatments.update(dict.fromkeys(ways, treatment))
        self.orders.send(self.treatments)

    def heal(self, ways):
        for way in ways:
            self.treatments.pop(way, None)
        self.orders.send(self.treatments)

    def plug(self, id, state):
        """The device of a node, "up" or "down". Unlike with lost packets its programs are told at once."""
        run("ip", "-n", f"node{id}", "link", "set", "eth0", state)

    def close(self):
        self.process.kill()
        self.process.join()
        for path in os.listdir("/run/netns"):
            run("ip", "netns", "del", path)


def attach(id):
    """Makes a device in the namespace of a node, and the namespace. Returns the switch's end."""
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    name = f"switch{id}"
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    inside = []
    if id != CLIENTS:
        run("ip", "netns", "add", f"node{id}")
        run("ip", "link", "set", name, "netns", f"node{id}")
        inside = ["-n", f"node{id}"]
    run("ip", *inside, "link", "set", "lo", "up")
    run("ip", *inside, "link", "set", name, "name", "eth0", "mtu", str(PACKET_MAX))
    run("ip", *inside, "addr", "add", f"{host(id)}/24", "dev", "eth0")
    run("ip", *inside, "link", "set", "eth0", "up")
    return end


def forward(ends, orders):
    """The switch."""
    treatments, late = {}, []
    waiting = select.epoll()
    waiting.register(orders, select.EPOLLIN)
    senders = {end: id for id, end in ends.items()}
    for end in senders:
        waiting.register(end, select.EPOLLIN)
    while True:
        timeout_s = max(0.0, late[0][0] - time.monotonic()) if late else None
        # The timeout of epoll has whole milliseconds.
        select.select([waiting], [], [], timeout_s)
        for ready, _ in waiting.poll(0):
            if ready == orders.fileno():
                treatments = orders.recv()
                continue
            packet = receive(ready)
            if packet is None or packet[0] >> 4 != 4 or packet[19] not in ends:
                continue
            treatment = treatments.get((senders[ready], packet[19]))
            if treatment is None:
                send(ends[packet[19]], packet)
            elif random.random() >= treatment.lost:
                if random.random() < treatment.reset:
                    packet = reset(packet)
                difference = random.uniform(-treatment.jitter, treatment.jitter)
                due = time.monotonic() + (1 + difference) * treatment.delay_s
                heapq.heappush(late, (due, packet[19], packet))
        while late and late[0][0] <= time.monotonic():
            _, receiver, packet = heapq.heappop(late)
            send(ends[receiver], packet)


def receive(end):
    try:
        return os.read(end, PACKET_MAX)
    except OSError:
        return None


def send(end, packet):
    """Lost if the device is down or its queue full."""
    try:
        os.write(end, packet)
    except OSError:
        pass


def reset(packet):
    """The packet with the flag that makes its receiver drop the connection, and the checksum that goes with
    it."""
    tcp = 4 * (packet[0] & 15)
    if packet[9] != TCP:
        return packet
    flags, checksum = struct.unpack_from("!H2xH", packet, tcp + 12)
    total = (~checksum & 0xFFFF) + (~flags & 0xFFFF) + (flags | RST)
    total = (total & 0xFFFF) + (total >> 16)
    total = (total & 0xFFFF) + (total >> 16)
    changed = bytearray(packet)
    struct.pack_into("!H2xH", changed, tcp + 12, flags | RST, ~total & 0xFFFF)
    return bytes(changed)


def both_ways(some, others):
    return {way for a in some for b in others if a != b for way in ((a, b), (b, a))}


def one_way(senders, receivers):
    return {(a, b) for a in senders for b in receivers if a != b}


def host(id):
    return f"192.0.2.{id}"


def run(*command):
    done = subprocess.run(command, text=True, capture_output=True, timeout=60)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stderr}"
