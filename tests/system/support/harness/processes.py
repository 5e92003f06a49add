"""Runs programs for a test, and ends everything that a test has left running."""

import contextlib
import ctypes
import os
import re
import shlex
import signal
import subprocess
import time
from collections.abc import Collection, Sequence
from pathlib import Path

import pytest

from harness import LOW_PRIORITY_FACTOR, PATIENCE, ROOT

PR_SET_CHILD_SUBREAPER = 36
# Exit code of a script that cannot run here. Its line with "skipped: " says why.
SKIPPED = 77
# Time between SIGTERM, on which scripts remove what they made, and SIGKILL.
GRACE_S = 5
TAIL_LINES = 40
REASON_LINES = 20
REASON = re.compile(
    r"\S.* \.\.\. FAILED$|thread '.*' .*panicked at |error(\[E[0-9]+\])?: |\S*Error: "
    r"|E   |\S+\.c:[0-9]+: |==[0-9]+== Process terminating| *(FAIL|TIMEOUT|SIG[A-Z]+) \["
)


def adopt_orphans() -> None:
    """Makes this process the parent of descendants that lose theirs, so that `descendants` finds all."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER)")


def descendants(spared: Collection[int] = ()) -> set[int]:
    """The processes below this one, without the spared ones and those below them."""
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            parent = int(Path(f"/proc/{name}/stat").read_bytes().rpartition(b")")[2].split()[1])
            children.setdefault(parent, []).append(int(name))
    found, waiting = set(), [os.getpid()]
    while waiting:
        below = [pid for pid in children.pop(waiting.pop(), []) if pid not in spared]
        found.update(below)
        waiting += below
    return found


def end_descendants(spared: Collection[int] = ()) -> None:
    """Ends them with SIGTERM, and those that ignore it with SIGKILL."""
    for number, limit_s in (signal.SIGTERM, GRACE_S), (signal.SIGKILL, 60):
        signalled: set[int] = set()
        end = time.monotonic() + limit_s
        while (left := descendants(spared)) and time.monotonic() < end:
            for pid in left:
                with contextlib.suppress(ProcessLookupError, ChildProcessError):
                    if pid not in signalled:
                        os.kill(pid, number)
                        os.kill(pid, signal.SIGCONT)
                    os.waitpid(pid, os.WNOHANG)
            signalled |= left
            time.sleep(0.02)
    assert not left, f"processes {left} survive SIGKILL"


def excerpt(text: str) -> str:
    """The lines of a log that tell why something failed, and its end."""
    lines = text.splitlines()
    tail = max(0, len(lines) - TAIL_LINES)
    found = {number for number, line in enumerate(lines[:tail]) if REASON.match(line)}
    # The message of a panic is in the line after its place.
    found |= {number + 1 for number in found if "panicked at" in lines[number] and number + 1 < tail}
    return "\n".join([lines[number] for number in sorted(found)[:REASON_LINES]] + lines[tail:])


class Runner:
    """Runs programs from the root of the repository. Their output goes to one log."""

    def __init__(self, log: Path, niceness: int = 0, is_shown: bool = False) -> None:
        self.log, self.niceness, self.is_shown = log, niceness, is_shown

    def start(
        self, *command: object, env: dict[str, object] | None = None, cwd: Path = ROOT, **options
    ) -> subprocess.Popen:
        """Starts a program in the background. `env` is added to the environment; `options` go to Popen."""
        words = [str(word) for word in command]
        settings = {name: str(value) for name, value in (env or {}).items()}
        # A pytest that the program starts must not take itself for a worker of this one.
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
        with open(self.log, "a") as log:
            print("$", shlex.join([*map("=".join, settings.items()), *words]), file=log, flush=True)
            # The program gets SIGTERM if pytest is killed.
            prefix = ["setpriv", "--pdeathsig", "TERM", "nice", "-n", str(self.niceness)]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(
                prefix + words,
                env=inherited | settings,
                cwd=cwd,
                start_new_session=True,
                **streams | options,
            )
        if self.niceness:
            # Many kernels share the processors between sessions first, whatever the niceness within each.
            with contextlib.suppress(OSError):
                Path(f"/proc/{process.pid}/autogroup").write_text(str(self.niceness))
        return process

    def __call__(self, *command: object, seconds: float | None = None, **options) -> str:
        """Runs a program and returns its output. Exit code 77 skips the test; any other but 0 fails it."""
        __tracebackhide__ = True
        factor = PATIENCE * (LOW_PRIORITY_FACTOR if self.niceness else 1)
        self.log.touch()
        with open(self.log, errors="replace") as log:
            log.seek(0, os.SEEK_END)
            process = self.start(*command, **options)
            begun, text = time.monotonic(), ""
            while True:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(1)
                text += (more := log.read())
                if self.is_shown:
                    print(more, end="", flush=True)
                if process.returncode is not None:
                    break
                if seconds is not None and time.monotonic() - begun > seconds * factor:
                    pytest.fail(f"{describe(command)}: no end after {seconds * factor} s", pytrace=False)
        output = text.partition("\n")[2]
        if process.returncode == SKIPPED:
            pytest.skip(" ".join(re.findall("skipped: (.*)", output)) or output.strip())
        if process.returncode != 0:
            pytest.fail(f"{describe(command)}: exit code {process.returncode}", pytrace=False)
        return output


def describe(command: Sequence[object]) -> str:
    return shlex.join(str(word).replace(f"{ROOT}/", "") for word in command)


def succeeds(*command: object) -> bool:
    """Whether a short probe of the machine ends with exit code 0."""
    try:
        return subprocess.run(list(map(str, command)), capture_output=True, check=False).returncode == 0
    except FileNotFoundError:
        return False
