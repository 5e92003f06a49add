//! Stores the pages of an in-memory database in a copy-on-write array that is cheap to clone.
//!
//! To take a snapshot, the thread that runs Raft clones the page array of every database, and must not be
//! blocked for long. Cloning a plain `Vec` of reference-counted pages would take about 50 ms for each
//! gigabyte. So a [`PageTable`] is split into reference-counted parts of 32 pages, and a clone copies only
//! one reference for each part. When a page in a shared part is replaced later, only that part's 32
//! references are copied, and the clone stays unchanged.

use std::collections::TryReserveError;
use std::ops::Index;
use std::sync::Arc;

use PAGE_TABLE_PART_PAGES as PART;

use super::pages::zeros;
use super::scratch::VfsPage;

/// The number of pages in one part. With this size, cloning the table of a 1 GB database copies 8192
/// references, and a later checkpoint copies 32 references for each shared part that it changes.
const PAGE_TABLE_PART_PAGES: usize = 32;

/// A sequence of pages that is cheap to clone. Positions count from 0, so SQLite's page 1 has the position 0.
#[derive(Debug, Clone, Default)]
pub struct PageTable {
    /// The parts, with [`PART`] pages each. Only the last part may have fewer pages, and no part is empty.
    parts: Vec<Arc<Vec<VfsPage>>>,
}

impl PageTable {
    /// Returns the number of pages.
    pub fn len(&self) -> usize {
        self.parts.last().map_or(0, |last| (self.parts.len() - 1) * PART + last.len())
    }

    /// Returns whether the table has no pages.
    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the page at `position`, or `None` beyond the end of the table.
    pub fn get(&self, position: usize) -> Option<&VfsPage> {
        self.parts.get(position / PART)?.get(position % PART)
    }

    /// Returns the slot at `position`, so that the caller can replace its page. The part is unshared first,
    /// so clones of the table do not change.
    pub(super) fn get_mut(&mut self, position: usize) -> Option<&mut VfsPage> {
        Arc::make_mut(self.parts.get_mut(position / PART)?).get_mut(position % PART)
    }

    /// Returns all pages in order.
    pub fn iter(&self) -> impl Iterator<Item = &VfsPage> {
        self.parts.iter().flat_map(|part| part.iter())
    }

    /// Returns all pages in order, and frees each part of the table as the iterator passes it.
    pub fn into_pages(self) -> impl Iterator<Item = VfsPage> {
        self.parts.into_iter().flat_map(Arc::unwrap_or_clone)
    }

    /// Reserves the list of parts for `size` pages, which is the only large allocation of a table. Fails if
    /// there is not enough memory.
    pub(super) fn try_reserve(&mut self, size: usize) -> Result<(), TryReserveError> {
        self.parts.try_reserve(size.div_ceil(PART).saturating_sub(self.parts.len()))
    }

    /// Changes the number of pages to `size`, by appending pages of zeros or removing pages at the end.
    /// Returns the removed pages in no particular order.
    pub(super) fn resize(&mut self, size: usize) -> Vec<VfsPage> {
        let parts = self.parts.split_off(size.div_ceil(PART).min(self.parts.len()));
        let mut removed: Vec<VfsPage> = PageTable { parts }.into_pages().collect();
        let excess = self.len().saturating_sub(size);
        if let (Some(last), 1..) = (self.parts.last_mut(), excess) {
            let kept = last.len() - excess;
            removed.extend(Arc::make_mut(last).drain(kept..));
        }
        for _ in self.len()..size {
            self.push(zeros());
        }
        removed
    }

    fn push(&mut self, page: VfsPage) {
        match self.parts.last_mut() {
            Some(last) if last.len() < PART => Arc::make_mut(last).push(page),
            _ => self.parts.push(Arc::new(vec![page])),
        }
    }
}

impl FromIterator<VfsPage> for PageTable {
    fn from_iter<I: IntoIterator<Item = VfsPage>>(pages: I) -> PageTable {
        let mut table = PageTable::default();
        for page in pages {
            table.push(page);
        }
        table
    }
}

impl Index<usize> for PageTable {
    type Output = VfsPage;

    fn index(&self, position: usize) -> &VfsPage {
        &self.parts[position / PART][position % PART]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PAGE_SIZE;
    use proptest::prelude::*;

    fn page(byte: u8) -> VfsPage {
        VfsPage::new(Arc::new([byte; PAGE_SIZE]))
    }

    fn bytes<'a>(pages: impl IntoIterator<Item = &'a VfsPage>) -> Vec<u8> {
        pages.into_iter().map(|page| page.in_memory().unwrap()[0]).collect()
    }

    proptest! {
        #[test]
        fn a_table_acts_like_a_vector_and_its_copies_never_change(
            steps in proptest::collection::vec((0..3 * PART + 2, any::<Option<u8>>()), 0..40),
        ) {
            let mut table = PageTable::default();
            let mut model = Vec::new();
            let mut copies = Vec::new();
            for (number, byte) in steps {
                if let Some(byte) = byte {
                    if let Some(place) = table.get_mut(number) {
                        *place = page(byte);
                    }
                    if let Some(place) = model.get_mut(number) {
                        *place = byte;
                    }
                } else {
                    prop_assert_eq!(table.resize(number).len(), model.len().saturating_sub(number));
                    model.resize(number, 0);
                }
                prop_assert_eq!((table.len(), table.is_empty()), (model.len(), model.is_empty()));
                prop_assert_eq!(bytes(table.get(number)).pop(), model.get(number).copied());
                copies.push((table.clone(), model.clone()));
            }
            for (table, model) in copies {
                prop_assert_eq!(bytes(table.iter()), model);
            }
        }
    }

    #[test]
    fn a_copy_takes_references_only_to_the_pages_near_a_change() {
        let shared = page(1);
        let references = || Arc::strong_count(shared.in_memory().unwrap());
        let mut table: PageTable = std::iter::repeat_n(shared.clone(), 100 * PART).collect();
        let before = references();
        let _copy = table.clone();
        assert_eq!(references(), before);
        *table.get_mut(50 * PART).unwrap() = page(2);
        assert_eq!(references(), before + PART - 1);
    }

    #[test]
    fn every_page_is_at_its_position_in_whichever_part() {
        let count = 3 * PART + 2;
        let table: PageTable = (0..count).map(|position| page(position as u8)).collect();
        assert_eq!(table.len(), count);
        assert!((0..count).all(|position| bytes([&table[position]]) == [position as u8]));
    }

    #[test]
    fn a_copy_that_is_resized_to_its_own_size_still_shares_its_last_part() {
        let table = PageTable::from_iter([page(1), page(2)]);
        let mut copy = table.clone();
        assert!(copy.resize(2).is_empty());
        assert!(Arc::ptr_eq(&table.parts[0], &copy.parts[0]));
    }

    #[test]
    fn a_reservation_allocates_the_whole_list_of_parts() {
        let mut table = PageTable::from_iter([page(1)]);
        table.try_reserve(100 * PART + 1).unwrap();
        assert!(table.parts.capacity() > 100);
    }
}
