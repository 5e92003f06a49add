//! Safe interface to SQLite's C API: connections, statements, errors. This module executes no SQL except the
//! settings of a connection and queries of its schema, and knows nothing of replication.
//!
//! **Threads.** Connections are opened with `SQLITE_OPEN_NOMUTEX`. Every call for a connection or one of its
//! statements takes the lock of that connection, so all types can be moved between threads and shared. The
//! application may have initialised SQLite in single-thread mode, in which even different connections must
//! not be used at the same time. [`initialize`] detects this mode, and one lock for the whole process then
//! replaces the locks of the connections. Consensus is not affected.
//!
//! go-dqlite sets that mode when the program starts, and panics if SQLite is initialised already. So nothing
//! initialises SQLite before a node or server is created.

#[cfg(feature = "mimalloc")]
mod allocator;
mod complete;
mod conn;
mod counting;
pub(crate) mod ffi;
mod guard;
mod loadable;
mod stmt;
mod table;
mod tokens;

pub use complete::is_complete;
pub use conn::{Activity, Connection, Interrupter, SchemaEpoch, TransactionState};
pub(crate) use guard::authorizer::DELETE_MUST_BE_ALONE;
pub use guard::expansion::Definitions;
pub use guard::heap::{available_memory, heap_limit, limit_heap};
pub use guard::schema_check::check_definitions;
pub use guard::schema_load::is_loadable;
pub use guard::stack::thread_begins;
pub use loadable::{extension_names, load_extension};
pub use stmt::{Prepared, Run, Statement, Step, Value};
pub use table::{Cell, Rows, Table};
pub use tokens::has_statement;

use std::ffi::{CStr, c_char, c_int};
use std::sync::OnceLock;

use crate::lock_order::{self, CONNECTION, Ordered};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};

/// Longest error text of SQLite that is sent to a client, in bytes. It may quote the statement.
const ERROR_TEXT_MAX: usize = 64 << 10;

/// Oldest supported version of SQLite, in the format of `sqlite3_libversion_number`. It has all functions
/// that this module calls; the newest one is `sqlite3_txn_state`.
pub const VERSION_NUMBER_MIN: c_int = 3_034_000;

/// Error that a function of SQLite returned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} (SQLite code {code})")]
pub struct Error {
    /// Extended result code.
    pub code: c_int,
    /// Error message of SQLite.
    pub message: String,
}

impl Error {
    /// Returns an error with SQLite's general message for a result code.
    pub fn from_code(code: c_int) -> Error {
        // SAFETY: accepts any code, and needs no initialisation.
        let text = unsafe { ffi::sqlite3_errstr(code) };
        // SAFETY: `sqlite3_errstr` returns a static text that ends with a NUL.
        Error { code, message: unsafe { copy_text(text) } }
    }

    /// Returns an error with a message of this module.
    pub(crate) fn new(code: c_int, message: impl Into<String>) -> Error {
        Error { code, message: message.into() }
    }

    /// Returns the primary result code: the low byte of the extended one.
    pub fn primary_code(&self) -> c_int {
        self.code & 0xff
    }
}

/// Threading mode of SQLite in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Threading {
    /// Different connections can be used at the same time.
    PerConnection,
    /// Single-thread mode: only one call of SQLite at a time in the whole process.
    OneAtATime,
}

static THREADING: OnceLock<Result<Threading, Error>> = OnceLock::new();
static PROCESS_LOCK: Ordered<ReentrantMutex<()>, CONNECTION> = Ordered::new(ReentrantMutex::new(()));

/// Lock of a connection, or of SQLite as a whole, that this thread holds.
pub(crate) type Guard<'a> = lock_order::Guard<ReentrantMutexGuard<'a, ()>, CONNECTION>;

/// Initialises SQLite. Later calls return the result of the first one. All functions of this module that
/// require it call it. It must not be called before the application has had the opportunity to configure
/// SQLite, so the library does not call it when it is loaded.
pub fn initialize() -> Result<(), Error> {
    THREADING.get_or_init(detect_threading).as_ref().map(|_| ()).map_err(Error::clone)
}

/// Returns the threading mode. Initialises SQLite if necessary.
pub fn threading() -> Threading {
    THREADING.get_or_init(detect_threading).as_ref().copied().unwrap_or(Threading::OneAtATime)
}

