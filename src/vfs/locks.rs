//! Locks of one database: its read transactions, which keep restores away and delay checkpoints. No method
//! blocks.
//!
//! Readers of the committed view are counted by revision. A checkpoint may *pass* them: it keeps the pages
//! that it replaces in [`OldStates`], where they find them from then on. All other holders prevent it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::database::{Revision, RevisionId};
use super::old_states::{OldPages, OldStates};
use super::scratch::Page;

/// Number of times that readers were passed or have lost their locks.
type Generation = u64;

/// Lock of one transaction.
#[derive(Debug, Clone, Copy)]
pub(super) enum Lock {
    /// Lock in the speculative view, which no checkpoint passes.
    Firm,
    /// Lock on a committed revision, with the generation in which it was acquired.
    Reader(RevisionId, Generation),
}

/// Place of the pages that a transaction sees, as far as they are not in the main file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Place {
    Wal,
    OldStates,
}

/// Readers of one revision.
#[derive(Debug)]
struct Readers {
    revision: Revision,
    count: u32,
    /// Generation of the first one. Locks of earlier generations are lost.
    since: Generation,
}

/// Locks of one database. The methods add pages to `unused`, which the caller must drop after it has
/// released the lock of the database.
#[derive(Debug)]
pub(super) struct Locks {
    /// Number of firm locks.
    firm: u32,
    readers: BTreeMap<RevisionId, Readers>,
    generation: Generation,
    /// States of the revisions that a checkpoint has passed, which are the first ones in `readers`.
    pub(super) passed: OldStates<()>,
}

impl Locks {
    pub(super) fn new(total: Arc<OldPages>) -> Locks {
        Locks { firm: 0, readers: BTreeMap::new(), generation: 0, passed: OldStates::new(total) }
    }

    /// Acquires a firm lock.
    pub(super) fn acquire_firm(&mut self) -> Lock {
        self.firm += 1;
        Lock::Firm
    }

    /// Acquires a lock on a committed revision.
    pub(super) fn acquire(&mut self, revision: Revision) -> Lock {
        let since = self.generation;
        self.readers.entry(revision.id).or_insert(Readers { revision, count: 0, since }).count += 1;
        Lock::Reader(revision.id, since)
    }

    /// Releases a lock, unless it is lost.
    pub(super) fn release(&mut self, lock: Lock, unused: &mut Vec<Page>) {
        let Lock::Reader(id, generation) = lock else {
            self.firm = self.firm.checked_sub(1).expect("only the holder of a lock releases it");
            return;
        };
        let Some(readers) = self.readers.get_mut(&id).filter(|readers| readers.since <= generation) else {
            return;
        };
        readers.count -= 1;
        if readers.count == 0 {
            self.readers.remove(&id);
            self.passed.remove(id, unused);
        }
    }

    /// Returns where the holder of a lock finds its pages, or `None` if the lock is lost.
    pub(super) fn place(&self, lock: Lock) -> Option<Place> {
        match lock {
            Lock::Reader(id, generation) if generation != self.generation => {
                (self.readers.get(&id)?.since <= generation).then_some(Place::OldStates)
            }
            _ => Some(Place::Wal),
        }
    }

    /// Whether no transaction holds a lock.
    pub(super) fn are_free(&self) -> bool {
        self.firm == 0 && self.readers.is_empty()
    }

    /// Whether a checkpoint may run. It passes further readers only if it `is_overdue`.
    pub(super) fn allow_checkpoint(&self, is_overdue: bool) -> bool {
        self.firm == 0 && (is_overdue || self.readers.len() == self.passed.len())
    }

    /// Sends all readers to the old states. Returns the revisions that the caller must add to those, oldest
    /// first.
    pub(super) fn pass_readers(&mut self) -> Vec<Revision> {
        self.generation += 1;
        self.readers.values().skip(self.passed.len()).map(|readers| readers.revision).collect()
    }

    /// Takes the locks from the oldest readers while their states are too large. Returns whether it did.
    /// Must follow [`Locks::pass_readers`] at once.
    pub(super) fn evict(&mut self, unused: &mut Vec<Page>) -> bool {
        let before = self.readers.len();
        while let Some(oldest) = self.passed.evict(unused) {
            self.readers.remove(&oldest);
        }
        self.readers.len() < before
    }

    /// Takes the locks from all readers of the committed view.
    pub(super) fn evict_all(&mut self, unused: &mut Vec<Page>) {
        self.generation += 1;
        self.readers.clear();
        self.passed.clear(unused);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_lock_stays_lost_when_its_revision_gets_a_new_reader() {
        let revision = Revision { id: 1, last_frame: 0, size: 1 };
        let mut locks = Locks::new(Arc::default());
        let lost = locks.acquire(revision);
        locks.evict_all(&mut Vec::new());
        let new = locks.acquire(revision);
        assert_eq!((locks.place(lost), locks.place(new)), (None, Some(Place::Wal)));
        locks.release(lost, &mut Vec::new());
        assert!(!locks.are_free());
        locks.release(new, &mut Vec::new());
        assert!(locks.are_free());
    }
}
