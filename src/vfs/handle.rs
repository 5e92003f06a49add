//! Open main file: the view that it shows, the locks that it holds, and whether it may write. SQLite calls it
//! in the thread that executes a statement; the owner of the connection calls it between statements.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::database::{DatabaseState, VfsDatabase};
use super::locks::{CHECKPOINT, FOR_GOOD, LockMask, READ, WRITE, mask_of};
use super::scratch::Page;
use super::shm::ViewMapping;
use super::txn::Deletion;
use super::{DatabaseDefect, Error, Registration, View};
use crate::lock_order::{OPEN_FILE, Ordered};
use crate::sqlite::{SchemaEpoch, ffi};

const DELETE_NEEDS_WRITE: &str =
    "PRAGMA delete_database must be run in a write transaction. Use BEGIN IMMEDIATE to start one.";
const DELETE_MUST_BE_ALONE: &str =
    "PRAGMA delete_database must be the only statement run in the transaction.";

/// State of an open main file.
#[derive(Debug)]
pub(super) struct MainHandle {
    pub(super) database: Arc<VfsDatabase>,
    /// Registration of the VFS that opened this file, which must not be freed earlier.
    _registration: Arc<Registration>,
    /// State of the database that the schema in the connection's cache belongs to.
    pub(super) schema_epoch: Arc<SchemaEpoch>,
    /// Generation of the shared locks. Changed only while both `state` and the state of the database are
    /// locked.
    generation: AtomicU64,
    /// Whether SQLite was refused an access because its shared locks were released; see
    /// [`Self::take_lost_view`].
    lost_view: AtomicBool,
    state: Ordered<Mutex<HandleState>, OPEN_FILE>,
}

#[derive(Debug)]
struct HandleState {
    view: View,
    /// Whether SQLite may take the WRITE lock. Only the statement that owns the write lane may.
    permit: bool,
    /// Whether the WRITE lock switched the view, so that it must switch back when the last lock is released.
    reverts: bool,
    shared: LockMask,
    exclusive: LockMask,
    /// Whether SQLite has released the WRITE lock of a transaction that deletes the database, and this handle
    /// keeps it until it knows whether the transaction was committed.
    undecided: bool,
    /// Whether the database counts this handle among those that hold locks in the speculative view.
    counted: bool,
    /// Time at which the read transaction that SQLite tries to begin was first delayed for a checkpoint.
    delayed_at: Option<Instant>,
    /// Mapping of region 0, after SQLite has asked for it.
    mapping: Option<ViewMapping>,
}

impl MainHandle {
    pub(super) fn new(database: Arc<VfsDatabase>, registration: Arc<Registration>) -> MainHandle {
        let state = HandleState {
            view: View::Committed,
            permit: false,
            reverts: false,
            shared: 0,
            exclusive: 0,
            undecided: false,
            counted: false,
            delayed_at: None,
            mapping: None,
        };
        let schema_epoch = Arc::new(SchemaEpoch::new(Arc::clone(&database.history)));
        MainHandle {
            database,
            _registration: registration,
            schema_epoch,
            generation: AtomicU64::new(FOR_GOOD),
            lost_view: AtomicBool::new(false),
            state: Ordered::new(Mutex::new(state)),
        }
    }

    /// Whether the view of the transaction still exists. Otherwise every access must be refused until the
    /// transaction ends, because newer pages have replaced those of the view.
    pub(super) fn has_view(&self, state: &DatabaseState) -> bool {
        let taken = state.locks.were_taken(self.generation.load(Ordering::Relaxed));
        if taken {
            self.lost_view.store(true, Ordering::Relaxed);
        }
        !taken
    }

    /// Whether an access was refused because the view was lost, since the last call.
    pub(super) fn take_lost_view(&self) -> bool {
        self.lost_view.swap(false, Ordering::Relaxed)
    }

