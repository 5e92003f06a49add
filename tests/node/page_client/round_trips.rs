//! Requests that transactions need when leases and the idle lock work. A busy machine may let a lease run
//! out, so each test waits for one transaction that needs no more than it should, and checks the data in all.

use dqlite::internals::wire::pages::Operation;
use rusqlite::ffi::SQLITE_BUSY;

use super::*;

/// Writes as SQLite does while nobody else has the lock.
fn increment_at_once(session: &mut PageSession) {
    let size = session.begin_read().unwrap().size;
    session.lock().unwrap();
    let mut page = page(session, size).unwrap();
    page[COUNTER] = page[COUNTER].wrapping_add(1);
    commit(session, (size, page)).unwrap();
}

/// Returns the requests that an action has caused, without those of the lease thread.
fn requests_of(served: &Proxied, action: impl FnOnce()) -> Vec<Operation> {
    served.proxy.state().seen.clear();
    action();
    let seen = std::mem::take(&mut served.proxy.state().seen);
    seen.into_iter().filter(|seen| !matches!(seen, Operation::Watch { .. } | Operation::Unlock)).collect()
}

#[test]
fn a_request_after_idleness_asks_once_and_the_next_connection_not_at_all() {
    let served = Proxied::start();
    let request = || {
        let mut session = served.session("linger=1h");
        (0..10).for_each(|_| assert_eq!(counter(&mut session), 0));
    };
    let is_returned = || served.proxy.state().seen.last() == Some(&Operation::Unlock);
    wait_until("one request for two connections", || {
        served.proxy.state().seen.clear();
        request();
        request();
        let seen = served.proxy.state().seen.clone();
        let has_asked_once = matches!(seen[..], [Operation::Version { .. }]);
        if !has_asked_once {
            std::thread::sleep(Duration::from_millis(300));
        }
        has_asked_once
    });
    wait_until("the return of the unused lease", is_returned);
}

#[test]
fn the_first_answer_brings_the_schema() {
    let served = Proxied::start();
    let mut sql = served.node.open(NAME);
    for number in 0..10 {
        sql.exec(&format!("CREATE TABLE t{number} (a DEFAULT '{}')", "schema".repeat(300))).unwrap();
    }
    let file = served.node.connect().dump(NAME).unwrap();
    let has_text = |image: &[u8]| image.windows(12).any(|text| text == b"schemaschema");
    let schema: Vec<_> = (1..).zip(file.chunks(PAGE_SIZE)).filter(|(_, image)| has_text(image)).collect();
    assert!(schema.len() >= 5);
    let mut session = served.session("");
    let requests = requests_of(&served, || {
        session.begin_read().unwrap();
        schema.iter().for_each(|(number, image)| assert!(page(&mut session, *number).unwrap() == **image));
    });
    assert!(matches!(requests[..], [Operation::Version { .. }]), "{requests:?}");
}

#[test]
fn a_far_lone_writer_waits_for_nothing_but_its_commits_whichever_of_its_connections_writes() {
    let served = Proxied::start();
    let mut sessions = [served.session(""), served.session("")];
    let mut count = 0_u8;
    served.proxy.state().delays_locks = true;
    wait_until("a commit before the answer to its LOCK", || {
        sessions.reverse();
        served.proxy.state().has_overtaken_lock = false;
        let requests = requests_of(&served, || {
            increment_at_once(&mut sessions[0]);
            count = count.wrapping_add(1);
            assert_eq!(counter(&mut sessions[1]), count);
        });
        let has_overtaken = served.proxy.state().has_overtaken_lock;
        has_overtaken && matches!(requests[..], [Operation::Lock { .. }, Operation::Commit(_)])
    });
    // The idle lock keeps nobody out, and hides no commit.
    let before = sessions[0].begin_read().unwrap().serial;
    sessions[0].end();
    served.write();
    assert_ne!(sessions[0].begin_read().unwrap().serial, before);
    sessions[0].end();
    increment_at_once(&mut sessions[0]);
    assert_eq!(counter(&mut served.session("max_age=0")), count.wrapping_add(1));
}

#[test]
fn a_reader_keeps_its_lease_through_a_write_and_gets_the_changed_page_with_it() {
    let served = Proxied::start();
    let mut reader = served.session("");
    // Its own address makes it a client with another cache.
    let mut writer = session(&[served.node.address], "lease=0");
    wait_until("a new state without a request", || {
        let before = (0..10).map(|_| counter(&mut reader)).last().unwrap();
        increment_at_once(&mut writer);
        requests_of(&served, || assert_eq!(counter(&mut reader), before.wrapping_add(1))).is_empty()
    });
}

#[test]
fn a_late_lock_is_refused_at_the_begin_or_its_transaction_commits() {
    for is_far in [false, true] {
        let served = Proxied::start();
        served.proxy.state().delays_locks = is_far;
        let mut writer = served.session("");
        (0..20).for_each(|_| increment_at_once(&mut writer));
        let size = writer.begin_read().unwrap().size;
        let written = (size, page(&mut writer, size).unwrap());
        served.proxy.state().request_delay = Some(Duration::from_millis(600));
        let mut other = served.node.open(NAME);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                wait_until("the late request", || served.proxy.state().request_delay.is_none());
                other.exec("INSERT INTO other VALUES (1)").unwrap();
            });
            match writer.lock() {
                Ok(()) => _ = commit(&mut writer, written).unwrap(),
                Err(refusal) => assert_eq!(refusal.code & 0xff, SQLITE_BUSY),
            }
        });
    }
}
