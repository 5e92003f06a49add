//! Several nodes in one process, over real sockets and disks: what a cluster promises its clients.

use crate::support::*;
use std::sync::atomic::{AtomicBool, Ordering};

/// Commits a statement at least this many times. Ten in a request save connections.
fn write(cluster: &Cluster, sql: &str, count: usize) {
    (0..count.div_ceil(10)).for_each(|_| cluster.exec(&format!("{sql};").repeat(10)));
}

#[test]
fn a_follower_that_was_away_gets_what_has_left_the_leaders_memory() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (v BLOB)");
    let away = (cluster.leader_index() + 1) % 3;
    cluster[away].stop();
    // Too much for memory, too few entries for a snapshot.
    for _ in 0..24 {
        cluster.exec("INSERT INTO t VALUES (randomblob(1 << 20))");
    }
    // A follower that the quorum needs gets the log, and no difference.
    let other = 3 - away - cluster.leader_index();
    cluster[other].stop();
    cluster[away].start();
    cluster.converge();
}

#[test]
fn three_nodes_hold_the_same_database() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    write(&cluster, "INSERT INTO t VALUES (1)", 50);
    assert!(cluster.integer("SELECT count(*) FROM t") >= 50);
    cluster.converge();
}

#[test]
fn a_new_node_gets_a_snapshot_and_what_came_after() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER, pad BLOB)");
    write(&cluster, "INSERT INTO t VALUES (1, randomblob(500))", 300);
    cluster.join(2, VOTER);
    cluster.join(3, VOTER);
    cluster.exec("INSERT INTO t VALUES (2, NULL)");
    cluster.converge();
}

#[test]
fn a_snapshot_of_many_pieces_arrives_although_the_files_of_the_leader_are_damaged() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER, pad BLOB)");
    write(&cluster, "INSERT INTO t VALUES (1, randomblob(20000))", 200);
    // With the second snapshot the first one has certainly taken the place of the beginning of the log.
    wait_until("two snapshots", || {
        write(&cluster, "INSERT INTO t VALUES (1, randomblob(20000))", 10);
        cluster[0].snapshots().len() >= 2
    });
    cluster.join(2, VOTER);
    cluster.converge();
    assert!(!cluster[1].files("snapshot-").is_empty());
    wait_until("the received file has its name", || cluster[1].files("tmp-").is_empty());
    cluster[1].restart();
    cluster.converge();

    // The end of the frame, its checksum, is the last thing that is read. Either may be the leader.
    for member in cluster.iter() {
        wait_until("no snapshot is written", || member.files("tmp-").is_empty());
        for path in member.snapshots() {
            let mut bytes = std::fs::read(&path).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
    cluster.join(3, STANDBY);
    cluster.converge();
    cluster[2].restart();
    write(&cluster, "INSERT INTO t VALUES (2, NULL)", 130);
    cluster.converge();
}

#[test]
fn nothing_acknowledged_is_lost_when_leaders_stop() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER PRIMARY KEY)");
    let mut acknowledged = 0;
    for round in 0..5 {
        for _ in 0..20 {
            acknowledged += 1;
            cluster.exec_repeatable(&format!("INSERT OR IGNORE INTO t VALUES ({acknowledged})"));
        }
        let leader = cluster.stop_leader();
        cluster.exec_repeatable(&format!("INSERT OR IGNORE INTO t VALUES ({})", 1000 + round));
        assert_eq!(cluster.integer("SELECT count(*) FROM t WHERE n < 1000"), acknowledged);
        cluster[leader].start();
    }
    cluster.exec("INSERT INTO t VALUES (5000)");
    cluster.converge();
}

#[test]
fn leadership_moves_on_request_and_roles_change() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let old = cluster.leader_index();
    cluster.transfer(old, (old + 1) % 3);
    wait_until("the new leader", || cluster.leader_index() == (old + 1) % 3);
    cluster.exec("INSERT INTO t VALUES (1)");
    let spare = cluster[old].id;
    cluster.on_leader(|leader| leader.assign(spare, SPARE));
    let refused = cluster.on_leader(|leader| Ok(leader.assign(spare, SPARE).err()));
    assert_eq!(refused.unwrap().message, "server role is not valid");
    cluster.on_leader(|leader| leader.call(Request::Remove { id: spare }));
    let removed = cluster.on_leader(|leader| Ok(leader.call(Request::Remove { id: spare }).err()));
    assert_eq!(removed.unwrap().message, "server ID is not valid");
    cluster.exec("INSERT INTO t VALUES (2)");
}

#[test]
fn sessions_of_a_leader_that_steps_down_are_told_and_can_go_on() {
    let cluster = Cluster::of(3);
    cluster.allow_elections();
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let old = cluster.leader_index();
    let mut session = cluster[old].open("test.db");
    session.exec("BEGIN IMMEDIATE").unwrap();
    session.exec("INSERT INTO t VALUES (1)").unwrap();
    session.call(Request::Transfer { id: cluster[(old + 1) % 3].id }).unwrap();
    assert_eq!(session.exec("COMMIT").unwrap_err().code, CODE_NOT_LEADER);
    assert_eq!(cluster.integer("SELECT count(*) FROM t"), 0);
    cluster.exec("INSERT INTO t VALUES (2)");
    cluster.converge();
}

#[test]
fn no_reader_sees_a_sum_that_never_was_while_leaders_change() {
    let cluster = Cluster::of(3);
    cluster.allow_elections();
    cluster.exec("CREATE TABLE t (id INTEGER PRIMARY KEY, v INTEGER); INSERT INTO t VALUES (1, 0), (2, 0)");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..2 {
            let cluster = &cluster;
            let stop = &stop;
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    assert_eq!(cluster.integer("SELECT sum(v) FROM t"), 0);
                }
            });
        }
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                cluster.exec_repeatable(
                    "BEGIN IMMEDIATE; UPDATE t SET v = v + 1 WHERE id = 1; \
                     UPDATE t SET v = v - 1 WHERE id = 2; COMMIT",
                );
            }
        });
        for _ in 0..8 {
            std::thread::sleep(Duration::from_millis(200));
            let _ = cluster.leader().connect().call(Request::Transfer { id: 0 });
        }
        stop.store(true, Ordering::Relaxed);
    });
    cluster.converge();
}

#[test]
#[should_panic(expected = "the term changed")]
fn an_election_fails_a_test_that_has_not_allowed_it() {
    Cluster::of(2).on_leader(|leader| leader.call(Request::Transfer { id: 0 }));
}
