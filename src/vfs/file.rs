//! Implements the C callbacks (`sqlite3_io_methods`) through which SQLite reads and writes a node's in-memory
//! databases.
//!
//! SQLite expects a database file and a write-ahead log (WAL) file on disk. Here neither file exists. The
//! callbacks convert SQLite's raw pointers and byte offsets, and pass each call to [`MainHandle`], the safe
//! Rust object that represents one connection's open database. Reads of the main file return pages from
//! memory, if possible without a copy (`xFetch`). Writes to the WAL are collected in memory, so that they can
//! be replicated.
//!
//! SQLite never writes to the main file, because the VFS performs all checkpoints itself (see `checkpoint`).
//! File locks and syncs do nothing: the WAL locks are sufficient, and durability comes from the Raft log.
//!
//! A panic must not unwind into SQLite's C code. So the callbacks run their work in [`guarded`], which
//! returns an error code to SQLite and records the panic, after which the node halts.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::config::{MOVED_PAGES_MAX, PAGE_SIZE};
use crate::sqlite::ffi;
use crate::wal_index::REGION_BYTES;

use super::database::DatabaseState;
use super::file_size::fits_in_file;
use super::handle::MainHandle;
use super::pages::{PageNumber, PageRef};
use super::scratch::{FilePage, PageStorage};
use super::wal::{ReadError, frame_of_page, implied_size};
use super::{Limit, VfsFault, View};

/// The memory layout of an open file: the `sqlite3_file` that SQLite sees, followed by a pointer to our own
/// state.
#[repr(C)]
pub(super) struct VfsFile {
    methods: *const ffi::sqlite3_io_methods,
    /// An `Arc<MainHandle>` from `Arc::into_raw`. A WAL shares the handle of its main file.
    object: *const c_void,
}

/// Runs the `body` of a callback. If the body panics, records the panic in `fault` and returns `failure`.
pub(super) fn guarded<T>(fault: &VfsFault, failure: T, body: impl FnOnce() -> T) -> T {
    catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(|payload| {
        fault.record_panic(payload.as_ref());
        failure
    })
}

/// Marks a file as not open, so that SQLite does not call `xClose` for it.
///
/// # Safety
/// `file` must point to the memory that SQLite passed to `xOpen`.
pub(super) unsafe fn leave_closed(file: *mut ffi::sqlite3_file) {
    // SAFETY: guaranteed by the caller. The memory starts with a `sqlite3_file`.
    unsafe { (*file).pMethods = ptr::null() };
}

/// Initialises the memory that SQLite passed to `xOpen` as a main file.
///
/// # Safety
/// `file` must point to at least `size_of::<File>()` bytes that SQLite does not use until `xClose`.
pub(super) unsafe fn open_main(file: *mut ffi::sqlite3_file, handle: MainHandle) {
    let object = Arc::into_raw(Arc::new(handle)).cast();
    // SAFETY: guaranteed by the caller.
    unsafe { file.cast::<VfsFile>().write(VfsFile { methods: &MAIN_METHODS, object }) };
}

/// Initialises the memory that SQLite passed to `xOpen` as a WAL.
///
/// # Safety
/// See [`open_main`].
pub(super) unsafe fn open_wal(file: *mut ffi::sqlite3_file, main: Arc<MainHandle>) {
    let object = Arc::into_raw(main).cast();
    // SAFETY: guaranteed by the caller.
    unsafe { file.cast::<VfsFile>().write(VfsFile { methods: &WAL_METHODS, object }) };
}

/// Returns the handle of a main file, or `None` if `file` belongs to another VFS.
///
/// # Safety
/// `file` must be NULL or an open file of any VFS, and must stay open during the call.
pub(super) unsafe fn main_handle(file: *mut ffi::sqlite3_file) -> Option<Arc<MainHandle>> {
    // SAFETY: guaranteed by the caller.
    let methods = unsafe { file.as_ref() }?.pMethods;
    if !ptr::eq(methods, &MAIN_METHODS) {
        return None;
    }
    // SAFETY: only `open_main` creates files with these methods.
    let object = unsafe { (*file.cast::<VfsFile>()).object }.cast::<MainHandle>();
    // SAFETY: the pointer came from `Arc::into_raw`, and the file still owns that reference.
    unsafe { Arc::increment_strong_count(object) };
    // SAFETY: this function owns the reference that it has just added.
    Some(unsafe { Arc::from_raw(object) })
}

