//! LOCK, and everything that releases the lane.

use super::*;
use crate::cluster::Cluster;
use crate::support::TestNode;
use dqlite::internals::wire::pages::Changed;

const HOLDERS: &str = "SELECT count(*) FROM dqlite_connections WHERE page_client AND in_transaction";

#[test]
fn a_lock_that_may_not_wait_is_refused_by_a_writer_and_for_an_old_version() {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start(directory.path());
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let mut other = node.connect();
    let held = client.write("CREATE TABLE t (x)").unwrap().1.version().unwrap();
    other.lock(held, 0).unwrap();
    other.lock(held, 0).unwrap();
    sql.wait_for(&format!("{HOLDERS} AND database = '{NAME}'"), 1);
    assert_eq!(client.lock(held, 0), refusal(failure::DATABASE_LOCKED));
    assert_eq!(client.lock(held, 1000).unwrap_err().code, 5);
    other.pages(Operation::Unlock).unwrap();
    sql.exec("BEGIN; INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(client.lock(held, 0), refusal(failure::DATABASE_LOCKED));
    other.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
    sql.wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane'", 1);
    sql.exec("COMMIT").unwrap();
    let Ok(Response::Version(granted)) = other.receive() else { panic!() };
    assert_eq!(granted.changed, Changed::Pages(vec![2]));
    other.pages(Operation::Unlock).unwrap();
    assert_eq!(client.lock(held, 0), refusal(failure::VERSION_OLD));
    other.lock(granted.version, 0).unwrap();
}

#[test]
fn a_sql_writer_without_a_busy_timeout_waits_for_a_page_client_until_that_disconnects() {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start(directory.path());
    let mut writer = node.open(NAME);
    let mut watcher = node.open(NAME);
    let mut client = node.connect();
    client.lock(Version::NONE, LONG_WAIT_US).unwrap();
    writer.send(Request::ExecSql(crate::support::text("CREATE TABLE t (x)", &[]))).unwrap();
    watcher.wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane' AND lane_ms > 20", 1);
    drop(client);
    writer.receive().unwrap();
}

#[test]
fn a_silent_holder_loses_the_lane_at_the_transaction_timeout_and_its_commit_is_still_checked() {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start_with(directory.path(), |node| node.set_transaction_timeout(20).unwrap());
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    sql.exec("CREATE TABLE t (x)").unwrap();
    let overtaken = client.transaction("INSERT INTO t VALUES (1)");
    client.lock(overtaken.base, 0).unwrap();
    sql.exec("INSERT INTO t VALUES (2)").unwrap();
    assert_eq!(client.commit(&overtaken), refusal(failure::VERSION_OLD));
    let alone = client.transaction("INSERT INTO t VALUES (4)");
    client.lock(alone.base, 0).unwrap();
    sql.exec("DELETE FROM t WHERE x = 0").unwrap();
    client.commit(&alone).unwrap();
    assert_eq!(sql.integer("SELECT sum(x) FROM t"), 6);
}

#[test]
fn the_end_of_the_leadership_releases_the_lane_and_ends_the_wait_for_it() {
    let cluster = Cluster::with_latency(2, 1000);
    let connect = |position: usize| Client::connect(cluster.members[position].address).unwrap();
    let mut holder = connect(0);
    let mut waiter = connect(0);
    let mut watcher = connect(0);
    watcher.open(NAME).unwrap();
    let held = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    waiter.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
    watcher.wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane'", 1);
    connect(0).call(Request::Transfer { id: 2 }).unwrap();
    assert_eq!(waiter.receive().map(drop), refusal(failure::NOT_LEADER));
    cluster.on_leader(|leader| leader.call(Request::Transfer { id: 1 }));
    cluster.on_leader(|leader| leader.write("CREATE TABLE t (x)"));
    // A session updates its row only after it has answered.
    watcher = connect(cluster.leader_index());
    watcher.open(NAME).unwrap();
    watcher.wait_for(HOLDERS, 0);
}

#[test]
fn a_client_that_never_waits_gets_the_lock_although_others_always_do() {
    let directory = tempfile::tempdir().unwrap();
    let node = TestNode::start(directory.path());
    let mut watcher = node.open(NAME);
    let mut holder = node.connect();
    let mut waiter = node.connect();
    let held = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    let mut connections = [node.connect(), node.connect()];
    let poller = std::thread::spawn(move || {
        for attempt in 0.. {
            match connections[attempt % 2].lock(held, 0) {
                Ok(_) => return,
                refused => assert_eq!(refused, refusal(failure::DATABASE_LOCKED)),
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    let begin = Instant::now();
    while !poller.is_finished() {
        assert!(begin.elapsed() < PATIENCE);
        waiter.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
        watcher
            .wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane' AND lane_ms > 5", 1);
        holder.pages(Operation::Unlock).unwrap();
        waiter.receive().unwrap();
        std::mem::swap(&mut holder, &mut waiter);
    }
    poller.join().unwrap();
}
