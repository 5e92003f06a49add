//! Limits the total size of the databases to what fits into the memory of the nodes.
//!
//! Every replica holds all databases. Without a limit, a long series of small commits would bring all of them
//! to the end of their memory together. The kernel would kill them, and again at each start, because they
//! load the same data. So the leader refuses a transaction that makes a database grow beyond the limit. Other
//! transactions are not affected, so an operator can always delete data.
//!
//! The databases may take four fifths of the memory that is available to them. The last fifth is for their
//! bookkeeping and for the work on them. The available memory is the smaller of two amounts:
//!
//! * What the databases have now, plus the free memory. This accounts for clients and for other programs.
//! * The memory of the machine or cgroup, less what a node itself needs. The first amount can be too high,
//!   because pages of zeros take no memory until they are written again, or loaded by the next start.
//!
//! For example, a node has a cgroup of 1048 MiB. Its databases may grow to 800 MiB. If another program takes
//! so much that 116 MiB are free while the databases have 500 MiB, the limit is 480 MiB, and they cannot
//! grow.
//!
//! Measuring the free memory needs system calls, so a writer measures only once for each [`STEP_PAGES`] of
//! growth, and before a refusal. A follower cannot refuse a committed transaction, so the leader also obeys
//! the limits that the other servers report (`node/memory_limits.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use dqlite_protocol::lock_database::is_lock_database;
use dqlite_protocol::system_memory;

use super::Limit;
use crate::config::{LIMITS_DATABASE, PAGE_SIZE};

/// Number of pages (4 MiB) by which the databases may grow between two measurements.
const STEP_PAGES: u64 = 1024;
/// Memory that a node needs without any database or client, including its cache of the log.
const NODE_BYTES: u64 = 48 << 20;
/// Free memory that is not available to the databases, because that cache may still have to grow.
const RESERVE_BYTES: u64 = 16 << 20;
/// Memory that a page of a database takes in disk mode, where only a reference to the page is in memory.
const DISK_PAGE_BYTES: u64 = 128;
/// Percentage of a limit from which memory counts as short.
const SHORT_PERCENT: u64 = 80;

/// The total size of a node's databases, and the limits for it. All values are in pages, and `u64::MAX`
/// stands for an unknown limit. By default no limit is enforced.
#[derive(Debug)]
pub struct GrowthLimit {
    is_enforced: AtomicBool,
    pages: AtomicU64,
    own_max: AtomicU64,
    others_max: AtomicU64,
    /// The total size up to which growth needs no new measurement.
    measured_until: AtomicU64,
    has_refused: AtomicBool,
}

impl Default for GrowthLimit {
    fn default() -> GrowthLimit {
        GrowthLimit {
            is_enforced: false.into(),
            pages: 0.into(),
            own_max: u64::MAX.into(),
            others_max: u64::MAX.into(),
            measured_until: 0.into(),
            has_refused: false.into(),
        }
    }
}

/// The share of one database in [`GrowthLimit::pages`]. Dropping it subtracts that share.
#[derive(Debug)]
pub(super) struct CountedPages {
    limit: Arc<GrowthLimit>,
    pages: u32,
}

impl CountedPages {
    pub(super) fn new(limit: Arc<GrowthLimit>) -> CountedPages {
        CountedPages { limit, pages: 0 }
    }

    pub(super) fn set(&mut self, pages: u32) {
        let before = std::mem::replace(&mut self.pages, pages);
        if pages > before {
            self.limit.pages.fetch_add(u64::from(pages - before), Relaxed);
        } else if pages < before {
            self.limit.pages.fetch_sub(u64::from(before - pages), Relaxed);
        }
    }
}

impl Drop for CountedPages {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl GrowthLimit {
    /// Makes [`GrowthLimit::admit`] refuse growth beyond the limits.
    pub fn enforce(&self) {
        self.is_enforced.store(true, Relaxed);
    }

    /// Returns the total size of the committed databases.
    pub fn pages(&self) -> u64 {
        self.pages.load(Relaxed)
    }

    /// Returns the limit that followed from the last measurement of this node's memory.
    pub fn own_max(&self) -> Option<u64> {
        Some(self.own_max.load(Relaxed)).filter(|pages| *pages != u64::MAX)
    }

    /// Sets the smallest limit of the other servers that hold the databases.
    pub fn set_others_max(&self, pages: Option<u64>) {
        self.others_max.store(pages.unwrap_or(u64::MAX), Relaxed);
    }

    /// Returns whether the databases are so close to the limit `pages_max` that an operator should act.
    pub fn is_near(&self, pages_max: u64) -> bool {
        let pages = self.pages();
        pages > 0 && pages * 100 >= pages_max.saturating_mul(SHORT_PERCENT)
    }

