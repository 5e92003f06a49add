//! Stores earlier states of a database compactly, for slow readers that must keep seeing those states.
//!
//! A read transaction sees the database as it was when the transaction started, however much is written
//! meanwhile. Keeping every intermediate version of every page for such a reader would take unbounded memory.
//! So only one recent state, the *base*, is complete. The *old states* that readers still need form a chain
//! that ends at the base. Each old state stores only the pages that changed between that state and the next
//! newer state.
//!
//! ```text
//! oldest state      middle state     base
//! pages 2, 7   ->   pages 2, 9   ->  all pages
//! ```
//!
//! To read a page, a reader searches its own state, then each newer state, and then the base. In the drawing,
//! a reader of the oldest state finds the pages 2 and 7 in its own state, page 9 in the middle state, and
//! page 4 in the base. When a write replaces a page of the base, the old content is saved in the newest old
//! state, unless that state already has the page. So a state costs at most one copy of each page, however
//! often the page is written.
//!
//! When the last reader of the middle state ends, that state is merged into the oldest state. The oldest
//! state takes over page 9, which its readers still need. It has its own page 2, so the middle state's page 2
//! is freed.
//!
//! For read transactions that run on this node, the base is the database's main file. Clients that run their
//! own SQLite and fetch pages from the node use a second chain, which is described at `OldStates`.
//!
//! The old states of all databases of a node share a memory limit ([`OldPages`]). Above that limit, the
//! oldest state of a database is evicted and its readers fail. But each database may always keep old states
//! of up to twice its own size, so that a single slow reader, which needs at most one copy of each page, does
//! not fail.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::config::PAGE_SIZE;

use super::pages::{PageNumber, note_freed_pages};
use super::scratch::VfsPage;

/// The old states of a database may always take this many times the size of the database, regardless of the
/// node-wide limit.
const COPIES_GRANTED: u64 = 2;

/// The total size of the old states of all databases of a node, and the limit for that size.
#[derive(Debug)]
pub struct OldPages {
    size: AtomicU64,
    limit: AtomicU64,
}

impl Default for OldPages {
    fn default() -> OldPages {
        OldPages { size: AtomicU64::new(0), limit: AtomicU64::new(u64::MAX) }
    }
}

impl OldPages {
    /// Returns the total size of the old pages in bytes.
    pub fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    /// Returns the limit in bytes.
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Lowers the limit to `limit` bytes. Does nothing if the limit is already lower.
    pub fn lower_limit(&self, limit: u64) {
        self.limit.fetch_min(limit, Relaxed);
    }
}

#[derive(Debug)]
struct OldState<Label> {
    label: Label,
    /// The largest size in pages that the database had in this state or in an older state. No reader asks
    /// this state for a page beyond that size, so such pages are not saved.
    reach: u32,
    pages: BTreeMap<PageNumber, VfsPage>,
}

/// The old states of one database. Each state has a numeric key, which is higher for newer states, and a
/// `Label` that the user chooses.
///
/// A database has two such chains:
///
/// * `locks` has the chain for read transactions that run on this node. Its base is the main file.
/// * `kept_versions` has the chain for clients that run their own SQLite and fetch pages from the node. These
///   clients normally read from `history`, which can reconstruct the state before each recent transaction.
///   The chain holds the states that have dropped out of that history, so its base is the oldest state in the
///   history.
///
/// Methods put the pages that are no longer needed into `unused`, which the caller must drop only after it
/// has released all locks.
#[derive(Debug)]
pub(super) struct OldStates<Label> {
    states: BTreeMap<u64, OldState<Label>>,
    /// The total size of the pages in `states`, in bytes.
    size: u64,
    total: Arc<OldPages>,
}

impl<Label> Drop for OldStates<Label> {
    fn drop(&mut self) {
        self.total.size.fetch_sub(self.size, Relaxed);
    }
}

