"""Clusters of three Incus daemons, with cowsql, with our library, and with both.

    incus.py ROOT

ROOT is a Debian with Incus, with Debian's libcowsql0 as a file in /debian, and with our package and its
library in /ours. Incus contacts an image server at each start, so the network must have only loopback
(namespaces.sh). Called by incus.sh.
"""

import itertools
import shutil
import socket
import ssl
import subprocess
import sys
import threading
import time
from http.client import HTTPException
from pathlib import Path
from typing import ClassVar

import lxd
from cluster import BUSY, OURS, VOTER, C, Client, Refused, Work, wait_for, word
from lxd import PATIENCE_S, ROOT

NAMES = {C: "cowsql", OURS: "ours"}
# cowsql takes a snapshot after 1024 entries. Ours may wait for more, until the log is large enough.
SNAPSHOT_WRITES_MAX = 10_000
LZ4_MAGIC = bytes.fromhex("04224d18")


class Daemon(lxd.Daemon):
    DAEMON, CLIENT, VARIABLE = "/usr/libexec/incus/incusd", ("incus", "admin"), "INCUS_DIR"
    FIRST_CONFIG: ClassVar = {}

    def loaded(self, maps):
        assert "libcowsql.so.0" in maps and "libdqlite" not in maps
        return C if "libraft.so" in maps else OURS

    def credentials(self, first):
        return {"cluster_token": first.run("incus", "cluster", "add", "--quiet", self.name).strip()}

    def snapshots(self):
        return set(Path(f"{ROOT}{self.directory}/database/global").glob("snapshot-*[0-9]"))


class Database(Client):
    """A connection to the node in a daemon, as the daemons make it: with TLS and an upgrade of HTTP."""

    def __init__(self, daemon):
        directory = ROOT + daemon.directory
        context = ssl.create_default_context(cafile=f"{directory}/cluster.crt")
        context.check_hostname = False
        context.load_cert_chain(f"{directory}/server.crt", f"{directory}/server.key")
        host, port = daemon.address.split(":")
        self.socket = context.wrap_socket(socket.create_connection((host, int(port)), PATIENCE_S))
        headers = f"Host: {daemon.address}\r\nUpgrade: dqlite\r\nX-Dqlite-Version: 1\r\n"
        self.socket.sendall(f"POST /internal/database HTTP/1.1\r\n{headers}\r\n".encode())
        answer = b""
        while not answer.endswith(b"\r\n\r\n"):
            answer += self.receive_exactly(1)
        assert answer.startswith(b"HTTP/1.1 101"), answer
        self.socket.sendall(word(1))


