//! Helps a write transaction that was open during a failover to commit, by asking other writers to wait.
//!
//! A *[page client]* is an application that runs its own SQLite on a replicated database, through our SQLite
//! extension. For each write transaction, it takes the database's write lock on the leader. The lock does not
//! survive a failover. An open transaction can still commit on the new leader, provided that nobody else
//! writes first. But other processes of the same application are often waiting for the lock, and would get it
//! from the new leader at once.
//!
//! So during a grace period, the new leader sets a flag in its reply to each lock request. When the extension
//! sees the flag, it checks whether another process on its machine has an open write transaction. If so, the
//! extension releases the lock again and reports `SQLITE_BUSY`. This only avoids failed commits; every commit
//! is still checked for conflicts.
//!
//! The grace period starts when the new leader first grants the database's lock. It ends at the first of
//! these events:
//!
//! * The database changes. The transaction from before the failover can then no longer commit.
//! * [`FAILOVER_GRACE_MAX`] (60 s) has passed.
//! * The new leader takes the lock away from a client. For example, process P gets the lock from the new
//!   leader and hangs, and the leader revokes the lock after a timeout. Process Q on the same machine should
//!   now be able to write. But P's transaction is still open, so if Q saw the flag, Q would release the lock
//!   and report `SQLITE_BUSY`.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The longest grace period. A shorter transaction timeout replaces it. The period is limited because
/// operators cannot see which transaction the clients are yielding to.
const FAILOVER_GRACE_MAX: Duration = Duration::from_secs(60);

/// The grace period of one database. `None` until this node first grants the database's write lock.
#[derive(Debug, Default)]
pub struct FailoverGrace(Mutex<Option<FirstLock>>);

#[derive(Debug)]
struct FirstLock {
    /// The value of `Leadership::current_period` when the lock was granted.
    period: u64,
    digest: u64,
    grace_end: Instant,
}

impl FailoverGrace {
    /// Records that the write lock is granted in the leadership `period`, on the state with this digest.
    /// Returns whether the grace period still lasts.
    pub(super) fn note_lock(&self, period: u64, digest: u64, transaction_timeout: Option<Duration>) -> bool {
        let now = Instant::now();
        let grace_end = now + transaction_timeout.unwrap_or(Duration::MAX).min(FAILOVER_GRACE_MAX);
        let mut first = self.0.lock();
        first.take_if(|first| first.period != period);
        let first = first.get_or_insert(FirstLock { period, digest, grace_end });
        first.digest == digest && now < first.grace_end
    }

    /// Ends the grace period for the rest of this leadership.
    pub(super) fn end(&self) {
        if let Some(first) = &mut *self.0.lock() {
            first.grace_end = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_leadership_has_one_grace_until_a_write_a_taken_lock_or_its_limit() {
        let grace = FailoverGrace::default();
        assert!(grace.note_lock(1, 7, None) && grace.note_lock(1, 7, None));
        assert!(!grace.note_lock(1, 8, None));
        assert!(grace.note_lock(2, 8, None));
        grace.end();
        assert!(!grace.note_lock(2, 8, None));
        for (period, timeout) in [(3, None), (4, Some(Duration::from_secs(5)))] {
            assert!(grace.note_lock(period, 8, timeout));
            tokio::time::advance(timeout.unwrap_or(FAILOVER_GRACE_MAX)).await;
            assert!(!grace.note_lock(period, 8, timeout));
        }
    }
}
