//! Task that takes memory back from clients when a pool of the budget is nearly full, by ever harder means:
//!
//! 1. Sessions empty their caches, which no client notices.
//! 2. If the pool stays overdrawn, its largest holders are evicted as soon as they wait for a request.
//! 3. Those that do not, because they compute, send or read slowly, lose their connections.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::report::Records;
use crate::memory_budget::{Account, MemoryBudget, Order, Pool, pressure_limit};

/// Time between two looks at a budget under pressure.
const LOOK_PERIOD: Duration = Duration::from_millis(100);
/// Number of looks in a row that must find a holder in excess before it is evicted. Most overdrafts end
/// sooner.
const EVICTION_LOOKS: u32 = 5;
/// Number of such looks after which its connection is closed.
const DISMISSAL_LOOKS: u32 = 30;
/// Largest number of holders of a pool that are evicted together.
const EVICTED_MAX: usize = 64;
/// Memory of a session from which its caches are worth emptying, in bytes.
const SHRUNK_BYTES_MIN: u64 = 256 << 10;

/// Holders that a pool has no room for.
#[derive(Default)]
struct Excess {
    /// Accounts, each with the number of looks that have found it.
    holders: Vec<(Arc<Account>, u32)>,
    /// Bytes that a refused client needs for its next attempt.
    unmet: u64,
    /// Number of looks in a row that have found any holder. Holders may take turns in being the largest.
    looks: u32,
}

/// Keeps the pools of a budget within their limits. Runs until the node stops.
pub async fn relieve(budget: Arc<MemoryBudget>, records: Arc<Records>) {
    let mut excesses = [Excess::default(), Excess::default()];
    loop {
        if excesses.iter().all(|excess| excess.holders.is_empty()) {
            budget.pressure().await;
        }
        if budget.used(Pool::Heap) > pressure_limit(budget.limit_of(Pool::Heap)) {
            let large = budget.holders(Pool::Heap).into_iter().filter(|(_, size)| *size >= SHRUNK_BYTES_MIN);
            large.for_each(|(account, _)| account.give_order(Order::ShrinkCaches));
        }
        tokio::time::sleep(LOOK_PERIOD).await;
        for (excess, pool) in excesses.iter_mut().zip(Pool::ALL) {
            excess.look(&budget, pool, &records);
        }
    }
}

impl Excess {
    fn look(&mut self, budget: &MemoryBudget, pool: Pool, records: &Records) {
        let mut earlier = std::mem::take(&mut self.holders);
        self.unmet = self.unmet.max(budget.take_unmet(pool));
        for account in budget.excess_holders(pool, self.unmet, EVICTED_MAX) {
            let position = earlier.iter().position(|(found, _)| Arc::ptr_eq(found, &account));
            let looks = position.map_or(0, |position| earlier.swap_remove(position).1).saturating_add(1);
            match looks {
                DISMISSAL_LOOKS => dismiss(&account, records),
                EVICTION_LOOKS.. => account.give_order(Order::Evict),
                _ if self.looks >= DISMISSAL_LOOKS => account.give_order(Order::Evict),
                _ => {}
            }
            self.holders.push((account, looks));
        }
        earlier.iter().for_each(|(account, _)| account.cancel_eviction());
        self.looks = if self.holders.is_empty() { 0 } else { self.looks.saturating_add(1) };
        // Once a holder has gone, the refused client may be back, and must not count twice.
        if self.holders.is_empty() || !earlier.is_empty() {
            self.unmet = 0;
        }
    }
}

/// Closes the connection of an account, which also interrupts its statement.
fn dismiss(account: &Arc<Account>, records: &Records) {
    for (_, activity) in records.sessions.all() {
        if activity.account.get().is_some_and(|found| Arc::ptr_eq(found, account)) {
            records.note_eviction(&activity);
            activity.socket.get().and_then(Weak::upgrade).into_iter().for_each(|socket| socket.dismiss());
        }
    }
}
