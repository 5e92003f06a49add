"""Processes of `dqlite mount`, and the mount namespaces that keep them away from the rest of the machine."""

import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from cluster import PATIENCE_S, wait_for
from logs import whole_lines
from suspension import suspend, suspend_all

AS_ROOT = [] if os.geteuid() == 0 else ["--user", "--map-root-user"]
UNSHARE = ["unshare", *AS_ROOT, "--mount", "--propagation", "private"]
# The words with which the log tells the two kinds of failed commits apart.
UNKNOWN_COMMIT = "dqlite: commit unknown: "
REFUSED_COMMIT = "dqlite: commit refused: "
WAITING_COMMIT = "dqlite: commit waits: "


def obstacle() -> str | None:
    """Returns why this user cannot mount here, if there is a reason."""
    if not os.access("/dev/fuse", os.R_OK | os.W_OK):
        return "/dev/fuse is missing, or this user may not open it"
    with tempfile.TemporaryDirectory() as place:
        probe = [*UNSHARE, "mount", "-t", "tmpfs", "tmpfs", place]
        if subprocess.run(probe, capture_output=True, check=False).returncode != 0:
            return "this user may not have a mount namespace"
    return None


def without_preloading() -> dict[str, str]:
    """The environment without the library with which the chaos disturbs nodes."""
    return {name: value for name, value in os.environ.items() if name != "LD_PRELOAD"}


class Namespace:
    """A mount namespace. It ends with its last process, and all its mounts with it.

    `enter` is a command that runs another one there, in the same working directory.
    """

    def __init__(self) -> None:
        command = [*UNSHARE, "sh", "-c", "echo; exec cat"]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout.readline(), "unshare has failed"
        user = "--user --preserve-credentials" if AS_ROOT else ""
        script = f'exec nsenter --target {self.holder.pid} --mount {user} env -C "$(pwd -P)" "$@"'
        self.enter = ["sh", "-c", script, "sh"]

    def close(self) -> None:
        self.holder.communicate()


class Mount:
    """A `dqlite mount`, whose supervisor is `process`. Its databases are in `db`, and its output is in `log`.

    `enter` leads into a namespace. It is empty only if the caller itself runs in one.
    """

    def __init__(
        self, program: Path, directory: Path, servers: str, *options: object, enter: Sequence[object] = ()
    ) -> None:
        self.directory = Path(directory).absolute()
        self.db = self.directory / "db"
        self.log = self.directory.with_suffix(".log")
        self.enter = [*map(str, enter)]
        self.command = [*map(str, [program, "mount", "-s", servers, *options, self.directory])]
        self.process: subprocess.Popen | None = None

    def start(self) -> "Mount":
        """Starts it, or starts it again, and waits until it serves its directory."""
        with open(self.log, "ab") as log:
            log_size = log.tell()
            self.process = subprocess.Popen(
                [*self.enter, "setpriv", "--pdeathsig", "KILL", *self.command],
                env=without_preloading(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        wait_for(f"the mount of {self.log}", lambda: self.is_ready(log_size))
        return self

    def is_ready(self, log_size: int) -> bool:
        assert self.is_running(), f"the mount has ended: {self.log.read_text()[-2000:]}"
        return "dqlite: ready: " in self.logged(log_size)

    def is_running(self) -> bool:
        return self.process.poll() is None

    def workers(self) -> list[int]:
        """The workers that write to this log, also one that lingers."""
        found = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with suppress(OSError):
                is_worker = b"\0--mount-worker\0" in Path(f"/proc/{pid}/cmdline").read_bytes()
                if is_worker and self.log.samefile(f"/proc/{pid}/fd/2"):
                    found.append(int(pid))
        return found

    def signal_workers(self, number: int) -> None:
        for pid in self.workers():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def kill(self) -> None:
        """Kills supervisor and worker before either notices, and leaves a dead mount behind."""
        suspend(self.process)
        self.signal_workers(signal.SIGKILL)
        self.kill_supervisor()
        wait_for("the end of the worker", lambda: self.signal_workers(signal.SIGKILL) or not self.workers())

    def kill_supervisor(self) -> None:
        self.process.kill()
        self.process.wait(PATIENCE_S)

    def kill_worker(self) -> None:
        """Returns when the next one serves."""
        log_size = self.log_size()
        self.signal_workers(signal.SIGKILL)
        self.await_line("a new worker serves", log_size)

    def reload(self) -> bool:
        """Returns whether the supervisor has accepted the new worker."""
        log_size = self.log_size()
        self.process.send_signal(signal.SIGHUP)
        self.await_line("reloaded", log_size)
        return "not reloaded" not in self.logged(log_size)

    def stop(self, number: int = signal.SIGTERM) -> None:
        self.process.send_signal(number)
        status = self.process.wait(PATIENCE_S)
        assert status == 0, f"the mount has ended with {status}, see {self.log}"

    def pause(self) -> None:
        suspend_all(self.workers())

    def resume(self) -> None:
        self.signal_workers(signal.SIGCONT)

    def await_line(self, text: str, since: int = 0) -> None:
        wait_for(f"{text!r} in {self.log}", lambda: text in self.logged(since))

    def log_size(self) -> int:
        return self.log.stat().st_size

    def logged(self, since: int = 0) -> str:
        """The whole lines of the log after an earlier `log_size`."""
        return whole_lines(self.log, since)

    def resident_mb(self) -> float:
        [worker] = self.workers()
        status = Path(f"/proc/{worker}/status").read_text()
        return int(re.search(r"RssAnon:\s*(\d+)", status)[1]) / 1024
