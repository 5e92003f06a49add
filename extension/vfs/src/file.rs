//! Implements the `sqlite3_io_methods` that SQLite calls on the main file and the WAL of a database in a
//! dqlite cluster.
//!
//! This crate is a VFS that lets an application's own SQLite use such a database. Neither the main file nor
//! the WAL exists on disk. [`ExtensionConnection`] emulates both, and turns SQLite's locks and writes into
//! transactions in the cluster. This module is the unsafe boundary in front of it: each method converts its C
//! arguments, calls the `ExtensionConnection`, converts errors to SQLite result codes, and keeps panics from
//! unwinding into SQLite.
//!
//! SQLite opens the main file and the WAL as two `sqlite3_file` objects. Both point to one
//! `OpenClusterDatabase` structure, which holds the `ExtensionConnection` and has no mutex. This is sound
//! because SQLite calls both files from one thread at a time, and closes the WAL before the main file, which
//! owns the structure.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{ptr, slice};

use dqlite_client::main_file::codes::{IOERR_READ, IOERR_WRITE, UNKNOWN, is_contention};
use dqlite_client::main_file::{Error, PAGE_SIZE, error};
use dqlite_protocol::wal_index::REGION_BYTES;

use super::c_types::{
    ABORT, CANTOPEN, ERROR, IOERR, IOERR_SHMMAP, IOERR_SHORT_READ, Methods, NOTFOUND, OK, Sqlite3File,
};
use super::connection::ExtensionConnection;
use super::diagnostics::{report, warn};
use super::fencing::MissingToken;
use super::lock_holder;
use super::pragma::{self, EXCLUSIVE_WARNING, Treatment};
use super::routines::Routines;
use crate::link_file::VFS_NAME;

/// The phrase by which a commit's error message states that the transaction was definitely not committed.
const NOT_COMMITTED: &str = "nothing was committed";

/// Pause before a read is repeated while the cluster is unreachable.
const OUTAGE_BACKOFF: Duration = Duration::from_millis(300);

pub const LOCK_SHARED: c_int = 1;
const LOCK_EXCLUSIVE: c_int = 4;
/// `SQLITE_IOCAP_POWERSAFE_OVERWRITE`. Without this flag, SQLite would pad the WAL to a sector boundary by
/// repeating the commit frame.
const IOCAP_POWERSAFE_OVERWRITE: c_int = 0x1000;

pub const INDEX_UNLOCK_SHARED: c_int = 1 | 4;
const INDEX_UNLOCK_EXCLUSIVE: c_int = 1 | 8;
pub const INDEX_LOCK_SHARED: c_int = 2 | 4;
pub const INDEX_LOCK_EXCLUSIVE: c_int = 2 | 8;
pub const WRITE_LOCK: c_int = 0;
pub const FIRST_READ_LOCK: c_int = 3;

const CONTROL_SIZE_HINT: c_int = 5;
const CONTROL_CHUNK_SIZE: c_int = 6;
const CONTROL_PERSIST_WAL: c_int = 10;
const CONTROL_VFS_NAME: c_int = 12;
pub const CONTROL_PRAGMA: c_int = 14;
const CONTROL_MMAP_SIZE: c_int = 18;
const CONTROL_HAS_MOVED: c_int = 20;
const CONTROL_COMMIT_PHASE_TWO: c_int = 22;
pub const CONTROL_OWNER: c_int = 30;

