"""A node that needs long for its data shows its progress, blocks nothing, and is not given up."""

import contextlib
import json
import shutil
import socket
import threading
import time

import pytest

from cluster import SPARE, VOTER, Work, wait_for
from logs import whole_lines

MB = 1_000_000


class SlowLine:
    """Forwards `address` to `behind`. Each connection carries `rate` bytes a second in that direction.

    A connection that has carried `throttle_after` bytes only trickles, so that its transfer does not end.
    """

    def __init__(self, address, behind):
        self.address, self.behind = address, behind
        self.rate, self.throttle_after = 1000 * MB, None
        self.listener = socket.create_server(self.split(address))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        threading.Thread(target=self.accept, daemon=True).start()

    @staticmethod
    def split(address):
        host, port = address.split(":")
        return host, int(port)

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self.forward, args=self.listener.accept()[:1], daemon=True).start()

    def forward(self, near):
        with contextlib.suppress(OSError), near, socket.create_connection(self.split(self.behind)) as far:
            back = threading.Thread(target=self.pump, args=(far, near, False), daemon=True)
            back.start()
            self.pump(near, far, True)
            back.join()

    def pump(self, source, sink, is_slow):
        carried = 0
        with contextlib.suppress(OSError):
            while data := source.recv(32768):
                sink.sendall(data)
                carried += len(data)
                is_throttled = self.throttle_after is not None and carried > self.throttle_after
                if is_slow:
                    time.sleep(len(data) / (MB / 10 if is_throttled else self.rate))
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@pytest.fixture
def line(free_address):
    slow = SlowLine(free_address(), free_address())
    yield slow
    slow.listener.shutdown(socket.SHUT_RDWR)
    slow.listener.close()


def fill(cluster, megabytes):
    cluster.exec("CREATE TABLE IF NOT EXISTS t (v)")
    for _ in range(megabytes):
        cluster.exec(f"INSERT INTO t VALUES (randomblob({MB}))")


def join(cluster, launch, line, *options):
    """Starts a node behind the slow line, and waits until the cluster lists it."""
    options = ["--listen", line.behind, *cluster.timing_options, *options]
    new = launch(*options, "--join", cluster.servers, address=line.address)
    new.id = wait_for("the node to join", lambda: cluster.roles().get(new.address))[0]
    return new


def role(cluster, node):
    return cluster.roles().get(node.address, (0, None))[1]


def transfer_under_way(cluster, node, size):
    """Waits until the node has `size` bytes, and returns its transfer, total and percentage."""
    sql = (
        "SELECT transfer, transfer_total, transfer_percent FROM dqlite_servers "
        f"WHERE address = '{node.address}' AND transfer_size >= {size}"
    )
    return wait_for("a transfer", lambda: cluster.query(sql), pause_s=0.1)[0]


