"""The fixtures for tests of `dqlite mount`. Like fixtures.py, they import the module `cluster` late."""

import subprocess
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

import pytest

from harness import INSIDE_WORK, PATIENCE

COMMAND_S = 120
# A command that runs a mount where it sees no other process, as in a sidecar.
SIDECAR = ["unshare", "--pid", "--fork", "--kill-child"]


class MountHost:
    """A mount namespace for one test, as if it were a machine. `enter` runs a command there."""

    def __init__(self, program: Path, work: Path, enter: Sequence[str]) -> None:
        self.program = program
        self.work = work
        self.enter = enter
        self.mounts = []
        self.pools = []

    def mount(self, servers: str, *options: object, program: Path | None = None, user: Sequence = ()):
        """Returns a running `Mount` on a new directory."""
        directory = self.work / f"mount{len(self.mounts) + 1}"
        directory.mkdir()
        return self.mount_at(directory, program or self.program, servers, *options, user=user)

    def mount_at(self, directory: Path, program: Path, servers: str, *options: object, user: Sequence = ()):
        """`user` is a command that runs another one as some user."""
        from mounts import Mount

        mount = Mount(program, directory, servers, *options, enter=[*self.enter, *user])
        mount.log = self.work / f"mount{len(self.mounts) + 1}.log"
        self.mounts.append(mount)
        return mount.start()

    def pool(self, size: int, *prefix: object):
        from pools import Pool

        self.pools.append(Pool(size, [*self.enter, *prefix]))
        return self.pools[-1]

    def connect(self, path: object, busy_timeout_s: float = 0):
        """Returns a connection of CPython in a process of its own, which is the last of `pools`."""
        return self.pool(1).connections[0].open(path, busy_timeout_s)

    def attempt(self, *command: object) -> subprocess.CompletedProcess:
        """Runs a command in the directory of the test. Its `stdout` includes standard error."""
        return subprocess.run(
            [*self.enter, *map(str, command)],
            cwd=self.work,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S * PATIENCE,
            check=False,
        )

    def output(self, *command: object) -> str:
        """Runs a command that must succeed."""
        done = self.attempt(*command)
        assert done.returncode == 0, f"{command}: {done.stdout}"
        return done.stdout.strip()

    def python(self, source: str, *arguments: object) -> str:
        """Runs a program in Python that must succeed."""
        return self.output(sys.executable, "-c", textwrap.dedent(source), *arguments)

    def refusal(self, *command: object) -> str:
        """Runs a command that must fail, and not by a signal."""
        done = self.attempt(*command)
        assert done.returncode > 0, f"{command} has ended with {done.returncode}: {done.stdout}"
        return done.stdout.strip()

    def close(self) -> None:
        # A program cannot end while it waits for a mount that is paused.
        for mount in self.mounts:
            mount.kill()
        for pool in self.pools:
            pool.kill()
            pool.close()
        assert not [mount.log for mount in self.mounts if b" panicked at " in mount.log.read_bytes()]


@pytest.fixture
def fuse() -> None:
    """Skips the test if it cannot mount."""
    from mounts import obstacle

    if reason := obstacle():
        pytest.skip(reason)


@pytest.fixture
def mount_host(fuse: None, stage, work: Path) -> Iterator[MountHost]:
    from mounts import Namespace

    with closing(Namespace()) as namespace, closing(MountHost(stage.program, work, namespace.enter)) as host:
        yield host


@pytest.fixture
def local_mounts(stage, work: Path) -> Iterator[MountHost]:
    """A `MountHost` whose mounts the process of the test sees."""
    assert INSIDE_WORK, 'the test needs the marker inside("own_mounts")'
    with closing(MountHost(stage.program, work, [])) as host:
        yield host
