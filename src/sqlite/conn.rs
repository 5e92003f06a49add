//! Opens SQLite connections, and configures them to run the SQL of untrusted clients on a replicated
//! database.
//!
//! [`SqliteConnection`] is a safe wrapper around a `sqlite3` handle, and locks the handle for every call. The
//! node runs inside another program's process, and SQLite's defaults assume that its SQL can be trusted. So
//! [`SqliteConnection::open`] turns off dangerous features such as loading extensions, limits SQLite's
//! recursion, and installs the checks of the `guard` module. It also turns off SQLite's `fsync` calls and the
//! WAL checkpoint that SQLite runs when a connection closes, because durability comes from the Raft log.
//!
//! Replication adds one more problem. The leader executes transactions before Raft has committed them, and
//! has to drop them if it loses the leadership. If a dropped transaction has created a table, for example, a
//! connection could keep that table in its cached schema although it does not exist. [`SchemaEpoch`] detects
//! that, and makes the connection read its schema again.

use std::any::Any;
use std::ffi::{CStr, CString, c_int, c_void};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr;
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::{Mutex, ReentrantMutex};

use super::guard::authorizer::{self, AuthorizerState};
use super::guard::json_paths;
use super::guard::schema_check::Checked;
use super::guard::schema_load::{self, LoadGuard};
use super::{CompiledText, ConnectionGuard, Error, SqliteStatement, SqliteStep, ffi};
use super::{connection_guard, copy_text, initialize, version_number};
use crate::config::{COMPOUND_TERMS_MAX, EXPRESSION_DEPTH_MAX, LIKE_PATTERN_MAX, TRIGGER_DEPTH_MAX};
use crate::lock_order::{CONNECTION, Ordered};

/// `SQLITE_OPEN_EXRESCODE`, which the bindings do not contain yet. Older versions of SQLite ignore it.
const OPEN_EXRESCODE: c_int = 0x0200_0000;

/// The first version of SQLite that knows `PRAGMA writable_schema=RESET`. Older versions take RESET to mean
/// OFF.
const RESET_VERSION_NUMBER: u32 = 3_037_000;
/// The length of a file name that is too long for every VFS. See [`Inner::fail_to_attach`].
const IMPOSSIBLE_NAME_LEN: usize = 8192;
/// The number of databases that a client may attach if SQLite is older than [`RESET_VERSION_NUMBER`]. It is
/// one less than SQLite's default, so that [`Inner::fail_to_attach`] always has a free slot.
const OLD_ATTACHED_MAX: c_int = 9;

/// The `sqlite3_db_config` options of every connection.
///
/// As in C dqlite, a connection does not checkpoint when it is closed, and it enforces foreign keys. The
/// other options protect the process against clients. Clients cannot load extensions, or install FTS3
/// tokenizers at addresses of their choice. `DEFENSIVE` forbids writes to the schema table and to the shadow
/// tables of virtual tables, whose content SQLite trusts. [`SqliteConnection::set_may_write_schema`] lifts
/// that last restriction.
const OPTIONS: [(c_int, c_int); 5] = [
    (ffi::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1),
    (ffi::SQLITE_DBCONFIG_ENABLE_FKEY, 1),
    (ffi::SQLITE_DBCONFIG_ENABLE_LOAD_EXTENSION, 0),
    (ffi::SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER, 0),
    (ffi::SQLITE_DBCONFIG_DEFENSIVE, 1),
];

/// The `sqlite3_limit` values that bound SQLite's recursion.
const LIMITS: [(c_int, c_int); 4] = [
    (ffi::SQLITE_LIMIT_EXPR_DEPTH, EXPRESSION_DEPTH_MAX),
    (ffi::SQLITE_LIMIT_COMPOUND_SELECT, COMPOUND_TERMS_MAX),
    (ffi::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, LIKE_PATTERN_MAX),
    (ffi::SQLITE_LIMIT_TRIGGER_DEPTH, TRIGGER_DEPTH_MAX),
];

/// A connection to a SQLite database. Its statements may outlive it: the SQLite handle is closed only when
/// the connection and all its statements are dropped.
#[derive(Debug)]
pub struct SqliteConnection {
    pub(super) inner: Arc<Inner>,
    pub(super) checked: Mutex<Checked>,
}