    /// Returns whether the limit of another server has refused a transaction since the last call.
    pub fn take_refusal(&self) -> bool {
        self.has_refused.swap(false, Relaxed)
    }

    /// Measures the memory, and updates this node's limit. `held_pages` is the number of uncommitted pages
    /// that are known to be in memory. Makes system calls.
    pub fn measure(&self, held_pages: u64, is_on_disk: bool) {
        self.measure_for(self.pages(), held_pages, is_on_disk);
    }

    /// Like [`GrowthLimit::measure`], for a writer that wants a total size of `wanted`. Returns the limit.
    fn measure_for(&self, wanted: u64, held_pages: u64, is_on_disk: bool) -> u64 {
        let memory = system_memory::available_memory().zip(system_memory::free_bytes(true));
        let limit = memory.map_or(u64::MAX, |(total_bytes, free_bytes)| {
            pages_max(self.pages() + held_pages, total_bytes, free_bytes, is_on_disk)
        });
        self.own_max.store(limit, Relaxed);
        self.measured_until.store(limit.min(wanted + STEP_PAGES), Relaxed);
        limit
    }

    /// Checks whether a transaction may make the database `name` grow by `growth` pages. `held_pages` of the
    /// transaction's pages are in memory already. May make system calls, so the caller must hold no lock.
    pub fn admit(&self, name: &[u8], growth: u32, held_pages: u32, is_on_disk: bool) -> Result<(), Limit> {
        if growth == 0 || !self.is_enforced.load(Relaxed) {
            return Ok(());
        }
        let wanted = self.pages() + u64::from(growth);
        let others_max = self.others_max.load(Relaxed);
        // Applications must be able to take their locks, and administrators to set limits. These databases
        // are tiny.
        let is_exempt = || is_lock_database(name) || name == LIMITS_DATABASE.as_bytes();
        if wanted <= others_max.min(self.measured_until.load(Relaxed)) || is_exempt() {
            return Ok(());
        }
        if wanted > others_max {
            self.has_refused.store(true, Relaxed);
            return Err(Limit::Growth);
        }
        if wanted > self.measure_for(wanted, held_pages.into(), is_on_disk) {
            return Err(Limit::Growth);
        }
        Ok(())
    }
}

/// Returns the limit for databases that hold `pages` pages now, if `free_bytes` of `total_bytes` are free.
fn pages_max(pages: u64, total_bytes: u64, free_bytes: u64, is_on_disk: bool) -> u64 {
    let page_bytes = if is_on_disk { DISK_PAGE_BYTES } else { PAGE_SIZE as u64 };
    let by_free = pages + free_bytes.saturating_sub(RESERVE_BYTES) / page_bytes;
    let by_total = (total_bytes - NODE_BYTES.min(total_bytes / 2)) / page_bytes;
    by_free.min(by_total) * 4 / 5
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const PAGES_PER_MIB: u64 = MIB / PAGE_SIZE as u64;

    #[test]
    fn the_databases_get_four_fifths_of_what_the_node_and_other_programs_leave() {
        let limit_mib = |size: u64, free: u64, is_on_disk| {
            pages_max(size * PAGES_PER_MIB, 1048 * MIB, free * MIB, is_on_disk) / PAGES_PER_MIB
        };
        assert_eq!(limit_mib(0, 1030, false), 800);
        assert_eq!(limit_mib(500, 116, false), 480);
        assert_eq!(limit_mib(700, 1030, false), 800, "pages of zeros count, although they take no memory");
        assert_eq!(limit_mib(0, 1030, true), 32 * 800);
    }

    #[test]
    fn only_growth_beyond_the_limit_is_refused_and_only_if_it_is_enforced() {
        let limit = Arc::<GrowthLimit>::default();
        let mut first = CountedPages::new(limit.clone());
        let mut second = CountedPages::new(limit.clone());
        first.set(70);
        second.set(20);
        limit.set_others_max(Some(100));
        assert_eq!(limit.admit(b"app", u32::MAX, 0, false), Ok(()));
        limit.enforce();
        assert_eq!(limit.admit(b"app", 10, 0, false), Ok(()));
        assert!(!limit.take_refusal());
        assert_eq!(limit.admit(b"app", 11, 0, false), Err(Limit::Growth));
        assert!(limit.take_refusal() && limit.is_near(100));
        second.set(50);
        assert_eq!(limit.admit(b"app", 0, 0, false), Ok(()));
        assert_eq!(limit.admit(LIMITS_DATABASE.as_bytes(), 1, 0, false), Ok(()));
        drop(first);
        assert_eq!(limit.admit(b"app", 50, 0, false), Ok(()));
        assert!(!limit.is_near(100));
        limit.set_others_max(None);
        assert_eq!(limit.admit(b"app", u32::MAX, 0, false), Err(Limit::Growth), "16 TB fit into no machine");
    }
}
