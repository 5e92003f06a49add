//! Holds the in-memory state of one replicated SQLite database, which is shared by all its connections and by
//! the thread that runs Raft.
//!
//! The state consists of the pages of the main file, the frames of the write-ahead log (WAL), the locks of
//! the open transactions, and the *pipeline*: the queue of transactions that SQLite has executed and Raft has
//! not committed yet. Readers must see only committed data, while the next writer must build on the whole
//! pipeline. So each transaction works on a [`Revision`], which is the main file plus the WAL up to a certain
//! frame. Readers get the revision after the last committed transaction, and a writer gets the revision after
//! the last transaction in the pipeline.
//!
//! One `RwLock` protects all of this state. The lock is held only for microseconds, so any thread may call
//! the methods of [`VfsDatabase`], including the thread that runs Raft, which must not block.
//!
//! This file has the data and the simple queries. The operations are in `txn` (transactions), `checkpoint`
//! (emptying the WAL) and `capture` (snapshots).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::config::PAGE_SIZE;
use crate::lock_order::{Ordered, PAGES};
use crate::memory_budget::{Charge, MemoryBudget};
use crate::sqlite;

use super::capture::DamagedPageRecord;
use super::digest::DigestTracker;
use super::growth_limit::CountedPages;
use super::history::Histories;
use super::locks::Locks;
use super::page_table::PageTable;
use super::pages::{PageNumber, PageRef, declared_size, empty_database, schema_cookie};
use super::planted::Planted;
use super::registration::VfsRegistration;
use super::scratch::{Movable, ScratchFile, VfsPage};
use super::txn::{OpenWrite, Speculative};
use super::wal::MemoryWal;
use super::{TransactionLimits, VfsFault, View};

/// One database of a [`Vfs`](super::Vfs). All methods may be called from any thread.
#[derive(Debug)]
pub struct VfsDatabase {
    name: Vec<u8>,
    /// The number of databases that this VFS had created before this one, which makes it a unique id.
    pub(super) serial: u64,
    pub(super) checkpoint_threshold: u32,
    pub(super) pinned_pages_max: u32,
    /// The scratch file, which exists only in disk mode.
    pub(super) file: Option<Arc<ScratchFile>>,
    pub(super) fault: Arc<VfsFault>,
    /// Counts the events that invalidate what connections may have cached, such as an abort of speculative
    /// transactions or a restore. A connection reloads its schema when this number changes. Changed only
    /// under the lock of `state`.
    pub(super) invalidations: Arc<AtomicU64>,
    /// The index of the log entry or snapshot that the Raft thread is applying. Shared by all databases.
    pub(super) index: Arc<AtomicU64>,
    /// The index of the last entry that deleted any database, or of the last restored snapshot. Shared by all
    /// databases.
    pub(super) last_deletion: Arc<AtomicU64>,
    pub(super) histories: Arc<Histories>,
    pub(super) damage: Arc<DamagedPageRecord>,
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) transaction_limits: Arc<TransactionLimits>,
    /// SQLite's schema cookie in the committed view. Changed only under the lock of `state`.
    schema_cookie: AtomicU32,
    pub(super) state: Ordered<RwLock<DatabaseState>, PAGES>,
    pub(super) planted: Planted,
}

/// The limits for the memory that a database's old page versions may take.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetentionLimits {
    /// The number of committed frames at which a checkpoint is due.
    pub(super) checkpoint_threshold: u32,
    /// The number of pages that may be written while a client is still downloading a dump, unless the
    /// database is larger than that.
    pub(super) pinned_pages_max: u32,
}

/// The mutable state of a database, which is protected by the lock `VfsDatabase::state`.
#[derive(Debug)]
pub(super) struct DatabaseState {
    pub(super) locks: Locks,
    /// The pages of the main file, which hold the committed content as of the last checkpoint.
    pub(super) pages: PageTable,
    /// Tracks the pages that can be moved to the scratch file. Exists only in disk mode.
    pub(super) movable: Option<Movable>,
    /// Whether no transaction has ever been committed to this database.
    pub(super) is_new: bool,
    pub(super) digest: DigestTracker,
    pub(super) wal: MemoryWal,
    /// The number of committed frames, which are the first frames of `wal`.
    pub(super) committed: u32,
    /// The size of the database in the committed view, in pages.
    pub(super) size: u32,
    /// The share of `size` in the total size of all databases.
    counted: CountedPages,
    /// The id of the revision that the committed view shows.
    pub(super) revision: RevisionId,
    /// The number of pages that committed transactions and restores have replaced or added since the database
    /// was created.
    pub(super) written: u64,
    /// The transactions that SQLite has executed and Raft has not committed yet, oldest first.
    pub(super) pipeline: VecDeque<Speculative>,
    /// The number of connections that have a transaction open in the speculative view.
    pub(super) speculative_holders: u32,
    /// The open write transaction. This is set exactly while a connection holds SQLite's WRITE lock.
    pub(super) writer: Option<OpenWrite>,
    /// An empty buffer that is allocated in advance for the log entry of the open write transaction, once
    /// that transaction has written many pages.
    pub(super) room: Vec<u8>,
    /// The charge against the memory budget for `room` and for the pages of the open write transaction.
    pub(super) charge: Option<Charge>,
    /// The frames that a large open transaction has written since its limits were last checked.
    pub(super) fresh_frames: Vec<u32>,
    /// The number of pages with other content than zeros that the open transaction has written.
    pub(super) filled_pages: u32,
    pub(super) next_transaction: u64,
    /// The highest revision id that has been assigned.
    last_revision: RevisionId,
    pub(super) checkpoints: u64,
    /// Whether the installation of a snapshot cancels open read transactions instead of waiting for them.
    pub(super) restore_cancels_readers: bool,
    pub(super) planted: Planted,
}

