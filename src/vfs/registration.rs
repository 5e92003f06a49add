//! Registers an `sqlite3_vfs` object with SQLite, through which SQLite opens a node's in-memory databases by
//! name.
//!
//! SQLite opens a database by passing a file name to a VFS. This VFS looks the name up in its map of
//! databases instead of on a disk, and opens only main files and their write-ahead logs. Temporary files, the
//! clock, sleeping and randomness are delegated to SQLite's own `unix` VFS. SQLite keeps raw pointers to the
//! VFS object, so every open file and connection holds an `Arc` of the [`VfsRegistration`] that owns the
//! object.
//!
//! Clients choose the names of their databases, and some names have a special meaning for SQLite: `:memory:`,
//! `file:...` and the empty name. Such a name would open something other than the replicated database. So
//! these names get the prefix `./` before they are passed to SQLite, and the VFS strips the prefix again. A
//! name that already starts with `./` gets the prefix too, so that the mapping can be reversed.

use std::collections::HashMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::RwLock;

use crate::config::DATABASE_NAME_MAX;
use crate::memory_budget::MemoryBudget;
use crate::sqlite;
use crate::sqlite::ffi;

use super::database::{RetentionLimits, VfsDatabase};
use super::file::{self, VfsFile, guarded};
use super::handle::MainHandle;
use super::history::Histories;
use super::planted::Planted;
use super::scratch::ScratchFile;
use super::{Error, TransactionLimits, VfsFault};

const ESCAPE: &[u8] = b"./";
const WAL_SUFFIX: &[u8] = b"-wal";
/// The maximum length of a file name. SQLite requires room for 8 more bytes after the name of a database.
const PATH_MAX: usize = DATABASE_NAME_MAX + ESCAPE.len() + 8 + 1;

/// A VFS object that is registered with SQLite, together with its databases and their shared state. Freed
/// when the `Vfs` and the last open file and connection are gone.
pub(super) struct VfsRegistration {
    /// The object that SQLite knows. `register` allocates it, and `drop` frees it.
    vfs: *mut ffi::sqlite3_vfs,
    name: CString,
    unix: *mut ffi::sqlite3_vfs,
    databases: RwLock<DatabaseMap>,
    pub(super) fault: Arc<VfsFault>,
    /// The index of the log entry or snapshot that the Raft thread is applying.
    pub(super) index: Arc<AtomicU64>,
    /// The index of the last entry that deleted a database, or of the last restored snapshot.
    pub(super) last_deletion: Arc<AtomicU64>,
    pub(super) histories: Arc<Histories>,
    pub(super) budget: Arc<MemoryBudget>,
    pub(super) transaction_limits: Arc<TransactionLimits>,
}

#[derive(Default)]
struct DatabaseMap {
    by_name: HashMap<Vec<u8>, Arc<VfsDatabase>>,
    created: u64,
}

// SAFETY: the objects behind `vfs` and `unix` do not change after the registration, except for their `pNext`
// pointer, which SQLite protects with a mutex.
unsafe impl Send for VfsRegistration {}
// SAFETY: see `Send`.
unsafe impl Sync for VfsRegistration {}

impl std::fmt::Debug for VfsRegistration {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Registration").field("name", &self.name).finish_non_exhaustive()
    }
}

impl VfsRegistration {
    /// Returns whether SQLite already has a VFS with this name.
    pub(super) fn is_name_taken(name: &std::ffi::CStr) -> Result<bool, Error> {
        sqlite::initialize()?;
        let _process = sqlite::process_guard();
        // SAFETY: SQLite is initialised, and the name ends with a NUL.
        Ok(!unsafe { ffi::sqlite3_vfs_find(name.as_ptr()) }.is_null())
    }

