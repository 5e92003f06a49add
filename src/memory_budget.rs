//! Limits of the memory that the clients of a node can make it allocate, in two [`Pool`]s. Each session has
//! an [`Account`], and the sessions of one *tenant* count together.
//!
//! When a pool is full, only its *largest holder* is refused: the largest session of the largest tenant.
//! Others may overdraw the pool by half, as long as both pools together are within their limits. If that
//! lasts, the largest holders are evicted (`node/memory_pressure.rs`).

mod account;

pub use account::{Account, Order, count_allocation, count_regardless};

use std::collections::HashMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Share of a limit that is small: a sixteenth. The largest holder must leave that much of the heap, which
/// every statement needs, and a tenant that has less is never evicted.
const SMALL_DIVISOR: u64 = 16;

/// Kind of memory with a limit of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pool {
    /// Heap of SQLite: temporary tables, statements, caches, sorters and values.
    Heap,
    /// Large requests, rows and transactions, which are charged before they are kept.
    Buffers,
}

impl Pool {
    /// Both pools.
    pub const ALL: [Pool; 2] = [Pool::Heap, Pool::Buffers];
}

/// State of a pool, in bytes.
#[derive(Debug)]
struct Level {
    limit: AtomicU64,
    used: AtomicU64,
    /// Largest size that was refused to another session than the largest holder, since it was last taken.
    unmet: AtomicU64,
}

impl Default for Level {
    fn default() -> Level {
        Level { limit: u64::MAX.into(), used: 0.into(), unmet: 0.into() }
    }
}

/// Pools and accounts of a node. There are no limits by default.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    levels: [Level; 2],
    /// Accounts by their addresses. SQLite's allocator takes this lock, so its holder must not call SQLite.
    accounts: Mutex<HashMap<usize, Arc<Account>>>,
    /// Turns the names of tenants into numbers.
    tenant_hasher: RandomState,
    pressure: Notify,
    /// Number of allocations that were refused.
    pub refusals: AtomicU64,
    /// Number of sessions that were ended for their memory.
    pub evictions: AtomicU64,
}

/// Part of [`Pool::Buffers`], which is free again when it is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<MemoryBudget>,
    account: Option<Arc<Account>>,
    size: u64,
}

/// Returns the size up to which a pool with this limit can be overdrawn.
pub fn overdraft_limit(limit: u64) -> u64 {
    limit.saturating_add(limit / 2)
}

/// Returns the size from which a pool with this limit is under pressure, so that caches must shrink.
pub fn pressure_limit(limit: u64) -> u64 {
    limit / 4 * 3
}

/// Returns the position of the largest holder among accounts with their sizes, and the size of its tenant.
fn largest_holder(holders: &[(Arc<Account>, u64)]) -> Option<(usize, u64)> {
    let mut tenants = HashMap::new();
    for (account, size) in holders {
        *tenants.entry(account.tenant()).or_insert(0) += size;
    }
    let ranked = holders
        .iter()
        .enumerate()
        .filter_map(|(position, (account, size))| Some((*tenants.get(&account.tenant())?, *size, position)));
    ranked.max().map(|(tenant_size, _, position)| (position, tenant_size))
}

impl MemoryBudget {
    /// Sets the limit of [`Pool::Buffers`] in bytes. Existing charges stay.
    pub fn set_limit(&self, limit: u64) {
        self.level(Pool::Buffers).limit.store(limit, Relaxed);
    }

    /// Returns that limit.
    pub fn limit(&self) -> u64 {
        self.limit_of(Pool::Buffers)
    }

    /// Sets the limit of [`Pool::Heap`] in bytes.
    pub fn set_heap_limit(&self, limit: u64) {
        self.level(Pool::Heap).limit.store(limit, Relaxed);
    }

    /// Returns the limit of a pool in bytes; `u64::MAX` if it has none.
    pub fn limit_of(&self, pool: Pool) -> u64 {
        self.level(pool).limit.load(Relaxed)
    }

    /// Returns how many bytes of a pool are used.
    pub fn used(&self, pool: Pool) -> u64 {
        self.level(pool).used.load(Relaxed)
    }

    /// Makes `charge` cover at least `size` bytes, for the session that this thread runs. Returns false
    /// without a change if there is no room.
    pub fn charge(self: &Arc<MemoryBudget>, charge: &mut Option<Charge>, size: usize) -> bool {
        let more = (size as u64).saturating_sub(charge.as_ref().map_or(0, |charge| charge.size));
        let account = charge.as_ref().map_or_else(Account::current, |charge| charge.account.clone());
        let fits = more == 0 || self.try_add(Pool::Buffers, account.as_ref(), more);
        if fits {
            charge.get_or_insert_with(|| Charge { budget: self.clone(), account, size: 0 }).size += more;
        }
        fits
    }

    /// Waits until a pool grows under pressure, or refuses to.
    pub async fn pressure(&self) {
        self.pressure.notified().await;
    }

