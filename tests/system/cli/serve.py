"""Nodes of `dqlite serve`: serve.py PROGRAM DIRECTORY [CERTIFICATE], where CERTIFICATE has no suffix."""

import json
import os
import queue
import shutil
import signal
import socket
import subprocess
import sys
import threading

from cluster import PATIENCE_S, STEADY_MS, wait_for
from network import Loopback
from logs import whole_lines

PROGRAM, DIRECTORY, CERTIFICATE = sys.argv[1:]
TLS = ["-c", f"{CERTIFICATE}.crt", "-k", f"{CERTIFICATE}.key"] if CERTIFICATE else []
ADDRESSES = Loopback()


class Service:
    """A node, started as by systemd."""

    def __init__(self, name, *options):
        self.address = ADDRESSES.address(name)
        self.directory = f"{DIRECTORY}/{name}"
        self.options = [f"--network-latency={STEADY_MS}ms", *options]
        self.told = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.told.bind(f"\0{self.directory}")
        self.states = queue.SimpleQueue()
        threading.Thread(target=self.listen, daemon=True).start()
        self.process = None

    def listen(self):
        while True:
            for line in self.told.recv(4096).decode().splitlines():
                self.states.put(line)

    def start(self, is_read=True):
        """Without `is_read`, its output goes to a program that has ended."""
        command = [PROGRAM, "serve", "--dir", self.directory, "--address", self.address, *TLS, *self.options]
        environment = dict(os.environ, NOTIFY_SOCKET=f"@{self.directory}", LIBDQLITE_TRACE="2")
        with open(f"{self.directory}.log", "ab") if is_read else unread() as log:
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        self.expect("READY=1")

    def expect(self, state):
        """Waits until systemd is told this."""
        while self.states.get(timeout=PATIENCE_S) != state:
            pass

    def end(self, number):
        self.process.send_signal(number)
        status = self.process.wait(PATIENCE_S)
        self.process = None
        return status


def unread():
    reader, writer = os.pipe()
    os.close(reader)
    return open(writer, "ab")


