//! Limits the total memory that SQLite may allocate in this process.
//!
//! A statement of a few hundred bytes can make SQLite allocate without end while it is compiled. For example,
//! thirty common table expressions that each use the previous one twice are expanded to 2^30 subqueries. No
//! setting of `sqlite3_limit` prevents that, so any client could get the server killed for lack of memory.
//!
//! This module therefore sets SQLite's hard heap limit. When the limit is reached, SQLite fails the statement
//! with `SQLITE_NOMEM`, and the process survives. The node keeps the pages of its databases in memory too,
//! but it allocates them itself, so they do not count against this limit.

pub use dqlite_protocol::system_memory::available_memory;

use crate::memory_budget::{overdraft_limit, pressure_limit};
use crate::sqlite::ffi;

/// Limits SQLite's heap to half of the memory that this process can have, unless the host application has
/// already set a limit.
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

/// Returns SQLite's hard heap limit in bytes, if there is one.
pub fn heap_limit() -> Option<u64> {
    let _guard = crate::sqlite::process_guard();
    // SAFETY: `process_guard` has initialised SQLite. A negative argument changes nothing.
    let limit = unsafe { ffi::sqlite3_hard_heap_limit64(-1) };
    u64::try_from(limit).ok().filter(|limit| *limit > 0)
}

/// Sets SQLite's heap limits for a memory budget that gives SQLite `size` bytes.
///
/// The hard limit is the size up to which that budget may be overdrawn. The soft limit is the size at which
/// the budget counts as under pressure. Above the soft limit, SQLite's caches reuse their pages instead of
/// growing.
pub fn limit_heap(size: u64) {
    let _guard = crate::sqlite::process_guard();
    // SAFETY: `process_guard` has initialised SQLite, and keeps other threads out in single-thread mode.
    unsafe { ffi::sqlite3_hard_heap_limit64(i64::try_from(overdraft_limit(size)).unwrap_or(i64::MAX)) };
    // SAFETY: as for the previous call.
    unsafe { ffi::sqlite3_soft_heap_limit64(i64::try_from(pressure_limit(size)).unwrap_or(i64::MAX)) };
}
