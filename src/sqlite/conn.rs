//! SQLite connection with the settings that a replicated database needs.

use std::any::Any;
use std::ffi::{CStr, CString, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, ReentrantMutex};

use super::guard::authorizer::{self, Noticed};
use super::guard::json_paths;
use super::guard::schema_check::Checked;
use super::guard::schema_load::{self, LoadGuard};
use super::{Error, Guard, Prepared, Statement, Step, ffi};
use super::{connection_guard, copy_text, initialize, version_number};
use crate::config::{COMPOUND_TERMS_MAX, EXPRESSION_DEPTH_MAX, LIKE_PATTERN_MAX, TRIGGER_DEPTH_MAX};
use crate::lock_order::{CONNECTION, Ordered};

/// `SQLITE_OPEN_EXRESCODE`, which the bindings do not contain yet. Older versions of SQLite ignore it.
const OPEN_EXRESCODE: c_int = 0x0200_0000;

/// First version of SQLite that knows `PRAGMA writable_schema=RESET`. Older ones take the word for OFF.
const RESET_VERSION_NUMBER: u32 = 3_037_000;
/// Length of a file name that is too long for every VFS.
const IMPOSSIBLE_NAME_LEN: usize = 8192;
/// Number of databases that a client may attach with an older version: one less than SQLite's default, so
/// that [`Inner::fail_to_attach`] has room.
const OLD_ATTACHED_MAX: c_int = 9;

/// Settings of a connection. As in C, it does not checkpoint when it is closed, and checks foreign keys. The
/// other settings protect the process against clients: no extensions, no FTS3 tokenizers at addresses that
/// clients choose, and, with `DEFENSIVE`, no changes of the schema table and of the tables of virtual tables,
/// whose content SQLite trusts: see [`Connection::set_may_write_schema`].
const OPTIONS: [(c_int, c_int); 5] = [
    (ffi::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1),
    (ffi::SQLITE_DBCONFIG_ENABLE_FKEY, 1),
    (ffi::SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0),
    (ffi::SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER, 0),
    (ffi::SQLITE_DBCONFIG_DEFENSIVE, 1),
];

/// Limits of SQLite for its recursion.
const LIMITS: [(c_int, c_int); 4] = [
    (ffi::SQLITE_LIMIT_EXPR_DEPTH, EXPRESSION_DEPTH_MAX),
    (ffi::SQLITE_LIMIT_COMPOUND_SELECT, COMPOUND_TERMS_MAX),
    (ffi::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, LIKE_PATTERN_MAX),
    (ffi::SQLITE_LIMIT_TRIGGER_DEPTH, TRIGGER_DEPTH_MAX),
];

/// Connection to a database. Statements may outlive it. SQLite's handle is closed when the last
/// statement is dropped, too.
#[derive(Debug)]
pub struct Connection {
    pub(super) inner: Arc<Inner>,
    pub(super) checked: Mutex<Checked>,
}

/// Means to interrupt the statement of a connection from another thread.
#[derive(Debug)]
pub struct Interrupter(Weak<Inner>);

impl Interrupter {
    /// Makes the running statement fail with `SQLITE_INTERRUPT` soon.
    pub fn interrupt(&self) {
        let Some(inner) = self.0.upgrade() else { return };
        // SAFETY: `inner` keeps the handle open. This function only sets a flag, and needs no lock.
        unsafe { ffi::sqlite3_interrupt(inner.handle) };
    }
}

/// Kind of transaction that is open on the main database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionState {
    /// No transaction.
    None,
    /// Read transaction.
    Read,
    /// Write transaction.
    Write,
}

/// Detects that the schema in a connection's cache belongs to a state of the database that was dropped.
///
/// SQLite uses its cached schema as long as the schema cookie in the database is the same. After speculative
/// transactions were dropped, others can lead to the same cookie with a different schema. So all connections
/// must read the schema again after that.
#[derive(Debug)]
pub struct SchemaEpoch {
    current: Arc<AtomicU64>,
    parsed: AtomicU64,
}

