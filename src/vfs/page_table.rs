//! Pages of a main file or of an image, in a table whose copies share their parts.
//!
//! The Raft thread copies the table of each database for a snapshot. A copy of one reference for each page
//! would stop it for about 50 ms for each gigabyte. So the table consists of parts, and a copy takes one
//! reference for each part. A part that is shared is copied when one of its pages is replaced.

use std::collections::TryReserveError;
use std::ops::Index;
use std::sync::Arc;

use PAGE_TABLE_PART_PAGES as PART;

use super::pages::zeros;
use super::scratch::Page;

/// Number of pages in one part of a page table. A copy of the table of 1 GB takes 8192 references, and the
/// first checkpoint after it at most 32,000.
const PAGE_TABLE_PART_PAGES: usize = 32;

/// Sequence of pages. Page 1 has position 0.
#[derive(Debug, Clone, Default)]
pub struct PageTable {
    /// Parts of [`PART`] pages each. Only the last one may have fewer, and none is empty.
    parts: Vec<Arc<Vec<Page>>>,
}

impl PageTable {
    /// Returns the number of pages.
    pub fn len(&self) -> usize {
        self.parts.last().map_or(0, |last| (self.parts.len() - 1) * PART + last.len())
    }

    /// Whether the table has no pages.
    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns the page at a position.
    pub fn get(&self, position: usize) -> Option<&Page> {
        self.parts.get(position / PART)?.get(position % PART)
    }

    /// Returns the page at a position, so that it can be replaced. Copies of the table do not change.
    pub(super) fn get_mut(&mut self, position: usize) -> Option<&mut Page> {
        Arc::make_mut(self.parts.get_mut(position / PART)?).get_mut(position % PART)
    }

    /// Returns all pages in their order.
    pub fn iter(&self) -> impl Iterator<Item = &Page> {
        self.parts.iter().flat_map(|part| part.iter())
    }

    /// Returns all pages in their order, and frees the table part by part.
    pub fn into_pages(self) -> impl Iterator<Item = Page> {
        self.parts.into_iter().flat_map(Arc::unwrap_or_clone)
    }

    /// Allocates the list of parts for `size` pages, which is the only large allocation of a table. Fails if
    /// there is not enough memory.
    pub(super) fn try_reserve(&mut self, size: usize) -> Result<(), TryReserveError> {
        self.parts.try_reserve(size.div_ceil(PART).saturating_sub(self.parts.len()))
    }

    /// Appends pages of zeros, or removes pages at the end. Returns the removed pages, in any order.
    pub(super) fn resize(&mut self, size: usize) -> Vec<Page> {
        let parts = self.parts.split_off(size.div_ceil(PART).min(self.parts.len()));
        let mut removed: Vec<Page> = PageTable { parts }.into_pages().collect();
        let excess = self.len().saturating_sub(size);
        if let (Some(last), 1..) = (self.parts.last_mut(), excess) {
            let kept = last.len() - excess;
            removed.extend(Arc::make_mut(last).drain(kept..));
        }
        (self.len()..size).for_each(|_| self.push(zeros()));
        removed
    }

    fn push(&mut self, page: Page) {
        match self.parts.last_mut() {
            Some(last) if last.len() < PART => Arc::make_mut(last).push(page),
            _ => self.parts.push(Arc::new(vec![page])),
        }
    }
}

impl FromIterator<Page> for PageTable {
    fn from_iter<I: IntoIterator<Item = Page>>(pages: I) -> PageTable {
        let mut table = PageTable::default();
        pages.into_iter().for_each(|page| table.push(page));
        table
    }
}

impl Index<usize> for PageTable {
    type Output = Page;

    fn index(&self, position: usize) -> &Page {
        &self.parts[position / PART][position % PART]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::PAGE_SIZE;
    use proptest::prelude::*;

    fn page(byte: u8) -> Page {
        Page::new(Arc::new([byte; PAGE_SIZE]))
    }

    fn bytes<'a>(pages: impl IntoIterator<Item = &'a Page>) -> Vec<u8> {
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
                    table.get_mut(number).into_iter().for_each(|place| *place = page(byte));
                    model.get_mut(number).into_iter().for_each(|place| *place = byte);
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
