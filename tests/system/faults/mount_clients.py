"""The pools of chaos.py: unchanged SQLite programs on CHAOS_MOUNTS mounts, and one below `dqlite run`.

They use the database of the SQL clients, and run the same workloads into the same histories. Meanwhile the
kernel is made to write back and to evict their WAL-indexes. Programs and mounts are paused, and some are
killed and stay away until the fault is over. Mounts are also handed over to other processes in each way,
which their connections must outlive. Unless all processes of a mount were killed, an error there means that
nothing was stored.
"""

import contextlib
import os
import random
import signal
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from page_clients import TIMEOUT_S
from workloads import LEADERSHIP_LOST, LOOK

from cluster import BUSY, LIBRARIES, OURS, Refused, Work, wait_for
from mounts import Mount
from pools import Pool
from suspension import suspend_all

MOUNTS = int(os.environ.get("CHAOS_MOUNTS", "0"))
# The second one has room for two pages.
OPTIONS = ((), ("-p", "cache_size=9kB"), ("-p", "lease=0"))
WRITERS = 2
BUSY_TIMEOUT_S = 3.0
# After a fault the pools go on until each has so many commits, or this time is over.
COMMITS_MIN, OVERTIME_S = 8, 5.0
CORRUPT, CANTOPEN, NOTADB, IOERR_CORRUPTFS = 11, 14, 26, 8458
HANDOVERS = {
    "reloaded": [Mount.reload],
    "worker killed": [Mount.kill_worker],
    "supervisor killed": [Mount.kill_supervisor, Mount.start],
    "stopped and started": [Mount.stop, Mount.start],
    "restarted": [lambda mount: mount.stop(signal.SIGUSR2), Mount.start],
}
HANDOVER_WEIGHTS = [3 if name == "worker killed" else 1 for name in HANDOVERS]


class PooledClient:
    """A connection of a pool. Like a `Client`, it fails with BUSY only if nothing was committed."""

    def __init__(self, program, connection):
        self.program = program
        self.connection = connection
        self.is_open = False

    def open(self):
        self.is_open = False
        self.run(lambda _: self.connection.open(self.program.path, BUSY_TIMEOUT_S), "the open")
        self.is_open = True
        # With the small cache, transactions write frames before their commit.
        self.exec(f"PRAGMA cache_size = {random.choice((2, 2000))}")

    def run(self, call, sql):
        try:
            return call(sql)
        except OSError:
            assert self.program.is_hit, f"{self.program.name} has ended at {sql}"
            raise
        except Refused as error:
            is_damage = error.code & 0xFF in (CORRUPT, NOTADB) or error.code == IOERR_CORRUPTFS
            # A transaction whose state no node has any more breaks its connection.
            may_be_broken = self.program.mount and (is_damage or error.code == CANTOPEN)
            if may_be_broken and "has failed for good" in self.program.mount.logged():
                self.is_open = False
            else:
                assert not is_damage, f"{self.program.name} got {error} for {sql}"
            is_unknown = self.program.is_hit if self.program.mount else error.code == LEADERSHIP_LOST
            if sql != "ROLLBACK" and not self.program.is_hit:
                self.program.count(f"code {error.code}")
            raise Refused(LEADERSHIP_LOST if is_unknown else BUSY, str(error)) from None

    def exec(self, sql):
        if sql == "COMMIT":
            self.program.committing.set()
        changed = self.run(self.connection.exec, sql)
        if sql == "COMMIT":
            self.program.count("commits")
            self.program.commits += 1
        return changed

    def query(self, sql):
        return self.run(self.connection.query, sql)


class Program:
    """A pool during one fault, on a mount or on a link file."""

    def __init__(self, name, path, mount=None, prefix=()):
        self.name = name
        self.path = path
        self.mount = mount
        # Whether it or all processes of its mount were killed.
        self.is_hit = False
        self.committing = threading.Event()
        self.commits = 0
        self.counts = Counter()
        self.lock = threading.Lock()
        self.pool = Pool(WRITERS + 2, prefix)
        self.presser, *connections = self.pool.connections
        self.reader, *self.writers = (PooledClient(self, connection) for connection in connections)

    def count(self, what, number=1):
        with self.lock:
            self.counts[f"pools {'on mounts' if self.mount else 'below dqlite run'}: {what}"] += number