impl SchemaEpoch {
    /// Creates an object for a connection that has not read the schema yet. The database changes `current`
    /// whenever it drops a state.
    pub fn new(current: Arc<AtomicU64>) -> SchemaEpoch {
        let parsed = AtomicU64::new(current.load(Ordering::Acquire));
        SchemaEpoch { current, parsed }
    }

    /// Whether the cached schema may belong to a dropped state.
    pub fn is_stale(&self) -> bool {
        self.parsed.load(Ordering::Acquire) != self.current.load(Ordering::Acquire)
    }
}

/// Work of SQLite during which the progress hook is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Activity {
    /// SQLite compiles a statement.
    Compiling,
    /// SQLite executes a statement.
    Executing,
}

type ProgressHook = Box<dyn FnMut(Activity) -> bool + Send>;

/// Data that a connection shares with its statements.
pub(super) struct Inner {
    handle: *mut ffi::sqlite3,
    lock: Ordered<ReentrantMutex<()>, CONNECTION>,
    noticed: Noticed,
    load_guard: LoadGuard,
    progress: Mutex<Option<ProgressHook>>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    schema_epoch: OnceLock<Arc<SchemaEpoch>>,
    /// Object that the VFS needs until the handle is closed.
    _keep_alive: Option<Arc<dyn Any + Send + Sync>>,
}

