//! Write lock and commits, also if connections break and leaders change.

use std::io::Write;

use dqlite::internals::wire::pages::Operation;
use rusqlite::ffi::{SQLITE_BUSY, SQLITE_BUSY_SNAPSHOT, SQLITE_IOERR_WRITE};

use super::proxy::Cut;
use super::*;

#[test]
fn a_commit_happens_once_wherever_its_connection_is_cut() {
    let served = Proxied::start();
    let mut writer = served.session("");
    let mut reader = served.session("max_age=0");
    let cuts = [Cut::BeforeRequest, Cut::InRequest, Cut::AfterRequest, Cut::BeforeAnswer, Cut::InAnswer];
    let pairs = cuts.iter().flat_map(|first| cuts.map(|second| vec![*first, second]));
    for (count, cuts) in (1..).zip(cuts.map(|cut| vec![cut]).into_iter().chain(pairs)) {
        served.proxy.state().cuts = cuts.clone().into();
        served.proxy.state().seen.clear();
        increment(&mut writer).unwrap();
        assert_eq!([counter(&mut writer), counter(&mut reader)], [count; 2], "{cuts:?}");
        assert_eq!(served.proxy.count(|seen| matches!(seen, Operation::Commit(_))), cuts.len() + 1);
    }
}

#[test]
fn a_commit_in_parts_happens_once_if_its_last_part_or_its_answer_is_lost() {
    let served = Proxied::start();
    served.node.open(NAME).exec("INSERT INTO big VALUES (zeroblob(8000000))").unwrap();
    let mut writer = served.session("");
    for (count, cut) in (1..).zip([Cut::InRequest, Cut::AfterRequest, Cut::BeforeAnswer]) {
        served.proxy.state().cuts = [cut].into();
        increment_with_all_pages(&mut writer);
        assert_eq!(counter(&mut served.session("max_age=0")), count, "{cut:?}");
    }
    assert_eq!(served.proxy.count(|seen| matches!(seen, Operation::Commit(_))), 0);
    assert!(served.proxy.state().cuts.is_empty());
}

#[test]
fn a_commit_that_is_damaged_on_its_way_is_sent_again() {
    let served = Proxied::start();
    served.proxy.state().stray_lines = 2;
    increment(&mut served.session("")).unwrap();
    assert_eq!(served.proxy.count(|seen| matches!(seen, Operation::Commit(_))), 3);
    assert_eq!(counter(&mut served.session("max_age=0")), 1);
}

#[test]
fn a_retried_commit_tells_the_truth_if_another_writer_came_between() {
    let served = Proxied::start();
    let mut writer = served.session("");
    let node = served.node.address;
    for (cut, code, count) in [(Cut::InRequest, Some(SQLITE_IOERR_WRITE), 0), (Cut::BeforeAnswer, None, 1)] {
        served.proxy.state().cuts.push_back(cut);
        served.proxy.state().meanwhile = Some(Box::new(move || write(node)));
        assert_eq!(increment(&mut writer).err().map(|error| error.code), code);
        assert_eq!(counter(&mut writer), count);
    }
    assert_eq!(served.node.open(NAME).integer("SELECT count(*) FROM other"), 2);
}

#[test]
fn a_transaction_that_has_lost_its_lock_keeps_other_sessions_of_the_process_out_for_a_while() {
    let served = Proxied::start();
    let mut writer = served.session("");
    let mut other = served.session("");
    served.proxy.state().cuts.push_back(Cut::BeforeRequest);
    served.proxy.state().meanwhile = Some(Box::new(move || {
        if other.wait_for_lock(Duration::from_millis(300)).unwrap() {
            increment(&mut other).unwrap();
        }
    }));
    increment(&mut writer).unwrap();
    assert_eq!(counter(&mut writer), 1);

    let mut patient = served.session("");
    served.proxy.state().cuts.push_back(Cut::BeforeRequest);
    served.proxy.state().meanwhile = Some(Box::new(move || {
        wait_until("the lock", || patient.wait_for_lock(Duration::from_millis(50)).unwrap());
        increment(&mut patient).unwrap();
    }));
    assert_fails(increment(&mut writer), SQLITE_IOERR_WRITE, "nothing was committed");
    assert_eq!(counter(&mut writer), 2);
}

#[test]
fn a_copy_that_arrives_late_changes_nothing_even_if_the_content_is_the_same_again() {
    let served = Proxied::start();
    let mut writer = served.session("");
    served.proxy.state().cuts.push_back(Cut::Delay);
    increment(&mut writer).unwrap();
    let (size, mut page) = begin_write(&mut writer);
    page[COUNTER] = 0;
    commit(&mut writer, (size, page)).unwrap();
    let mut late = served.node.connect();
    late.stream.write_all(&served.proxy.state().delayed).unwrap();
    late.receive().unwrap();
    assert_eq!(counter(&mut writer), 0);
}

#[test]
fn a_commit_is_unknown_only_if_a_copy_has_no_answer_at_the_time_limit() {
    let served = Proxied::start();
    let mut writer = served.session("timeout=2");
    let written = begin_write(&mut writer);
    served.proxy.state().cuts = [Cut::BeforeAnswer; 1000].into();
    assert_fails(commit(&mut writer, written), LEADERSHIP_LOST, "may or may not be committed");
    served.proxy.state().cuts.clear();
    assert_eq!(counter(&mut served.session("")), 1);
}

