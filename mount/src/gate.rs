//! Holds back new transactions while the [mount]'s worker process is about to be replaced.
//!
//! The mount's *worker* is the process that answers the kernel's requests.
//!
//! The worker is replaced when `dqlite mount` is upgraded or restarted. The next worker continues the
//! applications' open transactions. But the leader releases a database's write lock when the old worker's
//! network connection closes. A client on another machine could then take the lock and commit, which would
//! make the open transaction fail.
//!
//! So the worker tries to exit at a moment when no transaction is writing. It closes a *gate*, and gives the
//! current writers time to finish. While the gate is closed, the worker does not reply to SQLite's requests
//! for a file lock that would start a new transaction or a new write. Unanswered requests are kept in shared
//! memory, which outlives the worker. The next worker finds them there and answers them, so the application
//! notices only a pause.
//!
//! [mount]: ../../docs/internals/glossary.md#mount

use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

const DRAIN_POLL_PERIOD: Duration = Duration::from_millis(1);

/// Determines which new transactions may pass the gate.
#[derive(Clone, Copy, Default, PartialEq)]
pub enum GatePosition {
    #[default]
    Open,
    /// Read transactions may begin, and requests for the write lock wait.
    ClosedForWriters,
    /// All new transactions wait.
    Closed,
    /// The mount has ended permanently, and new transactions fail.
    Ended,
}

/// The gate of one worker, which all its connections pass.
#[derive(Default)]
pub struct TransactionGate {
    position: Mutex<GatePosition>,
    has_moved: Condvar,
}

impl TransactionGate {
    pub fn position(&self) -> GatePosition {
        *self.position.lock()
    }

    pub fn set(&self, position: GatePosition) {
        *self.position.lock() = position;
        self.has_moved.notify_all();
    }

    /// Blocks until the position of the gate is set, or for at most `timeout`.
    pub fn wait(&self, timeout: Duration) {
        self.has_moved.wait_for(&mut self.position.lock(), timeout);
    }

    /// Closes the gate for new writers, and waits until `has_writers` returns false or `grace` has passed.
    pub fn drain(&self, grace: Duration, has_writers: impl Fn() -> bool) {
        if self.position() == GatePosition::Open {
            self.set(GatePosition::ClosedForWriters);
        }
        let start = Instant::now();
        while has_writers() && start.elapsed() < grace {
            thread::sleep(DRAIN_POLL_PERIOD);
        }
    }
}