// SAFETY: the handle is used only under `Inner::enter`, and by `Interrupter`, for which SQLite allows that.
unsafe impl Send for Inner {}
// SAFETY: see `Send`.
unsafe impl Sync for Inner {}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl Inner {
    /// Takes the lock of the connection.
    pub(super) fn enter(&self) -> Guard<'_> {
        connection_guard(&self.lock)
    }

    /// Returns the handle, which may be used only while the guard of [`Inner::enter`] exists.
    pub(super) fn handle(&self) -> *mut ffi::sqlite3 {
        self.handle
    }

    pub(super) fn noticed(&self) -> &Noticed {
        &self.noticed
    }

    pub(super) fn load_guard(&self) -> &LoadGuard {
        &self.load_guard
    }

    /// Returns code and message of the last error.
    pub(super) fn last_error(&self) -> Error {
        let _guard = self.enter();
        if self.noticed.take_interruption() {
            return Error::from_code(ffi::SQLITE_INTERRUPT);
        }
        // SAFETY: the handle is open, and the guard keeps other threads from using it.
        let code = unsafe { ffi::sqlite3_extended_errcode(self.handle) };
        // SAFETY: see `code`.
        let text = unsafe { ffi::sqlite3_errmsg(self.handle) };
        // SAFETY: the text is valid until the next call for this handle, which the guard prevents.
        Error::new(code, unsafe { copy_text(text) })
    }

    /// Must be called before a statement is compiled. For `is_dry_run`, see [`Statement::prepare`].
    pub(super) fn begin_compilation(&self, is_dry_run: bool) {
        // SAFETY: the handle is open, and the caller holds the lock.
        if self.noticed.savepoint_used() && unsafe { ffi::sqlite3_get_autocommit(self.handle) } != 0 {
            self.noticed.leave_transaction();
        }
        self.noticed.begin(is_dry_run);
    }

    /// Returns the error of a failed compilation, with the specific message of the authorizer if there is
    /// one.
    pub(super) fn compile_error(&self) -> Error {
        let error = self.last_error();
        match self.noticed.refusal() {
            Some(refusal) if error.primary_code() == ffi::SQLITE_AUTH => refusal,
            _ => error,
        }
    }

    pub(super) fn check(&self, code: c_int) -> Result<(), Error> {
        if code == ffi::SQLITE_OK { Ok(()) } else { Err(self.last_error()) }
    }

    /// Discards the cached schema if it may belong to a dropped state, or if [`LoadGuard`] asks for that.
    /// Does nothing inside a transaction, because the schema belongs to the state that the transaction sees.
    pub(super) fn refresh_schema(&self) -> Result<(), Error> {
        self.allow_parsing();
        let epoch = self.schema_epoch.get().filter(|epoch| epoch.is_stale());
        if epoch.is_none() && !self.load_guard.has_news() {
            return Ok(());
        }
        let _guard = self.enter();
        // SAFETY: the handle is open and locked, and the name ends with a NUL.
        if unsafe { ffi::sqlite3_txn_state(self.handle, c"main".as_ptr()) } != ffi::SQLITE_TXN_NONE {
            return Ok(());
        }
        let Some(epoch) = epoch else {
            return if self.load_guard.is_stale() { self.forget_schema() } else { Ok(()) };
        };
        // The VFS refuses its locks while the epoch is stale, and some versions of ATTACH read the schema.
        let stale = epoch.parsed.swap(epoch.current.load(Ordering::Acquire), Ordering::AcqRel);
        self.forget_schema().inspect_err(|_| epoch.parsed.store(stale, Ordering::Release))
    }

    /// Discards the cached schema, so that the next statement reads it. The caller must hold the lock.
    pub(super) fn forget_schema(&self) -> Result<(), Error> {
        if version_number() < RESET_VERSION_NUMBER {
            return self.fail_to_attach().inspect(|()| self.load_guard.forget());
        }
        // RESET also turns the setting off.
        let is_writable = self.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, -1)?;
        self.check(self.execute_own(c"PRAGMA writable_schema=RESET"))?;
        self.load_guard.forget();
        self.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, is_writable).map(drop)
    }

    /// Attaches a file that cannot be opened, after which SQLite discards all cached schemas. Before 3.37
    /// this is the only way that needs no write, and keeps temporary tables and an open transaction.
    fn fail_to_attach(&self) -> Result<(), Error> {
        let name = "x".repeat(IMPOSSIBLE_NAME_LEN);
        let attach = CString::new(format!("ATTACH '{name}' AS {name}")).expect("the text has no NUL");
        self.set_limit(ffi::SQLITE_LIMIT_ATTACHED, OLD_ATTACHED_MAX + 1);
        let code = self.execute_own(&attach);
        self.set_limit(ffi::SQLITE_LIMIT_ATTACHED, OLD_ATTACHED_MAX);
        if code & 0xff == ffi::SQLITE_CANTOPEN { Ok(()) } else { Err(self.last_error()) }
    }

    /// Executes a statement that clients may not execute. The caller must hold the lock.
    pub(super) fn execute_own(&self, sql: &CStr) -> c_int {
        self.allow_parsing();
        self.noticed.as_library(|| {
            // SAFETY: the handle is open and locked. Callback and message may be NULL.
            unsafe { ffi::sqlite3_exec(self.handle, sql.as_ptr(), None, ptr::null_mut(), ptr::null_mut()) }
        })
    }

    /// Turns an option on (1) or off (0), or leaves it (-1). Returns its value. The caller must hold the
    /// lock.
    fn option(&self, option: c_int, mut value: c_int) -> Result<c_int, Error> {
        // SAFETY: the handle is open and locked. The options of this file take an int and a pointer to int.
        self.check(unsafe { ffi::sqlite3_db_config(self.handle, option, value, &raw mut value) })?;
        Ok(value)
    }

    /// Sets a limit, and returns its earlier value. The caller must hold the lock.
    pub(super) fn set_limit(&self, limit: c_int, value: c_int) -> c_int {
        // SAFETY: the handle is open and locked. SQLite ignores unknown limits.
        unsafe { ffi::sqlite3_limit(self.handle, limit, value) }
    }

    /// Calls the progress hook. Returns whether the statement must be interrupted.
    pub(super) fn run_progress_hook(&self, activity: Activity) -> bool {
        // The hook is removed during its call, so that it can install another one.
        let Some(mut hook) = self.progress.lock().take() else { return false };
        let answer = catch_unwind(AssertUnwindSafe(|| hook(activity)));
        self.progress.lock().get_or_insert(hook);
        answer.unwrap_or_else(|payload| {
            *self.panic.lock() = Some(payload);
            true
        })
    }

    /// Continues a panic of the progress hook, which must not unwind through SQLite.
    pub(super) fn resume_hook_panic(&self) {
        if let Some(payload) = self.panic.lock().take() {
            resume_unwind(payload);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let _guard = connection_guard(&self.lock);
        // SAFETY: no other code has the handle, because every statement owns an `Arc` of this object.
        unsafe { ffi::sqlite3_close(self.handle) };
    }
}

