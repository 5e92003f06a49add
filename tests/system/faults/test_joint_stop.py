"""Hosts of the C API are stopped one right after the other; see src/node/joint_stop.rs."""

import time


def test_the_second_voter_to_stop_keeps_the_quorum_for_the_third(members):
    cluster = members("ours", "ours", "ours")
    second, third, first = cluster.members
    cluster.exec("CREATE TABLE t (n)")
    begin = time.monotonic()
    first.stop()
    # The leader has noticed the closed connection by the time that it has committed this.
    cluster.exec("INSERT INTO t VALUES (1)")
    second.stop()
    assert time.monotonic() - begin >= 2
    third.stop()
