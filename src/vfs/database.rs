//! Replicated database: its pages, WAL frames, locks and pipeline. One lock protects them and is
//! held for microseconds. Every thread may call the methods. Transactions are in `txn`, checkpoints in
//! `checkpoint`, images in `capture`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::config::PAGE_SIZE;
use crate::lock_order::{Ordered, PAGES};
use crate::memory_budget::{Charge, MemoryBudget};
use crate::sqlite;

use super::capture::Damage;
use super::digest::Digest;
use super::history::Histories;
use super::locks::Locks;
use super::page_table::PageTable;
use super::pages::{PageNumber, PageRef, declared_size, empty_database, schema_cookie};
use super::planted::Planted;
use super::registration::Registration;
use super::scratch::{Movable, Page, ScratchFile};
use super::txn::{OpenWrite, Speculative};
use super::wal::Wal;
use super::{Fault, TransactionLimits, View};

/// Database of a [`Vfs`](super::Vfs).
#[derive(Debug)]
pub struct VfsDatabase {
    name: Vec<u8>,
    /// Number of databases that were created before this one.
    pub(super) serial: u64,
    pub(super) checkpoint_threshold: u32,
    pub(super) pinned_pages_max: u32,
    /// Scratch file of disk mode.
    pub(super) file: Option<Arc<ScratchFile>>,
    pub(super) fault: Arc<Fault>,
    /// Number of times that states were dropped which connections may have seen. Changed under the lock of
    /// `state`.
    pub(super) history: Arc<AtomicU64>,
    /// Index of the log entry or snapshot whose content the Raft thread applies.
    pub(super) index: Arc<AtomicU64>,
    /// Index of the last entry that has deleted any database, or of the last snapshot.
    pub(super) last_deletion: Arc<AtomicU64>,
    pub(super) histories: Arc<Histories>,
    pub(super) damage: Arc<Damage>,
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) transaction_limits: Arc<TransactionLimits>,
    /// Schema cookie of the committed state. Changed under the lock of `state`.
    schema_cookie: AtomicU32,
    pub(super) state: Ordered<RwLock<DatabaseState>, PAGES>,
    pub(super) planted: Planted,
}

/// Limits for the growth of a database.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// Number of committed frames after which the database is checkpointed.
    pub(super) checkpoint_threshold: u32,
    /// Number of pages that may be written during a DUMP.
    pub(super) pinned_pages_max: u32,
}

/// Mutable state of a database.
#[derive(Debug)]
pub(super) struct DatabaseState {
    pub(super) locks: Locks,
    /// Pages of the main file, which has the committed state as of the last checkpoint.
    pub(super) pages: PageTable,
    /// Record of the pages that can leave memory. Exists in disk mode only.
    pub(super) movable: Option<Movable>,
    /// Whether no transaction was ever committed.
    pub(super) is_new: bool,
    pub(super) digest: Digest,
    pub(super) wal: Wal,
    /// Number of frames in the committed view.
    pub(super) committed: u32,
    /// Size of the committed database in pages.
    pub(super) size: u32,
    /// Id of the committed revision.
    pub(super) revision: RevisionId,
    /// Number of pages that transactions have written since the database was created.
    pub(super) written: u64,
    /// Speculative transactions, oldest first.
    pub(super) pipeline: VecDeque<Speculative>,
    /// Number of open files that hold a lock in the speculative view.
    pub(super) speculative_holders: u32,
    /// Open write transaction. Set while a connection holds the WRITE lock.
    pub(super) writer: Option<OpenWrite>,
    /// Buffer for the command that will contain the open write transaction, if that is large.
    pub(super) room: Vec<u8>,
    /// Charge for that buffer and for the pages of the transaction.
    pub(super) charge: Option<Charge>,
    /// Frames of a large open transaction whose pages were written since its limits were last checked.
    pub(super) fresh_frames: Vec<u32>,
    pub(super) next_transaction: u64,
    /// Highest id that a revision has got.
    last_revision: RevisionId,
    pub(super) checkpoints: u64,
    /// Whether a snapshot takes the view from readers instead of waiting for them.
    pub(super) readers_yield: bool,
    pub(super) planted: Planted,
}

/// Number of a revision. No other revision of the database ever has it, not even after an abort.
pub(super) type RevisionId = u64;

/// Content of a database between two transactions: the main file, and the WAL up to a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Revision {
    pub(super) id: RevisionId,
    /// Number of the last frame, which a checkpoint changes.
    pub(super) last_frame: u32,
    /// Size of the database in pages.
    pub(super) size: u32,
}

/// Transactions that were executed and are not committed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pipeline {
    /// Number of transactions.
    pub count: usize,
    /// Size of their pages in bytes.
    pub bytes: usize,
}

