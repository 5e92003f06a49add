//! Maps the client and statement handles of the C API to their Rust objects, so that a stale handle is an
//! error rather than a crash.
//!
//! If a `dqlite_client *` were a real pointer, using it after `dqlite_client_close` would be a use after
//! free. That can happen even in a careful application, where one thread interrupts a client while another
//! thread closes it. So a handle is only a number that is cast to a pointer, and a global table maps the
//! number to the object. Numbers are never reused, so a closed or invented handle is simply not found. The
//! objects are reference-counted: a call in progress keeps its object alive even if another thread closes the
//! handle.
//!
//! After `fork`, the child must neither use nor drop the inherited objects: their locks may be held by
//! threads that exist only in the parent, and the parent still uses their sockets. A `fork` handler therefore
//! leaks the old table in the child, and replaces it with an empty table.

use std::cell::UnsafeCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use parking_lot::{Mutex, MutexGuard};

use super::{CApiError, ERROR, MISUSE, ReturnedString, catch};
use crate::client::c_session::{CSession, CallInterrupter, Interruption, PreparedStatement};
use crate::client::{Error, Row};

/// The values of the `DQLITE_CLIENT_*` result codes in `dqlite_client.h`.
pub(super) const ROW: c_int = 100;
pub(super) const DONE: c_int = 101;
const NOT_COMMITTED: c_int = 102;
const UNKNOWN: c_int = 103;

/// The object to which a `dqlite_client` handle refers.
#[derive(Default)]
pub(super) struct CClientState {
    /// The session, which one thread uses at a time. `None` after the client was closed.
    pub session: Mutex<Option<CSession>>,
    pub interrupter: CallInterrupter,
    pub failure: Mutex<CClientError>,
    pub shown_failure: ReturnedString,
}

/// The object to which a `dqlite_client_stmt` handle refers.
pub(super) struct CStatementState {
    pub client: Arc<CClientState>,
    pub execution: Mutex<Execution>,
}

/// A prepared statement with its current row, and the strings that have been returned to the application.
pub(super) struct Execution {
    pub statement: PreparedStatement,
    pub row: Option<Row>,
    /// For each column, every NUL-terminated name that has been returned to the application. The names must
    /// stay valid until the statement is finalized.
    pub names: Vec<Vec<Box<[u8]>>>,
    /// For each column of the current row, the NUL-terminated text that has been returned to the application,
    /// if any.
    pub texts: Vec<Option<Box<[u8]>>>,
}

#[derive(Clone)]
enum HandleTarget {
    Client(Arc<CClientState>),
    Statement(Arc<CStatementState>),
}

/// The error of a client call: the code to return, and the values for `dqlite_client_errcode` and
/// `dqlite_client_errmsg`.
#[derive(Debug, Default)]
pub(super) struct CClientError {
    pub code: c_int,
    /// SQLite's extended result code, or 0 if the error did not come from SQLite.
    pub sql_code: c_int,
    pub text: String,
}

/// The table of all open objects, keyed by handle. It uses the `RwLock` of the standard library, which keeps
/// no state outside of itself and so can be overwritten after `fork`.
struct HandleTable(UnsafeCell<RwLock<BTreeMap<usize, HandleTarget>>>);

// SAFETY: threads only share references to the lock. `forget_objects` overwrites the lock, but only while the
// process has a single thread.
unsafe impl Sync for HandleTable {}

static OBJECTS: HandleTable = HandleTable(UnsafeCell::new(RwLock::new(BTreeMap::new())));
static LAST_HANDLE: AtomicUsize = AtomicUsize::new(0);
/// The value of [`LAST_HANDLE`] when this process was forked. Handles up to this value belong to the parent.
static LAST_INHERITED: AtomicUsize = AtomicUsize::new(0);

/// Replaces the table with an empty one. Runs in the child after each `fork`.
extern "C" fn forget_objects() {
    LAST_INHERITED.store(LAST_HANDLE.load(Ordering::Relaxed), Ordering::Relaxed);
    // SAFETY: the child's only thread is inside `fork`, which is never called while the table is in use. So
    // nothing refers to the old table, which is leaked rather than dropped.
    unsafe { OBJECTS.0.get().write(RwLock::new(BTreeMap::new())) };
}

/// Returns the table. The reference must be used for a single lookup or change and not kept, because `fork`
/// replaces the table.
fn objects() -> &'static RwLock<BTreeMap<usize, HandleTarget>> {
    // Not a `Once`, which would block forever in a child that is forked during the initialization.
    // Registering the handler twice is harmless.
    static IS_WATCHED: AtomicBool = AtomicBool::new(false);
    if !IS_WATCHED.load(Ordering::Acquire) {
        // SAFETY: the handler stays loaded as long as the library, and neither locks nor allocates.
        let code = unsafe { libc::pthread_atfork(None, None, Some(forget_objects)) };
        IS_WATCHED.store(code == 0, Ordering::Release);
    }
    // SAFETY: see `HandleTable`.
    unsafe { &*OBJECTS.0.get() }
}

fn find<T>(handle: *const T) -> Option<HandleTarget> {
    objects().read().unwrap_or_else(PoisonError::into_inner).get(&handle.addr()).cloned()
}

