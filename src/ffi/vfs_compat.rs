//! Exports stubs for the obsolete `dqlite_vfs_*` functions, so that old applications still load with this
//! library.
//!
//! Releases 1.6 to 1.18.1 of [C dqlite] (Canonical's original C implementation) exported these functions,
//! which gave direct access to its replicating VFS. No known application calls them, apart from C dqlite's
//! own tests. But the dynamic linker can refuse to load a program that merely refers to a missing symbol. The
//! stubs do nothing, and return `DQLITE_ERROR` if they return a value.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

// The unused parameters keep their names, because cbindgen copies the names into the C header.
#![allow(unused_variables)]

use std::ffi::{c_char, c_int, c_uint, c_ulong, c_void};

use super::ERROR;
use crate::sqlite::ffi::sqlite3_vfs;

/// One page of a transaction. Used only by the obsolete functions dqlite_vfs_poll and dqlite_vfs_apply.
#[repr(C)]
pub struct VfsFrame {
    /// The number of the page in the database, starting at 1.
    pub page_number: c_ulong,
    /// The content of the page.
    pub data: *mut c_void,
}

/// A block of memory. Used only by the obsolete functions dqlite_vfs_shallow_snapshot and
/// dqlite_vfs_snapshot_disk.
#[repr(C)]
pub struct Buffer {
    /// The address of the first byte.
    pub base: *mut c_void,
    /// The number of bytes.
    pub len: usize,
}

const _: () = assert!(size_of::<VfsFrame>() == 2 * size_of::<usize>());
const _: () = assert!(size_of::<Buffer>() == 2 * size_of::<usize>());

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_init(vfs: *mut sqlite3_vfs, name: *const c_char) -> c_int {
    ERROR
}

/// Obsolete: does nothing. C dqlite had this function from 1.6.0 to 1.18.1. The symbol remains so that
/// applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_close(vfs: *mut sqlite3_vfs) {}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_poll(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    frames: *mut *mut VfsFrame,
    n: *mut c_uint,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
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

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_abort(vfs: *mut sqlite3_vfs, filename: *const c_char) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_snapshot(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    data: *mut *mut c_void,
    n: *mut usize,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.6.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_restore(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    data: *const c_void,
    n: usize,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.10.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_num_pages(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    n: *mut c_uint,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.10.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_shallow_snapshot(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    bufs: *mut Buffer,
    n: c_uint,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_enable_disk(vfs: *mut sqlite3_vfs) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_vfs_snapshot_disk(
    vfs: *mut sqlite3_vfs,
    filename: *const c_char,
    bufs: *mut Buffer,
    n: c_uint,
) -> c_int {
    ERROR
}

/// Obsolete: does nothing and returns DQLITE_ERROR. C dqlite had this function from 1.13.0 to 1.18.1. The
/// symbol remains so that applications built for those releases can be loaded.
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
