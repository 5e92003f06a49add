//! Refuses the writes of an application under `dqlite run --lock` to an ordinary SQLite file beside its link.
//!
//! Such writes would be missing on the machine that takes over; see `client/src/local_files.rs`. Opening the
//! file read-only would be too strict, because applications put backups there, with `VACUUM INTO` or with
//! SQLite's backup API. So the file is opened normally, and [`guard`] replaces the methods with which SQLite
//! takes the file's write lock.
//!
//! These methods look at the statements that the connection is running. The backup API runs none on its
//! destination, and `VACUUM` only copies data that exists already. Any other statement that writes gets
//! `SQLITE_READONLY` in place of the lock, before it has changed anything.
//!
//! SQLite has two ways to write without asking for that lock. The URI parameter `nolock` is therefore turned
//! off, and a connection in exclusive locking mode, which would keep a lock for good, gets none.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};

use dqlite_client::local_files::local_file_remedies;
use dqlite_client::main_file::codes::READONLY;
use dqlite_client::main_file::error;

use super::c_types::{Methods, OK, Sqlite3File};
use super::diagnostics::report;
use super::fencing::local_file_rules;
use super::file::{
    CONTROL_OWNER, CONTROL_PRAGMA, FIRST_READ_LOCK, INDEX_LOCK_EXCLUSIVE, INDEX_LOCK_SHARED,
    INDEX_UNLOCK_SHARED, LOCK_SHARED, WRITE_LOCK,
};
use super::routines::{Maintenance, Routines};

/// `SQLITE_LOCK_RESERVED`, with which a write transaction begins unless the file is in WAL mode.
const LOCK_RESERVED: c_int = 2;

/// `sqlite3_io_methods` of version 3, as SQLite's own VFS has them. The methods that are only copied are
/// untyped, because some of them are null.
#[repr(C)]
#[derive(Clone, Copy)]
struct LocalMethods {
    version: c_int,
    close: unsafe extern "C" fn(*mut Sqlite3File) -> c_int,
    content: [*const c_void; 5],
    lock: unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int,
    unlock_and_is_reserved: [*const c_void; 2],
    control: unsafe extern "C" fn(*mut Sqlite3File, c_int, *mut c_void) -> c_int,
    device_and_map_index: [*const c_void; 3],
    lock_index: Option<unsafe extern "C" fn(*mut Sqlite3File, c_int, c_int, c_int) -> c_int>,
    index_barrier: *const c_void,
    unmap_index: Option<unsafe extern "C" fn(*mut Sqlite3File, c_int) -> c_int>,
    fetch_and_unfetch: [*const c_void; 2],
}

/// The state of one guarded file. It begins with the file's new methods, so that the file points to it.
#[repr(C)]
struct GuardedFile {
    methods: LocalMethods,
    original: &'static LocalMethods,
    routines: Routines,
    path: PathBuf,
    /// The pointer that SQLite has passed to `xOpen`, which identifies the file within its connection.
    opened_as: *const c_char,
    /// Pointer to the variable in which SQLite keeps the connection that is using the file.
    owner: Cell<*const *mut c_void>,
    /// Whether a transaction reads in WAL mode. Otherwise SQLite takes the write lock only for housekeeping.
    is_reading_wal: Cell<bool>,
    /// Whether any transaction has read in WAL mode since SQLite last opened the WAL.
    has_read_wal: Cell<bool>,
    /// Whether a pragma for this file has asked for exclusive locking mode.
    is_exclusive: Cell<bool>,
}

