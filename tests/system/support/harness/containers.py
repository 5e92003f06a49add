"""Machines with real systemd in containers of systemd-nspawn, on a network that leads nowhere else.

hub 192.0.2.254 ---+--- machine 192.0.2.1
                   +--- machine 192.0.2.2
"""

import contextlib
import shlex
import shutil
import subprocess
from pathlib import Path

from cluster import wait_for
from harness import PATIENCE
from harness.processes import Runner

HUB = "192.0.2.254"
COMMAND_S = 900 * PATIENCE
PATH = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"
# Gives the machine a disk over the image, and a control group of its own. $0 is its folder.
BOOT = """
mount -t tmpfs tmpfs /run
mount -t overlay overlay -o "lowerdir=$1,upperdir=$0/disk,workdir=$0/overlay" "$0/root"
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mkdir -p "/sys/fs/cgroup$2"
echo $$ > "/sys/fs/cgroup$2/cgroup.procs"
shift 2
exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive --link-journal=no \\
    --resolv-conf=off --timezone=off --directory="$0/root" "$@"
"""
REMOVE_GROUP = 'mount -t cgroup2 cgroup2 /sys/fs/cgroup && find "/sys/fs/cgroup$0" -depth -type d -delete'


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


class Network:
    """A network namespace, which lasts as long as a process that sleeps in it."""

    def __init__(self, run: Runner) -> None:
        self.run = run
        self.keeper = run.start("unshare", "--net", "sleep", "infinity")
        self.path = Path(f"/proc/{self.keeper.pid}/ns/net")
        wait_for("a network", lambda: self.path.readlink() != Path("/proc/self/ns/net").readlink())
        self.enter = ["nsenter", f"--net={self.path}"]
        self.ip("link set lo up")

    def ip(self, *commands: str) -> None:
        for command in commands:
            self.run(*self.enter, "ip", *command.split())


class Hub(Network):
    def __init__(self, run: Runner) -> None:
        super().__init__(run)
        self.ip("link add hub type bridge", f"address add {HUB}/24 dev hub", "link set hub up")


class Container:
    """One machine. The folder `share` is its /share."""

    def __init__(self, hub: Hub, work: Path, image: Path, share: Path, name: str, address: str) -> None:
        self.hub = hub
        self.run = hub.run
        self.image = image
        self.share = share
        self.name = name
        self.address = address
        self.folder = work / name
        own_group = Path("/proc/self/cgroup").read_text().partition("0::")[2].strip().rstrip("/")
        self.group = f"{own_group}/{work.name}-{name}"
        self.process: subprocess.Popen | None = None
        self.network = Network(self.run)
        hub.ip(f"link add {name} type veth peer eth0 netns {self.network.keeper.pid}")
        hub.ip(f"link set {name} master hub up")
        self.network.ip(f"address add {address}/24 dev eth0", "link set eth0 up")

    def boot(self) -> None:
        for part in "disk", "overlay", "root":
            (self.folder / part).mkdir(parents=True, exist_ok=True)
        options = [f"--machine={self.name}", f"--network-namespace-path={self.network.path}"]
        if Path("/dev/fuse").exists():
            options.append("--bind=/dev/fuse")
        command = ["unshare", "--mount", "sh", "-ec", BOOT, self.folder, self.image, self.group]
        self.process = self.run.start(*command, *options, f"--bind-ro={self.share}:/share")

        def find_init() -> int | None:
            assert self.process.poll() is None, f"{self.name} has not booted: see {self.run.log}"
            for pid in children(self.process.pid):
                with contextlib.suppress(OSError):
                    if Path(f"/proc/{pid}/comm").read_text() == "systemd\n":
                        return pid
            return None

        self.init = wait_for(f"systemd on {self.name}", find_init)
        wait_for(f"SSH on {self.name}", lambda: self.attempt("systemctl is-active ssh").returncode == 0)

    def cut_power(self) -> None:
        """Kills all processes at once. Nobody is told, because the cable is pulled first."""
        if self.process:
            self.plug("down")
            subprocess.run(["kill", "-KILL", str(self.init)], check=False)
            self.process.wait()
            self.process = None
            subprocess.run(["unshare", "--mount", "sh", "-c", REMOVE_GROUP, self.group], check=False)
            self.plug("up")

    def erase(self) -> None:
        self.cut_power()
        shutil.rmtree(self.folder)

    def plug(self, state: str) -> None:
        """Sets the hub's end of the cable "up" or "down"."""
        self.hub.ip(f"link set {self.name} {state}")

    def command(self, script: str, user: str = "root") -> list[str]:
        """Returns the command that runs a shell script on the machine."""
        enter = [
            "nsenter",
            f"--target={self.init}",
            "--mount",
            "--uts",
            "--ipc",
            "--net",
            "--pid",
            "--root",
            "--wd",
        ]
        shell = ["runuser", "-u", user, "--", "sh", "-ec", f"cd; {script}"]
        return [*enter, "env", "-i", PATH, "LC_ALL=C.UTF-8", *shell]

    def attempt(self, script: str, user: str = "root") -> subprocess.CompletedProcess:
        """Runs a shell script. Its `stdout` includes standard error."""
        done = subprocess.run(
            self.command(script, user),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S,
            check=False,
        )
        with open(self.run.log, "a") as log:
            print(f"{self.name}$ {script[:500]}\n{done.stdout}", file=log)
        return done

    def __call__(self, script: str, user: str = "root") -> str:
        """Returns the output of a script, which must succeed."""
        done = self.attempt(script, user)
        assert done.returncode == 0, f"{self.name}: {script}: exit code {done.returncode}\n{done.stdout}"
        return done.stdout.strip()

    def write(self, path: str, text: str, user: str = "root") -> None:
        self(f"mkdir -p {Path(path).parent}; printf %s {shlex.quote(text)} > {path}", user)

    def file(self, path: str) -> Path:
        """Returns where the host can read a file that the machine has written, also after a power cut."""
        return self.folder / "disk" / path.lstrip("/")

    def main_process(self, unit: str) -> str:
        return self(f"systemctl show --value -p MainPID {unit}")
