"""`dqlite status` and a metric say when the loss of one failure domain would cost the quorum."""

import json
import subprocess
import urllib.request

import pytest

from cluster import PATIENCE_S, STANDBY, STEADY_MS, VOTER, wait_for
from harness.served import ServedCluster


class Zones:
    """Nodes in these failure domains whose roles are assigned by hand. The first three vote."""

    def __init__(self, cluster, program, domains):
        self.cluster = cluster
        self.program = program
        self.metrics_address = cluster.free_address()
        cluster.timing_options = [f"--network-latency={STEADY_MS}ms"]
        for number, domain in enumerate(domains):
            metrics = ["--metrics", self.metrics_address] if number == 0 else []
            server = cluster.serve(program, ["--no-role-management", "--failure-domain", domain, *metrics])
            if number > 0:
                self.assign(server, VOTER if number < 3 else STANDBY)

    def assign(self, server, role):
        self.cluster.on_leader(lambda client: client.assign(server.id, role))

    def status(self, result="sound"):
        """Returns the warnings of `dqlite status`, once it has this result."""

        def report():
            command = [self.program, "status", "-s", self.cluster.servers, "--json"]
            done = subprocess.run(command, capture_output=True, timeout=PATIENCE_S, check=False)
            found = json.loads(done.stdout)
            return found if found["result"] == result else None

        return wait_for(f"the result {result}", report, pause_s=0.2)["warnings"]

    def metric(self):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.metrics_address}/metrics", timeout=PATIENCE_S) as answer:
            lines = answer.read().decode().splitlines()
        [value] = [line.split()[1] for line in lines if line.startswith("dqlite_quorum_in_one_domain ")]
        return int(value)

    def await_domains(self):
        """Waits until the first node, which leads, knows the domains of all nodes."""
        unknown = "SELECT count(*) FROM dqlite_servers WHERE failure_domain IS NULL"
        wait_for("the failure domains", lambda: self.cluster.query(unknown) == [(0,)], pause_s=0.2)


@pytest.fixture
def zones(work, stage, free_address):
    with ServedCluster(work, free_address) as cluster:
        yield lambda *domains: Zones(cluster, stage.program, domains)


@pytest.mark.smoke
def test_a_quorum_in_one_domain_is_a_warning_until_the_voters_are_spread(zones, dqlite):
    site = zones(7, 7, 8, 9)
    first, second, _, fourth = site.cluster.members
    [warning] = site.status()
    voters = f"2 of 3 voters ({first.address}, {second.address})"
    assert warning.startswith(f"Failure domain 7 holds the quorum: it has {voters}")
    assert "dqlite assign" in warning
    assert warning in dqlite("status", "-s", first.address)
    site.await_domains()
    assert site.metric() == 1

    site.assign(fourth, VOTER)
    assert "2 of 4 voters" in site.status()[0]
    assert site.metric() == 1
    site.assign(second, STANDBY)
    assert site.status() == []
    assert site.metric() == 0


def test_the_domain_of_a_voter_that_is_down_is_remembered(zones):
    site = zones(7, 7, 8)
    site.await_domains()
    site.cluster.members[1].kill()
    [warning] = site.status("problems")
    assert "2 of 3 voters" in warning and "at least 3 failure domains" in warning
    assert site.metric() == 1


def test_a_cluster_without_failure_domains_gets_no_warning(zones):
    site = zones(0, 0, 0)
    site.await_domains()
    assert site.status() == []
    assert site.metric() == 0


def test_a_second_drain_does_not_give_the_vote_back_to_the_first_drained_server(serve, dqlite):
    cluster = serve(5)

    def voters():
        return {address for address, (_, role) in cluster.roles().items() if role == VOTER}

    def has_settled():
        roles = [role for _, role in cluster.roles().values()]
        return roles.count(VOTER) == 3 and roles.count(STANDBY) == 2

    # Two nodes that join at once may both promote themselves, and the leader then demotes one of them.
    wait_for("three voters and two stand-bys", has_settled)
    at_first = voters()
    first = min(at_first - {cluster.leader().address})
    dqlite("drain", "-s", cluster.servers, first)
    [second] = voters() - at_first
    dqlite("drain", "-s", cluster.servers, second)
    assert len(voters()) == 3 and not voters() & {first, second}