/// A handle with which another thread can interrupt a connection's running statement. It does not keep the
/// connection open.
#[derive(Debug)]
pub struct StatementInterrupter(Weak<Inner>);

impl StatementInterrupter {
    /// Makes the running statement fail with `SQLITE_INTERRUPT` soon.
    pub fn interrupt(&self) {
        let Some(inner) = self.0.upgrade() else { return };
        // SAFETY: `inner` keeps the handle open. `sqlite3_interrupt` only sets a flag, and needs no lock.
        unsafe { ffi::sqlite3_interrupt(inner.handle) };
    }
}

/// The kind of transaction that is open on the main database, as `sqlite3_txn_state` reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqliteTransactionState {
    /// No transaction holds a lock. This is also the state after a deferred BEGIN, until the first read.
    None,
    /// A transaction has read the database, and has not written.
    Read,
    /// A transaction holds the write lock.
    Write,
}

/// Detects that a connection's cached schema belongs to a state of the database that has been dropped.
///
/// SQLite trusts its cached schema as long as the schema cookie in the database is unchanged. But uncommitted
/// transactions can be dropped, and other transactions can then reach the same cookie with a different
/// schema. For example, the leader executes `CREATE TABLE a`, which sets the cookie to 8, and loses its
/// leadership. The next leader commits `CREATE TABLE b`, which also sets the cookie to 8. So whenever a state
/// is dropped, the database advances a counter, and all connections must read the schema again.
#[derive(Debug)]
pub struct SchemaEpoch {
    current: Arc<AtomicU64>,
    parsed: AtomicU64,
}

impl SchemaEpoch {
    /// Creates the detector for a connection that has not read the schema yet. `current` is the counter that
    /// the database advances whenever it drops a state.
    pub fn new(current: Arc<AtomicU64>) -> SchemaEpoch {
        let parsed = AtomicU64::new(current.load(Ordering::Acquire));
        SchemaEpoch { current, parsed }
    }

    /// Whether the cached schema may belong to a dropped state.
    pub fn is_stale(&self) -> bool {
        self.parsed.load(Ordering::Acquire) != self.current.load(Ordering::Acquire)
    }
}

/// The kind of work that SQLite is doing when the progress hook is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookActivity {
    /// SQLite is compiling a statement. The authorizer calls the hook.
    Compiling,
    /// SQLite is executing a statement. Its progress handler calls the hook.
    Executing,
}

type ProgressHook = Box<dyn FnMut(HookActivity) -> bool + Send>;

/// The SQLite handle and the related state, which a connection shares with its statements.
pub(super) struct Inner {
    handle: *mut ffi::sqlite3,
    lock: Ordered<ReentrantMutex<()>, CONNECTION>,
    noticed: AuthorizerState,
    load_guard: LoadGuard,
    progress: Mutex<Option<ProgressHook>>,
    /// The statement that [`Inner::step`] is executing, or null.
    stepping: AtomicPtr<ffi::sqlite3_stmt>,
    panic: Mutex<Option<Box<dyn Any + Send>>>,
    schema_epoch: OnceLock<Arc<SchemaEpoch>>,
    /// An object that the VFS needs until the handle is closed.
    _keep_alive: Option<Arc<dyn Any + Send + Sync>>,
}

// SAFETY: the handle is used only under the lock of `Inner::enter`. The exception is `StatementInterrupter`,
// and SQLite allows `sqlite3_interrupt` from any thread.
unsafe impl Send for Inner {}
// SAFETY: as for `Send`.
unsafe impl Sync for Inner {}

impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").field("handle", &self.handle).finish_non_exhaustive()
    }
}