/// The state of one open database. The main file owns it, and the WAL borrows it.
struct OpenClusterDatabase {
    connection: ExtensionConnection,
    routines: Routines,
    /// Pointer to the variable in which SQLite keeps the `sqlite3*` that is currently using the file (the
    /// owner). The value can change, because several connections use the same file in shared-cache mode.
    owner: *const *mut c_void,
    /// The path pointer that SQLite passed to `xOpen`. Its address identifies this database among the owner's
    /// attached databases.
    path: *const c_char,
    /// Whether SQLite has the WAL open.
    has_wal: bool,
    /// Whether the extension itself is running a pragma, which must then reach SQLite unfiltered.
    is_in_own_pragma: bool,
    /// Whether SQLite must read page 1 again before it executes the pragma that it is compiling.
    must_read_first_page: bool,
    /// Whether the owner's exclusive locking mode is temporarily switched off, until SQLite has opened the
    /// WAL.
    has_paused_exclusive_mode: bool,
    /// Whether SQLite holds the exclusive lock on the main file, and so could enter exclusive locking mode
    /// without calling `xLock` again.
    has_exclusive_lock: bool,
    /// The value of `SQLITE_FCNTL_PERSIST_WAL`. It is stored only to be read back, and has no effect on a WAL
    /// in memory.
    persists_wal: bool,
    /// The message of the last error, which `PRAGMA dqlite_last_error` returns.
    last_error: String,
}

impl OpenClusterDatabase {
    /// Returns the `sqlite3*` of the connection that is calling the current method.
    fn owner(&self) -> Option<*mut c_void> {
        // SAFETY: `self.owner` is null, or points to a variable that lives as long as the file.
        unsafe { self.owner.as_ref() }.copied().filter(|owner| !owner.is_null())
    }

    /// Returns the function that decides whether a read keeps waiting after its timeout. It does so within
    /// `sqlite3_serialize`, which would ignore the error, and return a page of zeros.
    fn patience(&self) -> impl Fn(&Error) -> bool + use<> {
        let (routines, owner) = (self.routines, self.owner());
        move |timeout| {
            // SAFETY: the owner is open, because it is calling a method of this file.
            let running = owner.map(|owner| unsafe { routines.running(owner) }).unwrap_or_default();
            let is_serializing = running.iter().any(|statement| statement.is_serialization);
            if is_serializing {
                warn(&routines, &format!("sqlite3_serialize waits for the cluster: {}", timeout.message));
                // A read can also fail without a wait.
                std::thread::sleep(OUTAGE_BACKOFF);
            }
            is_serializing
        }
    }

    /// Converts the result of a read to SQLite's result code.
    fn finish_read(&self, read: Result<bool, Error>) -> Result<c_int, Error> {
        match read {
            Ok(is_complete) => Ok(if is_complete { OK } else { IOERR_SHORT_READ }),
            Err(error) => Err(self.surface_read_error(error)),
        }
    }

    /// Returns the schema name, such as `main`, under which the calling connection knows this database.
    fn name(&self) -> Option<String> {
        // SAFETY: the owner is open, because it is calling a method of this file.
        unsafe { self.routines.name_of(self.owner()?, self.path) }
    }

    /// Corrects the error of a refused commit if the same transaction has written to other attached files
    /// first.
    ///
    /// SQLite commits the attached databases one after the other, so the earlier ones may already be
    /// committed. An application that was told "nothing was committed" would retry the transaction and write
    /// to them twice. The error therefore becomes `UNKNOWN`.
    fn allow_for_earlier_commits(&self, refusal: Error) -> Error {
        // SAFETY: the owner is open, because it is calling a method of this file.
        let is_later = |owner| unsafe { self.routines.writes_before(owner, self.path) };
        if !refusal.message.contains(NOT_COMMITTED) || !self.owner().is_some_and(is_later) {
            return refusal;
        }
        let partly = "main and the databases that were attached earlier may be committed, so look at their \
            data before you repeat the transaction. This database has refused its part";
        error(UNKNOWN, refusal.message.replacen(NOT_COMMITTED, partly, 1))
    }

