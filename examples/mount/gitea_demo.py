"""Runs Gitea on one of two machines, with `dqlite run --lock-for` and its database on three nodes. While people open
issues, it kills the leader, then Gitea's machine, and then it cuts that machine off from the nodes.

Gitea is the released program, with SQLite built in. A machine is a network namespace with a mount, a cable to the
nodes and one to the people. Both share a directory for repositories, which are no part of the database.

Usage: gitea_demo.py PROGRAM [KILLS], where PROGRAM is `dqlite`. Gitea comes from GITEA, or from PATH.
"""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parents[1]))
from three_nodes import TIMEOUT_S, ThreeNodes, play, wait_until

AUTHORS = 4
PORT = 3000
NODES_IP = "10.0.0.1"
# Exit code of `dqlite run` when it has lost the lock.
LOST_LOCK = 75
# Variable that tells the demo that it has a network and mounts of its own.
IS_INSIDE = "GITEA_DEMO_IS_INSIDE"
ISSUES = "/repos/ada/notes/issues"
# All but the section [database] only keeps the demo on this machine, and the instances apart.
SETTINGS = """
WORK_PATH = {home}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true

[database]
DB_TYPE = sqlite3
PATH = {database}
SQLITE_TIMEOUT = 20000

[repository]
ROOT = {repositories}
[server]
HTTP_PORT = {port}
OFFLINE_MODE = true
DISABLE_SSH = true
[security]
INSTALL_LOCK = true
[indexer]
ISSUE_INDEXER_TYPE = db
[actions]
ENABLED = false
[cron.update_checker]
ENABLED = false
[log]
LEVEL = warn
"""


class Machine:
    """A network namespace with a mount and an instance of Gitea."""

    def __init__(self, site: ThreeNodes, number: int) -> None:
        self.site = site
        self.number = number
        self.name = f"machine-{number}"
        self.mount = f"mount-{number}"
        self.instance = f"gitea-{number}"
        self.ip = f"10.2.{number}.2"
        self.home = site.directory / self.instance
        self.gitea = [find_gitea(), "--config", str(self.home / "app.ini")]
        self.enter: list[str] = []

    def create(self) -> None:
        site = self.site
        site.start(self.name, "unshare", "--net", "--uts", "sleep", "infinity")
        pid = site.processes[self.name].pid
        wait_until(
            self.name, lambda: site.check(self.name) and Path(f"/proc/{pid}/comm").read_text() == "sleep\n"
        )
        self.enter = ["nsenter", f"--target={pid}", "--net", "--uts", "env", f"HOME={self.home}"]
        site.run(*self.enter, "hostname", self.name)
        for cable, network in ("nodes", f"10.1.{self.number}"), ("people", f"10.2.{self.number}"):
            device = f"{cable}{self.number}"
            self.configure(f"link add {device} up type veth peer name {cable} netns {pid}", is_outside=True)
            self.configure(f"address add {network}.1/24 dev {device}", is_outside=True)
            self.configure(f"address add {network}.2/24 dev {cable}")
            self.configure(f"link set {cable} up")
        self.configure("link set lo up")
        self.configure(f"route add {NODES_IP} via 10.1.{self.number}.1")

        self.home.mkdir()
        (site.directory / self.mount).mkdir()
        database = site.directory / self.mount / "db/gitea"
        shared = site.directory / "repositories"
        settings = SETTINGS.format(home=self.home, database=database, repositories=shared, port=PORT)
        (self.home / "app.ini").write_text(settings)

    def boot(self) -> None:
        site = self.site
        self.set_cable("up")
        print(f"{self.name}$ dqlite mount -s $ALL {self.mount}")
        site.start(self.mount, *self.enter, site.program, "mount", "-s", site.servers, self.mount)
        wait_until(
            self.mount, lambda: site.check(self.mount) and os.path.isdir(site.directory / self.mount / "db")
        )
        self.start_gitea()

    def start_gitea(self) -> None:
        """Returns when this instance holds the lock or waits for it."""
        site = self.site
        print(f"{self.name}$ dqlite run --lock-for {self.mount}/db/gitea -- gitea web", flush=True)
        lock = [site.program, "run", "--lock-for", str(site.directory / self.mount / "db/gitea"), "--"]
        site.start(self.instance, *self.enter, *lock, *self.gitea, "web")
        process = f"(process {site.processes[self.instance].pid})"
        wait_until("the lock", lambda: site.check(self.instance) and process in describe_lock(site))

    def configure(self, command: str, is_outside: bool = False) -> None:
        """Runs `ip` on this machine, or at the other end of its cables."""
        self.site.run(*([] if is_outside else self.enter), "ip", *command.split())

    def set_cable(self, state: str) -> None:
        self.configure(f"link set nodes{self.number} {state}", is_outside=True)

    def kill(self) -> None:
        """The nodes hear nothing of it, as after a power failure."""
        self.set_cable("down")
        self.site.kill(self.instance)
        self.site.run("pkill", "-KILL", "--session", str(self.site.processes[self.mount].pid))
        self.site.kill(self.mount)

    def listens(self) -> bool:
        with suppress(OSError), socket.create_connection((self.ip, PORT), TIMEOUT_S):
            return True
        return False

    def replace_worker(self, kills: bool) -> None:
        """Reloads the mount or kills its worker, and waits for the next one."""
        log = self.site.directory / f"{self.mount}.log"
        line = "dqlite: a new worker serves" if kills else "dqlite: reloaded"
        count = log.read_text().count(line)
        supervisor = self.site.processes[self.mount]
        if kills:
            self.site.run("pkill", "-KILL", "--parent", str(supervisor.pid))
        else:
            supervisor.send_signal(signal.SIGHUP)
        wait_until(line, lambda: log.read_text().count(line) > count)