    /// Returns all accounts with their sizes in a pool.
    pub fn holders(&self, pool: Pool) -> Vec<(Arc<Account>, u64)> {
        self.accounts.lock().values().map(|account| (account.clone(), account.size(pool))).collect()
    }

    /// Returns the largest size that a session was refused for the memory of others, since the last call.
    pub fn take_unmet(&self, pool: Pool) -> u64 {
        self.level(pool).unmet.swap(0, Relaxed)
    }

    /// Returns up to `count` largest holders without which a pool would have `room` bytes left.
    pub fn excess_holders(&self, pool: Pool, room: u64, count: usize) -> Vec<Arc<Account>> {
        let limit = self.limit_of(pool);
        let mut holders = self.holders(pool);
        // Of equal holders, each call must choose the same ones.
        holders.sort_unstable_by_key(|(account, _)| Arc::as_ptr(account));
        let mut wanted = room + holders.iter().map(|(_, size)| size).sum::<u64>();
        let mut excess = Vec::new();
        // Some more goes, so that the next small statement does not overdraw the pool again.
        let target = if wanted > limit { limit - limit / SMALL_DIVISOR } else { limit };
        while wanted > target && excess.len() < count {
            let largest =
                largest_holder(&holders).filter(|(_, tenant_size)| *tenant_size > limit / SMALL_DIVISOR);
            let Some((position, _)) = largest else { break };
            let (account, size) = holders.remove(position);
            wanted -= size;
            excess.push(account);
        }
        excess
    }

    fn level(&self, pool: Pool) -> &Level {
        &self.levels[pool as usize]
    }

    /// Adds bytes to a pool and an account, if there is room for them.
    fn try_add(&self, pool: Pool, account: Option<&Arc<Account>>, more: u64) -> bool {
        let limit = self.limit_of(pool);
        let reserve = if pool == Pool::Heap { limit / SMALL_DIVISOR } else { 0 };
        let ceiling = (limit - reserve).min(self.ceiling(pool));
        let fits =
            self.add_within(pool, more, ceiling) || account.is_some_and(|own| self.overdraw(pool, own, more));
        if !fits {
            self.refusals.fetch_add(1, Relaxed);
            self.pressure.notify_one();
        } else if let Some(account) = account {
            account.sizes[pool as usize].fetch_add(more, Relaxed);
        }
        fits
    }

    /// Adds bytes to a full pool, unless they make this account its largest holder.
    fn overdraw(&self, pool: Pool, own: &Arc<Account>, more: u64) -> bool {
        let own_size = own.size(pool).saturating_add(more);
        let mut holders = self.holders(pool);
        holders.retain(|(account, _)| !Arc::ptr_eq(account, own));
        // The last of equal holders counts as the largest.
        holders.push((own.clone(), own_size));
        let largest = largest_holder(&holders).map_or(own, |(position, _)| &holders[position].0);
        if Arc::ptr_eq(largest, own) {
            return false;
        }
        let reserve = if largest.tenant() == own.tenant() { self.limit_of(pool) / SMALL_DIVISOR } else { 0 };
        let fits = self.add_within(pool, more, self.ceiling(pool).saturating_sub(reserve));
        if !fits {
            self.level(pool).unmet.fetch_max(own_size, Relaxed);
        }
        fits
    }

    /// Returns the size that a pool must not exceed for anybody.
    fn ceiling(&self, pool: Pool) -> u64 {
        let other = if pool == Pool::Heap { Pool::Buffers } else { Pool::Heap };
        let limit = self.limit_of(pool);
        overdraft_limit(limit)
            .min(limit.saturating_add(self.limit_of(other)).saturating_sub(self.used(other)))
    }

    /// Adds bytes to a pool unless it would exceed `ceiling`.
    fn add_within(&self, pool: Pool, more: u64, ceiling: u64) -> bool {
        let add = |used: u64| used.checked_add(more).filter(|sum| *sum <= ceiling);
        let added = self.level(pool).used.fetch_update(Relaxed, Relaxed, add);
        if added.is_ok_and(|before| before + more > pressure_limit(self.limit_of(pool))) {
            self.pressure.notify_one();
        }
        added.is_ok()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.level(Pool::Buffers).used.fetch_sub(self.size, Relaxed);
        if let Some(account) = &self.account {
            account.sizes[Pool::Buffers as usize].fetch_sub(self.size, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charges_grow_up_to_the_limit_and_are_free_again_when_they_are_dropped() {
        let budget = Arc::<MemoryBudget>::default();
        let mut first = None;
        let mut second = None;
        budget.set_limit(100);
        assert!(budget.charge(&mut first, 40) && budget.charge(&mut first, 70));
        assert!(!budget.charge(&mut second, 31) && second.is_none());
        assert!(budget.charge(&mut second, 30) && !budget.charge(&mut first, 71));
        drop(first);
        assert!(budget.charge(&mut second, 100));
    }
}
