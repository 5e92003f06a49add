# mypy: disable-error-code="import-not-found, import-untyped"
"""Three nodes with TLS and their clients, on machines that are all one round trip from each other.

The switch of network.py delays packets, so TCP's handshake and acknowledgements take their time too. But it
copies each byte twice, which costs as much as a scan. So only packets towards the machine with the lower
number pass it, and wait there for the whole round trip. The others, with the pages, take a direct cable.
Packets have up to 65 kB, so the slow start of TCP is shorter than on Ethernet.
"""

import contextlib
import itertools
import json
import socket
import time
from collections.abc import Iterator
from typing import Any

from harness.served import served_cluster
from measurement import DQLITE, PREFIX, WORK, output_of
from network import CLIENTS, PACKET_MAX, Switch, Treatment, host, run

NODES = 3
LAN_MS = 0.5
PROBES = 200
CLOSED_PORT = 9
DIRECTIONS = ["to the leader", "to the clients", "to each follower"]


class Network:
    def __init__(self) -> None:
        self.switch = Switch(NODES)
        self.delayed_ways = []
        for lower, higher in itertools.combinations([*range(1, NODES + 1), CLIENTS], 2):
            self.lay_cable(lower, higher)
            self.delayed_ways.append((higher, lower))
        # Time that the switch itself takes.
        self.overhead_ms = 0.0
        self.set_round_trip(LAN_MS)
        self.overhead_ms = self.measured_round_trip_ms() - LAN_MS
        self.set_round_trip(LAN_MS)

    def run_on(self, machine: int, command: str) -> None:
        run(*([] if machine == CLIENTS else self.switch.command(machine)), "sh", "-ec", command)

    def lay_cable(self, sender: int, receiver: int) -> None:
        cable = f"cable{sender}-{receiver}"
        self.run_on(receiver, f"ip link add {cable} type veth peer name {cable} netns node{sender}")
        for machine, peer, device in (sender, receiver, cable), (receiver, sender, "eth0"):
            self.run_on(machine, f"ip link set {cable} mtu {PACKET_MAX} up")
            self.run_on(machine, "echo 0 | tee /proc/sys/net/ipv4/conf/*/rp_filter")
            # Every kernel has Reno. BBR would pace packets by the round trips of earlier turns.
            self.run_on(machine, f"ip route add {host(peer)} dev {device} src {host(machine)} congctl reno")

    def set_round_trip(self, round_trip_ms: float) -> None:
        delay_s = max(round_trip_ms - self.overhead_ms, 0) / 1000
        self.switch.treat(self.delayed_ways, Treatment(delay_s=delay_s, jitter=0))

    def measured_round_trip_ms(self) -> float:
        """Returns the time in which a kernel refuses a connection: the lower quartile, for busy machines."""
        times_ms = []
        for _ in range(PROBES):
            with socket.socket() as probe:
                begin = time.perf_counter()
                probe.connect_ex((host(1), CLOSED_PORT))
                times_ms.append((time.perf_counter() - begin) * 1000)
        return sorted(times_ms)[PROBES // 4]


def sent_bytes(switch: Any) -> list[float]:
    """Returns the bytes so far in each of DIRECTIONS, if the first machine leads. Empty without a switch."""
    if not isinstance(switch, Switch):
        return []

    def sent(sender: int, device: str) -> int:
        enter = [] if sender == CLIENTS else switch.command(sender)
        [counters] = json.loads(output_of(*enter, "ip", "-json", "-statistics", "link", "show", device))
        return int(counters["stats64"]["tx"]["bytes"])

    to_followers = sum(sent(1, f"cable1-{follower}") for follower in range(2, NODES + 1))
    return [sent(CLIENTS, "eth0"), sent(1, f"cable1-{CLIENTS}"), to_followers / (NODES - 1)]


@contextlib.contextmanager
def distant_cluster() -> Iterator[tuple[Any, Network]]:
    """Yields the cluster, whose first member leads, and its network, with the round trip of a LAN."""
    network = Network()
    print(f"A round trip of {LAN_MS} ms takes {network.measured_round_trip_ms():.2f} ms.\n", flush=True)
    output_of(DQLITE, "certificate", "cluster", "--out", WORK / "cluster")
    with (
        contextlib.closing(network.switch),
        served_cluster(WORK, PREFIX, network.switch, certificate=WORK / "cluster.crt") as cluster,
    ):
        cluster.lead(cluster.members[0])
        yield cluster, network
