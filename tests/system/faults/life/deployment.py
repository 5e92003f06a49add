"""A deployment as the manual sets it up, whose applications work during all steps.

Three nodes have TLS. The applications and the backup have limited certificates. There are three databases
beside those of the history:

* "shop" has one active instance, on one of two machines, which keeps a counter in its memory.
* "shop-jobs" has two processes of a third machine as its only clients.
* "shop-orders" has a SQL client, batches, a link and a mount on that machine, which contend.

The life ends with the loss of all machines, and the steps of docs/guide/restore.md.
"""

import shutil
import subprocess

import monitoring
from application import LEADERSHIP_LOST
from backups import Backup
from hosts import Host
from journals import STORED, Journal
from machine import must
from world import FULL, NO_DATABASE, World

from cluster import BUSY, NOT_LEADER, PATIENCE_S, tls_context, wait_for

SHOP, JOBS, ORDERS = "shop", "shop-jobs", "shop-orders"
LOCK_TIMEOUT_S = 10
IOERR, ABORT = 10, 4
# The codes that clients of a contended database may get at any change of the leader. A SQLite program gets an
# I/O error if another client writes first, and a SQL client waits for the write lock only for a while.
CONTENDED = {
    "client": {BUSY, LEADERSHIP_LOST},
    "batch": {BUSY, LEADERSHIP_LOST, NOT_LEADER, NO_DATABASE},
    "link": {IOERR, ABORT},
    "mount": {IOERR},
}
NAMES = {SHOP: [], JOBS: ["first", "second"], ORDERS: list(CONTENDED)}


