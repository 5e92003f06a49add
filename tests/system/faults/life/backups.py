"""The encrypted backup of all databases of a deployment, with the certificate that the manual gives it."""

import json
import os
import signal
import subprocess

from machine import dqlite, must, program_of

from cluster import OURS, PATIENCE_S, wait_for
from logs import whole_lines

# Events that need a person. Gaps and waiting follow from the faults of the cluster.
ALARMS = {"damaged", "prune_failed", "disk_full", "failed"}
DEFAULT_KEEP_DAYS = 7


class Backup:
    def __init__(self, world, name):
        self.world = world
        self.is_continuous = world.profile.deployment.is_continuous
        self.place, self.log = world.root / name, world.root / f"{name}.log"
        self.temporary = world.root / f"{name}-tmp"
        self.temporary.mkdir()
        self.key = ["--encryption-key", world.root / "backup-key.txt"]
        self.process, self.log_start = None, 0
        # The retention that the backup must have. Only the first run is told, and later runs must remember it.
        self.keep_days = 180

    def launch(self, is_continuous, *options):
        command = [program_of(OURS), "backup", "-s", self.world.servers(), *self.world.certificate("backup")]
        command += [*self.key, "--json", "--all", *(["--continuous"] if is_continuous else []), self.place]
        command += options
        if not self.place.exists():
            command.append(f"--keep={self.keep_days}d")
        with open(self.log, "ab") as log:
            self.log_start = log.tell()
            environment = os.environ | {"TMPDIR": str(self.temporary)}
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    def events(self):
        lines = whole_lines(self.log, self.log_start).splitlines()
        return [json.loads(line) for line in lines if line.startswith("{")]

    def judge_events(self):
        alarms = [event for event in self.events() if event.get("event") in ALARMS]
        assert not alarms, f"the backup raises an alarm: {alarms}"

    def run_once(self, *options):
        self.launch(False, *options)
        status = self.process.wait(4 * PATIENCE_S)
        self.process = None
        self.judge_events()
        assert status == 0, f"a run of the backup fails: {status} {self.events()[-3:]}"

    def keep_up(self):
        """Does what cron or a service does between two steps."""
        if not self.is_continuous:
            self.run_once()
        elif self.process:
            self.judge_events()
            assert self.process.poll() is None, f"the backup has ended: {self.events()[-3:]}"
        else:
            self.follow()

    def follow(self, *options):
        self.launch(True, *options)
        wait_for("the backup to follow", lambda: self.judge_events() or self.events()[1:])

    def kill(self):
        self.process.kill()
        self.process.wait()
        self.process = None

    def complete(self):
        """Ends the backup, which must then have the present state."""
        self.keep_up()
        if self.process:
            self.stop()

    def stop(self):
        self.process.terminate()
        status = self.process.wait(4 * PATIENCE_S)
        self.process = None
        self.judge_events()
        assert status == -signal.SIGTERM, f"the backup has failed: {status} {self.events()[-3:]}"

    def listed(self):
        """Returns what `dqlite backup list` says about each database."""
        return {each["database"]: each for each in must("backup", "list", self.place, *self.key)["databases"]}

    def verify(self):
        """Checks that `verify` finds nothing but gaps, which the backup has reported when it left them."""
        status, report = dqlite("backup", "verify", self.place, *self.key)
        has_gaps = '"event":"gap"' in self.log.read_text()
        problems = [problem for each in report.get("databases", []) for problem in each["problems"]]
        assert status == 0 or has_gaps and not problems, f"the backup is not sound: {report}"
        retentions = {each["retention"]["keep_ms"] for each in report["databases"]}
        assert retentions == {self.keep_days * 86_400_000}, f"the backup has another retention: {retentions}"