/// Identifies a [`Revision`]. Ids increase, and are never reused within a database, not even after an abort.
pub(super) type RevisionId = u64;

/// The content of a database between two transactions: the main file, overlaid with the WAL frames up to
/// `last_frame`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Revision {
    pub(super) id: RevisionId,
    /// The number of the last frame that belongs to the revision. A checkpoint renumbers the frames, and so
    /// changes this number.
    pub(super) last_frame: u32,
    /// The size of the database in pages.
    pub(super) size: u32,
}

/// The size of a database's pipeline: the transactions that SQLite has executed and Raft has not committed
/// yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pipeline {
    /// The number of transactions.
    pub count: usize,
    /// The total size of their pages in bytes.
    pub bytes: usize,
}

impl VfsDatabase {
    /// Creates an empty database, with the same page 1 that SQLite would write.
    pub(super) fn create(
        name: &[u8],
        serial: u64,
        limits: RetentionLimits,
        registration: &VfsRegistration,
        file: Option<Arc<ScratchFile>>,
        planted: Planted,
    ) -> VfsDatabase {
        let mut state = DatabaseState {
            locks: Locks::new(Arc::clone(registration.histories.old_pages())),
            pages: PageTable::from_iter([VfsPage::new(empty_database(sqlite::version_number()))]),
            movable: file.clone().map(Movable::new),
            is_new: true,
            digest: DigestTracker::default(),
            wal: MemoryWal::default(),
            committed: 0,
            size: 1,
            counted: CountedPages::new(Arc::clone(&registration.transaction_limits.growth)),
            revision: 0,
            written: 0,
            pipeline: VecDeque::new(),
            speculative_holders: 0,
            writer: None,
            room: Vec::new(),
            charge: None,
            fresh_frames: Vec::new(),
            filled_pages: 0,
            next_transaction: 1,
            last_revision: 0,
            checkpoints: 0,
            restore_cancels_readers: false,
            planted,
        };
        state.digest.replace(&state.pages);
        let RetentionLimits { checkpoint_threshold, pinned_pages_max } = limits;
        VfsDatabase {
            name: name.to_vec(),
            serial,
            checkpoint_threshold,
            pinned_pages_max,
            file,
            fault: Arc::clone(&registration.fault),
            invalidations: Arc::default(),
            index: Arc::clone(&registration.index),
            last_deletion: Arc::clone(&registration.last_deletion),
            histories: Arc::clone(&registration.histories),
            damage: Arc::default(),
            budget: Arc::clone(&registration.budget),
            transaction_limits: Arc::clone(&registration.transaction_limits),
            schema_cookie: AtomicU32::new(0),
            state: Ordered::new(RwLock::new(state)),
            planted,
        }
    }

    /// Returns the name under which the database was created.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the number of all frames in the WAL: committed frames, speculative frames, and the frames that
    /// an open write transaction has written so far.
    #[cfg(feature = "internals")]
    pub fn frame_count(&self) -> u32 {
        self.state.read().wal.frame_count()
    }

    /// Returns the size of the database in the committed view, in pages.
    #[cfg(feature = "internals")]
    pub fn committed_size(&self) -> u32 {
        self.state.read().size
    }

    /// Returns the size of the database in the committed view in pages, and the number of committed frames in
    /// the WAL.
    pub fn committed_pages(&self) -> (u32, u32) {
        let state = self.state.read();
        (state.size, state.committed)
    }

    /// Returns the number and the size of the transactions that are waiting for Raft to commit them.
    pub fn pipeline(&self) -> Pipeline {
        let state = self.state.read();
        let frames = state.pipeline.back().map_or(0, |newest| newest.result.last_frame - state.committed);
        Pipeline { count: state.pipeline.len(), bytes: (frames as usize).saturating_mul(PAGE_SIZE) }
    }

    /// Returns whether no transaction is waiting for Raft, so that the committed and the speculative view are
    /// equal.
    pub fn drained(&self) -> bool {
        self.state.read().pipeline.is_empty()
    }

    /// Returns a counter that grows by one for each page that a committed transaction writes.
    pub fn written_pages(&self) -> u64 {
        self.state.read().written
    }