class DeployedWorld(World):
    # Number of machines beside the nodes.
    others = 3

    def __init__(self, root, profile):
        super().__init__(root, profile)
        self.journals = {database: Journal(root / f"{database}.log") for database in NAMES}
        self.contenders = [Host(self, 4, "web1"), Host(self, 5, "web2")]
        self.worker = Host(self, 6, "worker")
        self.hosts = [*self.contenders, self.worker]
        self.traffic = root / "traffic"
        self.all_backup = Backup(self, "backup")

    def certificate(self, name):
        return ["-c", self.root / f"{name}.crt", "-k", self.root / f"{name}.key"]

    def form(self):
        must("certificate", "cluster", cwd=self.root)
        must("certificate", "client", "backup", "--rights", "dump", "--database", "*", cwd=self.root)
        must("certificate", "client", "shop", "--database", "shop,shop-*", cwd=self.root)
        subprocess.run(["age-keygen", "-o", self.root / "backup-key.txt"], check=True, capture_output=True)
        self.tls = tls_context(*self.certificate("cluster")[1::2])
        self.create_machines()
        for machine in self.machines:
            machine.tls_options = self.certificate("cluster")
            machine.cluster = self.servers()
        self.found()
        self.write("one", [(1, 10)])
        for database in self.journals:
            self.on_leader(
                lambda client: client.exec("CREATE TABLE IF NOT EXISTS numbers (number, author)"), database
            )
        self.start_applications()
        self.settle()

    def found(self):
        for machine in self.machines:
            machine.launch()
        must("init", "-s", self.servers(), *self.certificate("cluster"), "--timeout", PATIENCE_S)
        for machine in self.machines:
            assert machine.has_started(), f"a node of the new cluster does not start: {machine.said()}"
        ids = self.ids()
        for machine in self.machines:
            machine.id = ids[machine.address]

    def start_applications(self):
        self.traffic.touch()
        for host in self.hosts:
            host.start_mount()
        for host in self.contenders:
            self.start_instance(host)
        jobs = self.worker.file(JOBS, self.profile.deployment.ways[0])
        for name in NAMES[JOBS]:
            self.worker.start(JOBS, name, "sqlite", jobs)
        for way in "link", "mount":
            self.worker.start(ORDERS, way, "sqlite", self.worker.file(ORDERS, way))
        for way in "client", "batch":
            self.worker.start(ORDERS, way, way, self.servers(), ORDERS, *self.certificate("shop")[1::2])

    def way_of(self, host):
        return self.profile.deployment.ways[self.contenders.index(host)]

    def start_instance(self, host):
        modes = ["locked", *(["exclusive"] if self.profile.deployment.is_exclusive else [])]
        options = ["-s", self.servers(), *self.certificate("shop"), "--lock", SHOP]
        host.start(SHOP, host.name, "sqlite", host.file(SHOP, self.way_of(host)), *modes, options=options)

    def await_event(self, kind, name=None, database=SHOP, since=None):
        """Returns the next event of this kind."""
        journal = self.journals[database]
        since = journal.length() if since is None else since

        def find():
            return next(
                (event for event in journal.events(kind, since) if name in (None, event.name())), None
            )

        what = f"{database} to work again: no event {kind!r} of {name or 'any instance'}"
        return wait_for(what, find, PATIENCE_S + LOCK_TIMEOUT_S, pause_s=0.03)

    def holder(self):
        """Returns the machine of the active instance, at a moment in which that is inside a transaction."""
        name = self.await_event("inside").name()
        return next(host for host in self.contenders if host.name == name)

    def await_applications(self):
        lengths = {database: journal.length() for database, journal in self.journals.items()}
        for database, names in NAMES.items():
            for name in names or [None]:
                self.await_event("stored", name, database, lengths[database])

    def is_allowed(self, event):
        codes = CONTENDED.get(event.name(), set()) | ({FULL} if self.may_be_full else set())
        return event.code in codes or event.code & 0xFF in codes & {IOERR, ABORT}

    def judge_applications(self):
        for database, journal in self.journals.items():
            events = journal.events()
            rows = self.on_leader(lambda client: client.query(STORED), database)
            journal.judge_rows(rows, events, is_one_counter=database == SHOP)
            journal.judge_errors(self.is_allowed)

    def databases(self):
        return [*super().databases(), *self.journals]

    def alerts(self, hours=1):
        return monitoring.firing(self.root, [machine.metrics for machine in self.machines], hours)

    def expect_alert(self, name):
        wait_for(f"the alert {name}", lambda: name in self.alerts(), pause_s=1)

    def expect_quiet(self, hours=1):
        firing = set()

        def is_quiet():
            firing.clear()
            firing.update(self.alerts(hours) - ({"DqliteFilesDamaged"} if self.has_damage else set()))
            return not firing

        wait_for(lambda: f"the alerts to be quiet: {firing}", is_quiet, pause_s=3)

    def settle(self):
        self.await_applications()
        self.judge_applications()
        super().settle()
        self.expect_quiet()
        self.all_backup.keep_up()

    def inventory(self):
        """Returns the names of the databases that have tables, and the numbers of the applications."""
        listed = must("database", "list", "-s", self.servers(), *self.certificate("cluster"))["databases"]
        names = {each["name"] for each in listed if each["size"] > 4096}
        return names, [self.on_leader(lambda client: client.query(STORED), name) for name in self.journals]

    def end(self, source):
        for host in self.hosts:
            host.stop_applications()
            host.mount.stop()
        # A mount may still send the commit of a program that has ended.
        for host in self.hosts:
            host.kill()
        for database in self.journals:
            self.on_leader(lambda client: client.exec("PRAGMA user_version = 1"), database)
        names, numbers = self.inventory()
        self.all_backup.complete()
        for machine in self.machines:
            machine.kill()
            shutil.rmtree(machine.directory)
        self.has_damage = False
        self.all_backup.verify()

        self.found()
        options = [*self.certificate("cluster"), *self.all_backup.key, "--at", "now"]
        must("restore", "-s", self.servers(), "--all", "--from-backup", self.all_backup.place, *options)
        restored_names, restored_numbers = self.inventory()
        assert restored_names == names, f"other databases are restored: {restored_names}, and not {names}"
        assert restored_numbers == numbers, "the restored applications lack numbers"
        self.all_backup = Backup(self, "second-backup")
        self.start_applications()
        self.settle()
        self.all_backup.complete()
        # So long it takes for the alert about backups to fire.
        self.expect_quiet(hours=27)
