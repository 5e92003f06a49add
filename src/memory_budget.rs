//! Limits the memory that clients can make a node allocate, and makes the heaviest user bear the consequences
//! of a shortage.
//!
//! A client can make a node allocate almost any amount of memory, for example with a huge sort or a huge
//! transaction, until the process is killed. A plain global limit would prevent that, but would fail
//! whichever client happens to allocate next, even a client that uses almost nothing.
//!
//! [`MemoryBudget`] therefore tracks who holds the memory. There are two [`MemoryPool`]s, each with its own
//! limit. One pool is SQLite's heap. The other holds the node's buffers for requests, rows and transactions.
//! Each session (client connection) has an [`Account`] that records how much memory the session holds.
//!
//! A client could hide its usage by spreading its work over many sessions, so the budget adds up the accounts
//! of related sessions. Such a group is a *tenant*. Normally, all sessions of one database form a tenant. A
//! client whose TLS certificate restricts it to particular databases is a tenant of its own, with all its
//! sessions. The *largest holder* of a pool is the largest session of the largest tenant.
//!
//! When a pool reaches its limit, the largest holder gets no more memory. Other sessions may take the pool
//! above its limit for a while. If the pool stays above its limit, `node/memory_pressure.rs` *evicts* the
//! largest holder: that session must close its database, which frees its memory.
//!
//! For example, the buffer pool has a limit of 100 MiB, of which session A holds 95 MiB and session B, of
//! another tenant, holds 5 MiB. If A asks for one more MiB, A is refused. If B asks, B gets the memory, and A
//! is evicted unless the usage soon falls below the limit.
//!
//! Even B cannot exceed the limit without bound. A pool never grows above 150% of its limit. And it can
//! exceed its limit only by as much as the other pool has free, so the total stays within the sum of the two
//! limits.

mod account;

pub use account::{Account, MemoryCommand, count_allocation, count_regardless};

use std::collections::HashMap;
use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Divisor that defines a small share of a limit: a sixteenth. The largest holder must leave that much of the
/// heap free, because every statement needs some heap. A tenant that holds no more than that share is never
/// evicted.
const SMALL_DIVISOR: u64 = 16;

/// Kind of memory that has its own limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryPool {
    /// SQLite's heap: temporary tables, prepared statements, caches, sorters and values.
    Heap,
    /// The node's buffers for large requests, result rows and transactions. Such a buffer is charged to the
    /// pool before it is kept.
    Buffers,
}

impl MemoryPool {
    /// Both pools, for iterating over them.
    pub const ALL: [MemoryPool; 2] = [MemoryPool::Heap, MemoryPool::Buffers];
}

/// Limit and current usage of one pool, in bytes.
#[derive(Debug)]
struct PoolUsage {
    limit: AtomicU64,
    used: AtomicU64,
    /// Largest total that a session other than the largest holder wanted and was refused, since the last call
    /// of `take_unmet`.
    unmet: AtomicU64,
}

impl Default for PoolUsage {
    fn default() -> PoolUsage {
        PoolUsage { limit: u64::MAX.into(), used: 0.into(), unmet: 0.into() }
    }
}

/// Memory limits of a node, with the accounts of all its sessions. By default there are no limits.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    levels: [PoolUsage; 2],
    /// All open accounts, keyed by their addresses. SQLite's allocator takes this lock, so a thread must not
    /// call SQLite while it holds the lock.
    accounts: Mutex<HashMap<usize, Arc<Account>>>,
    /// Hashes the name of a tenant to the number by which accounts are grouped.
    tenant_hasher: RandomState,
    pressure: Notify,
    /// Whether the limit of the buffers follows the free memory, because the node has no fixed budget.
    is_measured: AtomicBool,
    /// Number of allocations that have been refused, for metrics.
    pub refusals: AtomicU64,
    /// Number of sessions that have been evicted because of their memory use, for metrics.
    pub evictions: AtomicU64,
}

/// Reservation of bytes in [`MemoryPool::Buffers`]. Dropping the reservation returns the bytes to the pool.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<MemoryBudget>,
    account: Option<Arc<Account>>,
    size: u64,
}

/// Returns the usage up to which a pool with this limit can be overdrawn: one and a half times the limit.
pub fn overdraft_limit(limit: u64) -> u64 {
    limit.saturating_add(limit / 2)
}

/// Returns the usage above which a pool with this limit is under pressure, so that sessions should shrink
/// their caches: three quarters of the limit.
pub fn pressure_limit(limit: u64) -> u64 {
    limit / 4 * 3
}

