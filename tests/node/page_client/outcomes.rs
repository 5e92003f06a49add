//! Commits whose answer is lost: the wait for their outcome, and the question by a ticket.

use std::io::Write;
use std::sync::mpsc;

use dqlite::internals::pages::CommitTicket;
use rusqlite::ffi::SQLITE_IOERR_WRITE;

use super::proxy::Cut;
use super::*;

/// Cuts every attempt to send a commit in this way, until the client gives up. Returns the commit's ticket.
fn lose_commit(served: &Proxied, cut: Cut) -> CommitTicket {
    let mut writer = served.session("lease=0");
    let (sender, tickets) = mpsc::channel();
    writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
    writer.set_commit_timeout(Some(Duration::ZERO));
    let written = begin_write(&mut writer);
    let (sender, was_cut) = mpsc::channel();
    served.proxy.state().cuts = [cut; 1000].into();
    served.proxy.state().meanwhile = Some(Box::new(move || sender.send(()).unwrap()));
    assert_fails(commit(&mut writer, written), LEADERSHIP_LOST, "may or may not be committed");
    was_cut.recv_timeout(max_wait()).unwrap();
    let mut state = served.proxy.state();
    // The proxy may not have read the last copy yet.
    state.lost_id = state.last_id;
    state.cuts.clear();
    let [ticket] = tickets.try_iter().collect::<Vec<_>>()[..] else { panic!("not one ticket") };
    ticket
}

/// Restarts the node from a snapshot, so that the ids of earlier commits are only in its log, and no longer
/// in its memory.
pub(super) fn restart_from_snapshot(served: &mut Proxied) {
    let mut other = served.node.open("other");
    other.exec("CREATE TABLE t AS SELECT 0 AS x").unwrap();
    let index = other.integer("SELECT commit_index FROM dqlite_status");
    other.write_until_snapshot("UPDATE t SET x = randomblob(50000)", index);
    served.node.stop();
    served.run();
}

#[test]
fn the_outcome_of_a_staged_commit_is_known_after_a_restart() {
    let mut served = Proxied::start();
    served.node.open(NAME).exec("INSERT INTO big VALUES (zeroblob(8000000))").unwrap();
    let mut writer = served.session("lease=0");
    let (sender, tickets) = mpsc::channel();
    writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
    increment_with_all_pages(&mut writer);
    served.node.stop();
    served.run();
    assert!(served.session("").outcome(&tickets.recv().unwrap()).unwrap());
}

#[test]
fn a_commit_without_a_time_limit_gets_its_outcome_after_an_outage_and_a_restart() {
    // A commit that has not arrived is sent again, because nobody has changed the content since.
    for cut in [Cut::BeforeAnswer, Cut::BeforeRequest] {
        let mut served = Proxied::start();
        let mut writer = served.session("timeout=2");
        let (sender, causes) = mpsc::channel();
        writer.set_commit_timeout(None);
        writer.while_unknown(Box::new(move |cause| sender.send(cause.clone()).unwrap()));
        let written = begin_write(&mut writer);
        served.proxy.state().cuts = [cut; 10_000].into();
        let committing = std::thread::spawn(move || commit(&mut writer, written));
        assert!(causes.recv_timeout(max_wait()).unwrap().message.contains("waits for its outcome"));
        restart_from_snapshot(&mut served);
        served.proxy.state().cuts.clear();
        committing.join().unwrap().unwrap();
        assert_eq!(counter(&mut served.session("")), 1);
    }
}

#[test]
fn a_commit_without_a_time_limit_is_refused_if_it_was_never_sent() {
    let mut node = lone_node();
    node.open(NAME).exec(SCHEMA).unwrap();
    let mut writer = session(&[node.address], "timeout=2");
    writer.set_commit_timeout(None);
    let written = begin_write(&mut writer);
    node.stop();
    assert_fails(commit(&mut writer, written), SQLITE_IOERR_WRITE, "nothing was committed");
}

#[test]
fn a_ticket_finds_its_commit_also_if_the_content_is_the_same_again() {
    let served = Proxied::start();
    let ticket = lose_commit(&served, Cut::BeforeAnswer);
    let mut successor = served.session("");
    assert_eq!(successor.outcome(&ticket), Ok(true));
    let (size, mut page) = begin_write(&mut successor);
    page[COUNTER] = 0;
    commit(&mut successor, (size, page)).unwrap();
    assert_eq!(successor.outcome(&ticket), Ok(true));
}

#[test]
fn a_copy_that_arrives_after_the_answer_no_is_refused() {
    let served = Proxied::start();
    let ticket = lose_commit(&served, Cut::Delay);
    let mut successor = served.session("");
    assert_eq!(successor.outcome(&ticket), Ok(false));
    let mut late = served.node.connect();
    late.stream.write_all(&served.proxy.state().delayed).unwrap();
    assert_eq!(late.receive().unwrap_err().code, result_code::BUSY_SNAPSHOT);
    assert_eq!(successor.outcome(&ticket), Ok(false));
    // Another commit of the same pages is not taken for this one.
    increment(&mut successor).unwrap();
    assert_eq!(successor.outcome(&ticket), Ok(false));
    assert_eq!(counter(&mut successor), 1);
}

#[test]
fn a_ticket_of_the_first_commit_of_a_database_has_an_outcome() {
    let node = lone_node();
    let mut writer = session(&[node.address], "");
    let (sender, tickets) = mpsc::channel();
    writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
    // The counter damages page 1.
    assert_fails(increment(&mut writer), SQLITE_IOERR_WRITE, "nothing was committed");
    assert_eq!(writer.outcome(&tickets.recv().unwrap()), Ok(false));
}
