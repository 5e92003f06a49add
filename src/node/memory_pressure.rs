//! Takes memory back from clients when they have nearly used up the node's memory budget.
//!
//! The budget limits the memory that clients can make a node allocate. It consists of two pools: SQLite's
//! heap, and buffers for requests and results. When a pool is full, only the client that uses the most of it
//! is refused more memory. Other clients may exceed the limit by a margin, so that they do not fail because
//! of that client. But a refusal frees nothing. The client can keep what it already has, for example in
//! temporary tables, and so keep the pool full.
//!
//! The background task in this module therefore checks a nearly full pool every 100 ms, and escalates in
//! three steps:
//!
//! 1. The *sessions*, the tasks that serve the client connections, are told to empty their SQLite caches. No
//!    client notices this.
//! 2. If the pool is still over its limit after 0.5 s, its largest users are *evicted*: each of these
//!    sessions closes its databases, which rolls back its transaction and frees its memory. The session does
//!    so as soon as it has finished its current request.
//! 3. A session may never finish that request, because it runs a long statement or its client sends or reads
//!    slowly. After 3 s, the connection of such a session is closed.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::report::NodeRecords;
use crate::memory_budget::{Account, MemoryBudget, MemoryCommand, MemoryPool, pressure_limit};

/// Interval between two checks of a budget that is under pressure.
const CHECK_PERIOD: Duration = Duration::from_millis(100);
/// Number of consecutive checks that must find a session among the excess holders before it is evicted. A
/// pool usually returns below its limit sooner.
const EVICTION_CHECKS: u32 = 5;
/// Number of such consecutive checks after which the session's connection is closed.
const DISCONNECT_CHECKS: u32 = 30;
/// Largest number of sessions that are evicted from one pool at the same time.
const EVICTED_MAX: usize = 64;
/// Heap size in bytes from which it is worthwhile to empty the caches of a session.
const SHRUNK_BYTES_MIN: u64 = 256 << 10;

/// The excess holders of one pool: the largest sessions, which must go for the pool to get below its limit.
#[derive(Default)]
struct Excess {
    /// Memory account of each such session, with the number of consecutive checks that have found it.
    holders: Vec<(Arc<Account>, u32)>,
    /// Number of bytes that a client whose request was refused needs for its next attempt.
    unmet: u64,
    /// Number of consecutive checks that have found any excess holder. Sessions may take turns in being the
    /// largest, so that none of them reaches `EVICTION_CHECKS` by itself.
    looks: u32,
}

/// Keeps both pools of `budget` within their limits. Sleeps while there is no pressure, and runs until the
/// node stops.
pub async fn relieve(budget: Arc<MemoryBudget>, records: Arc<NodeRecords>) {
    let mut excesses = [Excess::default(), Excess::default()];
    loop {
        if excesses.iter().all(|excess| excess.holders.is_empty()) {
            budget.pressure().await;
        }
        if budget.used(MemoryPool::Heap) > pressure_limit(budget.limit_of(MemoryPool::Heap)) {
            for (account, size) in budget.holders(MemoryPool::Heap) {
                if size >= SHRUNK_BYTES_MIN {
                    account.send_command(MemoryCommand::ShrinkCaches);
                }
            }
        }
        tokio::time::sleep(CHECK_PERIOD).await;
        for (excess, pool) in excesses.iter_mut().zip(MemoryPool::ALL) {
            excess.look(&budget, pool, &records);
        }
    }
}

impl Excess {
    /// Finds the current excess holders of `pool`, and takes the next step against each of them. Cancels the
    /// eviction of sessions that are no excess holders any more.
    fn look(&mut self, budget: &MemoryBudget, pool: MemoryPool, records: &NodeRecords) {
        let mut earlier = std::mem::take(&mut self.holders);
        self.unmet = self.unmet.max(budget.take_unmet(pool));
        for account in budget.excess_holders(pool, self.unmet, EVICTED_MAX) {
            let position = earlier.iter().position(|(found, _)| Arc::ptr_eq(found, &account));
            let looks = position.map_or(0, |position| earlier.swap_remove(position).1).saturating_add(1);
            match looks {
                DISCONNECT_CHECKS => dismiss(&account, records),
                EVICTION_CHECKS.. => account.send_command(MemoryCommand::Evict),
                _ if self.looks >= DISCONNECT_CHECKS => account.send_command(MemoryCommand::Evict),
                _ => {}
            }
            self.holders.push((account, looks));
        }
        for (account, _) in &earlier {
            account.cancel_eviction();
        }
        self.looks = if self.holders.is_empty() { 0 } else { self.looks.saturating_add(1) };
        // Once a holder has gone, the refused client may have retried successfully. Its memory must not be
        // counted both as used and as unmet.
        if self.holders.is_empty() || !earlier.is_empty() {
            self.unmet = 0;
        }
    }
}

/// Closes the connection of the session that owns `account`, which also interrupts the session's running
/// statement.
fn dismiss(account: &Arc<Account>, records: &NodeRecords) {
    for (_, activity) in records.sessions.all() {
        if activity.account.get().is_some_and(|found| Arc::ptr_eq(found, account)) {
            records.note_eviction(&activity);
            if let Some(socket) = activity.socket.get().and_then(Weak::upgrade) {
                socket.dismiss();
            }
        }
    }
}
