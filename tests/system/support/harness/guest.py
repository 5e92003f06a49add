"""A virtual machine without a network card, and what the tests of tests/system/packages/vm do in it."""

import json
import shlex
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from functools import cache
from pathlib import Path

from harness import PATIENCE
from harness.processes import Runner, succeeds

QEMU = ["qemu-system-x86_64", "-nodefaults", "-display", "none", "-nic", "none", "-m", "3G", "-no-reboot"]
# The clock counts instructions, so the shipped timeouts hold however slow or busy the host is.
EMULATION = ["-accel", "tcg", "-icount", "shift=0"]
# With fixed addresses, the emulator translates a program once and not for each process.
KERNEL_OPTIONS = "root=/dev/vda rw console=ttyS0 quiet panic=-1 no_timer_check mitigations=off norandmaps"
# Time limits for one step, by each of the two clocks.
GUEST_LIMIT_S = 240
HOST_LIMIT_S = 1200 * PATIENCE
# The units of the three nodes. All but the first are copies that guest/install.sh makes.
NODES = ["dqlite", "dqlite2", "dqlite3"]
SERVERS = "127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003"
ADMIN = f"-s {SERVERS} -c /etc/dqlite/cluster.crt -k /etc/dqlite/cluster.key"
# The threads of guest/writer.py. Those of the pool never open their connection again.
POOL = ["pool1", "pool2"]
OPENER = "opener"


@cache
def accelerator(kernel: Path) -> list[str]:
    """Chooses KVM if a kernel boots with it. Inside another virtual machine, it may exist and hang."""
    kvm = ["-accel", "kvm", "-cpu", "host"]
    boots = succeeds("timeout", "5", *QEMU, *kvm, "-kernel", kernel, "-append", "panic=-1")
    return kvm if boots else EMULATION


class Guest:
    """Runs a copy of the image, with the files of `share` in /share."""

    def __init__(self, run: Runner, work: Path, image: Path, share: Path) -> None:
        self.run = run
        self.work = work
        self.image = image
        self.begun = time.monotonic()
        run("cp", "--sparse=always", image / "disk.img", work)
        run("mkfs.ext4", "-q", "-O", "^has_journal", "-d", share, work / "share.img", "2G")

    def boot(self) -> None:
        ours, theirs = socket.socketpair()
        kernel = self.image / "vmlinuz"
        self.process = self.run.start(
            *QEMU,
            *accelerator(kernel),
            *("-kernel", kernel, "-initrd", self.image / "initrd.img"),
            *("-append", KERNEL_OPTIONS),
            *("-drive", "file=disk.img,format=raw,if=virtio,cache=unsafe"),
            *("-drive", "file=share.img,format=raw,if=virtio,readonly=on"),
            *("-serial", "file:console.log", "-device", "virtio-rng", "-device", "virtio-serial"),
            *("-chardev", f"socket,id=agent,fd={theirs.fileno()}"),
            *("-device", "virtserialport,chardev=agent,name=agent"),
            cwd=self.work,
            pass_fds=[theirs.fileno()],
        )
        with ours, theirs:
            ours.settimeout(HOST_LIMIT_S)
            self.agent = ours.makefile("rw")
        self.tell(f"Linux {json.loads(self.agent.readline())} has booted with {accelerator(kernel)[1]}")

    def reboot(self) -> None:
        self("systemd-run --on-active=2 --timer-property=AccuracySec=1 systemctl reboot")
        self.process.wait(HOST_LIMIT_S)
        self.boot()

    def cut_power(self) -> None:
        """Loses all that the guest has not written to its disk."""
        self.process.kill()
        self.process.wait()

    def tell(self, text: str) -> None:
        print(f"{time.monotonic() - self.begun:5.0f} s  {text}", flush=True)

    def attempt(self, script: str) -> subprocess.CompletedProcess:
        """Runs a shell script as root."""
        print(json.dumps([script, GUEST_LIMIT_S]), file=self.agent, flush=True)
        done = subprocess.CompletedProcess(script, *json.loads(self.agent.readline()))
        with open(self.run.log, "a") as log:
            print(f"guest# {script}\n{done.stdout[-2000:]}{done.stderr}", file=log)
        return done

    def __call__(self, script: str) -> str:
        """Returns the output of a script, which must succeed."""
        done = self.attempt(script)
        assert done.returncode == 0, f"{script}: exit code {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def write(self, path: str, text: str) -> None:
        self(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} > {path}")

    def wait_for(self, what: str, condition: Callable):
        """Returns the first true value. It waits by the clock of the guest, which may run much slower."""
        for _ in range(GUEST_LIMIT_S):
            if value := condition():
                return value
            self("sleep 1")
        raise AssertionError(f"waited {GUEST_LIMIT_S} s for {what}")

    def wait_until(self, script: str) -> None:
        self.wait_for(script, lambda: self.attempt(script).returncode == 0)

    def main_process(self, unit: str) -> str:
        return self(f"systemctl show --value -p MainPID {unit}")

    def wait_for_cluster(self) -> None:
        self.wait_until(f"dqlite status {ADMIN}")


class Ledger:
    """Compares what guest/writer.py was told with what the cluster has. `shell` runs SQL in its database."""

    def __init__(self, guest: Guest, path: str, shell: str) -> None:
        self.guest = guest
        self.path = path
        self.shell = shell
        self.judged = 0

    def entries(self) -> list[list[str]]:
        """Returns the thread, the token and the outcome of each transaction."""
        lines = self.guest.attempt(f"cat {self.path}").stdout.split("\n")[:-1]
        return [line.split(" ", 2) for line in lines]

    def errors_after(self, event: str) -> Counter[str]:
        """Waits until each thread has begun and committed a transaction. Counts their errors since the last call."""
        before = len(self.entries())

        def progress() -> list[list[str]]:
            entries = self.entries()
            commits = Counter(thread for thread, _, outcome in entries[before:] if outcome == "ok")
            return entries if all(commits[thread] >= 2 for thread in [*POOL, OPENER]) else []

        new = self.guest.wait_for(f"commits after: {event}", progress)[self.judged :]
        self.judged += len(new)
        errors = [(thread, outcome) for thread, _, outcome in new if outcome != "ok"]
        self.guest.tell(f"{event}: {len(new) - len(errors)} commits, errors: {dict(Counter(errors))}")
        return Counter(thread for thread, _ in errors)

    def expect_pause(self, event: str) -> None:
        errors = self.errors_after(event)
        assert not errors, f"{event}: {errors}"

    def expect_one_error_at_most(self, event: str) -> None:
        """The open transaction of each thread may fail."""
        errors = self.errors_after(event)
        assert max(errors.values(), default=0) <= 1, f"{event}: {errors}"

    def verify(self, has_lost_mount: bool = False) -> None:
        """Only if supervisor and worker were lost together may a commit have failed and be stored."""
        entries = self.entries()
        stored = Counter(self.guest(f"{self.shell} 'SELECT token FROM halves'").split())
        assert set(stored.values()) == {2}, "a transaction is torn or doubled"
        for _, token, outcome in entries:
            if outcome == "ok":
                assert token in stored, f"{token} is lost"
            elif not has_lost_mount:
                assert token not in stored, f"{token} is stored after: {outcome}"
        assert self.guest(f"{self.shell} 'PRAGMA integrity_check'") == "ok"
        self.guest.tell(f"{len(stored)} transactions are stored; none is lost, torn or doubled")