def describe_lock(site: ThreeNodes) -> str:
    """Returns what `dqlite status` says of the lock, also if it finds a problem."""
    status = subprocess.run(
        [site.program, "status", "-s", site.servers], capture_output=True, text=True, check=False
    )
    return "\n".join(line.strip() for line in status.stdout.splitlines() if "The lock of" in line)


class Deployment(ThreeNodes):
    """The nodes, and two machines for Gitea."""

    def __init__(self, program: str, directory: Path) -> None:
        super().__init__(program, directory, others=0)
        self.nodes = [f"{NODES_IP}:{port}" for port in (9001, 9002, 9003)]
        self.servers = ",".join(self.nodes)
        self.machines = [Machine(self, 1), Machine(self, 2)]
        self.token = ""
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def create(self) -> None:
        self.run("ip", "link", "set", "lo", "up")
        self.run("ip", "address", "add", NODES_IP, "dev", "lo")
        # Only the machines of this demo are on its network, so the nodes need no TLS.
        os.environ["DQLITE_INSECURE"] = "1"
        self.start_nodes()
        for machine in self.machines:
            machine.create()
            machine.boot()
        print(f"$ dqlite status -s $ALL\n{describe_lock(self)}", flush=True)
        first = self.machines[0]
        wait_until("Gitea", lambda: self.check(first.instance) and self.request(first, "/version"))
        user = [*first.enter, *first.gitea, "admin", "user"]
        self.run(*user, "create", "--username=ada", "--email=ada@example.com", "--random-password")
        self.token = self.run(*user, "generate-access-token", "--username=ada", "--raw").split()[-1]
        if self.request(first, "/user/repos", {"name": "notes"}) is None:
            raise subprocess.SubprocessError("Gitea has created no repository")

    def request(self, machine: Machine, path: str, content: dict[str, str] | None = None) -> Any:
        """Returns the answer of Gitea's API, or None after an error."""
        headers = {"Content-Type": "application/json"}
        if self.token:
            headers["Authorization"] = f"token {self.token}"
        body = None if content is None else json.dumps(content).encode()
        request = urllib.request.Request(f"http://{machine.ip}:{PORT}/api/v1{path}", body, headers)
        try:
            with self.opener.open(request, timeout=TIMEOUT_S) as answer:
                found = json.load(answer)
        except (OSError, HTTPException):
            return None
        # Gitea answers with an empty issue if it cannot load the details of one.
        return None if found.get("number") == 0 else found


class Authors:
    """Threads that open issues on the machine that listens, as through a load balancer, and what they were told."""

    def __init__(self, site: Deployment) -> None:
        self.site = site
        self.done = threading.Event()
        self.acknowledged: dict[Machine, list[str]] = {machine: [] for machine in site.machines}
        self.refused: list[str] = []
        # Number of times that both machines were seen to listen.
        self.overlaps = 0
        self.threads = [threading.Thread(target=self.write, args=[n], daemon=True) for n in range(AUTHORS)]
        for thread in self.threads:
            thread.start()

    def write(self, author: int) -> None:
        number = 0
        while not self.done.wait(0.05):
            listening = [machine for machine in self.site.machines if machine.listens()]
            # The first may have ended before the second was asked.
            if len(listening) > 1 and listening[0].listens():
                self.overlaps += 1
            if listening:
                number += 1
                title = f"{author}-{number}"
                issue = self.site.request(listening[0], ISSUES, {"title": title, "body": "Hello. " * 100})
                (self.refused if issue is None else self.acknowledged[listening[0]]).append(title)

    def titles(self) -> set[str]:
        return {title for titles in self.acknowledged.values() for title in titles}

    def await_issues(self, machine: Machine, count: int) -> None:
        wanted = len(self.acknowledged[machine]) + count
        wait_until(f"issues on {machine.name}", lambda: len(self.acknowledged[machine]) >= wanted)

    def await_move(self, event: str, cause: Callable[[], object], successor: Machine) -> None:
        begun = time.monotonic()
        cause()
        self.await_issues(successor, 1)
        print(f"{event}: {successor.name} opens issues after {time.monotonic() - begun:.1f} s", flush=True)
        self.await_issues(successor, 20)

    def stop(self) -> None:
        self.done.set()
        for thread in self.threads:
            thread.join()


