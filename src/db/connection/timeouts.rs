//! Holds three settings that apply to all clients of a node.
//!
//! * The *busy timeout* is how long a write waits for other writers before it fails with `SQLITE_BUSY`.
//! * The *transaction timeout* is how long a client may send nothing while it has a transaction open. After
//!   that time, the node aborts the transaction.
//! * A request that takes at least a certain time is reported to the operator as slow.
//!
//! The program that embeds this library may change the settings while the node runs. So each setting is an
//! atomic that is read every time it is needed.

use crate::config::SLOW_REQUEST_MS;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

/// The node-wide timeouts and reporting settings for client sessions.
#[derive(Debug)]
pub struct Timeouts {
    busy_ms: AtomicU32,
    transaction_ms: AtomicU32,
    slow_ms: AtomicU32,
}

impl Default for Timeouts {
    fn default() -> Timeouts {
        Timeouts {
            busy_ms: AtomicU32::new(0),
            transaction_ms: AtomicU32::new(0),
            slow_ms: AtomicU32::new(SLOW_REQUEST_MS),
        }
    }
}

impl Timeouts {
    /// Returns the busy timeout: how long a session waits for the transactions of other clients before its
    /// write fails with `SQLITE_BUSY`.
    pub fn busy(&self) -> Duration {
        Duration::from_millis(self.busy_ms.load(Ordering::Relaxed).into())
    }

    /// Sets the busy timeout, which [`Timeouts::busy`] describes.
    pub fn set_busy_ms(&self, timeout_ms: u32) {
        self.busy_ms.store(timeout_ms, Ordering::Relaxed);
    }

    /// Returns the transaction timeout: how long a client may send nothing while it has an open transaction.
    /// `None` means no limit.
    pub fn transaction(&self) -> Option<Duration> {
        let timeout_ms = self.transaction_ms.load(Ordering::Relaxed);
        (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms.into()))
    }

    /// Sets the transaction timeout, which [`Timeouts::transaction`] describes. 0 means no limit.
    pub fn set_transaction_ms(&self, timeout_ms: u32) {
        self.transaction_ms.store(timeout_ms, Ordering::Relaxed);
    }

    /// Whether a request that took this long is reported as slow.
    pub fn is_slow(&self, duration: Duration) -> bool {
        let slow_ms = self.slow_ms.load(Ordering::Relaxed);
        slow_ms > 0 && duration >= Duration::from_millis(slow_ms.into())
    }

    /// Sets the duration from which a request is reported as slow. 0 turns these reports off.
    pub fn set_slow_ms(&self, slow_ms: u32) {
        self.slow_ms.store(slow_ms, Ordering::Relaxed);
    }
}
