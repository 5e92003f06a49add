"""Clusters of three LXD daemons, with the C library, with ours, and with both.

    lxd.py ROOT

ROOT is a Debian with LXD, and with our library in /ours. Processes, network and mounts are private (namespaces.sh).
Called by lxd.sh. incus.py derives its classes from these.
"""

import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time

from cluster import C, OURS, PATIENCE, Work, wait_for

# LXD gives a member that comes back its role of the database within some seconds.
PATIENCE_S = 60 * PATIENCE
OBJECTS = 30
MEASURES = (
    f"{OBJECTS} profiles created",
    f"{OBJECTS} projects created",
    f"{OBJECTS} lists of all profiles",
    "no leader after it was killed",
    "all daemons stopped at once",
)
# Here the names of LXD's sockets are short enough, wherever the project is.
ROOT = "/run/debian"
PATH = "PATH=/usr/sbin:/usr/bin:/sbin:/bin"
# A daemon changes its mount namespace and comes back, after which it would be outside of a chroot.
ENTER = ["unshare", "--mount", "sh", "-c", f'cd {ROOT} && pivot_root . mnt && exec "$@"', "sh"]


class Refused(Exception):
    """LXD answered with an error."""


class Connection(http.client.HTTPConnection):
    def __init__(self, path):
        super().__init__("lxd", timeout=PATIENCE_S)
        self.path = path

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self.path)


class Daemon:
    DAEMON, CLIENT, VARIABLE = "lxd", ["lxd"], "LXD_DIR"
    FIRST_CONFIG = {"core.trust_password": "secret"}
    # The library that the Debian has installed.
    installed = C

    def __init__(self, id):
        self.name, self.address = f"node{id}", f"127.0.0.{id}:8443"
        self.directory, self.log = f"/data/node{id}", f"{ROOT}/node{id}.log"
        self.process = None

    def run(self, *command, **options):
        command = ["chroot", ROOT, *self.command(*command)]
        return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout

    def command(self, *command):
        libraries = ["LD_LIBRARY_PATH=/ours"] if self.library != self.installed else []
        return ["env", "-i", PATH, f"{self.VARIABLE}={self.directory}", *libraries, *command]

    def start(self, library):
        self.launch(library)
        self.wait_until_ready()

    def launch(self, library):
        self.library = library
        with open(self.log, "ab") as log:
            command = [*ENTER, *self.command(self.DAEMON, "--group", "root")]
            self.process = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_until_ready(self):
        self.run(*self.CLIENT, "waitready", f"--timeout={PATIENCE_S}")
        with open(f"/proc/{self.process.pid}/maps") as maps:
            assert self.loaded(maps.read()) == self.library, f"{self.name} has the wrong library"

    def loaded(self, maps):
        [path] = {line.split()[-1] for line in maps.splitlines() if "libdqlite.so.0" in line}
        return OURS if "/ours/" in path else C

    def credentials(self, first):
        """The settings with which this daemon may join the cluster of the first one."""
        with open(f"{ROOT}{first.directory}/cluster.crt") as certificate:
            return {"cluster_certificate": certificate.read(), "cluster_password": "secret"}

    def stop(self):
        self.process.terminate()
        status = self.process.wait(PATIENCE_S)
        self.process = None
        assert status == 0, f"{self.name} with {self.library} ended with {status}, see {self.log}"

    def kill(self):
        self.process.kill()
        self.process.wait(PATIENCE_S)
        self.process = None

    def call(self, method, path, body=None):
        connection = Connection(f"{ROOT}{self.directory}/unix.socket")
        try:
            connection.request(method, f"/1.0/{path}", json.dumps(body))
            answer = json.load(connection.getresponse())
        finally:
            connection.close()
        if answer["type"] == "error":
            raise Refused(answer["error"])
        return answer["metadata"]

    def count(self, table):
        """The number of rows, from the table that `lxd sql` draws."""
        drawn = self.run(*self.CLIENT, "sql", "global", f"SELECT count(*) FROM {table}")
        return int(re.search(r"^[|│] (\d+) ", drawn, re.MULTILINE)[1])


