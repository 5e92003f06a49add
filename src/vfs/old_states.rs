//! Earlier states of a database that slow readers still see. Each has the pages that were replaced between it
//! and the next one, as they were before the first of these writes:
//!
//! ```text
//! oldest state      next state       base
//! pages 2, 7   ->   pages 2, 9   ->  all pages
//! ```
//!
//! A reader takes a page from the first state, from its own on, that has it. So a state costs at most one
//! image of each page, however much is written. The base is the main file for SQL sessions (`locks`), and the
//! begin of the history for page clients (`history`).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::config::PAGE_SIZE;

use super::pages::{PageNumber, note_freed_pages};
use super::scratch::Page;

/// Number of copies of its database that old states may always take, whatever other databases have.
const COPIES_GRANTED: u64 = 2;

/// Size of the old states of all databases of a node, and its limit, in bytes.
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
    /// Returns the size.
    pub fn size(&self) -> u64 {
        self.size.load(Relaxed)
    }

    /// Returns the limit.
    pub fn limit(&self) -> u64 {
        self.limit.load(Relaxed)
    }

    /// Sets the limit, unless it is lower already.
    pub fn lower_limit(&self, limit: u64) {
        self.limit.fetch_min(limit, Relaxed);
    }
}

#[derive(Debug)]
struct OldState<Label> {
    label: Label,
    /// Largest size of the database in this state or an older one. No reader asks for a page beyond it.
    reach: u32,
    pages: BTreeMap<PageNumber, Page>,
}

/// Old states of one database. Their keys ascend with time. The methods add the pages that they do not need
/// to `unused`, which the caller must drop after it has released all locks.
#[derive(Debug)]
pub(super) struct OldStates<Label> {
    states: BTreeMap<u64, OldState<Label>>,
    /// Size of all their pages in bytes.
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

    /// Returns the size of all pages in bytes.
    pub(super) fn size(&self) -> u64 {
        self.size
    }

    /// Returns the states from a key on, oldest first.
    pub(super) fn since(&self, key: u64) -> impl Iterator<Item = (u64, &Label)> {
        self.states.range(key..).map(|(key, state)| (*key, &state.label))
    }

    /// Returns a page of a state, or `None` if it is that of the base.
    pub(super) fn page(&self, key: u64, number: PageNumber) -> Option<&Page> {
        self.states.range(key..).find_map(|(_, state)| state.pages.get(&number))
    }

    /// Does the same for consecutive pages, and fills the empty places with them.
    pub(super) fn find_pages(&self, key: u64, first: PageNumber, pages: &mut [Option<Page>]) {
        let numbers = first..first.saturating_add(pages.len() as u32);
        for (number, page) in
            self.states.range(key..).flat_map(|(_, state)| state.pages.range(numbers.clone()))
        {
            pages[(number - first) as usize].get_or_insert_with(|| page.clone());
        }
    }

    /// Adds the state that the base has now, which has `size` pages.
    pub(super) fn push(&mut self, key: u64, size: u32, label: Label) {
        let reach = size.max(self.reach());
        self.states.entry(key).or_insert(OldState { label, reach, pages: BTreeMap::new() });
    }

    /// Must be called with the images of all pages that the base replaces or cuts off.
    pub(super) fn note_replaced(
        &mut self,
        pages: impl Iterator<Item = (PageNumber, Page)>,
        unused: &mut Vec<Page>,
    ) {
        self.add_before(u64::MAX, pages, unused);
    }

    /// Removes a state. The one before it inherits the pages that they have shared.
    pub(super) fn remove(&mut self, key: u64, unused: &mut Vec<Page>) {
        let Some(state) = self.states.remove(&key) else { return };
        let size = state.pages.len() as u64 * PAGE_SIZE as u64;
        self.size -= size;
        self.total.size.fetch_sub(size, Relaxed);
        self.add_before(key, state.pages.into_iter(), unused);
        note_freed_pages(unused.len());
    }

    /// Removes all states.
    pub(super) fn clear(&mut self, unused: &mut Vec<Page>) {
        while let Some((&oldest, _)) = self.states.first_key_value() {
            self.remove(oldest, unused);
        }
    }

    /// Whether the states take more than is granted to each database, and those of the node exceed `limit`.
    pub(super) fn exceed(&self, limit: u64) -> bool {
        self.size > COPIES_GRANTED * u64::from(self.reach()) * PAGE_SIZE as u64 && self.total.size() > limit
    }

    /// Removes the oldest state if the limit of the node demands it, and returns its key.
    pub(super) fn evict(&mut self, unused: &mut Vec<Page>) -> Option<u64> {
        let (&oldest, _) = self.states.first_key_value().filter(|_| self.exceed(self.total.limit()))?;
        self.remove(oldest, unused);
        Some(oldest)
    }

    fn reach(&self) -> u32 {
        self.states.last_key_value().map_or(0, |(_, newest)| newest.reach)
    }

    /// Offers pages to the newest state before a key.
    fn add_before(
        &mut self,
        key: u64,
        pages: impl Iterator<Item = (PageNumber, Page)>,
        unused: &mut Vec<Page>,
    ) {
        let Some((_, state)) = self.states.range_mut(..key).next_back() else {
            return unused.extend(pages.map(|(_, page)| page));
        };
        let before = state.pages.len();
        for (number, page) in pages {
            match state.pages.entry(number) {
                Entry::Vacant(place) if number <= state.reach => _ = place.insert(page),
                _ => unused.push(page),
            }
        }
        let size = (state.pages.len() - before) as u64 * PAGE_SIZE as u64;
        self.size += size;
        self.total.size.fetch_add(size, Relaxed);
    }
}
