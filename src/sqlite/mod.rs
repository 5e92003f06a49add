//! Wraps SQLite's C API in safe Rust types: connections, prepared statements and errors.
//!
//! We do not use a crate such as `rusqlite`, because a node must keep prepared statements from one request to
//! the next and move them between threads. This module also protects the process against hostile SQL. It
//! knows nothing about Raft. It runs SQL of its own only to set options on a connection or to read the
//! schema, and to predict the effect of a DROP TABLE.
//!
//! # Threads
//!
//! Connections are opened with `SQLITE_OPEN_NOMUTEX`. Instead, every call for a connection or one of its
//! statements takes our own lock for that connection, so the types can be used from any thread.
//!
//! The library shares SQLite with the *[host application]*, the program that embeds the library. That program
//! may have put SQLite into single-thread mode, in which even different connections must not be used at the
//! same time. [`initialize`] detects this mode, and a single process-wide lock then replaces the
//! per-connection locks. Statements then run one at a time, but Raft is not affected, because it executes no
//! SQL.
//!
//! SQLite's threading mode can be changed only before SQLite is initialised. go-dqlite, the Go binding,
//! selects single-thread mode when the program starts, and panics if that fails. So this library must not
//! initialise SQLite when it is loaded, but only when the host application creates a node or server.
//!
//! # Submodules
//!
//! | module | job |
//! |---|---|
//! | `conn`, `stmt` | connections and prepared statements |
//! | `guard` | refuses SQL that would crash the process or break replication |
//! | `tokens` | classifies SQL tokens for those checks |
//! | `table` | read-only virtual tables, through which a node reports its state |
//! | `memory_accounting`, `allocator` | counts SQLite's memory for each client; a faster allocator for musl |
//! | `loadable` | loads SQLite extensions that the operator has configured |
//! | `complete` | tells whether a text ends with a complete statement |
//! | `ffi` | the raw declarations |
//!
//! [host application]: ../../docs/internals/glossary.md#host-application

#[cfg(feature = "mimalloc")]
mod allocator;
mod complete;
mod conn;
mod drop_table;
pub(crate) mod ffi;
mod guard;
mod loadable;
mod memory_accounting;
mod stmt;
mod table;
mod tokens;

pub use complete::is_complete;
pub use conn::{HookActivity, SchemaEpoch, SqliteConnection, SqliteTransactionState, StatementInterrupter};
pub(crate) use guard::authorizer::DELETE_MUST_BE_ALONE;
pub use guard::expansion::DefinitionSizes;
pub use guard::heap::{available_memory, heap_limit, limit_heap};
pub use guard::schema_check::check_definitions;
pub use guard::schema_load::is_loadable;
pub use guard::stack::thread_begins;
pub use loadable::{extension_names, load_extension};
pub use stmt::{CompiledText, LockedStatement, SqliteStatement, SqliteStep, SqliteValue, StatementClass};
pub use table::{TableCell, TableRows, VirtualTable};
pub use tokens::has_statement;

use std::ffi::{CStr, c_char, c_int};
use std::sync::OnceLock;

use crate::lock_order::{self, CONNECTION, Ordered};
use parking_lot::{ReentrantMutex, ReentrantMutexGuard};

/// The longest error message of SQLite that is passed on to a client, in bytes. A message can be very long,
/// because it may quote the statement.
const ERROR_TEXT_MAX: usize = 64 << 10;

/// The oldest supported version of SQLite, in the format of `sqlite3_libversion_number`. That version has all
/// functions that this module calls, of which the newest is `sqlite3_txn_state`.
pub const VERSION_NUMBER_MIN: c_int = 3_034_000;

/// An error from SQLite, or a refusal by this module in the same form.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} (SQLite code {code})")]
pub struct Error {
    /// SQLite's extended result code.
    pub code: c_int,
    /// The message that describes the error.
    pub message: String,
}

impl Error {
    /// Returns an error with SQLite's generic message for a result code.
    pub fn from_code(code: c_int) -> Error {
        // SAFETY: `sqlite3_errstr` accepts any code, and does not need SQLite to be initialised.
        let text = unsafe { ffi::sqlite3_errstr(code) };
        // SAFETY: `sqlite3_errstr` returns a static text that ends with a NUL.
        Error { code, message: unsafe { copy_text(text) } }
    }

    /// Returns an error with a message of our own.
    pub(crate) fn new(code: c_int, message: impl Into<String>) -> Error {
        Error { code, message: message.into() }
    }

    /// Returns the primary result code, which is the low byte of the extended code.
    pub fn primary_code(&self) -> c_int {
        self.code & 0xff
    }
}

/// The threading mode of SQLite in this process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Threading {
    /// Different connections can be used at the same time.
    PerConnection,
    /// Single-thread mode: only one call of SQLite at a time in the whole process.
    OneAtATime,
}

static THREADING: OnceLock<Result<Threading, Error>> = OnceLock::new();
static PROCESS_LOCK: Ordered<ReentrantMutex<()>, CONNECTION> = Ordered::new(ReentrantMutex::new(()));

