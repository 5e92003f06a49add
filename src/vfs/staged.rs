//! Holds the pages of a large transaction while they arrive in several Raft log entries, until a final entry
//! applies them.
//!
//! A single huge log entry would delay the commits of all other databases. So the leader *stages* a large
//! transaction: it replicates the pages as a series of small entries (*pieces*), followed by a final entry
//! that commits the transaction. Readers must see all of the transaction or nothing, and the final entry may
//! never come, for example after a change of leader. So each server collects the pages of the committed
//! pieces here, outside the database, and either takes them all at the final entry or discards them.
//!
//! Each piece carries an *offset*: the number of pages that the earlier pieces of its transaction contained.
//! For example, three pieces of 256 pages have the offsets 0, 256 and 512, and the final entry takes all 768
//! pages. If the offset of a piece differs from the number of pages collected so far, the piece does not
//! continue the collected pages. Those pages are then discarded, so pages of two transactions are never
//! mixed.
//!
//! The thread that runs Raft adds and takes the pages. If the node keeps its databases in a file
//! (*[disk mode]*), another thread moves the collected pages to that file meanwhile, so that a transaction
//! can be larger than memory.
//!
//! [disk mode]: ../../docs/internals/glossary.md#disk-mode

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use parking_lot::Mutex;

use super::pages::{PageNumber, free_in_background};
use super::scratch::{PageStore, VfsPage};

/// When this many staged pages (32 MiB) are waiting to be moved to the scratch file, further pieces must
/// wait.
const STAGED_PAGES_WAITING_MAX: usize = 8192;

/// The collected pages of a node's unfinished staged transactions, keyed by the name of their database.
#[derive(Debug, Default)]
pub struct StagedPages(Mutex<BTreeMap<Bytes, Staged>>);

#[derive(Debug)]
struct Staged {
    /// The log index of the transaction's first piece.
    first_index: u64,
    pages: Vec<(PageNumber, VfsPage)>,
    /// The number of pages at the start of `pages` that have already been passed to the scratch file.
    moved: usize,
}

impl StagedPages {
    /// Adds the piece from the log entry `index`, which `offset` pages of the same transaction precede.
    ///
    /// If `offset` does not match the number of pages that are staged for the database, those pages are
    /// discarded. The new piece is then kept only if it starts a transaction, which means that `offset` is 0.
    pub fn add(&self, name: &[u8], index: u64, offset: usize, pages: Vec<(PageNumber, VfsPage)>) {
        if let Some(staged) = self.0.lock().get_mut(name).filter(|staged| staged.pages.len() == offset) {
            return staged.pages.extend(pages);
        }
        self.discard(name);
        if offset == 0 && !pages.is_empty() {
            // Copy the name. A slice of the log entry would keep that whole entry in memory.
            let name = Bytes::copy_from_slice(name);
            self.0.lock().insert(name, Staged { first_index: index, pages, moved: 0 });
        }
    }

    /// Removes and returns the staged pages of the database `name`, in the order of their pieces.
    pub fn take(&self, name: &[u8]) -> Vec<(PageNumber, VfsPage)> {
        self.0.lock().remove(name).map_or_else(Vec::new, |staged| staged.pages)
    }

    /// Discards the staged pages of the database `name`.
    pub fn discard(&self, name: &[u8]) {
        free_in_background(self.take(name));
    }

    /// Discards the staged pages of all databases.
    pub fn clear(&self) {
        for name in self.names() {
            self.discard(&name);
        }
    }

    /// Returns whether no database has staged pages.
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Returns the names of the databases that have staged pages.
    pub fn names(&self) -> Vec<Bytes> {
        self.0.lock().keys().cloned().collect()
    }

    /// Returns the number of staged pages of the database `name`.
    pub fn count(&self, name: &[u8]) -> usize {
        self.0.lock().get(name).map_or(0, |staged| staged.pages.len())
    }

    /// Returns the log index of the first staged piece of the database `name`, or `None` if it has no staged
    /// pages.
    pub fn first_index(&self, name: &[u8]) -> Option<u64> {
        self.0.lock().get(name).map(|staged| staged.first_index)
    }

    /// Returns whether few enough staged pages are waiting for the scratch file that the piece in the log
    /// entry `index` may be added. Always true outside disk mode.
    pub fn has_room(&self, store: &PageStore, index: u64) -> bool {
        let waiting: usize = self.0.lock().values().map(|staged| staged.pages.len() - staged.moved).sum();
        waiting < STAGED_PAGES_WAITING_MAX
            || store.0.as_ref().is_none_or(|file| file.lets_overflow(index, waiting))
    }

    /// Moves a limited number of each database's staged pages to `store`. The lock is not held during the
    /// writes. Returns whether any pages were moved.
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