/// Returns the handle of a main file, or for a WAL the handle of its main file.
///
/// # Safety
/// `file` must come from [`open_main`] or [`open_wal`], and must stay open while the result is used.
unsafe fn handle_of<'a>(file: *mut ffi::sqlite3_file) -> &'a MainHandle {
    // SAFETY: `open_main` or `open_wal` stored an `Arc<MainHandle>`, which lives until the file is closed.
    unsafe { &*(*file.cast::<VfsFile>()).object.cast::<MainHandle>() }
}

/// Converts the arguments of `xRead` into a slice, which is filled with zeros, and an unsigned offset.
/// Returns `None` if `amount` or `offset` is negative.
///
/// # Safety
/// `buffer` must be valid for writes of `amount` bytes.
unsafe fn read_request<'a>(buffer: *mut c_void, amount: c_int, offset: i64) -> Option<(&'a mut [u8], u64)> {
    let amount = usize::try_from(amount).ok()?;
    let offset = u64::try_from(offset).ok()?;
    // SAFETY: guaranteed by the caller. The zeros initialise the memory.
    unsafe { buffer.cast::<u8>().write_bytes(0, amount) };
    // SAFETY: guaranteed by the caller.
    Some((unsafe { slice::from_raw_parts_mut(buffer.cast(), amount) }, offset))
}

// ---- main file ----