/// Returns whether the local database at `path` must be passed to [`guard`].
pub fn needs_guard(path: &Path) -> bool {
    /// Hashes of directories without a link. Many applications open their files for each request.
    static WITHOUT_LINK: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

    let (Some(rules), Some(directory)) = (local_file_rules(), path.parent()) else { return false };
    let mut hasher = DefaultHasher::new();
    directory.hash(&mut hasher);
    let hash = hasher.finish();
    let slot = &WITHOUT_LINK[hash as usize % WITHOUT_LINK.len()];
    if slot.load(Ordering::Relaxed) == hash || rules.is_named(path) {
        return false;
    }
    let has_link = rules.has_link(directory);
    if !has_link {
        slot.store(hash, Ordering::Relaxed);
    }
    has_link
}

/// Makes `file`, the local database at `path`, refuse writes.
///
/// # Safety
///
/// The `xOpen` of SQLite's own VFS must just have opened `file` as the main database `opened_as`.
pub unsafe fn guard(routines: Routines, path: &Path, opened_as: *const c_char, file: *mut Sqlite3File) {
    // SAFETY: promised by the caller. SQLite reads this parameter only after `xOpen` returns.
    unsafe { routines.turn_off(opened_as, c"nolock") };
    // SAFETY: that VFS has static tables of methods, each with room for version 3.
    let original = unsafe { &*(*file).methods.cast::<LocalMethods>() };
    let guarded = GuardedFile {
        methods: LocalMethods {
            close,
            lock,
            control,
            lock_index: Some(lock_index),
            unmap_index: Some(unmap_index),
            ..*original
        },
        original,
        routines,
        path: path.into(),
        opened_as,
        owner: Cell::new(ptr::null()),
        is_reading_wal: Cell::new(false),
        has_read_wal: Cell::new(false),
        is_exclusive: Cell::new(false),
    };
    // SAFETY: the file is open, and `close` frees its new methods.
    unsafe { (*file).methods = Box::into_raw(Box::new(guarded)).cast::<Methods>() };
}

impl GuardedFile {
    /// # Safety
    ///
    /// The caller must be a method that SQLite has called on `file`, and must not keep the result.
    unsafe fn of<'a>(file: *mut Sqlite3File) -> &'a GuardedFile {
        // SAFETY: only the methods in a `GuardedFile` call this function.
        unsafe { &*(*file).methods.cast() }
    }

    /// Returns whether the connection may get a lock above `LOCK_SHARED`. `is_for_writing` is whether the
    /// lock begins a write transaction.
    fn allows(&self, is_for_writing: bool) -> bool {
        // SAFETY: the pointer is null, or points to a variable that lives as long as the file.
        let Some(&owner) = (unsafe { self.owner.get().as_ref() }) else { return !is_for_writing };
        // SAFETY: the owner exists, because it is calling a method of this file.
        let running = unsafe { self.routines.running(owner) };
        let runs = |kind| running.iter().any(|each| each.maintenance == Some(kind));
        // `VACUUM INTO` closes its copy at once, and so cannot keep the lock.
        if runs(Maintenance::VacuumInto) {
            return true;
        }
        // `VACUUM` runs further statements. A pragma does not, but stays running until its row is fetched.
        let adds_data = running.iter().any(|each| each.changes_pages && each.maintenance.is_none());
        if self.is_exclusive.get() || is_for_writing && adds_data && !runs(Maintenance::Vacuum) {
            return false;
        }
        // During the last checkpoint, the connection may be half closed, and must not run a pragma.
        let is_closing = self.has_read_wal.get() && !self.is_reading_wal.get() && !runs(Maintenance::Journal);
        if is_closing && !is_for_writing {
            return true;
        }
        // `PRAGMA locking_mode` without a schema name applies to attached files too, but only `main` sees it.
        // SAFETY: the owner is calling a method of this file, and `control` may be called from within it.
        unsafe {
            self.routines.name_of(owner, self.opened_as).is_some_and(|name| name == "main")
                || self.routines.pragma(owner, None, "locking_mode") == "normal"
        }
    }

