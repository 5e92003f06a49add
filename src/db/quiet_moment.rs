//! Creates a moment without open write transactions, in which the leadership can move without failing a
//! write.
//!
//! A transaction cannot follow the leadership to another server. An operator who asks for a transfer accepts
//! that. But the leader also transfers the leadership of its own accord, to a better placed voter, and
//! no application should get an error from such an optimisation. Merely waiting for a moment without
//! transactions is not enough, because under a steady load that moment never comes.
//!
//! So [`Resources::pause_writers`] holds new transactions back, and waits for the open transactions to end.
//! If they end within [`PAUSE_MAX`], the caller transfers the leadership. The requests that were held back
//! are then refused with `NOT_LEADER` before they have changed anything, and their clients repeat them on the
//! new leader. Otherwise the pause ends, and the clients have only had a short delay. The delay must be short
//! because it hits all databases, and some writes have a deadline: `dqlite run --lock` kills its program if
//! the lock cannot be renewed, which may take as little as a second.
//!
//! [`SqlTransactions`] counts and holds back the transactions of SQL clients. `replication::page_locks` does
//! the same for clients that send pages.
//!
//! # Transactions that have not written yet
//!
//! After a plain `BEGIN`, nobody knows whether the transaction will write. Most such transactions write at
//! once, but a transaction that only reads may stay open for hours. So the pause passes over those that have
//! not written for [`READER_WAIT`], and waits for the others. That time passes before the pause starts, and
//! so delays nobody.
//!
//! # Example
//!
//! Client A has executed `BEGIN` when the pause starts. Client B then sends an INSERT, which is held back.
//! A's INSERT and COMMIT are executed, because A's transaction is older than the pause. When A's commit is
//! complete, the leadership moves, and B repeats its INSERT on the new leader.

use super::Resources;
use super::replication::page_locks::LockPause;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The longest time for which new transactions are held back while older transactions are still open.
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// The time after which a transaction that has not written is taken for a reader.
const READER_WAIT: Duration = Duration::from_millis(500);
/// The interval at which a pause checks whether the open transactions have ended.
const CHECK_PERIOD: Duration = Duration::from_millis(1);

/// Says which SQL statements may go ahead.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum AdmissionPhase {
    /// All statements go ahead.
    #[default]
    Open,
    /// Only the statements of transactions that are already counted go ahead.
    Draining,
    /// No write transaction is open, and none may start.
    Closed,
}

#[derive(Debug, Default)]
struct TransactionCounts {
    phase: AdmissionPhase,
    /// The number of attempts to pause the writers so far.
    attempt: u64,
    /// The number of [`CountedTransaction`]s that have begun since the start of the latest attempt.
    recent: usize,
    /// The number of [`CountedTransaction`]s that write.
    writing: usize,
}

/// Counts the open transactions of SQL clients on all databases of a node.
#[derive(Debug, Default)]
pub(super) struct SqlTransactions {
    counts: Mutex<TransactionCounts>,
    reopened: Notify,
}

/// A guard that counts as one open transaction. A session keeps the guard until a request ends outside a
/// transaction. So a request with several transactions counts as one, and is never cut in two.
pub(super) struct CountedTransaction {
    all: Arc<SqlTransactions>,
    /// The value of [`TransactionCounts::attempt`] when the transaction began.
    attempt: u64,
    writes: bool,
}

impl SqlTransactions {
    /// Counts a session's transaction in `counted`, unless it is counted already. Returns false if a pause
    /// holds the session's statement back.
    pub fn try_admit(self: &Arc<Self>, counted: &mut Option<CountedTransaction>, writes: bool) -> bool {
        if counted.as_ref().is_some_and(|counted| counted.writes || !writes) {
            return true;
        }
        let mut counts = self.counts.lock();
        match counts.phase {
            AdmissionPhase::Open => {}
            AdmissionPhase::Draining if counted.is_some() => {}
            AdmissionPhase::Draining | AdmissionPhase::Closed => return false,
        }
        counts.recent += usize::from(counted.is_none());
        counts.writing += usize::from(writes);
        let attempt = counts.attempt;
        counted.get_or_insert_with(|| CountedTransaction { all: self.clone(), attempt, writes }).writes =
            writes;
        true
    }

    /// Waits until the current pause, if any, has ended.
    pub async fn resumed(&self) {
        // Subscribe before the check. Otherwise a notification between the check and the wait would be lost.
        let reopened = self.reopened.notified();
        let is_paused = self.counts.lock().phase != AdmissionPhase::Open;
        if is_paused {
            reopened.await;
        }
    }

    /// Starts an attempt to pause the writers. The transactions that are open now no longer count as recent.
    fn begin_attempt(&self) {
        let mut counts = self.counts.lock();
        counts.attempt += 1;
        counts.recent = 0;
    }

    /// Checks whether no open transaction writes or is recent. If so, holds all further writes back and
    /// returns true.
    fn try_close(&self) -> bool {
        let mut counts = self.counts.lock();
        let is_quiet = counts.writing == 0 && counts.recent == 0;
        if is_quiet {
            counts.phase = AdmissionPhase::Closed;
        }
        is_quiet
    }
}

