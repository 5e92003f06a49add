"""The option `--pauses=SEED`, which finds tests that a slow machine can fail.

Beside each test, a thread stops one of the test's nodes now and then, and lets it continue. A Rust test has
its nodes in its own process, so all of them stop together. The seed replays the times, but not what the test
is doing then. Tests with the marker `alone` need a quiet machine, and get no pauses.
"""

import contextlib
import os
import random
import signal
import subprocess
import threading
from collections.abc import Collection, Iterator
from pathlib import Path

import pytest

from harness.processes import descendants
from harness.rules import log_of
from suspension import GONE, STOPPED, await_stop, is_suspended, thread_states

# Longer than the election timeout of a failover test, and well below that of all others.
PAUSE_MAX_S = 1.0
GAP_MAX_S = 3.0
# Names of a thread that each node of our library has, and of c-tests/member.c, which may have the C library.
NODE_THREADS = {"dqlite/raft", "member"}


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("dqlite")
    group.addoption("--pauses", type=int, metavar="SEED", help="pause the nodes of each test now and then")
    group.addoption("--busy", type=int, default=0, metavar="COUNT", help="run beside so many busy processes")


def pytest_report_header(config: pytest.Config) -> list[str]:
    return [] if config.option.pauses is None else [f"pauses: SEED={config.option.pauses}"]


def pytest_sessionstart(session: pytest.Session) -> None:
    """Starts the busy processes, which end with all other descendants."""
    if not hasattr(session.config, "workerinput"):
        for _ in range(session.config.option.busy):
            command = ["setpriv", "--pdeathsig", "KILL", "sh", "-c", "while :; do :; done"]
            subprocess.Popen(command, start_new_session=True)


def status(pid: int, field: str) -> str:
    return Path(f"/proc/{pid}/status").read_text().partition(f"\n{field}:")[2].split()[0]


def is_running_node(pid: int) -> bool:
    with contextlib.suppress(*GONE):
        names = {path.read_text().strip() for path in Path(f"/proc/{pid}/task").glob("*/comm")}
        return bool(names & NODE_THREADS) and status(pid, "State") in "RSD"
    return False


def is_stop_pending(pid: int) -> bool:
    return bool(int(status(pid, "ShdPnd"), 16) >> (signal.SIGSTOP - 1) & 1)


def has_stopped_or_continued(pid: int) -> bool:
    """Whether our SIGSTOP has taken effect, or a SIGCONT of the test has cancelled it."""
    is_pending = is_stop_pending(pid)
    states = thread_states(pid)
    return is_suspended(states) or not (is_pending or STOPPED in states.values())


def pause(pid: int, seconds: float, ended: threading.Event) -> None:
    with contextlib.suppress(*GONE):
        # `suspend_all` can leave a signal pending, which would look like a pause by the test.
        os.kill(pid, signal.SIGSTOP)
        try:
            await_stop(pid, lambda: ended.is_set() or has_stopped_or_continued(pid))
            ended.wait(seconds)
        finally:
            # If the test has paused the node too, that signal is still pending, and the node must stay
            # stopped. The state comes first: until the node stops, the pending signal may be ours.
            if not (status(pid, "State") == STOPPED and is_stop_pending(pid)):
                os.kill(pid, signal.SIGCONT)


def pause_nodes(numbers: random.Random, spared: Collection[int], ended: threading.Event, log: Path) -> None:
    while not ended.wait(numbers.uniform(0, GAP_MAX_S)):
        seconds = numbers.uniform(0, PAUSE_MAX_S)
        choice = numbers.random()
        if nodes := sorted(filter(is_running_node, descendants(spared))):
            pid = nodes[int(choice * len(nodes))]
            with open(log, "a") as file:
                print(f"process {pid} for {seconds:.2f} s", file=file)
            pause(pid, seconds, ended)


@pytest.fixture(autouse=True)
def pauses(request: pytest.FixtureRequest) -> Iterator[None]:
    """Runs the thread. It lists its pauses in a file beside the log of the test."""
    seed = request.config.option.pauses
    if seed is None or request.node.get_closest_marker("alone"):
        yield
        return
    numbers = random.Random(f"{seed} {log_of(request.node).name}")
    ended = threading.Event()
    log = log_of(request.node).with_suffix(".pauses.log")
    log.unlink(missing_ok=True)
    thread = threading.Thread(target=pause_nodes, args=(numbers, descendants(), ended, log), daemon=True)
    thread.start()
    yield
    ended.set()
    thread.join()