impl CClientError {
    pub fn misuse(text: &str) -> CClientError {
        CClientError { code: MISUSE, sql_code: 0, text: text.into() }
    }
}

impl From<CApiError> for CClientError {
    fn from(CApiError { code, text }: CApiError) -> CClientError {
        CClientError { code, sql_code: 0, text }
    }
}

impl From<Error> for CClientError {
    fn from(error: Error) -> CClientError {
        let sql_code = error.sql().map_or(0, |error| error.code);
        let code = match &error {
            Error::NotCommitted(_) => NOT_COMMITTED,
            Error::Unknown(_) => UNKNOWN,
            Error::Misuse(_) => MISUSE,
            _ => ERROR,
        };
        CClientError { code, sql_code, text: error.to_string() }
    }
}

fn add<T>(object: HandleTarget) -> *mut T {
    // Make the handle a multiple of the word size, so that it looks like an ordinary aligned pointer.
    let handle = LAST_HANDLE.fetch_add(size_of::<usize>(), Ordering::Relaxed) + size_of::<usize>();
    objects().write().unwrap_or_else(PoisonError::into_inner).insert(handle, object);
    std::ptr::without_provenance_mut(handle)
}

/// Registers a new client with `session`, and returns its handle.
pub(super) fn add_client<T>(session: CSession) -> *mut T {
    add(HandleTarget::Client(Arc::new(CClientState {
        session: Mutex::new(Some(session)),
        ..CClientState::default()
    })))
}

/// Registers a new statement of `client`, and returns its handle.
pub(super) fn add_statement<T>(client: Arc<CClientState>, statement: PreparedStatement) -> *mut T {
    let execution = Execution { statement, row: None, names: Vec::new(), texts: Vec::new() };
    add(HandleTarget::Statement(Arc::new(CStatementState { client, execution: Mutex::new(execution) })))
}

/// Returns the client for `handle`, or `None` if the handle is not an open client.
pub(super) fn client<T>(handle: *const T) -> Option<Arc<CClientState>> {
    match find(handle) {
        Some(HandleTarget::Client(client)) => Some(client),
        _ => None,
    }
}

/// Returns the statement for `handle`, or `None` if the handle is not an open statement.
pub(super) fn statement<T>(handle: *const T) -> Option<Arc<CStatementState>> {
    match find(handle) {
        Some(HandleTarget::Statement(statement)) => Some(statement),
        _ => None,
    }
}

/// Removes an object from the table, which makes its handle invalid.
pub(super) fn remove<T>(handle: *const T) {
    let removed = objects().write().unwrap_or_else(PoisonError::into_inner).remove(&handle.addr());
    // Drop the object after the table's lock is released, because dropping may take a moment.
    drop(removed);
}

impl CClientState {
    /// Locks the session and calls `body` with it. After an error or a panic, stores the details for
    /// `dqlite_client_errmsg` and returns the error code.
    pub fn call<T>(
        &self,
        body: impl FnOnce(&mut CSession, Interruption<'_>) -> Result<T, CClientError>,
    ) -> Result<T, c_int> {
        let interruption = self.interrupter.next();
        let called = || {
            let mut session = self.lock()?;
            body(open(&mut session)?, interruption)
        };
        let result = catch(|| Ok(called())).unwrap_or_else(|panic| Err(panic.into()));
        result.map_err(|problem| self.record_error(problem))
    }

    /// Locks the session for one call, without waiting. Fails if another thread is using the client, or if
    /// the caller runs inside a tokio runtime, which must not be blocked.
    pub fn lock(&self) -> Result<MutexGuard<'_, Option<CSession>>, CClientError> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(CClientError::misuse("a task of an async runtime must not wait for the client"));
        }
        let session = self.session.try_lock();
        session.ok_or_else(|| CClientError::misuse("another thread uses the client at this moment"))
    }

    /// Stores `problem` as the client's last error, and returns its code.
    pub fn record_error(&self, problem: CClientError) -> c_int {
        let code = problem.code;
        *self.failure.lock() = problem;
        code
    }
}

/// Returns the session of a client, or an error if the client was closed.
fn open(session: &mut Option<CSession>) -> Result<&mut CSession, CClientError> {
    session.as_mut().ok_or_else(|| CClientError::misuse("the client of the statement was closed"))
}

/// Returns the error message for a handle that is not an open client.
pub(super) fn why_no_client<T>(handle: *const T) -> &'static CStr {
    if (1..=LAST_INHERITED.load(Ordering::Relaxed)).contains(&handle.addr()) {
        c"the client was opened by another process, of which this is a fork"
    } else {
        c"client is NULL, or was closed"
    }
}

/// Returns the error for the argument `name`, a handle that is NULL, closed or of the wrong type.
pub(super) fn no_object(name: &str) -> CClientError {
    CClientError::misuse(&format!("{name} is NULL, or was closed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Cause;

    #[test]
    fn an_interruption_has_the_code_for_what_is_known() {
        for (error, code) in [
            (Error::NotCommitted(Cause::Interrupted), NOT_COMMITTED),
            (Error::Unknown(Cause::Interrupted), UNKNOWN),
            (Error::Misuse("no".into()), MISUSE),
        ] {
            assert_eq!(CClientError::from(error).code, code);
        }
    }
}
