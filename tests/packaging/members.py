"""Daemons and clusters of LXD or Incus, with the steps and checks that procedures.py combines.

The rows of a test are profiles, which are created through the host's API. A host forwards every query to the
leader, so a query cannot show that a member's own copy of the database is behind. `Deployment.check`
therefore also asks the dqlite node of each voter and stand-by for a dump.
"""

import json
import shutil
import sqlite3
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPException
from pathlib import Path
from typing import Any, TypeVar

import cluster
import incus
import lxd
from cluster import STANDBY, VOTER
from lxd import ROOT

# The hosts change roles only at their heartbeats, and some procedures need several heartbeats.
PATIENCE_S = 2 * lxd.PATIENCE_S
# The smallest value that the hosts accept. Heartbeats come at half this interval.
OFFLINE_THRESHOLD_S = 11
# With this threshold, a whole step of a procedure fits between two heartbeats.
RARE_HEARTBEATS_THRESHOLD_S = 600
# The systemd units of both hosts kill a daemon that needs longer to stop.
STOP_TIMEOUT_S = 30
FAILED_REQUEST = (OSError, HTTPException, lxd.Refused, cluster.Refused)
T = TypeVar("T")


def eventually(what: str, attempt: Callable[[], T]) -> T:
    """Repeats an attempt until it returns a true value. A request may fail while the leader changes."""
    last: object = None

    def attempted() -> T | None:
        nonlocal last
        try:
            last = value = attempt()
        except FAILED_REQUEST as error:
            last = error
            return None
        return value

    return cluster.wait_for(lambda: f"{what} (last attempt: {last!r})", attempted, PATIENCE_S, pause_s=1)


def in_parallel(action: Callable[["Member"], object], members: Iterable["Member"]) -> None:
    with ThreadPoolExecutor(max_workers=8) as threads:
        list(threads.map(action, members))


def profiles_in(file: Path) -> set[str]:
    """The names of the profiles in an SQLite file, which must be intact."""
    with closing(sqlite3.connect(file)) as database:
        assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)], f"{file} is damaged"
        return {name for (name,) in database.execute("SELECT name FROM profiles")}