impl Drop for CountedTransaction {
    fn drop(&mut self) {
        let mut counts = self.all.counts.lock();
        counts.recent -= usize::from(self.attempt == counts.attempt);
        counts.writing -= usize::from(self.writes);
    }
}

/// A guard that holds new transactions back until it is dropped.
pub struct WriterPause {
    sql: Arc<SqlTransactions>,
    _pages: LockPause,
}

impl Drop for WriterPause {
    fn drop(&mut self) {
        self.sql.counts.lock().phase = AdmissionPhase::Open;
        self.sql.reopened.notify_waiters();
    }
}

/// The write transactions that were open at one moment, each as the name of its database and
/// the result of `Lane::writer_number`.
#[derive(Debug, Default)]
pub struct OpenWriters(BTreeSet<(Bytes, u64)>);

impl OpenWriters {
    /// Whether a transaction was open both at this moment and at the moment `other`.
    pub fn overlaps(&self, other: &OpenWriters) -> bool {
        !self.0.is_disjoint(&other.0)
    }
}

impl Resources {
    /// Holds new transactions back, and waits until no write transaction is open. Returns `None`, and ends
    /// the pause, if that takes longer than [`PAUSE_MAX`]. Only one task of a node may use this function.
    pub async fn pause_writers(&self) -> Option<WriterPause> {
        self.sql_transactions.begin_attempt();
        sleep(READER_WAIT).await;
        let page_locks = &self.leadership.page_locks;
        let pause = WriterPause { sql: self.sql_transactions.clone(), _pages: page_locks.pause() };
        pause.sql.counts.lock().phase = AdmissionPhase::Draining;
        let begin = Instant::now();
        while begin.elapsed() < PAUSE_MAX {
            if page_locks.are_released() && pause.sql.try_close() {
                return Some(pause);
            }
            sleep(CHECK_PERIOD).await;
        }
        None
    }

    /// Returns the write transactions that are open now. By comparing two results, a caller can recognise a
    /// long transaction, for which [`Resources::pause_writers`] would delay all other writers in vain.
    pub fn open_writers(&self) -> OpenWriters {
        let databases = self.registry.all();
        let writers = databases.iter().filter_map(|one| Some((one.name.clone(), one.lane.writer_number()?)));
        OpenWriters(writers.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    fn resources() -> Resources {
        let vfs = Arc::new(Vfs::register(1000).unwrap());
        Resources::new(vfs, Arc::default(), Arc::default(), tokio::sync::mpsc::unbounded_channel().0)
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_lets_a_begun_transaction_write_and_holds_new_ones_back() {
        let resources = resources();
        let sql = &resources.sql_transactions;
        let mut begun = None;
        let begin = Instant::now();
        let client = async {
            sleep(READER_WAIT / 2).await;
            assert!(sql.try_admit(&mut begun, false));
            sleep(READER_WAIT / 2 + PAUSE_MAX / 4).await;
            assert!(!sql.try_admit(&mut None, false) && !sql.try_admit(&mut None, true));
            assert!(sql.try_admit(&mut begun, true));
            sleep(PAUSE_MAX / 4).await;
            begun = None;
        };
        let (pause, ()) = tokio::join!(resources.pause_writers(), client);
        assert!(pause.is_some() && begin.elapsed() >= READER_WAIT + PAUSE_MAX / 2);
        assert!(!sql.try_admit(&mut None, true));
        drop(pause);
        assert!(sql.try_admit(&mut None, true));
    }

    #[tokio::test(start_paused = true)]
    async fn a_long_transaction_makes_a_pause_fail_before_other_writers_have_waited_long() {
        for writes in [true, false] {
            let resources = resources();
            let sql = &resources.sql_transactions;
            let mut long = None;
            let other_writer = async {
                sleep(CHECK_PERIOD).await;
                assert!(sql.try_admit(&mut long, writes));
                while sql.try_admit(&mut None, true) {
                    sleep(CHECK_PERIOD).await;
                }
                let held_since = Instant::now();
                sql.resumed().await;
                held_since.elapsed()
            };
            let pausing = async { resources.pause_writers().await.is_some() };
            let (has_paused, delay) = tokio::join!(pausing, other_writer);
            assert!(!has_paused && delay < Duration::from_millis(300), "{has_paused} {delay:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_gives_up_on_a_long_writer_and_passes_over_a_long_reader() {
        let resources = resources();
        let sql = &resources.sql_transactions;
        let page_lock = resources.leadership.page_locks.count();
        assert!(resources.pause_writers().await.is_none());
        assert!(!resources.leadership.page_locks.is_paused());
        drop(page_lock);
        let mut writer = None;
        assert!(sql.try_admit(&mut writer, true));
        assert!(resources.pause_writers().await.is_none());
        drop(writer);
        let mut reader = None;
        assert!(sql.try_admit(&mut reader, false));
        let pause = resources.pause_writers().await;
        assert!(pause.is_some());
        assert!(!sql.try_admit(&mut reader, true), "a write would start during the transfer");
    }
}