    /// Adjusts the error of a failed read so that SQLite cannot hide the failure from the application.
    ///
    /// After an I/O error SQLite rolls the transaction back and returns to autocommit mode. But SQLite
    /// ignores the errors of some queries that it runs internally. If such a query hits the error, the
    /// application does not learn of the rollback, and each of its later statements commits separately.
    ///
    /// So if the failing query may be an internal one within an explicit transaction, the error becomes
    /// `SQLITE_ABORT`, which leaves the transaction open. If the transaction has read or written before, its
    /// commit then fails. A failed read of a query in a write transaction is treated in the same way.
    fn surface_read_error(&self, error: Error) -> Error {
        let Some(owner) = self.owner().filter(|_| error.code & 0xff == IOERR) else { return error };
        // SAFETY: the owner is open, because it is calling a method of this file.
        let running = unsafe { self.routines.running(owner) };
        let is_attached = self.name().as_deref() != Some("main");
        let may_be_own =
            running.iter().any(|each| !each.changes_pages && (each.may_be_internal || is_attached));
        let changes_pages = running.iter().any(|statement| statement.changes_pages);
        // Two cases need an interrupt. An integrity check would continue after the error, and return a row
        // that falsely reports corruption. A statement that changes pages must be rolled back, even if SQLite
        // ignores the error of an internal query within it.
        if running.iter().any(|statement| statement.is_check) || may_be_own && changes_pages {
            // SAFETY: the connection is open.
            unsafe { self.routines.interrupt(owner) };
        }
        // SAFETY: the owner is open, because it is calling a method of this file.
        let may_be_hidden = may_be_own && unsafe { self.routines.has_begun(owner) };
        let would_lose_writes = self.connection.is_writing() && error.code == IOERR_READ;
        if !running.is_empty() && !changes_pages && (may_be_hidden || would_lose_writes) {
            return Error { code: ABORT, ..error };
        }
        error
    }
}

/// Our subclass of `sqlite3_file`, for both the main file and the WAL. It lives in memory that SQLite
/// allocates.
#[repr(C)]
pub struct OpenFile {
    base: Sqlite3File,
    database: *mut OpenClusterDatabase,
}

/// The path of each open `OpenClusterDatabase`, keyed by the address of the `OpenClusterDatabase`.
static PATHS: Mutex<BTreeMap<usize, CString>> = Mutex::new(BTreeMap::new());

fn paths() -> MutexGuard<'static, BTreeMap<usize, CString>> {
    PATHS.lock().unwrap_or_else(PoisonError::into_inner)
}

thread_local! {
    /// The database whose main file this thread has just locked.
    ///
    /// SQLite locks the main file right before it opens the WAL, so this is how `open_wal` finds the database
    /// to which a WAL belongs. `sqlite3_database_file_object` cannot be used for that: if another VFS is
    /// stacked on ours, it returns the file object of that VFS.
    static LOCKED: Cell<*mut OpenClusterDatabase> = const { Cell::new(ptr::null_mut()) };
}

/// Initializes `file` as the main file of a database in a cluster.
///
/// # Safety
///
/// `file` must be the pointer that SQLite has passed to `xOpen`.
pub unsafe fn open_main(
    routines: Routines,
    path: &CStr,
    file: *mut Sqlite3File,
    connection: ExtensionConnection,
) {
    let database = OpenClusterDatabase {
        connection,
        routines,
        owner: ptr::null(),
        path: path.as_ptr(),
        has_wal: false,
        is_in_own_pragma: false,
        must_read_first_page: false,
        has_exclusive_lock: false,
        has_paused_exclusive_mode: false,
        persists_wal: false,
        last_error: String::new(),
    };
    let database = Box::into_raw(Box::new(database));
    paths().insert(database.addr(), path.into());
    // SAFETY: `vfs::local` has checked that the `szOsFile` of the VFS is large enough for an `OpenFile`.
    unsafe { file.cast::<OpenFile>().write(OpenFile { base: Sqlite3File { methods: &MAIN }, database }) };
}

