//! Lets SQLite read and write a state of a database that is not a file, through a minimal VFS.
//!
//! The VFS serves the main database from an implementation of [`Pages`], and leaves SQLite's temporary files
//! to the default VFS. It changes two fields whenever SQLite reads the database header:
//!
//! * The journal mode is not WAL, so that SQLite looks for no second file.
//! * The change counter is new in each transaction, so that SQLite drops its page cache. The pages may
//!   therefore change between two transactions.
//!
//! The VFS keeps no journal, so SQLite cannot roll a transaction back. After a failed transaction, the caller
//! must discard the written pages.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::marker::PhantomData;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::OnceLock;
use std::{io, ptr, slice};

use rusqlite::{Connection, OpenFlags, ffi};

use super::layer::{Pages, offset_of};
use crate::backup::archive::PAGE_SIZE;

const NAME: &CStr = c"dqlite-undo";
/// Offsets of the change counter and of its copy in the database header.
const COUNTER_OFFSETS: [usize; 2] = [24, 92];

thread_local! {
    /// The pages for the connection that this thread is opening.
    static OPENING: Cell<Option<Rc<dyn Pages>>> = const { Cell::new(None) };
}

/// An SQLite connection to a state of a database.
pub struct PageConnection {
    db: Connection,
    /// The connection owns an `Rc`, and so must stay on its thread.
    _pages: PhantomData<Rc<dyn Pages>>,
}

impl PageConnection {
    /// Opens a connection that cannot change `pages`.
    pub fn reader(pages: Rc<dyn Pages>) -> rusqlite::Result<PageConnection> {
        PageConnection::open(pages, OpenFlags::SQLITE_OPEN_READ_ONLY)
    }

    /// Opens a connection that writes into `pages`.
    pub fn writer(pages: Rc<dyn Pages>) -> rusqlite::Result<PageConnection> {
        let connection = PageConnection::open(pages, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.pragma_update(Some("main"), "journal_mode", "OFF")?;
        Ok(connection)
    }

    fn open(pages: Rc<dyn Pages>, access: OpenFlags) -> rusqlite::Result<PageConnection> {
        static REGISTERED: OnceLock<()> = OnceLock::new();
        REGISTERED.get_or_init(register);
        OPENING.set(Some(pages));
        let opened =
            Connection::open_with_flags_and_vfs("state", access | OpenFlags::SQLITE_OPEN_NO_MUTEX, NAME);
        OPENING.set(None);
        let db = opened?;
        db.set_prepared_statement_cache_capacity(256);
        Ok(PageConnection { db, _pages: PhantomData })
    }
}

impl Deref for PageConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.db
    }
}

/// An open main database, in the memory that SQLite has allocated for it.
#[repr(C)]
struct OpenPages {
    base: ffi::sqlite3_file,
    pages: Rc<dyn Pages>,
    change_counter: u32,
}

static METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(do_nothing),
    xFileSize: Some(file_size),
    xLock: Some(lock),
    xUnlock: Some(do_nothing),
    xCheckReservedLock: Some(check_reserved_lock),
    xFileControl: Some(file_control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

/// Registers the VFS. After a failure, opening a connection fails with "no such vfs".
fn register() {
    // SAFETY: a null name asks for the default VFS.
    let default = unsafe { ffi::sqlite3_vfs_find(ptr::null()) };
    // SAFETY: the result is null, or a VFS that stays registered.
    let Some(default) = (unsafe { default.as_ref() }) else { return };
    let vfs = Box::new(ffi::sqlite3_vfs {
        szOsFile: default.szOsFile.max(size_of::<OpenPages>() as c_int),
        zName: NAME.as_ptr(),
        xOpen: Some(open),
        xDelete: Some(delete),
        xAccess: Some(access),
        ..*default
    });
    // SAFETY: the VFS is complete, and is never freed.
    unsafe { ffi::sqlite3_vfs_register(Box::into_raw(vfs), 0) };
}

unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    if name.is_null() {
        // SAFETY: a null name asks for the default VFS.
        let default = unsafe { ffi::sqlite3_vfs_find(ptr::null()) };
        // SAFETY: `register` has found that the default VFS exists.
        let Some(open_temporary) = (unsafe { (*default).xOpen }) else { return ffi::SQLITE_CANTOPEN };
        // SAFETY: the arguments come from SQLite, and `file` is large enough for a file of the default VFS.
        return unsafe { open_temporary(default, name, file, flags, out_flags) };
    }
    let Some(pages) = OPENING.take() else {
        // SAFETY: `file` is writable. Without methods, SQLite does not try to close it.
        unsafe { file.write(ffi::sqlite3_file { pMethods: ptr::null() }) };
        return ffi::SQLITE_CANTOPEN;
    };
    let opened = OpenPages { base: ffi::sqlite3_file { pMethods: &METHODS }, pages, change_counter: 0 };
    // SAFETY: SQLite has allocated `szOsFile` bytes, aligned to 8.
    unsafe { file.cast::<OpenPages>().write(opened) };
    // SAFETY: the pointer is null or writable.
    if let Some(out_flags) = unsafe { out_flags.as_mut() } {
        *out_flags = flags;
    }
    ffi::SQLITE_OK
}