def report(site: Deployment, authors: Authors) -> bool:
    """Compares the database, as the leader itself reads it, with the answers of Gitea."""
    stored = Counter(site.query("gitea", "SELECT name FROM issue"))
    lost = len(authors.titles() - stored.keys())
    doubled = stored.total() - len(stored)
    # Gitea opens an issue in several transactions, so one that has ended with an error may be stored.
    unacknowledged = len(stored.keys() & authors.refused)
    integrity = " ".join(site.query("gitea", "PRAGMA integrity_check"))
    print(f"issues: {len(authors.titles())} opened, {len(authors.refused)} ended with an error")
    print(f"issues lost: {lost}, doubled: {doubled}, stored after an error: {unacknowledged}")
    print(f"both instances seen at once: {authors.overlaps} times")
    print(f"PRAGMA integrity_check: {integrity}")
    return (lost, doubled, authors.overlaps, integrity) == (0, 0, 0, "ok")


def disturb(site: Deployment, authors: Authors, kills: int) -> bool:
    """Kills what Gitea outlives. Returns whether it has stayed on its machine, and no request has failed."""
    first, second = site.machines
    for _ in range(kills):
        for kills_worker in False, True:
            first.replace_worker(kills_worker)
            authors.await_issues(first, AUTHORS)
        leader = site.leader()
        site.kill(leader)
        authors.await_issues(first, 2 * AUTHORS)
        site.start_node(leader)
    site.leader()
    errors = len(authors.refused)
    print(
        f"{kills} times a reload of the mount, and kill -9 of its worker and of the leader: {errors} errors",
        flush=True,
    )
    return errors == 0 and not authors.acknowledged[second]


def move(site: Deployment, authors: Authors) -> bool:
    """Takes Gitea from its machine in three ways. Returns whether the one that was cut off has given up."""
    first, second = site.machines
    authors.await_move(f"{first.name} is killed", first.kill, second)
    first.boot()
    authors.await_move(f"Gitea is stopped on {second.name}", site.processes[second.instance].terminate, first)
    second.start_gitea()
    authors.await_move(f"{first.name} is cut off", lambda: first.set_cable("down"), second)
    code = site.processes[first.instance].wait(TIMEOUT_S)
    print(f"dqlite run has ended Gitea on {first.name}, with exit code {code}")
    first.set_cable("up")
    first.start_gitea()
    authors.await_issues(second, 20)
    print(f"$ dqlite status -s $ALL\n{describe_lock(site)}")
    return code == LOST_LOCK


def demonstrate(site: Deployment, kills: int) -> bool:
    site.create()
    authors = Authors(site)
    try:
        has_stayed = disturb(site, authors, kills)
        has_moved = move(site, authors)
    finally:
        authors.stop()
    return report(site, authors) and has_stayed and has_moved


def enter_namespaces() -> None:
    """Runs the demo again with a network and mounts of its own, so that it changes nothing on this machine."""
    if os.environ.get(IS_INSIDE):
        return
    os.environ[IS_INSIDE] = "1"
    os.environ["PATH"] += ":/usr/sbin"
    unshare = ["unshare", "--net", "--mount", *(["--map-root-user"] if os.geteuid() else [])]
    if not shutil.which("ip") or subprocess.run([*unshare, "true"], check=False).returncode:
        sys.exit("The demo needs the program ip of iproute2, and user namespaces or root rights.")
    os.execvp("unshare", [*unshare, sys.executable, *sys.argv])


def find_gitea() -> str:
    if found := shutil.which(os.environ.get("GITEA") or "gitea"):
        return os.path.abspath(found)
    sys.exit("The demo needs Gitea, which is one file: put it on PATH, or run: make demo-mount GITEA=PATH")


if __name__ == "__main__":
    find_gitea()
    enter_namespaces()
    sys.exit(play(Deployment, demonstrate, __doc__))
