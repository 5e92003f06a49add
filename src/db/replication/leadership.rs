//! Tells the tasks that serve clients whether this node is the leader, and whether its leader lease is valid.
//!
//! All Raft state belongs to one thread, the Raft thread. But every client request needs to know whether this
//! node leads, and a linearizable read also needs a valid *leader lease*: a period in which a quorum has
//! promised to elect no other leader. A message to the Raft thread for each request would make reads slow. So
//! the Raft thread copies these facts into [`Leadership`] after each step, and other threads read them
//! directly.
//!
//! A node can lose the leadership and win it again while a client's connection is open, and another leader
//! may have changed the databases in between. So `Leadership` also counts how often the node has lost the
//! leadership. A connection remembers that count, the *period*, when it is opened, and becomes invalid when
//! the count changes.

use super::page_locks::PageLocks;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::watch;

/// The leadership state of this node. The Raft thread writes it, and sessions read it.
#[derive(Debug, Default)]
pub struct Leadership {
    is_leading: AtomicBool,
    /// Whether this node is the leader and has applied all entries that earlier leaders have committed.
    is_ready: AtomicBool,
    /// The end of the leader lease, on the clock of [`clock_ms`]. 0 if there is no lease.
    lease_until_ms: AtomicU64,
    /// The number of times that this node has lost the leadership. Database connections that were opened with
    /// another number are invalid.
    period: watch::Sender<u64>,
    /// Whether a transfer of the leadership is in progress. When the transfer ends, the next leader is known.
    is_transferring: watch::Sender<bool>,
    /// The write locks of page clients, which should be released before the leadership is given up.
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

    /// Whether this node has a valid leader lease. No other leader can exist during the lease, so the
    /// committed view may be read without a round of heartbeats.
    pub fn has_lease(&self) -> bool {
        clock_ms() < self.lease_until_ms.load(Ordering::Acquire)
    }

    /// Updates the readiness and the end of the lease. The Raft thread calls this after a step of the Raft
    /// core.
    pub fn publish(&self, is_ready: bool, lease_until_ms: u64) {
        self.is_ready.store(is_ready, Ordering::Release);
        self.lease_until_ms.store(lease_until_ms, Ordering::Release);
    }

    /// Records that this node has become the leader.
    pub fn begin(&self) {
        self.is_leading.store(true, Ordering::Release);
    }

    /// Records that this node is no longer the leader, and advances the period. Sessions then close their
    /// database connections.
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

    /// Waits until no transfer of the leadership is in progress. The wait is bounded, because a transfer has
    /// a deadline.
    pub async fn transfer_ended(&self) {
        // This fails only if the sender was dropped, and the sender lives as long as `self`.
        let _ = self.is_transferring.subscribe().wait_for(|is_transferring| !is_transferring).await;
    }

    /// Returns the number that identifies the current leadership period. The number changes whenever this
    /// node loses the leadership.
    pub fn current_period(&self) -> u64 {
        *self.period.borrow()
    }

    /// Returns a receiver that is notified when this node loses the leadership.
    pub fn period(&self) -> watch::Receiver<u64> {
        self.period.subscribe()
    }
}

/// Returns the time in milliseconds on the clock that the Raft core and the leader lease use. This is
/// `CLOCK_BOOTTIME`, which keeps running while the machine is suspended. With a clock that stops, a leader
/// would still trust its lease after it wakes up.
pub fn clock_ms() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec.unsigned_abs() * 1000 + now.tv_nsec.unsigned_abs() / 1_000_000
}
