"""Measures what a long job costs in each of its processes, and ends a job that cannot finish.

A job on a large database may take seconds or an hour, so no fixed timeout fits. A `Meter` gives up when the
processes have stopped working, when the machine is about to run out of disk or memory, or at the deadline
that the user has set for the whole run.
"""

import contextlib
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

# A job has stalled if its processes neither move PROGRESS_BYTES nor compute for PROGRESS_S within STALL_S.
STALL_S = 120
PROGRESS_BYTES = 10_000_000
PROGRESS_S = 6
# Disk and memory that a job must leave to the rest of the machine.
RESERVE_BYTES = 500_000_000
SAMPLE_PERIOD_S = 0.5


class JobFailed(Exception):
    """The measured release could not do a job."""


class JobSkipped(Exception):
    """The machine or the run has too little disk, memory or time for a job."""


class Usage(NamedTuple):
    user_s: float = 0
    system_s: float = 0
    # Bytes from `read` and similar calls, also from the kernel's cache. Mapped files do not count.
    read: float = 0
    # Bytes sent towards the disk.
    written: float = 0

    def since(self, earlier: "Usage") -> "Usage":
        return Usage(*(now - then for now, then in zip(self, earlier, strict=True)))

    @property
    def processor_s(self) -> float:
        return self.user_s + self.system_s


def fields_of(path: str) -> dict[str, int]:
    lines = map(str.split, Path(path).read_text().splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines}


def usage_of(pid: int) -> Usage:
    ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    user_s, system_s = (int(count) / os.sysconf("SC_CLK_TCK") for count in ticks)
    io = fields_of(f"/proc/{pid}/io")
    return Usage(user_s, system_s, io["rchar"], io["write_bytes"])


def available_memory() -> int:
    return fields_of("/proc/meminfo")["MemAvailable"] * 1024


def disk_use(folder: Path, pids: Iterable[int]) -> int:
    """Returns the allocated bytes below a folder, including unlinked files that these processes hold open."""
    paths = [f"{parent}/{name}" for parent, _, names in os.walk(folder) for name in names]
    # Processes end, and files vanish, at any moment.
    for pid in pids:
        with contextlib.suppress(OSError):
            for descriptor in list(Path(f"/proc/{pid}/fd").iterdir()):
                with contextlib.suppress(OSError):
                    if descriptor.readlink().is_relative_to(folder):
                        paths.append(str(descriptor))
    blocks = {}
    for path in paths:
        with contextlib.suppress(OSError):
            status = os.stat(path)
            blocks[status.st_ino] = status.st_blocks
    return 512 * sum(blocks.values())


class Meter:
    """Measures one job, whose files are all below `folder`. `deadline` is a time of `time.monotonic`."""

    def __init__(self, folder: Path, deadline: float) -> None:
        self.folder = folder
        self.deadline = deadline
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.baselines: dict[str, Usage] = {}
        self.usages: dict[str, Usage] = {}
        # Peak resident bytes of the processes that have ended.
        self.peak_memory: dict[str, int] = {}
        self.peak_disk = 0
        self.seconds = 0.0
        self.begin = time.monotonic()
        self.sampled_at = self.begin
        self.progress_at = self.begin
        self.progress = Usage()

    def watch(self, name: str, process: "subprocess.Popen[bytes]", is_new: bool = True) -> None:
        """Counts all the work of a new process, or the work of an older process from this moment."""
        self.processes[name] = process
        self.baselines[name] = Usage() if is_new else usage_of(process.pid)

    def total(self) -> Usage:
        return Usage(*map(sum, zip(*self.usages.values(), strict=True)))

    def sample(self) -> None:
        self.sampled_at = time.monotonic()
        self.seconds = self.sampled_at - self.begin
        for name, process in self.processes.items():
            # Only root may read the counters of a process that has just ended.
            with contextlib.suppress(OSError):
                self.usages[name] = usage_of(process.pid).since(self.baselines[name])
        pids = [process.pid for process in self.processes.values()]
        self.peak_disk = max(self.peak_disk, disk_use(self.folder, pids))

    def check_limits(self) -> None:
        work = self.total().since(self.progress)
        if work.read + work.written > PROGRESS_BYTES or work.processor_s > PROGRESS_S:
            self.progress = self.total()
            self.progress_at = self.sampled_at
        if self.sampled_at > self.progress_at + STALL_S:
            raise JobFailed(f"no progress for {STALL_S} s")
        if self.sampled_at > self.deadline:
            raise JobSkipped(f"the run was out of time after {self.seconds:.0f} s of this job")
        if shutil.disk_usage(self.folder).free < RESERVE_BYTES:
            raise JobSkipped(f"the disk was full at {self.peak_disk / 1e9:.1f} GB")
        if available_memory() < RESERVE_BYTES:
            raise JobSkipped("it needs more memory than the machine has")

    def has_ended(self, name: str) -> bool:
        """Whether a process has ended. If so, its figures are final."""
        if name not in self.processes:
            return True
        process = self.processes[name]
        if not os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return False
        # The kernel adds the bytes of a child to those of the parent that reaps it.
        before = usage_of(os.getpid())
        _, status, resources = os.wait4(process.pid, 0)
        io = usage_of(os.getpid()).since(before)
        process.returncode = os.waitstatus_to_exitcode(status)
        usage = Usage(resources.ru_utime, resources.ru_stime, io.read, io.written)
        self.usages[name] = usage.since(self.baselines[name])
        self.peak_memory[name] = resources.ru_maxrss * 1024
        del self.processes[name]
        return True

    def wait(self, condition: Callable[[], bool], pause_s: float = 0.01, ending: str = "") -> None:
        """Waits for a condition. Fails if a process other than `ending` ends in the meantime."""
        while not condition():
            time.sleep(pause_s)
            if time.monotonic() > self.sampled_at + SAMPLE_PERIOD_S:
                self.sample()
                self.check_limits()
                for name, process in list(self.processes.items()):
                    if name != ending and self.has_ended(name):
                        raise JobFailed(f"{name} has ended with {process.returncode}")
        self.sample()

    def wait_for_end(self, name: str) -> None:
        self.wait(lambda: self.has_ended(name), ending=name)

    def run(self, name: str, *command: object, until: Callable[[], bool] = lambda: False) -> str:
        """Runs a command as a part of the job, and returns its output. `until` can end it early."""
        with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as errors:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", *map(str, command)],
                env=os.environ | {"TMPDIR": str(self.folder), "SQLITE_TMPDIR": str(self.folder)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
            )
            self.watch(name, process)
            try:
                self.wait(lambda: self.has_ended(name) or until(), ending=name)
                has_failed = bool(process.returncode)
            finally:
                process.kill()
                process.wait()
                self.processes.pop(name, None)
            output.seek(0)
            errors.seek(0)
            if has_failed:
                lines = (output.read() + errors.read()).strip().splitlines()
                reason = lines[-1] if lines else f"exit status {process.returncode}"
                raise JobFailed(f"{name} gave up after {self.seconds:.0f} s: {reason}")
            return output.read().strip()