impl VfsDatabase {
    /// Creates an empty database, with the content that SQLite would give it.
    pub(super) fn create(
        name: &[u8],
        serial: u64,
        limits: Limits,
        registration: &Registration,
        file: Option<Arc<ScratchFile>>,
        planted: Planted,
    ) -> VfsDatabase {
        let mut state = DatabaseState {
            locks: Locks::new(Arc::clone(registration.histories.old_pages())),
            pages: PageTable::from_iter([Page::new(empty_database(sqlite::version_number()))]),
            movable: file.clone().map(Movable::new),
            is_new: true,
            digest: Digest::default(),
            wal: Wal::default(),
            committed: 0,
            size: 1,
            revision: 0,
            written: 0,
            pipeline: VecDeque::new(),
            speculative_holders: 0,
            writer: None,
            room: Vec::new(),
            charge: None,
            fresh_frames: Vec::new(),
            next_transaction: 1,
            last_revision: 0,
            checkpoints: 0,
            readers_yield: false,
            planted,
        };
        state.digest.replace(&state.pages);
        let Limits { checkpoint_threshold, pinned_pages_max } = limits;
        VfsDatabase {
            name: name.to_vec(),
            serial,
            checkpoint_threshold,
            pinned_pages_max,
            file,
            fault: Arc::clone(&registration.fault),
            history: Arc::default(),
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

    /// Returns the name that was passed when the database was created.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// Returns the number of frames in the WAL: committed, speculative, and those that an open write
    /// transaction has already written.
    #[cfg(feature = "internals")]
    pub fn frame_count(&self) -> u32 {
        self.state.read().wal.frame_count()
    }

    /// Returns the size of the committed database in pages.
    #[cfg(feature = "internals")]
    pub fn committed_size(&self) -> u32 {
        self.state.read().size
    }

    /// Returns the number of pages of the committed database, and how many committed frames are in the WAL.
    pub fn committed_pages(&self) -> (u32, u32) {
        let state = self.state.read();
        (state.size, state.committed)
    }

    /// Returns the size of the pipeline.
    pub fn pipeline(&self) -> Pipeline {
        let state = self.state.read();
        let frames = state.pipeline.back().map_or(0, |newest| newest.result.last_frame - state.committed);
        Pipeline { count: state.pipeline.len(), bytes: (frames as usize).saturating_mul(PAGE_SIZE) }
    }

    /// Whether the pipeline is empty, so that both views are equal.
    pub fn drained(&self) -> bool {
        self.state.read().pipeline.is_empty()
    }

    /// Returns the number of pages that committed transactions have written since the database was created.
    pub fn written_pages(&self) -> u64 {
        self.state.read().written
    }

    /// Returns a number that changes with the schema of the committed state.
    pub fn schema_version(&self) -> u64 {
        let cookie = self.schema_cookie.load(Ordering::Acquire);
        self.history.load(Ordering::Acquire) << 32 | u64::from(cookie)
    }

    /// Must be called after the frames from `first` on were committed, or all pages were replaced. `existed`
    /// says whether the database existed before.
    pub(super) fn note_schema(&self, state: &DatabaseState, first: u32, existed: bool) {
        let mut frames = state.wal.range(first, state.committed);
        if state.committed == 0 || frames.any(|(number, _)| number == 1) {
            let cookie = schema_cookie(state.newest_page1(state.committed));
            self.note_next_cookie(cookie, existed);
            self.schema_cookie.store(cookie, Ordering::Release);
        }
    }

    /// Makes all connections read the schema again if its cookie begins anew, as in a deleted database that
    /// is created again. It could otherwise have a value for which a connection has another schema in its
    /// cache.
    pub(super) fn note_next_cookie(&self, cookie: u32, existed: bool) {
        let before = self.schema_cookie.load(Ordering::Acquire);
        if cookie < before || cookie == before && cookie > 0 && !existed {
            self.history.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Whether the committed state is that of a deleted database.
    #[cfg(feature = "internals")]
    pub fn is_deleted(&self) -> bool {
        self.state.read().is_deleted()
    }

    /// Whether a transaction was committed, and the database was not deleted since.
    pub fn exists(&self) -> bool {
        let state = self.state.read();
        !state.is_new && !state.is_deleted()
    }

    /// Whether no transaction was ever committed. Such a database need not be replicated.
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
    /// Returns the revision that a view shows.
    pub(super) fn revision_of(&self, view: View) -> Revision {
        match self.pipeline.back() {
            Some(newest) if view == View::Speculative => newest.result,
            _ => Revision { id: self.revision, last_frame: self.committed, size: self.size },
        }
    }

    /// Returns a revision with a new id.
    pub(super) fn new_revision(&mut self, last_frame: u32, size: u32) -> Revision {
        self.last_revision += 1;
        Revision { id: self.last_revision, last_frame, size }
    }

    /// Lets the committed view show a revision.
    pub(super) fn commit(&mut self, revision: Revision) {
        self.revision = revision.id;
        self.committed = revision.last_frame;
        self.size = revision.size;
        self.is_new = false;
    }

    /// Returns the newest image of a page in the frames up to `last_frame`, or in the main file.
    pub(super) fn page(&self, number: PageNumber, last_frame: u32) -> Option<&Page> {
        match self.wal.find(number, last_frame) {
            Some(frame) => Some(self.wal.frame(frame).1),
            None => self.pages.get((number as usize).checked_sub(1)?),
        }
    }

    /// Whether no write transaction is open, so that the speculative state may change.
    pub(super) fn write_is_free(&self) -> bool {
        self.writer.is_none()
    }

    /// Whether the committed state is that of a deleted database.
    pub(super) fn is_deleted(&self) -> bool {
        self.size == 1 && declared_size(self.newest_page1(self.committed)) == 0
    }

    /// Returns the newest image of page 1 in the frames up to `last_frame`, or in the main file.
    pub(super) fn newest_page1(&self, last_frame: u32) -> &PageRef {
        self.page(1, last_frame).and_then(Page::in_memory).expect("page 1 never leaves memory")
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