    /// Returns a number that changes whenever the schema in the committed view may have changed.
    pub fn schema_version(&self) -> u64 {
        let cookie = self.schema_cookie.load(Ordering::Acquire);
        self.invalidations.load(Ordering::Acquire) << 32 | u64::from(cookie)
    }

    /// Updates `schema_cookie`. Must be called after the frames from `first` on were committed, or after all
    /// pages were replaced. `existed` says whether the database existed before that change.
    pub(super) fn note_schema(&self, state: &DatabaseState, first: u32, existed: bool) {
        let mut frames = state.wal.range(first, state.committed);
        if state.committed == 0 || frames.any(|(number, _)| number == 1) {
            let cookie = schema_cookie(state.newest_page1(state.committed));
            self.note_next_cookie(cookie, existed);
            self.schema_cookie.store(cookie, Ordering::Release);
        }
    }

    /// Forces all connections to reload their schema if the next `cookie` shows that the schema cookie has
    /// restarted, as happens when a database is deleted and created again.
    ///
    /// SQLite notices a changed schema only by its cookie. Without the reload, the new database could reach a
    /// cookie value for which a connection has cached the schema of the old database.
    pub(super) fn note_next_cookie(&self, cookie: u32, existed: bool) {
        let before = self.schema_cookie.load(Ordering::Acquire);
        if cookie < before || cookie == before && cookie > 0 && !existed {
            self.invalidations.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns whether the committed view shows a deleted database.
    #[cfg(feature = "internals")]
    pub fn is_deleted(&self) -> bool {
        self.state.read().is_deleted()
    }

    /// Returns whether the database exists for clients: a transaction has been committed, and the database
    /// has not been deleted since.
    pub fn exists(&self) -> bool {
        let state = self.state.read();
        !state.is_new && !state.is_deleted()
    }

    /// Returns whether no transaction has ever been committed. Such a database need not be replicated.
    #[cfg(feature = "internals")]
    pub fn is_new(&self) -> bool {
        self.state.read().is_new
    }

    /// Returns the number of checkpoints since the database was created.
    #[cfg(feature = "internals")]
    pub fn checkpoints(&self) -> u64 {
        self.state.read().checkpoints
    }
}

impl DatabaseState {
    /// Returns the revision that a new transaction in `view` would see.
    pub(super) fn revision_of(&self, view: View) -> Revision {
        match self.pipeline.back() {
            Some(newest) if view == View::Speculative => newest.result,
            _ => Revision { id: self.revision, last_frame: self.committed, size: self.size },
        }
    }

    /// Creates a revision with a fresh id.
    pub(super) fn new_revision(&mut self, last_frame: u32, size: u32) -> Revision {
        self.last_revision += 1;
        Revision { id: self.last_revision, last_frame, size }
    }

    /// Makes the committed view show `revision`.
    pub(super) fn commit(&mut self, revision: Revision) {
        self.revision = revision.id;
        self.committed = revision.last_frame;
        self.size = revision.size;
        self.counted.set(revision.size);
        self.is_new = false;
    }

    /// Returns the page `number` from the newest frame up to `last_frame` that contains it, or else from the
    /// main file.
    pub(super) fn page(&self, number: PageNumber, last_frame: u32) -> Option<&VfsPage> {
        match self.wal.find(number, last_frame) {
            Some(frame) => Some(self.wal.frame(frame).1),
            None => self.pages.get((number as usize).checked_sub(1)?),
        }
    }

    /// Returns whether no write transaction is open. Only then may other code change the speculative view.
    pub(super) fn write_is_free(&self) -> bool {
        self.writer.is_none()
    }

    /// Returns whether the committed view shows a deleted database, which has a single page that declares the
    /// size 0.
    pub(super) fn is_deleted(&self) -> bool {
        self.size == 1 && declared_size(self.newest_page1(self.committed)) == 0
    }

    /// Returns page 1 from the newest frame up to `last_frame` that contains it, or else from the main file.
    pub(super) fn newest_page1(&self, last_frame: u32) -> &PageRef {
        self.page(1, last_frame).and_then(VfsPage::in_memory).expect("page 1 never leaves memory")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn the_revision_changes_with_the_content_and_only_then() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        let database = vfs.create_database("test.db").unwrap();
        let id = |view| database.state.read().revision_of(view).id;
        let page = database.capture().pages[0].clone();
        database.append(&[(1, page.load())]).unwrap();
        assert_eq!(id(View::Committed), 1);
        database.add_transaction(vec![(1, page)], 1, None).unwrap();
        assert!(database.checkpoint());
        assert_eq!((id(View::Committed), id(View::Speculative)), (1, 2));
        database.abort().unwrap();
        assert_eq!(id(View::Speculative), 1);
        database.restore(database.capture()).unwrap();
        assert_eq!(id(View::Committed), 3, "a page cache may have pages of the dropped revision");
    }
}
