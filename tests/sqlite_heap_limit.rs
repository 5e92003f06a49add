//! Limit of SQLite's heap, against statements that need more and more memory while they are compiled. The
//! test has a process of its own, because the limit is a setting of the whole process.

#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

#[path = "vfs/support/mod.rs"]
mod vfs_support;

use rusqlite::ffi;
use vfs_support::{Bench, int};

/// Each common table expression names the one before twice: 2^levels subqueries.
fn doubling(levels: usize) -> String {
    let parts = (1..=levels).map(|n| format!(", a{n} AS (SELECT a.x FROM a{0} a, a{0} b)", n - 1));
    format!("WITH a0(x) AS (SELECT 1){} SELECT x FROM a{levels}", parts.collect::<String>())
}

#[test]
fn a_statement_that_is_expanded_without_end_fails_for_lack_of_memory() {
    let bench = Bench::with_threshold(50);
    let connection = bench.connect();
    // SAFETY: a negative argument only reads the limit.
    let limit = unsafe { ffi::sqlite3_hard_heap_limit64(-1) };
    assert!(limit > 0, "there is no limit");
    // A smaller one, so that the test takes little time and memory.
    // SAFETY: accepts any number.
    unsafe { ffi::sqlite3_hard_heap_limit64(256 << 20) };
    let error = connection.execute(doubling(30).as_bytes()).unwrap_err();
    assert_eq!(error.primary_code(), ffi::SQLITE_NOMEM, "{error}");
    assert_eq!(int(&connection, "SELECT 7"), 7);
    assert_eq!(int(&connection, &doubling(4)), 1);
}