class MountClients:
    """Guest of chaos.py."""

    BRANCHES = (
        *(f"mounts: {what}" for what in ("a transaction", "a look", "a write-back", "an eviction")),
        *(f"mounts: {what}" for what in ("paused", "killed", "pool killed", *HANDOVERS)),
    )

    def __init__(self, cluster, bank, workloads, reached):
        self.bank = bank
        self.workloads = workloads
        self.reached = reached
        self.database = cluster.database
        self.dqlite = Path(LIBRARIES[OURS]).parent / "bin/dqlite"
        self.link = Path(cluster.directory, "link")
        self.stopping = threading.Event()
        self.programs = []
        self.work = []
        # A mount ends with the thread that has started it, so this one outlives the faults.
        self.operator = ThreadPoolExecutor(1)
        # With statistics, each new connection has a read whose failure SQLite ignores.
        cluster.exec_repeatable("ANALYZE")
        servers = ",".join(member.address for member in cluster.members)
        timeout = f"--timeout={TIMEOUT_S:.0f}"
        link = [self.dqlite, "link", "-s", servers, timeout, self.database, self.link]
        subprocess.run(link, check=True, stdout=subprocess.DEVNULL)
        self.mounts = []
        for number, options in enumerate(OPTIONS[:MOUNTS], start=1):
            directory = Path(cluster.directory, f"mount{number}")
            directory.mkdir()
            self.mounts.append(Mount(self.dqlite, directory, servers, timeout, *options).start())

    def begin(self):
        self.stopping.clear()
        on_mounts = [Program(mount.directory.name, mount.db / self.database, mount) for mount in self.mounts]
        self.programs = [*on_mounts, Program("dqlite run", self.link, prefix=[self.dqlite, "run", "--"])]
        self.work = [Work(lambda: self.disturb(on_mounts))]
        self.work += [Work(lambda program=program: self.press_memory(program)) for program in on_mounts]
        for program in self.programs:
            self.work.append(Work(lambda client=program.reader: self.use(client, self.look)))
            self.work += [Work(lambda client=each: self.use(client, self.write)) for each in program.writers]

    def use(self, client, operation):
        with contextlib.suppress(OSError):
            while not self.stopping.wait(random.uniform(0, 0.2)):
                with contextlib.suppress(Refused):
                    if not client.is_open or random.random() < 0.03:
                        client.open()
                    operation(client)
            if client.is_open:
                wait_for(f"an old connection of {client.program.name} to work", lambda: self.works(client))

    def works(self, client):
        with contextlib.suppress(Refused):
            self.look(client)
            return True
        return client.program.is_hit or not client.is_open

    def write(self, client):
        random.choice(self.workloads).operate(client, client.program.name, time.monotonic())
        if client.program.mount:
            self.reached("mounts: a transaction")

    def look(self, client):
        for _ in range(8):
            known = self.bank.known()
            self.bank.judge(client.query(LOOK), known, client.program.name)
            client.program.count("looks at the bank")
        if client.program.mount:
            self.reached("mounts: a look")

    def press_memory(self, program):
        with contextlib.suppress(OSError):
            while not self.stopping.wait(random.uniform(0, 1.5)):
                counts = program.presser.order("press memory", 0.2)
                for what, branch in ("write-backs", "a write-back"), ("evictions", "an eviction"):
                    program.count(what, counts[what])
                    if counts[what]:
                        self.reached(f"mounts: {branch}")

    def disturb(self, programs):
        # At most one kill in each fault, so that the pools work most of the time.
        planned_victim = random.choice(("mount", "pool", None, None, None))
        while not self.stopping.wait(random.uniform(0, 3)):
            program = random.choice(programs)
            if program.is_hit:
                continue
            victim = planned_victim if random.random() < 0.3 else None
            if victim:
                planned_victim = None
            if victim == "mount":
                program.is_hit = True
                program.mount.kill()
                self.reached("mounts: killed")
                # Whatever the program reads from the dead mount must be fresh too.
                time.sleep(1)
                program.pool.kill()
            elif victim == "pool":
                program.is_hit = True
                program.pool.kill()
                self.reached("mounts: pool killed")
            elif random.random() < 0.6:
                name, steps = random.choices(list(HANDOVERS.items()), HANDOVER_WEIGHTS)[0]
                if random.random() < 0.7:
                    program.committing.clear()
                    program.count("handovers at a commit", program.committing.wait(2))
                for step in steps:
                    outcome = self.operator.submit(step, program.mount).result()
                    assert outcome is not False, f"the mount was not {name}, see {program.mount.log}"
                    time.sleep(random.uniform(0, 0.3))
                self.reached(f"mounts: {name}")
            else:
                # Mostly for longer than a read lease.
                pid = random.choice([*program.mount.workers(), program.pool.process.pid])
                # A worker that has just been replaced ends by itself.
                with contextlib.suppress(ProcessLookupError):
                    suspend_all([pid])
                    time.sleep(random.uniform(0, 0.5))
                    os.kill(pid, signal.SIGCONT)
                self.reached("mounts: paused")

    def end(self, _restarts_majority):
        """Returns what it has counted."""
        end = time.monotonic() + OVERTIME_S
        for program in self.programs:
            while program.commits < COMMITS_MIN and not program.is_hit and time.monotonic() < end:
                time.sleep(0.05)
        self.stopping.set()
        for work in self.work:
            work.finish()
        counts = Counter()
        for program in self.programs:
            status = program.pool.close()
            assert status == 0 or program.is_hit, f"{program.name} has ended with {status}"
            counts += program.counts
            if program.mount and not program.mount.is_running():
                assert program.is_hit and program.mount.process.returncode == -signal.SIGKILL, program.name
                program.mount.start()
        return counts

    def close(self):
        self.stopping.set()
        for mount in self.mounts:
            if mount.is_running():
                mount.kill()
            subprocess.run(["umount", "--lazy", mount.directory], check=False)
            assert " panicked at " not in mount.logged(), f"see {mount.log}"
        for program in self.programs:
            program.pool.kill()
        self.operator.shutdown()