/// Keeps SQLite from deleting a real file that is named like a journal of the database.
unsafe extern "C" fn delete(_: *mut ffi::sqlite3_vfs, _: *const c_char, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

/// Reports that the database has neither a journal nor a WAL.
unsafe extern "C" fn access(
    _: *mut ffi::sqlite3_vfs,
    _: *const c_char,
    _: c_int,
    exists: *mut c_int,
) -> c_int {
    // SAFETY: SQLite passes a writable pointer.
    unsafe { exists.write(0) };
    ffi::SQLITE_OK
}

/// # Safety
///
/// `file` must be the argument of one of [`METHODS`], and the result must not outlive that call.
unsafe fn opened<'a>(file: *mut ffi::sqlite3_file) -> &'a mut OpenPages {
    // SAFETY: `open` has initialised the file, and SQLite makes one call at a time.
    unsafe { &mut *file.cast() }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: `open` has initialised the file, and SQLite closes it once.
    unsafe { file.cast::<OpenPages>().drop_in_place() };
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, out: *mut c_void, size: c_int, offset: i64) -> c_int {
    // SAFETY: SQLite calls this method of an open file.
    let OpenPages { pages, change_counter, .. } = unsafe { opened(file) };
    let mut page = [0; PAGE_SIZE];
    let position = (offset / PAGE_SIZE as i64) as u32;
    let exists = position < pages.size();
    if exists && pages.read(position + 1, &mut page).is_err() {
        return ffi::SQLITE_IOERR_READ;
    }
    if exists && position == 0 {
        page[18..20].fill(1);
        for offset in COUNTER_OFFSETS {
            page[offset..offset + 4].copy_from_slice(&change_counter.to_be_bytes());
        }
    }
    let start = (offset % PAGE_SIZE as i64) as usize;
    let Some(part) = page.get(start..start + size as usize) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: SQLite passes a buffer of `size` bytes, which is the length of `part`.
    unsafe { out.cast::<u8>().copy_from_nonoverlapping(part.as_ptr(), part.len()) };
    if exists { ffi::SQLITE_OK } else { ffi::SQLITE_IOERR_SHORT_READ }
}

unsafe extern "C" fn write(
    file: *mut ffi::sqlite3_file,
    from: *const c_void,
    size: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite calls this method of an open file.
    let OpenPages { pages, .. } = unsafe { opened(file) };
    // SAFETY: SQLite passes a buffer of `size` bytes.
    let bytes = unsafe { slice::from_raw_parts(from.cast::<u8>(), size as usize) };
    let Ok(page) = bytes.try_into() else { return ffi::SQLITE_IOERR_WRITE };
    match pages.write((offset / PAGE_SIZE as i64) as u32 + 1, page).map_err(|error| error.kind()) {
        Ok(()) => ffi::SQLITE_OK,
        Err(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => ffi::SQLITE_FULL,
        Err(_) => ffi::SQLITE_IOERR_WRITE,
    }
}

unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> c_int {
    // SAFETY: SQLite calls this method of an open file.
    unsafe { opened(file) }.pages.truncate((size / PAGE_SIZE as i64) as u32);
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite calls this method of an open file.
    let count = unsafe { opened(file) }.pages.size();
    // SAFETY: SQLite passes a writable pointer.
    unsafe { size.write(offset_of(count) as i64) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> c_int {
    // SAFETY: SQLite calls this method of an open file.
    let OpenPages { change_counter, .. } = unsafe { opened(file) };
    if level == ffi::SQLITE_LOCK_SHARED {
        *change_counter = change_counter.wrapping_add(1);
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn check_reserved_lock(_: *mut ffi::sqlite3_file, is_locked: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a writable pointer.
    unsafe { is_locked.write(0) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn file_control(_: *mut ffi::sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

unsafe extern "C" fn do_nothing(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn zero(_: *mut ffi::sqlite3_file) -> c_int {
    0
}
