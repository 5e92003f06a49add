//! Transactions of page clients while the leadership ends by a transfer, a handover or a stop.

use super::*;
use dqlite::internals::wire::pages::Changed;

/// Time after which a leader does not wait for the holder of a lock any more.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Calls `end`, which ends the leadership, while a page client holds the lock. The client must be able to
/// commit, and another one must get neither a lock nor "locked". Returns the failure of that one.
fn end_under_a_lock(leader: &TestNode, end: impl FnOnce() + Send) -> Failure {
    let mut holder = leader.connect();
    let base = holder.lock(Version::NONE, LONG_WAIT_US).unwrap().version;
    let commit = holder.transaction_on(base, "CREATE TABLE t AS SELECT 7 AS x").unwrap();
    let mut watcher = leader.open(NAME);
    let mut newcomer = leader.connect();
    let mut ask = |operation| newcomer.call(page_request("other", operation));
    std::thread::scope(|scope| {
        let refused = scope.spawn(|| {
            wait_until("a refusal", || {
                ask(Operation::Lock { held: base, wait_us: 0 }).and_then(|_| ask(Operation::Unlock)).err()
            })
        });
        let begin = Instant::now();
        scope.spawn(end);
        let paused = "SELECT 1 FROM dqlite_statements WHERE waits_for = 'leadership' AND running_ms > 50";
        wait_until("the newcomer waits", || !watcher.query(paused).is_ok_and(|rows| rows.is_empty()));
        let committed = holder.commit(&commit);
        assert!(committed.is_ok() || begin.elapsed() >= DRAIN_TIMEOUT, "{committed:?}");
        refused.join().unwrap()
    })
}

#[test]
fn an_admin_request_that_ends_the_leadership_lets_the_holder_of_the_lock_commit() {
    for order in [Request::Transfer { id: 2 }, Request::Assign { id: 1, role: Some(SPARE) }] {
        let cluster = Cluster::with_latency(2, 1000);
        let leader = &cluster[0];
        let end = || drop(leader.connect().call(order).unwrap());
        assert_eq!(end_under_a_lock(leader, end).code, failure::CODE_NOT_LEADER);
    }
}

#[test]
fn a_handover_and_a_stop_let_the_holder_of_the_lock_commit() {
    let cluster = Cluster::with_latency(2, 1000);
    let leader = &cluster[0];
    // The server keeps its vote, which the result reports.
    let refused = end_under_a_lock(leader, || drop(leader.raw().handover()));
    assert_eq!(refused.code, failure::CODE_NOT_LEADER);

    let lone = lone_node();
    assert_ne!(end_under_a_lock(&lone, || lone.raw().stop().unwrap()).code, result_code::BUSY);
}

#[test]
fn the_next_leader_has_the_versions_that_page_clients_have_read_on_the_last_one() {
    let cluster = Cluster::with_latency(2, 1000);

    cluster.exec(&format!("CREATE TABLE t (x); {}", insert_pages(20)));
    let mut client = cluster[0].connect();
    let mut states = Vec::new();
    for (number, sql) in
        ["UPDATE t SET x = 1", &insert_pages(5), "VACUUM", "DELETE FROM t"].iter().enumerate()
    {
        let version = client.version(Version::NONE).version;
        states.push((version, client.file(version).unwrap()));
        match number % 2 {
            0 => cluster.exec(sql),
            _ => drop(client.write(sql).unwrap()),
        }
    }
    let changes: Vec<_> = states.iter().map(|(version, _)| client.version(*version).changed).collect();
    assert!(!changes.contains(&Changed::All));
    client.call(Request::Transfer { id: 2 }).unwrap();
    let mut client = cluster[1].connect();
    for ((version, file), changed) in states.iter().zip(changes) {
        assert!(client.file(*version).unwrap() == *file, "{version:?}");
        assert_eq!(client.version(*version).changed, changed);
    }
    cluster.on_leader(|leader| {
        leader.delete_database();
        Ok(())
    });
    cluster.on_leader(|leader| leader.write("CREATE TABLE u (x)"));
    client.call(Request::Transfer { id: 1 }).unwrap();
    assert_eq!(
        cluster[0].connect().version(states[0].0).changed,
        Changed::All,
        "its schema cookies begin anew"
    );
}
