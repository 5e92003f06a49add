//! Gives each SQLite connection its own consistent view of an in-memory database that many connections share.
//!
//! The connections of one database must see different states. A reader may see only what Raft has committed
//! (the *[committed view]*). A writer must also see the transactions that have been executed and are still
//! being replicated (the *[speculative view]*). SQLite's shared WAL-index cannot express this, because it has
//! a single "last commit" for all connections.
//!
//! Sharing the write-ahead log (WAL) would also make reads slower. SQLite can read a page of the main file in
//! place, through a pointer from `xFetch`, but it copies every page that it finds in the WAL.
//!
//! So the database has one WAL, but SQLite never sees the frames of other connections in it. Each connection
//! has a [`MainHandle`] with a private WAL-index, which lists only the frames that this connection has
//! written itself. When SQLite takes its read lock, the handle picks a *revision*: the state of the database
//! after one particular transaction. Until the lock is released, the handle presents all pages of that
//! revision as if they were in the main file. A switch between the two views is therefore only the choice of
//! another revision, and SQLite can read every page in place.
//!
//! SQLite calls the handle on the thread that executes a statement. Between statements, the dqlite code that
//! uses the connection calls the handle to choose the view and to permit writing.
//!
//! # Writes
//!
//! SQLite numbers the frames that a connection writes as if that connection had a WAL of its own. The handle
//! appends these frames to the database's WAL, and translates the numbers. Suppose that the connection's
//! earlier transactions have written 5 frames, and that its current revision ends at frame 12 of the
//! database's WAL:
//!
//! ```text
//!                           existing frames   new frames
//! numbers that SQLite uses  1 to 5            6, 7, ...
//! WAL of the database       1 to 12           13, 14, ...
//! ```
//!
//! When SQLite writes its frame 6, the handle stores frame 13. The private WAL-index marks the frames 1 to 5
//! as checkpointed, so that SQLite looks for their pages in the main file.
//!
//! # Invalidating SQLite's page cache
//!
//! SQLite keeps its page cache as long as the header of its WAL-index is unchanged, and commits by other
//! connections never touch a private WAL-index. So SQLite would keep using outdated pages. To prevent that,
//! the handle uses a check in SQLite's locking protocol: SQLite reads the header, takes the read lock, and
//! starts over if the header has changed in between.
//!
//! For example, a connection has cached pages of revision 7, and revision 8 is now current. At SQLite's first
//! request for the read lock, the handle only changes the header. SQLite notices the change, starts over and
//! drops its cache. The second request gets revision 8.
//!
//! [committed view]: ../../docs/internals/glossary.md#committed-view
//! [speculative view]: ../../docs/internals/glossary.md#speculative-view