class Cluster:
    """Three daemons, of which the first one makes the cluster and the others join it."""

    def __init__(self, library, kind=Daemon):
        self.created = 0
        self.daemons = [kind(id) for id in (1, 2, 3)]
        first = self.daemons[0]
        for daemon in self.daemons:
            daemon.start(library)
            settings = {"enabled": True, "server_name": daemon.name}
            preseed = {"cluster": settings}
            if daemon is first:
                preseed["config"] = {"core.https_address": daemon.address, **kind.FIRST_CONFIG}
            else:
                settings |= {"server_address": daemon.address, "cluster_address": first.address, **daemon.credentials(first)}
            daemon.run(*kind.CLIENT, "init", "--preseed", input=json.dumps(preseed))
        self.wait_for_databases()

    def wait_for_databases(self):
        """Until all three daemons have the database, and agree on it."""
        addresses = {daemon.address for daemon in self.daemons}

        def told():
            return all(
                addresses <= set(daemon.run(daemon.DAEMON, "cluster", "list-database").replace("|", " ").split())
                for daemon in self.daemons
            )

        wait_for("three databases", told, PATIENCE_S)

    def leader(self):
        def found():
            for member in self.daemons[0].call("GET", "cluster/members?recursion=1"):
                if "database-leader" in member["roles"]:
                    return next(daemon for daemon in self.daemons if daemon.name == member["server_name"])
            return None

        return wait_for("a leader", found, PATIENCE_S)

    def create(self, daemon, kind):
        name = f"{kind}-{self.created}"
        config = {"features.images": "false", "features.profiles": "false"} if kind == "projects" else {}
        try:
            daemon.call("POST", kind, {"name": name, "config": config})
        except Refused as error:
            # A try without an answer may have done it.
            if "already exists" not in str(error):
                raise
        self.created += 1

    def check(self):
        """Every daemon sees all that was created, and can create more."""
        for daemon in self.daemons:
            self.create(daemon, "profiles")
            # Each table has one more, which is named default.
            found = daemon.count("profiles") + daemon.count("projects") - 2
            assert found == self.created, f"{daemon.name} has {found} objects of {self.created}"

    def measure(self):
        """Returns the seconds for each of MEASURES."""
        times = []
        for kind in ("profiles", "projects"):
            begin = time.monotonic()
            for number in range(OBJECTS):
                self.create(self.daemons[number % 3], kind)
            times.append(time.monotonic() - begin)
        begin = time.monotonic()
        for number in range(OBJECTS):
            self.daemons[number % 3].call("GET", "profiles?recursion=1")
        times.append(time.monotonic() - begin)
        return [*times, self.kill_leader(), self.restart_all()]

    def kill_leader(self):
        """Kills the leader and starts it again. Returns the seconds until another daemon could write."""
        leader = self.leader()
        other = next(daemon for daemon in self.daemons if daemon is not leader)
        begin = time.monotonic()
        leader.kill()

        def created():
            try:
                self.create(other, "profiles")
                return True
            except (OSError, Refused):
                return False

        wait_for("a new leader", created, PATIENCE_S)
        took = time.monotonic() - begin
        leader.start(leader.library)
        self.wait_for_databases()
        return took

    def restart_all(self):
        """Stops all daemons at once and starts them again. Returns the seconds until the last one has ended."""
        begin = time.monotonic()
        for work in [Work(daemon.stop) for daemon in self.daemons]:
            work.finish()
        took = time.monotonic() - begin
        for work in [Work(lambda daemon=daemon: daemon.start(daemon.library)) for daemon in self.daemons]:
            work.finish()
        self.wait_for_databases()
        return took

    def change(self, library):
        """Each daemon in turn restarts with the other library, while the others go on."""
        for daemon in self.daemons:
            daemon.stop()
            daemon.start(library)
            self.wait_for_databases()
            self.check()

    def end(self):
        for daemon in self.daemons:
            daemon.kill()
            shutil.rmtree(ROOT + daemon.directory)


def say(text):
    print(f"lxd: {text}", flush=True)


def mount(root):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    os.mkdir(ROOT)
    subprocess.run(["mount", "--rbind", root, ROOT], check=True)
    subprocess.run(["mount", "-t", "proc", "proc", f"{ROOT}/proc"], check=True)
    subprocess.run(["mount", "--rbind", "/sys", f"{ROOT}/sys"], check=True)
    subprocess.run(["mount", "--rbind", "/dev", f"{ROOT}/dev"], check=True)


def print_table(measured):
    print("| | C | ours |\n|---|--:|--:|")
    for name, *seconds in zip(MEASURES, measured[C], measured[OURS]):
        print(f"| {name} | " + " | ".join(f"{each:.2f} s" for each in seconds) + " |")


def main(root):
    mount(root)
    measured = {}
    for library, other in ((C, OURS), (OURS, C)):
        cluster = Cluster(library)
        cluster.check()
        say(f"a cluster of three with {library}: ok")
        measured[library] = cluster.measure()
        cluster.check()
        cluster.change(other)
        say(f"each daemon in turn from {library} to {other}: ok")
        cluster.end()
    print_table(measured)


if __name__ == "__main__":
    main(*sys.argv[1:])