impl<Label> OldStates<Label> {
    pub(super) fn new(total: Arc<OldPages>) -> OldStates<Label> {
        OldStates { states: BTreeMap::new(), size: 0, total }
    }

    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty()
    }

    /// Returns the total size of the saved pages in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the keys and the labels of the states whose key is at least `key`, oldest first.
    pub(super) fn since(&self, key: u64) -> impl Iterator<Item = (u64, &Label)> {
        self.states.range(key..).map(|(key, state)| (*key, &state.label))
    }

    /// Returns the page `number` as it was in the state `key`, or `None` if the page must be taken from the
    /// base.
    pub(super) fn page(&self, key: u64, number: PageNumber) -> Option<&VfsPage> {
        self.states.range(key..).find_map(|(_, state)| state.pages.get(&number))
    }

    /// Like [`page`](OldStates::page), for the consecutive pages from `first` on. Fills only those slots of
    /// `pages` that are still empty.
    pub(super) fn find_pages(&self, key: u64, first: PageNumber, pages: &mut [Option<VfsPage>]) {
        let numbers = first..first.saturating_add(pages.len() as u32);
        for (number, page) in
            self.states.range(key..).flat_map(|(_, state)| state.pages.range(numbers.clone()))
        {
            pages[(number - first) as usize].get_or_insert_with(|| page.clone());
        }
    }

    /// Adds the current state of the base, which has `size` pages, as the newest old state. The new state
    /// needs no pages of its own until the base changes.
    pub(super) fn push(&mut self, key: u64, size: u32, label: Label) {
        let reach = size.max(self.reach());
        self.states.entry(key).or_insert(OldState { label, reach, pages: BTreeMap::new() });
    }

    /// Saves the old contents of `pages` in the newest state, where that state needs them. Must be called for
    /// all pages that the base replaces or cuts off.
    pub(super) fn note_replaced(
        &mut self,
        pages: impl Iterator<Item = (PageNumber, VfsPage)>,
        unused: &mut Vec<VfsPage>,
    ) {
        self.add_before(u64::MAX, pages, unused);
    }

    /// Removes the state `key`. The next older state inherits those pages of the removed state that it does
    /// not have itself.
    pub(super) fn remove(&mut self, key: u64, unused: &mut Vec<VfsPage>) {
        let Some(state) = self.states.remove(&key) else { return };
        let size = state.pages.len() as u64 * PAGE_SIZE as u64;
        self.size -= size;
        self.total.size.fetch_sub(size, Relaxed);
        self.add_before(key, state.pages.into_iter(), unused);
        note_freed_pages(unused.len());
    }

    /// Removes all states.
    pub(super) fn clear(&mut self, unused: &mut Vec<VfsPage>) {
        while let Some((&oldest, _)) = self.states.first_key_value() {
            self.remove(oldest, unused);
        }
    }

    /// Returns whether states should be evicted: this database's states exceed the share that
    /// `COPIES_GRANTED` guarantees, and the states of all databases together exceed `limit` bytes.
    pub(super) fn exceed(&self, limit: u64) -> bool {
        self.size > COPIES_GRANTED * u64::from(self.reach()) * PAGE_SIZE as u64 && self.total.size() > limit
    }

    /// Removes the oldest state if the node-wide limit requires that, and returns the key of the removed
    /// state.
    pub(super) fn evict(&mut self, unused: &mut Vec<VfsPage>) -> Option<u64> {
        let (&oldest, _) = self.states.first_key_value().filter(|_| self.exceed(self.total.limit()))?;
        self.remove(oldest, unused);
        Some(oldest)
    }

    fn reach(&self) -> u32 {
        self.states.last_key_value().map_or(0, |(_, newest)| newest.reach)
    }

    /// Adds `pages` to the newest state whose key is below `key`. A page goes to `unused` instead if there is
    /// no such state, if that state already has the page, or if the page is beyond the state's `reach`.
    fn add_before(
        &mut self,
        key: u64,
        pages: impl Iterator<Item = (PageNumber, VfsPage)>,
        unused: &mut Vec<VfsPage>,
    ) {
        let Some((_, state)) = self.states.range_mut(..key).next_back() else {
            return unused.extend(pages.map(|(_, page)| page));
        };
        let before = state.pages.len();
        for (number, page) in pages {
            match state.pages.entry(number) {
                Entry::Vacant(place) if number <= state.reach => {
                    place.insert(page);
                }
                _ => unused.push(page),
            }
        }
        let size = (state.pages.len() - before) as u64 * PAGE_SIZE as u64;
        self.size += size;
        self.total.size.fetch_add(size, Relaxed);
    }
}
