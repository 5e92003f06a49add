"""Instances of `dqlite run --lock`, and a program for them that shows when it runs."""

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

from cluster import wait_for
from logs import whole_lines
from suspension import suspend_all

# Exit code of `dqlite run --lock` after it has lost the lock.
LOCK_LOST = 75
# It leaves a daemon behind. Both append their name and the time to a file until they are killed.
BEATING = """
import os, sys, time
beats = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
while True:
    os.write(beats, f"{sys.argv[1]} {os.getpid()} {time.monotonic()}\\n".encode())
    time.sleep(0.05)
"""


class Instance:
    def __init__(self, run, work, name, command):
        (work / "instances").mkdir(exist_ok=True)
        self.log = work / f"instances/{name}.log"
        self.beats_file = work / f"instances/{name}.beats"
        self.beats_file.touch()
        self.name = name
        program = [sys.executable, "-S", "-c", BEATING, name, self.beats_file]
        with open(self.log, "w") as log:
            self.process = run.start(*command, "--", *program, stdout=log, stderr=log, cwd=work)

    def beats(self):
        """Process id and time of each."""
        lines = whole_lines(self.beats_file).splitlines()
        return [(int(pid), float(moment)) for _, pid, moment in map(str.split, lines)]

    def times(self):
        return sorted(moment for _, moment in self.beats())

    def programs(self):
        """The processes of its program that still exist."""
        pids = {pid for pid, _ in self.beats()}
        return [pid for pid in pids if os.fsencode(self.beats_file) in command_line(pid)]

    def guard(self):
        (pid,) = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        return int(pid)

    def await_running(self):
        begin = time.monotonic()
        wait_for(
            f"the program of {self.name}",
            lambda: len({pid for pid, moment in self.beats() if moment > begin}) == 2,
        )
        return self

    def await_output(self, text):
        wait_for(f"{text!r} in {self.log}", lambda: text in whole_lines(self.log))
        return self

    def machine(self):
        """All its processes."""
        return [self.process.pid, self.guard(), *self.programs()]


def command_line(pid):
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    return b""


def send(pids, number):
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@contextlib.contextmanager
def frozen(pids):
    """The processes are stopped while the block runs."""
    try:
        suspend_all(pids)
        yield
    finally:
        send(reversed(pids), signal.SIGCONT)
