"""The means with which steps make a machine half work: little room, a slow line, closed connections."""

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
from pathlib import Path

from full_disk import fill

from network import Treatment, both_ways, host
from pidfd import pidfd_open

PIDFD_GETFD = 438
RECEIVE_BUFFERS = "/proc/sys/net/ipv4/tcp_rmem"
# With this buffer and this delay in both directions, a connection carries about 100 kB a second.
SMALL_BUFFERS = "4096 16384 16384"
SLOW_LINE = Treatment(delay_s=0.05, jitter=0)


def take_room(world, machine, left_mb):
    """Another program takes all but so much of a disk."""
    world.may_be_full = machine.may_lack_fallback = True
    world.full.add(machine)
    with open(machine.mount / "foreign", "wb") as file, contextlib.suppress(OSError):
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(machine.mount).free - (left_mb << 20))
    if not left_mb:
        fill(machine.mount)
    machine.sync()


def give_room_back(world):
    while world.full:
        machine = world.full.pop()
        (machine.mount / "foreign").unlink()
        machine.sync()


@contextlib.contextmanager
def loading_slowly(world, machine):
    """Throttles the line of a node, which must start afterwards. Short requests still pass quickly."""

    def swap_buffers(sizes):
        script = f'cat {RECEIVE_BUFFERS} && echo "$0" > {RECEIVE_BUFFERS}'
        return subprocess.check_output([*machine.enter, "sh", "-c", script, sizes], text=True).strip()

    ways = both_ways([machine.number], [each.number for each in world.machines])
    usual = swap_buffers(SMALL_BUFFERS)
    world.switch.treat(ways, SLOW_LINE)
    world.loading.add(machine)
    yield
    world.loading.remove(machine)
    world.switch.heal(ways)
    swap_buffers(usual)


def network_counter(machine, group, name):
    """Returns a counter of the kernel for the network namespace of a running node."""
    text = subprocess.check_output([*machine.enter, "cat", "/proc/net/snmp", "/proc/net/netstat"], text=True)
    names, values = [line.split() for line in text.splitlines() if line.startswith(f"{group}:")]
    return int(values[names.index(name)])


def sockets_of(machine):
    """Yields a copy of each socket of a node."""
    process = pidfd_open(machine.process.pid)
    for path in Path(f"/proc/{machine.process.pid}/fd").iterdir():
        copy = ctypes.CDLL(None).syscall(PIDFD_GETFD, process, int(path.name), 0)
        if copy < 0:
            continue
        if os.readlink(f"/proc/self/fd/{copy}").startswith("socket:"):
            yield socket.socket(fileno=copy)
        else:
            os.close(copy)
    os.close(process)


def close_connections_between(machines):
    """Closes the connections as a proxy does when it is reloaded: both ends read the end of the stream."""
    hosts = {host(machine.number) for machine in machines}
    closed = 0
    # All are collected first, so that a connection that replaces a closed one stays open.
    for each in [each for machine in machines for each in sockets_of(machine)]:
        with each, contextlib.suppress(OSError):
            if each.family == socket.AF_INET and each.getpeername()[0] in hosts:
                each.shutdown(socket.SHUT_RDWR)
                closed += 1
    assert closed, "the test cannot close connections"