/// Returns the number of bytes that SQLite has allocated in this process. Returns 0 if the application has
/// disabled this statistic, and in single-thread mode, in which the call would have to wait for the lock.
pub fn memory_used() -> u64 {
    if threading() == Threading::OneAtATime {
        return 0;
    }
    // SAFETY: has no arguments, and may be called in any thread.
    unsafe { ffi::sqlite3_memory_used() }.try_into().unwrap_or(0)
}

/// Returns the version of SQLite, in the format of `sqlite3_libversion_number`.
pub fn version_number() -> u32 {
    // SAFETY: has no arguments and no preconditions.
    let version = unsafe { ffi::sqlite3_libversion_number() };
    version.unsigned_abs()
}

/// Takes the lock of the whole process in single-thread mode. Does nothing otherwise.
pub(crate) fn process_guard() -> Option<Guard<'static>> {
    (threading() == Threading::OneAtATime).then(|| PROCESS_LOCK.lock())
}

/// Takes the lock of a connection, or of the whole process in single-thread mode.
fn connection_guard(own: &Ordered<ReentrantMutex<()>, CONNECTION>) -> Guard<'_> {
    match threading() {
        Threading::PerConnection => own.lock(),
        Threading::OneAtATime => PROCESS_LOCK.lock(),
    }
}

fn detect_threading() -> Result<Threading, Error> {
    // SAFETY: has no arguments and no preconditions.
    let version = unsafe { ffi::sqlite3_libversion_number() };
    if version < VERSION_NUMBER_MIN {
        return Err(Error::new(
            ffi::SQLITE_ERROR,
            format!("SQLite {version} is too old: dqlite needs at least {VERSION_NUMBER_MIN}"),
        ));
    }
    // Serialized is SQLite's default mode, so it is never weaker than the application expects. If SQLite is
    // already initialised, the call fails and the mode does not change; `has_mutexes` detects it afterwards.
    // But the failed call also writes a message to the application's error log, so it is omitted if possible.
    if !has_allocated() {
        // SAFETY: this option has no further argument.
        unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_SERIALIZED) };
        counting::install();
    }
    // SAFETY: may be called any number of times.
    let code = unsafe { ffi::sqlite3_initialize() };
    if code != ffi::SQLITE_OK {
        return Err(Error::from_code(code));
    }
    guard::heap::limit();
    if has_mutexes() {
        return Ok(Threading::PerConnection);
    }
    tracing::warn!(
        "SQLite is in single-thread mode: all statements of this process run one after the other. \
         Programs using go-dqlite regain concurrency with GO_DQLITE_MULTITHREAD=1"
    );
    Ok(Threading::OneAtATime)
}

/// Whether SQLite has allocated memory, which it does only after its initialisation. If the application has
/// disabled the memory statistics, this returns false.
fn has_allocated() -> bool {
    let mut current = 0;
    let mut highest = 0;
    let operation = ffi::SQLITE_STATUS_MEMORY_USED;
    // SAFETY: needs no initialisation. The results are written to local variables.
    let code = unsafe { ffi::sqlite3_status(operation, &mut current, &mut highest, 0) };
    code == ffi::SQLITE_OK && highest > 0
}

/// Whether SQLite uses mutexes. In single-thread mode, all mutexes are the same object.
fn has_mutexes() -> bool {
    // SAFETY: has no arguments and no preconditions.
    if unsafe { ffi::sqlite3_threadsafe() } == 0 {
        return false;
    }
    // SAFETY: SQLite is initialised.
    let first = unsafe { ffi::sqlite3_mutex_alloc(ffi::SQLITE_MUTEX_FAST) };
    // SAFETY: SQLite is initialised.
    let second = unsafe { ffi::sqlite3_mutex_alloc(ffi::SQLITE_MUTEX_FAST) };
    let distinct = first != second;
    // SAFETY: allocated above and not used elsewhere. NULL is allowed.
    unsafe { ffi::sqlite3_mutex_free(first) };
    // SAFETY: see `first`.
    unsafe { ffi::sqlite3_mutex_free(second) };
    distinct
}

/// Copies an error message, at most [`ERROR_TEXT_MAX`] bytes, because it may contain text of a client.
/// Returns an empty text for NULL, and replaces invalid UTF-8.
///
/// # Safety
/// `text` must be NULL or a text that ends with a NUL and does not change during the call.
unsafe fn copy_text(text: *const c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { CStr::from_ptr(text) }.to_bytes();
    String::from_utf8_lossy(&bytes[..bytes.len().min(ERROR_TEXT_MAX)]).into_owned()
}

#[cfg(test)]
#[path = "sqlite_test.rs"]
mod tests;