impl Connection {
    /// Opens an existing database of the given VFS and configures the connection. `keep_alive` is dropped
    /// after the handle was closed.
    pub fn open(
        file: &CStr,
        vfs: &CStr,
        keep_alive: Option<Arc<dyn Any + Send + Sync>>,
    ) -> Result<Connection, Error> {
        initialize()?;
        let process = super::process_guard();
        let mut handle = ptr::null_mut();
        // The application may have enabled shared caches, which would change the isolation of transactions.
        let private = ffi::SQLITE_OPEN_NOMUTEX | ffi::SQLITE_OPEN_PRIVATECACHE;
        let flags = ffi::SQLITE_OPEN_READWRITE | private | OPEN_EXRESCODE;
        // SAFETY: both names end with a NUL, and the result is written to a local variable.
        let code = unsafe { ffi::sqlite3_open_v2(file.as_ptr(), &mut handle, flags, vfs.as_ptr()) };
        if handle.is_null() {
            return Err(Error::from_code(code));
        }
        drop(process);
        let connection = Connection {
            inner: Arc::new(Inner {
                handle,
                lock: Ordered::default(),
                noticed: Noticed::default(),
                load_guard: LoadGuard::default(),
                progress: Mutex::new(None),
                panic: Mutex::new(None),
                schema_epoch: OnceLock::new(),
                _keep_alive: keep_alive,
            }),
            checked: Mutex::default(),
        };
        connection.inner.check(code)?;
        connection.configure()?;
        Ok(connection)
    }

