"""Upgrades a cluster of Debian's dqlite-demo from Debian's packages to ours and back, under load.

    swap.py ROOT

ROOT is a Debian with Debian's packages installed, /debian with the same as files and /ours with ours. The network is
private (namespaces.sh). Called by swap.sh.
"""

import glob
import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request

from cluster import C, OURS, PATIENCE_S, VOTER, Client, Cluster, Member, Refused, Session, Work, wait_for

ROOT = sys.argv[1]
# The daemon of go-dqlite gives a node that comes back its role within half a minute.
ROLES_PATIENCE_S = 3 * PATIENCE_S
[LIBRARY] = (os.path.join(path, "libdqlite.so.0") for path in glob.glob(f"{ROOT}/usr/lib/*-linux-gnu"))


def chroot(*command, status=0):
    environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8", "DEBIAN_FRONTEND": "noninteractive"}
    done = subprocess.run(["chroot", ROOT, *command], env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    text = done.stdout.decode(errors="replace")
    assert done.returncode == status, f"{' '.join(command)}: exit code {done.returncode}\n{text}"
    return text


def say(text):
    print(f"deb_swap: {text}", flush=True)


class Demo(Member):
    """A process of Debian's dqlite-demo, which uses the library that is installed when it starts."""

    def __init__(self, id):
        self.id = id
        self.address, self.api = f"127.0.0.1:{9000 + id}", f"127.0.0.1:{8000 + id}"
        self.directory, self.log = f"/data/{self.address}", f"{ROOT}/node{id}.log"
        self.process = None

    def start(self, library):
        self.library = library
        command = ["chroot", ROOT, "dqlite-demo", "--dir", "/data", "--verbose"]
        command += ["--api", self.api, "--db", self.address]
        if self.id > 1:
            command += ["--join", "127.0.0.1:9001"]
        with open(self.log, "ab") as log:
            self.log_start = log.tell()
            self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log)
        wait_for(f"node {self.id} to listen, see {self.log}", self.listens, ROLES_PATIENCE_S)
        assert self.uses_installed_library(), f"node {self.id} does not use the installed library"

    def listens(self):
        assert self.process.poll() is None, f"node {self.id} has ended with {self.process.poll()}, see {self.log}"
        try:
            # A spare, as the second of two is, need not know who leads; it answers all the same.
            with Client(self.address) as client:
                client.leader()
            with urllib.request.urlopen(f"http://{self.api}/absent", timeout=5):
                return True
        except urllib.error.HTTPError:
            # dqlite-demo of Debian 13 answers a question for an absent key in this way.
            return True
        except (OSError, Refused):
            return False

    def uses_installed_library(self):
        """False after the file was replaced: the process keeps the one that it started with."""
        with open(f"/proc/{self.process.pid}/maps") as maps:
            inodes = {int(line.split()[4]) for line in maps if "libdqlite.so.0" in line}
        assert len(inodes) == 1, f"node {self.id} has {len(inodes)} libraries"
        return inodes == {os.stat(LIBRARY).st_ino}

    def stop(self):
        assert self.process.poll() is None, f"node {self.id} with {self.library} has ended, see {self.log}"
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(ROLES_PATIENCE_S)
        self.process.stdout.close()
        self.process = None
        # Debian's C library sometimes crashes when it is stopped under load, also in a cluster that has only
        # such nodes. Its rows are checked afterwards. The runtime of Go may turn the crash into exit code 2.
        if self.library == C and status in (2, -signal.SIGSEGV, -signal.SIGABRT):
            say(f"note: node {self.id} with the C library crashed at its stop")
            return
        assert status == 0, f"node {self.id} with {self.library} ended with {status}, see {self.log}"


