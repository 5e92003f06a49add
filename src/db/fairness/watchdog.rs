//! Interrupts SQL statements that should end, but are stuck in a single bytecode instruction of SQLite.
//!
//! A statement should end when its client has left, or when the node stops or loses the leadership. Normally
//! SQLite's progress callback ([`Budget::check`]) notices that, but SQLite calls it only between two
//! instructions. `SELECT count(*)` scans its whole table in one instruction. A hostile client that may write
//! raw database pages can forge a b-tree in which many pages point to the same children, which makes that
//! scan practically endless. The statement would keep its thread and its transaction forever. And if the node
//! lost the leadership, the locks of that transaction would keep it from applying the new leader's changes.
//!
//! Such instructions do check the flag that `sqlite3_interrupt` sets, but another thread has to set it. The
//! watchdog is a task that inspects all connections once a second. If two consecutive inspections find a
//! connection in the same SQLite call, and the statement should end, the watchdog calls `sqlite3_interrupt`.

use super::budget::Budget;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The time between two passes over all connections. A call counts as stuck if two passes find it.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The list of a node's SQL connections, each represented by its [`Budget`].
#[derive(Default)]
pub struct Watchdog(Mutex<Vec<Weak<Budget>>>);

impl Watchdog {
    /// Watches a connection until it is closed.
    pub fn add(&self, budget: &Arc<Budget>) {
        let mut all = self.0.lock();
        if all.len() == all.capacity() {
            all.retain(|budget| budget.strong_count() > 0);
        }
        all.push(Arc::downgrade(budget));
    }

    /// Inspects all connections every [`LOOK_INTERVAL`]. Never returns.
    pub async fn run(self: Arc<Watchdog>) {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let all = self.0.lock().clone();
            for budget in all.iter().filter_map(Weak::upgrade) {
                budget.interrupt_if_stuck();
            }
        }
    }
}
