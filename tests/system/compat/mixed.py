"""Clusters in which some nodes run our library and some the C library.

    mixed.py DIRECTORY SCENARIO [SECONDS]

    leaders      every node of every mix of three leads, by a transfer and after the leader was killed
    membership   roles change, leadership moves, nodes are removed and added, on both kinds of leader
    roles        a leader of ours gives C servers their roles, and hands over to them before it stops
    snapshots    a new node and one that was away get a snapshot, from either kind of leader
    reads        only one of ours leads, and C servers, which return no stamps, are all that is left with it
    truncation   a C node is stopped in the middle of truncating its log, and its directory goes on with our library
    processors   one of ours runs on another processor: each leads and sends snapshots to each
    upgrade      every node in turn moves from C to ours and back, under a continuous load, for SECONDS
"""

import itertools
import os
import sys
import threading
import time

from cluster import C, FOREIGN, OURS, PATIENCE_S, QUICK_MS, SPARE, STANDBY, STORED, TRUNCATES, VOTER
from cluster import Client, Cluster, Refused, Session, Work, text, wait_for, word

# C 1.18.1 breaks its own databases when it takes a snapshot of more than one.
DATABASES = ["test.db"] if os.environ.get("PEER_RELEASE") == "1.18.1" else ["test.db", "other.db"]


def leaders(directory, _):
    elected = set()
    for libraries in itertools.product((OURS, C), repeat=3):
        if len(set(libraries)) == 1:
            continue
        with Cluster(directory, QUICK_MS).form(libraries) as cluster:
            cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (step INTEGER PRIMARY KEY, leader INTEGER)")
            written = 0

            def write_once(leader):
                nonlocal written
                written += 1
                cluster.exec_repeatable(f"INSERT OR IGNORE INTO t VALUES ({written}, {leader.id})")

            for member in cluster.members:
                cluster.lead(member)
                write_once(member)
                member.kill()
                successor = cluster.leader()
                elected.add(successor.library)
                write_once(successor)
                member.start(member.library)
                cluster.converge()
            [(found,)] = cluster.query("SELECT count(*) FROM t")
            assert found == written, f"{found} rows of {written}"
            print(f"mixed: {' '.join(libraries)}: each has led and was killed then: ok", flush=True)
    assert elected == {OURS, C}, elected


def membership(directory, _):
    for libraries in ([C, OURS, OURS, C], [OURS, C, C, OURS]):
        with Cluster(directory, QUICK_MS).form(libraries[:3]) as cluster:
            fourth = cluster.join(libraries[3], SPARE)
            cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, leader INTEGER)")
            for step, leader in enumerate(cluster.members[:3]):
                cluster.lead(leader)
                cluster.exec_repeatable(f"INSERT OR IGNORE INTO t VALUES ({step}, {leader.id})")
                for role in (STANDBY, VOTER, SPARE):
                    cluster.on_leader(lambda client, role=role: assign(client, fourth.id, role))
                    expect_roles(cluster, {1: VOTER, 2: VOTER, 3: VOTER, fourth.id: role})
                cluster.converge()
                cluster.on_leader(lambda client: remove(client, fourth.id))
                expect_roles(cluster, {1: VOTER, 2: VOTER, 3: VOTER})
                cluster.add(fourth, SPARE)
                # A C leader hands over to a C follower that has not written the last entries yet, and a C follower
                # that becomes leader meanwhile never uses a configuration among them.
                expect_roles(cluster, {1: VOTER, 2: VOTER, 3: VOTER, fourth.id: SPARE})
            # The fourth takes the place of a voter.
            cluster.add(fourth, VOTER)
            gone = cluster.members[0]
            cluster.lead(fourth)
            gone.stop()
            cluster.on_leader(lambda client: remove(client, gone.id))
            expect_roles(cluster, {2: VOTER, 3: VOTER, fourth.id: VOTER})
            cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (10, 4)")
            cluster.converge()
            print(f"mixed: membership, nodes 1 to 4 are {' '.join(libraries)}: ok", flush=True)


def assign(client, id, role):
    if client.servers()[id] != role:
        client.assign(id, role)


def remove(client, id):
    if id in client.servers():
        client.remove(id)


def expect_roles(cluster, roles):
    """As every node tells it that follows the log. A spare does not: it need not learn that it became one."""

    def told():
        for member in cluster.members:
            if member.running() and roles.get(member.id, SPARE) != SPARE:
                with Client(member.address) as client:
                    if client.servers() != roles:
                        return False
        return True

    wait_for(f"roles {roles}", told)


