//! Functions of the C releases 1.6 to 1.18.1 that gave access to the replicating VFS. No program is known to
//! call them, except the tests of the C library. They exist so that programs that refer to them can be
//! loaded, and always return an error.

// The arguments have the names in the C header.
#![allow(unused_variables)]

use std::ffi::{c_char, c_int, c_uint, c_ulong, c_void};

use super::ERROR;
use crate::sqlite::ffi::sqlite3_vfs;

/// A page of a transaction, for the withdrawn functions dqlite_vfs_poll and dqlite_vfs_apply.
#[repr(C)]
pub struct VfsFrame {
    /// The number of the page in the database, from 1 on.
    pub page_number: c_ulong,
    /// The content of the page.
    pub data: *mut c_void,
}

/// A piece of memory, for the withdrawn functions dqlite_vfs_shallow_snapshot and dqlite_vfs_snapshot_disk.
#[repr(C)]
pub struct Buffer {
    /// The address of the first byte.
    pub base: *mut c_void,
    /// The number of bytes.
    pub len: usize,
}

const _: () = assert!(size_of::<VfsFrame>() == 2 * size_of::<usize>());
const _: () = assert!(size_of::<Buffer>() == 2 * size_of::<usize>());

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_init(vfs: *mut sqlite3_vfs, name: *const c_char) -> c_int {
    ERROR
}

/// Does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be loaded; C removed the
/// function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_close(vfs: *mut sqlite3_vfs) {}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_poll(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    frames: *mut *mut VfsFrame,
    n: *mut c_uint,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_apply(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    n: c_uint,
    page_numbers: *mut c_ulong,
    frames: *mut c_void,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_abort(vfs: *mut sqlite3_vfs, filename: *const c_char) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_snapshot(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    data: *mut *mut c_void,
    n: *mut usize,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.6.0 to 1.18.1 can be
/// loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_restore(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    data: *const c_void,
    n: usize,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.10.0 to 1.18.1 can
/// be loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_num_pages(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    n: *mut c_uint,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.10.0 to 1.18.1 can
/// be loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_shallow_snapshot(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    bufs: *mut Buffer,
    n: c_uint,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
/// be loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_enable_disk(vfs: *mut sqlite3_vfs) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
/// be loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_snapshot_disk(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    bufs: *mut Buffer,
    n: c_uint,
) -> c_int {
    ERROR
}

/// Returns DQLITE_ERROR and does nothing. The symbol exists so that programs built for 1.13.0 to 1.18.1 can
/// be loaded; C removed the function in 1.18.2.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_restore_disk(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    data: *const c_void,
    main_size: usize,
    wal_size: usize,
) -> c_int {
    ERROR
}
