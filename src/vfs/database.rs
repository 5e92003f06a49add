//! Replicated database: its pages, WAL frames, WAL-index, locks and pipeline. One lock protects them and is
//! held for microseconds. Every thread may call the methods. Transactions are in `txn`, checkpoints in
//! `checkpoint`, images in `capture`.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::config::PAGE_SIZE;
use crate::lock_order::{Ordered, PAGES};
use crate::memory_budget::{Charge, MemoryBudget};
use crate::sqlite;

use super::arena::{Arena, Slot};
use super::capture::Damage;
use super::checkpoint::ReaderDelay;
use super::digest::Digest;
use super::history::Histories;
use super::locks::{Locks, WRITE};
use super::page_table::PageTable;
use super::pages::{PageRef, declared_size, empty_database, schema_cookie};
use super::planted::Planted;
use super::registration::Registration;
use super::scratch::{Movable, Page, ScratchFile};
use super::shm::{Header, WalIndex};
use super::txn::{OpenWrite, Speculative};
use super::wal::Wal;
use super::{Error, Fault, View};

/// Database of a [`Vfs`](super::Vfs).
#[derive(Debug)]
pub struct VfsDatabase {
    name: Vec<u8>,
    /// Number of databases that were created before this one.
    pub(super) serial: u64,
    pub(super) checkpoint_threshold: u32,
    pub(super) pinned_pages_max: u32,
    /// Memory for the WAL-index, which exists while a connection is open.
    arena: Arc<Arena>,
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
    /// Number of pages that may be written while a reader prevents a checkpoint.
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
    /// Number of pages that transactions have written since the database was created.
    pub(super) written: u64,
    /// Value of `committed` when the current generation of readers began.
    pub(super) generation_began: u32,
    pub(super) index: WalIndex,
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
    pub(super) next_transaction: u64,
    headers_written: u64,
    pub(super) checkpoints: u64,
    pub(super) reader_delay: ReaderDelay,
    /// Whether a snapshot takes the view from readers instead of waiting for them.
    pub(super) readers_yield: bool,
    pub(super) planted: Planted,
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
        arena: Arc<Arena>,
        file: Option<Arc<ScratchFile>>,
        planted: Planted,
    ) -> VfsDatabase {
        let header = Header {
            change_counter: 0,
            last_frame: 0,
            size: 1,
            frame_checksum: [0; 2],
            salts: [random_word(), random_word()],
        };
        let mut state = DatabaseState {
            locks: Locks::default(),
            pages: PageTable::from_iter([Page::new(empty_database(sqlite::version_number()))]),
            movable: file.clone().map(Movable::new),
            is_new: true,
            digest: Digest::default(),
            wal: Wal::default(),
            committed: 0,
            written: 0,
            generation_began: 0,
            index: WalIndex::new(header),
            pipeline: VecDeque::new(),
            speculative_holders: 0,
            writer: None,
            room: Vec::new(),
            charge: None,
            next_transaction: 1,
            headers_written: 0,
            checkpoints: 0,
            reader_delay: ReaderDelay::default(),
            readers_yield: false,
            planted,
        };
        let mut header = header;
        state.stamp(&mut header, 0);
        state.index.reset(&header, &header);
        state.digest.replace(&state.pages);
        let (history, state) = (Arc::default(), Ordered::new(RwLock::new(state)));
        let (fault, index) = (Arc::clone(&registration.fault), Arc::clone(&registration.index));
        let name = name.to_vec();
        let Limits { checkpoint_threshold, pinned_pages_max } = limits;
        VfsDatabase {
            name,
            serial,
            checkpoint_threshold,
            pinned_pages_max,
            arena,
            file,
            fault,
            history,
            index,
            last_deletion: Arc::clone(&registration.last_deletion),
            histories: Arc::clone(&registration.histories),
            damage: Arc::default(),
            budget: Arc::clone(&registration.budget),
            schema_cookie: AtomicU32::new(0),
            state,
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
        self.state.read().committed_header().size
    }

    /// Returns the number of pages of the committed database, and how many committed frames are in the WAL.
    pub fn committed_pages(&self) -> (u32, u32) {
        let state = self.state.read();
        (state.committed_header().size, state.committed)
    }

    /// Returns the size of the pipeline.
    pub fn pipeline(&self) -> Pipeline {
        let state = self.state.read();
        let frames = state.pipeline.back().map_or(0, |newest| newest.last - state.committed);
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
    pub fn is_deleted(&self) -> bool {
        self.state.read().is_deleted()
    }

    /// Whether a transaction was committed, and the database was not deleted since.
    pub fn exists(&self) -> bool {
        let state = self.state.read();
        !state.is_new && !state.is_deleted()
    }

    /// Whether no transaction was ever committed. Such a database need not be replicated.
    pub fn is_new(&self) -> bool {
        self.state.read().is_new
    }

    /// Returns the number of checkpoints since the database was created.
    #[cfg(feature = "internals")]
    pub fn checkpoints(&self) -> u64 {
        self.state.read().checkpoints
    }

    /// Returns the number of regions of the WAL-index, which is 0 while no connection has mapped it.
    #[cfg(feature = "internals")]
    pub fn index_regions(&self) -> usize {
        self.state.read().index.region_count()
    }

    /// Returns the memory of the WAL-index for one more open file. Each call must be followed by
    /// [`VfsDatabase::detach`].
    pub(super) fn attach(&self) -> Result<Arc<Slot>, Error> {
        let state = &mut *self.state.write();
        let frames = state.wal.range(1, state.wal.frame_count()).map(|(page, _)| page);
        Ok(state.index.attach(&self.arena, frames)?)
    }

    /// Releases the WAL-index for an open file that has unmapped it.
    pub(super) fn detach(&self) {
        let unused = self.state.write().index.detach();
        drop(unused);
    }
}

impl DatabaseState {
    pub(super) fn committed_header(&self) -> Header {
        self.index.header(View::Committed)
    }

    /// Returns the speculative header. No other thread may hold the WRITE lock, because its connection writes
    /// this header.
    pub(super) fn speculative_header(&self) -> Header {
        self.index.header(View::Speculative)
    }

    /// Gives a header values that no earlier header of this database had, so that no page cache takes the new
    /// state for an old one. `change_counter` is the highest one in use, from which SQLite continues in the
    /// speculative view.
    pub(super) fn stamp(&mut self, header: &mut Header, change_counter: u32) {
        self.headers_written += 1;
        let sequence = self.headers_written;
        header.change_counter = change_counter.wrapping_add(1);
        header.frame_checksum = [sequence as u32, (sequence >> 32) as u32];
    }

    /// Whether no write transaction is open, so that the speculative state may change.
    pub(super) fn write_is_free(&self) -> bool {
        self.locks.are_free(WRITE)
    }

    /// Whether the committed state is that of a deleted database.
    pub(super) fn is_deleted(&self) -> bool {
        self.committed_header().size == 1 && declared_size(self.newest_page1(self.committed)) == 0
    }

    /// Returns the newest image of page 1 in the frames up to `last_frame`, or in the main file.
    pub(super) fn newest_page1(&self, last_frame: u32) -> &PageRef {
        (1..=last_frame)
            .rev()
            .map(|frame| self.wal.frame(frame))
            .find_map(|(number, page)| (number == 1).then_some(page))
            .unwrap_or(&self.pages[0])
            .in_memory()
            .expect("page 1 never leaves memory")
    }
}

/// Returns four random bytes. If the system call is refused, as in some sandboxes, uses the random keys of
/// the standard library. The bytes need not be unpredictable.
pub(super) fn random_word() -> u32 {
    let mut bytes = [0; 4];
    match rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty()) {
        Ok(4) => u32::from_ne_bytes(bytes),
        _ => RandomState::new().build_hasher().finish() as u32,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn no_operation_ever_repeats_a_header() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        let database = vfs.create_database("test.db").unwrap();
        let page = database.capture().pages[0].load();
        let mut seen = HashSet::new();
        let mut assert_unseen = |what: &str| {
            let state = database.state.read();
            assert_eq!(state.committed_header(), state.speculative_header());
            let Header { change_counter, last_frame, size, frame_checksum, salts } = state.committed_header();
            let fresh = seen.insert((change_counter, last_frame, size, frame_checksum, salts));
            assert!(fresh, "{what} repeated a header: a page cache could believe in pages of another state");
        };
        assert_unseen("creation");
        for _ in 0..5 {
            database.append(&[(1, PageRef::clone(&page))]).unwrap();
            assert_unseen("append");
            database.abort().unwrap();
            assert_unseen("abort");
            assert!(database.checkpoint());
            assert_unseen("checkpoint");
            database.restore(database.capture()).unwrap();
            assert_unseen("restore");
            database.abort().unwrap();
            assert_unseen("abort");
        }
    }

    #[test]
    fn headers_differ_even_when_the_change_counter_has_wrapped_around() {
        let vfs = Vfs::register(u32::MAX).unwrap();
        let database = vfs.create_database("test.db").unwrap();
        let mut state = database.state.write();
        let [first, next, after_wrap] = [0, 0, u64::from(u32::MAX)].map(|skipped| {
            let mut header = state.committed_header();
            state.headers_written += skipped;
            state.stamp(&mut header, 7);
            header
        });
        assert!(first != next && next != after_wrap, "{first:?} {next:?} {after_wrap:?}");
    }

    #[test]
    fn the_first_salt_counts_how_often_the_wal_has_begun_again() {
        let vfs = Vfs::register(1).unwrap();
        let database = vfs.create_database("test.db").unwrap();
        let salt = || database.state.read().committed_header().salts[0];
        let first = salt();
        database.append(&[(1, database.capture().pages[0].load())]).unwrap();
        assert_eq!(salt(), first.wrapping_add(1), "after a checkpoint");
        database.restore(database.capture()).unwrap();
        assert_eq!(salt(), first.wrapping_add(2));
    }
}