def roles(directory, _):
    os.environ["MEMBER_MANAGES_ROLES"] = "1"
    with Cluster(directory, QUICK_MS).form([OURS]) as cluster:
        first = cluster.members[0]
        second, third, fourth = (cluster.join(library, SPARE) for library in (C, C, OURS))
        # Three voters; of equals those that were added first.
        expect_roles(cluster, {1: VOTER, 2: VOTER, 3: VOTER, 4: SPARE})
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY)")
        third.kill()
        expect_roles(cluster, {1: VOTER, 2: VOTER, 3: SPARE, 4: VOTER})
        third.start(C)
        cluster.lead(first)
        first.stop()
        expect_roles(cluster, {1: SPARE, 2: VOTER, 3: VOTER, 4: VOTER})
        cluster.lead(second)
        first.start(OURS)
        # The leader is a C node, which is asked to change the roles, and manages none itself.
        fourth.stop()
        expect_roles(cluster, {1: VOTER, 2: VOTER, 3: VOTER, 4: SPARE})
        cluster.exec_repeatable("INSERT OR IGNORE INTO t VALUES (1)")
        cluster.converge()
        print("mixed: roles of C servers are managed and taken over: ok", flush=True)
    del os.environ["MEMBER_MANAGES_ROLES"]


def snapshots(directory, _):
    for leader, follower in ((OURS, C), (C, OURS)):
        with Cluster(directory, QUICK_MS, threshold=32, trailing=32).form([leader]) as cluster:
            for database in DATABASES:
                cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, data BLOB)", database)
            fill(cluster, 300)
            late = cluster.join(follower)
            third = cluster.join(leader)
            cluster.lead(cluster.members[0])
            assert cluster.converge()[2]
            for end in (late.kill, late.stop):
                end()
                fill(cluster, 200)
                cluster.exec_repeatable("DELETE FROM t WHERE n % 3 = 0")
                late.start(follower)
                cluster.converge()
            # What was installed is a base for a leader, and for a restart with the other library.
            cluster.lead(late)
            fill(cluster, 50)
            late.kill()
            late.start(leader)
            cluster.converge()
            third.kill()
            fill(cluster, 100)
            third.start(follower)
            cluster.converge()
            print(f"mixed: snapshots from {leader} to {follower} and on: ok", flush=True)


def fill(cluster, rows):
    """One entry for each row, by turns in each database."""
    sessions = [Session(cluster, 5.0, database) for database in DATABASES]
    for _ in range(rows // len(sessions)):
        for session in sessions:
            wait_for("an insert", lambda: attempt(session, "INSERT INTO t (data) VALUES (randomblob(900))"))
    for session in sessions:
        session.close()


def attempt(session, sql):
    try:
        return [session.call(lambda client: client.exec(sql))]
    except (OSError, Refused):
        return None


def reads(directory, _):
    with Cluster(directory).form([OURS, OURS, C]) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER)")
        for leader, other in ((0, 1), (1, 0)):
            cluster.lead(cluster.members[leader])
            cluster.query("SELECT count(*) FROM t")
            cluster.members[other].kill()
            [(before,)] = cluster.query("SELECT last_index FROM dqlite_status")
            for _ in range(100):
                cluster.query("SELECT count(*) FROM t")
            # The table is up to half a second old, so it may also show some earlier entries as new.
            time.sleep(0.6)
            [(after,)] = cluster.query("SELECT last_index FROM dqlite_status")
            assert after - before < 50, f"{after - before} log entries for 100 reads"
            for _ in range(20):
                assert cluster.on_leader(lambda client: client.query("SELECT 1")) == [(1,)]
                cluster.exec("INSERT INTO t VALUES (1)")
            assert cluster.leader() is cluster.members[leader], "nothing happened to the leader, and it changed"
            cluster.members[other].start(OURS)
            cluster.converge()
        print("mixed: reads with C servers alone beside the leader: ok", flush=True)


