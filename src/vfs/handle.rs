//! Open main file: the revision that it shows, its locks, and whether it may write. SQLite calls it in the
//! thread that executes a statement; the owner of the connection calls it between statements.
//!
//! SQLite believes that it shares a WAL and a WAL-index with other connections. In fact each connection has a
//! WAL-index of its own, which contains only the frames that it has written itself. The read lock fixes a
//! revision of the database, and the main file shows all pages of that revision. So a change of the view
//! costs nothing, and SQLite can read every page in place.
//!
//! ```text
//! WAL of the connection    1 ... checkpointed | frames written under the current read lock
//! WAL of the database   1 ... revision's last | the same frames
//! ```
//!
//! SQLite keeps its page cache as long as the header of its WAL-index stays the same. It reads the header,
//! takes the read lock, and begins again if the header has changed meanwhile. So if the cache belongs to
//! another revision, the first request for the lock changes the header, and the second one gets the revision.

use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;

use super::database::{DatabaseState, Revision, RevisionId, VfsDatabase};
use super::locks::{Lock, Place};
use super::pages::{PageNumber, PageRef};
use super::scratch::{Content, Page};
use super::txn::Deletion;
use super::wal::shared_offset;
use super::{DatabaseDefect, Error, Limit, Registration, View};
use crate::lock_order::{OPEN_FILE, Ordered};
use crate::sqlite::{DELETE_MUST_BE_ALONE, SchemaEpoch, ffi};
use crate::wal_index::WalIndex;

/// Number of pages that a transaction reads in place. Each access takes the lock of the database, and a large
/// join visits its pages many times, so later ones go through SQLite's page cache.
const FETCHES_MAX: u32 = 256;
/// Number of frames from which SQLite may begin the WAL of a connection again. It then clears 32 KiB of the
/// WAL-index, which is too much for every transaction.
const RESTART_FRAMES_MIN: u32 = 256;

/// Numbers of SQLite's locks for writing and, up to 7, for reading. Those between are for checkpoints and for
/// the recovery.
const WRITE: c_int = 0;
const READ_FIRST: c_int = 3;

const DELETE_NEEDS_WRITE: &str =
    "PRAGMA delete_database must be run in a write transaction. Use BEGIN IMMEDIATE to start one.";

/// State of an open main file.
#[derive(Debug)]
pub(super) struct MainHandle {
    pub(super) database: Arc<VfsDatabase>,
    /// Registration of the VFS that opened this file, which must not be freed earlier.
    _registration: Arc<Registration>,
    /// State of the database that the schema in the connection's cache belongs to.
    pub(super) schema_epoch: Arc<SchemaEpoch>,
    /// Whether SQLite was refused an access because its lock was released; see [`Self::take_lost_view`].
    lost_view: AtomicBool,
    /// Limit for which a write of SQLite was refused, until the client is told.
    pub(super) exceeded: Mutex<Option<Limit>>,
    /// Number of pages to which the connection may let the database grow.
    pub(super) size_limit: AtomicU32,
    state: Ordered<Mutex<HandleState>, OPEN_FILE>,
}

#[derive(Debug, Default)]
struct HandleState {
    view: View,
    /// Whether SQLite may take the WRITE lock. Only the statement that owns the write lane may.
    permit: bool,
    /// Whether the WRITE lock switched the view, so that it must switch back when the last lock is released.
    reverts: bool,
    reading: Option<Reading>,
    writing: Writing,
    /// Revision whose pages are in SQLite's cache; `None` if SQLite drops them before it reads.
    cached: Option<RevisionId>,
    index: WalIndex,
}

/// Open read transaction, which every write transaction also has.
#[derive(Debug)]
struct Reading {
    /// Revision that the main file shows.
    revision: Revision,
    lock: Lock,
    /// Whether it has continued in the committed view with frames of its own, which no old state has.
    has_own_frames: bool,
    /// Number of pages that were read in place.
    fetches: u32,
}

impl Reading {
    /// Returns the place of its pages, or `None` if its view is lost.
    fn place(&self, state: &DatabaseState) -> Option<Place> {
        state.locks.place(self.lock).filter(|place| *place == Place::Wal || !self.has_own_frames)
    }

