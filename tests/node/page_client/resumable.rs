//! Resumable sessions, whose transactions survive an outage of the cluster and the end of their process.
//!
//! `dqlite mount` uses such sessions; see `client/src/pages/session/resumable.rs`. A new worker process of
//! the mount continues a transaction from two records of the old process: the *bookmark* names the version
//! that the transaction reads, and the *ticket* identifies a commit that may already have been sent. In
//! these tests, a second session plays the new process. Each transaction increments a counter, so the counter
//! shows how often a commit was stored.

use std::sync::mpsc;

use rusqlite::ffi::SQLITE_BUSY_RECOVERY;

use super::outcomes::restart_from_snapshot;
use super::proxy::Cut;
use super::*;

/// Opens a resumable session without read leases. It reports an outage after two seconds, but waits without a
/// limit for the outcome of a commit that it may have sent.
fn resumable_session(served: &Proxied) -> PageSession {
    let mut session = served.session("timeout=2&lease=0");
    session.make_resumable();
    session.set_commit_timeout(None);
    session
}

/// Tries to commit, and leaves the transaction open, so that the caller can try again.
fn try_commit(session: &mut PageSession, (size, page): (u32, PageImage)) -> Result<TransactionView, Error> {
    session.commit(size, &[(size, &page)])
}

/// Repeats a commit for as long as no leader can be reached, as the mount does.
fn commit_with_retries(
    session: &mut PageSession,
    written: (u32, PageImage),
) -> Result<TransactionView, Error> {
    wait_until("an answer", || {
        let result = try_commit(session, written);
        if is_outage(&result) { None } else { Some(result) }
    })
}

/// Returns whether a call has failed because no leader has answered in time. Such a call can be retried.
fn is_outage<T>(result: &Result<T, Error>) -> bool {
    result.as_ref().is_err_and(|error| error.code == SQLITE_BUSY_RECOVERY)
}

/// A process ends in the middle of a write transaction, the node restarts, and a new process commits the same
/// transaction. The old process has either not sent its commit, or lost the answer, or lost the request.
#[test]
fn a_resumed_transaction_is_stored_once_whether_or_not_its_first_commit_has_arrived() {
    for cut in [None, Some(Cut::BeforeAnswer), Some(Cut::BeforeRequest)] {
        let mut served = Proxied::start();
        let mut writer = resumable_session(&served);
        let (sender, tickets) = mpsc::channel();
        writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
        let written = begin_write(&mut writer);
        let bookmark = writer.bookmark();
        if let Some(cut) = cut {
            // The proxy cuts every attempt, so the writer gives up without knowing the outcome.
            let (sender, was_cut) = mpsc::channel();
            served.proxy.state().cuts = [cut; 1000].into();
            served.proxy.state().meanwhile = Some(Box::new(move || sender.send(()).unwrap()));
            writer.set_commit_timeout(Some(Duration::ZERO));
            assert_fails(commit(&mut writer, written), LEADERSHIP_LOST, "may or may not be committed");
            was_cut.recv_timeout(max_wait()).unwrap();
            served.proxy.state().cuts.clear();
        }
        drop(writer);
        restart_from_snapshot(&mut served);

        // There is a ticket only if the old process has tried to commit.
        let mut successor = resumable_session(&served);
        successor.resume(bookmark, tickets.try_recv().ok());
        successor.assume_lock();
        commit_with_retries(&mut successor, written).unwrap();
        assert_eq!(counter(&mut served.session("")), 1);
    }
}

#[test]
fn a_commit_that_reaches_no_leader_can_be_retried_after_the_outage() {
    let mut served = Proxied::start();
    let mut writer = resumable_session(&served);
    let written = begin_write(&mut writer);
    served.node.stop();
    // A read makes the session notice that its connection is closed. Otherwise it would send the commit on
    // that connection, and could not know whether the commit has arrived.
    wait_until("the loss of the lock", || is_outage(&writer.begin_read()));
    assert!(is_outage(&try_commit(&mut writer, written)));
    served.run();
    commit_with_retries(&mut writer, written).unwrap();
    assert_eq!(counter(&mut served.session("")), 1);
}

/// Server 1 forgets the id of a commit, because it compacts its log and restarts. Server 2 still knows that
/// id. A resumable session must therefore not give up at the answer of server 1, but ask the next leader too.
#[test]
fn a_later_leader_reports_the_outcome_of_a_commit_that_one_leader_has_forgotten() {
    let mut cluster = Cluster::of(2);
    cluster.exec(SCHEMA);
    let addresses = [cluster[0].address, cluster[1].address];
    let mut writer = session(&addresses, "lease=0");
    let (sender, tickets) = mpsc::channel();
    writer.before_commit(Box::new(move |ticket| sender.send(ticket).unwrap()));
    writer.set_commit_timeout(None);
    increment(&mut writer).unwrap();

    // Large writes close the segment that holds the commit, and many small ones cause the snapshot that
    // replaces this segment. After its restart, server 1 has the commit only in a snapshot, without its id.
    let first_segment = wait_until("a closed segment", || {
        cluster.exec_repeatable(
            "CREATE TABLE IF NOT EXISTS pad (b); REPLACE INTO pad (rowid, b) VALUES (1, randomblob(500000))",
        );
        cluster[0].files("0000000000000001-").pop()
    });
    wait_until("the removal of that segment", || {
        for _ in 0..20 {
            cluster.exec_repeatable("REPLACE INTO pad (rowid, b) VALUES (1, random())");
        }
        !first_segment.exists()
    });
    cluster[0].restart();
    let make_leader = |id| {
        cluster.on_leader(|leader| {
            if cluster.leader().id == id {
                Ok(Response::Empty)
            } else {
                leader.call(Request::Transfer { id })
            }
        })
    };
    make_leader(1);

    // The session asks for the outcome, and reports from time to time why it is still waiting.
    let (sender, causes) = mpsc::channel();
    writer.make_resumable();
    writer.while_unknown(Box::new(move |cause| drop(sender.send(cause.message.clone()))));
    let ticket = tickets.try_iter().last().unwrap();
    let asking = std::thread::spawn(move || writer.outcome(&ticket));
    wait_until("a leader that has forgotten", || {
        causes.try_iter().any(|cause| cause.contains("does not remember"))
    });
    make_leader(2);
    assert_eq!(asking.join().unwrap(), Ok(true));
}
