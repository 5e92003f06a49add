//! Work that SQLite cannot interrupt, and that lasts until a test ends it.

use crate::support::*;
use parking_lot::Mutex;
use rusqlite::ffi;
use std::ffi::{CStr, c_char, c_int, c_void};
use std::ptr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Once};

/// Work of this kind, which ends with this object at the latest. Connections opened after it was created can
/// do it.
pub struct Uninterruptible {
    number: usize,
    work: Arc<Work>,
}

#[derive(Default)]
struct Work {
    begun: AtomicUsize,
    is_over: AtomicBool,
}

/// All work of this process, by its number.
static ALL: Mutex<Vec<Arc<Work>>> = Mutex::new(Vec::new());

impl Uninterruptible {
    pub fn new() -> Uninterruptible {
        static ADDED: Once = Once::new();
        // SAFETY: the function is static. SQLite initialises itself if necessary.
        ADDED.call_once(|| assert_eq!(unsafe { ffi::sqlite3_auto_extension(Some(add)) }, ffi::SQLITE_OK));
        let work = Arc::<Work>::default();
        let mut all = ALL.lock();
        all.push(work.clone());
        Uninterruptible { number: all.len() - 1, work }
    }

    /// Returns an SQL expression that takes as long as the work, within one instruction of SQLite.
    pub fn expression(&self) -> String {
        format!("work({})", self.number)
    }

    /// Returns a statement whose compilation takes as long as the work, and then fails.
    pub fn compilation(&self) -> String {
        format!("SELECT 1 AS x ORDER BY x COLLATE work_{}", self.number)
    }

    /// Waits until so many statements do the work, or have done it.
    pub fn wait_until_begun(&self, count: usize) {
        wait_until("the work begins", || self.work.begun.load(Ordering::SeqCst) >= count);
    }

    pub fn end(&self) {
        self.work.is_over.store(true, Ordering::SeqCst);
    }
}

impl Drop for Uninterruptible {
    fn drop(&mut self) {
        self.end();
    }
}

fn work(number: usize) {
    let work = ALL.lock()[number].clone();
    work.begun.fetch_add(1, Ordering::SeqCst);
    while !work.is_over.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(5));
    }
}

extern "C" fn call(_: *mut ffi::sqlite3_context, _: c_int, arguments: *mut *mut ffi::sqlite3_value) {
    // SAFETY: SQLite passes the one argument with which the function is registered.
    work(unsafe { ffi::sqlite3_value_int64(*arguments) } as usize);
}

/// Called by the compiler for a collation that it does not know.
extern "C" fn find_collation(_: *mut c_void, _: *mut ffi::sqlite3, _: c_int, name: *const c_char) {
    // SAFETY: SQLite passes the name of the collation.
    let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
    if let Some(number) = name.strip_prefix("work_") {
        work(number.parse().unwrap());
    }
}

extern "C" fn add(db: *mut ffi::sqlite3, _: *mut *mut c_char, _: *const ffi::sqlite3_api_routines) -> c_int {
    let none = ptr::null_mut();
    // SAFETY: SQLite passes the connection that it opens; the functions are static.
    unsafe {
        ffi::sqlite3_collation_needed(db, none, Some(find_collation));
        ffi::sqlite3_create_function_v2(
            db,
            c"work".as_ptr(),
            1,
            ffi::SQLITE_UTF8,
            none,
            Some(call),
            None,
            None,
            None,
        )
    }
}