    fn page<'a>(&self, number: PageNumber, place: Place, state: &'a DatabaseState) -> Option<&'a Page> {
        match place {
            Place::Wal => state.page(number, self.revision.last_frame),
            Place::OldStates => {
                state.locks.passed.page(self.revision.id, number).or_else(|| state.page(number, 0))
            }
        }
    }
}

/// State of the write transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Writing {
    #[default]
    No,
    /// SQLite holds the WRITE lock.
    Open,
    /// SQLite has released the WRITE lock of a transaction that deletes the database, and this handle keeps
    /// it until it knows whether the transaction was committed.
    Undecided,
}

impl MainHandle {
    pub(super) fn new(database: Arc<VfsDatabase>, registration: Arc<Registration>) -> MainHandle {
        MainHandle {
            schema_epoch: Arc::new(SchemaEpoch::new(Arc::clone(&database.history))),
            database,
            _registration: registration,
            lost_view: AtomicBool::new(false),
            exceeded: Mutex::default(),
            size_limit: AtomicU32::new(u32::MAX),
            state: Ordered::default(),
        }
    }

    /// Returns the place of the pages of a transaction. Fails if its view is lost: every access must then be
    /// refused until the transaction ends, because newer pages have replaced those of the view.
    fn check_view(&self, reading: &Reading, state: &DatabaseState) -> Result<Place, Error> {
        reading.place(state).ok_or_else(|| {
            self.lost_view.store(true, Ordering::Relaxed);
            Error::LostView
        })
    }

    /// Whether an access was refused because the view was lost, since the last call.
    pub(super) fn take_lost_view(&self) -> bool {
        self.lost_view.swap(false, Ordering::Relaxed)
    }