unsafe extern "C" fn main_close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS and does not use it again.
    let handle = unsafe { Arc::from_raw((*file.cast::<VfsFile>()).object.cast::<MainHandle>()) };
    // SAFETY: SQLite does not use the memory before `xClose` returns.
    unsafe { leave_closed(file) };
    let fault = Arc::clone(&handle.database.fault);
    guarded(&fault, ffi::SQLITE_IOERR_CLOSE, || {
        handle.close_wal();
        drop(handle);
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn main_read(
    file: *mut ffi::sqlite3_file,
    buffer: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR_READ, || {
        let Some((number, part)) = part_of_page(amount, offset) else { return ffi::SQLITE_IOERR_READ };
        let Ok(page) = handle.page(number) else { return ffi::SQLITE_BUSY_SNAPSHOT };
        if let Some(PageStorage::Memory(page)) = &page {
            let bytes = &page[part];
            // SAFETY: SQLite passes a buffer of its own with `amount` bytes.
            unsafe { ptr::copy_nonoverlapping(bytes.as_ptr(), buffer.cast(), bytes.len()) };
            return ffi::SQLITE_OK;
        }
        // SAFETY: SQLite passes a buffer of `amount` bytes. It expects zeros after the end of the file.
        match (unsafe { read_request(buffer, amount, offset) }, page) {
            (Some((out, _)), Some(PageStorage::File(page))) => read_from_disk(&page, out, part.start),
            _ => ffi::SQLITE_IOERR_SHORT_READ,
        }
    })
}

/// Converts an access of `amount` bytes at `offset` into a page number and a byte range within that page.
/// Returns `None` if the access does not lie within a single page.
fn part_of_page(amount: c_int, offset: i64) -> Option<(PageNumber, Range<usize>)> {
    let amount = usize::try_from(amount).ok()?;
    let offset = u64::try_from(offset).ok()?;
    let number = PageNumber::try_from(offset / PAGE_SIZE as u64 + 1).ok()?;
    let start = (offset % PAGE_SIZE as u64) as usize;
    (amount <= PAGE_SIZE - start).then_some((number, start..start + amount))
}

/// Implements `xFetch`: lends SQLite a page until [`main_unfetch`] is called. SQLite treats the page as part
/// of a read-only memory mapping. If the result is NULL, SQLite falls back to `xRead`.
unsafe extern "C" fn main_fetch(
    file: *mut ffi::sqlite3_file,
    offset: i64,
    amount: c_int,
    out: *mut *mut c_void,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    let whole = part_of_page(amount, offset).filter(|(_, part)| part.len() == PAGE_SIZE);
    let page = guarded(&handle.database.fault, None, || handle.fetch(whole?.0));
    let page = page.filter(|page| has_slack(page.as_ptr().addr()));
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { out.write(page.map_or(ptr::null(), PageRef::into_raw).cast_mut().cast()) };
    ffi::SQLITE_OK
}

/// Returns whether the bytes just after the database page at `address` are certain to be mapped, because they
/// lie in the same page of virtual memory as the page's last byte. SQLite may read a little beyond the end of
/// a corrupt page.
fn has_slack(address: usize) -> bool {
    const SLACK_BYTES: usize = 256;
    const MEMORY_PAGE_BYTES_MIN: usize = 4096;
    (address + PAGE_SIZE - 1) % MEMORY_PAGE_BYTES_MIN + SLACK_BYTES < MEMORY_PAGE_BYTES_MIN
}

unsafe extern "C" fn main_unfetch(_: *mut ffi::sqlite3_file, _: i64, page: *mut c_void) -> c_int {
    // SQLite passes NULL only to say that the database has changed. There is nothing to release then.
    if !page.is_null() {
        // SAFETY: the address came from `PageRef::into_raw` in `main_fetch`, and SQLite returns each such
        // address exactly once.
        drop(unsafe { PageRef::from_raw(page.cast_const().cast()) });
    }
    ffi::SQLITE_OK
}

/// Reads a part of a page from the scratch file. The caller must hold no lock, because the disk may be slow.
fn read_from_disk(page: &FilePage, out: &mut [u8], start: usize) -> c_int {
    page.read_part(out, start).map_or(ffi::SQLITE_IOERR_READ, |()| ffi::SQLITE_OK)
}

unsafe extern "C" fn main_write(_: *mut ffi::sqlite3_file, _: *const c_void, _: c_int, _: i64) -> c_int {
    ffi::SQLITE_IOERR_WRITE
}

unsafe extern "C" fn main_truncate(_: *mut ffi::sqlite3_file, _: i64) -> c_int {
    ffi::SQLITE_IOERR_TRUNCATE
}

unsafe extern "C" fn main_size(file: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR_FSTAT, || {
        let pages = handle.size();
        // SAFETY: SQLite passes the address of its own variable.
        unsafe { size.write(i64::from(pages) * PAGE_SIZE as i64) };
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn main_control(
    file: *mut ffi::sqlite3_file,
    operation: c_int,
    argument: *mut c_void,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR, || match operation {
        ffi::SQLITE_FCNTL_PRAGMA => {
            // SAFETY: the argument of this operation is an array of at least three string pointers.
            unsafe { pragma(handle, argument.cast()) }
        }
        ffi::SQLITE_FCNTL_PERSIST_WAL => {
            // SAFETY: the argument of this operation is an int.
            unsafe { argument.cast::<c_int>().write(1) };
            ffi::SQLITE_OK
        }
        ffi::SQLITE_FCNTL_COMMIT_PHASETWO => {
            handle.commit_announced();
            ffi::SQLITE_OK
        }
        _ => ffi::SQLITE_OK,
    })
}

/// Handles `PRAGMA delete_database`. Returns `SQLITE_NOTFOUND` for all other pragmas, so that SQLite handles
/// them itself.
///
/// # Safety
/// `texts` must have three elements: space for an error message, the name, and the value or NULL.
unsafe fn pragma(handle: &MainHandle, texts: *mut *mut c_char) -> c_int {
    // SAFETY: guaranteed by the caller.
    let name = unsafe { CStr::from_ptr(*texts.add(1)) };
    if !name.to_bytes().eq_ignore_ascii_case(b"delete_database") {
        return ffi::SQLITE_NOTFOUND;
    }
    match handle.request_deletion() {
        Ok(()) => ffi::SQLITE_OK,
        Err(text) => {
            // SAFETY: the format consumes a length and a string pointer, which are both given. SQLite frees
            // the result.
            let message =
                unsafe { ffi::sqlite3_mprintf(c"%.*s".as_ptr(), text.len() as c_int, text.as_ptr()) };
            // SAFETY: the first element is the space for the message.
            unsafe { texts.write(message) };
            ffi::SQLITE_ERROR
        }
    }
}

unsafe extern "C" fn main_shm_map(
    file: *mut ffi::sqlite3_file,
    region: c_int,
    size: c_int,
    _extend: c_int,
    out: *mut *mut c_void,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR_SHMMAP, || {
        let (Ok(region), Ok(REGION_BYTES)) = (usize::try_from(region), usize::try_from(size)) else {
            return ffi::SQLITE_IOERR_SHMMAP;
        };
        // SAFETY: SQLite passes the address of its own variable.
        unsafe { out.write(handle.map_region(region)) };
        ffi::SQLITE_OK
    })
}

unsafe extern "C" fn main_shm_lock(
    file: *mut ffi::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR_SHMLOCK, || handle.lock(first, count, flags))
}

/// Does nothing. No memory barrier is needed, because each connection has a private WAL-index.
unsafe extern "C" fn main_shm_barrier(_: *mut ffi::sqlite3_file) {}

unsafe extern "C" fn main_shm_unmap(file: *mut ffi::sqlite3_file, _delete: c_int) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR, || {
        handle.close_wal();
        ffi::SQLITE_OK
    })
}