use std::ffi::{c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;

use super::database::{DatabaseState, Revision, RevisionId, VfsDatabase};
use super::locks::{PageLocation, TransactionLock};
use super::pages::{PageNumber, PageRef};
use super::scratch::{PageStorage, VfsPage};
use super::txn::Deletion;
use super::wal::shared_offset;
use super::{DatabaseDefect, Error, Limit, VfsRegistration, View};
use crate::lock_order::{OPEN_FILE, Ordered};
use crate::sqlite::{DELETE_MUST_BE_ALONE, SchemaEpoch, ffi};
use crate::wal_index::WalIndex;

/// The maximum number of pages that one transaction reads in place. Each such access takes the lock of the
/// database, and a large join visits its pages many times. So further pages are copied into SQLite's page
/// cache.
const FETCHES_MAX: u32 = 256;
/// SQLite may restart the WAL of a connection only when that WAL has at least this many frames. A restart
/// clears 32 KiB of the WAL-index, which would be too expensive for every transaction.
const RESTART_FRAMES_MIN: u32 = 256;

/// The numbers of SQLite's WAL-index locks. Lock 0 is the write lock, and the locks 3 to 7 are read locks.
/// The locks 1 and 2 are for checkpoints and for WAL recovery.
const WRITE: c_int = 0;
const READ_FIRST: c_int = 3;

const DELETE_NEEDS_WRITE: &str =
    "PRAGMA delete_database must be run in a write transaction. Use BEGIN IMMEDIATE to start one.";

/// The VFS's state for the main database file of one connection.
#[derive(Debug)]
pub(super) struct MainHandle {
    pub(super) database: Arc<VfsDatabase>,
    /// Keeps the registration of the VFS alive for as long as this file is open.
    _registration: Arc<VfsRegistration>,
    /// Tells whether the schema that the connection has cached belongs to a state of the database that has
    /// since been dropped.
    pub(super) schema_epoch: Arc<SchemaEpoch>,
    /// Whether an access was refused because the database has revoked the transaction's lock; see
    /// [`Self::take_lost_view`].
    lost_view: AtomicBool,
    /// The limit because of which a write was refused. Kept until the session fetches it for its error
    /// message.
    pub(super) exceeded: Mutex<Option<Limit>>,
    /// The size in pages beyond which this connection may not grow the database.
    pub(super) size_limit: AtomicU32,
    state: Ordered<Mutex<HandleState>, OPEN_FILE>,
}

#[derive(Debug, Default)]
struct HandleState {
    view: View,
    /// Whether SQLite may take the WRITE lock. This is true only while the session holds the write lane, the
    /// per-database FIFO lock for writers.
    permit: bool,
    /// Whether taking the WRITE lock has switched from the committed to the speculative view. If so, the view
    /// switches back when the transaction ends.
    reverts: bool,
    reading: Option<Reading>,
    held: Option<HeldSnapshot>,
    writing: WriteLockState,
    /// The revision to which the pages in SQLite's cache belong, or `None` if SQLite will drop its cache
    /// before it reads again.
    cached: Option<RevisionId>,
    index: WalIndex,
}

/// The snapshot of an earlier read transaction, which the committed view shows instead of the newest one.
#[derive(Debug, Clone, Copy)]
struct HeldSnapshot {
    revision: Revision,
    lock: TransactionLock,
    /// The database's count of dropped states. If it changes, the schema of `revision` must not be read
    /// again, because the connection would take it for a schema of the present history.
    invalidations: u64,
}

/// The state of an open read transaction. A write transaction has this state too.
#[derive(Debug)]
struct Reading {
    /// The revision that the main file shows to this transaction.
    revision: Revision,
    lock: TransactionLock,
    /// Whether the transaction has written frames and has then moved to the committed view. The pages that a
    /// checkpoint saves for `revision` do not include those frames, so the transaction loses its view if a
    /// checkpoint passes it.
    has_own_frames: bool,
    /// The number of pages that were read in place so far; see `FETCHES_MAX`.
    fetches: u32,
}

impl Reading {
    /// Returns where this transaction finds the pages that differ from the main file, or `None` if it has
    /// lost its view.
    fn place(&self, state: &DatabaseState) -> Option<PageLocation> {
        state.locks.place(self.lock).filter(|place| *place == PageLocation::Wal || !self.has_own_frames)
    }

    fn page<'a>(
        &self,
        number: PageNumber,
        place: PageLocation,
        state: &'a DatabaseState,
    ) -> Option<&'a VfsPage> {
        match place {
            PageLocation::Wal => state.page(number, self.revision.last_frame),
            PageLocation::OldStates => {
                state.locks.passed.page(self.revision.id, number).or_else(|| state.page(number, 0))
            }
        }
    }
}

/// The state of a connection's write transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum WriteLockState {
    #[default]
    No,
    /// SQLite holds the WRITE lock.
    Open,
    /// SQLite has released the WRITE lock of a transaction that deletes the database. The handle keeps the
    /// lock until it knows whether SQLite has committed or rolled back that transaction.
    Undecided,
}

impl MainHandle {
    pub(super) fn new(database: Arc<VfsDatabase>, registration: Arc<VfsRegistration>) -> MainHandle {
        MainHandle {
            schema_epoch: Arc::new(SchemaEpoch::new(Arc::clone(&database.invalidations))),
            database,
            _registration: registration,
            lost_view: AtomicBool::new(false),
            exceeded: Mutex::default(),
            size_limit: AtomicU32::new(u32::MAX),
            state: Ordered::default(),
        }
    }

    /// Returns where the transaction `reading` finds its pages. Fails if the transaction has lost its view.
    /// Every access must then be refused until the transaction ends, because newer pages have replaced the
    /// pages of that view.
    fn check_view(&self, reading: &Reading, state: &DatabaseState) -> Result<PageLocation, Error> {
        reading.place(state).ok_or_else(|| {
            self.lost_view.store(true, Ordering::Relaxed);
            Error::LostView
        })
    }

    /// Returns whether an access has been refused since the last call because the transaction had lost its
    /// view.
    pub(super) fn take_lost_view(&self) -> bool {
        self.lost_view.swap(false, Ordering::Relaxed)
    }

    /// Switches to `view`, and permits writing if and only if that is the speculative view. Fails inside a
    /// transaction.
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