impl Inner {
    /// Takes the lock of the connection.
    pub(super) fn enter(&self) -> ConnectionGuard<'_> {
        connection_guard(&self.lock)
    }

    /// Returns the handle, which may be used only while the guard of [`Inner::enter`] exists.
    pub(super) fn handle(&self) -> *mut ffi::sqlite3 {
        self.handle
    }

    pub(super) fn noticed(&self) -> &AuthorizerState {
        &self.noticed
    }

    pub(super) fn load_guard(&self) -> &LoadGuard {
        &self.load_guard
    }

    /// Returns the code and the message of the connection's last error.
    pub(super) fn last_error(&self) -> Error {
        let _guard = self.enter();
        if self.noticed.take_interruption() {
            return Error::from_code(ffi::SQLITE_INTERRUPT);
        }
        // SAFETY: the handle is open, and the guard keeps other threads from using it.
        let code = unsafe { ffi::sqlite3_extended_errcode(self.handle) };
        // SAFETY: as for `code`.
        let text = unsafe { ffi::sqlite3_errmsg(self.handle) };
        // SAFETY: the text is valid until the next call for this handle, which the guard prevents.
        Error::new(code, unsafe { copy_text(text) })
    }

    /// Resets the authorizer's state. Must be called before a statement is compiled.
    /// [`SqliteStatement::prepare`] explains `is_dry_run`.
    pub(super) fn begin_compilation(&self, is_dry_run: bool) {
        self.forget_ended_savepoints();
        self.noticed.begin(is_dry_run);
    }

    /// Tells the authorizer if the transaction that has used a savepoint is over. The caller must hold the
    /// lock.
    pub(super) fn forget_ended_savepoints(&self) {
        if self.noticed.savepoint_used() && self.autocommit() {
            self.noticed.leave_transaction();
        }
    }

    /// Whether no explicit transaction is open. The caller must hold the lock.
    pub(super) fn autocommit(&self) -> bool {
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_get_autocommit(self.handle) != 0 }
    }

    /// Returns the error of a failed compilation. If the authorizer has refused the statement with a specific
    /// message, that message replaces SQLite's.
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

    /// Discards the cached schema if it may belong to a dropped state, or if [`LoadGuard`] wants to forget
    /// old definitions. Does nothing inside a transaction, because the cached schema then matches the state
    /// that the transaction sees.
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
        // Update the epoch first. The VFS refuses locks while the epoch is stale, and discarding the schema
        // may need a lock, because ATTACH reads the schema in some versions of SQLite.
        let stale = epoch.parsed.swap(epoch.current.load(Ordering::Acquire), Ordering::AcqRel);
        self.forget_schema().inspect_err(|_| epoch.parsed.store(stale, Ordering::Release))
    }

    /// Discards the cached schema, so that the next statement reads the schema again. The caller must hold
    /// the lock.
    pub(super) fn forget_schema(&self) -> Result<(), Error> {
        if version_number() < RESET_VERSION_NUMBER {
            self.fail_to_attach()?;
            self.load_guard.forget();
            return Ok(());
        }
        // RESET also turns `writable_schema` off, so save and restore that setting.
        let is_writable = self.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, -1)?;
        self.check(self.execute_own(c"PRAGMA writable_schema=RESET"))?;
        self.load_guard.forget();
        self.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, is_writable)?;
        Ok(())
    }

    /// Tries to attach a file that cannot be opened, because SQLite discards all cached schemas after a
    /// failed ATTACH. Before SQLite 3.37, this is the only way to do so that needs no write, and that keeps
    /// temporary tables and an open transaction.
    fn fail_to_attach(&self) -> Result<(), Error> {
        let name = "x".repeat(IMPOSSIBLE_NAME_LEN);
        let attach = CString::new(format!("ATTACH '{name}' AS {name}")).expect("the text has no NUL");
        self.set_limit(ffi::SQLITE_LIMIT_ATTACHED, OLD_ATTACHED_MAX + 1);
        let code = self.execute_own(&attach);
        self.set_limit(ffi::SQLITE_LIMIT_ATTACHED, OLD_ATTACHED_MAX);
        if code & 0xff == ffi::SQLITE_CANTOPEN { Ok(()) } else { Err(self.last_error()) }
    }

    /// Executes SQL of our own, bypassing the authorizer that restricts clients. Returns SQLite's result
    /// code. The caller must hold the lock.
    pub(super) fn execute_own(&self, sql: &CStr) -> c_int {
        self.allow_parsing();
        self.noticed.as_library(|| {
            // SAFETY: the handle is open and locked. The callback and the pointer for the message may be
            // NULL.
            unsafe { ffi::sqlite3_exec(self.handle, sql.as_ptr(), None, ptr::null_mut(), ptr::null_mut()) }
        })
    }

    /// Turns a `sqlite3_db_config` option on (1) or off (0), or leaves it unchanged (-1). Returns the
    /// resulting value. The caller must hold the lock.
    fn option(&self, option: c_int, mut value: c_int) -> Result<c_int, Error> {
        // SAFETY: the handle is open and locked. All options that this file uses take an int and a pointer to
        // an int.
        self.check(unsafe { ffi::sqlite3_db_config(self.handle, option, value, &raw mut value) })?;
        Ok(value)
    }

    /// Calls `sqlite3_limit`, and returns the previous value of the limit. The caller must hold the lock.
    pub(super) fn set_limit(&self, limit: c_int, value: c_int) -> c_int {
        // SAFETY: the handle is open and locked. SQLite ignores unknown limits.
        unsafe { ffi::sqlite3_limit(self.handle, limit, value) }
    }

    /// Calls `sqlite3_step`, and returns its result code.
    ///
    /// # Safety
    /// `statement` must be a valid statement of this connection, and the caller must hold the lock.
    pub(super) unsafe fn step(&self, statement: *mut ffi::sqlite3_stmt) -> c_int {
        let outer = self.stepping.load(Ordering::Relaxed);
        self.stepping.store(statement, Ordering::Relaxed);
        // SAFETY: guaranteed by the caller.
        let code = unsafe { ffi::sqlite3_step(statement) };
        self.stepping.store(outer, Ordering::Relaxed);
        code
    }

    /// Whether the progress handler may interrupt SQLite now. The caller must hold the lock.
    ///
    /// SQLite can call the progress handler once more after a statement has completed, and even after its
    /// commit. An interruption then makes the statement fail but undoes nothing, so a client that retried an
    /// INSERT would insert its row twice. Only a statement that is still running may therefore be
    /// interrupted. While a step recompiles its statement, the authorizer interrupts SQLite instead.
    fn may_interrupt(&self) -> bool {
        let statement = self.stepping.load(Ordering::Relaxed);
        // SAFETY: the pointer is set only during `Inner::step`, whose caller keeps the statement valid.
        statement.is_null() || unsafe { ffi::sqlite3_stmt_busy(statement) } != 0
    }

    /// Calls the progress hook. Returns whether the statement must be interrupted.
    pub(super) fn run_progress_hook(&self, activity: HookActivity) -> bool {
        // Take the hook out of its mutex for the call, so that the hook can install another hook.
        let Some(mut hook) = self.progress.lock().take() else { return false };
        let answer = catch_unwind(AssertUnwindSafe(|| hook(activity)));
        self.progress.lock().get_or_insert(hook);
        answer.unwrap_or_else(|payload| {
            *self.panic.lock() = Some(payload);
            true
        })
    }

    /// If the progress hook has panicked, resumes that panic. The panic was caught in the hook because it
    /// must not unwind through SQLite's C frames.
    pub(super) fn resume_hook_panic(&self) {
        if let Some(payload) = self.panic.lock().take() {
            resume_unwind(payload);
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        let _guard = connection_guard(&self.lock);
        // SAFETY: no other code has the handle, because every statement owns an `Arc` of this `Inner`.
        unsafe { ffi::sqlite3_close(self.handle) };
    }
}