    fn configure(&self) -> Result<(), Error> {
        let _guard = self.inner.enter();
        let handle = self.inner.handle;
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_extended_result_codes(handle, 1) };
        if version_number() < RESET_VERSION_NUMBER {
            self.inner.set_limit(ffi::SQLITE_LIMIT_ATTACHED, OLD_ATTACHED_MAX);
        }
        for (limit, value) in LIMITS {
            self.inner.set_limit(limit, value);
        }
        let inner = Arc::as_ptr(&self.inner).cast_mut();
        let check_row = Some(schema_load::check_row as _);
        // SAFETY: the `Arc` outlives the handle.
        self.inner.check(unsafe {
            ffi::sqlite3_trace_v2(handle, ffi::SQLITE_TRACE_ROW, check_row, inner.cast())
        })?;
        let is_malformed = self.turn_syncs_off()?;
        // `PRAGMA wal_autocheckpoint` keeps SQLite's default, which clients see in C, too. It has no effect,
        // because the VFS refuses the lock for checkpoints.
        for (option, on) in OPTIONS {
            self.inner.option(option, on)?;
        }
        self.remove_fts3_tokenizer()?;
        // SAFETY: the handle is open and locked.
        self.inner.check(unsafe { json_paths::bound_paths(handle) })?;
        if is_malformed {
            self.inner.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, 0)?;
            self.inner.forget_schema()?;
        }
        // SAFETY: the `Arc` outlives the handle.
        let code = unsafe { ffi::sqlite3_set_authorizer(handle, Some(authorizer::authorize), inner.cast()) };
        self.inner.check(code)
    }

    /// Turns syncs off, for which SQLite reads the schema. If that is malformed, reads it with
    /// `writable_schema` and returns true. Such a database must open, so that a client can repair it.
    fn turn_syncs_off(&self) -> Result<bool, Error> {
        let execute = || self.execute(b"PRAGMA synchronous=OFF");
        match execute() {
            // The second code is that of several definitions which `LoadGuard` has refused.
            Err(error) if matches!(error.primary_code(), ffi::SQLITE_CORRUPT | ffi::SQLITE_TOOBIG) => {
                self.inner.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)?;
                execute().map(|()| true)
            }
            executed => executed.map(|()| false),
        }
    }

    /// Lets SQLite ask the VFS for the addresses of pages (`xFetch`) instead of copies. Nothing is mapped, so
    /// any size above 0 does.
    pub(crate) fn read_pages_in_place(&self) -> Result<(), Error> {
        let _guard = self.inner.enter();
        self.inner.check(self.inner.execute_own(c"PRAGMA main.mmap_size=1"))
    }

    /// Sets whether the client may set `writable_schema` and `schema_version`, and write to the tables behind
    /// virtual tables. Such a client can corrupt its database, as with plain SQLite.
    pub fn set_may_write_schema(&self, may_write_schema: bool) -> Result<(), Error> {
        let _guard = self.inner.enter();
        self.inner.option(ffi::SQLITE_DBCONFIG_DEFENSIVE, c_int::from(!may_write_schema))?;
        self.inner.noticed.set_may_write_schema(may_write_schema);
        Ok(())
    }

    /// Removes the function that returns the address of a tokenizer and installs tokenizers at any address.
    /// SQLite's setting for it does not prevent this if the address is a parameter, which clients can send.
    fn remove_fts3_tokenizer(&self) -> Result<(), Error> {
        let handle = self.inner.handle;
        let name = c"fts3_tokenizer".as_ptr();
        for count in [1, 2] {
            let data = ptr::null_mut();
            let encoding = ffi::SQLITE_UTF8;
            // SAFETY: the handle is open and locked. Without callbacks, this call deletes the function if it
            // exists.
            let code = unsafe {
                ffi::sqlite3_create_function_v2(handle, name, count, encoding, data, None, None, None, None)
            };
            self.inner.check(code)?;
        }
        Ok(())
    }

    /// Compiles the first statement of `sql`, which need not be UTF-8. Returns no statement if the text
    /// contains only blanks and comments. A NUL ends the text, as in C.
    pub fn prepare(&self, sql: &[u8]) -> Result<Prepared, Error> {
        Statement::prepare(&self.inner, sql, false)
    }

    /// Compiles like [`Connection::prepare`], but without side effects. Pragmas take effect while SQLite
    /// compiles them, so [`Statement::acting`] must compile them again before they run.
    pub fn prepare_dry_run(&self, sql: &[u8]) -> Result<Prepared, Error> {
        Statement::prepare(&self.inner, sql, true)
    }

    /// Executes all statements of `sql` and discards their rows.
    pub fn execute(&self, sql: &[u8]) -> Result<(), Error> {
        let mut rest = sql;
        while !rest.is_empty() {
            let Prepared { statement, tail_offset } = self.prepare(rest)?;
            rest = &rest[tail_offset..];
            match statement {
                Some(mut statement) => while statement.step()? == Step::Row {},
                None if tail_offset == 0 => break,
                None => {}
            }
        }
        Ok(())
    }

    /// Whether no explicit transaction is open.
    pub fn autocommit(&self) -> bool {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_get_autocommit(self.inner.handle) != 0 }
    }

    /// Returns the kind of transaction that is open on the main database.
    pub fn transaction_state(&self) -> TransactionState {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked, and the name ends with a NUL.
        match unsafe { ffi::sqlite3_txn_state(self.inner.handle, c"main".as_ptr()) } {
            ffi::SQLITE_TXN_WRITE => TransactionState::Write,
            ffi::SQLITE_TXN_READ => TransactionState::Read,
            _ => TransactionState::None,
        }
    }

    /// Whether a write transaction is open on the database with this name in the connection.
    pub(super) fn writes_to(&self, schema: &[u8]) -> bool {
        let Ok(schema) = CString::new(schema) else { return false };
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked, and the name ends with a NUL.
        unsafe { ffi::sqlite3_txn_state(self.inner.handle, schema.as_ptr()) == ffi::SQLITE_TXN_WRITE }
    }

    /// Whether the connection may have temporary views, triggers or generated columns.
    pub fn has_temporary_definitions(&self) -> bool {
        self.inner.noticed().has_temporary_definitions()
    }

    /// Returns the row id of the last successful INSERT.
    pub fn last_insert_rowid(&self) -> i64 {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_last_insert_rowid(self.inner.handle) }
    }

    /// Sets the result of [`Connection::last_insert_rowid`].
    pub fn set_last_insert_rowid(&self, id: i64) {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_set_last_insert_rowid(self.inner.handle, id) }
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE changed.
    pub fn changes(&self) -> u64 {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        let changes = unsafe { ffi::sqlite3_changes(self.inner.handle) };
        u64::try_from(changes).unwrap_or(0)
    }

    /// Returns the number of rows that were changed since the connection was opened, also by triggers. The
    /// number may begin again at 0.
    pub fn total_changes(&self) -> u64 {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        let changes = unsafe { ffi::sqlite3_total_changes(self.inner.handle) };
        u64::from(changes as u32)
    }

    /// Returns code and message of the last error on this connection.
    #[cfg(test)]
    pub fn last_error(&self) -> Error {
        self.inner.last_error()
    }

    /// Calls `hook` about every `opcodes` instructions of SQLite's virtual machine, and while statements are
    /// compiled. If it returns true, the statement fails with `SQLITE_INTERRUPT`. If it panics, the statement
    /// is interrupted, too, and the panic continues when SQLite returns.
    pub fn set_progress_hook(&self, opcodes: c_int, hook: impl FnMut(Activity) -> bool + Send + 'static) {
        let _guard = self.inner.enter();
        *self.inner.progress.lock() = Some(Box::new(hook));
        let inner: *const Inner = Arc::as_ptr(&self.inner);
        // SAFETY: the handle is open and locked. The `Arc` outlives the handle and the hook.
        unsafe {
            ffi::sqlite3_progress_handler(self.inner.handle, opcodes, Some(progress), inner.cast_mut().cast())
        };
    }

    /// Returns the means to interrupt a statement from another thread.
    pub fn interrupter(&self) -> Interrupter {
        Interrupter(Arc::downgrade(&self.inner))
    }

    /// Removes the progress hook.
    #[cfg(test)]
    pub fn clear_progress_hook(&self) {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_progress_handler(self.inner.handle, 0, None, ptr::null_mut()) };
        *self.inner.progress.lock() = None;
    }

    /// Sets the object that detects dropped states. Only the first call for a connection has an effect.
    pub(crate) fn follow(&self, epoch: Arc<SchemaEpoch>) {
        self.inner.schema_epoch.get_or_init(|| epoch);
    }

    /// Takes the lock of the connection, for steps that must happen between two statements.
    pub(crate) fn enter(&self) -> Guard<'_> {
        self.inner.enter()
    }

    /// Returns the open file of the main database. It is valid as long as the connection is open.
    pub(crate) fn main_file(&self) -> Result<*mut ffi::sqlite3_file, Error> {
        let _guard = self.inner.enter();
        let mut file: *mut ffi::sqlite3_file = ptr::null_mut();
        // SAFETY: the handle is open and locked. This operation writes a pointer to the given address.
        let code = unsafe {
            ffi::sqlite3_file_control(
                self.inner.handle,
                c"main".as_ptr(),
                ffi::SQLITE_FCNTL_FILE_POINTER,
                (&raw mut file).cast(),
            )
        };
        self.inner.check(code)?;
        Ok(file)
    }
}

/// # Safety
/// `inner` must be the pointer that [`Connection::set_progress_hook`] has registered.
unsafe extern "C" fn progress(inner: *mut c_void) -> c_int {
    // SAFETY: the connection that executes the statement owns it.
    let inner = unsafe { &*inner.cast::<Inner>() };
    c_int::from(inner.run_progress_hook(Activity::Executing))
}
