//! Idle locks, and the other additions that a page client may want. No test depends on a short time.

use super::*;
use dqlite::internals::wire::pages::{Changed, PageRequest, Wants};

const KEEPING: Wants = Wants {
    first_pages: false,
    is_renewal: false,
    images_max: 0,
    lease: true,
    idle_lock: true,
    version_if_busy: false,
    kept_lock: false,
    firm_lock: false,
};
const FIRM: Wants = Wants { firm_lock: true, ..KEEPING };
const INSERT: &str = "INSERT INTO t VALUES (1)";

fn lock_wanting(held: Version, wait_us: u64, wants: Wants) -> Request {
    Request::Pages(PageRequest {
        name: NAME.into(),
        operation: Operation::Lock { held, wait_us },
        wants,
        token: None,
    })
}

fn current_of(response: Result<Response, Failure>) -> VersionResponse {
    let Ok(Response::Version(current)) = response else { panic!("{response:?}") };
    current
}

fn node_with_table() -> TestNode {
    let node = lone_node();
    node.open(NAME).exec("CREATE TABLE t (n)").unwrap();
    node
}

/// Client that has the idle lock.
struct Holder {
    client: RawClient,
    version: Version,
    /// Time before which the leader does not take the lock away.
    end: Instant,
}

/// Commits until the answer has the idle lock.
fn keep(node: &TestNode, wants: Wants) -> Holder {
    let mut client = node.connect();
    let (version, end) = wait_until("an idle lock", || {
        let base = current_of(client.call(lock_wanting(Version::NONE, LONG_WAIT_US, wants))).version;
        let commit = client.transaction_on(base, INSERT).unwrap();
        let sent = Instant::now();
        let committed = client.commit(&commit).unwrap();
        if committed.lease_us > 0 && !committed.has_idle_lock {
            assert!(matches!(client.receive(), Ok(Response::Empty)));
        }
        let end = sent + Duration::from_micros(committed.lease_us);
        committed.has_idle_lock.then(|| (committed.version().unwrap(), end))
    });
    Holder { client, version, end }
}

/// None of these writers would wait for an open transaction.
#[test]
fn a_silent_holder_delays_writers_of_every_kind_until_its_lease_ends_and_fails_none() {
    let writers: [fn(&TestNode, Version); 4] = [
        |node, _| _ = node.open(NAME).exec(INSERT).unwrap(),
        |node, _| {
            let mut sql = node.open(NAME);
            sql.send(Request::Patience { wait_ms: 1 }).unwrap();
            sql.exec(INSERT).unwrap();
        },
        |node, held| _ = node.connect().lock(held, 0).unwrap(),
        |node, held| _ = node.connect().lock(held, 1).unwrap(),
    ];
    for write in writers {
        let node = node_with_table();
        let holder = keep(&node, KEEPING);
        write(&node, holder.version);
        assert_eq!(holder.end.checked_duration_since(Instant::now()), None, "so much was left of the lease");
    }
}

#[test]
fn a_transaction_with_the_idle_lock_keeps_it_beyond_the_lease_and_passes_it_on_at_its_commit() {
    let node = node_with_table();
    let Holder { mut client, version, end } = keep(&node, KEEPING);
    client.send(lock_wanting(version, 0, KEEPING)).unwrap();
    assert!(matches!(client.receive(), Ok(Response::Empty)));
    current_of(client.receive());
    std::thread::sleep(end.saturating_duration_since(Instant::now()) + Duration::from_millis(20));
    let mut other = node.connect();
    assert_eq!(other.lock(version, 0), refusal(failure::DATABASE_LOCKED));
    other.send(request(Operation::Lock { held: version, wait_us: LONG_WAIT_US })).unwrap();
    node.open("status").wait_for_waiters(1);
    let commit = client.transaction_on(version, INSERT).unwrap();
    let committed = client.commit(&commit).unwrap();
    assert!(!committed.has_idle_lock);
    assert_eq!(Some(current_of(other.receive()).version), committed.version());
}

#[test]
fn a_lock_brings_the_changed_pages_and_a_wait_in_vain_the_version() {
    let node = node_with_table();
    let mut client = node.connect();
    let held = client.version(Version::NONE).version;
    let mut sql = node.open(NAME);
    sql.exec(&insert_pages(2)).unwrap();
    let file = sql.dump(NAME).unwrap();
    sql.exec("BEGIN IMMEDIATE").unwrap();
    let wants = |images_max| Wants { images_max, version_if_busy: true, ..Wants::default() };
    let refused = current_of(client.call(lock_wanting(held, 1000, wants(3))));
    assert_eq!(refused.changed, Changed::Pages(vec![1, 2, 3, 4]));
    assert!(refused.is_lock_refused && refused.images.is_empty());
    sql.exec("ROLLBACK").unwrap();
    let granted = current_of(client.call(lock_wanting(held, LONG_WAIT_US, wants(4))));
    assert!(!granted.is_lock_refused && granted.images == file);
}

#[test]
fn a_firm_lock_waits_for_a_request_that_arrives_long_after_the_lease() {
    let node = node_with_table();
    let Holder { mut client, version, end } = keep(&node, FIRM);
    let mut other = node.open(NAME);
    other.send(exec_sql(INSERT)).unwrap();
    std::thread::sleep(end.saturating_duration_since(Instant::now()) + Duration::from_millis(700));
    assert!(matches!(client.receive(), Ok(Response::Empty)));
    client.lock(version, 0).unwrap();
    let commit = client.transaction_on(version, INSERT).unwrap();
    client.commit(&commit).unwrap();
    other.receive().unwrap();
}

#[test]
fn a_silent_client_loses_a_firm_lock_at_the_transaction_timeout_and_fails_no_writer() {
    let node = lone_node_with(|raw| raw.set_transaction_timeout(600));
    node.open(NAME).exec("CREATE TABLE t (n)").unwrap();
    let holder = keep(&node, FIRM);
    node.connect().lock(holder.version, 0).unwrap();
    assert!(holder.end.elapsed() >= Duration::from_millis(600));
}
