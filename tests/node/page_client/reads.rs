//! Cache, read-ahead, leases and maximum staleness.

use dqlite::internals::wire::pages::Operation;
use rusqlite::ffi::{SQLITE_BUSY_RECOVERY, SQLITE_READONLY};

use super::*;

fn is_read(operation: &Operation) -> bool {
    matches!(operation, Operation::Read { .. })
}

fn is_version(operation: &Operation) -> bool {
    matches!(operation, Operation::Version { .. })
}

/// Reads all pages, compares them with the file of the node, and returns the number of READs.
fn scan(served: &Proxied, session: &mut PageSession) -> usize {
    let before = served.proxy.count(is_read);
    let size = session.begin_read().unwrap().size;
    let pages: Vec<u8> = (1..=size).flat_map(|number| page(session, number).unwrap()).collect();
    session.end();
    assert!(served.node.connect().dump(NAME).unwrap() == pages);
    served.proxy.count(is_read) - before
}

/// Reads until a transaction sends nothing.
fn wait_for_lease(served: &Proxied, session: &mut PageSession) {
    wait_until("a lease", || {
        let before = served.proxy.count(is_version);
        counter(session);
        served.proxy.count(is_version) == before
    });
}

#[test]
fn a_scan_reads_ahead_and_later_ones_fetch_only_what_has_changed() {
    let served = Proxied::start();
    let mut session = served.session("");
    assert!(scan(&served, &mut session) <= 10);
    assert_eq!(scan(&served, &mut served.session("")), 0);
    served.write();
    assert_eq!(scan(&served, &mut session), 0, "a few changed pages come with the version");
    served.node.open(NAME).exec("INSERT INTO other VALUES (zeroblob(400000))").unwrap();
    assert!((1..=10).contains(&scan(&served, &mut session)));
}

#[test]
fn scattered_reads_fill_the_cache_in_few_requests_also_while_it_moves_on() {
    let served = Proxied::start();
    let mut reader = served.session("");
    let mut writer = served.session("");
    let file = served.node.connect().dump(NAME).unwrap();
    let size = reader.begin_read().unwrap().size;
    increment(&mut writer).unwrap();
    for position in (0..size).map(|step| step * 151 % size) {
        let expected = file.chunks(PAGE_SIZE).nth(position as usize).unwrap();
        assert!(page(&mut reader, position + 1).unwrap() == expected);
    }
    assert!(served.proxy.count(is_read) < size as usize / 3);
    assert_eq!(scan(&served, &mut writer), 0);
}

#[test]
fn a_scan_reads_ahead_without_a_cache_too() {
    let served = Proxied::start();
    let mut session = served.session("cache_size=0");
    (0..2).for_each(|_| assert!((4..=10).contains(&scan(&served, &mut session))));
}

#[test]
fn a_transaction_keeps_its_version_while_another_one_moves_the_cache() {
    let served = Proxied::start();
    let mut reader = served.session("");
    let mut writer = served.session("");
    let old = reader.begin_read().unwrap();
    increment(&mut writer).unwrap();
    assert_eq!(page(&mut reader, old.size).unwrap()[COUNTER], 0);
    assert_eq!(counter(&mut writer), 1);
    reader.end();
    let new = reader.begin_read().unwrap();
    assert!(new.serial != old.serial && new.generation == old.generation);
    assert_eq!(page(&mut reader, new.size).unwrap()[COUNTER], 1);
}

#[test]
fn a_database_that_was_deleted_and_created_again_is_another_generation() {
    let served = Proxied::start();
    let mut session = served.session("");
    scan(&served, &mut session);
    let old = session.begin_read().unwrap();
    session.end();
    served.node.open(NAME).exec("BEGIN IMMEDIATE; PRAGMA delete_database; COMMIT").unwrap();
    served.node.open(NAME).exec("CREATE TABLE a (n); CREATE TABLE b (n)").unwrap();
    assert_ne!(session.begin_read().unwrap().generation, old.generation);
    session.end();
    scan(&served, &mut session);
}

#[test]
fn a_reader_with_a_lease_sends_nothing_and_still_sees_every_commit() {
    let served = Proxied::start();
    let mut reader = served.session("");
    let mut without = served.session("lease=0");
    for _ in 0..5 {
        wait_for_lease(&served, &mut reader);
        let before = (reader.begin_read().unwrap().serial, served.proxy.count(is_version));
        counter(&mut without);
        assert_eq!(served.proxy.count(is_version), before.1 + 1);
        reader.end();
        served.write();
        assert_ne!(reader.begin_read().unwrap().serial, before.0);
        reader.end();
    }
}

#[test]
fn a_lease_that_nobody_uses_is_returned() {
    let served = Proxied::start();
    served.proxy.state().keeps_leases = true;
    let mut reader = served.session("");
    wait_until("a lease", || {
        counter(&mut reader);
        served.proxy.state().has_kept_lease
    });
    drop(reader);
    wait_until("its return", || served.proxy.state().seen.last() == Some(&Operation::Unlock));
}

#[test]
fn a_cache_answers_until_its_maximum_staleness_also_without_a_server() {
    let served = Proxied::start();
    let sessions = ["max_age=1h", "max_age=any", "max_age=20&timeout=3"].map(|query| served.session(query));
    let [mut stale, mut any, mut fresh] = sessions;
    assert_eq!([&mut stale, &mut any, &mut fresh].map(counter), [0; 3]);
    assert_fails(stale.wait_for_lock(max_wait()), SQLITE_READONLY, "max_age");
    increment(&mut served.session("")).unwrap();
    std::thread::sleep(Duration::from_millis(20));
    assert_eq!([counter(&mut stale), counter(&mut fresh)], [0, 1]);
    wait_until("a refresh", || counter(&mut any) == 1);
    served.proxy.state().is_down = true;
    std::thread::sleep(Duration::from_millis(20));
    assert_fails(fresh.begin_read(), SQLITE_BUSY_RECOVERY, "no leader");
    assert_eq!([counter(&mut stale), counter(&mut any)], [0, 1]);
}

#[test]
fn without_a_majority_a_node_serves_those_who_accept_its_age() {
    let mut cluster = Cluster::of(3);
    cluster.exec(SCHEMA);
    cluster.converge();
    let servers: Vec<_> = cluster.iter().map(|member| member.address).collect();
    let leader = cluster.leader_index();
    cluster[(leader + 1) % 3].stop();
    cluster[leader].stop();
    assert_eq!(counter(&mut session(&servers, "max_age=any")), 0);
    wait_until("the age to pass", || {
        let refusal = session(&servers, "max_age=1&timeout=1").begin_read().err();
        refusal.is_some_and(|error| error.code == SQLITE_BUSY_RECOVERY)
    });
}