/// Returns the database that this thread has just locked, if that database is still open and `path` is the
/// path of its WAL.
fn owner_of_wal(path: &CStr) -> Option<*mut OpenClusterDatabase> {
    let database = LOCKED.get();
    let is_its_wal = |main: &CString| path.to_bytes().strip_suffix(b"-wal") == Some(main.to_bytes());
    (!database.is_null() && paths().get(&database.addr()).is_some_and(is_its_wal)).then_some(database)
}

/// Whether `path` is the WAL of a database in a cluster. `xAccess` always reports such a WAL as existing, so
/// that SQLite opens the WAL even when it ignores the journal mode in page 1, as it does when it resets a
/// database.
pub fn is_wal(path: &CStr) -> bool {
    owner_of_wal(path).is_some()
}

/// Initializes `file` as the WAL of a database in a cluster. Returns false, and does nothing, if `path` is
/// the WAL of a local database.
///
/// # Safety
///
/// `file` must be the pointer that SQLite has passed to `xOpen`.
pub unsafe fn open_wal(path: &CStr, file: *mut Sqlite3File) -> bool {
    let Some(database) = owner_of_wal(path) else { return false };
    LOCKED.set(ptr::null_mut());
    // SAFETY: the database is open, and belongs to the calling connection.
    let state = unsafe { &mut *database };
    state.has_wal = true;
    if std::mem::take(&mut state.has_paused_exclusive_mode) {
        // SAFETY: the owner is calling the VFS, and the reference `state` is not used again.
        unsafe { set_locking_mode(database, None, "exclusive") };
    }
    // SAFETY: `vfs::local` has checked that the `szOsFile` of the VFS is large enough for an `OpenFile`.
    unsafe { file.cast::<OpenFile>().write(OpenFile { base: Sqlite3File { methods: &WAL }, database }) };
    true
}

/// Runs `body` on the state of `file`, and returns SQLite's result code. An error is reported and stored for
/// `PRAGMA dqlite_last_error`. A panic becomes `SQLITE_IOERR`.
///
/// # Safety
///
/// The caller must be a method that SQLite has called on `file`.
unsafe fn call(
    file: *mut Sqlite3File,
    body: impl FnOnce(&mut OpenClusterDatabase) -> Result<c_int, Error>,
) -> c_int {
    // SAFETY: `file` is an `OpenFile`, its main file is open, and no other method is using the
    // `OpenClusterDatabase`.
    let database = unsafe { &mut *(*file.cast::<OpenFile>()).database };
    // Unwind safety: after a panic the connection is invalidated, so it starts again from empty caches.
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        body(database).unwrap_or_else(|error| {
            report(&database.routines, &error);
            if error.code == CANTOPEN {
                lock_holder::report_unopenable(&database.connection.name, &error.message);
            }
            database.last_error = error.message;
            error.code
        })
    }));
    outcome.unwrap_or_else(|_| {
        database.connection.invalidate();
        IOERR
    })
}

static MAIN: Methods = Methods {
    version: 2,
    close,
    read: read_main,
    write: write_main,
    truncate,
    sync,
    size: size_of_main,
    lock,
    unlock,
    is_reserved,
    control,
    sector_bytes,
    characteristics,
    map_index,
    lock_index,
    barrier,
    unmap_index,
};

static WAL: Methods = Methods {
    version: 1,
    close: close_wal,
    read: read_wal,
    write: write_wal,
    size: size_of_wal,
    control: control_wal,
    ..MAIN
};

unsafe extern "C" fn close(file: *mut Sqlite3File) -> c_int {
    // SAFETY: the main file owns the `OpenClusterDatabase`, and SQLite closes the main file only once.
    let database = unsafe { Box::from_raw((*file.cast::<OpenFile>()).database) };
    let closed = catch_unwind(AssertUnwindSafe(move || {
        paths().remove(&ptr::from_ref(&*database).addr());
        drop(database);
    }));
    closed.map_or(IOERR, |()| OK)
}

unsafe extern "C" fn close_wal(file: *mut Sqlite3File) -> c_int {
    let close = |database: &mut OpenClusterDatabase| {
        database.has_wal = false;
        Ok(OK)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, close) }
}

