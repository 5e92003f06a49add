//! Transactions that outlast an outage and their process.

use std::sync::mpsc;

use super::outcomes::forget_ids;
use super::proxy::Cut;
use super::*;
use rusqlite::ffi::SQLITE_BUSY_RECOVERY;

fn lasting_session(served: &Proxied) -> PageSession {
    let mut session = served.session("timeout=2&lease=0");
    session.make_resumable();
    session.set_commit_timeout(None);
    session
}

/// Commits, and leaves the transaction open.
fn try_commit(session: &mut PageSession, (size, page): (u32, PageImage)) -> Result<TransactionView, Error> {
    session.commit(size, &[(size, &page)])
}

/// Repeats a commit for which the cluster is away, as the mount does.
fn commit_waiting(session: &mut PageSession, written: (u32, PageImage)) -> Result<TransactionView, Error> {
    wait_until("an answer", || Some(try_commit(session, written)).filter(|answer| !is_away(answer)))
}

fn is_away<T>(answer: &Result<T, Error>) -> bool {
    answer.as_ref().is_err_and(|error| error.code == SQLITE_BUSY_RECOVERY)
}

#[test]
fn a_commit_is_stored_once_after_a_restart_whether_or_not_a_copy_has_arrived() {
    for cut in [None, Some(Cut::BeforeAnswer), Some(Cut::BeforeRequest)] {
        let mut served = Proxied::start();
        let mut writer = lasting_session(&served);
        let (sender, tickets) = mpsc::channel();
        writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
        let written = begin_write(&mut writer);
        let bookmark = writer.bookmark();
        if let Some(cut) = cut {
            let (sender, was_cut) = mpsc::channel();
            served.proxy.state().cuts = [cut; 1000].into();
            served.proxy.state().meanwhile = Some(Box::new(move || sender.send(()).unwrap()));
            writer.set_commit_timeout(Some(Duration::ZERO));
            assert_fails(commit(&mut writer, written), LEADERSHIP_LOST, "may or may not be committed");
            was_cut.recv_timeout(max_wait()).unwrap();
            served.proxy.state().cuts.clear();
        }
        drop(writer);
        forget_ids(&mut served);

        let mut successor = lasting_session(&served);
        successor.resume(bookmark, tickets.try_recv().ok());
        successor.assume_lock();
        commit_waiting(&mut successor, written).unwrap();
        assert_eq!(counter(&mut served.session("")), 1);
    }
}

#[test]
fn a_commit_that_no_leader_gets_can_be_retried() {
    let mut served = Proxied::start();
    let mut writer = lasting_session(&served);
    let written = begin_write(&mut writer);
    served.node.stop();
    // This finds the link closed, so that the commit has no copy in doubt.
    wait_until("the loss of the lock", || is_away(&writer.begin_read()));
    assert!(is_away(&try_commit(&mut writer, written)));
    served.run();
    commit_waiting(&mut writer, written).unwrap();
    assert_eq!(counter(&mut served.session("")), 1);
}

#[test]
fn an_outcome_that_one_leader_has_forgotten_is_told_by_a_later_one() {
    let mut cluster = Cluster::of(2);
    cluster.exec(SCHEMA);
    let addresses = [cluster[0].address, cluster[1].address];
    let mut writer = session(&addresses, "lease=0");
    let (sender, tickets) = mpsc::channel();
    writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
    writer.set_commit_timeout(None);
    increment(&mut writer).unwrap();
    // The first server then has the commit in a snapshot only.
    let first_segment = wait_until("a closed segment", || {
        cluster.exec_repeatable(
            "CREATE TABLE IF NOT EXISTS pad (b); REPLACE INTO pad (rowid, b) VALUES (1, randomblob(500000))",
        );
        cluster[0].files("0000000000000001-").pop()
    });
    wait_until("the end of that segment", || {
        (0..20).for_each(|_| cluster.exec_repeatable("REPLACE INTO pad (rowid, b) VALUES (1, random())"));
        !first_segment.exists()
    });
    cluster[0].stop();
    cluster[0].start();
    let lead = |id| {
        cluster.on_leader(|leader| match cluster.leader().id == id {
            true => Ok(Response::Empty),
            false => leader.call(Request::Transfer { id }),
        })
    };
    lead(1);

    let (sender, causes) = mpsc::channel();
    writer.make_resumable();
    writer.while_unknown(Box::new(move |cause| drop(sender.send(cause.message.clone()))));
    let ticket = tickets.try_iter().last().unwrap();
    let asking = std::thread::spawn(move || writer.outcome(&ticket));
    wait_until("a leader that has forgotten", || {
        causes.try_iter().any(|cause| cause.contains("does not remember"))
    });
    lead(2);
    assert_eq!(asking.join().unwrap(), Ok(true));
}