@pytest.mark.inside("small_disks")
def test_a_leader_with_a_full_disk_hands_over_while_it_promotes_a_loading_node(
    serve, launch, line, run, work
):
    cluster = serve(3, "--voters", 5)
    cluster.wait_for_voters(3)
    cluster.allow_elections()
    disk = work / "disk"
    disk.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=96m", "tmpfs", disk)
    full = cluster.members[-1]
    full.kill()
    full.move_to(disk)
    full.start()
    cluster.lead(full)
    fill(cluster, 12)
    line.throttle_after = MB
    new = join(cluster, launch, line, "--voters", 5)
    transfer_under_way(cluster, new, MB // 2)
    (disk / "ballast").write_bytes(bytes(shutil.disk_usage(disk).free - 65536))
    wait_for("another leader", lambda: cluster.find_leader() not in (full, None))
    cluster.exec_repeatable("REPLACE INTO t (rowid, v) VALUES (1, 1)")
    assert role(cluster, new) == SPARE


def test_a_dead_node_is_removed_while_its_successor_shows_its_progress(serve, launch, line, dqlite):
    cluster = serve(3)
    fill(cluster, 12)
    dead = next(member for member in cluster.members if member is not cluster.leader())
    dead.kill()
    line.throttle_after = 3 * MB
    new = join(cluster, launch, line)
    _, total, percent = transfer_under_way(cluster, new, 2 * MB)
    assert 12 * MB < total < 13 * MB and 15 < percent < 100
    dqlite("remove", "-s", cluster.leader().address, dead.address)
    status = json.loads(dqlite("status", "-s", cluster.leader().address, "--json"))
    assert [server["address"] for server in status["servers"] if server["loading"]] == [new.address]
    assert f"{new.address} is loading: receiving" in status["warnings"][0]
    wait_for("a line in its log", lambda: "this node is loading: receiving" in whole_lines(new.log))
    assert role(cluster, new) == SPARE
    line.throttle_after = None
    wait_for("its vote", lambda: role(cluster, new) == VOTER)


def test_a_spare_that_dies_during_its_promotion_does_not_delay_the_next_one(serve, launch, line):
    cluster = serve(1, "--voters=2", "--standbys=0")
    fill(cluster, 7)
    line.throttle_after = MB
    first = join(cluster, launch, line)
    assert transfer_under_way(cluster, first, 0)[0] in ("log", "read-back")
    first.kill()
    second = launch("--join", cluster.servers, "--voters=2", *cluster.timing_options)
    # The first promotion fails only after 50 s.
    wait_for("the other node's vote", lambda: role(cluster, second) == VOTER, seconds=40)


@pytest.mark.long
def test_a_voter_with_a_new_disk_is_loading_and_does_not_get_the_leadership(serve, launch, line, dqlite):
    cluster = serve(2)
    old = join(cluster, launch, line)
    cluster.wait_for_voters(3)
    fill(cluster, 12)
    old.kill()
    shutil.rmtree(old.directory)
    line.throttle_after = 3 * MB
    everyone = f"{cluster.servers},{line.address}"
    options = ["--listen", line.behind, "--cluster", everyone, *cluster.timing_options]
    new = launch(*options, address=line.address)
    wait_for("a line in its log", lambda: "this node is loading" in whole_lines(new.log))
    shown = dqlite("status", "-s", cluster.servers, code=1)
    assert "because it is loading: receiving" in shown and " %)" in shown and "another id" not in shown
    assert "because it is loading" in dqlite("transfer", "-s", cluster.servers, new.address, code=1)
    assert not new.was_ready()
    line.throttle_after = None
    wait_for("its readiness", new.was_ready)


@pytest.mark.long
def test_promotions_outlast_the_timeout_of_the_command_while_data_flows(serve, launch, line, dqlite):
    cluster = serve(1, "--no-role-management")
    fill(cluster, 24)
    line.rate = MB
    new = join(cluster, launch, line, "--no-role-management")
    # With --force the command sends one ASSIGN. Without, it first waits for the data of a stand-by.
    assign = ["assign", "-s", cluster.servers, "--timeout=10s", new.address, "voter"]
    outputs = []
    forced = Work(lambda: outputs.append(dqlite(*assign, "--force")))
    outputs.append(dqlite(*assign))
    forced.finish()
    assert all(" %)" in output and "is a voter now" in output for output in outputs), outputs


@pytest.mark.long
def test_a_single_node_is_ready_only_when_it_has_applied_its_log(serve, dqlite):
    cluster = serve(1, "--disk-mode", "--snapshot-threshold=100000", "--snapshot-trailing=100000")
    fill(cluster, 200)
    (node,) = cluster.members
    node.kill()
    node.log.write_text("")
    node.launch()
    wait_for("its readiness", node.was_ready)
    (row,) = json.loads(dqlite("status", "-s", node.address, "--table=status", "--json"))[0]["rows"]
    assert row["applied_index"] == row["last_index"] > 200
