//! Pages of transactions whose pieces are committed, and whose last entry is not. They belong to no database
//! yet. The Raft thread adds and takes them, and in disk mode another thread moves them to the scratch file.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

use super::pages::{PageNumber, free_in_background};
use super::scratch::{Page, PageStore};

/// Number of staged pages that may wait for the scratch file before further pieces must wait: 32 MiB.
const STAGED_PAGES_WAITING_MAX: usize = 8192;

/// Staged pages of a node, by the names of their databases.
#[derive(Debug, Default)]
pub struct StagedPages(Mutex<BTreeMap<Bytes, Staged>>);

#[derive(Debug)]
struct Staged {
    /// Index of the entry with the first piece.
    first_index: u64,
    pages: Vec<(PageNumber, Page)>,
    /// Number of pages, from the first one, that need not be moved any more.
    moved: usize,
}

impl StagedPages {
    /// Adds the piece of the entry `index`, which follows `offset` pages of its transaction. Unless it
    /// continues the staged pages, they are dropped, and only a first piece takes their place.
    pub fn add(&self, name: &[u8], index: u64, offset: usize, pages: Vec<(PageNumber, Page)>) {
        if let Some(staged) = self.0.lock().get_mut(name).filter(|staged| staged.pages.len() == offset) {
            return staged.pages.extend(pages);
        }
        self.discard(name);
        if offset == 0 && !pages.is_empty() {
            // A slice of the name would keep its whole entry in memory.
            let name = Bytes::copy_from_slice(name);
            self.0.lock().insert(name, Staged { first_index: index, pages, moved: 0 });
        }
    }

    /// Removes and returns the pages for a database.
    pub fn take(&self, name: &[u8]) -> Vec<(PageNumber, Page)> {
        self.0.lock().remove(name).map_or_else(Vec::new, |staged| staged.pages)
    }

    /// Drops the pages for a database.
    pub fn discard(&self, name: &[u8]) {
        free_in_background(self.take(name));
    }

    /// Drops all pages.
    pub fn clear(&self) {
        self.names().iter().for_each(|name| self.discard(name));
    }

    /// Whether no database has staged pages.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the databases that have staged pages.
    pub fn names(&self) -> Vec<Bytes> {
        self.0.lock().keys().cloned().collect()
    }

    /// Returns the number of pages for a database.
    pub fn count(&self, name: &[u8]) -> usize {
        self.0.lock().get(name).map_or(0, |staged| staged.pages.len())
    }

    /// Returns the index of the first piece for a database, if it has staged pages.
    pub fn first_index(&self, name: &[u8]) -> Option<u64> {
        self.0.lock().get(name).map(|staged| staged.first_index)
    }

    /// Whether there is room in memory for another piece, as far as disk mode limits it.
    pub fn has_room(&self, store: &PageStore) -> bool {
        let waiting: usize = self.0.lock().values().map(|staged| staged.pages.len() - staged.moved).sum();
        !store.is_on_disk() || waiting < STAGED_PAGES_WAITING_MAX
    }

    /// Moves some pages of each database to `store`, without the lock. Returns whether there were any.
    pub(super) fn move_some(&self, store: &PageStore) -> io::Result<bool> {
        let next = |staged: &Staged| {
            let pages = staged.pages[staged.moved..].iter().take(STAGED_PAGES_WAITING_MAX / 4);
            (staged.first_index, staged.moved, pages.cloned().collect::<Vec<_>>())
        };
        let mut has_moved = false;
        for name in self.names() {
            let Some((first_index, start, mut pages)) = self.0.lock().get(&name).map(next) else { continue };
            store.take_numbered(&mut pages)?;
            has_moved |= !pages.is_empty();
            if let Some(staged) = self.0.lock().get_mut(&name).filter(|same| same.first_index == first_index)
            {
                staged.moved = start + pages.len();
                staged.pages[start..staged.moved].swap_with_slice(&mut pages);
            }
        }
        Ok(has_moved)
    }
}
