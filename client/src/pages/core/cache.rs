//! Caches the pages of one replicated database for all SQLite connections of a process.
//!
//! The process runs its own SQLite, and fetches the database's pages from the cluster. Fetching a page costs
//! a round trip, so pages should stay cached while other clients write. When the client asks the leader for
//! the current version of the database, the leader lists the pages that have changed since the version that
//! the client has. The cache evicts only those pages.
//!
//! The difficulty is that open transactions still read older versions, while the cache holds only the newest.
//! The cache therefore has a counter that grows whenever it moves to a newer version. A value of this counter
//! is called a *stamp*. Each transaction has the stamp at which it began, and each cached page has the stamp
//! since which it is known to be unchanged. A transaction may use a page if the page's stamp is not higher
//! than the transaction's stamp.
//!
//! An older transaction may also fetch a page that the cache lacks. The cache may store that page only if it
//! is still current. To decide this, the cache remembers which pages have changed at which recent stamps.
//!
//! # Example
//!
//! Page 3 has been cached since stamp 2. Transaction A begins at stamp 5. Then another client changes page 7,
//! so the cache evicts that page and moves to stamp 6. Transaction B begins and fetches the new page 7, which
//! gets the stamp 6.
//!
//! * A reads page 3 from the cache, because 2 ≤ 5.
//! * A cannot use the cached page 7, because 6 > 5. It fetches its own version of that page from a server.
//! * A fetches page 9. Only page 7 has changed after stamp 5, so the cache accepts page 9, and B can use it
//!   too.
//!
//! # Read lease
//!
//! The cache also stores the end of the *[read lease]*, the leader's promise that the cached version stays
//! current for a short time. Until then, a transaction can begin without asking the leader.
//!
//! [read lease]: ../../../../docs/internals/glossary.md#read-lease

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::ClientDefect;
use crate::pages::PageImage;
use crate::wire::pages::{Changed, Version, VersionResponse};

/// Stamp of a cache that has no version yet, and of a snapshot whose content the cache has never held.
const NO_STAMP: u64 = 0;
/// Maximum number of recent page changes that the cache remembers.
const CHANGES_MAX: usize = 1024;

static IS_MEMORY_LOW: AtomicBool = AtomicBool::new(false);

/// Sets whether the process is short of memory, because an allocation has failed. No cache grows while this
/// flag is set.
pub fn set_memory_low(is_low: bool) {
    IS_MEMORY_LOW.store(is_low, Ordering::Relaxed);
}

/// State of a database that a transaction reads, together with its position in the history of the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CacheSnapshot {
    /// Log index and digest (checksum of the content) by which the servers identify this state.
    pub version: Version,
    /// Size of the database in pages.
    pub size: u32,
    /// Whether the database has had a commit, and has not been deleted since.
    pub exists: bool,
    /// Number of times that the cache has been emptied because any page might have changed. Snapshots of
    /// different generations may belong to different histories of the database.
    pub generation: u64,
    /// Value of the cache's change counter while the cache held this content.
    pub stamp: u64,
}

struct CachedPage {
    number: u32,
    /// Stamp since which the page is known to have had this content.
    since: u64,
    /// Whether the page has been read since the hand of the clock algorithm last passed it.
    is_referenced: AtomicBool,
    page: Box<PageImage>,
}

/// Page cache of one database. It evicts with the CLOCK algorithm, so that a hit needs only shared access.
#[derive(Default)]
pub struct Cache {
    current: CacheSnapshot,
    lease_end: Duration,
    slots: Vec<CachedPage>,
    positions: HashMap<u32, usize>,
    /// Recent changes, oldest first, each as its stamp and the number of the changed page. The list is
    /// complete for all stamps after `changes_since`.
    changes: VecDeque<(u64, u32)>,
    changes_since: u64,
    hand: usize,
    capacity: usize,
    defect: Option<ClientDefect>,
}

