//! Reservations of the write lock for an application that uses its database exclusively, and renewals of that
//! lock. See `src/db/pages/reservation.rs`. The grace period of a reservation begins when the first other
//! writer is refused, so no test depends on a short time.

use super::*;
use dqlite::internals::wire::keep::Keep;
use dqlite::internals::wire::pages::{PageRequest, Wants};

fn reserve(node: &TestNode) -> RawClient {
    let mut client = node.connect();
    client
        .call(Request::Keep(Keep {
            name: NAME.into(),
            versions: Vec::new(),
            reserves_lock: true,
            token: None,
        }))
        .unwrap();
    client
}

fn renew(client: &mut RawClient, kept_lock: bool) -> Result<Response, Failure> {
    let operation = Operation::Lock { held: Version::NONE, wait_us: LONG_WAIT_US };
    let wants = Wants { kept_lock, is_renewal: true, ..Wants::default() };
    client.call(Request::Pages(PageRequest { name: NAME.into(), operation, wants, token: None }))
}

#[test]
fn a_new_leader_keeps_a_reserved_lock_for_its_renewal_until_it_is_given_back() {
    let cluster = Cluster::of(2);
    cluster.exec("CREATE TABLE t (n)");
    cluster.converge();
    let _reservation = reserve(&cluster[1]);
    cluster.transfer(0, 1);
    let mut other = cluster[1].connect();
    let held = wait_until("the new leader", || {
        other.current(Operation::Version { held: Version::NONE, max_age_ms: 0 })
    });
    assert_eq!(other.lock(held.version, 0).unwrap_err().code, result_code::BUSY);

    let mut holder = cluster[1].connect();
    renew(&mut holder, true).unwrap();
    holder.pages(Operation::Unlock).unwrap();
    other.lock(held.version, 0).unwrap();
}

#[test]
fn a_reservation_that_is_not_renewed_only_delays_a_sql_writer() {
    let node = lone_node();
    let mut writer = node.open(NAME);
    writer.exec("CREATE TABLE t (n)").unwrap();
    let _reservation = reserve(&node);
    let mut holder = node.connect();
    renew(&mut holder, true).unwrap();
    let lost_at = Instant::now();
    drop(holder);
    wait_until("the write", || writer.exec("INSERT INTO t VALUES (1)"));
    assert!(lost_at.elapsed() >= Duration::from_secs(3));
}

#[test]
fn only_an_exclusive_user_renews_a_lock_that_the_transaction_timeout_has_taken() {
    let node = lone_node();
    node.open(NAME).exec("CREATE TABLE t (n)").unwrap();
    node.raw().set_transaction_timeout(50).unwrap();
    for kept_lock in [false, true] {
        let mut holder = node.connect();
        renew(&mut holder, kept_lock).unwrap();
        node.connect().lock(Version::NONE, LONG_WAIT_US).unwrap();
        assert_eq!(renew(&mut holder, kept_lock).is_ok(), kept_lock);
    }
}
