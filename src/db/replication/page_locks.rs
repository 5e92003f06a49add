//! Lets clients finish their write transactions before the leader transfers its leadership or stops.
//!
//! A *[page client]* runs its own SQLite, and holds a database's write lock on the leader from the start of a
//! write transaction until its commit. The lock does not pass to the next leader. Another writer could get
//! there first, and the open transaction would then fail with a conflict, which a SQLite application does not
//! expect after `BEGIN IMMEDIATE`.
//!
//! A crash cannot be helped, but a planned change of the leader should cause no such failures. So
//! [`PageLocks`] counts the locks of page clients across all databases. Before it gives up its leadership,
//! the leader calls [`PageLocks::drain`], which *pauses* the granting of new locks and waits up to 3 s for
//! the count to reach zero. Requests for new locks wait during the pause, and are then redirected to the next
//! leader.
//!
//! [page client]: ../../../docs/internals/glossary.md#page-client

use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The longest wait for the existing locks to be released. An application's transaction normally takes far
/// less. Callers that have requested a leadership transfer wait longer than this for their reply.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which [`PageLocks::drain_blocking`] checks whether all locks are released.
const DRAIN_CHECK_PERIOD: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
struct Counts {
    locks: usize,
    pauses: usize,
}

/// Counts the write locks that page clients hold on all databases of a node, and the pauses during which no
/// new lock is granted.
#[derive(Debug, Default)]
pub struct PageLocks {
    counts: Arc<watch::Sender<Counts>>,
    /// Wakes the holders of idle locks when a pause starts. If they watched `counts` instead, every lock on
    /// the node would wake them.
    pause_began: Notify,
}

/// A guard that counts as one write lock until it is dropped.
pub struct CountedLock(Arc<watch::Sender<Counts>>);

/// A guard that prevents new write locks until it is dropped.
pub struct LockPause(Arc<watch::Sender<Counts>>);

impl PageLocks {
    /// Counts a lock. The caller must check [`PageLocks::is_paused`] after this call, and before it grants
    /// the lock. In that order, either a concurrent drain sees the lock, or the caller sees the pause.
    pub fn count(&self) -> CountedLock {
        self.counts.send_modify(|counts| counts.locks += 1);
        CountedLock(self.counts.clone())
    }

    /// Whether a pause is in force, so that no new lock may be granted.
    pub fn is_paused(&self) -> bool {
        self.counts.borrow().pauses > 0
    }

    /// Waits until a pause is in force.
    pub async fn paused(&self) {
        // Subscribe before the check. Otherwise a notification between the check and the wait would be lost.
        let began = self.pause_began.notified();
        if !self.is_paused() {
            began.await;
        }
    }

    /// Waits until no pause is in force.
    pub async fn resumed(&self) {
        // This fails only if the sender was dropped, and the sender lives as long as `self`.
        let _ = self.counts.subscribe().wait_for(|counts| counts.pauses == 0).await;
    }

    /// Starts a pause, and waits until all locks are released, but at most for [`DRAIN_TIMEOUT`]. The pause
    /// lasts until the result is dropped.
    pub async fn drain(&self) -> LockPause {
        let pause = self.pause();
        let mut counts = self.counts.subscribe();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, counts.wait_for(|counts| counts.locks == 0)).await;
        pause
    }

    /// Like [`PageLocks::drain`], for a thread outside of the async runtime. Also stops waiting after
    /// `limit`.
    pub fn drain_blocking(&self, limit: Duration) -> LockPause {
        let pause = self.pause();
        let deadline = Instant::now() + limit.min(DRAIN_TIMEOUT);
        while !self.are_released() && Instant::now() < deadline {
            std::thread::sleep(DRAIN_CHECK_PERIOD);
        }
        pause
    }

    /// Whether no page client holds a write lock.
    pub fn are_released(&self) -> bool {
        self.counts.borrow().locks == 0
    }

    /// Starts a pause, which lasts until the result is dropped.
    pub fn pause(&self) -> LockPause {
        self.counts.send_modify(|counts| counts.pauses += 1);
        self.pause_began.notify_waiters();
        LockPause(self.counts.clone())
    }
}

impl Drop for CountedLock {
    fn drop(&mut self) {
        self.0.send_modify(|counts| counts.locks -= 1);
    }
}

impl Drop for LockPause {
    fn drop(&mut self) {
        self.0.send_modify(|counts| counts.pauses -= 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn a_drain_ends_with_the_last_lock_or_at_its_timeout_and_its_pause_goes_on() {
        let locks = PageLocks::default();
        for (held, waited) in [(DRAIN_TIMEOUT / 3, DRAIN_TIMEOUT / 3), (2 * DRAIN_TIMEOUT, DRAIN_TIMEOUT)] {
            let lock = locks.count();
            let begin = Instant::now();
            let holder = async {
                sleep(held).await;
                assert!(locks.is_paused());
                drop(lock);
            };
            let ((pause, took), ()) = tokio::join!(async { (locks.drain().await, begin.elapsed()) }, holder);
            assert_eq!(took, waited);
            assert!(locks.is_paused());
            drop(pause);
            assert!(!locks.is_paused());
        }
    }
}
