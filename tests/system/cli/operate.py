"""Administration of a cluster with the program `dqlite`: operate.py DIRECTORY LIBRARY LIBRARY LIBRARY."""

import json
import os
import subprocess
import sys

from cluster import C, PATIENCE_S, SPARE, STANDBY, VOTER, Client, Cluster, Member, wait_for

DIRECTORY, *LIBRARIES = sys.argv[1:]
PROGRAM = os.environ["PROGRAM"]
NOBODY = "127.0.0.1:1"


class Operator:
    """A person with a cluster and the program."""

    def __init__(self, cluster):
        self.cluster = cluster

    def run(self, command, *arguments, code=0):
        """Returns standard output, or standard error if the command is expected to fail."""
        servers = ",".join(member.address for member in self.cluster.members)
        line = [PROGRAM, command, "-s", servers, "--timeout", "5", *map(str, arguments)]
        done = subprocess.run(line, capture_output=True, text=True, timeout=2 * PATIENCE_S)
        assert done.returncode == code, f"{command} {arguments}: {done}"
        return done.stdout + done.stderr

    def refused(self, reason, command, *arguments):
        """The command fails with this text, and changes nothing."""
        before = self.servers()
        text = self.run(command, *arguments, code=1)
        assert reason in text, f"{command} {arguments}: {text}"
        assert self.servers() == before, f"{command} {arguments} left something behind"

    def servers(self):
        return self.cluster.on_leader(lambda client: client.servers())

    def wait_for_agreement(self):
        """A change is complete when a majority has it. The other servers get it a moment later."""

        def agrees(member):
            with Client(member.address) as client:
                return client.servers() == self.servers()

        wait_for("all to have one list of servers", lambda: all(map(agrees, self.cluster.members)))

    def role(self, member):
        return self.servers().get(member.id)


def status_shows_what_each_server_believes(operator, members):
    operator.wait_for_agreement()
    shown = json.loads(operator.run("status", "--json"))
    leader = operator.cluster.leader().address
    assert (shown["result"], shown["leader"], shown["problems"]) == ("sound", leader, []), shown
    assert [server["leader"] for server in shown["servers"]] == [leader] * len(members), shown
    ours = [str(member.id) for member in members if member.library != C]
    compared = ours if len(ours) > 1 else []

    def lines():
        """The servers, once those of this library have applied the same entries, so that their data can be compared."""
        found = [line.split() for line in operator.run("status").splitlines()[3:]]
        return found if [line[1] for line in found if line[-2] == "same"] == compared else None

    for line in wait_for("the data of all servers is compared", lines):
        address, id, role, _, _, believed, lag, _, version = line
        member = operator.cluster.member(int(id))
        assert (role, believed, member.address) == ("voter", leader, address), line
        # Only servers of this library have the tables with both.
        assert (version == "-") == (member.library == C), line
        assert (lag == "-") == (operator.cluster.leader().library == C), line


def weights_can_be_changed_and_shown(operator, members):
    for member, weight in [(members[1], 7), (members[2], 0)]:
        operator.run("weight", member.address, weight)
        shown = json.loads(operator.run("describe", member.id, "--json"))
        assert (shown["id"], shown["weight"], shown["role"]) == (member.id, weight, "voter"), shown


def ghosts_can_be_removed(operator, _):
    """An older tool has added a server that never existed."""
    operator.cluster.on_leader(lambda client: client.add(77, NOBODY))
    assert f"{NOBODY} does not answer" in operator.run("status", code=1)
    operator.refused(f"{NOBODY} does not answer, so it stays a spare", "assign", NOBODY, "voter")
    operator.run("remove", 77)
    assert 77 not in operator.servers()
    operator.refused("no node has the id or address 77", "remove", 77)
    operator.wait_for_agreement()
    operator.run("status")


def leadership_goes_where_it_is_sent(operator, members):
    for member in members:
        operator.run("transfer", member.id)
        assert operator.cluster.leader() is member
    operator.run("transfer")
    assert operator.cluster.leader() is not members[-1]