    /// Moves an open read transaction from the speculative view to the committed view, which must already
    /// contain everything that the transaction sees.
    ///
    /// The transaction then counts as an ordinary reader: it no longer prevents an abort of the speculative
    /// transactions, and a checkpoint can pass it or revoke its lock.
    pub(super) fn continue_committed(&self) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.view == View::Committed {
            return Ok(());
        }
        if handle.writing != WriteLockState::No {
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

    /// Implements [`super::VfsConnection::hold_outdated_snapshot`].
    pub(super) fn hold_outdated_snapshot(&self) -> bool {
        let mut handle = self.state.lock();
        let Some(Reading { revision, lock, has_own_frames: false, .. }) = handle.reading else {
            return false;
        };
        let mut state = self.database.state.write();
        let invalidations = self.database.invalidations.load(Ordering::Acquire);
        if revision.id != state.revision_of(View::Speculative).id && !self.schema_epoch.is_stale() {
            handle.held =
                state.locks.duplicate(lock).map(|lock| HeldSnapshot { revision, lock, invalidations });
        }
        handle.held.is_some()
    }

    pub(super) fn release_held_snapshot(&self) {
        let Some(held) = self.state.lock().held.take() else { return };
        let mut unused = Vec::new();
        let mut state = self.database.state.write();
        state.locks.release(held.lock, &mut unused);
        let reclaimed = state.reclaim_frames(&self.database);
        drop((state, unused));
        reclaimed.finish(&self.database);
    }

    pub(super) fn view(&self) -> View {
        self.state.lock().view
    }

    /// Allows or forbids SQLite to take the WRITE lock, without changing the view.
    pub(super) fn set_permit(&self, permit: bool) {
        self.state.lock().permit = permit;
    }

    /// Returns the page `number` of the main file as this connection sees it, or `None` if the file has no
    /// such page. Outside a transaction, SQLite reads only the database header in page 1.
    pub(super) fn page(&self, number: PageNumber) -> Result<Option<PageStorage>, Error> {
        let handle = self.state.lock();
        let state = self.database.state.read();
        let page = match &handle.reading {
            Some(reading) => reading.page(number, self.check_view(reading, &state)?, &state),
            None if number == 1 => state.page(number, state.committed),
            None => panic!("SQLite reads page {number} without a lock"),
        };
        Ok(page.map(|page| page.content.clone()))
    }

    /// Returns a page that SQLite may read in place, or `None` if SQLite must request a copy with `xRead`.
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

    /// Returns the size of the main file in pages, as this connection sees it.
    pub(super) fn size(&self) -> u32 {
        let handle = self.state.lock();
        let committed = || self.database.state.read().size;
        handle.reading.as_ref().map_or_else(committed, |reading| reading.revision.size)
    }

    /// Translates `offset` from the connection's WAL to the database's WAL, and calls `access` with the
    /// result under the lock of the database. The offset is `None` for frames of the connection's earlier
    /// transactions, which are no longer accessible.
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

    /// Returns the address of a region of the connection's private WAL-index, for `xShmMap`.
    pub(super) fn map_region(&self, region: usize) -> *mut c_void {
        self.state.lock().index.map(region)
    }

    /// Releases all locks, and frees the WAL-index, whose address SQLite no longer uses. An open write
    /// transaction is rolled back unless SQLite has already committed it.
    pub(super) fn close_wal(&self) {
        self.unlock_write();
        self.unlock_read();
        self.release_held_snapshot();
        let mut handle = self.state.lock();
        handle.index = WalIndex::default();
        handle.cached = None;
    }

    /// Implements `xShmLock`, through which SQLite starts and ends its read and write transactions.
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
            // SQLite locks a single read lock exclusively to set a read mark, which is always allowed. It
            // locks several read locks at once to restart the WAL, which is allowed only for a long WAL.
            (LOCK_EXCLUSIVE, READ_FIRST..) if count == 1 => {}
            (LOCK_EXCLUSIVE, READ_FIRST..) if self.state.lock().index.frames() >= RESTART_FRAMES_MIN => {}
            (UNLOCK_EXCLUSIVE, READ_FIRST..) => {}
            // Refuse everything else. This includes SQLite's checkpoint lock, because the VFS checkpoints by
            // itself.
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

    /// Starts a read transaction on the current revision of the connection's view. If SQLite's cache belongs
    /// to another revision, only changes the WAL-index header, so that SQLite tries again.
    fn lock_read(&self) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.reading.is_some() {
            // The transaction already has its revision. SQLite locks again when a writer changes its read
            // mark before its first frame.
            return Ok(());
        }
        let mut state = self.database.state.write();
        if self.schema_epoch.is_stale() {
            // The state for which the statement was compiled was dropped just now, after the check that
            // precedes every statement.
            return Err(Error::HistoryAbandoned);
        }
        let peeks = self.database.has(DatabaseDefect::ReaderIsSpeculative);
        let is_reader = handle.view == View::Committed;
        let held = handle.held.filter(|_| is_reader);
        let newest = state.revision_of(if peeks { View::Speculative } else { handle.view });
        let revision = held.map_or(newest, |held| held.revision);
        let is_outdated = handle.cached.is_some_and(|cached| cached != revision.id);
        if is_outdated && !self.database.has(DatabaseDefect::CacheOutlivesCommit) {
            handle.cached = None;
            handle.index.announce_change();
            return Ok(());
        }
        let lock = match held {
            Some(held) if held.invalidations != self.database.invalidations.load(Ordering::Acquire) => {
                return Err(Error::LostView);
            }
            Some(held) => state.locks.duplicate(held.lock).ok_or(Error::LostView)?,
            None if is_reader => state.locks.acquire(revision),
            None => state.locks.acquire_firm(),
        };
        state.speculative_holders += u32::from(!is_reader);
        handle.reading = Some(Reading { revision, lock, has_own_frames: false, fetches: 0 });
        handle.cached = Some(revision.id);
        Ok(())
    }

