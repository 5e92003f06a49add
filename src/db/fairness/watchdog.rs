//! Interrupts statements that must end, but are stuck in a single instruction of SQLite.
//!
//! SQLite calls [`Budget::check`] only between two instructions. `SELECT count(*)` is one instruction, and a
//! forged b-tree whose pages have the same children makes it endless. It would keep its thread and its
//! transaction for ever, and this node from following another leader. Such instructions do look at the flag
//! of `sqlite3_interrupt`, which another thread must set.

use super::budget::Budget;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Time between two looks. A call is stuck if both find it.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Budgets of all connections of a node.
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

    /// Looks at all connections periodically.
    pub async fn run(self: Arc<Watchdog>) {
        loop {
            tokio::time::sleep(LOOK_INTERVAL).await;
            let all = self.0.lock().clone();
            all.iter().filter_map(Weak::upgrade).for_each(|budget| budget.interrupt_if_stuck());
        }
    }
}
