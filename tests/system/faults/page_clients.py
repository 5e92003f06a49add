"""The page clients of chaos.py: processes with their own SQLite on the database of the SQL clients.

They run the same workloads into the same histories, and look at the bank often enough to get read leases.
They keep their caches from fault to fault, unless they are killed. They are also stopped and forked, between
transactions and in the middle of them. Now and then they idle for longer than a lease, reconnect, or both.
"""

import contextlib
import json
import os
import random
import signal
import subprocess
import threading
import time

from workloads import BUSY_SNAPSHOT, FULL, LEADERSHIP_LOST, LOOK, NO_MEMORY, WHOLE_S

from cluster import BUSY, BUSY_RECOVERY, LIBRARIES, OURS, Refused, Work
from suspension import suspend_group

# Debian's Python can load extensions.
PYTHON = "/usr/bin/python3"
PROGRAM = os.path.join(os.path.dirname(os.path.abspath(__file__)), "page_process.py")
# Longer than any fault with the recovery from it, so a majority always returns in time.
TIMEOUT_S = 8 * WHOLE_S
ABORT, CANTOPEN, IOERR_READ, IOERR_WRITE = 4, 14, 266, 778
# Codes with which a page client promises that nothing was committed.
NOT_DONE = (BUSY, BUSY_RECOVERY, BUSY_SNAPSHOT, FULL, NO_MEMORY, ABORT, CANTOPEN, IOERR_READ, IOERR_WRITE)
# The last one has room for two pages.
PARAMETERS = ("", "&lease=0", "&cache_size=9kB")
FORKS_MAX = 4


class PageClient:
    """Has `exec` and `query` of a `Client`. OSError means that the process was killed."""

    def __init__(self, uri, reached):
        self.uri, self.reached = uri, reached
        self.process, self.forks, self.is_killed, self.unknown = None, 0, False, 0
        self.lock = threading.Lock()
        # Command that runs its next process on another machine.
        self.enter = []

    def start(self):
        environment = {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}
        command = [*self.enter, PYTHON, "-S", PROGRAM, f"{LIBRARIES[OURS]}/dqlite/vfs", self.uri]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with self.lock:
            self.process = subprocess.Popen(command, env=environment, start_new_session=True, **pipes)
            self.forks, self.is_killed = 0, False

    def signal(self, number):
        """Sends it to the process and its children."""
        with self.lock:
            if self.process is not None:
                self.is_killed |= number == signal.SIGKILL
                os.killpg(self.process.pid, number)

    def suspend(self):
        """Stops the process and its children."""
        with self.lock:
            if self.process is not None:
                suspend_group(self.process.pid)

    def end(self):
        self.signal(signal.SIGKILL)
        with self.lock:
            process, self.process = self.process, None
        if process is not None:
            process.communicate()

    def order(self, order, sql=""):
        if self.process is None:
            self.start()
        line = b""
        with contextlib.suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), json.dumps([order, sql]).encode() + b"\n")
            line = self.process.stdout.readline()
        if not line.endswith(b"\n"):
            assert self.is_killed, f"a page client has ended with {self.process.wait()} at {order} {sql}"
            self.end()
            raise ConnectionError("the page client was killed")
        return json.loads(line)

    def run(self, sql):
        # A ROLLBACK after an error must not raise another one.
        if sql != "ROLLBACK" and self.forks < FORKS_MAX and random.random() < 0.01:
            self.forks += 1
            self.order("fork")
            self.reached("pages: forked")
        answer = self.order("sql", sql)
        code = answer.get("code")
        if code is None:
            return answer
        if code == LEADERSHIP_LOST:
            self.unknown += 1
        elif sql != "ROLLBACK":
            assert code in NOT_DONE, f"a page client got {answer} for {sql}"
        raise Refused(BUSY if code in NOT_DONE else code, f"{code}: {answer['text']}")

    def exec(self, sql):
        changed = self.run(sql)["changed"]
        if sql == "COMMIT":
            self.reached("pages: a commit")
        return changed

    def query(self, sql):
        return [tuple(row) for row in self.run(sql)["rows"]]


class PageClients:
    """Guest of chaos.py."""

    BRANCHES = tuple(
        f"pages: {what}"
        for what in ("a commit", "a look", "forked", "killed", "stopped", "idle", "reconnected")
    )

    def __init__(self, cluster, bank, workloads, reached):
        self.bank, self.workloads, self.reached = bank, workloads, reached
        # A C leader serves no pages for as long as it leads.
        self.is_mixed = any(member.library != OURS for member in cluster.members)
        servers = ",".join(member.address for member in cluster.members)
        timeout_s = 1 if self.is_mixed else TIMEOUT_S
        uri = f"file:{cluster.database}?vfs=dqlite&servers={servers}&timeout={timeout_s}"
        self.writers = [PageClient(uri + parameters, reached) for parameters in PARAMETERS]
        self.reader = PageClient(uri, reached)
        self.clients = [*self.writers, self.reader]
        self.stopping, self.work = threading.Event(), []

    def begin(self):
        self.stopping.clear()
        self.work = [Work(lambda number=number: self.write(number)) for number in range(len(self.writers))]
        self.work += [Work(self.look), Work(self.disturb)]

    def rest(self, client):
        if random.random() < 0.2:
            client.order("close")
            self.reached("pages: reconnected")
        if random.random() < 0.05:
            self.stopping.wait(random.uniform(0.1, 1))
            self.reached("pages: idle")

    def write(self, number):
        while not self.stopping.wait(random.uniform(0, 0.1)):
            with contextlib.suppress(OSError, Refused):
                self.rest(self.writers[number])
                random.choice(self.workloads).operate(
                    self.writers[number], f"pages {number}", time.monotonic()
                )

    def look(self):
        while not self.stopping.wait(random.uniform(0, 0.05)):
            with contextlib.suppress(OSError, Refused):
                self.rest(self.reader)
                for _ in range(8):
                    known = self.bank.known()
                    self.bank.judge(self.reader.query(LOOK), known, "a page client")
                    self.reached("pages: a look")

    def disturb(self):
        while not self.stopping.wait(random.uniform(0, 1.5)):
            client = random.choice(self.clients)
            if random.random() < 0.25:
                client.signal(signal.SIGKILL)
                self.reached("pages: killed")
                continue
            # Mostly for longer than a lease.
            client.suspend()
            time.sleep(random.uniform(0, 0.5))
            client.signal(signal.SIGCONT)
            self.reached("pages: stopped")

    def end(self, restarts_majority):
        """Returns what it has counted. A leader that has started from a snapshot behind a commit cannot know
        its id, which is the one case in which the manual allows an unknown outcome."""
        self.stopping.set()
        for work in self.work:
            work.finish()
        unknown = sum(client.unknown for client in self.clients)
        for client in self.clients:
            client.unknown = 0
            with contextlib.suppress(OSError):
                client.order("close")
        assert not unknown or restarts_majority or self.is_mixed, (
            f"{unknown} commits of page clients are unknown"
        )
        return {"unknown commits of page clients": unknown}

    def close(self):
        self.stopping.set()
        for client in self.clients:
            client.end()
