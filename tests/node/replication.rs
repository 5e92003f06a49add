//! Several nodes in one process, over real sockets and disks: what a cluster promises its clients.

use crate::cluster::{Cluster, Member};
use crate::support::{Client, PATIENCE};
use dqlite::internals::wire::request::Request;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

#[test]
fn a_follower_that_was_away_gets_what_has_left_the_leaders_memory() {
    let mut cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (v BLOB)");
    let away = (cluster.leader_index() + 1) % 3;
    cluster.members[away].stop();
    // Too much for memory, too few entries for a snapshot.
    for _ in 0..24 {
        cluster.exec("INSERT INTO t VALUES (randomblob(1 << 20))");
    }
    cluster.members[away].start();
    cluster.converge();
}

#[test]
fn three_nodes_hold_the_same_database() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    for _ in 0..50 {
        cluster.exec("INSERT INTO t VALUES (1)");
    }
    assert!(cluster.integer("SELECT count(*) FROM t") >= 50);
    cluster.converge();
}

#[test]
fn a_new_node_gets_a_snapshot_and_what_came_after() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER, pad BLOB)");
    for _ in 0..300 {
        cluster.exec("INSERT INTO t VALUES (1, randomblob(500))");
    }
    cluster.join(2);
    cluster.join(3);
    cluster.exec("INSERT INTO t VALUES (2, NULL)");
    cluster.converge();
}

/// Names in a node's directory that begin like this.
fn files(member: &Member, prefix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(member.directory.path()).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with(prefix)).collect()
}

fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let begin = Instant::now();
    while !condition() {
        assert!(begin.elapsed() < PATIENCE, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn a_snapshot_of_many_pieces_arrives_and_a_damaged_one_does_not() {
    let mut cluster = Cluster::of(1);
    cluster.exec("CREATE TABLE t (n INTEGER, pad BLOB)");
    for _ in 0..200 {
        cluster.exec("INSERT INTO t VALUES (1, randomblob(20000))");
    }
    // With the second snapshot the first one has certainly taken the place of the beginning of the log.
    let is_snapshot = |path: &PathBuf| path.extension().is_none();
    while files(&cluster.members[0], "snapshot-").iter().filter(|path| is_snapshot(path)).count() < 2 {
        cluster.exec("INSERT INTO t VALUES (1, randomblob(20000))");
    }
    cluster.join(2);
    cluster.converge();
    assert!(!files(&cluster.members[1], "snapshot-").is_empty());
    eventually("the received file has its name", || files(&cluster.members[1], "tmp-").is_empty());
    cluster.members[1].stop();
    cluster.members[1].start();
    cluster.converge();

    // The end of the frame, its checksum, is the last thing that is read. Either may be the leader.
    for member in &cluster.members {
        eventually("no snapshot is written", || files(member, "tmp-").is_empty());
        for path in files(member, "snapshot-").into_iter().filter(|path| path.extension().is_none()) {
            let mut bytes = std::fs::read(&path).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }
    cluster.join_as(3, 1);
    let mut tried = 0;
    eventually("it is sent", || {
        tried += usize::from(!files(&cluster.members[2], "tmp-received").is_empty());
        tried > 0
    });
    eventually("it is given up", || files(&cluster.members[2], "tmp-").is_empty());
    assert_eq!(files(&cluster.members[2], "snapshot-"), [] as [PathBuf; 0]);
    // A sound one takes its place.
    for _ in 0..130 {
        cluster.exec("INSERT INTO t VALUES (2, NULL)");
    }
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
            // A repetition after an unknown outcome is not an error.
            cluster.exec(&format!("INSERT OR IGNORE INTO t VALUES ({acknowledged})"));
        }
        let leader = cluster.leader_index();
        cluster.members[leader].stop();
        cluster.exec(&format!("INSERT OR IGNORE INTO t VALUES ({})", 1000 + round));
        assert_eq!(cluster.integer("SELECT count(*) FROM t WHERE n < 1000"), acknowledged);
        cluster.members[leader].start();
    }
    cluster.exec("INSERT INTO t VALUES (5000)");
    cluster.converge();
}

#[test]
fn leadership_moves_on_request_and_roles_change() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let old = cluster.leader_index();
    let target = cluster.members[(old + 1) % 3].id;
    Client::connect(cluster.members[old].address).unwrap().call(Request::Transfer { id: target }).unwrap();
    let begin = Instant::now();
    while cluster.members[cluster.leader_index()].id != target {
        assert!(begin.elapsed() < PATIENCE);
    }
    cluster.exec("INSERT INTO t VALUES (1)");
    let spare = cluster.members[old].id;
    cluster.on_leader(|leader| leader.call(Request::Assign { id: spare, role: Some(2) }));
    let refused =
        cluster.on_leader(|leader| Ok(leader.call(Request::Assign { id: spare, role: Some(2) }).err()));
    assert_eq!(refused.unwrap().message, "server role is not valid");
    cluster.on_leader(|leader| leader.call(Request::Remove { id: spare }));
    let removed = cluster.on_leader(|leader| Ok(leader.call(Request::Remove { id: spare }).err()));
    assert_eq!(removed.unwrap().message, "server ID is not valid");
    cluster.exec("INSERT INTO t VALUES (2)");
}

#[test]
fn sessions_of_a_leader_that_steps_down_are_told_and_can_go_on() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n INTEGER)");
    let old = cluster.leader_index();
    let mut session = Client::connect(cluster.members[old].address).unwrap();
    session.open("test.db").unwrap();
    session.exec("BEGIN IMMEDIATE").unwrap();
    session.exec("INSERT INTO t VALUES (1)").unwrap();
    session.call(Request::Transfer { id: cluster.members[(old + 1) % 3].id }).unwrap();
    assert_eq!(session.exec("COMMIT").unwrap_err().code, 10250);
    assert_eq!(cluster.integer("SELECT count(*) FROM t"), 0);
    cluster.exec("INSERT INTO t VALUES (2)");
    cluster.converge();
}

#[test]
fn no_reader_sees_a_sum_that_never_was_while_leaders_change() {
    let cluster = Cluster::of(3);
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
                cluster.exec(
                    "BEGIN IMMEDIATE; UPDATE t SET v = v + 1 WHERE id = 1; \
                     UPDATE t SET v = v - 1 WHERE id = 2; COMMIT",
                );
            }
        });
        for _ in 0..8 {
            std::thread::sleep(Duration::from_millis(200));
            let leader = cluster.leader_index();
            if let Ok(mut client) = Client::connect(cluster.members[leader].address) {
                let _ = client.call(Request::Transfer { id: 0 });
            }
        }
        stop.store(true, Ordering::Relaxed);
    });
    cluster.converge();
}
