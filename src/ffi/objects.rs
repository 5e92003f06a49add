//! Objects of the C client. C gets a number in the form of a pointer, and this table has the object behind
//! it. A number is never used again, so a closed or invented handle is found out without touching its memory.
//!
//! An object stays in memory while a call uses it, also if another thread closes it meanwhile.
//!
//! A forked child starts with an empty table. Threads of the parent may have held any lock at that moment,
//! and the sockets belong to the parent, so the child neither looks at the inherited objects nor drops them.

use std::cell::UnsafeCell;
use std::collections::BTreeMap;
use std::ffi::{CStr, c_int};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock};

use parking_lot::{Mutex, MutexGuard};

use super::{ERROR, Failure, MISUSE, ShownText, catch};
use crate::client::c_session::{CSession, Interrupter, Interruption, PreparedStatement};
use crate::client::{Error, Row};

/// Values of the codes in `dqlite_client.h`.
pub(super) const ROW: c_int = 100;
pub(super) const DONE: c_int = 101;
const NOT_COMMITTED: c_int = 102;
const UNKNOWN: c_int = 103;

/// Object behind a `dqlite_client`.
#[derive(Default)]
pub(super) struct Connected {
    /// Session, which one thread uses at a time. `None` after the client was closed.
    pub session: Mutex<Option<CSession>>,
    pub interrupter: Interrupter,
    pub failure: Mutex<Problem>,
    pub shown_failure: ShownText,
}

/// Object behind a `dqlite_client_stmt`.
pub(super) struct Prepared {
    pub client: Arc<Connected>,
    pub execution: Mutex<Execution>,
}

/// Statement with its current row.
pub(super) struct Execution {
    pub statement: PreparedStatement,
    pub row: Option<Row>,
    /// All names of each column that C has seen, with a NUL at the end.
    pub names: Vec<Vec<Box<[u8]>>>,
    /// Texts of the row, with a NUL at the end, in the form in which C has seen them.
    pub texts: Vec<Option<Box<[u8]>>>,
}

#[derive(Clone)]
enum Object {
    Client(Arc<Connected>),
    Statement(Arc<Prepared>),
}

/// Error of a call.
#[derive(Debug, Default)]
pub(super) struct Problem {
    pub code: c_int,
    /// Extended result code of SQLite, or 0.
    pub sql_code: c_int,
    pub text: String,
}

/// Objects by their handles. The lock is that of the standard library, which has no state outside of itself.
struct Table(UnsafeCell<RwLock<BTreeMap<usize, Object>>>);

// SAFETY: threads share only the lock. `forget_objects` replaces it while the process has a single thread.
unsafe impl Sync for Table {}

static OBJECTS: Table = Table(UnsafeCell::new(RwLock::new(BTreeMap::new())));
static LAST_HANDLE: AtomicUsize = AtomicUsize::new(0);
/// Value of [`LAST_HANDLE`] when this process was forked.
static LAST_INHERITED: AtomicUsize = AtomicUsize::new(0);

/// Runs in the child after each fork.
extern "C" fn forget_objects() {
    LAST_INHERITED.store(LAST_HANDLE.load(Ordering::Relaxed), Ordering::Relaxed);
    // SAFETY: the only thread of the child is inside of `fork`, which no holder of the lock calls. So nothing
    // refers to the old table, which is not dropped.
    unsafe { OBJECTS.0.get().write(RwLock::new(BTreeMap::new())) };
}

/// Returns the table. Must not be kept beyond one look-up or change.
fn objects() -> &'static RwLock<BTreeMap<usize, Object>> {
    // A `Once` would block a child that is forked while it runs. A second registration does no harm.
    static IS_WATCHED: AtomicBool = AtomicBool::new(false);
    if !IS_WATCHED.load(Ordering::Acquire) {
        // SAFETY: the function stays loaded with the library, and neither locks nor allocates.
        let code = unsafe { libc::pthread_atfork(None, None, Some(forget_objects)) };
        IS_WATCHED.store(code == 0, Ordering::Release);
    }
    // SAFETY: see `Table`.
    unsafe { &*OBJECTS.0.get() }
}

fn find<T>(handle: *const T) -> Option<Object> {
    objects().read().unwrap_or_else(PoisonError::into_inner).get(&handle.addr()).cloned()
}

impl Problem {
    pub fn misuse(text: &str) -> Problem {
        Problem { code: MISUSE, sql_code: 0, text: text.into() }
    }
}