class Cluster(lxd.Cluster):
    def __init__(self, library):
        super().__init__(library, Daemon)

    def lead(self, daemon):
        """Moves the leadership, for which Incus has no command."""
        id = self.daemons.index(daemon) + 1

        def leads():
            try:
                with Database(self.leader()) as database:
                    if database.leader()[0] == id:
                        return set(database.servers().values()) == {VOTER} and self.leader() is daemon
                    database.transfer(id)
            except (OSError, Refused, lxd.Refused):
                pass
            return False

        wait_for(f"{daemon.name} to lead", leads, PATIENCE_S)

    def kill_each_as_leader(self):
        times = []
        for daemon in self.daemons:
            self.lead(daemon)
            self.check()
            if daemon.library == OURS:
                self.check_that_reads_write_nothing(daemon)
            times.append(f"{NAMES[daemon.library]} {self.kill_leader():.2f} s")
        self.check()
        say(f"each has led and was killed, and writes went on after: {', '.join(times)}")

    def check_that_reads_write_nothing(self, leader):
        """Incus reads about five times for each write. Its heartbeats add a few entries."""

        def last_index():
            # The table is up to half a second old.
            time.sleep(0.6)
            with Database(leader) as database:
                database.open("db.bin")
                return database.query("SELECT last_index FROM dqlite_status")[0][0]

        before = last_index()
        for _ in range(10):
            self.create(leader, "profiles")
        entries = last_index() - before
        assert entries < 20, f"{entries} log entries for 10 writes"

    def write_until_snapshots(self):
        """Makes every daemon write a snapshot, which a cowsql without LZ4 must be able to read."""
        older = [daemon.snapshots() for daemon in self.daemons]
        with Database(self.leader()) as database:
            database.open("db.bin")
            for _ in range(SNAPSHOT_WRITES_MAX):
                if all(daemon.snapshots() - before for daemon, before in zip(self.daemons, older)):
                    break
                update = "UPDATE profiles SET description = hex(randomblob(8000)) WHERE name = 'default'"
                wait_for("the write lock", lambda update=update: executes(database, update), PATIENCE_S)
            else:
                raise AssertionError(f"no snapshots after {SNAPSHOT_WRITES_MAX} writes")
        for daemon in self.daemons:
            assert not any(path.read_bytes().startswith(LZ4_MAGIC) for path in daemon.snapshots())

    def swap_package(self, library):
        """Installs the other package and restarts the daemons in turn, while a client writes to all."""
        acknowledged, is_done = set(), threading.Event()

        def write():
            for number, daemon in enumerate(itertools.cycle(self.daemons)):
                if is_done.wait(0.05):
                    return
                name = f"to-{library}-{number}"
                try:
                    daemon.call("POST", "profiles", {"name": name})
                    acknowledged.add(name)
                except (OSError, HTTPException, lxd.Refused):
                    pass

        writer = Work(write)
        install(library)
        for daemon in self.daemons:
            daemon.stop()
            daemon.start(library)
            self.wait_for_databases()
            count = len(acknowledged)
            wait_for("writes", lambda count=count: len(acknowledged) > count + 3, PATIENCE_S)
        is_done.set()
        writer.finish()
        for daemon in self.daemons:
            self.lead(daemon)
            names = {url.rpartition("/")[2] for url in daemon.call("GET", "profiles")}
            assert acknowledged <= names, f"{daemon.name} has lost {acknowledged - names}"
        # Writes without an answer may have been done, too.
        self.created += sum(name.startswith(f"to-{library}-") for name in names)
        self.check()
        say(f"package changed to {NAMES[library]}, with {len(acknowledged)} writes meanwhile: none is lost")

    def recover(self, library, then):
        """Only the first daemon survives. It is recovered with one library, and starts with the other."""
        survivor = self.daemons[0]
        self.lead(survivor)
        for daemon in self.daemons:
            daemon.kill()
        survivor.library = library
        survivor.run(Daemon.DAEMON, "cluster", "recover-from-quorum-loss", input="yes\n")
        survivor.start(then)
        for daemon in self.daemons[1:]:
            survivor.call("DELETE", f"cluster/members/{daemon.name}?force=1")
            shutil.rmtree(ROOT + daemon.directory)
        self.daemons = [survivor]
        self.check()
        say(f"recovered with {NAMES[library]} and started with {NAMES[then]}: ok")


def executes(database, sql):
    """Whether the statement ran. Incus itself may be writing."""
    try:
        database.exec(sql)
    except Refused as error:
        if error.code != BUSY:
            raise
        return False
    return True


def install(library):
    [package] = Path(ROOT, "ours" if library == OURS else "debian").glob("libcowsql0_*.deb")
    apt = ["chroot", ROOT, "env", "-i", lxd.PATH, "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq"]
    file = f"/{package.relative_to(ROOT)}"
    for command in ["install", "--allow-downgrades", "--no-remove", file], ["check"]:
        subprocess.run([*apt, *command], check=True, stdout=subprocess.DEVNULL)
    Daemon.installed = library


def say(text):
    print(f"incus: {text}", flush=True)


def main(root):
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], f"the network has more than loopback: {interfaces}"
    lxd.mount(root)
    measured = {}

    cluster = Cluster(C)
    measured[C] = cluster.measure()
    cluster.kill_each_as_leader()
    for daemon in cluster.daemons:
        daemon.stop()
        daemon.start(OURS)
        cluster.wait_for_databases()
        cluster.kill_each_as_leader()
    cluster.recover(OURS, then=C)
    cluster.end()

    cluster = Cluster(OURS)
    measured[OURS] = cluster.measure()
    cluster.change(C)
    for library in OURS, C:
        cluster.write_until_snapshots()
        cluster.swap_package(library)
    cluster.recover(C, then=OURS)
    cluster.end()
    lxd.print_table(measured)


if __name__ == "__main__":
    main(*sys.argv[1:])
