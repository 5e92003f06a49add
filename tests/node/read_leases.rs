//! Read leases on real nodes: the conversation behind WATCH, and everything that must wait for a lease. No
//! test depends on a short time, because a busy machine only makes the waits longer.

use crate::cluster::{Cluster, STANDBY};
use crate::support::{Client, PATIENCE, TestNode};
use dqlite::internals::wire::pages::{Changed, Commit, Current, Operation, PageRequest, Version};
use dqlite::internals::wire::request::Request;
use dqlite::internals::wire::response::Response;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const NAME: &str = "test.db";
const MARK: &str = "read-leases";
const LEASE_MAX: Duration = Duration::from_millis(150);

fn request(operation: Operation) -> Request {
    Request::Pages(PageRequest { name: NAME.into(), operation })
}

fn version_of(response: Response) -> Current {
    let Response::Version(current) = response else { panic!("{response:?}") };
    current
}

fn watch(client: &mut Client) -> Current {
    version_of(client.call(request(Operation::Watch { held: Version::NONE })).unwrap())
}

fn expect_empty(client: &mut Client) {
    assert!(matches!(client.receive(), Ok(Response::Empty)));
}

/// Client with a lease.
struct Holder {
    client: Client,
    current: Current,
    /// End of the lease, without a margin.
    end: Instant,
}

/// Asks until there is a lease.
fn hold(address: SocketAddr) -> Holder {
    let mut client = Client::connect(address).unwrap();
    let begin = Instant::now();
    loop {
        let sent = Instant::now();
        let current = watch(&mut client);
        let lease = Duration::from_micros(current.lease_us);
        assert!(lease <= LEASE_MAX && begin.elapsed() < PATIENCE, "{lease:?}");
        if !lease.is_zero() {
            return Holder { client, current, end: sent + lease };
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Runs an action under a lease whose holder disconnects without returning it.
fn assert_waits(address: SocketAddr, action: impl FnOnce(Version)) {
    let Holder { client, current, end } = hold(address);
    drop(client);
    action(current.version);
    assert_eq!(end.checked_duration_since(Instant::now()), None, "so much was left of the lease");
}

fn node_with_table() -> (TempDir, TestNode, Client) {
    let directory = TempDir::new().unwrap();
    let node = TestNode::start(directory.path());
    let mut sql = node.open(NAME);
    sql.exec("CREATE TABLE t (n)").unwrap();
    (directory, node, sql)
}

#[test]
fn each_lease_is_followed_by_one_empty_and_returned_by_the_next_request() {
    let (directory, node, mut sql) = node_with_table();
    assert!(!directory.path().join(MARK).exists());
    let Holder { mut client, current, .. } = hold(node.address);
    assert!(directory.path().join(MARK).exists());
    let writer = std::thread::spawn(move || sql.exec("INSERT INTO t VALUES (1)").map(|_| sql).unwrap());
    expect_empty(&mut client);
    assert!(matches!(client.call(request(Operation::Unlock)), Ok(Response::Empty)));
    let mut sql = writer.join().unwrap();
    let asked = request(Operation::Version { held: current.version, max_age_ms: 0 });
    assert_eq!(version_of(client.call(asked.clone()).unwrap()).changed, Changed::Pages(vec![2]));

    // A request that comes before the recall.
    let mut client = hold(node.address).client;
    client.send(asked).unwrap();
    expect_empty(&mut client);
    assert_eq!(version_of(client.receive().unwrap()).lease_us, 0);
    // Without a writer, the recall comes for the renewal.
    let mut client = hold(node.address).client;
    expect_empty(&mut client);
    client.call(Request::Leader).unwrap();
    assert!(sql.integer("SELECT read_leases_granted FROM dqlite_status") >= 3);
    assert_eq!(sql.integer("SELECT read_leases FROM dqlite_status"), 0);
}

/// Each case has a node of its own, because a lease that is not returned prevents others for a while.
#[test]
fn writers_of_every_kind_wait_for_a_lease_that_is_not_returned() {
    let delete = "BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT";
    for statement in
        ["INSERT INTO t VALUES (1)", "BEGIN; SELECT 1 FROM t; DROP TABLE t; COMMIT", "VACUUM", delete]
    {
        let (_directory, node, mut sql) = node_with_table();
        assert_waits(node.address, |_| _ = sql.exec(statement).unwrap());
    }
    for wait_us in [0, 1_000_000] {
        let (_directory, node, _) = node_with_table();
        assert_waits(node.address, |held| {
            drop(node.connect().call(request(Operation::Lock { held, wait_us })).unwrap())
        });
    }
    let (_directory, node, _) = node_with_table();
    assert_waits(node.address, |base| {
        let mut writer = node.connect();
        let read = writer.call(request(Operation::Read { version: base, first: 2, count: 1 }));
        let Ok(Response::Pages(images)) = read else { panic!("{read:?}") };
        writer
            .call(request(Operation::Commit(Commit { base, id: 7, size: 2, numbers: vec![2], images })))
            .unwrap();
    });
}

#[test]
fn the_creation_of_a_database_waits_for_a_lease_on_its_absence() {
    let directory = TempDir::new().unwrap();
    let node = TestNode::start(directory.path());
    assert_waits(node.address, |_| _ = node.open(NAME).exec("CREATE TABLE t (n)").unwrap());
}

#[test]
fn a_change_of_the_configuration_and_a_transfer_wait_for_the_leases() {
    let cluster = Cluster::with_latency(3, 200);
    cluster.exec("CREATE TABLE t (n)");
    let leader = &cluster.members[cluster.leader_index()];
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader.id).collect();
    for order in [Request::Assign { id: others[0], role: Some(STANDBY) }, Request::Transfer { id: others[1] }]
    {
        assert_waits(leader.address, |_| drop(Client::connect(leader.address).unwrap().call(order).unwrap()));
    }
}

#[test]
fn a_stop_outlasts_the_leases_and_only_a_start_after_a_crash_waits() {
    let (directory, node, _) = node_with_table();
    assert_waits(node.address, |_| node.node.stop().unwrap());
    let mark = directory.path().join(MARK);
    assert!(!mark.exists());

    std::fs::write(&mark, "").unwrap();
    let begin = Instant::now();
    let node = TestNode::start_with(directory.path(), |node| node.set_read_leases(false).unwrap());
    node.open(NAME).exec("INSERT INTO t VALUES (1)").unwrap();
    assert!(begin.elapsed() >= LEASE_MAX - Duration::from_millis(1));
    node.node.stop().unwrap();
    assert!(!mark.exists());
}

#[test]
fn a_node_without_leases_answers_with_the_version_and_marks_nothing() {
    let directory = TempDir::new().unwrap();
    let node = TestNode::start_with(directory.path(), |node| node.set_read_leases(false).unwrap());
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    for table in 0..20 {
        sql.exec(&format!("CREATE TABLE t{table} (n)")).unwrap();
        let current = watch(&mut client);
        assert_eq!((current.lease_us, current.size), (0, table + 2));
    }
    assert!(!directory.path().join(MARK).exists());
}

#[test]
fn a_node_that_cannot_mark_its_directory_grants_no_lease() {
    let (directory, node, mut sql) = node_with_table();
    std::fs::create_dir(directory.path().join(MARK)).unwrap();
    let mut client = node.connect();
    for _ in 0..20 {
        assert_eq!(watch(&mut client).lease_us, 0);
        sql.exec("INSERT INTO t VALUES (1)").unwrap();
    }
}