def truncation(directory, _):
    with Cluster(directory, latency_ms=60).form([OURS, OURS, C]) as cluster:
        cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER)")
        *others, old = cluster.members
        for turn in range(5):
            cluster.lead(old)
            with Client(old.address) as client:
                client.open("test.db")
                # A new leader executes nothing until a quorum has its first entry. A query waits for that.
                client.query("SELECT count(*) FROM t")
                written = old.traced(STORED)
                for member in others:
                    member.kill()
                # It leads for a while yet and stores this one, and nobody is left to commit it.
                client.send(8, word(0) + text("INSERT INTO t VALUES (-1)"))
                wait_for("the entry on the disk", lambda: old.traced(STORED) > written)
            old.kill()
            for member in others:
                member.start(OURS)
            cluster.exec_repeatable(f"INSERT INTO t SELECT {turn} WHERE NOT EXISTS (SELECT 1 FROM t WHERE n = {turn})")
            old.start(C)
            wait_for("a conflict of the logs", lambda: old.traced(TRUNCATES))
            old.stop()
            old.start(OURS)
            cluster.converge()
            assert cluster.query("SELECT n FROM t ORDER BY n") == [(n,) for n in range(turn + 1)]
            old.stop()
            old.start(C)
        print("mixed: a C node stopped while it truncates goes on with our library: ok", flush=True)


def snapshot_index(member):
    """Returns the last index of the newest snapshot in the directory of a member."""
    names = [name.split("-") for name in os.listdir(member.directory)]
    return max((int(name[2]) for name in names if name[0] == "snapshot" and name[-1].isdigit()), default=0)


def processors(directory, _):
    # An emulated processor is slow.
    patience_s = 4 * PATIENCE_S
    with Cluster(directory, latency_ms=200, threshold=32, trailing=32).form([FOREIGN, OURS, C]) as cluster:
        for database in DATABASES:
            cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY, data BLOB)", database)
        for leader, away in itertools.permutations(cluster.members, 2):
            cluster.lead(leader)
            away.kill()
            # The first snapshot may have begun earlier. The second is newer than the log of the killed node, and
            # after the fourth the trailing entries of the leader are newer, too.
            for _ in range(4):
                before = snapshot_index(leader)
                wait_for("a snapshot", lambda: fill(cluster, 10) or snapshot_index(leader) > before, patience_s)
            away.start(away.library)
            cluster.converge(patience_s)
            assert cluster.leader() is leader and snapshot_index(away) > before, "no snapshot was installed"
            print(f"mixed: {away.library} has got a snapshot from {leader.library}: ok", flush=True)


def upgrade(directory, seconds):
    end = time.monotonic() + seconds
    with Cluster(directory, QUICK_MS, threshold=64, trailing=64).form([C, C, C]) as cluster:
        for database in DATABASES:
            cluster.exec_repeatable("CREATE TABLE IF NOT EXISTS t (n INTEGER PRIMARY KEY)", database)
        stopping = threading.Event()
        acknowledged = [0 for _ in DATABASES]
        work = [Work(lambda i=i: write(cluster, i, acknowledged, stopping)) for i in range(len(DATABASES))]
        turns, led = 0, set()
        for library in itertools.cycle((OURS, C)):
            for member in cluster.members:
                before = list(acknowledged)
                (member.stop if turns % 2 == 0 else member.kill)()
                member.start(library)
                turns += 1
                wait_for(
                    lambda: f"both writers to go on; from {before}, at {acknowledged}",
                    lambda: all(now > then + 2 for now, then in zip(acknowledged, before)),
                )
                led.add(cluster.leader().library)
            check(cluster, acknowledged)
            if library == C and time.monotonic() > end:
                break
        stopping.set()
        for each in work:
            each.finish()
        check(cluster, acknowledged)
        # A C leader tries a snapshot that got lost with a killed node again after 30 s.
        cluster.converge(2 * PATIENCE_S)
        assert led == {OURS, C}, led
        print(f"mixed: upgrade and back, {turns} restarts, {sum(acknowledged)} acknowledged rows, none missing", flush=True)


def write(cluster, writer, acknowledged, stopping):
    session = Session(cluster, 5.0, DATABASES[writer])
    while not stopping.is_set():
        number = acknowledged[writer] + 1
        if attempt(session, f"INSERT OR IGNORE INTO t VALUES ({number})"):
            acknowledged[writer] = number
        time.sleep(0.002)
    session.close()


def check(cluster, acknowledged):
    for database, count in zip(DATABASES, list(acknowledged)):
        [(found,)] = cluster.query(f"SELECT count(*) FROM t WHERE n <= {count}", database)
        assert found == count, f"{database}: {found} rows of {count} acknowledged ones"


SCENARIOS = {
    each.__name__: each
    for each in (leaders, membership, roles, snapshots, reads, truncation, processors, upgrade)
}


def main(directory, scenario, seconds=20):
    # By it `Member.stop` knows the one crash of a C node that is not ours to answer for. Our library ignores it.
    os.environ["LIBRAFT_TRACE"] = "1"
    SCENARIOS[scenario](directory, int(seconds))


main(*sys.argv[1:])