unsafe extern "C" fn read_main(
    file: *mut Sqlite3File,
    buffer: *mut c_void,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a buffer of this length.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast(), length as usize) };
    let read = |database: &mut OpenClusterDatabase| {
        let read = database.connection.read_database(offset as u64, buffer, database.patience());
        database.finish_read(read)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, read) }
}

unsafe extern "C" fn read_wal(
    file: *mut Sqlite3File,
    buffer: *mut c_void,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a buffer of this length.
    let buffer = unsafe { slice::from_raw_parts_mut(buffer.cast(), length as usize) };
    let read = |database: &mut OpenClusterDatabase| {
        let read = database.connection.read_wal(offset as u64, buffer, database.patience());
        database.finish_read(read)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, read) }
}

/// Refuses to write to the main file. Only a checkpoint would do so, and the WAL never has a frame that is
/// not marked as checkpointed.
unsafe extern "C" fn write_main(file: *mut Sqlite3File, _: *const c_void, _: c_int, _: i64) -> c_int {
    // SAFETY: SQLite calls this method.
    unsafe { call(file, |_| Err(error(IOERR_WRITE, "the database can be written only through its WAL"))) }
}

unsafe extern "C" fn write_wal(
    file: *mut Sqlite3File,
    bytes: *const c_void,
    length: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes a buffer of `length` bytes.
    let bytes = unsafe { slice::from_raw_parts(bytes.cast(), length as usize) };
    let write = |database: &mut OpenClusterDatabase| {
        if let Some(warning) = database.connection.write_warning.take() {
            warn(&database.routines, &warning);
        }
        if let Some(warning) = database.connection.missing_token.take().and_then(MissingToken::warning) {
            warn(&database.routines, &warning);
        }
        let written = database.connection.write_wal(offset as u64, bytes);
        written.map(|()| OK).map_err(|error| database.allow_for_earlier_commits(error))
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, write) }
}

unsafe extern "C" fn size_of_main(file: *mut Sqlite3File, bytes: *mut i64) -> c_int {
    // SAFETY: SQLite calls this method, and `bytes` is writable.
    unsafe { call(file, |database| Ok(answer(bytes, database.connection.database_bytes() as i64))) }
}

unsafe extern "C" fn size_of_wal(file: *mut Sqlite3File, bytes: *mut i64) -> c_int {
    // SAFETY: SQLite calls this method, and `bytes` is writable.
    unsafe { call(file, |database| Ok(answer(bytes, database.connection.wal_bytes() as i64))) }
}

/// Stores `value` in the output parameter of a method, and returns `SQLITE_OK`.
///
/// # Safety
///
/// `place` must be valid for writes.
unsafe fn answer<T>(place: *mut T, value: T) -> c_int {
    // SAFETY: promised by the caller.
    unsafe { place.write(value) };
    OK
}

extern "C" fn truncate(_: *mut Sqlite3File, _: i64) -> c_int {
    OK
}

extern "C" fn sync(_: *mut Sqlite3File, _: c_int) -> c_int {
    OK
}

unsafe extern "C" fn lock(file: *mut Sqlite3File, level: c_int) -> c_int {
    // SAFETY: SQLite calls this method.
    if level == LOCK_EXCLUSIVE && unsafe { decline_exclusive_mode(file) } {
        let lock = |database: &mut OpenClusterDatabase| {
            warn(&database.routines, EXCLUSIVE_WARNING);
            database.connection.lock_for_exclusive_mode()?;
            database.has_exclusive_lock = true;
            Ok(OK)
        };
        // SAFETY: SQLite calls this method.
        return unsafe { call(file, lock) };
    }
    if level > LOCK_SHARED {
        let lock = |OpenClusterDatabase { connection, has_wal, .. }: &mut OpenClusterDatabase| {
            connection.lock_main_file(level == LOCK_EXCLUSIVE && *has_wal).map(|()| OK)
        };
        // SAFETY: SQLite calls this method.
        return unsafe { call(file, lock) };
    }
    // SAFETY: SQLite calls this method only on an `OpenFile`.
    LOCKED.set(unsafe { (*file.cast::<OpenFile>()).database });
    OK
}