    /// Switches to a view. Writing is permitted exactly in the speculative view. Fails inside a transaction.
    pub(super) fn set_view(&self, view: View) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.holds_locks() {
            return Err(Error::InTransaction);
        }
        handle.switch(&self.database, view)?;
        handle.permit = view == View::Speculative;
        Ok(())
    }

    /// Continues a read transaction of the speculative view in the committed one, which must contain
    /// everything that the transaction sees. The speculative view can then be dropped, and the locks can be
    /// taken as those of any other reader.
    pub(super) fn continue_committed(&self) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.view == View::Committed {
            return Ok(());
        }
        if handle.exclusive != 0 || handle.undecided {
            return Err(Error::InTransaction);
        }
        handle.switch(&self.database, View::Committed)?;
        handle.permit = false;
        let mut state = self.database.state.write();
        if handle.shared != 0 {
            self.generation.store(state.locks.lend_shared(handle.shared), Ordering::Relaxed);
        }
        handle.recount(&mut state);
        Ok(())
    }

    pub(super) fn view(&self) -> View {
        self.state.lock().view
    }

    pub(super) fn set_permit(&self, permit: bool) {
        self.state.lock().permit = permit;
    }

    /// Returns the address of a WAL-index region for SQLite, or NULL if it does not exist and `create` is
    /// false.
    pub(super) fn map_region(&self, region: c_int, create: bool) -> Result<*mut c_void, Error> {
        match usize::try_from(region) {
            Ok(0) => {
                let mut handle = self.state.lock();
                let view = match self.database.has(DatabaseDefect::ReaderIsSpeculative) {
                    true => View::Speculative,
                    false => handle.view,
                };
                let mapping = match handle.mapping.take() {
                    Some(mapping) => mapping,
                    None => self.new_mapping(view)?,
                };
                Ok(handle.mapping.insert(mapping).address())
            }
            Ok(region) => Ok(self.database.state.write().index.region_address(region, create)),
            Err(_) => Err(Error::System(rustix::io::Errno::INVAL)),
        }
    }

    /// Maps region 0.
    fn new_mapping(&self, view: View) -> Result<ViewMapping, Error> {
        let slot = self.database.attach()?;
        let mapped = ViewMapping::new(slot, view);
        Ok(mapped.inspect_err(|_| self.database.detach())?)
    }

    /// Unmaps region 0. SQLite no longer uses its address.
    pub(super) fn unmap(&self) {
        let mapping = self.state.lock().mapping.take();
        if let Some(mapping) = mapping {
            drop(mapping);
            self.database.detach();
        }
    }

    /// Releases all locks. Rolls an open write transaction back unless SQLite has committed it.
    pub(super) fn release_all(&self) {
        let (shared, exclusive) = {
            let handle = self.state.lock();
            (handle.shared, handle.exclusive)
        };
        self.unlock_exclusive(exclusive);
        self.unlock_shared(shared);
        let mut handle = self.state.lock();
        if handle.undecided {
            handle.undecided = false;
            let mut state = self.database.state.write();
            let unused = state.end_write();
            handle.recount(&mut state);
            drop(state);
            drop(unused);
        }
    }

    /// Executes a call of `xShmLock`.
    pub(super) fn lock(&self, first: c_int, count: c_int, flags: c_int) -> c_int {
        const LOCK_SHARED: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
        const LOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_EXCLUSIVE;
        const UNLOCK_SHARED: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_SHARED;
        const UNLOCK_EXCLUSIVE: c_int = ffi::SQLITE_SHM_UNLOCK | ffi::SQLITE_SHM_EXCLUSIVE;
        let Some(mask) = mask_of(first, count) else { return ffi::SQLITE_IOERR_SHMLOCK };
        let granted = match flags {
            LOCK_SHARED => self.lock_shared(mask),
            LOCK_EXCLUSIVE => self.lock_exclusive(mask),
            UNLOCK_SHARED => {
                self.unlock_shared(mask);
                Ok(())
            }
            UNLOCK_EXCLUSIVE => {
                self.unlock_exclusive(mask);
                Ok(())
            }
            _ => return ffi::SQLITE_IOERR_SHMLOCK,
        };
        match granted {
            Ok(()) => ffi::SQLITE_OK,
            Err(Error::Busy) => ffi::SQLITE_BUSY,
            Err(Error::LostView) => ffi::SQLITE_BUSY_SNAPSHOT,
            Err(Error::System(_)) => ffi::SQLITE_NOMEM,
            Err(_) => ffi::SQLITE_IOERR_SHMLOCK,
        }
    }

    fn lock_shared(&self, mask: LockMask) -> Result<(), Error> {
        let mut handle = self.state.lock();
        if handle.shared & mask != 0 {
            return Ok(());
        }
        // SQLite reads the header again after it has taken this lock, so it notices if it has read that of
        // the other view.
        handle.map_view(&self.database)?;
        let mut state = self.database.state.write();
        if handle.shared == 0 && self.schema_epoch.is_stale() {
            // The state was dropped after the check that precedes every statement.
            return Err(Error::HistoryAbandoned);
        }
        let starts_to_read = handle.shared == 0 && mask & READ != 0 && handle.view == View::Committed;
        if starts_to_read && state.must_delay_reader(self.database.checkpoint_threshold, handle.delayed_at) {
            handle.delayed_at.get_or_insert_with(Instant::now);
            return Err(Error::Busy);
        }
        handle.delayed_at = None;
        if !self.has_view(&state) {
            return Err(Error::LostView);
        }
        let generation = match (handle.shared, handle.view) {
            (0, View::Committed) => state.locks.last_generation(),
            (0, View::Speculative) => FOR_GOOD,
            _ => self.generation.load(Ordering::Relaxed),
        };
        state.locks.acquire_shared(generation, mask).map_err(|_| Error::Busy)?;
        self.generation.store(generation, Ordering::Relaxed);
        handle.shared |= mask;
        handle.recount(&mut state);
        Ok(())
    }

    fn lock_exclusive(&self, mask: LockMask) -> Result<(), Error> {
        if mask & CHECKPOINT != 0 {
            return Err(Error::Busy);
        }
        let mut handle = self.state.lock();
        let mut unused = Vec::new();
        let mut state = self.database.state.write();
        if !self.has_view(&state) {
            return Err(Error::LostView);
        }
        if mask & WRITE != 0 {
            if handle.undecided {
                handle.undecided = false;
                unused = state.end_write();
            }
            if !handle.permit || !state.write_is_free() {
                return Err(Error::Busy);
            }
            if handle.view == View::Committed {
                // A connection without a read lock may be here because it read a header during a change and
                // wants to repair it. It must not see the other view. A connection with a read lock has a
                // read transaction that becomes a write transaction. This is possible if both views are
                // equal, so that the content that it has read does not change.
                if handle.shared == 0 || !state.pipeline.is_empty() {
                    return Err(Error::Busy);
                }
                handle.switch(&self.database, View::Speculative)?;
                handle.reverts = true;
            }
        }
        state.locks.acquire_exclusive(mask).map_err(|_| Error::Busy)?;
        handle.exclusive |= mask;
        if mask & WRITE != 0 {
            // Only this connection can write now, so its view cannot prevent a checkpoint of other writes.
            let generation = self.generation.swap(FOR_GOOD, Ordering::Relaxed);
            let kept = state.locks.keep_shared(generation, handle.shared);
            assert!(kept.is_ok(), "a handle that has lost its view does not write");
            state.begin_write();
        }
        handle.recount(&mut state);
        drop(state);
        drop(unused);
        Ok(())
    }

    fn unlock_shared(&self, mask: LockMask) {
        let mut handle = self.state.lock();
        let held = handle.shared & mask;
        handle.shared &= !mask;
        let mut state = self.database.state.write();
        state.locks.release_shared(self.generation.load(Ordering::Relaxed), held);
        if handle.shared == 0 {
            self.generation.store(FOR_GOOD, Ordering::Relaxed);
        }
        let mut unused = Vec::new();
        if handle.undecided && handle.shared == 0 {
            // The transaction ended without a call of `commit_announced`, so it was rolled back.
            handle.undecided = false;
            unused = state.end_write();
        }
        handle.recount(&mut state);
        let reclaimed = state.reclaim_frames(&self.database);
        drop(state);
        handle.revert_if_idle(&self.database);
        drop(handle);
        drop(unused);
        reclaimed.finish(&self.database);
    }

    fn unlock_exclusive(&self, mask: LockMask) {
        let mut handle = self.state.lock();
        let held = handle.exclusive & mask;
        handle.exclusive &= !mask;
        let mut state = self.database.state.write();
        let mut unused = Vec::new();
        if held & WRITE != 0 {
            if state.writer.is_some_and(|writer| writer.deletion == Deletion::Requested) {
                handle.undecided = true;
            } else {
                unused = state.end_write();
            }
        }
        state.locks.release_exclusive(held & !WRITE);
        handle.recount(&mut state);
        let reclaimed = state.reclaim_frames(&self.database);
        drop(state);
        handle.revert_if_idle(&self.database);
        drop(handle);
        drop(unused);
        reclaimed.finish(&self.database);
    }

    /// Handles `SQLITE_FCNTL_COMMIT_PHASETWO`, which SQLite sends after it has committed and released the
    /// WRITE lock.
    pub(super) fn commit_announced(&self) {
        let mut handle = self.state.lock();
        if !handle.undecided {
            return;
        }
        handle.undecided = false;
        let mut state = self.database.state.write();
        let mut unused: Vec<Page> = Vec::new();
        // If the transaction has written after the pragma, it is committed as it is, because the client has
        // been told that its writes succeeded.
        if !state.has_written() {
            unused = state.write_deletion();
        }
        unused.append(&mut state.end_write());
        handle.recount(&mut state);
        drop(state);
        drop(unused);
    }

    /// Handles `PRAGMA delete_database`, which runs while the statement is compiled.
    pub(super) fn request_deletion(&self) -> Result<(), &'static str> {
        let handle = self.state.lock();
        let mut state = self.database.state.write();
        let frames = state.wal.frame_count();
        match &mut state.writer {
            Some(writer) if handle.exclusive & WRITE != 0 => {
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
    fn holds_locks(&self) -> bool {
        self.shared != 0 || self.exclusive != 0 || self.undecided
    }

    /// Updates the number of handles that hold locks in the speculative view. Must be called after every
    /// change of locks.
    fn recount(&mut self, state: &mut DatabaseState) {
        let counts = self.view == View::Speculative && self.holds_locks();
        if counts != self.counted {
            self.counted = counts;
            if counts {
                state.speculative_holders += 1;
            } else {
                state.speculative_holders -= 1;
            }
        }
    }

    /// Switches to another view. Keeps the current one if it fails.
    fn switch(&mut self, database: &VfsDatabase, view: View) -> Result<(), Error> {
        let before = std::mem::replace(&mut self.view, view);
        self.map_view(database).inspect_err(|_| self.view = before)
    }

    /// Maps the current view of this handle.
    fn map_view(&mut self, database: &VfsDatabase) -> Result<(), Error> {
        let stays = database.has(DatabaseDefect::ReaderIsSpeculative)
            || self.view == View::Committed && database.has(DatabaseDefect::ReaderStaysSpeculative);
        match &mut self.mapping {
            Some(mapping) if !stays => Ok(mapping.show(self.view)?),
            _ => Ok(()),
        }
    }

    /// Returns to the committed view, and withdraws the permission to write, after a write transaction that
    /// had switched the view. If the kernel has no memory for this, the next transaction repeats it.
    fn revert_if_idle(&mut self, database: &VfsDatabase) {
        if self.reverts && !self.holds_locks() {
            self.reverts = false;
            self.permit = false;
            self.view = View::Committed;
            if let Err(error) = self.map_view(database) {
                tracing::warn!(%error, "cannot map the committed view, trying again later");
            }
        }
    }
}

#[cfg(test)]
#[path = "handle_test.rs"]
mod tests;