impl Cache {
    /// Creates an empty cache that holds at most `capacity` pages. It has no version until the first response
    /// is applied.
    pub fn new(capacity: usize) -> Cache {
        Cache { capacity, ..Cache::default() }
    }

    /// Enables a deliberate bug, for the simulator.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: ClientDefect) {
        self.defect = Some(defect);
    }

    #[inline(always)]
    fn has(&self, defect: ClientDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }

    /// Returns the newest state that the cache knows. The database may have changed since.
    pub fn snapshot(&self) -> CacheSnapshot {
        self.current
    }

    /// Returns whether the cache has received a version from a server.
    pub fn has_version(&self) -> bool {
        self.current.stamp != NO_STAMP
    }

    fn has_content_of(&self, version: Version) -> bool {
        self.has_version() && self.current.version.digest == version.digest
    }

    /// Updates the cache with a response that states the current version and the changed pages. `held` is the
    /// result of [`Cache::snapshot`] whose version was sent in the request.
    ///
    /// Returns a state that is at least as new as the response, or `None` if the response is unusable and the
    /// request must be sent again.
    ///
    /// Several threads share the cache, so other responses may have been applied since `held` was taken, in
    /// any order.
    pub fn apply(&mut self, held: &CacheSnapshot, answer: &VersionResponse) -> Option<CacheSnapshot> {
        let version = answer.version;
        let is_unmoved = *held == self.current;
        let is_newer = version.index > self.current.version.index;
        // After a recovery of the cluster or a deletion of the database, the same content can have a
        // different history. So if the leader cannot relate its version to `held`, equal digests do not
        // suffice.
        let has_no_lineage = answer.changed == Changed::All && held.stamp == self.current.stamp;
        if self.has_content_of(version) && !has_no_lineage {
            if is_newer || is_unmoved {
                self.current.version = version;
            }
            return Some(self.current);
        }
        // A response with an older index and `Changed::All` could come from a recovered cluster. But if other
        // responses were applied meanwhile, it may merely be late, and must not reset the cache.
        let is_overtaken = !is_newer && !is_unmoved && answer.changed == Changed::All;
        if held.generation != self.current.generation || is_overtaken {
            return None;
        }
        match &answer.changed {
            Changed::Pages(_) if !is_newer && version.index >= held.version.index && !is_unmoved => {
                return Some(self.current);
            }
            Changed::Pages(numbers) if is_newer && self.has_version() => {
                // The list of changed pages compares the new version with `held`. It omits a page that
                // changed after `held` and then changed back. So pages that were cached after `held` cannot
                // be trusted.
                if held.stamp != self.current.stamp {
                    self.remove_if(|slot| slot.since > held.stamp);
                    self.forget_changes();
                }
                let kept = usize::from(self.has(ClientDefect::CacheKeepsChangedPage));
                for number in numbers.iter().rev().skip(kept) {
                    self.note_change(self.current.stamp + 1, *number);
                }
            }
            _ => {
                self.shrink_to(0);
                self.forget_changes();
                self.current.generation += 1;
            }
        }
        self.advance(version, answer.size, answer.exists);
        let snapshot = self.current;
        for (number, page) in answer.pages() {
            self.insert(&snapshot, number, page);
        }
        Some(self.current)
    }

    /// Works like [`Cache::apply`], for a response from a fallback server instead of the leader. That server
    /// may be behind the cache, in which case the cache stays unchanged.
    pub fn apply_unless_older(
        &mut self,
        held: &CacheSnapshot,
        answer: &VersionResponse,
    ) -> Option<CacheSnapshot> {
        if self.has_version() && answer.version.index <= self.current.version.index {
            return Some(self.current);
        }
        self.apply(held, answer)
    }

    /// Updates the cache with a commit of this process, which has turned `base` into `version`. Returns the
    /// state after the commit. A page that comes without its content is only evicted.
    pub fn committed<'a>(
        &mut self,
        base: &CacheSnapshot,
        version: Version,
        size: u32,
        pages: impl IntoIterator<Item = (u32, impl Into<Option<&'a PageImage>>)>,
    ) -> CacheSnapshot {
        let mut stamp = NO_STAMP;
        if self.has_content_of(base.version) && self.current.version.index < version.index {
            self.advance(version, size, true);
            for (position, (number, page)) in pages.into_iter().enumerate() {
                self.note_change(self.current.stamp, number);
                // Storing more pages of a large transaction would only evict its first pages.
                if let Some(page) = page.into().filter(|_| position < self.capacity) {
                    self.store(number, self.current.stamp, page);
                }
            }
        }
        if self.has_content_of(version) && self.current.generation == base.generation {
            stamp = self.current.stamp;
        }
        CacheSnapshot { version, size, exists: true, generation: base.generation, stamp }
    }

    /// Evicts a page, and records that it changes at this stamp.
    fn note_change(&mut self, stamp: u64, number: u32) {
        self.remove(number);
        if self.changes.len() == CHANGES_MAX {
            let forgotten = self.changes.pop_front().map_or(NO_STAMP, |(stamp, _)| stamp);
            self.changes_since = self.changes_since.max(forgotten);
        }
        self.changes.push_back((stamp, number));
    }

    /// Records that any page may change at the next stamp.
    fn forget_changes(&mut self) {
        self.changes.clear();
        self.changes_since = self.current.stamp + 1;
    }

    fn knows_changes_since(&self, snapshot: &CacheSnapshot) -> bool {
        snapshot.stamp != NO_STAMP && snapshot.stamp >= self.changes_since
    }

    fn advance(&mut self, version: Version, size: u32, exists: bool) {
        if size < self.current.size {
            self.remove_if(|slot| slot.number > size);
            self.forget_changes();
        }
        self.current = CacheSnapshot { version, size, exists, stamp: self.current.stamp + 1, ..self.current };
        self.lease_end = Duration::ZERO;
    }

    /// Starts to use a read lease on `version`. The response that granted the lease must have been applied
    /// first.
    ///
    /// The leader started its timer at some time between `sent` and `received`, and its clock may run faster
    /// than the client's by up to an eighth. So the client counts from `sent`, and uses only seven eighths of
    /// the duration `lease`. The lease then always ends for the client before it ends for the leader.
    ///
    /// Returns the time at which the lease ends, or zero if the cache cannot use the lease.
    pub fn take_lease(
        &mut self,
        version: Version,
        lease: Duration,
        sent: Duration,
        received: Duration,
    ) -> Duration {
        let start = if self.has(ClientDefect::LeaseCountsFromAnswer) { received } else { sent };
        if !self.has_content_of(version) || lease.is_zero() {
            return Duration::ZERO;
        }
        self.lease_end = start.saturating_add(lease - lease / 8);
        self.lease_end
    }

    /// Stops using the read lease. This must happen before the client sends the request that returns the
    /// lease, because the leader may commit a write as soon as that request arrives.
    pub fn end_lease(&mut self) {
        if !self.has(ClientDefect::LeaseOutlivesReturn) {
            self.lease_end = Duration::ZERO;
        }
    }

    /// Returns the time from which the read lease must no longer be used.
    pub fn lease_end(&self) -> Duration {
        self.lease_end
    }

    /// If the read lease is valid at `now`, returns the state on which a transaction can begin without asking
    /// the leader.
    pub fn leased(&self, now: Duration) -> Option<CacheSnapshot> {
        (now < self.lease_end).then_some(self.current)
    }

    /// Returns page `number` as of `snapshot`, or `None` if the cache does not have that page for that state.
    pub fn get(&self, snapshot: &CacheSnapshot, number: u32) -> Option<&PageImage> {
        let slot = self.slot(snapshot, number)?;
        // Write the flag only if it is clear. A store on every hit would bounce the cache line between the
        // readers' CPUs.
        if !slot.is_referenced.load(Ordering::Relaxed) {
            slot.is_referenced.store(true, Ordering::Relaxed);
        }
        Some(&slot.page)
    }

    /// Offers a page that was fetched for `snapshot`. The cache accepts the page only if it knows that the
    /// page has not changed since that snapshot.
    pub fn insert(&mut self, snapshot: &CacheSnapshot, number: u32, page: &PageImage) {
        if self.positions.contains_key(&number) {
            return;
        }
        let mut later = self.changes.iter().rev().take_while(|(stamp, _)| *stamp > snapshot.stamp);
        if self.knows_changes_since(snapshot) && later.all(|(_, changed)| *changed != number) {
            self.store(number, snapshot.stamp, page);
        } else if self.has_content_of(snapshot.version) {
            self.store(number, self.current.stamp, page);
        }
    }

    /// Returns whether the cache can currently grow by pages that are fetched for `snapshot`. If not,
    /// prefetching is pointless.
    pub fn takes_pages_of(&self, snapshot: &CacheSnapshot) -> bool {
        self.knows_changes_since(snapshot) && !IS_MEMORY_LOW.load(Ordering::Relaxed)
    }

    /// Returns whether [`Cache::get`] would return the page, without marking the page as recently used.
    pub fn serves(&self, snapshot: &CacheSnapshot, number: u32) -> bool {
        self.slot(snapshot, number).is_some()
    }

    #[inline]
    fn slot(&self, snapshot: &CacheSnapshot, number: u32) -> Option<&CachedPage> {
        let slot = &self.slots[*self.positions.get(&number)?];
        (slot.since <= snapshot.stamp || self.has_content_of(snapshot.version)).then_some(slot)
    }

    /// Returns the number of pages in the cache.
    pub fn pages(&self) -> usize {
        self.slots.len()
    }

    /// Sets the maximum number of pages, and evicts any pages beyond it.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.shrink_to(capacity);
    }

    /// Evicts pages until at most `pages` remain.
    pub fn shrink_to(&mut self, pages: usize) {
        if pages == 0 {
            self.slots = Vec::new();
            self.positions = HashMap::new();
        }
        while self.slots.len() > pages {
            let victim = self.victim();
            self.remove(self.slots[victim].number);
        }
    }

    /// Stores a page that is not in the cache yet. Evicts another page if the cache cannot grow.
    fn store(&mut self, number: u32, since: u64, page: &PageImage) {
        if self.slots.len() < self.capacity && !IS_MEMORY_LOW.load(Ordering::Relaxed) {
            self.positions.insert(number, self.slots.len());
            self.slots.push(CachedPage { number, since, is_referenced: false.into(), page: Box::new(*page) });
        } else if !self.slots.is_empty() {
            let victim = self.victim();
            let slot = &mut self.slots[victim];
            self.positions.remove(&slot.number);
            self.positions.insert(number, victim);
            slot.number = number;
            slot.since = since;
            slot.page.copy_from_slice(page);
        }
    }

    /// Returns the position of a page that has not been read during a full turn of the clock hand.
    fn victim(&mut self) -> usize {
        loop {
            self.hand = (self.hand + 1) % self.slots.len();
            if !std::mem::take(self.slots[self.hand].is_referenced.get_mut()) {
                return self.hand;
            }
        }
    }

    fn remove(&mut self, number: u32) {
        let Some(position) = self.positions.remove(&number) else { return };
        self.slots.swap_remove(position);
        if let Some(moved) = self.slots.get(position) {
            self.positions.insert(moved.number, position);
        }
    }

    fn remove_if(&mut self, is_invalid: impl Fn(&CachedPage) -> bool) {
        for position in (0..self.slots.len()).rev() {
            if is_invalid(&self.slots[position]) {
                self.remove(self.slots[position].number);
            }
        }
    }
}

#[cfg(test)]
#[path = "cache_test.rs"]
mod tests;