    /// Registers a new VFS under `name`. It does not become SQLite's default VFS.
    pub(super) fn register(name: CString) -> Result<Arc<VfsRegistration>, Error> {
        sqlite::initialize()?;
        let _process = sqlite::process_guard();
        // SAFETY: SQLite is initialised, and the name ends with a NUL.
        let unix = unsafe { ffi::sqlite3_vfs_find(c"unix".as_ptr()) };
        if unix.is_null() {
            return Err(Error::NoUnixVfs);
        }
        // SAFETY: SQLite never frees its own registered VFS objects.
        let unix_file_size = unsafe { (*unix).szOsFile };
        let vfs = Box::into_raw(Box::new(methods(name.as_ptr(), unix_file_size)));
        let registration = Arc::new(VfsRegistration {
            vfs,
            name,
            unix,
            databases: RwLock::default(),
            fault: Arc::default(),
            index: Arc::default(),
            last_deletion: Arc::default(),
            histories: Arc::default(),
            budget: Arc::default(),
            transaction_limits: Arc::default(),
        });
        // SAFETY: no other code uses `vfs` before it is registered.
        unsafe { (*vfs).pAppData = Arc::as_ptr(&registration).cast_mut().cast() };
        // SAFETY: the object is freed only after it was unregistered. It does not become the default VFS.
        let code = unsafe { ffi::sqlite3_vfs_register(vfs, 0) };
        if code != ffi::SQLITE_OK {
            return Err(sqlite::Error::from_code(code).into());
        }
        Ok(registration)
    }

    /// Unregisters the VFS from SQLite. No further connections can be opened, but open connections continue
    /// to work.
    pub(super) fn unregister(&self) {
        let _process = sqlite::process_guard();
        // SAFETY: the object belongs to this registration and is not freed yet.
        unsafe { ffi::sqlite3_vfs_unregister(self.vfs) };
    }

    pub(super) fn name(&self) -> &CStr {
        &self.name
    }

    pub(super) fn create_database(
        &self,
        name: &[u8],
        limits: RetentionLimits,
        file: Option<Arc<ScratchFile>>,
        planted: Planted,
    ) -> Result<Arc<VfsDatabase>, Error> {
        if name.len() > DATABASE_NAME_MAX || name.contains(&0) {
            return Err(Error::BadName);
        }
        let mut databases = self.databases.write();
        if databases.by_name.contains_key(name) {
            return Err(Error::Exists);
        }
        let database = Arc::new(VfsDatabase::create(name, databases.created, limits, self, file, planted));
        databases.created += 1;
        databases.by_name.insert(name.to_vec(), Arc::clone(&database));
        Ok(database)
    }

    pub(super) fn remove_database(&self, name: &[u8]) -> Option<Arc<VfsDatabase>> {
        self.databases.write().by_name.remove(name)
    }

    pub(super) fn database(&self, name: &[u8]) -> Option<Arc<VfsDatabase>> {
        self.databases.read().by_name.get(name).cloned()
    }

    pub(super) fn databases(&self) -> Vec<Arc<VfsDatabase>> {
        let mut all: Vec<_> = self.databases.read().by_name.values().cloned().collect();
        all.sort_by_key(|database| database.serial);
        all
    }

    fn exists(&self, name: &[u8]) -> bool {
        self.databases.read().by_name.contains_key(name)
    }
}

impl Drop for VfsRegistration {
    fn drop(&mut self) {
        self.unregister();
        // SAFETY: `register` made the pointer with `Box::into_raw`. SQLite and all connections have stopped
        // using it.
        drop(unsafe { Box::from_raw(self.vfs) });
    }
}

/// Returns the file name under which SQLite must open the database `name`, or `None` if `name` contains a NUL
/// byte.
pub(super) fn file_name(name: &[u8]) -> Option<CString> {
    let special =
        name.is_empty() || name.starts_with(b":") || name.starts_with(b"file:") || name.starts_with(ESCAPE);
    let escape = if special { ESCAPE } else { b"" };
    CString::new([escape, name].concat()).ok()
}

/// Returns the name of the database for a file name. This is the inverse of [`file_name`].
fn database_name(file_name: &CStr) -> &[u8] {
    let bytes = file_name.to_bytes();
    bytes.strip_prefix(ESCAPE).unwrap_or(bytes)
}