    fn unlock_read(&self) {
        let mut handle = self.state.lock();
        if handle.writing == WriteLockState::Open {
            return;
        }
        let Some(reading) = handle.reading.take() else { return };
        // Tell SQLite that the frames of this transaction are checkpointed, so that the next transaction
        // looks for their pages in the main file.
        handle.index.mark_checkpointed();
        let mut state = self.database.state.write();
        // If a deletion is still undecided here, `commit_announced` was not called, so SQLite has rolled the
        // deletion back.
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
        // Declared first, so that these pages are freed only after the locks are released.
        let mut unused: Vec<VfsPage>;
        let mut handle = self.state.lock();
        let handle = &mut *handle;
        let mut state = self.database.state.write();
        unused = handle.end_undecided(&mut state);
        let reading = handle.reading.as_mut().ok_or(Error::Busy)?;
        let place = self.check_view(reading, &state)?;
        if !handle.permit || !state.write_is_free() {
            return Err(Error::Busy);
        }
        if handle.cached != Some(state.revision_of(View::Speculative).id) {
            return Err(Error::Outdated);
        }
        if handle.view == View::Committed {
            handle.view = View::Speculative;
            handle.reverts = true;
            state.speculative_holders += 1;
        }
        if place == PageLocation::OldStates {
            // A checkpoint has passed this reader. Its revision is still the newest one, so the main file now
            // holds exactly that revision.
            reading.revision.last_frame = 0;
        }
        // Exchange the reader's lock for a lock that no checkpoint can pass. Only this connection can write
        // now, so the lock does not hold back a checkpoint of other connections' later writes.
        state.locks.release(reading.lock, &mut unused);
        reading.lock = state.locks.acquire_firm();
        state.begin_write();
        handle.writing = WriteLockState::Open;
        Ok(())
    }

    fn unlock_write(&self) {
        let mut handle = self.state.lock();
        let (Some(reading), WriteLockState::Open) = (&handle.reading, handle.writing) else { return };
        let last = reading.revision.last_frame + (handle.index.frames() - handle.index.checkpointed());
        let mut state = self.database.state.write();
        handle.cached = Some(state.note_outcome(last, handle.index.pages()));
        if state.writer.is_some_and(|writer| writer.deletion == Deletion::Requested) {
            handle.writing = WriteLockState::Undecided;
            return;
        }
        handle.writing = WriteLockState::No;
        let unused = state.end_write();
        drop((state, handle, unused));
    }

    /// Handles `SQLITE_FCNTL_COMMIT_PHASETWO`, which SQLite sends after it has committed a transaction and
    /// released the WRITE lock. If that transaction deletes the database, the deletion is written now.
    pub(super) fn commit_announced(&self) {
        let mut handle = self.state.lock();
        if handle.writing == WriteLockState::Undecided {
            let mut state = self.database.state.write();
            let unused = [state.write_deletion(), handle.end_undecided(&mut state)];
            drop((state, handle, unused));
        }
    }

    /// Handles `PRAGMA delete_database`, which SQLite passes to the VFS while it compiles the statement.
    /// Fails unless a write transaction is open and has written no frames yet.
    pub(super) fn request_deletion(&self) -> Result<(), &'static str> {
        let handle = self.state.lock();
        let mut state = self.database.state.write();
        let frames = state.wal.frame_count();
        match &mut state.writer {
            Some(writer) if handle.writing == WriteLockState::Open => {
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
    /// Ends the write transaction if it is in the state `WriteLockState::Undecided`. Returns unused pages,
    /// which the caller must drop only after it has released all locks.
    fn end_undecided(&mut self, state: &mut DatabaseState) -> Vec<VfsPage> {
        if self.writing != WriteLockState::Undecided {
            return Vec::new();
        }
        self.writing = WriteLockState::No;
        state.end_write()
    }
}

#[cfg(test)]
#[path = "handle_test.rs"]
mod tests;
