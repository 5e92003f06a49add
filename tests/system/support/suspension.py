"""Stops processes with SIGSTOP, and waits until they have really stopped.

kill() only queues the signal. The kernel gives it to one thread, and stops the other threads when that thread
is next scheduled. On a busy machine, the other threads of a node can commit a transaction in between. So the
functions here return only when no thread can run the code of its program any more.

A thread in an uninterruptible wait (state D) may never reach the state T, for example if it waits for a FUSE
mount that is stopped too. Such a thread counts as stopped once a stop is pending for that very thread,
because the kernel then stops it before its system call returns.
"""

import contextlib
import ctypes
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable
from pathlib import Path

STOPPED = "T"
UNINTERRUPTIBLE = "D"
# The kernel's flag for a thread that has begun to exit. A zombie has it too.
PF_EXITING = 4
LIMIT_S = 30
# A process or a thread may end at any moment.
GONE = (FileNotFoundError, ProcessLookupError)


def stat_fields(directory: str) -> list[bytes]:
    """Returns the fields of the file `stat` after the name: state, parent, process group, and so on."""
    return Path(directory, "stat").read_bytes().rpartition(b")")[2].split()


def thread_states(pid: int) -> dict[int, str]:
    """Returns the state of each live thread by its id. A process that has ended has no such thread."""
    states = {}
    with contextlib.suppress(*GONE):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(*GONE):
                fields = stat_fields(f"/proc/{pid}/task/{thread}")
                if not int(fields[6]) & PF_EXITING:
                    states[int(thread)] = fields[0].decode()
    return states


def is_suspended(states: dict[int, str], signalled: Iterable[int] = ()) -> bool:
    """Whether a process that was sent SIGSTOP can do no more work.

    `signalled` are the threads that were sent a SIGSTOP of their own before `states` was read.
    """
    if not set(states.values()) <= {STOPPED, UNINTERRUPTIBLE}:
        return False
    # The first thread that stops makes the stop pending for all others.
    return STOPPED in states.values() or len(states) <= 1 or set(states) <= set(signalled)


def await_stop(pid: int, has_stopped: Callable[[], bool]) -> None:
    """Polls `has_stopped`. At the time limit, it fails with the states of the threads of the process."""
    limit_s = LIMIT_S * int(os.environ.get("CHECK_PATIENCE") or 1)
    end = time.monotonic() + limit_s
    while not has_stopped():
        if time.monotonic() > end:
            raise AssertionError(
                f"process {pid} has not stopped {limit_s} s after SIGSTOP; its threads: {thread_states(pid)}"
            )
        time.sleep(0.001)


def await_suspended(pid: int) -> None:
    """Waits until a process that was sent SIGSTOP can do no more work, or has ended."""
    signalled: set[int] = set()

    def has_stopped() -> bool:
        states = thread_states(pid)
        if is_suspended(states, signalled):
            return True
        if UNINTERRUPTIBLE in states.values() and STOPPED not in states.values():
            # The kernel may have given the signal to the blocked thread, and then the others would run on.
            # SIGCONT discards the additional signals.
            for thread in set(states) - signalled:
                ctypes.CDLL(None).tgkill(pid, thread, signal.SIGSTOP)
                signalled.add(thread)
        return False

    await_stop(pid, has_stopped)


def suspend_all(pids: Iterable[int]) -> None:
    """Stops processes. All get the signal before the first wait, so that none has time to miss another."""
    pids = list(pids)
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGSTOP)
    for pid in pids:
        await_suspended(pid)


def suspend(process: subprocess.Popen) -> None:
    """Stops a child process, unless it has ended."""
    if process.poll() is None:
        suspend_all([process.pid])


def suspend_group(group: int) -> None:
    """Stops a process group, including any child that one of its processes is just forking."""
    os.killpg(group, signal.SIGSTOP)
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(*GONE):
            if int(stat_fields(f"/proc/{pid}")[2]) == group:
                await_suspended(int(pid))
