//! A host that uses SQLite before us, with a log and with a cache that its connections share. In a process of
//! its own, because both are settings of the whole process.

#![allow(clippy::unwrap_used)] // the tools outside of test functions panic too

#[path = "vfs/support/mod.rs"]
mod vfs_support;

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::Mutex;

use dqlite::internals::vfs::View;
use rusqlite::ffi;

use vfs_support::{Bench, assert_intact, int};

static LOGGED: Mutex<Vec<String>> = Mutex::new(Vec::new());

unsafe extern "C" fn log(_: *mut c_void, _code: c_int, text: *const c_char) {
    // SAFETY: SQLite passes a text with a NUL.
    let text = unsafe { CStr::from_ptr(text) };
    LOGGED.lock().unwrap().push(text.to_string_lossy().into_owned());
}

#[test]
fn a_log_gets_no_line_of_ours_and_a_shared_cache_is_not_used() {
    let callback: unsafe extern "C" fn(*mut c_void, c_int, *const c_char) = log;
    let nothing: *mut c_void = ptr::null_mut();
    // SAFETY: nobody has used SQLite in this process; the option takes a callback and its pointer.
    assert_eq!(unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_LOG, callback, nothing) }, ffi::SQLITE_OK);
    // SAFETY: as above; a setting of the process.
    assert_eq!(unsafe { ffi::sqlite3_enable_shared_cache(1) }, ffi::SQLITE_OK);
    let host = rusqlite::Connection::open_in_memory().unwrap();
    host.execute_batch("CREATE TABLE t(a)").unwrap();

    let bench = Bench::with_threshold(50);
    assert_eq!(*LOGGED.lock().unwrap(), Vec::<String>::new());
    let writer = bench.connect();
    bench.commit(&writer, "CREATE TABLE t(a)");
    let reader = bench.connect();
    writer.set_view(View::Speculative).unwrap();
    writer.execute(b"BEGIN IMMEDIATE; INSERT INTO t VALUES(1)").unwrap();
    assert_eq!(int(&reader, "SELECT count(*) FROM t"), 0, "another one's transaction is seen");
    writer.execute(b"COMMIT").unwrap();
    bench.database.publish_next(bench.database.take_transaction().unwrap().id).unwrap();
    assert_eq!(int(&reader, "SELECT count(*) FROM t"), 1);
    assert_intact(&reader);
    assert_eq!(*LOGGED.lock().unwrap(), Vec::<String>::new());
}