    /// Switches to a view. Writing is permitted exactly in the speculative view. Fails inside a transaction.
    pub(super) fn set_view(&self, view: View) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.reading.is_some() {
            return Err(Error::InTransaction);
        }
        if view == View::Speculative || !self.database.has(DatabaseDefect::ReaderStaysSpeculative) {
            handle.view = view;
        }
        handle.permit = view == View::Speculative;
        Ok(())
    }

    /// Continues a read transaction of the speculative view in the committed one, which must contain
    /// everything that the transaction sees. The speculative view can then be dropped, and the lock can be
    /// taken as that of any other reader.
    pub(super) fn continue_committed(&self) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.view == View::Committed {
            return Ok(());
        }
        if handle.writing != Writing::No {
            return Err(Error::InTransaction);
        }
        handle.view = View::Committed;
        handle.permit = false;
        let has_own_frames = handle.index.frames() != handle.index.checkpointed();
        if let Some(reading) = &mut handle.reading {
            let mut state = self.database.state.write();
            state.locks.release(reading.lock, &mut Vec::new());
            reading.lock = state.locks.acquire(reading.revision);
            reading.has_own_frames = has_own_frames;
            state.speculative_holders -= 1;
        }
        Ok(())
    }

    pub(super) fn view(&self) -> View {
        self.state.lock().view
    }

    pub(super) fn set_permit(&self, permit: bool) {
        self.state.lock().permit = permit;
    }

    /// Returns a page of the main file, or `None` beyond its end. Without a transaction, SQLite reads only
    /// the header of the database.
    pub(super) fn page(&self, number: PageNumber) -> Result<Option<Content>, Error> {
        let handle = self.state.lock();
        let state = self.database.state.read();
        let page = match &handle.reading {
            Some(reading) => reading.page(number, self.check_view(reading, &state)?, &state),
            None if number == 1 => state.page(number, state.committed),
            None => panic!("SQLite reads page {number} without a lock"),
        };
        Ok(page.map(|page| page.content.clone()))
    }

    /// Returns a page that SQLite may read in place, or `None` if it must ask for a copy.
    pub(super) fn fetch(&self, number: PageNumber) -> Option<PageRef> {
        let mut handle = self.state.lock();
        let reading = handle.reading.as_mut().filter(|reading| reading.fetches < FETCHES_MAX)?;
        reading.fetches += 1;
        let state = self.database.state.read();
        if number > reading.revision.size {
            return None;
        }
        reading.page(number, reading.place(&state)?, &state)?.in_memory().cloned()
    }

    /// Returns the size of the main file in pages.
    pub(super) fn size(&self) -> u32 {
        let handle = self.state.lock();
        let committed = || self.database.state.read().size;
        handle.reading.as_ref().map_or_else(committed, |reading| reading.revision.size)
    }

    /// Calls `access` with the offset in the WAL of the database that belongs to an offset in that of the
    /// connection. Passes `None` for the frames of earlier transactions, which are gone.
    pub(super) fn access_wal<T>(
        &self,
        offset: u64,
        access: impl FnOnce(&mut DatabaseState, Option<u64>) -> T,
    ) -> Result<T, Error> {
        let handle = self.state.lock();
        let reading = handle.reading.as_ref().expect("SQLite uses the WAL only with a lock");
        let mut state = self.database.state.write();
        self.check_view(reading, &state)?;
        Ok(access(
            &mut state,
            shared_offset(offset, handle.index.checkpointed(), reading.revision.last_frame),
        ))
    }

    /// Returns the address of a region of the WAL-index for SQLite.
    pub(super) fn map_region(&self, region: usize) -> *mut c_void {
        self.state.lock().index.map(region)
    }

    /// Releases all locks and the WAL-index, whose address SQLite no longer uses. Rolls an open write
    /// transaction back unless SQLite has committed it.
    pub(super) fn close_wal(&self) {
        self.unlock_write();
        self.unlock_read();
        let mut handle = self.state.lock();
        handle.index = WalIndex::default();
        handle.cached = None;
    }

    /// Executes a call of `xShmLock`.
    pub(super) fn lock(&self, first: c_int, count: c_int, flags: c_int) -> c_int {
        const LOCK_SHARED: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
        const LOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
        const UNLOCK_SHARED: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_SHARED;
        const UNLOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_EXCLUSIVE;
        let mut granted = Ok(());
        match (flags, first) {
            (LOCK_SHARED, READ_FIRST..) => granted = self.lock_read(),
            (UNLOCK_SHARED, READ_FIRST..) => self.unlock_read(),
            (LOCK_EXCLUSIVE, WRITE) => granted = self.lock_write(),
            (UNLOCK_EXCLUSIVE, WRITE) => self.unlock_write(),
            // With one lock for reading, SQLite sets a read mark. With several, it begins the WAL again.
            (LOCK_EXCLUSIVE, READ_FIRST..) if count == 1 => {}
            (LOCK_EXCLUSIVE, READ_FIRST..) if self.state.lock().index.frames() >= RESTART_FRAMES_MIN => {}
            (UNLOCK_EXCLUSIVE, READ_FIRST..) => {}
            // This includes the lock for checkpoints, because the database checkpoints itself.
            (LOCK_EXCLUSIVE, _) => granted = Err(Error::Busy),
            _ => return ffi::SQLITE_IOERR_SHMLOCK,
        }
        match granted {
            Ok(()) => ffi::SQLITE_OK,
            Err(Error::Busy) => ffi::SQLITE_BUSY,
            Err(Error::LostView | Error::Outdated) => ffi::SQLITE_BUSY_SNAPSHOT,
            Err(_) => ffi::SQLITE_IOERR_SHMLOCK,
        }
    }

    fn lock_read(&self) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.reading.is_some() {
            // A writer changes its read mark before its first frame.
            return Ok(());
        }
        let mut state = self.database.state.write();
        if self.schema_epoch.is_stale() {
            // The state was dropped after the check that precedes every statement.
            return Err(Error::HistoryAbandoned);
        }
        let peeks = self.database.has(DatabaseDefect::ReaderIsSpeculative);
        let revision = state.revision_of(if peeks { View::Speculative } else { handle.view });
        let is_outdated = handle.cached.is_some_and(|cached| cached != revision.id);
        if is_outdated && !self.database.has(DatabaseDefect::CacheOutlivesCommit) {
            handle.cached = None;
            handle.index.announce_change();
            return Ok(());
        }
        let is_reader = handle.view == View::Committed;
        let lock = if is_reader { state.locks.acquire(revision) } else { state.locks.acquire_firm() };
        state.speculative_holders += u32::from(!is_reader);
        handle.reading = Some(Reading { revision, lock, has_own_frames: false, fetches: 0 });
        handle.cached = Some(revision.id);
        Ok(())
    }

    fn unlock_read(&self) {
        let mut handle = self.state.lock();
        if handle.writing == Writing::Open {
            return;
        }
        let Some(reading) = handle.reading.take() else { return };
        // The next transaction finds the pages of these frames in the main file.
        handle.index.mark_checkpointed();
        let mut state = self.database.state.write();
        // Without a call of `commit_announced`, the transaction was rolled back.
        let mut unused = handle.end_undecided(&mut state);
        state.locks.release(reading.lock, &mut unused);
        state.speculative_holders -= u32::from(handle.view == View::Speculative);
        let reclaimed = state.reclaim_frames(&self.database);
        drop(state);
        if std::mem::take(&mut handle.reverts) {
            handle.view = View::Committed;
            handle.permit = false;
        }
        drop((handle, unused));
        reclaimed.finish(&self.database);
    }

    fn lock_write(&self) -> Result<(), Error> {
        // Declared first, so that the pages are freed after the locks were released.
        let mut unused: Vec<Page>;
        let mut handle = self.state.lock();
        let handle = &mut *handle;
        let mut state = self.database.state.write();
        unused = handle.end_undecided(&mut state);
        let reading = handle.reading.as_mut().ok_or(Error::Busy)?;
        let place = self.check_view(reading, &state)?;
        // A reader of the committed view may write when both views are equal.
        let is_reader = handle.view == View::Committed;
        if !handle.permit || !state.write_is_free() || is_reader && !state.pipeline.is_empty() {
            return Err(Error::Busy);
        }
        if handle.cached != Some(state.revision_of(View::Speculative).id) {
            return Err(Error::Outdated);
        }
        if is_reader {
            handle.view = View::Speculative;
            handle.reverts = true;
            state.speculative_holders += 1;
        }
        if place == Place::OldStates {
            // The revision is still the newest one, so the checkpoint has put it into the main file.
            reading.revision.last_frame = 0;
        }
        // Only this connection can write now, so its view cannot prevent a checkpoint of other writes.
        state.locks.release(reading.lock, &mut unused);
        reading.lock = state.locks.acquire_firm();
        state.begin_write();
        handle.writing = Writing::Open;
        Ok(())
    }

    fn unlock_write(&self) {
        let mut handle = self.state.lock();
        let (Some(reading), Writing::Open) = (&handle.reading, handle.writing) else { return };
        let last = reading.revision.last_frame + (handle.index.frames() - handle.index.checkpointed());
        let mut state = self.database.state.write();
        handle.cached = Some(state.note_outcome(last, handle.index.pages()));
        if state.writer.is_some_and(|writer| writer.deletion == Deletion::Requested) {
            handle.writing = Writing::Undecided;
            return;
        }
        handle.writing = Writing::No;
        let unused = state.end_write();
        drop((state, handle, unused));
    }

    /// Handles `SQLITE_FCNTL_COMMIT_PHASETWO`, which SQLite sends after it has committed and released the
    /// WRITE lock.
    pub(super) fn commit_announced(&self) {
        let mut handle = self.state.lock();
        if handle.writing == Writing::Undecided {
            let mut state = self.database.state.write();
            let unused = [state.write_deletion(), handle.end_undecided(&mut state)];
            drop((state, handle, unused));
        }
    }

    /// Handles `PRAGMA delete_database`, which runs while the statement is compiled.
    pub(super) fn request_deletion(&self) -> Result<(), &'static str> {
        let handle = self.state.lock();
        let mut state = self.database.state.write();
        let frames = state.wal.frame_count();
        match &mut state.writer {
            Some(writer) if handle.writing == Writing::Open => {
                if frames > writer.base {
                    return Err(DELETE_MUST_BE_ALONE);
                }
                writer.deletion = Deletion::Requested;
                Ok(())
            }
            _ => Err(DELETE_NEEDS_WRITE),
        }
    }
}

impl HandleState {
    /// Ends the write transaction if it is undecided. Returns pages, which the caller must drop after it has
    /// released all locks.
    fn end_undecided(&mut self, state: &mut DatabaseState) -> Vec<Page> {
        if self.writing != Writing::Undecided {
            return Vec::new();
        }
        self.writing = Writing::No;
        state.end_write()
    }
}

#[cfg(test)]
#[path = "handle_test.rs"]
mod tests;