/// The guard for a connection's lock, or for the process-wide lock in single-thread mode.
pub(crate) type ConnectionGuard<'a> = lock_order::OrderedGuard<ReentrantMutexGuard<'a, ()>, CONNECTION>;

/// Initialises SQLite and detects its threading mode. Later calls return the result of the first call.
///
/// Every function of this module that needs an initialised SQLite calls this. The host application must first
/// have had the opportunity to configure SQLite, so the library does not call this when it is loaded.
pub fn initialize() -> Result<(), Error> {
    THREADING.get_or_init(detect_threading).as_ref().map(|_| ()).map_err(Error::clone)
}

/// Returns the threading mode. Initialises SQLite if necessary.
pub fn threading() -> Threading {
    THREADING.get_or_init(detect_threading).as_ref().copied().unwrap_or(Threading::OneAtATime)
}

/// Returns the number of bytes that SQLite has allocated in this process. Returns 0 if the host application
/// has disabled this statistic. Also returns 0 in single-thread mode, where the call would have to wait for
/// the process-wide lock.
pub fn memory_used() -> u64 {
    if threading() == Threading::OneAtATime {
        return 0;
    }
    // SAFETY: the function has no arguments, and may be called from any thread.
    unsafe { ffi::sqlite3_memory_used() }.try_into().unwrap_or(0)
}

/// Returns the version of SQLite, in the format of `sqlite3_libversion_number`.
pub fn version_number() -> u32 {
    // SAFETY: the function has no arguments and no preconditions.
    let version = unsafe { ffi::sqlite3_libversion_number() };
    version.unsigned_abs()
}

/// Takes the process-wide lock if SQLite is in single-thread mode. Otherwise returns `None`.
pub(crate) fn process_guard() -> Option<ConnectionGuard<'static>> {
    (threading() == Threading::OneAtATime).then(|| PROCESS_LOCK.lock())
}

/// Takes a connection's `own` lock, or the process-wide lock in single-thread mode.
fn connection_guard(own: &Ordered<ReentrantMutex<()>, CONNECTION>) -> ConnectionGuard<'_> {
    match threading() {
        Threading::PerConnection => own.lock(),
        Threading::OneAtATime => PROCESS_LOCK.lock(),
    }
}

fn detect_threading() -> Result<Threading, Error> {
    // SAFETY: the function has no arguments and no preconditions.
    let version = unsafe { ffi::sqlite3_libversion_number() };
    if version < VERSION_NUMBER_MIN {
        return Err(Error::new(
            ffi::SQLITE_ERROR,
            format!("SQLite {version} is too old: dqlite needs at least {VERSION_NUMBER_MIN}"),
        ));
    }
    // Ask for serialized mode. That is SQLite's default, so it is never weaker than what the host application
    // expects. If SQLite is already initialised, the call fails and the mode stays as it is; `has_mutexes`
    // detects the actual mode afterwards. But a failed call writes a message to the application's error log,
    // so skip the call if SQLite is known to be initialised.
    if !has_allocated() {
        // SAFETY: this option has no further argument.
        unsafe { ffi::sqlite3_config(ffi::SQLITE_CONFIG_SERIALIZED) };
        memory_accounting::install();
    }
    // SAFETY: `sqlite3_initialize` may be called any number of times.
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

/// Whether SQLite has ever allocated memory, which proves that it is initialised. Always returns false if the
/// host application has disabled SQLite's memory statistics.
fn has_allocated() -> bool {
    let mut current = 0;
    let mut highest = 0;
    let operation = ffi::SQLITE_STATUS_MEMORY_USED;
    // SAFETY: `sqlite3_status` does not need SQLite to be initialised, and writes to local variables.
    let code = unsafe { ffi::sqlite3_status(operation, &mut current, &mut highest, 0) };
    code == ffi::SQLITE_OK && highest > 0
}

/// Whether SQLite uses real mutexes. In single-thread mode, `sqlite3_mutex_alloc` returns the same dummy
/// object each time.
fn has_mutexes() -> bool {
    // SAFETY: the function has no arguments and no preconditions.
    if unsafe { ffi::sqlite3_threadsafe() } == 0 {
        return false;
    }
    // SAFETY: SQLite is initialised.
    let first = unsafe { ffi::sqlite3_mutex_alloc(ffi::SQLITE_MUTEX_FAST) };
    // SAFETY: SQLite is initialised.
    let second = unsafe { ffi::sqlite3_mutex_alloc(ffi::SQLITE_MUTEX_FAST) };
    let distinct = first != second;
    // SAFETY: the mutex was allocated above and is not used elsewhere. NULL is allowed.
    unsafe { ffi::sqlite3_mutex_free(first) };
    // SAFETY: as for `first`.
    unsafe { ffi::sqlite3_mutex_free(second) };
    distinct
}

/// Copies an error message of SQLite. At most [`ERROR_TEXT_MAX`] bytes are copied, because the message may
/// quote a client's SQL. Returns an empty string for NULL, and replaces invalid UTF-8.
///
/// # Safety
/// `text` must be NULL, or a NUL-terminated string that does not change during the call.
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