class Demos(Cluster):
    """The ids of the servers are made by go-dqlite, so members are known by their addresses."""

    # All writers use the database of dqlite-demo. C 1.18.1 would damage a second one: see docs/reference/compatibility.md.
    database = "demo"

    def __init__(self):
        self.members = [Demo(id) for id in (1, 2, 3)]
        self.databases = set()

    def find_leader(self, timeout_s=2.0):
        for member in self.members:
            try:
                with Client(member.address, timeout_s) as client:
                    _, address = client.leader()
                with Client(address, timeout_s) as client:
                    if client.leader()[1] == address:
                        return next(each for each in self.members if each.address == address)
            except (OSError, Refused, ValueError):
                continue
        return None

    def wait_for_voters(self):
        def told():
            try:
                return self.on_leader(lambda client: list(client.servers().values())) == [VOTER] * 3
            except AssertionError:
                return False

        wait_for("three voters", told, ROLES_PATIENCE_S)


class Load:
    """Writers that never pause: two on the protocol, one through the HTTP servers of dqlite-demo."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.stopping = threading.Event()
        self.acknowledged = [0, 0, 0]
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (writer INTEGER, n INTEGER, PRIMARY KEY (writer, n))")
        self.work = [Work(lambda i=i: self.insert(i)) for i in (0, 1)] + [Work(self.put)]

    def insert(self, writer):
        session = Session(self.cluster, 5.0)
        while not self.stopping.is_set():
            number = self.acknowledged[writer] + 1
            try:
                session.call(lambda client: client.exec(f"INSERT OR IGNORE INTO t VALUES ({writer}, {number})"))
                self.acknowledged[writer] = number
            except (OSError, Refused):
                pass
            time.sleep(0.005)
        session.close()

    def put(self):
        for member in itertools.cycle(self.cluster.members):
            if self.stopping.is_set():
                break
            number = self.acknowledged[2] + 1
            request = urllib.request.Request(f"http://{member.api}/key-{number}", f"{number}".encode(), method="PUT")
            try:
                with urllib.request.urlopen(request, timeout=10) as answer:
                    if answer.read().strip() == b"done":
                        self.acknowledged[2] = number
            except OSError:
                pass
            time.sleep(0.01)

    def wait_for_progress(self):
        before = list(self.acknowledged)
        wait_for(
            lambda: f"all writers to go on; from {before}, at {self.acknowledged}",
            lambda: all(now > then + 5 for now, then in zip(self.acknowledged, before)),
            ROLES_PATIENCE_S,
        )

    def check(self):
        """Every acknowledged row is there."""
        *inserted, put = list(self.acknowledged)
        for writer, count in enumerate(inserted):
            [(found,)] = self.cluster.query(f"SELECT count(*) FROM t WHERE writer = {writer} AND n <= {count}")
            assert found == count, f"writer {writer}: {found} rows of {count} acknowledged ones"
        wanted = f"key = 'key-' || value AND CAST(value AS INTEGER) BETWEEN 1 AND {put}"
        [(found,)] = self.cluster.query(f"SELECT count(*) FROM model WHERE {wanted}")
        assert found == put, f"dqlite-demo: {found} rows of {put} acknowledged ones"


def versions():
    packages = chroot("dpkg-query", "-W", "-f", "${Package} ${Version} ${db:Status-Abbrev}\n").splitlines()
    return dict(line.split(" ", 1) for line in packages)


def check_packages(installed_before):
    """Debian's own checks, and go-dqlite is what it was and works."""
    assert chroot("dpkg", "--verify") == "", chroot("dpkg", "--verify")
    assert chroot("dpkg", "--audit") == "", chroot("dpkg", "--audit")
    chroot("apt-get", "check")
    changed = {name for name, state in installed_before.items() if versions().get(name) != state}
    assert changed <= {"libdqlite0", "libdqlite-dev"}, f"changed or removed: {changed}"
    # Our program takes the name, and Debian's gets another one for that time.
    is_ours = "dqlite-tools" in versions()
    assert ("Data directories" in chroot("dqlite", "--help")) == is_ours
    servers = "127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003"
    shown = chroot("dqlite-go" if is_ours else "dqlite", "-s", servers, "demo", "SELECT 1 + 1")
    # The program of Debian 13 also prints the name of the column.
    assert shown.split()[-1] == "2", shown