#[test]
fn the_write_lock_is_refused_as_for_a_file_and_can_be_waited_for() {
    let served = Proxied::start();
    let mut first = served.session("");
    let mut second = served.session("");
    let written = begin_write(&mut first);
    second.begin_read().unwrap();
    assert_fails(second.lock(), SQLITE_BUSY, "locked");
    assert!(!served.session("").wait_for_lock(Duration::from_millis(5)).unwrap());
    commit(&mut first, written).unwrap();
    assert_fails(second.lock(), SQLITE_BUSY_SNAPSHOT, "");
    assert_eq!(page(&mut second, written.0).unwrap()[COUNTER], 0);
    second.end();
    begin_write(&mut second);
    drop(second);
    first.begin_read().unwrap();
    first.lock().unwrap();
}

#[test]
fn of_equal_pages_the_last_counts_and_a_writer_keeps_its_view() {
    let served = Proxied::start();
    let mut writer = served.session("");
    let (size, new) = begin_write(&mut writer);
    let spilled = [7; PAGE_SIZE];
    let view = writer.commit(size, &[(size, &spilled), (size + 1, &spilled), (size, &new)]).unwrap();
    // A statement that is still open writes again.
    writer.lock().unwrap();
    writer.end();
    served.proxy.state().seen.clear();
    assert_eq!(writer.begin_read().unwrap(), view);
    assert_eq!(page(&mut writer, size).unwrap(), new);
    assert_eq!(served.proxy.count(|seen| matches!(seen, Operation::Read { .. })), 0);
    assert_eq!(served.node.open(NAME).text("PRAGMA integrity_check"), "ok");
}

#[test]
fn an_invalid_transaction_is_refused_and_frees_the_lock() {
    let served = Proxied::start();
    let mut writer = served.session("");
    let junk = [7; PAGE_SIZE];
    let (size, _) = begin_write(&mut writer);
    assert_fails(writer.commit(size, &[(1, &junk)]), SQLITE_IOERR_WRITE, "nothing was committed");
    served.write();
}

#[test]
fn a_commit_in_parts_names_a_leader_without_pages_and_commits_nothing() {
    for old in [proxy::Old::Servers, proxy::Old::Failure] {
        let served = Proxied::start();
        let mut writer = served.session("timeout=2");
        begin_write(&mut writer);
        let junk = [7; PAGE_SIZE];
        let pages: Vec<_> = (1..=3000).map(|number| (number, &junk)).collect();
        served.proxy.state().old = Some(old);
        let error = writer.commit(3000, &pages).unwrap_err().to_string();
        assert!(error.contains("nothing was committed") && error.contains("runs C dqlite"), "{error}");
        served.proxy.state().old = None;
        served.write();
    }
}

#[test]
fn threads_that_share_a_cache_lose_no_update_and_read_their_own() {
    let served = Proxied::start();
    let count = |mut session: PageSession| {
        for _ in 0..25 {
            let written = begin_write(&mut session);
            commit(&mut session, written).unwrap();
            (0..8).for_each(|_| assert!(counter(&mut session) >= written.1[COUNTER]));
        }
    };
    std::thread::scope(|scope| {
        for session in (0..4).map(|_| served.session("")) {
            scope.spawn(move || count(session));
        }
    });
    assert_eq!(counter(&mut served.session("")), 100);
}

#[test]
fn open_transactions_go_on_with_the_next_leader() {
    let mut cluster = Cluster::of(3);
    cluster.exec(SCHEMA);

    // The client learns the other servers from this one.
    let mut writer = session(&[cluster.leader().address], "");
    let written = begin_write(&mut writer);
    cluster.stop_leader();
    page(&mut writer, 100).unwrap();
    commit(&mut writer, written).unwrap();
    assert_eq!(counter(&mut writer), 1);
    cluster.converge();
}

#[test]
fn a_transaction_keeps_its_lock_through_a_late_read_and_a_late_commit() {
    let served = Proxied::start();
    let mut writer = served.session("lease=0&timeout=8");
    let written = begin_write(&mut writer);
    let mut other = served.node.open(NAME);
    other.send(exec_sql("INSERT INTO other VALUES (1)")).unwrap();
    // A link without the lock would be replaced after a quarter of the timeout.
    let request_delay = Some(Duration::from_secs(3));
    served.proxy.state().request_delay = request_delay;
    page(&mut writer, 100).unwrap();
    served.proxy.state().request_delay = request_delay;
    commit(&mut writer, written).unwrap();
    other.receive().unwrap();
    assert_eq!(counter(&mut writer), 1);
}

#[test]
fn a_late_unlock_does_not_refuse_the_next_writer_of_the_process() {
    let served = Proxied::start();
    let mut first = served.session("lease=0");
    let mut second = served.session("lease=0");
    begin_write(&mut first);
    served.proxy.state().request_delay = Some(Duration::from_secs(2));
    first.unlock();
    first.end();
    second.begin_read().unwrap();
    second.lock().unwrap();
}

#[test]
fn a_kept_lock_lets_no_waiting_writer_in_until_it_is_given_up() {
    let served = Proxied::start();
    let mut writer = served.session("");
    writer.keep_lock(true);
    increment(&mut writer).unwrap();
    let mut other = served.node.open(NAME);
    other.send(exec_sql("INSERT INTO other VALUES (1)")).unwrap();
    served.node.open(NAME).wait_for_waiters(1);
    increment(&mut writer).unwrap();
    let written = begin_write(&mut writer);
    assert_eq!(served.node.open(NAME).integer("SELECT count(*) FROM other"), 0);
    writer.keep_lock(false);
    commit(&mut writer, written).unwrap();
    other.receive().unwrap();
    assert_eq!(counter(&mut writer), 3);
}
