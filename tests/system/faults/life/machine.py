"""One machine of a life: its disk, the process of its node, and the files of its data directory."""

import contextlib
import json
import os
import re
import select
import subprocess
import time
from pathlib import Path

from disk_faults import LoopDisk

from cluster import LIBRARIES, OURS, PATIENCE, PATIENCE_S, C, wait_for, with_library
from logs import whole_lines
from network import host
from pidfd import pidfd_open

# The name of the last release among the libraries, beside ours and C.
RELEASED = "released"
LATENCY_MS = 20 * PATIENCE
CLOSED = r"\d{16}-\d{16}"
SNAPSHOT = r"snapshot-\d+-\d+-\d+"
PAGE_CACHE = "page-cache"
PAGE_INDEX = "page-index"
# A node writes the position of its last commit within this time.
POSITION_DELAY_S = 1.2
# The file whose size tells slow_syncs.c the delay.
SLOW_SYNCS = "slow-syncs"


def program_of(library):
    return Path(LIBRARIES[library]).parent / "bin/dqlite"


def dqlite(*arguments, cwd=None):
    """Runs a command of the installation under test. Returns its exit status and its last object of JSON."""
    command = [program_of(OURS), *map(str, arguments), "--json"]
    streams = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True}
    done = subprocess.run(command, cwd=cwd, timeout=4 * PATIENCE_S, check=False, **streams)
    lines = done.stdout.splitlines()
    return done.returncode, json.loads(lines[-1]) if lines else {"error": done.stderr}


def must(*arguments, cwd=None):
    status, report = dqlite(*arguments, cwd=cwd)
    assert status == 0, f"dqlite {arguments[0]} fails: {report}"
    return report


def numbers(name):
    return [int(number) for number in re.findall(r"\d+", name)]


