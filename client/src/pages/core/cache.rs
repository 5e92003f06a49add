//! Pages of one database at its newest known version, and the lease on that version.
//!
//! The cache counts the changes of its content with a *stamp*. A page stays only as long as it is unchanged,
//! so it is valid for every snapshot from the stamp of its arrival on. The cache also remembers which pages
//! have changed lately, so that a transaction goes on filling it while others write.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::ClientDefect;
use crate::pages::Page;
use crate::wire::pages::{Changed, Current, Version};

/// Stamp of a cache without a version, and of a snapshot whose content the cache has not had.
const NO_STAMP: u64 = 0;
/// Largest number of changes of pages that the cache remembers.
const CHANGES_MAX: usize = 1024;

static IS_MEMORY_LOW: AtomicBool = AtomicBool::new(false);

/// Says whether an allocation of the process has failed. No cache grows meanwhile.
pub fn set_memory_low(is_low: bool) {
    IS_MEMORY_LOW.store(is_low, Ordering::Relaxed);
}

/// State of a database that a transaction reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Snapshot {
    /// Version, as the leader knows it.
    pub version: Version,
    /// Size in pages.
    pub size: u32,
    /// Whether something was committed to the database, and it was not deleted since.
    pub exists: bool,
    /// Number of times that the cache was emptied. Different generations may have different histories.
    pub generation: u64,
    /// Stamp that the cache had with this content.
    pub stamp: u64,
}

struct Slot {
    number: u32,
    /// Stamp from which on the page is known to have this content.
    since: u64,
    /// Whether the page was read since the hand has last passed it.
    is_referenced: AtomicBool,
    page: Box<Page>,
}

/// Cache of one database. It evicts with the clock algorithm, so that a hit needs no exclusive access.
#[derive(Default)]
pub struct Cache {
    current: Snapshot,
    lease_end: Duration,
    slots: Vec<Slot>,
    positions: HashMap<u32, usize>,
    /// Stamps and the pages that have changed with them, oldest first: all after the stamp `changes_since`.
    changes: VecDeque<(u64, u32)>,
    changes_since: u64,
    hand: usize,
    capacity: usize,
    defect: Option<ClientDefect>,
}

impl Cache {
    /// Returns a cache without a version, for this number of pages.
    pub fn new(capacity: usize) -> Cache {
        Cache { capacity, ..Cache::default() }
    }

    /// Switches a defect on.
    #[cfg(feature = "planted-bugs")]
    pub fn plant(&mut self, defect: ClientDefect) {
        self.defect = Some(defect);
    }

    #[inline(always)]
    fn has(&self, defect: ClientDefect) -> bool {
        cfg!(feature = "planted-bugs") && self.defect == Some(defect)
    }

    /// Returns the newest state that the cache knows, which may be old.
    pub fn snapshot(&self) -> Snapshot {
        self.current
    }

    /// Whether an answer of a leader has arrived.
    pub fn has_version(&self) -> bool {
        self.current.stamp != NO_STAMP
    }

    fn has_content_of(&self, version: Version) -> bool {
        self.has_version() && self.current.version.digest == version.digest
    }

    /// Applies the answer to a request that has named `held`, a result of [`Cache::snapshot`]. Returns a
    /// state that is at least as new as the answer, or `None` if the request must be sent again.
    ///
    /// Other answers may have arrived since `held`, in any order.
    pub fn apply(&mut self, held: &Snapshot, answer: &Current) -> Option<Snapshot> {
        let version = answer.version;
        let is_unmoved = *held == self.current;
        let is_newer = version.index > self.current.version.index;
        // After a recovery or a deletion, the same pages can have another history.
        let has_no_lineage = answer.changed == Changed::All && held.stamp == self.current.stamp;
        if self.has_content_of(version) && !has_no_lineage {
            if is_newer || is_unmoved {
                self.current.version = version;
            }
            return Some(self.current);
        }
        // An answer that others have overtaken must not pass for that of a recovered cluster.
        let is_overtaken = !is_newer && !is_unmoved && answer.changed == Changed::All;
        if held.generation != self.current.generation || is_overtaken {
            return None;
        }
        match &answer.changed {
            Changed::Pages(_) if !is_newer && version.index >= held.version.index && !is_unmoved => {
                return Some(self.current);
            }
            Changed::Pages(numbers) if is_newer && self.has_version() => {
                // The list says nothing about a page that has changed after `held` and has changed back.
                if held.stamp != self.current.stamp {
                    self.remove_if(|slot| slot.since > held.stamp);
                    self.forget_changes();
                }
                let kept = usize::from(self.has(ClientDefect::CacheKeepsChangedPage));
                numbers
                    .iter()
                    .rev()
                    .skip(kept)
                    .for_each(|number| self.note_change(self.current.stamp + 1, *number));
            }
            _ => {
                self.shrink_to(0);
                self.forget_changes();
                self.current.generation += 1;
            }
        }
        self.advance(version, answer.size, answer.exists);
        let snapshot = self.current;
        answer.pages().for_each(|(number, page)| self.insert(&snapshot, number, page));
        Some(self.current)
    }