def install(cluster, load, folder, installed_before):
    """The files are replaced while all nodes run with the old ones and take writes."""
    files = [f"/{folder}/{name}" for name in sorted(os.listdir(f"{ROOT}/{folder}"))]
    chroot("dpkg", "-i", *files)
    check_packages(installed_before)
    for member in cluster.members:
        assert member.process.poll() is None and not member.uses_installed_library()
    load.wait_for_progress()
    load.check()
    say(f"dpkg -i {' '.join(os.path.basename(file) for file in files)}: the nodes go on with the old library: ok")


def restart_each(cluster, load, library):
    """The second one is killed, the others are stopped."""
    led = set()
    for turn, member in enumerate(cluster.members):
        led.add(cluster.leader().library)
        (member.kill if turn == 1 else member.stop)()
        if turn != 1 and library == OURS:
            chroot("dqlite", "check", member.directory)
        load.wait_for_progress()
        member.start(library)
        cluster.wait_for_voters()
        load.wait_for_progress()
        load.check()
        led.add(cluster.leader().library)
        say(f"node {member.id} runs with {library}; {sum(load.acknowledged)} acknowledged rows, none missing")
    return led


def follow_the_manual():
    """The commands for Debian in docs/guide/install.md work as they stand there, except for those that build. APT finds the
    packages of Debian in a directory."""
    with open(f"{ROOT}/debian/Packages", "w") as index:
        subprocess.run(["dpkg-scanpackages", "."], cwd=f"{ROOT}/debian", stdout=index, check=True, stderr=subprocess.DEVNULL)
    with open(f"{ROOT}/etc/apt/sources.list", "w") as sources:
        sources.write("deb [trusted=yes] file:/debian ./\n")
    with open(f"{ROOT}/etc/apt/apt.conf.d/yes", "w") as settings:
        settings.write('APT::Get::Assume-Yes "true";\n')
    chroot("apt-get", "update")
    installed_before = versions()
    with open("docs/guide/install.md") as page:
        section = page.read().split("\n## Debian and Ubuntu\n")[1].split("\n## ")[0]
    text = section.replace("1.11.1-1", installed_before["libdqlite0"].split()[0])
    commands = "".join(re.findall("^```sh\n(.*?)^```$", text, re.M | re.S)).splitlines()
    chroot("dpkg", "-r", "libdqlite-dev")
    for command in commands:
        if command != "make deb":
            chroot("bash", "-c", command.replace("sudo ", "").replace("./build/deb/", "/ours/"))
            say(f"{command.split('#')[0].strip()}: libdqlite0 {versions()['libdqlite0'].split()[0]}")
    chroot("dpkg", "-P", "dqlite-tools", "dqlite-vfs")
    chroot("sh", "-c", "dpkg -i /debian/*.deb")
    assert versions() == installed_before
    os.remove(f"{ROOT}/debian/Packages")


def main():
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    subprocess.run(["mount", "-t", "proc", "proc", f"{ROOT}/proc"], check=True)
    follow_the_manual()
    installed_before = versions()
    cluster = Demos()
    for member in cluster.members:
        member.start(C)
    cluster.wait_for_voters()
    load = Load(cluster)
    load.wait_for_progress()
    check_packages(installed_before)
    say(f"three nodes of dqlite-demo with libdqlite0 {installed_before['libdqlite0'].split()[0]}: ok")

    install(cluster, load, "ours", installed_before)
    led = restart_each(cluster, load, OURS)
    install(cluster, load, "debian", installed_before)
    led |= restart_each(cluster, load, C)
    chroot("dpkg", "-P", "dqlite-tools", "dqlite-vfs")
    check_packages(installed_before)
    assert versions() == installed_before, "the way back left something behind"
    assert led == {C, OURS}, led

    load.stopping.set()
    for each in load.work:
        each.finish()
    load.check()
    cluster.converge(ROLES_PATIENCE_S)
    rows = sum(load.acknowledged)
    for member in cluster.members:
        member.stop()
    say(f"to our packages and back, {rows} acknowledged rows, none missing: ok")


main()