    /// Decides on a lock, and reports a refusal.
    fn refuses(&self, is_for_writing: bool) -> bool {
        let decide = || {
            if self.allows(is_for_writing) {
                return false;
            }
            let reason = format!(
                "the write to {} was refused: it is an ordinary SQLite file beside a link, and would be \
                 missing on the machine that takes over the lock. {}",
                self.path.display(),
                local_file_remedies(&self.path)
            );
            report(&self.routines, &error(READONLY, reason));
            true
        };
        catch_unwind(AssertUnwindSafe(decide)).unwrap_or(true)
    }
}

unsafe extern "C" fn close(file: *mut Sqlite3File) -> c_int {
    // SAFETY: `guard` has allocated the methods, and SQLite closes a file only once.
    let guarded = unsafe { Box::from_raw((*file).methods.cast::<GuardedFile>().cast_mut()) };
    // SAFETY: the file gets its original methods back, and is passed to one of them.
    unsafe {
        (*file).methods = ptr::from_ref(guarded.original).cast();
        (guarded.original.close)(file)
    }
}

unsafe extern "C" fn lock(file: *mut Sqlite3File, level: c_int) -> c_int {
    // SAFETY: SQLite calls this method.
    let guarded = unsafe { GuardedFile::of(file) };
    // Without `LOCK_RESERVED` before it, the exclusive lock serves recovery, a checkpoint or exclusive mode.
    if level > LOCK_SHARED && guarded.refuses(level == LOCK_RESERVED) {
        return READONLY;
    }
    // SAFETY: SQLite's arguments are forwarded to the original method.
    unsafe { (guarded.original.lock)(file, level) }
}

unsafe extern "C" fn lock_index(file: *mut Sqlite3File, first: c_int, count: c_int, flags: c_int) -> c_int {
    // SAFETY: SQLite calls this method.
    let guarded = unsafe { GuardedFile::of(file) };
    if (flags, first) == (INDEX_LOCK_EXCLUSIVE, WRITE_LOCK)
        && guarded.is_reading_wal.get()
        && guarded.refuses(true)
    {
        return READONLY;
    }
    let Some(original) = guarded.original.lock_index else { return READONLY };
    // SAFETY: SQLite's arguments are forwarded to the original method.
    let code = unsafe { original(file, first, count, flags) };
    if code == OK && first >= FIRST_READ_LOCK && matches!(flags, INDEX_LOCK_SHARED | INDEX_UNLOCK_SHARED) {
        guarded.is_reading_wal.set(flags == INDEX_LOCK_SHARED);
        guarded.has_read_wal.set(true);
    }
    code
}

unsafe extern "C" fn unmap_index(file: *mut Sqlite3File, delete: c_int) -> c_int {
    // SAFETY: SQLite calls this method.
    let guarded = unsafe { GuardedFile::of(file) };
    // After two switches of the journal mode, SQLite may reopen the WAL in exclusive mode.
    guarded.has_read_wal.set(false);
    // SAFETY: SQLite's arguments are forwarded to the original method.
    guarded.original.unmap_index.map_or(OK, |original| unsafe { original(file, delete) })
}

unsafe extern "C" fn control(file: *mut Sqlite3File, operation: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: SQLite calls this method.
    let guarded = unsafe { GuardedFile::of(file) };
    if operation == CONTROL_OWNER {
        guarded.owner.set(argument.cast());
    }
    if operation == CONTROL_PRAGMA {
        // SAFETY: for this operation, `argument` is an array of three strings: result, name and value.
        let [_, name, value] = unsafe { *argument.cast::<[*const c_char; 3]>() };
        // SAFETY: the name is a C string, and so is the value unless it is null.
        let is = |text, word: &[u8]| unsafe { CStr::from_ptr(text) }.to_bytes().eq_ignore_ascii_case(word);
        if !value.is_null() && is(name, b"locking_mode") {
            guarded.is_exclusive.set(is(value, b"exclusive"));
        }
    }
    // SAFETY: SQLite's arguments are forwarded to the original method.
    unsafe { (guarded.original.control)(file, operation, argument) }
}
