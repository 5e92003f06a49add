//! Read leases on real nodes: the conversation after WATCH, and everything that must wait for a lease. No
//! test depends on a short time, because a busy machine only makes the waits longer.

use crate::support::*;
use dqlite::internals::wire::pages::{Changed, Operation, PageCommit, Version, VersionResponse};

const NAME: &str = "test.db";
const MARK: &str = "read-leases";
/// Position of the column in `dqlite_status`.
const COMMIT_INDEX: usize = 9;
const LEASE_MAX: Duration = Duration::from_millis(150);

fn version_of(response: Response) -> VersionResponse {
    let Response::Version(current) = response else { panic!("{response:?}") };
    current
}

fn watch(client: &mut RawClient) -> VersionResponse {
    version_of(client.call(page_request(NAME, Operation::Watch { held: Version::NONE })).unwrap())
}

fn expect_empty(client: &mut RawClient) {
    assert!(matches!(client.receive(), Ok(Response::Empty)));
}

/// RawClient with a lease.
struct Holder {
    client: RawClient,
    current: VersionResponse,
    /// End of the lease, without a margin.
    end: Instant,
}

/// Asks until there is a lease.
fn hold(node: &TestNode) -> Holder {
    let mut client = node.connect();
    let (current, end) = wait_until("a lease", || {
        let sent = Instant::now();
        let current = watch(&mut client);
        let lease = Duration::from_micros(current.lease_us);
        assert!(lease <= LEASE_MAX, "{lease:?}");
        (!lease.is_zero()).then_some((current, sent + lease))
    });
    Holder { client, current, end }
}

/// Runs an action under a lease whose holder disconnects without returning it.
fn assert_waits(node: &TestNode, action: impl FnOnce(Version)) {
    let Holder { client, current, end } = hold(node);
    drop(client);
    action(current.version);
    assert_eq!(end.checked_duration_since(Instant::now()), None, "so much was left of the lease");
}

fn node_with_table() -> (TestNode, RawClient) {
    let node = lone_node();
    let mut sql = node.open(NAME);
    sql.exec("CREATE TABLE t (n)").unwrap();
    (node, sql)
}

#[test]
fn each_lease_is_followed_by_one_empty_and_returned_by_the_next_request() {
    let (node, mut sql) = node_with_table();
    assert!(!node.has(MARK));
    let Holder { mut client, current, .. } = hold(&node);
    assert!(node.has(MARK));
    let writer = std::thread::spawn(move || sql.exec("INSERT INTO t VALUES (1)").map(|_| sql).unwrap());
    expect_empty(&mut client);
    assert!(matches!(client.call(page_request(NAME, Operation::Unlock)), Ok(Response::Empty)));
    let mut sql = writer.join().unwrap();
    let asked = page_request(NAME, Operation::Version { held: current.version, max_age_ms: 0 });
    assert_eq!(version_of(client.call(asked.clone()).unwrap()).changed, Changed::Pages(vec![2]));

    // A request that comes before the recall.
    let mut client = hold(&node).client;
    client.send(asked).unwrap();
    expect_empty(&mut client);
    assert_eq!(version_of(client.receive().unwrap()).lease_us, 0);
    // Without a writer, the recall comes for the renewal.
    let mut client = hold(&node).client;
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
        let (node, mut sql) = node_with_table();
        assert_waits(&node, |_| _ = sql.exec(statement).unwrap());
    }
    let (node, _) = node_with_table();
    assert_waits(&node, |base| {
        let mut writer = node.connect();
        let read = writer.call(page_request(NAME, Operation::Read { version: base, first: 2, count: 1 }));
        let Ok(Response::Pages(images)) = read else { panic!("{read:?}") };
        writer
            .call(page_request(
                NAME,
                Operation::Commit(PageCommit { base, id: 7, size: 2, numbers: vec![2], images }),
            ))
            .unwrap();
    });
}

/// The entry reaches the followers while the holder still reads the state before it.
#[test]
fn no_server_shows_a_transaction_before_a_silent_holder_has_lost_its_lease() {
    let cluster = Cluster::of(3);
    cluster.exec("CREATE TABLE t (n)");
    let leader = cluster.leader();
    let mut sql = leader.open(NAME);
    let mut observers: Vec<_> = cluster.iter().map(|node| node.connect()).collect();
    let committed =
        |observer: &mut RawClient| observer.table("dqlite_status")[0][COMMIT_INDEX].parse::<u64>().unwrap();
    cluster.converge();
    let before = observers.iter_mut().map(committed).max().unwrap();
    let holder = hold(leader);
    let writer = std::thread::spawn(move || sql.exec("INSERT INTO t VALUES (1)").map(drop));
    wait_until("the commit", || observers.iter_mut().any(|observer| committed(observer) > before));
    assert_eq!(holder.end.checked_duration_since(Instant::now()), None, "so much was left of the lease");
    writer.join().unwrap().unwrap();
}

#[test]
fn the_creation_of_a_database_waits_for_a_lease_on_its_absence() {
    let node = lone_node();
    assert_waits(&node, |_| _ = node.open(NAME).exec("CREATE TABLE t (n)").unwrap());
}

#[test]
fn a_change_of_the_configuration_and_a_transfer_wait_for_the_leases() {
    let cluster = Cluster::of(3);
    cluster.allow_elections();
    cluster.exec("CREATE TABLE t (n)");
    let leader = cluster.leader();
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader.id).collect();
    for order in [Request::Assign { id: others[0], role: Some(STANDBY) }, Request::Transfer { id: others[1] }]
    {
        assert_waits(leader, |_| drop(leader.connect().call(order).unwrap()));
    }
}

#[test]
fn a_stop_outlasts_the_leases_and_only_a_start_after_a_crash_waits() {
    let (mut node, _) = node_with_table();
    assert_waits(&node, |_| node.raw().stop().unwrap());
    let mark = node.path(MARK);
    assert!(!mark.exists());

    std::fs::write(&mark, "").unwrap();
    let begin = Instant::now();
    node.start_with(|raw| raw.set_read_leases(false));
    // The start commits the whole log, which may end with an entry that was held for a lease.
    assert!(begin.elapsed() >= LEASE_MAX);
    assert_eq!(node.open(NAME).integer("SELECT term FROM dqlite_status"), 1, "it leads without an election");
    node.raw().stop().unwrap();
    assert!(!mark.exists());
}

#[test]
fn a_node_without_leases_answers_with_the_version_and_marks_nothing() {
    let node = lone_node_with(|raw| raw.set_read_leases(false));
    let mut sql = node.open(NAME);
    let mut client = node.connect();
    for table in 0..20 {
        sql.exec(&format!("CREATE TABLE t{table} (n)")).unwrap();
        let current = watch(&mut client);
        assert_eq!((current.lease_us, current.size), (0, table + 2));
    }
    assert!(!node.has(MARK));
}

#[test]
fn a_node_that_cannot_mark_its_directory_grants_no_lease() {
    let (node, mut sql) = node_with_table();
    std::fs::create_dir(node.path(MARK)).unwrap();
    let mut client = node.connect();
    for _ in 0..20 {
        assert_eq!(watch(&mut client).lease_us, 0);
        sql.exec("INSERT INTO t VALUES (1)").unwrap();
    }
}
