//! Write locks of the page clients of all databases, which a leader lets end before it gives up its
//! leadership or stops.
//!
//! A lock does not pass to the next leader. Another writer could come first there, and the transaction would
//! fail in a way that a SQLite program does not expect after `BEGIN IMMEDIATE`.

use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Longest wait for the holders. An application's transaction takes far less, and those who have asked for a
/// transfer wait longer for their answer.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two checks of a thread that waits for the holders.
const DRAIN_CHECK_PERIOD: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
struct Counts {
    locks: usize,
    pauses: usize,
}

/// Write locks of the page clients of a node.
#[derive(Debug, Default)]
pub struct PageLocks {
    counts: Arc<watch::Sender<Counts>>,
    /// Notification that a pause has begun. `counts` would wake the holders of idle locks at every lock.
    pause_began: Notify,
}

/// Lock that is counted while this object exists.
pub struct CountedLock(Arc<watch::Sender<Counts>>);

/// Time in which no lock is granted. It lasts while this object exists.
pub struct LockPause(Arc<watch::Sender<Counts>>);

impl PageLocks {
    /// Counts a lock. The caller must then check [`PageLocks::is_paused`] before it grants the lock.
    pub fn count(&self) -> CountedLock {
        self.counts.send_modify(|counts| counts.locks += 1);
        CountedLock(self.counts.clone())
    }

    /// Whether no lock may be granted.
    pub fn is_paused(&self) -> bool {
        self.counts.borrow().pauses > 0
    }

    /// Waits until no lock may be granted.
    pub async fn paused(&self) {
        // Must precede the check. Otherwise a notification between the check and the wait would be lost.
        let began = self.pause_began.notified();
        if !self.is_paused() {
            began.await;
        }
    }

    /// Waits until locks may be granted.
    pub async fn resumed(&self) {
        // This fails only if the sender was dropped, which lives as long as `self`.
        let _ = self.counts.subscribe().wait_for(|counts| counts.pauses == 0).await;
    }

    /// Begins a pause, and waits until all locks have ended, at most for [`DRAIN_TIMEOUT`].
    pub async fn drain(&self) -> LockPause {
        let pause = self.pause();
        let mut counts = self.counts.subscribe();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, counts.wait_for(|counts| counts.locks == 0)).await;
        pause
    }

    /// Does the same on a thread outside of the runtime, and also returns after `limit`.
    pub fn drain_blocking(&self, limit: Duration) -> LockPause {
        let pause = self.pause();
        let deadline = Instant::now() + limit.min(DRAIN_TIMEOUT);
        while self.counts.borrow().locks > 0 && Instant::now() < deadline {
            std::thread::sleep(DRAIN_CHECK_PERIOD);
        }
        pause
    }

    fn pause(&self) -> LockPause {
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