/// Finds the largest session of the largest tenant. `holders` lists accounts with their sizes. Returns the
/// position of that session in `holders`, and the total size of its tenant.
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
    /// Sets the limit of [`MemoryPool::Buffers`] in bytes. Existing charges remain, even if they exceed the
    /// new limit.
    pub fn set_limit(&self, limit: u64) {
        self.level(MemoryPool::Buffers).limit.store(limit, Relaxed);
    }

    /// Like [`MemoryBudget::set_limit`], for a limit that follows the free memory. Such a limit does not
    /// apply to transactions, which check the free memory themselves, and may take more of it.
    pub fn set_measured_limit(&self, limit: u64) {
        self.is_measured.store(true, Relaxed);
        self.set_limit(limit);
    }

    /// Returns the limit of [`MemoryPool::Buffers`] in bytes.
    pub fn limit(&self) -> u64 {
        self.limit_of(MemoryPool::Buffers)
    }

    /// Sets the limit of [`MemoryPool::Heap`] in bytes.
    pub fn set_heap_limit(&self, limit: u64) {
        self.level(MemoryPool::Heap).limit.store(limit, Relaxed);
    }

    /// Returns the limit of a pool in bytes; `u64::MAX` if it has none.
    pub fn limit_of(&self, pool: MemoryPool) -> u64 {
        self.level(pool).limit.load(Relaxed)
    }

    /// Returns the number of bytes that are currently used in a pool.
    pub fn used(&self, pool: MemoryPool) -> u64 {
        self.level(pool).used.load(Relaxed)
    }

    /// Creates or grows `charge` so that it reserves at least `size` bytes. A new charge is booked to the
    /// session that this thread is running. Returns false, and changes nothing, if the budget has no room.
    pub fn charge(self: &Arc<MemoryBudget>, charge: &mut Option<Charge>, size: usize) -> bool {
        let more = (size as u64).saturating_sub(charge.as_ref().map_or(0, |charge| charge.size));
        let account = charge.as_ref().map_or_else(Account::current, |charge| charge.account.clone());
        let fits = more == 0 || self.try_add(MemoryPool::Buffers, account.as_ref(), more);
        if fits {
            charge.get_or_insert_with(|| Charge { budget: self.clone(), account, size: 0 }).size += more;
        }
        fits
    }

    /// Like [`MemoryBudget::charge`], for the pages of a transaction.
    pub fn charge_transaction(self: &Arc<MemoryBudget>, charge: &mut Option<Charge>, size: usize) -> bool {
        self.is_measured.load(Relaxed) || self.charge(charge, size)
    }

    /// Waits until a pool that is under pressure grows, or until an allocation is refused.
    pub async fn pressure(&self) {
        self.pressure.notified().await;
    }

    /// Returns every open account, with the number of bytes that it holds in `pool`.
    pub fn holders(&self, pool: MemoryPool) -> Vec<(Arc<Account>, u64)> {
        self.accounts.lock().values().map(|account| (account.clone(), account.size(pool))).collect()
    }

    /// Returns and resets the largest total that a session wanted in `pool`, but was refused because other
    /// sessions hold the memory.
    pub fn take_unmet(&self, pool: MemoryPool) -> u64 {
        self.level(pool).unmet.swap(0, Relaxed)
    }

    /// Selects the sessions to evict so that `pool` would have `room` bytes free. Returns at most `count`
    /// accounts, starting with the largest holder.
    pub fn excess_holders(&self, pool: MemoryPool, room: u64, count: usize) -> Vec<Arc<Account>> {
        let limit = self.limit_of(pool);
        let mut holders = self.holders(pool);
        // Sort the accounts, so that repeated calls choose the same sessions among holders of equal size.
        holders.sort_unstable_by_key(|(account, _)| Arc::as_ptr(account));
        let mut wanted = room + holders.iter().map(|(_, size)| size).sum::<u64>();
        let mut excess = Vec::new();
        // Free somewhat more than necessary, so that the next small statement does not overdraw the pool
        // again.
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

    fn level(&self, pool: MemoryPool) -> &PoolUsage {
        &self.levels[pool as usize]
    }

    /// Adds `more` bytes to a pool and to an account. Returns false, and adds nothing, if there is no room.
    fn try_add(&self, pool: MemoryPool, account: Option<&Arc<Account>>, more: u64) -> bool {
        let limit = self.limit_of(pool);
        let reserve = if pool == MemoryPool::Heap { limit / SMALL_DIVISOR } else { 0 };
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

    /// Adds bytes to a pool that is already full. Refuses if the bytes would make `own` the largest holder,
    /// or would exceed the overdraft.
    fn overdraw(&self, pool: MemoryPool, own: &Arc<Account>, more: u64) -> bool {
        let own_size = own.size(pool).saturating_add(more);
        let mut holders = self.holders(pool);
        holders.retain(|(account, _)| !Arc::ptr_eq(account, own));
        // `own` goes last, because the last of several equal holders counts as the largest.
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

    /// Returns the usage that a pool must never exceed, not even by an overdraft.
    fn ceiling(&self, pool: MemoryPool) -> u64 {
        let other = if pool == MemoryPool::Heap { MemoryPool::Buffers } else { MemoryPool::Heap };
        let limit = self.limit_of(pool);
        overdraft_limit(limit)
            .min(limit.saturating_add(self.limit_of(other)).saturating_sub(self.used(other)))
    }

    /// Adds `more` bytes to a pool, unless the usage would then exceed `ceiling`. Returns whether the bytes
    /// were added.
    fn add_within(&self, pool: MemoryPool, more: u64, ceiling: u64) -> bool {
        let add = |used: u64| used.checked_add(more).filter(|sum| *sum <= ceiling);
        let added = self.level(pool).used.try_update(Relaxed, Relaxed, add);
        if added.is_ok_and(|before| before + more > pressure_limit(self.limit_of(pool))) {
            self.pressure.notify_one();
        }
        added.is_ok()
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.level(MemoryPool::Buffers).used.fetch_sub(self.size, Relaxed);
        if let Some(account) = &self.account {
            account.sizes[MemoryPool::Buffers as usize].fetch_sub(self.size, Relaxed);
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