class Machine:
    def __init__(self, root, number, switch, profile, disk_mb):
        self.number, self.address, self.profile = number, switch.address(number), profile
        self.enter = switch.command(number)
        self.metrics = f"{host(number)}:9101"
        # The addresses of all nodes and the certificate, in a deployment.
        self.cluster, self.tls_options = None, []
        self.id = number
        self.zone = profile.zones[number - 1] if profile.zones else 0
        self.weight = profile.weights[number - 1] if profile.weights else 0
        self.mount = root / f"disk{number}"
        self.directory = self.mount / "data"
        self.log = root / f"node{number}.log"
        self.process, self.library, self.log_start = None, OURS, 0
        self.environment = {"MEMBER_MACHINE_OFF": "none"} if profile.dials_in_turn else {}
        if profile.sync_ms:
            self.environment["SLOW_SYNCS"] = str(root / SLOW_SYNCS)
        self.join = []
        self.has_run = False
        self.has_disk_mode = profile.has_disk_mode
        # Whether the log may not reach the older snapshot, because this library did not write both.
        self.may_lack_fallback = False
        # Whether the directory says where the log ended.
        self.knows_end = True
        self.mount.mkdir()
        self.loop = LoopDisk(str(self.mount), disk_mb) if profile.has_power_cuts else None
        if not self.loop:
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={disk_mb}m", "none", self.mount], check=True)
        self.directory.mkdir()

    def command(self, library):
        profile = self.profile
        if not profile.is_served or library == C:
            latency_ms = 0 if profile.has_default_timing else LATENCY_MS
            settings = [latency_ms, *(profile.snapshots or (0, 0)), "lz4" if profile.compresses else "raw"]
            return with_library(
                library, os.environ["MEMBER"], self.id, self.address, self.directory, *settings
            )
        command = [program_of(library), "serve", "--dir", self.directory, "--address", self.address]
        if self.cluster:
            command += ["--cluster", self.cluster, *self.tls_options, "--metrics", self.metrics]
        else:
            command += ["--voters", profile.voters] if profile.voters else ["--no-role-management"]
            command += [] if profile.has_default_timing else ["--network-latency", LATENCY_MS]
        command += ["--failure-domain", self.zone, "--weight", self.weight]
        if profile.snapshots:
            command += [
                "--snapshot-threshold",
                profile.snapshots[0],
                "--snapshot-trailing",
                profile.snapshots[1],
            ]
        command += ["--join", ",".join(self.join)] if self.join else []
        return command + ([] if profile.compresses else ["--no-snapshot-compression"])

    def launch(self, library=OURS, **environment):
        environment |= self.environment
        if self.profile.sync_ms:
            environment["LD_PRELOAD"] = (
                f"{os.environ['SLOW_SYNCS_LIBRARY']} {environment.get('LD_PRELOAD', '')}"
            )
        if self.has_disk_mode and library != C:
            environment |= {"MEMBER_DISK_MODE": "1", "DQLITE_DISK_MODE": "1"}
        self.library = library
        self.may_lack_fallback |= library != OURS
        with open(self.log, "ab") as log:
            log.write(f"--- start with {library}\n".encode())
            log.flush()
            self.log_start = log.tell()
            self.process = subprocess.Popen(
                [*self.enter, *map(str, self.command(library))],
                env=os.environ | environment,
                stdout=log,
                stderr=log,
            )

    def is_ready(self):
        return bool(re.search("^ready$| is ready at ", self.said(), re.MULTILINE))

    def has_started(self, seconds=PATIENCE_S):
        """Waits until the node runs or has ended."""

        def is_decided():
            return self.process.poll() is not None or self.is_ready()

        wait_for(f"the start of node {self.number}", is_decided, seconds)
        if self.process.poll() is not None:
            self.process = None
        return self.running()

    def start(self, library=OURS, **environment):
        self.launch(library, **environment)
        what = "Recovery, a node that ran does not start again" if self.has_run else "a node does not start"
        assert self.has_started(), f"{what} with {library}: {self.said()}"
        self.has_run = True

    def found(self):
        """Starts a node with an empty directory, and makes it the only node of a new cluster."""
        self.launch()
        if self.profile.is_served:
            must("init", "-s", self.address, "--timeout", PATIENCE_S)
        assert self.has_started(), f"the node of a new cluster does not start: {self.said()}"
        self.has_run = True

    def said(self):
        """Returns the whole lines that the node has printed since its start."""
        return whole_lines(self.log, self.log_start)

    def running(self):
        return self.process is not None

    def wait(self):
        """Returns the exit status of the node, without the delays of `Popen.wait` with a timeout."""
        process, self.process = self.process, None
        with contextlib.suppress(ProcessLookupError):
            ended = pidfd_open(process.pid)
            select.select([ended], [], [], PATIENCE_S)
            os.close(ended)
        return process.wait(1)

    def kill(self):
        if self.process:
            self.process.kill()
            self.wait()

    def end(self, how, last_write_at=0.0):
        assert self.process.poll() is None, f"a node has ended by itself: {self.said()}"
        if how == "stop" and self.library != C:
            self.process.terminate()
            assert self.wait() == 0, f"a stop fails: {self.said()}"
            self.knows_end = True
        else:
            self.crash(how, last_write_at)

    def crash(self, how, last_write_at=0.0):
        """Kills the node or cuts its power, even if its process has ended already."""
        if how == "cut the power" and self.loop:
            self.loop.break_down()
            self.kill()
            self.loop.repair()
            self.knows_end = False
        else:
            self.kill()
            delay_s = POSITION_DELAY_S + 4 * self.profile.sync_ms / 1000
            self.knows_end = self.library == OURS and time.monotonic() > last_write_at + delay_s

    def sync(self):
        """Keeps a later power cut from undoing what the test has done to the files."""
        if self.loop:
            subprocess.run(["sync", "--file-system", self.mount], check=True)

    def check(self):
        return dqlite("check", self.directory)[1]

    def status(self):
        """Returns the row of this node in its table `dqlite_status`, or `None` if it does not answer."""
        servers = dqlite("status", "-s", self.address, *self.tls_options, "--table", "status")[1]
        if "error" in servers:
            return None
        rows = [row for server in servers for row in server.get("rows") or []]
        return next((row for row in rows if row["address"] == self.address), None)

    def says_full(self):
        """Whether the node refuses writes for lack of space."""
        return bool((self.status() or {}).get("disk_full"))

    def files(self, pattern):
        return sorted(
            (name for name in os.listdir(self.directory) if re.fullmatch(pattern, name)), key=numbers
        )

    def snapshot_index(self):
        return max((numbers(name)[1] for name in self.files(SNAPSHOT)), default=0)

    def inventory(self):
        """Returns the sizes of the files with commits, by their inodes. It includes what was set aside."""
        paths = [path for path in self.directory.rglob("*") if re.search(f"{CLOSED}|{SNAPSHOT}$", path.name)]
        return {path.stat().st_ino: path.stat().st_size for path in paths if "tmp-" not in path.name}
