"""The cluster of one life, with the actions of which its steps consist."""

import contextlib
import os
import shutil
import signal
import sqlite3
import subprocess
import time

import recovery
import truth
from commits import DATABASES, History, content_of, read, read_marker
from machine import SLOW_SYNCS, Machine, dqlite, program_of

from cluster import BUSY, NOT_LEADER, OURS, PATIENCE_S, VOTER, C, Client, Refused, wait_for, word
from logs import whole_lines
from network import CLIENTS, LOST, Switch, both_ways
from suspension import suspend_all

DISK_MB = 400
# Followers have the small disk, and the first node the larger one.
SMALL_DISK_MB, LARGER_DISK_MB = 80, 150
SCRUB_PERIOD_MS = 600
SAYS_LOSS = "acknowledged writes may be lost"
SAYS_SOLE_LOSS = "the only voter has lost committed entries"
SAYS_ONE_ZONE = "holds the quorum"
ERROR, NO_DATABASE, FULL, LEADERSHIP_LOST = 1, 12, 13, 10506


class World:
    # Number of machines beside the nodes.
    others = 0

    def __init__(self, root, profile):
        self.root, self.profile, self.history = root, profile, History()
        self.switch = Switch(profile.size + self.others)
        self.tls = None
        self.machines = []
        self.last_write_at = 0.0
        self.backup, self.backups = None, 0
        self.has_dropped = False
        self.last_id = profile.size
        self.has_damage = False
        # Whether the present step has filled a disk, or the disks are small.
        self.may_be_full = profile.has_small_disks
        # Whether a node cannot know that nothing was lost. All writes must be there nevertheless.
        self.may_warn_of_loss = False
        # The running nodes whose disks the present step has filled, and those that it keeps loading.
        self.full, self.loading = set(), set()

    def create_machines(self):
        for number in range(1, self.profile.size + 1):
            small_mb = LARGER_DISK_MB if number == 1 else SMALL_DISK_MB
            disk_mb = small_mb if self.profile.has_small_disks else DISK_MB
            self.machines.append(Machine(self.root, number, self.switch, self.profile, disk_mb))
        if self.profile.scrubs:
            period = SCRUB_PERIOD_MS
            scrub = {"MEMBER_SCRUB_MS": str(period), "DQLITE_SCRUB_PERIOD": f"{period}ms"}
            self.machines[0].environment |= scrub

    def form(self):
        self.create_machines()
        first, *others = self.machines
        foreign = first.mount / "foreign"
        with open(foreign, "wb") as file:
            if room_mb := self.profile.first_room_mb:
                os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(first.mount).free - (room_mb << 20))
        first.found()
        first.id = self.on_leader(lambda client: client.leader()[0])
        # C commits with that little room.
        self.write("one", [(1, 10)] * 5)
        foreign.unlink()
        for machine in others:
            self.add(machine)
        self.start_backup()

    def slow_down(self):
        """Makes the syncs as slow as the profile says."""
        if sync_ms := self.profile.sync_ms:
            (self.root / SLOW_SYNCS).write_bytes(bytes(sync_ms))
            begin = time.monotonic()
            recovery.expect_write(self)
            assert time.monotonic() - begin > sync_ms / 1000, "the test cannot slow down syncs"

    def judge(self):
        """Applies Recovery and Truth, during a fault that leaves a majority of the voters healthy."""
        recovery.expect_write(self)
        recovery.expect_replacement(self)
        truth.expect_true_status(self)

    def settle(self):
        """Checks, after a step, that all is well again and that `dqlite status` says so."""
        recovery.expect_write(self)
        self.verify()
        for database in self.databases():
            verdict = self.on_leader(lambda client: client.query("PRAGMA integrity_check"), database)
            assert verdict == [("ok",)], f"a database is corrupt: {database} {verdict}"
        self.await_sound_status()
        self.may_be_full = self.profile.has_small_disks

    def await_sound_status(self):
        problems = []

        def is_sound():
            report = self.status()
            if "error" in report:
                problems[:] = [report["error"]]
                return False
            problems[:] = self.problems_of(report)
            if self.profile.size > 1:
                problems.extend(
                    f"{each['address']} differs" for each in report["servers"] if not each["same_data"]
                )
            return not problems

        wait_for(lambda: f"Truth, a sound status with equal digests: {problems}", is_sound, pause_s=0.2)

    def problems_of(self, report):
        """Returns the problems in a status, without the losses that an earlier step has caused."""
        may_warn = self.history.has_losses or self.may_warn_of_loss
        return [text for text in report["problems"] if not (may_warn and SAYS_LOSS in text)]

    def end(self, source):
        self.end_backup()
        self.verify()
        if not self.profile.zones:
            return
        self.converge()
        self.write("one", [(1, 10)])
        victims = self.dispensable_zone(source)
        # The nodes stop at the same moment, so that none can replace another.
        suspend_all(victim.process.pid for victim in victims)
        for victim in victims:
            victim.kill()
        self.judge()
        self.verify()
        self.write("one", [(1, 10)])
        self.verify()

    def voters(self):
        return self.machines

    def converge(self):
        """Checks the placement once the faults have ended. Here all nodes vote, in three zones."""
        self.expect_warning(False)

    def expect_warning(self, is_expected):
        """Checks whether `dqlite status` says that one zone holds the quorum."""
        warnings = self.status()["warnings"]
        is_given = any(SAYS_ONE_ZONE in text for text in warnings)
        assert is_given == is_expected, f"status is wrong about the zones: {warnings}"

    def minority(self, source):
        """Returns the only node, or up to a minority of the nodes."""
        return source.sample(self.machines, source.randint(1, max(1, len(self.machines) // 2)))

    def dispensable_zone(self, source):
        """Returns the nodes of a zone that has a minority of the voters, and often the leader."""
        voters = [voter.zone for voter in self.voters()]
        zones = [zone for zone in voters if 2 * voters.count(zone) < len(voters)]
        leading = self.leader().zone
        zone = leading if leading in zones and source.random() < 0.5 else source.choice(zones)
        return [machine for machine in self.machines if machine.zone == zone]

    def databases(self):
        return DATABASES

    def status(self):
        code, report = dqlite("status", "-s", self.servers(), *self.machines[0].tls_options)
        is_sound = report.get("problems") == []
        assert (code == 0) == is_sound, f"Truth, the exit status contradicts the report: {code} {report}"
        return report

    def expect_alert(self, name):
        """Checks that an alert fires, if this world has a Prometheus."""

    @contextlib.contextmanager
    def cut_off(self, number):
        """Loses all packets from and to a machine."""
        ways = both_ways([number], [*range(1, self.profile.size + self.others + 1), CLIENTS])
        self.switch.treat(ways, LOST)
        yield
        self.switch.heal(ways)

    def running(self):
        return [machine for machine in self.machines if machine.running()]

    def servers(self):
        return ",".join(machine.address for machine in self.machines)

    def reachable(self):
        return [each for each in self.running() if (CLIENTS, each.number) not in self.switch.treatments]

    def healthy(self):
        return [each for each in self.reachable() if each not in self.full | self.loading]

    def find_leader(self):
        for machine in self.reachable():
            with contextlib.suppress(OSError, Refused), Client(machine.address, 2, self.tls) as client:
                if client.leader()[1] == machine.address:
                    return machine
        return None

    def leader(self):
        return wait_for("a leader", self.find_leader)

    def allow_retry(self, error, *more):
        """Fails unless errors.md lets a client expect this error now. C has codes of its own."""
        codes = {NOT_LEADER, LEADERSHIP_LOST, NO_DATABASE, BUSY, *more, *([FULL] if self.may_be_full else [])}
        has_c = any(machine.library == C for machine in self.machines)
        is_allowed = isinstance(error, OSError) or error.code in codes or has_c
        assert is_allowed, f"a refusal without a cause: {error}"

    def on_leader(self, request, database=None):
        """Retries a request until a leader has answered it."""
        errors = ["no leader"]

        def attempt():
            if leader := self.find_leader():
                try:
                    with Client(leader.address, PATIENCE_S, self.tls) as client:
                        if database:
                            client.open(database)
                        return [request(client)]
                except (OSError, Refused) as error:
                    # A transfer or a promotion fails while its server is behind.
                    self.allow_retry(error, *([] if database else [ERROR]))
                    errors[0] = error
            return None

        return wait_for(lambda: f"the cluster to serve: {errors[0]}", attempt)[0]

    def lead(self, machine):
        """Makes a node the leader, for which it must have caught up and have its vote."""

        def transfer(client):
            if client.leader()[1] != machine.address:
                client.transfer(machine.id)
                raise ConnectionError("the leadership was transferred")

        self.on_leader(transfer)

    def attempt(self, database, sql, timeout_s=PATIENCE_S, meanwhile=None):
        """Sends the newest commits of the history once. Returns the error, if there is one."""
        leader = self.leader()
        try:
            with Client(leader.address, timeout_s, self.tls) as client:
                client.open(database)
                client.send(8, word(0) + sql.encode() + bytes(8 - len(sql) % 8))
                if meanwhile:
                    meanwhile()
                client.expect(6)
        except (OSError, Refused) as error:
            return error
        finally:
            self.last_write_at = time.monotonic()
        self.history.acknowledge()
        return None

    def probe(self, sql, database="one", timeout_s=PATIENCE_S):
        """Sends a write that the history does not depend on, once. Returns the error, if there is one."""
        try:
            if not (leader := self.find_leader()):
                raise ConnectionError("no leader")
            with Client(leader.address, timeout_s, self.tls) as client:
                client.open(database)
                client.exec(sql)
        except (OSError, Refused) as error:
            self.allow_retry(error)
            return error
        finally:
            self.last_write_at = time.monotonic()
        return None

    def write(self, database, rows):
        """Commits rows. An election may interrupt that, and a disk may be full for a moment."""
        errors = []

        def once():
            errors[:] = [self.attempt(database, self.history.statements(database, rows))]
            if errors[0]:
                self.allow_retry(errors[0])
                self.verify()
            return not errors[0]

        wait_for(lambda: f"a write: {errors[0]}", once)

    def verify(self):
        """Checks that the leader has every acknowledged commit."""
        if not self.history.is_certain():
            # A commit that is still under way ends before this one.
            database = self.history.commits[-1][0]
            self.on_leader(lambda client: client.exec(self.history.marker()), database)
        self.history.verify({database: self.on_leader(read, database) for database in DATABASES})

    def markers(self):
        return {database: self.on_leader(read_marker, database) for database in DATABASES}

    def is_complete_on(self, machine, markers):
        """Whether a node that is alone serves every acknowledged commit at once, also these markers."""
        seen = {}
        with contextlib.suppress(OSError, Refused):
            for database in DATABASES:
                with Client(machine.address, 3) as client:
                    client.open(database)
                    if read_marker(client) == markers[database]:
                        seen[database] = read(client)
        return self.history.prefix(seen) == len(self.history.commits)

    def verify_on(self, machines):
        for machine in machines:
            self.lead(machine)
            self.verify()

    def ids(self):
        """Returns the ids of the servers by their addresses."""
        reader = self.on_leader(lambda client: client.call(16, word(1), 3))
        rows = [(reader.word(), reader.text(), reader.word()) for _ in range(reader.word())]
        return {address: id for id, address, _ in rows}

    def assign(self, machine, role):
        self.on_leader(lambda client: client.servers()[machine.id] == role or client.assign(machine.id, role))

    def add(self, machine):
        """Starts a node with an empty directory, and gives it a role."""
        shutil.rmtree(machine.directory)
        machine.directory.mkdir()
        machine.sync()
        machine.join = [other.address for other in self.running()]
        machine.may_lack_fallback = True
        machine.has_run = False
        self.last_id += 1
        machine.id = self.last_id
        machine.start()
        if not self.profile.is_served:
            self.on_leader(
                lambda client: machine.id in client.servers() or client.add(machine.id, machine.address)
            )
        machine.id = self.ids()[machine.address]
        machine.join = []
        self.enlist(machine)
        self.await_votes()

    def enlist(self, machine):
        self.assign(machine, VOTER)

    def await_votes(self):
        def votes(machine):
            return not (machine.directory / "past-unknown").exists()

        wait_for("all nodes to vote", lambda: all(map(votes, self.running())))

    def start_backup(self):
        if self.profile.has_backup:
            self.backups += 1
            command = [program_of(OURS), "backup", "-s", self.servers(), "one"]
            log = self.root / f"backup{self.backups}.log"
            with open(log, "wb") as file:
                place = self.root / f"backup{self.backups}"
                self.backup = subprocess.Popen(
                    [*command, "--json", "--continuous", place], stdout=file, stderr=file
                )
            wait_for("the first base backup", lambda: '"copied"' in whole_lines(log))

    def end_backup(self):
        """Stops the backup, which must then have the present state."""
        if not self.backup:
            return
        self.write("one", [(1, 10)])
        self.backup.terminate()
        status = self.backup.wait(PATIENCE_S)
        self.backup = None
        assert status == -signal.SIGTERM, f"the backup has failed: {status}"
        file = self.root / f"restored{self.backups}.db"
        place = self.root / f"backup{self.backups}"
        status, report = dqlite("restore", "--from-backup", place, "--at", "now", "--to-file", file)
        assert status == 0, f"the backup cannot be restored: {report}"
        with contextlib.closing(sqlite3.connect(file)) as restored:
            content = content_of(restored.execute)
        assert content == self.on_leader(read, "one"), "the backup lacks commits"

    @contextlib.contextmanager
    def without_backup(self):
        """Ends the backup for a step that may begin another history, and starts a new one afterwards."""
        self.end_backup()
        yield
        self.write("one", [(1, 10)])
        self.start_backup()