def servers_join_only_if_they_can(operator, members):
    cluster = operator.cluster
    operator.refused("no node answers", "add", 9, NOBODY)
    operator.refused("is in the cluster already", "add", 9, members[0].address)
    fourth = Member(4, cluster.directory, cluster.settings, cluster.network)
    fourth.start(members[0].library)
    cluster.members.append(fourth)
    # It has the id 4, so it would never follow anybody.
    operator.refused("created with another id than 5", "add", 5, fourth.address, "--role", "voter")
    operator.run("add", 4, fourth.address)
    operator.refused("only a voter can lead", "transfer", 4)
    operator.run("assign", fourth.address, "stand-by")
    assert operator.role(fourth) == STANDBY
    return fourth


def strangers_are_refused(operator, members):
    """A node that has founded a cluster of its own would bring its log along."""
    with Cluster(DIRECTORY) as other:
        other.form([members[0].library])
        operator.refused("belongs to another cluster", "add", 8, other.members[0].address)


def a_drained_server_has_a_successor(operator, fourth):
    leader = operator.cluster.leader()
    text = operator.run("drain", leader.id)
    assert "can be stopped" in text, text
    assert operator.cluster.leader() is not leader
    assert (operator.role(leader), operator.role(fourth)) == (STANDBY, VOTER)
    leader.stop()
    operator.cluster.exec("INSERT INTO t VALUES ('during maintenance')")
    leader.start(leader.library)
    operator.run("assign", leader.id, "voter")
    operator.run("assign", fourth.id, "spare")


def a_change_that_would_stop_the_cluster_is_refused(operator, members):
    lost = next(member for member in members if member is not operator.cluster.leader())
    rest = [member for member in members if member is not lost]
    lost.kill()
    shown = operator.run("status", code=1)
    assert "2 of 3 voters answer, 2 are needed" in shown and f"{lost.address} does not answer" in shown, shown
    for command, *more in [("remove",), ("assign", "spare")]:
        operator.refused("the cluster would stop", command, rest[0].id, *more)
    operator.refused(f"{lost.address} does not answer", "transfer", lost.id)
    # The spare replaces the lost server.
    operator.run("reconfigure", "--standbys", 0, "--yes")
    assert operator.role(lost) == SPARE and list(operator.servers().values()).count(VOTER) == 3
    operator.run("remove", lost.address)


def the_last_majority_is_not_drained(operator):
    lost, *rest = [member for member in operator.cluster.members if member.running()]
    lost.kill()
    operator.refused("do not stop", "drain", rest[0].id)


def a_cluster_without_a_leader_is_shown(operator):
    next(member for member in operator.cluster.members if member.running()).kill()
    shown = wait_for("the end of the leadership", lambda: without_leader(operator))
    assert "1 of 3 voters answer, and 2 are needed" in shown, shown
    text = operator.run("transfer", code=1)
    assert "the cluster has no leader" in text and "status -s" in text, text


def without_leader(operator):
    shown = operator.run("status", code=1)
    return shown if "Leader: none" in shown else None


def main():
    with Cluster(DIRECTORY) as cluster:
        members = list(cluster.form(LIBRARIES).members)
        cluster.exec("CREATE TABLE t (a)")
        operator = Operator(cluster)
        status_shows_what_each_server_believes(operator, members)
        weights_can_be_changed_and_shown(operator, members)
        ghosts_can_be_removed(operator, members)
        leadership_goes_where_it_is_sent(operator, members)
        fourth = servers_join_only_if_they_can(operator, members)
        strangers_are_refused(operator, members)
        a_drained_server_has_a_successor(operator, fourth)
        a_change_that_would_stop_the_cluster_is_refused(operator, members)
        the_last_majority_is_not_drained(operator)
        a_cluster_without_a_leader_is_shown(operator)


main()