impl From<Failure> for Problem {
    fn from(Failure { code, text }: Failure) -> Problem {
        Problem { code, sql_code: 0, text }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let sql_code = error.sql().map_or(0, |error| error.code);
        let code = match &error {
            Error::NotCommitted(_) => NOT_COMMITTED,
            Error::Unknown(_) => UNKNOWN,
            Error::Misuse(_) => MISUSE,
            _ => ERROR,
        };
        Problem { code, sql_code, text: error.to_string() }
    }
}

fn add<T>(object: Object) -> *mut T {
    // A multiple of the word size, as for any other pointer.
    let handle = LAST_HANDLE.fetch_add(size_of::<usize>(), Ordering::Relaxed) + size_of::<usize>();
    objects().write().unwrap_or_else(PoisonError::into_inner).insert(handle, object);
    std::ptr::without_provenance_mut(handle)
}

/// Adds a client with its session and returns its handle.
pub(super) fn add_client<T>(session: CSession) -> *mut T {
    add(Object::Client(Arc::new(Connected { session: Mutex::new(Some(session)), ..Connected::default() })))
}

/// Adds a statement and returns its handle.
pub(super) fn add_statement<T>(client: Arc<Connected>, statement: PreparedStatement) -> *mut T {
    let execution = Execution { statement, row: None, names: Vec::new(), texts: Vec::new() };
    add(Object::Statement(Arc::new(Prepared { client, execution: Mutex::new(execution) })))
}

/// Returns the client of a handle, or `None` if it is not open.
pub(super) fn client<T>(handle: *const T) -> Option<Arc<Connected>> {
    match find(handle) {
        Some(Object::Client(client)) => Some(client),
        _ => None,
    }
}

/// Returns the statement of a handle, or `None` if it does not exist.
pub(super) fn statement<T>(handle: *const T) -> Option<Arc<Prepared>> {
    match find(handle) {
        Some(Object::Statement(statement)) => Some(statement),
        _ => None,
    }
}

/// Removes an object, so that its handle is invalid.
pub(super) fn remove<T>(handle: *const T) {
    let removed = objects().write().unwrap_or_else(PoisonError::into_inner).remove(&handle.addr());
    // Its memory is freed without the lock, because this may take a moment.
    drop(removed);
}

impl Connected {
    /// Calls a function with the session, and stores the error if it fails.
    pub fn call<T>(
        &self,
        body: impl FnOnce(&mut CSession, Interruption<'_>) -> Result<T, Problem>,
    ) -> Result<T, c_int> {
        let interruption = self.interrupter.next();
        let called = || {
            let mut session = self.lock()?;
            body(open(&mut session)?, interruption)
        };
        let result = catch(|| Ok(called())).unwrap_or_else(|panic| Err(panic.into()));
        result.map_err(|problem| self.note(problem))
    }

    /// Locks the session for a call. Refuses it if another thread is inside of one.
    pub fn lock(&self) -> Result<MutexGuard<'_, Option<CSession>>, Problem> {
        if tokio::runtime::Handle::try_current().is_ok() {
            return Err(Problem::misuse("a task of an async runtime must not wait for the client"));
        }
        let session = self.session.try_lock();
        session.ok_or_else(|| Problem::misuse("another thread uses the client at this moment"))
    }

    /// Stores the error of a call and returns its code.
    pub fn note(&self, problem: Problem) -> c_int {
        let code = problem.code;
        *self.failure.lock() = problem;
        code
    }
}

/// Returns the session of a client, or an error if the client was closed.
fn open(session: &mut Option<CSession>) -> Result<&mut CSession, Problem> {
    session.as_mut().ok_or_else(|| Problem::misuse("the client of the statement was closed"))
}

/// Returns why a handle has no client.
pub(super) fn why_no_client<T>(handle: *const T) -> &'static CStr {
    match (1..=LAST_INHERITED.load(Ordering::Relaxed)).contains(&handle.addr()) {
        true => c"the client was opened by another process, of which this is a fork",
        false => c"client is NULL, or was closed",
    }
}

/// Error of a call whose handle is NULL, closed or of another type.
pub(super) fn no_object(name: &str) -> Problem {
    Problem::misuse(&format!("{name} is NULL, or was closed"))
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
            assert_eq!(Problem::from(error).code, code);
        }
    }
}
