//! LOCK, and everything that releases the lane.

use super::*;
use dqlite::internals::wire::pages::Changed;

const HOLDERS: &str = "SELECT count(*) FROM dqlite_connections WHERE page_client AND in_transaction";

#[test]
fn a_lock_that_may_not_wait_is_refused_by_a_writer_and_for_an_old_version() {
    let node = lone_node();
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    let mut other = node.connect();
    let held = client.write("CREATE TABLE t (x)").unwrap().1.version().unwrap();
    other.lock(held, 0).unwrap();
    other.lock(held, 0).unwrap();
    sql.wait_for(&format!("{HOLDERS} AND database = '{NAME}'"), 1);
    assert_eq!(client.lock(held, 0), refusal(failure::DATABASE_LOCKED));
    assert_eq!(client.lock(held, 1000).unwrap_err().code, result_code::BUSY);
    other.pages(Operation::Unlock).unwrap();
    sql.exec("BEGIN; INSERT INTO t VALUES (1)").unwrap();
    assert_eq!(client.lock(held, 0), refusal(failure::DATABASE_LOCKED));
    other.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
    sql.wait_for_waiters(1);
    sql.exec("COMMIT").unwrap();
    let Ok(Response::Version(granted)) = other.receive() else { panic!() };
    assert_eq!(granted.changed, Changed::Pages(vec![2]));
    other.pages(Operation::Unlock).unwrap();
    assert_eq!(client.lock(held, 0), refusal(failure::VERSION_OLD));
    other.lock(granted.version, 0).unwrap();
}

#[test]
fn a_sql_writer_without_a_busy_timeout_waits_for_a_page_client_until_that_disconnects() {
    let node = lone_node();
    let mut writer = node.open(NAME);
    let mut watcher = node.open(NAME);
    let mut client = node.connect();
    client.lock(Version::NONE, LONG_WAIT_US).unwrap();
    writer.send(exec_sql("CREATE TABLE t (x)")).unwrap();
    watcher.wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane' AND lane_ms > 20", 1);
    drop(client);
    writer.receive().unwrap();
}

#[test]
fn a_silent_holder_loses_the_lane_at_the_transaction_timeout_and_its_commit_is_still_checked() {
    let node = lone_node_with(|raw| raw.set_transaction_timeout(20));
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
    let [mut holder, mut waiter] = [cluster[0].connect(), cluster[0].connect()];
    let mut watcher = cluster[0].open(NAME);
    let held = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    waiter.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
    watcher.wait_for_waiters(1);
    cluster.transfer(0, 1);
    assert_eq!(waiter.receive().map(drop), refusal(failure::NOT_LEADER));
    cluster.on_leader(|leader| leader.call(Request::Transfer { id: 1 }));
    cluster.on_leader(|leader| leader.write("CREATE TABLE t (x)"));
    // A session updates its row only after it has answered.
    cluster.leader().open(NAME).wait_for(HOLDERS, 0);
}

#[test]
fn a_client_that_never_waits_gets_the_lock_although_others_always_do() {
    let node = lone_node();
    let mut watcher = node.open(NAME);
    let mut holder = node.connect();
    let mut waiter = node.connect();
    let held = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    let mut connections = [node.connect(), node.connect()];
    let poller = std::thread::spawn(move || {
        wait_until("the lock", || {
            connections.reverse();
            let locked = connections[0].lock(held, 0);
            assert!(locked.is_ok() || locked == refusal(failure::DATABASE_LOCKED), "{locked:?}");
            locked
        })
    });
    while !poller.is_finished() {
        waiter.send(request(Operation::Lock { held, wait_us: LONG_WAIT_US })).unwrap();
        watcher
            .wait_for("SELECT count(*) FROM dqlite_statements WHERE waits_for = 'lane' AND lane_ms > 5", 1);
        holder.pages(Operation::Unlock).unwrap();
        waiter.receive().unwrap();
        std::mem::swap(&mut holder, &mut waiter);
    }
    poller.join().unwrap();
}

#[test]
fn the_first_commit_of_a_database_outlives_the_deletion_of_another_one_and_happens_once() {
    let node = lone_node();
    let mut other = node.open("other");
    other.exec("CREATE TABLE t (x)").unwrap();
    let mut client = node.connect();
    let base = client.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    other.delete_database();
    let commit = client.transaction_on(base, "CREATE TABLE t (x)").unwrap();
    let index = client.commit(&commit).unwrap().index;
    node.open(NAME).delete_database();
    client.lock(Version::NONE, LONG_WAIT_US).unwrap();
    assert_eq!(client.commit(&commit).unwrap().index, index);
    assert!(!client.version(Version::NONE).exists);
}
