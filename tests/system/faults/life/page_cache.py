"""The files with which a node in disk mode starts quickly, and the oracle for such a start.

A clean stop leaves the pages of all databases in `page-cache`, and describes them in `page-index`. Both files
are derived from the snapshots and the log. So whether or not a start uses them, the node must arrive at the
same digests and the same pages. And a start must not use them if the snapshots or the log have changed.
"""

import fcntl
import mmap
import os
import re
import sqlite3
import struct

from damage import BLOCK_SIZE
from machine import PAGE_CACHE, PAGE_INDEX, dqlite
from steps import FILES_OF_C
from world import SAYS_LOSS

from cluster import Client, Refused, content, wait_for

# Only this level of the log says how a node has loaded its directory.
VERBOSE = {"LIBDQLITE_TRACE": "2"}
ROT = b"bit rot"
# The ioctl that returns the place of a file's block on its disk.
FIBMAP = 1


def stop(machine):
    machine.end("stop")
    assert machine.files(PAGE_INDEX), f"a clean stop leaves no page index: {machine.said()[-600:]}"


def has_used_cache(machine):
    line = wait_for("the line about loading", lambda: re.search(r" loaded in \d+ ms: .*\n", machine.said()))
    return "from the page cache" in line[0]


def start(machine, uses_cache=None):
    """Starts a node, and checks whether it uses its page cache. With `None`, the node is free to choose."""
    machine.start(**VERBOSE)
    has_used = has_used_cache(machine)
    print(f"node {machine.number} {'uses' if has_used else 'rebuilds'} its page cache", flush=True)
    said = machine.said()
    assert uses_cache in (None, has_used), (
        f"a start {'uses' if has_used else 'ignores'} the page cache: {said}"
    )
    assert not machine.files(PAGE_INDEX), "the page index outlives a start"
    assert SAYS_LOSS not in said, f"a false alarm: {said}"


def durable_files(machine):
    """Returns a value that differs after a change of the snapshots, the log or the metadata."""
    return {name: (machine.directory / name).stat().st_ctime_ns for name in machine.files(FILES_OF_C)}


def replica_of(world, machine):
    """Returns the digest and a hash of the pages for each of a node's own databases, or `None` if it cannot.

    The digest alone would not do, because it comes from the hashes in the index and not from the pages.
    """
    status, servers = dqlite("status", "-s", machine.address, "--table", "digests")
    if status != 0:
        return None
    rows = [row for server in servers if server["address"] == machine.address for row in server["rows"]]
    digests = {row["database"]: row["digest"] for row in sorted(rows, key=lambda row: row["last_index"])}
    try:
        with Client(machine.address) as client:
            return {
                name: (digests[name], content(client.dump(name))[:2]) for name in world.history.existing()
            }
    except (OSError, Refused, KeyError, sqlite3.Error):
        return None


def expect_replicas(world, machines, expected=None):
    """Waits until the nodes have the expected databases, by default those of the leader. Returns these."""
    world.verify()
    expected = expected or wait_for("the databases of the leader", lambda: replica_of(world, world.leader()))
    for machine in machines:
        wait_for(
            lambda machine=machine: f"the same databases: {replica_of(world, machine)} is not {expected}",
            lambda machine=machine: replica_of(world, machine) == expected,
            pause_s=0.2,
        )
    return expected


def rot(machine):
    """Damages the pages of large rows in the page cache as a disk would: without a new change time."""
    path = machine.directory / PAGE_CACHE
    changed_at = path.stat().st_ctime_ns
    data = path.read_bytes()
    middles = range(BLOCK_SIZE // 2, len(data), BLOCK_SIZE)
    offsets = [offset for offset in middles if data[offset : offset + 1000].isalpha()]
    assert offsets, "the page cache lacks the large row"
    if machine.loop:
        rot_in_image(machine.loop, path, offsets)
    else:
        with open(path, "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
            for offset in offsets:
                # On a tmpfs, the read maps the page as writable, so that the kernel does not see the write.
                assert mapping[offset] == data[offset]
                mapping[offset : offset + len(ROT)] = ROT
    assert ROT in path.read_bytes() and path.stat().st_ctime_ns == changed_at, "the test cannot make bit rot"


def rot_in_image(loop, path, offsets):
    block_size = os.statvfs(path).f_bsize
    places = []
    with open(path, "rb") as file:
        for offset in offsets:
            [block] = struct.unpack("i", fcntl.ioctl(file, FIBMAP, struct.pack("i", offset // block_size)))
            assert block, "a clean stop has not synced the page cache"
            places.append(block * block_size + offset % block_size)
    loop.close()
    with open(loop.image, "r+b") as image:
        for place in places:
            os.pwrite(image.fileno(), ROT, place)
    loop.mount()
