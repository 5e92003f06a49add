"""The machines on which the applications of a deployment run, each with a mount and with links."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from machine import must, program_of

from cluster import OURS, wait_for
from instances import send
from mounts import Mount
from suspension import suspend_all

APPLICATION = Path(__file__).with_name("application.py")
# Starts its arguments again whenever they end, as `Restart=always` does.
SUPERVISOR = ["sh", "-c", 'while :; do "$@"; sleep 0.5; done', "supervisor"]


class Host:
    def __init__(self, world, number, name):
        self.world, self.number, self.name = world, number, name
        self.enter = world.switch.command(number)
        self.folder = world.root / name
        (self.folder / "mount").mkdir(parents=True)
        # The program of the mount, which an upgrade replaces. Only the real disk can have a hard link to it.
        self.installed = world.root.parent / f"dqlite-{name}"
        self.library = OURS
        self.mount = None
        self.supervisors = []

    def install(self, library):
        self.library = library
        self.installed.unlink(missing_ok=True)
        try:
            os.link(program_of(library), self.installed)
        except OSError:
            shutil.copy(program_of(library), self.installed)

    def start_mount(self):
        self.install(self.library)
        options = self.world.certificate("shop")
        self.mount = Mount(
            self.installed, self.folder / "mount", self.world.servers(), *options, enter=self.enter
        )
        self.mount.log = self.world.root / f"{self.name}-mount.log"
        self.mount.start()

    def file(self, database, way):
        """Returns the path at which a SQLite program finds the database."""
        if way == "mount":
            return self.mount.db / database
        options = ["-s", self.world.servers(), *self.world.certificate("shop"), "--timeout=1h", "--yes"]
        must("link", *options, database, self.folder / database)
        return self.folder / database

    def start(self, database, name, *arguments, options=()):
        """Starts an application below `dqlite run` with these options."""
        journal = self.world.journals[database].path
        application = [sys.executable, "-S", APPLICATION, journal, name, *arguments]
        command = [*self.enter, *SUPERVISOR, program_of(self.library), "run", *options, "--", *application]
        with open(self.world.root / f"{self.name}.log", "ab") as log:
            self.supervisors.append(subprocess.Popen(list(map(str, command)), stdout=log, stderr=log))

    def processes(self, *words):
        """Returns those of its processes whose command has all the words."""
        listed = subprocess.run(
            ["ip", "netns", "pids", f"node{self.number}"], capture_output=True, check=True
        )
        return [pid for pid in map(int, listed.stdout.split()) if set(words) <= set(command_of(pid))]

    def runs(self):
        """Returns its processes of `dqlite run --lock`, without their guards."""
        parents = [supervisor.pid for supervisor in self.supervisors]
        children = [Path(f"/proc/{pid}/task/{pid}/children").read_text().split() for pid in parents]
        return [pid for pids in children for pid in map(int, pids) if "--lock" in command_of(pid)]

    def stop_applications(self):
        runs = self.runs()
        self.end_supervisors()
        send(runs or self.processes(str(APPLICATION)), signal.SIGTERM)
        wait_for(f"the applications of {self.name} to end", lambda: not self.processes(str(APPLICATION)))

    def end_supervisors(self):
        while self.supervisors:
            supervisor = self.supervisors.pop()
            supervisor.kill()
            supervisor.wait()

    def kill(self):
        """Ends all its processes before any of them notices."""
        suspend_all(self.processes())
        wait_for(
            f"the end of {self.name}", lambda: send(self.processes(), signal.SIGKILL) or not self.processes()
        )
        self.end_supervisors()


def command_of(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except OSError:
        return []