// ---- WAL ----

unsafe extern "C" fn wal_close(file: *mut ffi::sqlite3_file) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS and does not use it again.
    drop(unsafe { Arc::from_raw((*file.cast::<VfsFile>()).object.cast::<MainHandle>()) });
    // SAFETY: SQLite does not use the memory before `xClose` returns.
    unsafe { leave_closed(file) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn wal_read(
    file: *mut ffi::sqlite3_file,
    buffer: *mut c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    let database = &handle.database;
    // SAFETY: SQLite passes a buffer of `amount` bytes.
    let request = unsafe { read_request(buffer, amount, offset) };
    guarded(&database.fault, ffi::SQLITE_IOERR_READ, || {
        let Some((out, offset)) = request else { return ffi::SQLITE_IOERR_READ };
        // The frames of the connection's earlier transactions are gone (`at` is `None`), so they read as
        // zeros. That is harmless: SQLite reads only the checksum of the last such frame, to continue its
        // chain of checksums, and nothing ever verifies those checksums.
        let read = handle.access_wal(offset, |state, at| at.map_or(Ok(()), |at| state.wal.read(out, at)));
        let Ok(read) = read else { return ffi::SQLITE_BUSY_SNAPSHOT };
        match read {
            Ok(()) => ffi::SQLITE_OK,
            Err(ReadError::PastEnd) => ffi::SQLITE_IOERR_SHORT_READ,
            Err(ReadError::InFile(page, header)) => read_from_disk(&page, &mut out[header..], 0),
            Err(ReadError::Bad(access)) => {
                database.fault.record(&access.to_string());
                ffi::SQLITE_IOERR_READ
            }
        }
    })
}

unsafe extern "C" fn wal_write(
    file: *mut ffi::sqlite3_file,
    buffer: *const c_void,
    amount: c_int,
    offset: i64,
) -> c_int {
    // SAFETY: SQLite passes an open file of this VFS.
    let handle = unsafe { handle_of(file) };
    let (Ok(amount), Ok(offset)) = (usize::try_from(amount), u64::try_from(offset)) else {
        return ffi::SQLITE_IOERR_WRITE;
    };
    // SAFETY: SQLite passes a buffer of `amount` bytes.
    let bytes = unsafe { slice::from_raw_parts(buffer.cast::<u8>(), amount) };
    guarded(&handle.database.fault, ffi::SQLITE_IOERR_WRITE, || {
        if let size @ 1.. = implied_size(bytes)
            && let Err(limit) = handle.database.admit_size(size)
        {
            *handle.exceeded.lock() = Some(limit);
            return ffi::SQLITE_FULL;
        }
        let write =
            |state: &mut DatabaseState, at| (write_frame(handle, state, bytes, at), state.fresh_frames.len());
        let Ok((code, fresh_frames)) = handle.access_wal(offset, write) else {
            return ffi::SQLITE_IOERR_WRITE;
        };
        if code != ffi::SQLITE_OK || fresh_frames < MOVED_PAGES_MAX {
            return code;
        }
        let Err(limit) = handle.database.admit_fresh_frames() else { return code };
        *handle.exceeded.lock() = Some(limit);
        ffi::SQLITE_FULL
    })
}

/// Returns whether a transaction that has `frames` frames may write another frame without its log entry
/// exceeding the file size limit of the process.
fn may_grow(frames: u32) -> bool {
    /// The limit is queried once for this many frames, because each query is a system call.
    const CHECK_FRAMES: u32 = 64;
    let is_checked = frames > 0 && frames.is_multiple_of(CHECK_FRAMES);
    !is_checked || fits_in_file((frames + CHECK_FRAMES) as usize)
}

/// Performs one of SQLite's writes to the WAL for the open write transaction, and enforces the limits on the
/// size of the database and of the transaction. `offset` is the offset in the database's shared WAL.
fn write_frame(handle: &MainHandle, state: &mut DatabaseState, bytes: &[u8], offset: Option<u64>) -> c_int {
    let database = &handle.database;
    let (Some(writer), Some(offset)) = (state.writer, offset) else {
        database.fault.record("SQLite writes to the WAL outside of its transaction");
        return ffi::SQLITE_IOERR_WRITE;
    };
    let size = implied_size(bytes);
    let size_before = state.revision_of(View::Speculative).size;
    if size > handle.size_limit.load(Ordering::Relaxed) && size > size_before {
        *handle.exceeded.lock() = Some(Limit::Size);
        return ffi::SQLITE_FULL;
    }
    if !may_grow(state.wal.frame_count() - writer.base) && state.wal.extends(offset) {
        return ffi::SQLITE_FULL;
    }
    if state.wal.extends(offset) {
        if let Err(limit) = state.reserve_memory(database) {
            *handle.exceeded.lock() = Some(limit).filter(|limit| *limit == Limit::Budget);
            return ffi::SQLITE_IOERR_NOMEM;
        }
    } else if database.transaction_limits.is_large(state.wal.frame_count() - writer.base) {
        state.fresh_frames.extend(frame_of_page(offset));
    }
    if let Err(access) = state.wal.write(bytes, offset, writer.base) {
        database.fault.record(&access.to_string());
        return ffi::SQLITE_IOERR_WRITE;
    }
    let frame = frame_of_page(offset);
    if frame.is_some_and(|frame| !state.wal.frame(frame).1.is_shared_zeros()) {
        state.filled_pages = state.filled_pages.saturating_add(1);
    }
    match frame {
        Some(last) if state.wal.has_undeclared_growth(writer.base, last, size_before) => ffi::SQLITE_CORRUPT,
        _ => ffi::SQLITE_OK,
    }
}

/// Does nothing. SQLite may truncate the WAL after its last commit (`journal_size_limit`), but any frames
/// beyond that commit are dropped anyway when the write transaction ends.
unsafe extern "C" fn wal_truncate(_: *mut ffi::sqlite3_file, _: i64) -> c_int {
    ffi::SQLITE_OK
}

/// Reports the size 0. SQLite asks for the size only during a WAL recovery, which never happens here, and
/// before it truncates the WAL.
unsafe extern "C" fn wal_size(_: *mut ffi::sqlite3_file, size: *mut i64) -> c_int {
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { size.write(0) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn wal_control(_: *mut ffi::sqlite3_file, _: c_int, _: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

// ---- both ----

/// Implements `xSync`, `xLock` and `xUnlock`, which have nothing to do.
unsafe extern "C" fn succeed(_: *mut ffi::sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

unsafe extern "C" fn no_reserved_lock(_: *mut ffi::sqlite3_file, out: *mut c_int) -> c_int {
    // SAFETY: SQLite passes the address of its own variable.
    unsafe { out.write(0) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
    0
}

unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
    ffi::SQLITE_IOCAP_ATOMIC
        | ffi::SQLITE_IOCAP_SAFE_APPEND
        | ffi::SQLITE_IOCAP_SEQUENTIAL
        | ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE
}

static MAIN_METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 3,
    xClose: Some(main_close),
    xRead: Some(main_read),
    xWrite: Some(main_write),
    xTruncate: Some(main_truncate),
    xFileSize: Some(main_size),
    xFileControl: Some(main_control),
    xShmMap: Some(main_shm_map),
    xShmLock: Some(main_shm_lock),
    xShmBarrier: Some(main_shm_barrier),
    xShmUnmap: Some(main_shm_unmap),
    xFetch: Some(main_fetch),
    xUnfetch: Some(main_unfetch),
    ..WAL_METHODS
};

static WAL_METHODS: ffi::sqlite3_io_methods = ffi::sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(wal_close),
    xRead: Some(wal_read),
    xWrite: Some(wal_write),
    xTruncate: Some(wal_truncate),
    xSync: Some(succeed),
    xFileSize: Some(wal_size),
    xLock: Some(succeed),
    xUnlock: Some(succeed),
    xCheckReservedLock: Some(no_reserved_lock),
    xFileControl: Some(wal_control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(device_characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_that_ends_near_the_end_of_a_memory_page_is_not_lent() {
        assert_eq!([0, 16, 3840, 3856].map(|start| has_slack(0x10_0000 + start)), [false, true, true, false]);
    }

    #[test]
    fn a_panic_in_a_callback_becomes_an_error_and_the_first_one_is_remembered() {
        let fault = VfsFault::default();
        assert_eq!(guarded(&fault, ffi::SQLITE_IOERR, || ffi::SQLITE_OK), ffi::SQLITE_OK);
        assert_eq!(*fault.0.lock(), None);
        assert_eq!(guarded(&fault, ffi::SQLITE_IOERR, || panic!("page {} is missing", 7)), ffi::SQLITE_IOERR);
        assert_eq!(guarded(&fault, ffi::SQLITE_IOERR, || panic!("another")), ffi::SQLITE_IOERR);
        assert_eq!(fault.0.lock().as_deref(), Some("page 7 is missing"));
    }
}
