//! Limit of the memory that all clients of a node can make it allocate for large requests, rows and
//! transactions. Memory is charged before it is kept, and the request that exceeds the limit is refused.
//! SQLite has a limit of its own (`sqlite/guard/heap.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Limit and use in bytes. There is no limit by default.
#[derive(Debug)]
pub struct MemoryBudget {
    limit: AtomicU64,
    used: AtomicU64,
}

/// Part of a budget, which is free again when it is dropped.
#[derive(Debug)]
pub struct Charge {
    budget: Arc<MemoryBudget>,
    size: u64,
}

impl Default for MemoryBudget {
    fn default() -> MemoryBudget {
        MemoryBudget { limit: AtomicU64::new(u64::MAX), used: AtomicU64::new(0) }
    }
}

impl MemoryBudget {
    /// Sets the limit in bytes. Existing charges stay.
    pub fn set_limit(&self, limit: u64) {
        self.limit.store(limit, Relaxed);
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Makes `charge` cover at least `size` bytes. Returns false without a change if that exceeds the limit.
    pub fn charge(self: &Arc<MemoryBudget>, charge: &mut Option<Charge>, size: usize) -> bool {
        let more = (size as u64).saturating_sub(charge.as_ref().map_or(0, |charge| charge.size));
        let add = |used: u64| used.checked_add(more).filter(|sum| *sum <= self.limit.load(Relaxed));
        let fits = self.used.fetch_update(Relaxed, Relaxed, add).is_ok();
        if fits {
            charge.get_or_insert_with(|| Charge { budget: self.clone(), size: 0 }).size += more;
        }
        fits
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.size, Relaxed);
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
