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
//! watchdog inspects all connections of a busy node once a second. If two consecutive inspections find a
//! connection in the same SQLite call, and the statement should end, the watchdog calls `sqlite3_interrupt`.

use super::budget::Budget;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};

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

    /// Inspects all connections, and returns whether any of them is in a call to SQLite. Must be called once
    /// a second while there is such a call.
    pub fn inspect(&self) -> bool {
        let all = self.0.lock().clone();
        let mut has_calls = false;
        for budget in all.iter().filter_map(Weak::upgrade) {
            has_calls |= budget.interrupt_if_stuck();
        }
        has_calls
    }
}