    /// Applies an answer like [`Cache::apply`] that has come from a server in place of the leader. That
    /// server may be behind the cache, which then stays as it is.
    pub fn apply_unless_older(&mut self, held: &Snapshot, answer: &Current) -> Option<Snapshot> {
        if self.has_version() && answer.version.index <= self.current.version.index {
            return Some(self.current);
        }
        self.apply(held, answer)
    }

    /// Notes a commit of this process on `base`. Returns the state after it.
    pub fn committed<'a>(
        &mut self,
        base: &Snapshot,
        version: Version,
        size: u32,
        pages: impl IntoIterator<Item = (u32, &'a Page)>,
    ) -> Snapshot {
        let mut stamp = NO_STAMP;
        if self.has_content_of(base.version) && self.current.version.index < version.index {
            self.advance(version, size, true);
            for (position, (number, page)) in pages.into_iter().enumerate() {
                self.note_change(self.current.stamp, number);
                // Further pages of a large transaction would only evict its first ones.
                if position < self.capacity {
                    self.store(number, self.current.stamp, page);
                }
            }
        }
        if self.has_content_of(version) && self.current.generation == base.generation {
            stamp = self.current.stamp;
        }
        Snapshot { version, size, exists: true, generation: base.generation, stamp }
    }

    /// Removes a page that changes with this stamp.
    fn note_change(&mut self, stamp: u64, number: u32) {
        self.remove(number);
        if self.changes.len() == CHANGES_MAX {
            let forgotten = self.changes.pop_front().map_or(NO_STAMP, |(stamp, _)| stamp);
            self.changes_since = self.changes_since.max(forgotten);
        }
        self.changes.push_back((stamp, number));
    }

    /// Notes that any page may change with the next stamp.
    fn forget_changes(&mut self) {
        self.changes.clear();
        self.changes_since = self.current.stamp + 1;
    }

    fn knows_changes_since(&self, snapshot: &Snapshot) -> bool {
        snapshot.stamp != NO_STAMP && snapshot.stamp >= self.changes_since
    }

    fn advance(&mut self, version: Version, size: u32, exists: bool) {
        if size < self.current.size {
            self.remove_if(|slot| slot.number > size);
            self.forget_changes();
        }
        self.current = Snapshot { version, size, exists, stamp: self.current.stamp + 1, ..self.current };
        self.lease_end = Duration::ZERO;
    }

    /// Takes a lease on `version`, after its answer was applied. The leader counts from some time between
    /// `sent` and `received`, and its clock may run faster by an eighth. Returns the end of the lease, or 0
    /// if the cache cannot use it.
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

    /// Stops using the lease. This must precede the request that returns it.
    pub fn end_lease(&mut self) {
        if !self.has(ClientDefect::LeaseOutlivesReturn) {
            self.lease_end = Duration::ZERO;
        }
    }

    /// Returns the time from which the lease cannot be used.
    pub fn lease_end(&self) -> Duration {
        self.lease_end
    }

    /// Returns the state for a transaction that begins without a message, if there is a lease.
    pub fn leased(&self, now: Duration) -> Option<Snapshot> {
        (now < self.lease_end).then_some(self.current)
    }

    /// Returns a page of a snapshot.
    pub fn get(&self, snapshot: &Snapshot, number: u32) -> Option<&Page> {
        let slot = self.slot(snapshot, number)?;
        // A store at each hit would move the memory between the processors of the readers.
        if !slot.is_referenced.load(Ordering::Relaxed) {
            slot.is_referenced.store(true, Ordering::Relaxed);
        }
        Some(&slot.page)
    }

    /// Offers a page that was read at a snapshot. The cache takes it if it is known to be unchanged since.
    pub fn insert(&mut self, snapshot: &Snapshot, number: u32, page: &Page) {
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

    /// Whether the cache may grow by the pages of a snapshot.
    pub fn takes_pages_of(&self, snapshot: &Snapshot) -> bool {
        self.knows_changes_since(snapshot) && !IS_MEMORY_LOW.load(Ordering::Relaxed)
    }

    /// Whether [`Cache::get`] would return a page. This does not count as its use.
    pub fn serves(&self, snapshot: &Snapshot, number: u32) -> bool {
        self.slot(snapshot, number).is_some()
    }

    #[inline]
    fn slot(&self, snapshot: &Snapshot, number: u32) -> Option<&Slot> {
        let slot = &self.slots[*self.positions.get(&number)?];
        (slot.since <= snapshot.stamp || self.has_content_of(snapshot.version)).then_some(slot)
    }

    /// Returns the number of pages in the cache.
    pub fn pages(&self) -> usize {
        self.slots.len()
    }

    /// Sets the largest number of pages.
    pub fn set_capacity(&mut self, capacity: usize) {
        self.capacity = capacity;
        self.shrink_to(capacity);
    }

    /// Evicts pages until at most this number is left.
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

    /// Stores a page that the cache does not have.
    fn store(&mut self, number: u32, since: u64, page: &Page) {
        if self.slots.len() < self.capacity && !IS_MEMORY_LOW.load(Ordering::Relaxed) {
            self.positions.insert(number, self.slots.len());
            self.slots.push(Slot { number, since, is_referenced: false.into(), page: Box::new(*page) });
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

    /// Returns the position of a page that was not read for a whole round of the hand.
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

    fn remove_if(&mut self, is_invalid: impl Fn(&Slot) -> bool) {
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