impl SqliteConnection {
    /// Opens the existing database `file` in the VFS named `vfs`, and configures the connection. `keep_alive`
    /// is dropped only after the SQLite handle was closed.
    pub fn open(
        file: &CStr,
        vfs: &CStr,
        keep_alive: Option<Arc<dyn Any + Send + Sync>>,
    ) -> Result<SqliteConnection, Error> {
        initialize()?;
        let process = super::process_guard();
        let mut handle = ptr::null_mut();
        // The host application may have enabled SQLite's shared cache, which would change the isolation of
        // transactions. So ask for a private cache.
        let private = ffi::SQLITE_OPEN_NOMUTEX | ffi::SQLITE_OPEN_PRIVATECACHE;
        let flags = ffi::SQLITE_OPEN_READWRITE | private | OPEN_EXRESCODE;
        // SAFETY: both names end with a NUL, and the result is written to a local variable.
        let code = unsafe { ffi::sqlite3_open_v2(file.as_ptr(), &mut handle, flags, vfs.as_ptr()) };
        if handle.is_null() {
            return Err(Error::from_code(code));
        }
        drop(process);
        let connection = SqliteConnection {
            inner: Arc::new(Inner {
                handle,
                lock: Ordered::default(),
                noticed: AuthorizerState::default(),
                load_guard: LoadGuard::default(),
                progress: Mutex::new(None),
                stepping: AtomicPtr::default(),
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
        // SAFETY: the callback's pointer stays valid, because the `Inner` outlives the handle.
        self.inner.check(unsafe {
            ffi::sqlite3_trace_v2(handle, ffi::SQLITE_TRACE_ROW, check_row, inner.cast())
        })?;
        let is_malformed = self.turn_syncs_off()?;
        // `PRAGMA wal_autocheckpoint` keeps SQLite's default, which is also the value that clients of C
        // dqlite see. The setting has no effect, because our VFS refuses the checkpoint lock.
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
        // SAFETY: the callback's pointer stays valid, because the `Inner` outlives the handle.
        let code = unsafe { ffi::sqlite3_set_authorizer(handle, Some(authorizer::authorize), inner.cast()) };
        self.inner.check(code)
    }

    /// Executes `PRAGMA synchronous=OFF`, for which SQLite reads the schema. If the schema is malformed,
    /// tries again with `writable_schema` turned on, and returns true. Such a database must still open, so
    /// that a client can repair it.
    fn turn_syncs_off(&self) -> Result<bool, Error> {
        let execute = || self.execute(b"PRAGMA synchronous=OFF");
        match execute() {
            // SQLite reports `SQLITE_TOOBIG` if `LoadGuard` has refused several definitions.
            Err(error) if matches!(error.primary_code(), ffi::SQLITE_CORRUPT | ffi::SQLITE_TOOBIG) => {
                self.inner.option(ffi::SQLITE_DBCONFIG_WRITABLE_SCHEMA, 1)?;
                execute().map(|()| true)
            }
            executed => executed.map(|()| false),
        }
    }

    /// Makes SQLite ask the VFS for pointers to pages (`xFetch`) instead of copying the pages. Our VFS maps
    /// no file, so any `mmap_size` above 0 is enough.
    pub(crate) fn read_pages_in_place(&self) -> Result<(), Error> {
        let _guard = self.inner.enter();
        self.inner.check(self.inner.execute_own(c"PRAGMA main.mmap_size=1"))
    }

    /// Sets whether the client may set `writable_schema` and `schema_version`, and may write to the shadow
    /// tables of virtual tables. Such a client can corrupt its database, as with plain SQLite.
    pub fn set_may_write_schema(&self, may_write_schema: bool) -> Result<(), Error> {
        let _guard = self.inner.enter();
        self.inner.option(ffi::SQLITE_DBCONFIG_DEFENSIVE, c_int::from(!may_write_schema))?;
        self.inner.noticed.set_may_write_schema(may_write_schema);
        Ok(())
    }

    /// Removes the SQL function `fts3_tokenizer`, which reveals the address of a tokenizer and installs
    /// tokenizers at any address. `SQLITE_DBCONFIG_ENABLE_FTS3_TOKENIZER` does not prevent that if the
    /// address is a bound parameter, and clients can bind parameters.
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

    /// Compiles the first statement of `sql`, which need not be UTF-8. The result has no statement if the
    /// text contains only blanks and comments. A NUL ends the text.
    pub fn prepare(&self, sql: &[u8]) -> Result<CompiledText, Error> {
        SqliteStatement::prepare(&self.inner, sql, false)
    }

    /// Like [`SqliteConnection::prepare`], but without side effects. Some pragmas take effect while SQLite
    /// compiles them. This function suppresses that, so [`SqliteStatement::compile_with_effects`] must
    /// compile such a pragma again before it runs.
    pub fn prepare_dry_run(&self, sql: &[u8]) -> Result<CompiledText, Error> {
        SqliteStatement::prepare(&self.inner, sql, true)
    }

    /// Executes all statements of `sql` and discards their rows.
    pub fn execute(&self, sql: &[u8]) -> Result<(), Error> {
        let mut rest = sql;
        while !rest.is_empty() {
            let CompiledText { statement, tail_offset } = self.prepare(rest)?;
            rest = &rest[tail_offset..];
            match statement {
                Some(mut statement) => while statement.step()? == SqliteStep::Row {},
                None if tail_offset == 0 => break,
                None => {}
            }
        }
        Ok(())
    }

    /// Whether the connection is in autocommit mode, that is, no explicit transaction is open.
    pub fn autocommit(&self) -> bool {
        let _guard = self.inner.enter();
        self.inner.autocommit()
    }

    /// Whether foreign keys are on only by our default, because the client has never set them.
    pub fn has_default_foreign_keys(&self) -> bool {
        !self.inner.noticed().has_chosen_foreign_keys()
    }

    /// Returns the kind of transaction that is open on the main database.
    pub fn transaction_state(&self) -> SqliteTransactionState {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked, and the name ends with a NUL.
        match unsafe { ffi::sqlite3_txn_state(self.inner.handle, c"main".as_ptr()) } {
            ffi::SQLITE_TXN_WRITE => SqliteTransactionState::Write,
            ffi::SQLITE_TXN_READ => SqliteTransactionState::Read,
            _ => SqliteTransactionState::None,
        }
    }

    /// Whether a write transaction is open on the database `schema`, which is `main`, `temp` or the name of
    /// an attached database.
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

    /// Sets the result of [`SqliteConnection::last_insert_rowid`].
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

    /// Returns the number of rows that were changed since the connection was opened, including changes by
    /// triggers. The number has 32 bits, and wraps around to 0.
    pub fn total_changes(&self) -> u64 {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        let changes = unsafe { ffi::sqlite3_total_changes(self.inner.handle) };
        u64::from(changes as u32)
    }

    /// Returns the code and the message of the connection's last error.
    #[cfg(test)]
    pub fn last_error(&self) -> Error {
        self.inner.last_error()
    }

    /// Installs `hook`, which is called about every `opcodes` bytecode instructions, and periodically while a
    /// statement is compiled. If the hook returns true, the statement fails with `SQLITE_INTERRUPT`, unless
    /// the statement has already completed. If the hook panics, the statement is interrupted too, and the
    /// panic resumes when SQLite has returned.
    pub fn set_progress_hook(&self, opcodes: c_int, hook: impl FnMut(HookActivity) -> bool + Send + 'static) {
        let _guard = self.inner.enter();
        *self.inner.progress.lock() = Some(Box::new(hook));
        let inner: *const Inner = Arc::as_ptr(&self.inner);
        // SAFETY: the handle is open and locked. The callback's pointer stays valid, because the `Inner`
        // outlives the handle.
        unsafe {
            ffi::sqlite3_progress_handler(self.inner.handle, opcodes, Some(progress), inner.cast_mut().cast())
        };
    }

    /// Returns a handle with which another thread can interrupt this connection's running statement.
    pub fn interrupter(&self) -> StatementInterrupter {
        StatementInterrupter(Arc::downgrade(&self.inner))
    }

    /// Removes the progress hook.
    #[cfg(test)]
    pub fn clear_progress_hook(&self) {
        let _guard = self.inner.enter();
        // SAFETY: the handle is open and locked.
        unsafe { ffi::sqlite3_progress_handler(self.inner.handle, 0, None, ptr::null_mut()) };
        *self.inner.progress.lock() = None;
    }

    /// Makes the connection discard its cached schema whenever `epoch` is stale. Only the first call for a
    /// connection has an effect.
    pub(crate) fn follow(&self, epoch: Arc<SchemaEpoch>) {
        self.inner.schema_epoch.get_or_init(|| epoch);
    }

    /// Takes the connection's lock, so that the caller can do several steps without a statement running in
    /// between.
    pub(crate) fn enter(&self) -> ConnectionGuard<'_> {
        self.inner.enter()
    }

    /// Returns the VFS file object of the main database. The pointer is valid as long as the connection is
    /// open.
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

/// The callback for `sqlite3_progress_handler`.
///
/// # Safety
/// `inner` must be the pointer that [`SqliteConnection::set_progress_hook`] has registered.
unsafe extern "C" fn progress(inner: *mut c_void) -> c_int {
    // SAFETY: the connection that is executing the statement owns the `Inner`.
    let inner = unsafe { &*inner.cast::<Inner>() };
    c_int::from(inner.run_progress_hook(HookActivity::Executing) && inner.may_interrupt())
}