/// Switches the connection back to normal locking mode if SQLite wants the exclusive lock in order to enter
/// exclusive locking mode. Returns whether the mode was switched.
///
/// Usually the `pragma` function intercepts `PRAGMA locking_mode`. But a pragma without a schema name also
/// applies to attached databases, and SQLite does not show it to their files. For an attached database, the
/// exclusive lock is the first sign of the mode.
///
/// # Safety
///
/// The caller must be a method that SQLite has called on `file`.
unsafe fn decline_exclusive_mode(file: *mut Sqlite3File) -> bool {
    // SAFETY: `file` is an `OpenFile`.
    let place = unsafe { (*file.cast::<OpenFile>()).database };
    // SAFETY: no other method is running, and the reference is not used once the pragma can call a method.
    let database = unsafe { &mut *place };
    if database.connection.is_leaving_wal || database.has_wal && database.connection.is_idle() {
        return false;
    }
    let Some(name) = database.name() else { return false };
    let has_wal = database.has_wal;
    // SAFETY: promised by the caller.
    if unsafe { set_locking_mode(place, Some(&name), "normal") } {
        return true;
    }
    // While `ATTACH` is loading the schema, SQLite rejects a pragma with a schema name. So switch all
    // databases to normal mode, and let `open_wal` restore the exclusive mode.
    // SAFETY: promised by the caller.
    let is_paused = !has_wal && unsafe { set_locking_mode(place, None, "normal") };
    // SAFETY: the pragma has returned, so no other reference to the `OpenClusterDatabase` exists.
    unsafe { (*place).has_paused_exclusive_mode = is_paused };
    is_paused
}

/// Runs `PRAGMA locking_mode = <mode>` on the connection that is using the database, for the schema `name` or
/// for all schemas. Returns whether the pragma succeeded.
///
/// # Safety
///
/// The connection that is using the database must be calling the VFS, and no reference to the
/// `OpenClusterDatabase` may be live, because the pragma calls our methods again.
unsafe fn set_locking_mode(place: *mut OpenClusterDatabase, name: Option<&str>, mode: &str) -> bool {
    // SAFETY: the reference is not used once the pragma can call a method.
    let database = unsafe { &mut *place };
    let Some(owner) = database.owner() else { return false };
    let routines = database.routines;
    database.is_in_own_pragma = true;
    // SAFETY: promised by the caller.
    let is_set = unsafe { routines.set_locking_mode(owner, name, mode) };
    // SAFETY: the pragma has returned, so no other reference to the `OpenClusterDatabase` exists.
    unsafe { (*place).is_in_own_pragma = false };
    is_set
}

unsafe extern "C" fn unlock(file: *mut Sqlite3File, level: c_int) -> c_int {
    LOCKED.set(ptr::null_mut());
    let unlock = |database: &mut OpenClusterDatabase| {
        database.connection.is_leaving_wal &= level >= LOCK_SHARED;
        database.has_exclusive_lock = false;
        database.connection.unlock_for_writing();
        Ok(OK)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, unlock) }
}

/// Implements `xCheckReservedLock` by always reporting a writer. Otherwise SQLite would treat a local file
/// that happens to have the name of this database's rollback journal as a hot journal.
unsafe extern "C" fn is_reserved(_: *mut Sqlite3File, result: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a writable pointer for the result.
    unsafe { answer(result, 1) }
}

extern "C" fn sector_bytes(_: *mut Sqlite3File) -> c_int {
    PAGE_SIZE as c_int
}

extern "C" fn characteristics(_: *mut Sqlite3File) -> c_int {
    IOCAP_POWERSAFE_OVERWRITE
}

