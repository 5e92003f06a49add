"""names.py WORK PROGRAM: servers that are known by names. Runs with a network and a hosts file of its own."""

import subprocess
import sys
import time
from pathlib import Path

from cluster import wait_for
from harness.served import ServedCluster, Server

WORK, PROGRAM = Path(sys.argv[1]), Path(sys.argv[2])
HOSTS = WORK / "hosts"


def set_hosts(names: list[tuple[int, str]]) -> None:
    HOSTS.write_text("".join(f"127.0.0.{host} {name}\n" for host, name in names))


def add(cluster: ServedCluster, address: str, *options: str) -> Server:
    directory = Path(cluster.directory, f"node{len(cluster.members)}")
    cluster.members.append(Server(PROGRAM, directory, address, options))
    return cluster.members[-1]


def launch(server: Server) -> None:
    """Starts a server without waiting for its cluster."""
    server.answers = lambda: True
    server.start()


def is_whole(cluster: ServedCluster, rows: int) -> None:
    addresses = {member.address for member in cluster.members}
    wait_for("all addresses", lambda: set(cluster.roles()) == addresses)
    cluster.exec(f"CREATE TABLE IF NOT EXISTS t (n PRIMARY KEY); REPLACE INTO t VALUES ({rows})")
    assert cluster.query("SELECT count(*) FROM t") == [(rows,)]
    cluster.converge()


def one_name_for_all() -> None:
    """The name gets its addresses one by one, and later other ones."""
    with ServedCluster(WORK, str) as cluster:
        for host in 11, 12, 13:
            launch(add(cluster, f"127.0.0.{host}:9001", "--cluster", "all.test:9001", "--voters", "3"))
        first = cluster.members[0]
        wait_for("the unknown name", lambda: "all.test:9001 does not answer" in first.log.read_text())
        for count in 1, 2:
            set_hosts([(11 + number, "all.test") for number in range(count)])
            time.sleep(1)
            assert cluster.find_leader() is None, f"{count} servers have founded a cluster"
        set_hosts([(host, "all.test") for host in (11, 12, 13)])
        is_whole(cluster, 1)
        set_hosts([(host, "all.test") for host in (11, 12, 13, 14)])
        launch(add(cluster, "127.0.0.14:9001", "--cluster", "all.test:9001"))
        is_whole(cluster, 2)
        for member in cluster.members:
            member.kill()
        for host, member in enumerate(cluster.members, 21):
            member.address = f"127.0.0.{host}:9001"
            launch(member)
        set_hosts([(host, "all.test") for host in (21, 22, 23, 24)])
        is_whole(cluster, 3)


def a_name_for_each() -> None:
    """Two followers swap their machines, and their names follow later."""
    set_hosts([(31 + number, name) for number in range(3) for name in (f"db{number}.test", "all.test")])
    with ServedCluster(WORK, str) as cluster:
        for number in range(3):
            listen = f"127.0.0.{31 + number}:9001"
            launch(add(cluster, f"db{number}.test:9001", "--cluster", "all.test:9001", "--listen", listen))
        is_whole(cluster, 1)
        one, other = (member for member in cluster.members if member is not cluster.leader())
        # The name of the first leads to the machine of the second, whose own name leads nowhere.
        one.kill()
        other.kill()
        one.options, other.options = (*one.options[:3], "127.0.0.39:9001"), one.options
        launch(one)
        launch(other)
        time.sleep(2)
        hosts = [(int(m.options[3].split(":")[0].split(".")[3]), m.address[:-5]) for m in cluster.members]
        set_hosts(hosts)
        is_whole(cluster, 2)


def other_names_of_machines() -> None:
    """Lists name each server by an alias, which also has an address on which nobody listens."""
    set_hosts([(41, "alone.test")] + [(first + n, f"host{n}.test") for first in (51, 61) for n in range(2)])
    with ServedCluster(WORK, str) as cluster:
        launch(add(cluster, "127.0.0.41:9001", "--cluster", "alone.test:9001"))
        is_whole(cluster, 1)
    with ServedCluster(WORK, str) as cluster:
        for host in 51, 52:
            launch(add(cluster, f"127.0.0.{host}:9001", "--cluster", "host0.test:9001,host1.test:9001"))
        is_whole(cluster, 1)


set_hosts([])
subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
subprocess.run(["mount", "--bind", HOSTS, "/etc/hosts"], check=True)
one_name_for_all()
a_name_for_each()
other_names_of_machines()
