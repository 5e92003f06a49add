//! Provides the raw declarations of SQLite's C API, independently of the version of the `libsqlite3-sys`
//! crate.
//!
//! A Rust program can contain only one version of `libsqlite3-sys`, so this library accepts a wide range of
//! versions, and the application chooses. But before 0.36, the crate's default bindings describe only SQLite
//! 3.14, and we need functions and constants up to SQLite 3.34.
//!
//! This module re-exports the crate, and declares the missing items itself. Where the crate also has an item,
//! the declaration here shadows it, so the rest of the code sees the same API with every version.

use std::ffi::{c_char, c_int, c_uint};

pub use libsqlite3_sys::*;

pub const SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE: c_int = 1006;
pub const SQLITE_DBCONFIG_DEFENSIVE: c_int = 1010;
pub const SQLITE_DBCONFIG_WRITABLE_SCHEMA: c_int = 1011;
pub const SQLITE_INNOCUOUS: c_int = 0x20_0000;
pub const SQLITE_PREPARE_NO_VTAB: c_uint = 4;
pub const SQLITE_STMTSTATUS_MEMUSED: c_int = 99;
pub const SQLITE_STMTSTATUS_REPREPARE: c_int = 5;
pub const SQLITE_SUBTYPE: c_int = 0x10_0000;
pub const SQLITE_TRACE_ROW: c_uint = 4;
pub const SQLITE_TXN_NONE: c_int = 0;
pub const SQLITE_TXN_READ: c_int = 1;
pub const SQLITE_TXN_WRITE: c_int = 2;
pub const SQLITE_VTAB_DIRECTONLY: c_int = 3;

/// The entry point of a SQLite extension. It is declared here because older versions of `libsqlite3-sys` give
/// the pointer to the error message a `const` type.
type AutoExtensionFn =
    unsafe extern "C" fn(*mut sqlite3, *mut *mut c_char, *const sqlite3_api_routines) -> c_int;

// SAFETY: the signatures are those of sqlite3.h, and `libsqlite3-sys` links the library.
unsafe extern "C" {
    pub fn sqlite3_auto_extension(entry: Option<AutoExtensionFn>) -> c_int;
    pub fn sqlite3_database_file_object(name: *const c_char) -> *mut sqlite3_file;
    pub fn sqlite3_hard_heap_limit64(limit: i64) -> i64;
    pub fn sqlite3_prepare_v3(
        db: *mut sqlite3,
        sql: *const c_char,
        size: c_int,
        flags: c_uint,
        statement: *mut *mut sqlite3_stmt,
        tail: *mut *const c_char,
    ) -> c_int;
    pub fn sqlite3_set_last_insert_rowid(db: *mut sqlite3, rowid: i64);
    pub fn sqlite3_stmt_isexplain(statement: *mut sqlite3_stmt) -> c_int;
    pub fn sqlite3_txn_state(db: *mut sqlite3, schema: *const c_char) -> c_int;
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_declarations_are_those_of_the_newer_bindings() {
        // The elements of an array have one type, so a function with another signature does not compile.
        macro_rules! compare {
            ($($name:ident)*) => {$(
                let [ours, theirs] = [super::$name, libsqlite3_sys::$name];
                assert_eq!(ours as usize, theirs as usize, stringify!($name));
            )*};
        }
        compare! {
            SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE SQLITE_DBCONFIG_DEFENSIVE SQLITE_DBCONFIG_WRITABLE_SCHEMA
            SQLITE_INNOCUOUS SQLITE_PREPARE_NO_VTAB SQLITE_SUBTYPE SQLITE_VTAB_DIRECTONLY
            SQLITE_TXN_NONE SQLITE_TXN_READ SQLITE_TXN_WRITE
            SQLITE_STMTSTATUS_MEMUSED SQLITE_STMTSTATUS_REPREPARE
            sqlite3_auto_extension sqlite3_database_file_object sqlite3_hard_heap_limit64 sqlite3_prepare_v3
            sqlite3_set_last_insert_rowid sqlite3_stmt_isexplain sqlite3_txn_state
        }
    }
}
