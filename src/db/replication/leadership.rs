//! Leadership and lease of this node. The Raft thread publishes them, and sessions read them without a
//! request to it.

use super::page_locks::PageLocks;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

/// Leadership and lease of this node.
#[derive(Debug, Default)]
pub struct Leadership {
    is_leading: AtomicBool,
    /// Whether the leader has applied all entries that earlier leaders have committed.
    is_ready: AtomicBool,
    /// End of the lease on the clock of [`clock_ms`]. 0 if there is no lease.
    lease_until_ms: AtomicU64,
    /// Number of times that this node has lost the leadership. Database connections of an earlier leadership
    /// are invalid.
    period: watch::Sender<u64>,
    /// Whether a transfer of the leadership is in progress. The next leader is known when it ends.
    is_transferring: watch::Sender<bool>,
    /// Write locks of page clients, which should end before the leadership does.
    pub page_locks: PageLocks,
}

impl Leadership {
    /// Whether this node is the leader, as far as it knows.
    pub fn is_leading(&self) -> bool {
        self.is_leading.load(Ordering::Acquire)
    }

    /// Whether this node may execute transactions: it is the leader, and its databases are up to date.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    /// Whether this node has a lease, so that the committed view may be read without a confirmation.
    pub fn has_lease(&self) -> bool {
        clock_ms() < self.lease_until_ms.load(Ordering::Acquire)
    }

    /// Publishes the state of the leader after a step of the Raft core.
    pub fn publish(&self, is_ready: bool, lease_until_ms: u64) {
        self.is_ready.store(is_ready, Ordering::Release);
        self.lease_until_ms.store(lease_until_ms, Ordering::Release);
    }

    /// Records that this node has become the leader.
    pub fn begin(&self) {
        self.is_leading.store(true, Ordering::Release);
    }

    /// Records that this node is not the leader any more. Sessions then close their database connections.
    pub fn end(&self) {
        self.publish(false, 0);
        if self.is_leading.swap(false, Ordering::AcqRel) {
            self.period.send_modify(|period| *period += 1);
        }
    }

    /// Sets whether a transfer of the leadership is in progress.
    pub fn set_transferring(&self, is_transferring: bool) {
        self.is_transferring.send_replace(is_transferring);
    }

    /// Waits until no transfer of the leadership is in progress. Transfers have a deadline.
    pub async fn transfer_ended(&self) {
        // This fails only if the sender was dropped, which lives as long as `self`.
        let _ = self.is_transferring.subscribe().wait_for(|is_transferring| !is_transferring).await;
    }

    /// Returns the number of the current leadership. It changes when this node loses the leadership.
    pub fn current_period(&self) -> u64 {
        *self.period.borrow()
    }

    /// Returns a receiver that is notified when this node loses the leadership.
    pub fn period(&self) -> watch::Receiver<u64> {
        self.period.subscribe()
    }
}

/// Returns the time in milliseconds on the clock of the Raft core and of the lease. This clock continues
/// while the machine sleeps. Otherwise a leader would believe in its lease after it has slept.
pub fn clock_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1000 + now.tv_nsec.unsigned_abs() / 1_000_000
}