fn methods(name: *const c_char, unix_file_size: c_int) -> ffi::sqlite3_vfs {
    ffi::sqlite3_vfs {
        iVersion: 2,
        szOsFile: unix_file_size.max(size_of::<VfsFile>() as c_int),
        mxPathname: PATH_MAX as c_int,
        pNext: ptr::null_mut(),
        zName: name,
        pAppData: ptr::null_mut(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(access),
        xFullPathname: Some(full_pathname),
        xDlOpen: Some(dl_open),
        xDlError: Some(dl_error),
        xDlSym: Some(dl_sym),
        xDlClose: Some(dl_close),
        xRandomness: Some(randomness),
        xSleep: Some(sleep),
        xCurrentTime: Some(current_time),
        xGetLastError: Some(last_error),
        xCurrentTimeInt64: Some(current_time_int64),
        xSetSystemCall: None,
        xGetSystemCall: None,
        xNextSystemCall: None,
    }
}

/// Returns the registration that owns `vfs`.
///
/// # Safety
/// `vfs` must be an object that [`VfsRegistration::register`] has registered.
unsafe fn registration<'a>(vfs: *mut ffi::sqlite3_vfs) -> &'a VfsRegistration {
    // SAFETY: `register` has set `pAppData` to the registration. The registration is what frees the VFS
    // object, so it lives at least as long as that object.
    unsafe { &*(*vfs).pAppData.cast::<VfsRegistration>() }
}

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let this = unsafe { registration(vfs) };
    if name.is_null() {
        // SAFETY: `unix` points to a valid VFS object. Our `szOsFile` is at least that of `unix`, so the
        // memory for the file is large enough.
        return match unsafe { (*this.unix).xOpen } {
            // SAFETY: the arguments are passed on unchanged from SQLite.
            Some(open) => unsafe { open(this.unix, name, file, flags, out_flags) },
            None => ffi::SQLITE_CANTOPEN,
        };
    }
    // SAFETY: SQLite passes file memory of `szOsFile` bytes.
    unsafe { file::leave_closed(file) };
    // SAFETY: names are NUL-terminated.
    let file_name = unsafe { CStr::from_ptr(name) };
    let name = database_name(file_name);
    guarded(&this.fault, ffi::SQLITE_CANTOPEN, || {
        if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            let Some(database) = this.database(name) else { return ffi::SQLITE_CANTOPEN };
            // SAFETY: the registration is alive, and always inside the `Arc` that `register` made.
            unsafe { Arc::increment_strong_count(this) };
            // SAFETY: this function owns the reference that it has just added.
            let keep_alive = unsafe { Arc::from_raw(this) };
            // SAFETY: SQLite passes file memory of `szOsFile` bytes.
            unsafe { file::open_main(file, MainHandle::new(database, keep_alive)) };
        } else if flags & ffi::SQLITE_OPEN_WAL != 0 {
            // SAFETY: for a WAL, SQLite passes a name of the form that `sqlite3_database_file_object`
            // requires, and the main file is open.
            let main = unsafe { file::main_handle(ffi::sqlite3_database_file_object(file_name.as_ptr())) };
            let Some(main) = main else { return ffi::SQLITE_CANTOPEN };
            // SAFETY: SQLite passes file memory of `szOsFile` bytes.
            unsafe { file::open_wal(file, main) };
        } else {
            return ffi::SQLITE_CANTOPEN;
        }
        if !out_flags.is_null() {
            // SAFETY: the pointer is not NULL, so SQLite passes the address of its own variable.
            unsafe { out_flags.write(flags) };
        }
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn delete(_: *mut ffi::sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

/// Implements `xAccess`. Only the WAL of an existing database is reported to exist. In particular, a rollback
/// journal never exists.
unsafe extern "C" fn access(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    _flags: c_int,
    out: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let this = unsafe { registration(vfs) };
    guarded(&this.fault, ffi::SQLITE_IOERR_ACCESS, || {
        // SAFETY: names are NUL-terminated.
        let name = database_name(unsafe { CStr::from_ptr(name) });
        let exists = name.strip_suffix(WAL_SUFFIX).is_some_and(|name| this.exists(name));
        // SAFETY: SQLite passes the address of its own variable.
        unsafe { out.write(c_int::from(exists)) };
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn full_pathname(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    size: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: names are NUL-terminated.
    let bytes = unsafe { CStr::from_ptr(name) }.to_bytes_with_nul();
    if usize::try_from(size).unwrap_or(0) < bytes.len() {
        return ffi::SQLITE_CANTOPEN;
    }
    // SAFETY: `out` has room for `size` bytes, and does not overlap `name`.
    unsafe { ptr::copy_nonoverlapping(bytes.as_ptr().cast(), out, bytes.len()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn dl_open(_: *mut ffi::sqlite3_vfs, _: *const c_char) -> *mut c_void {
    ptr::null_mut()
}

unsafe extern "C" fn dl_error(_: *mut ffi::sqlite3_vfs, size: c_int, out: *mut c_char) {
    let text = c"loadable extensions are not supported".to_bytes_with_nul();
    if usize::try_from(size).unwrap_or(0) >= text.len() {
        // SAFETY: `out` has room for `size` bytes, and does not overlap `text`.
        unsafe { ptr::copy_nonoverlapping(text.as_ptr().cast(), out, text.len()) };
    }
}

unsafe extern "C" fn dl_sym(
    _: *mut ffi::sqlite3_vfs,
    _: *mut c_void,
    _: *const c_char,
) -> Option<unsafe extern "C" fn(*mut ffi::sqlite3_vfs, *mut c_void, *const c_char)> {
    None
}

unsafe extern "C" fn dl_close(_: *mut ffi::sqlite3_vfs, _: *mut c_void) {}

unsafe extern "C" fn randomness(vfs: *mut ffi::sqlite3_vfs, size: c_int, out: *mut c_char) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let unix = unsafe { registration(vfs) }.unix;
    // SAFETY: `unix` is a complete VFS. The arguments are those of SQLite.
    unsafe { (*unix).xRandomness.map_or(0, |randomness| randomness(unix, size, out)) }
}

unsafe extern "C" fn sleep(vfs: *mut ffi::sqlite3_vfs, microseconds: c_int) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let unix = unsafe { registration(vfs) }.unix;
    // SAFETY: `unix` is a complete VFS. The arguments are those of SQLite.
    unsafe { (*unix).xSleep.map_or(0, |sleep| sleep(unix, microseconds)) }
}

unsafe extern "C" fn current_time(vfs: *mut ffi::sqlite3_vfs, out: *mut f64) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let unix = unsafe { registration(vfs) }.unix;
    // SAFETY: `unix` is a complete VFS. The arguments are those of SQLite.
    unsafe { (*unix).xCurrentTime.map_or(ffi::SQLITE_ERROR, |time| time(unix, out)) }
}

unsafe extern "C" fn current_time_int64(vfs: *mut ffi::sqlite3_vfs, out: *mut i64) -> c_int {
    // SAFETY: SQLite passes the VFS whose method it calls.
    let unix = unsafe { registration(vfs) }.unix;
    // SAFETY: `unix` is a complete VFS of version 2 or later. The arguments are those of SQLite.
    unsafe { (*unix).xCurrentTimeInt64.map_or(ffi::SQLITE_ERROR, |time| time(unix, out)) }
}

unsafe extern "C" fn last_error(_: *mut ffi::sqlite3_vfs, _: c_int, _: *mut c_char) -> c_int {
    0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vfs::Vfs;

    #[test]
    fn every_name_comes_back_and_none_has_a_meaning_to_sqlite() {
        for name in
            [&b"test.db"[..], b"", b":memory:", b"file:x?mode=ro", b"./x", b"././x", b"x-wal", b"\xff"]
        {
            let encoded = file_name(name).unwrap();
            assert_eq!(database_name(&encoded), name);
            let bytes = encoded.to_bytes();
            assert!(!bytes.is_empty() && !bytes.starts_with(b":") && !bytes.starts_with(b"file:"));
        }
        assert_eq!(file_name(b"test.db").unwrap().to_bytes(), b"test.db");
        assert!(file_name(b"a\0b").is_none());
    }

    #[test]
    fn sqlite_forgets_a_dropped_vfs_although_a_connection_is_still_open() {
        let vfs = Vfs::register(1000).unwrap();
        vfs.create_database("test.db").unwrap();
        let _connection = vfs.connect("test.db").unwrap();
        let name = vfs.registration.name().to_owned();
        // SAFETY: SQLite is initialised, and the name ends with a NUL.
        let is_registered = || !unsafe { ffi::sqlite3_vfs_find(name.as_ptr()) }.is_null();
        assert!(is_registered());
        drop(vfs);
        assert!(!is_registered());
    }

    #[test]
    fn the_wal_of_a_database_exists_and_its_rollback_journal_does_not() {
        let vfs = Vfs::register(1000).unwrap();
        vfs.create_database("test.db").unwrap();
        for (name, expected) in [(c"test.db-wal", 1), (c"test.db-journal", 0), (c"other.db-wal", 0)] {
            let object = vfs.registration.vfs;
            let mut exists = -1;
            // SAFETY: the VFS is registered, the name ends with a NUL, and the result has a variable.
            let code = unsafe { access(object, name.as_ptr(), ffi::SQLITE_ACCESS_EXISTS, &raw mut exists) };
            assert_eq!((code, exists), (ffi::SQLITE_OK, expected), "{name:?}");
        }
    }
}
