"""Causes for which a cluster has no leader. Each is provoked, and `dqlite status` must name it.

    no_leader.py DIRECTORY PROGRAM

tests/node/status.rs has four more: two of three servers are dead, only a stand-by is left, a server was
removed, and the network is cut in one direction.
"""

import contextlib
import glob
import json
import os
import socket
import subprocess
import sys
import time

from cluster import OURS, PATIENCE_S, Client, Cluster, Refused, text, wait_for, word
from disk_faults import LoopDisk
from full_disk import Disks

DIRECTORY, PROGRAM = sys.argv[1:]
CONNECT, TRANSFER = 11, 17
REQUEST_VOTE = 3
SENTENCES = ("belief", "asked", "answers", "waits_for")


def status(member):
    """Returns the row of `dqlite_status`, which is empty if the server does not answer."""
    command = [PROGRAM, "status", "-s", member.address, "--timeout", "1", "--table", "status", "--json"]
    servers = json.loads(subprocess.run(command, capture_output=True, timeout=PATIENCE_S).stdout)
    rows = [row for server in servers if "rows" in server for row in server["rows"] or []]
    return next((row for row in rows if row["address"] == member.address), {})


def expect(member, cause, provoke=lambda: None):
    """Waits until a server names the cause. Calls `provoke` before each look."""
    said = [""]

    def names_cause():
        with contextlib.suppress(OSError, Refused):
            provoke()
        row = status(member)
        said[0] = " ".join(row.get(column) or "" for column in SENTENCES)
        return cause in said[0]

    wait_for(lambda: f"{cause!r} in {said[0]!r}", names_cause, 2 * PATIENCE_S)
    print(f"no_leader: {said[0]}", flush=True)


def form(cluster, count):
    """Returns voters that have stored their configuration. The first one leads."""
    cluster.form([OURS] * count)
    cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (b)")
    cluster.converge()
    cluster.lead(cluster.members[0])
    return cluster.members


def send_as(sender, receiver, kind, *words):
    """Sends a message between servers in the name of a server that is dead."""
    with Client(receiver.address) as connection:
        connection.send(CONNECT, word(sender.id) + text(sender.address))
        connection.socket.sendall(b"".join(map(word, (kind, 8 * len(words), *words))))


def write(member):
    with Client(member.address, 2) as client:
        client.open("test.db")
        client.exec("INSERT INTO t VALUES (randomblob(1000))")


def wrong_address(cluster):
    first, second = form(cluster, 2)
    second.kill()
    host, port = second.address.split(":")
    # A silent process at the old address may be the original, so the server does not move.
    with socket.create_server((host, int(port))):
        second.address = cluster.network.address(second.id)
        second.start(OURS)
        expect(second, f"This node runs with the address {second.address}")


def full_disk(cluster):
    disks = Disks(cluster, 2)
    members = form(cluster, 2)
    for member in members:
        member.kill()
    # A start removes the spare segments, which are the reserve for a full disk.
    for member in members:
        member.start(OURS)
        member.kill()
        disks.fill(member.id)
    for member in members:
        member.start(OURS)
    expect(members[0], "waits for space on its disk")


def failed_disk(cluster):
    disk = LoopDisk(os.path.join(cluster.directory, "node1"))
    [only] = form(cluster, 1)
    disk.break_down()
    expect(only, "This node has stopped working", lambda: write(only))
    assert only.directory in status(only)["fault"]
    assert only.traced("before the fault: this node leads in term 1") == 1, "the log has the earlier events"


def paused_process(cluster):
    first, second = form(cluster, 2)
    first.pause()
    expect(second, "Node 1 did not answer: its process may be paused")
    time.sleep(3)
    # Otherwise the cluster would have a leader again before the paused server can be asked.
    second.kill()
    first.resume()
    expect(first, "This process did not run for")


def transfer(cluster):
    # The transfer fails after an election timeout, which is a minute with this latency.
    cluster.settings = (4000, 0, 0)
    first, second, _ = form(cluster, 3)
    second.pause()
    with Client(first.address) as client:
        client.send(TRANSFER, word(second.id))
        expect(first, "hands the leadership over")


def race_for_a_term(cluster):
    first, *candidates = form(cluster, 3)
    for candidate in candidates:
        candidate.kill()
    term = 1000

    def ask_for_votes():
        for candidate in candidates:
            send_as(candidate, first, REQUEST_VOTE, term, candidate.id, 1000, term - 1, 0)

    expect(first, "it has voted for node", ask_for_votes)


def damaged_directory(cluster):
    first, second = form(cluster, 2)
    # The configuration stays in a sound segment, because a start begins a new one.
    second.kill()
    second.start(OURS)
    cluster.exec_repeatable("INSERT INTO t VALUES (1)")
    first.kill()
    second.kill()
    # This start closes the last segment.
    second.start(OURS)
    second.kill()
    with open(max(glob.glob(f"{second.directory}/0*-0*")), "r+b") as segment:
        segment.seek(-100, os.SEEK_END)
        segment.write(b"damaged")
    second.start(OURS)
    expect(second, "its directory is new, damaged or replaced")


def other_release(cluster):
    first, second = form(cluster, 2)
    second.kill()
    host, port = second.address.split(":")
    with socket.create_server((host, int(port))):
        expect(first, "may have a newer release", lambda: send_as(second, first, 99, 0))


os.environ["LIBDQLITE_TRACE"] = "4"
for scenario in (wrong_address, full_disk, failed_disk, paused_process, transfer, race_for_a_term,
                 damaged_directory, other_release):
    with Cluster(DIRECTORY, latency_ms=100) as nodes:
        scenario(nodes)