extern "C" fn barrier(_: *mut Sqlite3File) {}

unsafe extern "C" fn map_index(
    file: *mut Sqlite3File,
    region: c_int,
    bytes: c_int,
    _: c_int,
    address: *mut *mut c_void,
) -> c_int {
    let map = |database: &mut OpenClusterDatabase| {
        if !database.has_wal || bytes as usize != REGION_BYTES {
            return Err(error(
                IOERR_SHMMAP,
                "the WAL belongs to another VFS, or its index has an unknown format",
            ));
        }
        // SAFETY: SQLite passes a writable pointer for the result.
        Ok(unsafe { answer(address, database.connection.index.map(region as usize)) })
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, map) }
}

unsafe extern "C" fn unmap_index(file: *mut Sqlite3File, _: c_int) -> c_int {
    let unmap = |database: &mut OpenClusterDatabase| {
        database.connection.unmap_index();
        Ok(OK)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, unmap) }
}

/// Implements `xShmLock`. The read locks and the write lock of the WAL-index mark the start and end of
/// transactions.
unsafe extern "C" fn lock_index(file: *mut Sqlite3File, first: c_int, _: c_int, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method only on an `OpenFile`.
    let place = unsafe { (*file.cast::<OpenFile>()).database };
    // SAFETY: no other method is running.
    let database = unsafe { &*place };
    if database.has_exclusive_lock
        && database.connection.is_idle()
        && let Some(name) = database.name()
    {
        // SAFETY: SQLite calls this method, and the reference `database` is not used again.
        unsafe { set_locking_mode(place, Some(&name), "normal") };
    }
    let change = |database: &mut OpenClusterDatabase| {
        let connection = &mut database.connection;
        match (flags, first) {
            (INDEX_LOCK_SHARED, FIRST_READ_LOCK..) => {
                connection.lock_for_reading().map_err(|error| database.surface_read_error(error))?
            }
            (INDEX_UNLOCK_SHARED, FIRST_READ_LOCK..) => connection.unlock_for_reading(),
            (INDEX_LOCK_EXCLUSIVE, WRITE_LOCK) => match connection.lock_for_writing() {
                Err(refusal) if is_contention(&refusal) => {
                    database.last_error = refusal.message;
                    return Ok(refusal.code);
                }
                locked => locked?,
            },
            (INDEX_UNLOCK_EXCLUSIVE, WRITE_LOCK) => connection.unlock_for_writing(),
            // The remaining locks only exclude other users of the WAL-index, and this WAL-index is private.
            _ => {}
        }
        Ok(OK)
    };
    // SAFETY: SQLite calls this method.
    unsafe { call(file, change) }
}

extern "C" fn control_wal(_: *mut Sqlite3File, _: c_int, _: *mut c_void) -> c_int {
    NOTFOUND
}