class Member(lxd.Daemon):
    """A daemon of LXD. The label keeps its files apart from those of procedures that run at the same time."""

    def __init__(self, number: int, label: str, library: str) -> None:
        super().__init__(number)
        self.library = library
        self.directory = f"/data/{label}/{self.name}"
        self.log = f"{ROOT}/{self.name}-{label}.log"
        self.path = Path(ROOT + self.directory)
        self.path.mkdir(parents=True)
        self.database = self.path / "database"

    def boot(self) -> None:
        """Starts the daemon and waits until it is ready, which needs a quorum."""
        self.start(self.library)

    def shut_down(self) -> None:
        """Stops the daemon as systemd does. Without a quorum, a daemon may not end by itself."""
        self.process.terminate()
        try:
            status = self.process.wait(STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.kill()
            return
        self.process = None
        # A daemon that cannot hand over its role exits with 1. Any other status is a crash.
        assert status in (0, 1), f"{self.name} ended with {status}"

    def check_alive(self) -> None:
        """A daemon may crash without a word in its log, so only its exit status shows the crash."""
        status = self.process.poll()
        assert status is None, f"{self.name} with {self.library} has ended with {status}"

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Sends a request to the daemon's API. If that starts an operation, waits for its success."""
        with closing(lxd.Connection(str(self.path / "unix.socket"))) as connection:
            connection.request(method, path, json.dumps(body))
            answer = json.load(connection.getresponse())
        if answer["type"] == "error":
            raise lxd.Refused(answer["error"])
        if answer["type"] == "async":
            operation = self.request("GET", f"{answer['operation']}/wait")
            if operation["err"]:
                raise lxd.Refused(operation["err"])
        return answer["metadata"]

    def configure(self, settings: dict[str, object]) -> None:
        self.request("PATCH", "/1.0", {"config": {key: str(value) for key, value in settings.items()}})

    def cluster_command(self, *arguments: str, input: str = "") -> str:
        """Runs `lxd cluster ...` or `incusd cluster ...`."""
        return self.run(self.DAEMON, "cluster", *arguments, input=input, timeout=PATIENCE_S)

    def sql(self, database: str, query: str) -> str:
        """Runs the host's command `sql`, and repeats the command while the database is locked.

        The hosts retry their own transactions, but not this command. So the command fails with any library
        if it meets a write of the host, such as that of a heartbeat. Nothing has been written in that case.
        """
        output = ""

        def has_run() -> bool:
            nonlocal output
            command = *self.CLIENT, "sql", database, query
            try:
                output = self.run(*command, stderr=subprocess.PIPE, timeout=PATIENCE_S)
            except subprocess.CalledProcessError as error:
                assert "database is locked" in error.stderr, f"{query} has failed: {error.stderr}"
                return False
            return True

        eventually(f"the database to be unlocked for {query}", has_run)
        return output

    def known_roles(self) -> dict[str, int]:
        """The role of each address, as the leader's last heartbeat has told this daemon."""
        with closing(sqlite3.connect(self.database / "local.db", timeout=PATIENCE_S)) as local:
            return dict(local.execute("SELECT address, role FROM raft_nodes"))

    def known_leader(self) -> str:
        """The address of the leader that this member's node follows. Empty if the node knows none."""
        with incus.Database(self) as node:
            return node.leader()[1]

    def waits_for_upgrades(self) -> bool:
        return "Wait for other cluster" in Path(self.log).read_text()

    def profiles(self) -> set[str]:
        return {url.rpartition("/")[2] for url in self.request("GET", "/1.0/profiles")}

    def own_profiles(self) -> set[str]:
        """The profiles in this member's own copy of the database."""
        with incus.Database(self) as node, tempfile.TemporaryDirectory() as directory:
            files = node.dump("db.bin")
            if not any(files.values()):
                return set()
            for name, content in files.items():
                Path(directory, name).write_bytes(content)
            return profiles_in(Path(directory, "db.bin"))


class IncusMember(Member, incus.Daemon):
    """A daemon of Incus."""


class Deployment:
    """The members of one cluster, or a single server, and the rows that they must have."""

    def __init__(self, kind: type[Member], label: str, library: str) -> None:
        self.kind, self.label, self.library = kind, label, library
        self.members: list[Member] = []
        self.rows = {"default"}
        self.machines = 0
        self.writes = 0

    def running(self) -> list[Member]:
        return [member for member in self.members if member.process]

    def install(self) -> Member:
        """Starts a daemon on a new machine."""
        self.machines += 1
        member = self.kind(self.machines, self.label, self.library)
        member.boot()
        return member

    def start_server(self) -> Member:
        """Starts a server that is not clustered, with some rows."""
        self.members = [self.install()]
        self.write()
        return self.members[0]

    def enable_clustering(self) -> None:
        [first] = self.members
        settings = {"core.https_address": first.address, **first.FIRST_CONFIG}
        preseed = {"config": settings, "cluster": {"enabled": True, "server_name": first.name}}
        first.run(*first.CLIENT, "init", "--preseed", input=json.dumps(preseed), timeout=PATIENCE_S)
        first.configure({"cluster.offline_threshold": OFFLINE_THRESHOLD_S})

    def start_cluster(self, size: int) -> None:
        """Starts a cluster with three voters and some rows. Further members are stand-bys."""
        self.start_server()
        self.enable_clustering()
        for _ in range(size - 1):
            self.join(self.install())
        self.wait_for_roles(voters=3, standbys=size - 3)
        self.write()

    def join(self, member: Member) -> None:
        sponsor = self.leader()
        # A token lists only members that have answered a recent heartbeat.
        path = f"/1.0/cluster/members/{sponsor.name}"
        eventually(f"{sponsor.name} to be online", lambda: sponsor.request("GET", path)["status"] == "Online")
        settings = {
            "enabled": True,
            "server_name": member.name,
            "server_address": member.address,
            "cluster_address": sponsor.address,
            **member.credentials(sponsor),
        }
        preseed = json.dumps({"cluster": settings})
        member.run(*member.CLIENT, "init", "--preseed", input=preseed, timeout=PATIENCE_S)
        self.members.append(member)

    def remove(self, member: Member, force: bool = False) -> None:
        self.members.remove(member)
        # A forced removal follows an outage. Until its next heartbeat, Incus may then take the leader for
        # unavailable, and refuse to forward the request.
        receiver = self.leader() if force else self.running()[0]
        receiver.request("DELETE", f"/1.0/cluster/members/{member.name}?force={int(force)}")

    def make_heartbeats_rare(self, until_restart: bool = False) -> None:
        leader, key = self.leader(), "cluster.offline_threshold"
        leader.configure({key: RARE_HEARTBEATS_THRESHOLD_S})
        if until_restart:
            # A daemon notices a change by SQL only when it starts.
            leader.sql("global", f"UPDATE config SET value = '{OFFLINE_THRESHOLD_S}' WHERE key = '{key}'")
        # The round of heartbeats that is under way keeps the old interval, and nothing shows its end.
        time.sleep(OFFLINE_THRESHOLD_S / 2)

    def remove_leader(self) -> None:
        """Removes the leader from the cluster while heartbeats are rare, and switches its machine off.

        A leader that removes itself leaves the Raft configuration first, and the host's list of members a
        few seconds later. If its successor sends a heartbeat in between, the host finds a member without a
        Raft node, and adds the node again. That leftover stays for good, whichever library the host uses.
        """
        self.make_heartbeats_rare()
        leader = self.leader()
        try:
            self.remove(leader)
        except lxd.Refused as error:
            # The original libraries elect a successor only after a timeout. If that vote is split, the host
            # gives up before there is a leader, and the operator must finish the removal by force.
            if self.library == cluster.OURS or "leader server found" not in str(error):
                raise
            leader.kill()
            self.leader().request("DELETE", f"/1.0/cluster/members/{leader.name}?force=1")
        else:
            leader.kill()
        self.leader().configure({"cluster.offline_threshold": OFFLINE_THRESHOLD_S})

    def leader(self) -> Member:
        def find() -> Member | None:
            for member in self.running():
                if member.known_leader() == member.address:
                    return member
            return None

        return eventually("a leader", find)

    def roles(self) -> dict[str, int]:
        """The role of each address in the leader's Raft configuration."""
        with incus.Database(self.leader()) as node:
            # `Client.servers` sends the same request, but drops the addresses.
            answer = node.call(16, cluster.word(1), 3)
            servers = [(answer.word(), answer.text(), answer.word()) for _ in range(answer.word())]
        return {address: role for _, address, role in servers}

    def with_role(self, role: int) -> list[Member]:
        roles = eventually("the roles", self.roles)
        return [member for member in self.members if roles.get(member.address) == role]

    def followers(self) -> list[Member]:
        leader = self.leader()
        return [member for member in self.with_role(VOTER) if member is not leader]

    def wait_for_roles(self, voters: int, standbys: int) -> None:
        """Waits until running members have these roles, and until each running member knows the roles."""

        def settled() -> bool:
            for member in self.running():
                member.check_alive()
            roles = self.roles()
            found = [roles.get(member.address) for member in self.running()]
            if None in found or (found.count(VOTER), found.count(STANDBY)) != (voters, standbys):
                raise lxd.Refused(f"the roles are {roles}")
            no_dead_voter = list(roles.values()).count(VOTER) == voters
            return no_dead_voter and all(each.known_roles() == roles for each in self.running())

        eventually(f"{voters} voters and {standbys} stand-bys", settled)

    def write(self, count: int = 5) -> None:
        """Creates rows through each running member in turn."""
        members = self.running()
        for number in range(count):
            self.writes += 1
            self.create(members[number % len(members)], f"row-{self.writes}")

    def create(self, member: Member, name: str) -> None:
        def created() -> bool:
            member.check_alive()
            try:
                member.request("POST", "/1.0/profiles", {"name": name})
            except lxd.Refused as error:
                # An earlier attempt that got no answer may have created the profile.
                if "already exists" not in str(error):
                    raise
            return True

        eventually(f"{member.name} to create {name}", created)
        self.rows.add(name)

    def check_answers(self) -> None:
        """Each running member can write, and returns exactly the expected rows."""
        self.write(len(self.running()))
        for member in self.running():
            found = eventually(f"the rows from {member.name}", member.profiles)
            assert found == self.rows, f"{member.name} lacks {self.rows - found}, adds {found - self.rows}"

    def check(self, voters: int = 3, standbys: int = 0) -> None:
        """The cluster has these roles and every row, and each voter and stand-by has its own copy."""
        self.wait_for_roles(voters, standbys)
        self.check_answers()
        for member in self.with_role(VOTER) + self.with_role(STANDBY):
            if member.process:
                self.wait_for_copy(member)

    def wait_for_copy(self, member: Member) -> None:
        eventually(f"every row in the copy of {member.name}", lambda: member.own_profiles() == self.rows)

    def check_failover(self) -> None:
        """The other members go on with every row when the leader is killed."""
        self.leader().kill()
        self.check_answers()

    def erase(self) -> None:
        in_parallel(Member.kill, self.running())
        shutil.rmtree(f"{ROOT}/data/{self.label}", ignore_errors=True)
