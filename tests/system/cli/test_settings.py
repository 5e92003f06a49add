"""Options of `dqlite serve` reach the node, and `dqlite probe` tells its state."""

import time
from pathlib import Path

import pytest

LZ4 = b"\x04\x22\x4d\x18"


def test_snapshots_and_threads(serve):
    from cluster import wait_for

    cluster = serve(1, "--snapshot-trailing=8", "--no-snapshot-compression", "--client-threads=9")
    (node,) = cluster.members

    def snapshots():
        cluster.exec("CREATE TABLE IF NOT EXISTS t (a); INSERT INTO t VALUES (1)")
        return list(node.directory.glob("snapshot-*.meta"))

    wait_for("a snapshot", snapshots)
    threads = [path.read_text() for path in Path(f"/proc/{node.process.pid}/task").glob("*/comm")]
    assert sum(name.startswith("dqlite/client") for name in threads) >= 9
    node.stop()
    first = min(node.directory.glob("snapshot-*.meta"))
    assert int(first.name.split("-")[2]) < 1024 and not first.with_suffix("").read_bytes().startswith(LZ4)


def test_without_auto_recovery_a_damaged_log_ends_the_start(serve, dqlite):
    cluster = serve(3)
    cluster.exec("CREATE TABLE t (a)")
    node = cluster.members[2]
    node.stop()
    last = max(node.directory.glob("0*-0*"))
    content = last.read_bytes()
    last.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    output = dqlite("serve", "--dir", node.directory, "--address", node.address, "--no-auto-recovery", code=1)
    assert last.name in output and last.exists()
    node.start()
    assert not last.exists()


def test_without_role_management_a_new_server_is_a_spare(serve, stage):
    from cluster import VOTER

    cluster = serve(2, "--no-role-management")
    cluster.serve(stage.program, ["--no-role-management"])
    # A node that manages roles has taken its own when it is ready.
    assert [role for _, role in cluster.roles().values()].count(VOTER) == 1


@pytest.mark.long
@pytest.mark.alone
def test_a_low_latency_shortens_the_wait_for_a_silent_leader(serve):
    from cluster import wait_for

    cluster = serve(3, "--network-latency=10")
    old = cluster.leader()
    old.pause()
    begun = time.monotonic()
    cluster.members.remove(old)
    wait_for("a new leader", cluster.find_leader)
    cluster.members.append(old)
    old.resume()
    # The default is at least 3 s.
    assert time.monotonic() - begun < 2


def test_wrong_values_are_refused(dqlite, work):
    for options, code, cause in [
        ("--address=127.0.0.1:0 --network-latency=0.5", 2, "from 1ms to 1h"),
        ("--address=127.0.0.1:0 --client-threads=0", 2, "--client-threads"),
        ("--address=127.0.0.1:0 --snapshot-threshold=9 --snapshot-trailing=8", 1, "fewer than the snapshot"),
        ("--address=127.0.0.1:0 -c a -k b --allow=a=dump,b", 2, "the rights are"),
        ("--cluster=127.0.0.1:1,127.0.0.1:2", 1, "choose one with --address"),
    ]:
        assert cause in dqlite("serve", "--dir=node", *options.split(), code=code)
    assert not (work / "node/info.yaml").exists()


def test_probe(serve, dqlite, stage, free_address):
    """`dqlite probe` succeeds only while its node is ready, and with --alive also without a quorum."""
    from cluster import wait_for
    from harness.processes import succeeds

    cluster, metrics = serve(2), free_address()
    probe = ["probe", "--metrics", metrics, "--timeout=60"]
    assert "no answer" in dqlite(*probe, code=1)
    cluster.serve(stage.program, ["--metrics", metrics])
    cluster.wait_for_voters(3)
    wait_for("readiness", lambda: succeeds(stage.program, *probe))
    second = ["serve", "--dir=second", "--address=127.0.0.1:0", "--metrics", metrics]
    assert f"'{metrics}' for metrics" in dqlite(*second, code=1)
    assert "unexpected argument '-s'" in dqlite("probe", "-s", cluster.members[0].address, code=2)
    for other in cluster.members[:2]:
        other.kill()
    wait_for("the end of readiness", lambda: not succeeds(stage.program, *probe))
    assert "not ready: " in dqlite(*probe, code=1)
    assert dqlite(*probe, "--alive") == "alive\n"
