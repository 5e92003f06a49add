//! Limit of the memory that SQLite allocates in this process.
//!
//! A statement of some hundred bytes can make SQLite allocate without end while it is compiled: thirty common
//! table expressions that each name the one before twice are expanded to 2^30 subqueries. No limit of
//! `sqlite3_limit` prevents that, and the process would end for lack of memory. With a limit for its heap,
//! SQLite fails the statement with `SQLITE_NOMEM`.

pub use dqlite_protocol::system_memory::available_memory;

use crate::memory_budget::{overdraft_limit, pressure_limit};
use crate::sqlite::ffi;

/// Limits the heap of SQLite to half of the memory that this process can have, unless the application has set
/// a limit. Databases are not in this heap.
pub fn limit() {
    // SAFETY: SQLite is initialised; a negative argument changes nothing.
    let current = unsafe { ffi::sqlite3_hard_heap_limit64(-1) };
    if current != 0 {
        return;
    }
    if let Some(memory) = available_memory() {
        // SAFETY: SQLite is initialised.
        unsafe { ffi::sqlite3_hard_heap_limit64(i64::try_from(memory / 2).unwrap_or(i64::MAX)) };
    }
}

/// Returns the limit of the heap in bytes, if there is one.
pub fn heap_limit() -> Option<u64> {
    let _guard = crate::sqlite::process_guard();
    // SAFETY: the call above has initialised SQLite; a negative argument changes nothing.
    let limit = unsafe { ffi::sqlite3_hard_heap_limit64(-1) };
    u64::try_from(limit).ok().filter(|limit| *limit > 0)
}

/// Replaces the limit of the heap by that for a pool of `size` bytes. Under pressure, caches reuse their
/// pages instead of growing.
pub fn limit_heap(size: u64) {
    let _guard = crate::sqlite::process_guard();
    // SAFETY: the call above has initialised SQLite, and keeps other threads out in single-thread mode.
    unsafe { ffi::sqlite3_hard_heap_limit64(i64::try_from(overdraft_limit(size)).unwrap_or(i64::MAX)) };
    // SAFETY: see the call before.
    unsafe { ffi::sqlite3_soft_heap_limit64(i64::try_from(pressure_limit(size)).unwrap_or(i64::MAX)) };
}