unsafe extern "C" fn control(file: *mut Sqlite3File, operation: c_int, argument: *mut c_void) -> c_int {
    let control = |database: &mut OpenClusterDatabase| match operation {
        CONTROL_COMMIT_PHASE_TWO => database.connection.confirm_commit().map(|()| OK),
        CONTROL_PRAGMA if database.is_in_own_pragma => Ok(NOTFOUND),
        // SAFETY: for this operation, `argument` is an array of three strings: result, name and value.
        CONTROL_PRAGMA => Ok(unsafe { pragma(database, &mut *argument.cast()) }),
        CONTROL_VFS_NAME => {
            // SAFETY: for this operation, `argument` is a writable `char **`.
            Ok(unsafe { answer(argument.cast(), database.routines.texts.allocate(VFS_NAME)) })
        }
        // SAFETY: for this operation, `argument` is a writable `sqlite3_int64 *`.
        CONTROL_MMAP_SIZE => Ok(unsafe { answer(argument.cast(), 0_i64) }),
        // SAFETY: for this operation, `argument` is a writable `int *`.
        CONTROL_HAS_MOVED => Ok(unsafe { answer::<c_int>(argument.cast(), 0) }),
        // SAFETY: for this operation, `argument` points to an `int`: a boolean, or negative for a query.
        CONTROL_PERSIST_WAL => Ok(persist_wal(database, unsafe { &mut *argument.cast() })),
        CONTROL_OWNER => {
            database.owner = argument.cast();
            Ok(OK)
        }
        // Accept and ignore these hints, because database drivers treat `SQLITE_NOTFOUND` as an error.
        CONTROL_SIZE_HINT | CONTROL_CHUNK_SIZE => Ok(OK),
        _ => Ok(NOTFOUND),
    };
    // SAFETY: SQLite calls this method.
    let code = unsafe { call(file, control) };
    // SAFETY: SQLite calls this method only on an `OpenFile`.
    let place = unsafe { (*file.cast::<OpenFile>()).database };
    // SAFETY: no other method is running, and the reference is not used once the pragma can call a method.
    let database = unsafe { &mut *place };
    if std::mem::take(&mut database.must_read_first_page) {
        let routines = database.routines;
        if let (Some(owner), Some(name)) = (database.owner(), database.name()) {
            // Reading the schema version makes SQLite read page 1.
            // SAFETY: the owner is open, because it is calling this method.
            unsafe { routines.pragma(owner, Some(&name), "schema_version") };
        }
    }
    code
}

fn persist_wal(database: &mut OpenClusterDatabase, value: &mut c_int) -> c_int {
    if *value < 0 {
        // While SQLite closes the WAL, report the WAL as persistent. SQLite would otherwise delete a local
        // file that happens to have the name of the WAL.
        *value = (database.persists_wal || database.connection.is_leaving_wal).into();
    } else {
        database.persists_wal = *value != 0;
    }
    OK
}

/// Handles `SQLITE_FCNTL_PRAGMA`, with which SQLite offers a pragma to the VFS before executing it. Returning
/// `NOTFOUND` lets SQLite execute the pragma.
///
/// # Safety
///
/// `name` must be a C string. `value` must be null or a C string that SQLite has allocated for this pragma.
unsafe fn pragma(database: &mut OpenClusterDatabase, [result, name, value]: &mut [*mut c_char; 3]) -> c_int {
    // SAFETY: promised by the caller.
    let text = |text: *mut c_char| unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned();
    let given = (!value.is_null()).then(|| text(*value));
    // SAFETY: the owner is open, because it is calling a method of this file.
    let has_attached = database.owner().is_some_and(|owner| unsafe { database.routines.has_attached(owner) });
    let (code, answer) = match pragma::treatment(&text(*name), given.as_deref(), has_attached) {
        Treatment::Pass => return NOTFOUND,
        Treatment::AutoVacuum(is_on) => {
            database.must_read_first_page = database.connection.choose_auto_vacuum(is_on);
            return NOTFOUND;
        }
        Treatment::LastError => (OK, database.last_error.clone()),
        Treatment::Refuse(reason) => (ERROR, reason),
        declined @ (Treatment::Decline | Treatment::KeepLock(_)) => {
            if let Treatment::KeepLock(keeps) = declined {
                database.connection.keep_write_lock(keeps);
            }
            if declined == Treatment::KeepLock(true) {
                warn(&database.routines, EXCLUSIVE_WARNING);
            }
            // Overwrite the first character of the value. SQLite treats an unknown mode as a query, and
            // returns the current mode. If we returned the mode ourselves, the result column would have the
            // wrong name.
            // SAFETY: at most one byte of a non-empty string is written, and SQLite reads the string only
            // after this call.
            unsafe { value.write_bytes(b'?', given.unwrap_or_default().len().min(1)) };
            return NOTFOUND;
        }
    };
    *result = database.routines.texts.allocate(&answer);
    code
}
