"""A node in disk mode whose databases are much larger than its memory, and one whose disk is full.

    disk_mode.py DIRECTORY MEGABYTES SECONDS

Each writer owns the rows whose id has its remainder, and knows how often it has changed each of them. The text of a row
follows from its id and that number, so SQL can check every row. The process of the node must not need more than a fifth
of the database, or 260 MB, also while it starts and while another node joins. What the kernel has in its page cache does
not count, because it can drop that: the test makes it do so again and again.
"""

import contextlib
import os
import random
import subprocess
import sys
import threading
import time

from cluster import BUSY, OURS, PATIENCE_S, Cluster, Refused, Session, Work, wait_for

FULL = 13
WRITERS, READERS = 4, 4
ROW_BYTES = 2000
TEXT = "replace(printf('%.*c', {0} / 16, 'x'), 'x', printf('%08x%08x', (id * 2654435761) & 0xffffffff, version))"
TEXT = TEXT.format(ROW_BYTES)


def memory_mb(member, key="VmHWM"):
    """Memory of the node, by default the most that it has had since its start."""
    with open(f"/proc/{member.process.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith(key + ":")) / 1024


def scratch_file(member):
    directory = f"/proc/{member.process.pid}/fd"
    for name in os.listdir(directory):
        with contextlib.suppress(OSError):
            if "/page-cache" in os.readlink(os.path.join(directory, name)):
                return os.path.join(directory, name)
    raise AssertionError("the node has no scratch file")


def drop_cache(member):
    """Does what the kernel does when memory is short."""
    with open(scratch_file(member), "rb") as file:
        os.fdatasync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def disk_writes_mb(member):
    with open(f"/proc/{member.process.pid}/io") as io:
        return next(int(line.split()[1]) for line in io if line.startswith("write_bytes:")) / 2**20


def write(session, sql):
    """Repeats the statement while the disk is too slow for it."""
    while True:
        try:
            return session.call(lambda client: client.exec(sql))
        except Refused as error:
            if error.code != BUSY:
                raise


def fill(cluster, first, megabytes, timeout_s=60.0):
    """Inserts rows, some megabytes in a transaction."""
    last = first + megabytes * 2**20 // (ROW_BYTES + 60)
    session = Session(cluster, timeout_s)
    for id in range(first, last, 4000):
        end = min(id + 4000, last) - 1
        ids = f"WITH RECURSIVE ids(id) AS (SELECT {id} UNION ALL SELECT id + 1 FROM ids WHERE id < {end})"
        write(session, f"{ids} INSERT INTO rows SELECT id, 0, {TEXT.replace('version', '0')} FROM ids")
    session.close()
    return last


class Load:
    def __init__(self, cluster, rows):
        self.cluster, self.rows = cluster, rows
        self.versions = [{} for _ in range(WRITERS)]
        self.reads = [0] * READERS
        self.stopping = threading.Event()
        self.work = [Work(lambda i=i: self.write(i)) for i in range(WRITERS)]
        self.work += [Work(lambda i=i: self.read(i)) for i in range(READERS)]

    def write(self, writer):
        session, versions = Session(self.cluster, 2 * PATIENCE_S), self.versions[writer]
        while not self.stopping.is_set():
            id = random.randrange(1, self.rows // WRITERS) * WRITERS + writer
            version = versions.get(id, 0) + 1
            text = TEXT.replace("version", str(version))
            write(session, f"UPDATE rows SET version = {version}, text = {text} WHERE id = {id}")
            versions[id] = version
        session.close()

    def read(self, reader):
        session = Session(self.cluster, 2 * PATIENCE_S)
        while not self.stopping.is_set():
            id = random.randrange(1, self.rows)
            found = session.call(lambda c: c.query(f"SELECT text = {TEXT} FROM rows WHERE id = {id}"))
            assert found == [(1,)], f"row {id} is wrong: {found}"
            self.reads[reader] += 1
        session.close()

    def stop(self):
        self.stopping.set()
        for work in self.work:
            work.finish()
        return sum(sum(versions.values()) for versions in self.versions), sum(self.reads)


def check(cluster, rows, versions):
    """All rows have the text that belongs to their version, and the versions that were acknowledged."""
    session = Session(cluster, 20 * PATIENCE_S)
    sql = f"SELECT count(*), sum(text <> {TEXT}), sum(version) FROM rows"
    found = session.call(lambda client: client.query(sql))
    assert found == [(rows - 1, 0, versions)], (found, rows - 1, versions)
    intact = session.call(lambda c: c.query("PRAGMA integrity_check"))
    assert intact == [("ok",)], intact
    session.close()


def larger_than_memory(directory, megabytes, seconds):
    limit_mb = max(megabytes / 5, 260)
    with Cluster(directory, latency_ms=300) as cluster:
        cluster.form([OURS])
        member = cluster.members[0]
        cluster.exec("CREATE TABLE rows (id INTEGER PRIMARY KEY, version INTEGER, text TEXT)")
        start = time.monotonic()
        rows = fill(cluster, 1, megabytes)
        took = time.monotonic() - start
        print(f"{megabytes} MB written in {took:.0f} s; memory {memory_mb(member):.0f} MB", flush=True)
        load, written, start = Load(cluster, rows), disk_writes_mb(member), time.monotonic()
        while time.monotonic() < start + seconds:
            time.sleep(1)
            drop_cache(member)
        writes, reads = load.stop()
        took, written = time.monotonic() - start, disk_writes_mb(member) - written
        rates = f"{writes / took:.0f} updates and {reads / took:.0f} reads per second"
        cost = f"{written * 1024 / writes:.0f} KB to the disk for each update"
        print(f"{rates}, {cost}; memory {memory_mb(member):.0f} MB", flush=True)
        check(cluster, rows, writes)
        most = [memory_mb(member)]
        member.stop()
        start = time.monotonic()
        member.start(OURS)
        check(cluster, rows, writes)
        most.append(memory_mb(member))
        print(f"restarted and checked in {time.monotonic() - start:.0f} s; memory {most[-1]:.0f} MB", flush=True)
        other = cluster.join(OURS)
        cluster.lead(other)
        check(cluster, rows, writes)
        most += [memory_mb(member), memory_mb(other)]
        print(f"another node has joined and leads; memory {most[-2]:.0f} and {most[-1]:.0f} MB", flush=True)
        assert max(most) < limit_mb, f"{most} MB of memory, at most {limit_mb} expected"


def full_disk(directory):
    """On a full disk writes are refused, reads go on, and both go on when there is space."""
    disk = os.path.join(directory, "disk")
    os.mkdir(disk)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=400m", "tmpfs", disk], check=True)
    with Cluster(disk) as cluster:
        cluster.form([OURS])
        cluster.exec("CREATE TABLE rows (id INTEGER PRIMARY KEY, version INTEGER, text TEXT)")
        rows, ballast = fill(cluster, 1, 60), os.path.join(disk, "ballast")
        with open(ballast, "wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        session, refused = Session(cluster, 2 * PATIENCE_S), None
        while refused is None:
            try:
                text = TEXT.replace("version", "0")
                write(session, f"INSERT INTO rows SELECT id, 0, {text} FROM (SELECT {rows} AS id)")
                rows += 1
            except Refused as error:
                refused = error
        assert refused.code == FULL, refused
        check(cluster, rows, 0)
        os.remove(ballast)
        wait_for("writes go on", lambda: attempt(lambda: cluster.exec_repeatable("UPDATE rows SET version = 0 WHERE id = 1")))
        check(cluster, rows, 0)
        session.close()


def attempt(call):
    with contextlib.suppress(OSError, Refused):
        call()
        return True
    return False


if __name__ == "__main__":
    os.environ["MEMBER_DISK_MODE"] = "1"
    larger_than_memory(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
    full_disk(sys.argv[1])
