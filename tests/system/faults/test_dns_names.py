"""Servers that are known by names, with a network and a hosts file of their own."""

import time

import pytest

from cluster import wait_for
from harness.served import ServedCluster
from logs import whole_lines

pytestmark = [pytest.mark.long, pytest.mark.inside("own_loopback"), pytest.mark.takes(15)]


@pytest.fixture
def set_hosts(run, work):
    """set_hosts([(7, NAME), ...]) gives NAME the address 127.0.0.7, and removes all other names."""
    hosts = work / "hosts"
    hosts.touch()
    run("mount", "--bind", hosts, "/etc/hosts")
    return lambda names: hosts.write_text("".join(f"127.0.0.{host} {name}\n" for host, name in names))


def is_whole(cluster: ServedCluster, rows: int) -> None:
    addresses = {member.address for member in cluster.members}
    wait_for("all addresses", lambda: set(cluster.roles()) == addresses)
    cluster.exec_repeatable(f"CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES ({rows})")
    assert cluster.query("SELECT count(*) FROM t") == [(rows,)]
    cluster.converge()


def test_one_name_stands_for_all_servers(set_hosts, launch, dqlite, work):
    """The name gets its addresses one by one, and later other ones."""
    with ServedCluster(work, str) as cluster:
        for host in 11, 12, 13:
            cluster.members.append(
                launch("--cluster", "all.test:9001", "--voters", "3", address=f"127.0.0.{host}:9001")
            )
        first = cluster.members[0]
        wait_for("the unknown name", lambda: "all.test:9001 does not answer" in whole_lines(first.log))
        for count in 1, 2:
            set_hosts([(11 + number, "all.test") for number in range(count)])
            dqlite("init", "-s", "all.test:9001", "--timeout=2", code=1)
            assert cluster.find_leader() is None, f"{count} nodes have bootstrapped a cluster"
        set_hosts([(host, "all.test") for host in (11, 12, 13)])
        dqlite("init", "-s", "all.test:9001")
        is_whole(cluster, 1)
        set_hosts([(host, "all.test") for host in (11, 12, 13, 14)])
        cluster.members.append(launch("--cluster", "all.test:9001", address="127.0.0.14:9001"))
        is_whole(cluster, 2)
        for member in cluster.members:
            member.kill()
        for host, member in enumerate(cluster.members, 21):
            member.address = f"127.0.0.{host}:9001"
            member.launch()
        set_hosts([(host, "all.test") for host in (21, 22, 23, 24)])
        is_whole(cluster, 3)


def test_each_server_has_a_name(set_hosts, launch, dqlite, work):
    """Two followers swap their machines, and their names follow later."""
    set_hosts([(31 + number, name) for number in range(3) for name in (f"db{number}.test", "all.test")])
    with ServedCluster(work, str) as cluster:
        for number in range(3):
            listen = f"127.0.0.{31 + number}:9001"
            cluster.members.append(
                launch("--cluster", "all.test:9001", "--listen", listen, address=f"db{number}.test:9001")
            )
        dqlite("init", "-s", "all.test:9001")
        is_whole(cluster, 1)
        one, other = (member for member in cluster.members if member is not cluster.leader())
        # The name of the first leads to the machine of the second, whose own name leads nowhere.
        one.kill()
        other.kill()
        one.options, other.options = (*one.options[:3], "127.0.0.39:9001"), one.options
        one.launch()
        other.launch()
        time.sleep(2)
        hosts = [(int(m.options[3].split(":")[0].split(".")[3]), m.address[:-5]) for m in cluster.members]
        set_hosts(hosts)
        is_whole(cluster, 2)


def test_lists_may_have_other_names_of_the_machines(set_hosts, launch, dqlite, work):
    """Lists name each server by an alias, which also has an address on which nobody listens."""
    set_hosts([(41, "alone.test")] + [(first + n, f"host{n}.test") for first in (51, 61) for n in range(2)])
    with ServedCluster(work, str) as cluster:
        # The name may be about to get more addresses, unless the server is told that it stays alone.
        node = launch("--cluster", "alone.test:9001", address="127.0.0.41:9001")
        cluster.members.append(node)
        wait_for("the wait for more servers", lambda: "1 of 3 answer so far" in whole_lines(node.log))
        dqlite("init", "-s", "alone.test:9001", "--timeout=2", code=1)
        node.kill()
        node.options = (*node.options, "--voters=1")
        node.launch()
        dqlite("init", "-s", "alone.test:9001")
        is_whole(cluster, 1)
    with ServedCluster(work, str) as cluster:
        for host in 51, 52:
            cluster.members.append(
                launch("--cluster", "host0.test:9001,host1.test:9001", address=f"127.0.0.{host}:9001")
            )
        dqlite("init", "-s", "host0.test:9001,host1.test:9001")
        is_whole(cluster, 1)
