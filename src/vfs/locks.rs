//! Tracks the open transactions of one in-memory database, so that the pages they read are not replaced under
//! them.
//!
//! Two operations overwrite a database's pages: a checkpoint, and the restore of a snapshot. Both must know
//! whether transactions are open. So each transaction registers a lock here. These locks are plain
//! bookkeeping under the database's own `RwLock`, and no method blocks.
//!
//! There are two kinds of lock:
//!
//! * A writer on the leader builds on the previous writers' changes, even before Raft has committed them.
//!   Every transaction that writes, or that can see such changes, takes a [`TransactionLock::Firm`]. Such a
//!   lock cannot be taken away, and prevents all checkpoints and restores.
//! * A transaction that reads only committed data takes a [`TransactionLock::Reader`] on one *revision*, the
//!   state of the database after a particular transaction.
//!
//! Reader locks normally delay a checkpoint too, but one forgotten reader must not let the write-ahead log
//! (WAL) grow for ever. So when the WAL is very long, the checkpoint runs in spite of the readers. It saves
//! the pages that it overwrites in [`OldStates`], where those readers find them from then on. The code says
//! that such a checkpoint *passes* the readers.
//!
//! If the saved pages take too much memory, or if a follower must restore a snapshot, reader locks are
//! revoked. The affected transactions fail at their next page access.
//!
//! Readers are not notified of such a checkpoint or of a revocation. Instead, both events increase a counter,
//! the *generation*, which a reader checks at each page access. For example, a reader takes its lock in
//! generation 3, and reads from the WAL while the generation is 3. When it finds generation 4, it checks
//! whether its lock is still registered. If so, a checkpoint has run, and the reader switches to `OldStates`.
//! If not, its lock was revoked.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::database::{Revision, RevisionId};
use super::old_states::{OldPages, OldStates};
use super::scratch::VfsPage;

/// Counts how often a checkpoint has passed the readers, or all reader locks were revoked.
type Generation = u64;

/// The lock that one transaction holds. It must be returned with [`Locks::release`].
#[derive(Debug, Clone, Copy)]
pub(super) enum TransactionLock {
    /// The lock of a transaction in the speculative view. No checkpoint passes such a lock.
    Firm,
    /// A lock on a committed revision, with the generation in which the lock was acquired.
    Reader(RevisionId, Generation),
}

/// Where a transaction finds those pages of its revision that differ from the main file: in the WAL, or in
/// the old states after a checkpoint has passed the transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PageLocation {
    Wal,
    OldStates,
}

/// The reader locks on one revision.
#[derive(Debug)]
struct RevisionReaders {
    revision: Revision,
    count: u32,
    /// The generation in which the first of these locks was acquired. A lock on the same revision from an
    /// earlier generation has been revoked, and is not included in `count`.
    since: Generation,
}

/// The locks of all open transactions of one database.
///
/// Methods put the pages that are no longer needed into `unused`, which the caller must drop only after it
/// has released the lock of the database.
#[derive(Debug)]
pub(super) struct Locks {
    /// The number of firm locks.
    firm: u32,
    readers: BTreeMap<RevisionId, RevisionReaders>,
    generation: Generation,
    /// The saved pages of the revisions that a checkpoint has passed. These revisions are always the first
    /// ones in `readers`.
    pub(super) passed: OldStates<()>,
}

impl Locks {
    pub(super) fn new(total: Arc<OldPages>) -> Locks {
        Locks { firm: 0, readers: BTreeMap::new(), generation: 0, passed: OldStates::new(total) }
    }

    /// Acquires a firm lock, which prevents all checkpoints until it is released.
    pub(super) fn acquire_firm(&mut self) -> TransactionLock {
        self.firm += 1;
        TransactionLock::Firm
    }

    /// Acquires a reader lock on a committed `revision`.
    pub(super) fn acquire(&mut self, revision: Revision) -> TransactionLock {
        let since = self.generation;
        self.readers.entry(revision.id).or_insert(RevisionReaders { revision, count: 0, since }).count += 1;
        TransactionLock::Reader(revision.id, since)
    }

    /// Acquires a second lock that shares the fate of the reader's `lock`. Returns `None` if that lock has
    /// been revoked.
    pub(super) fn duplicate(&mut self, lock: TransactionLock) -> Option<TransactionLock> {
        let TransactionLock::Reader(id, generation) = lock else { return None };
        self.readers.get_mut(&id).filter(|readers| readers.since <= generation)?.count += 1;
        Some(lock)
    }

    /// Releases `lock`. Does nothing if the lock has been revoked. The saved pages of a revision are released
    /// with its last reader.
    pub(super) fn release(&mut self, lock: TransactionLock, unused: &mut Vec<VfsPage>) {
        let TransactionLock::Reader(id, generation) = lock else {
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

    /// Returns where the holder of `lock` finds its pages, or `None` if the lock has been revoked.
    pub(super) fn place(&self, lock: TransactionLock) -> Option<PageLocation> {
        match lock {
            TransactionLock::Reader(id, generation) if generation != self.generation => {
                (self.readers.get(&id)?.since <= generation).then_some(PageLocation::OldStates)
            }
            _ => Some(PageLocation::Wal),
        }
    }

    /// Returns whether no transaction holds a lock.
    pub(super) fn are_free(&self) -> bool {
        self.firm == 0 && self.readers.is_empty()
    }

    /// Returns whether a checkpoint may run now. Readers that were passed earlier never prevent a checkpoint.
    /// Other readers prevent it unless it `is_overdue`.
    pub(super) fn allow_checkpoint(&self, is_overdue: bool) -> bool {
        self.firm == 0 && (is_overdue || self.readers.len() == self.passed.len())
    }

    /// Redirects all current readers to the old states. Returns the revisions that have no old state yet,
    /// oldest first; the caller must add them to `passed`.
    pub(super) fn pass_readers(&mut self) -> Vec<Revision> {
        self.generation += 1;
        self.readers.values().skip(self.passed.len()).map(|readers| readers.revision).collect()
    }

    /// Revokes the locks of the oldest readers for as long as the old states exceed their memory limit.
    /// Returns whether any lock was revoked.
    ///
    /// Must be called under the same hold of the database's lock as [`Locks::pass_readers`], whose new
    /// generation makes the holders notice the revocation.
    pub(super) fn evict(&mut self, unused: &mut Vec<VfsPage>) -> bool {
        let before = self.readers.len();
        while let Some(oldest) = self.passed.evict(unused) {
            self.readers.remove(&oldest);
        }
        self.readers.len() < before
    }

    /// Revokes all reader locks. Firm locks are not affected.
    pub(super) fn evict_all(&mut self, unused: &mut Vec<VfsPage>) {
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
        assert_eq!((locks.place(lost), locks.place(new)), (None, Some(PageLocation::Wal)));
        locks.release(lost, &mut Vec::new());
        assert!(!locks.are_free());
        locks.release(new, &mut Vec::new());
        assert!(locks.are_free());
    }
}