def run(command, *arguments, code=0):
    done = subprocess.run([PROGRAM, *command, *TLS, *arguments], capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == code, done
    return done.stdout + done.stderr


def sql(services, text):
    return run(["-s", ",".join(service.address for service in services)], "test", text)


def status(services):
    servers = ",".join(service.address for service in services)
    done = subprocess.run([PROGRAM, "status", "-s", servers, "--json", *TLS], capture_output=True, text=True)
    return json.loads(done.stdout)


def leader(services):
    address = status(services)["leader"]
    return next((service for service in services if service.address == address), None)


def all_vote(services):
    found = status(services)
    roles = [server["role"] for server in found.get("servers", [])]
    return found["result"] == "sound" and roles == ["voter"] * 3


def three_nodes_replicate(services):
    for service in services:
        service.start()
    wait_for("three voters", lambda: all_vote(services))
    sql(services, "CREATE TABLE t (a)")
    sql(services, "INSERT INTO t VALUES (1)")


def a_killed_leader_comes_back(services):
    killed = leader(services)
    assert killed.end(signal.SIGKILL) == -signal.SIGKILL
    sql(services, "INSERT INTO t VALUES (2)")
    killed.start()
    wait_for("three voters", lambda: all_vote(services))


def a_leader_that_is_stopped_hands_over(services):
    for number in (signal.SIGTERM, signal.SIGINT):
        stopped = leader(services)
        others = [service for service in services if service is not stopped]
        assert stopped.end(number) == 0
        stopped.expect("STOPPING=1")
        assert leader(others) in others, "the others have a leader at once"
        sql(others, "INSERT INTO t VALUES (3)")
        stopped.start()
        wait_for("three voters", lambda: all_vote(services))


def a_whole_cluster_starts_again(services):
    for service in services:
        assert service.end(signal.SIGTERM) == 0
    for service in services:
        service.start(is_read=False)
    assert sql(services, "SELECT count(*) FROM t") == "4\n"


def nodes_that_nobody_reads_survive_a_failover(services):
    wait_for("three voters", lambda: all_vote(services))
    killed = leader(services)
    killed.end(signal.SIGKILL)
    sql(services, "INSERT INTO t VALUES (5)")
    killed.start()
    wait_for("three voters", lambda: all_vote(services))
    for service in services:
        assert service.end(signal.SIGTERM) == 0
        service.start()


def a_role_that_the_leader_takes_back_is_no_success(services):
    wait_for("three voters", lambda: all_vote(services))
    other = next(service for service in services if service is not leader(services))
    text = run(["assign", "-s", services[0].address], other.address, "spare", code=1)
    assert "the leader manages the roles" in text and "--voters" in text, text


def a_removed_server_says_so_and_can_join_again(services):
    removed = services[2]
    run(["remove", "-s", services[0].address], removed.address)
    removed.expect("STATUS=Removed from its cluster")
    assert "was removed from this cluster" in run(["status", "-s", removed.address], code=1)
    removed.end(signal.SIGTERM)
    shutil.rmtree(removed.directory)
    removed.start()
    wait_for("three voters", lambda: all_vote(services))


def strangers_are_refused_and_the_log_says_why(services):
    if not CERTIFICATE:
        return
    directory, address = os.path.dirname(CERTIFICATE), services[0].address
    with open(f"{services[0].directory}.log", "rb") as log:
        for name, reason in [
            (None, "it does not encrypt"),
            ("next", "its certificate does not belong to this cluster"),
            ("expired", "its certificate has expired"),
            ("client", "no name in its certificate has rights here"),
        ]:
            since = log.seek(0, os.SEEK_END)
            options = []
            if name:
                # These clients trust the node.
                both = f"{DIRECTORY}/{name}.crt"
                with open(both, "wb") as file:
                    for part in (f"{directory}/{name}.crt", f"{CERTIFICATE}.crt"):
                        with open(part, "rb") as certificate:
                            file.write(certificate.read())
                options = ["-c", both, "-k", f"{directory}/{name}.key"]
            command = [PROGRAM, "status", "-s", address, *options]
            done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
            assert done.returncode != 0, done
            # The node writes its line after it has refused the client.
            is_logged = lambda: any("refused a connection" in line and reason in line for line in whole_lines(log.name, since).splitlines())
            wait_for(f"{reason!r} in the log after {done}", is_logged)


def mistakes_are_explained(services):
    first, second, _ = services
    begin = ["serve", "--dir"]
    refused = [
        # With encryption, the node opens its directory before it listens.
        ([first.directory, "--address", first.address], "this node runs already"),
        ([first.directory, "--address", first.address, "--listen", ADDRESSES.address(9)], "a running node uses"),
        ([first.directory, "--address", ADDRESSES.address(9)], "a running node uses"),
        ([f"{DIRECTORY}/new", "--address", first.address], "another program uses"),
        ([f"{DIRECTORY}/lost", "--address", ADDRESSES.address(9), "--join", "127.0.0.1:1", "--join-timeout", "1"],
         "status -s 127.0.0.1:1"),
        ([f"{first.directory}.log", "--address", ADDRESSES.address(9)], "File exists"),
    ]
    for arguments, reason in refused:
        text = run([*begin, *arguments], code=1)
        assert reason in text, f"{arguments}: {text}"


def programs_can_read_the_events_and_the_log(services):
    service = Service("watched", "--json")
    services.append(service)
    service.start()
    service.expect(f"STATUS=leader {service.address}, this node: voter")
    assert service.end(signal.SIGTERM) == 0
    with open(f"{service.directory}.log") as log:
        lines = [json.loads(line) for line in log]
    assert {"ready", "status", "stopping"} <= {line.get("event") for line in lines}, lines
    assert "this node leads in term 1" in [line.get("message") for line in lines], lines


def main():
    first = Service("1")
    services = [first, *(Service(name, "--join", first.address) for name in "23")]
    try:
        three_nodes_replicate(services)
        a_killed_leader_comes_back(services)
        a_leader_that_is_stopped_hands_over(services)
        a_whole_cluster_starts_again(services)
        nodes_that_nobody_reads_survive_a_failover(services)
        a_role_that_the_leader_takes_back_is_no_success(services)
        a_removed_server_says_so_and_can_join_again(services)
        strangers_are_refused_and_the_log_says_why(services)
        mistakes_are_explained(services)
        programs_can_read_the_events_and_the_log(services)
    finally:
        for service in services:
            if service.process:
                service.process.kill()
                service.process.wait()


main()
