//! Implements SQLite's authorizer callback, which refuses client statements that would harm replication or
//! the server.
//!
//! SQLite calls the authorizer for each action of a statement while it compiles the statement. We refuse
//! three kinds of statement:
//!
//! * those that change the journal mode, the page size, locking or checkpoints, on which replication depends;
//! * those that access files on the server, such as `ATTACH` with a file name;
//! * those that change a setting of the whole process, and so would affect other clients.
//!
//! A refused statement fails with `SQLITE_AUTH` and "not authorized", unless we have a more specific message.
//!
//! The authorizer is also the only callback that SQLite makes regularly during a compilation: once for each
//! column and subquery. So it has three more jobs:
//!
//! * It records facts about the statement that SQLite's API does not report ([`Properties`]).
//! * It fails a compilation that is about to overflow the stack.
//! * It calls the connection's progress callback, which can cancel the statement. SQLite itself calls that
//!   callback only during execution. A compilation can take minutes, for example if each of many views uses
//!   the previous view twice, and nobody could cancel it otherwise.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use parking_lot::Mutex;

use super::pragma::PragmaKind;
use super::stack;
use crate::config::STATEMENT_STACK_RESERVE;
use crate::sqlite::conn::{HookActivity, Inner};
use crate::sqlite::{Error, VirtualTable, ffi};

/// The number of authorizer calls between two calls of the progress hook during compilation. An ordinary
/// statement needs fewer calls than this.
const CHECKED_AUTHORIZATIONS: u32 = 64;

/// A table-valued function that executes `PRAGMA optimize` when it is read.
const OPTIMIZE_TABLE: &[u8] = b"pragma_optimize";

/// A virtual table in some builds of SQLite, through which SQL can overwrite raw pages. Such writes are
/// refused, because our VFS relies on the format of the pages.
pub const PAGE_TABLE: &[u8] = b"sqlite_dbpage";
/// The names of the tables in which SQLite stores schemas.
const SCHEMA_TABLES: [&[u8]; 4] =
    [b"sqlite_master", b"sqlite_schema", b"sqlite_temp_master", b"sqlite_temp_schema"];

/// The error message for `PRAGMA delete_database` in a transaction that has done something else. The VFS
/// returns this message after other statements. The authorizer returns it after a savepoint, because the VFS
/// does not notice savepoints, and a rollback to a savepoint would not undo the deletion.
pub const DELETE_MUST_BE_ALONE: &str =
    "PRAGMA delete_database must be the only statement run in the transaction.";

const TOO_DEEP: &str =
    "statement is nested too deeply: use fewer subqueries, views or triggers in each other";
const OF_PROCESS: &str = "not authorized: this setting would apply to the whole process of the node";
const NEEDS_ADMIN: &str = "not authorized: only a client with the right admin may set writable_schema or \
                           schema_version";
const SCHEMA_IN_TRIGGER: &str = "not authorized: a trigger may not write to sqlite_schema";

/// The facts about a statement that the authorizer collects while SQLite compiles the statement.
#[derive(Debug, Default, Clone, Copy)]
pub struct Properties {
    /// The kind of pragma, if the statement is a pragma other than [`PragmaKind::Plain`], or has the effect
    /// of `PRAGMA optimize`.
    pub pragma: Option<PragmaKind>,
    pub begins_savepoint: bool,
    pub creates_temporary_table: bool,
    /// Whether the statement creates a view or a virtual table, or alters a table.
    pub defines: bool,
    /// Whether the statement inserts or updates rows of a schema table. Every CREATE statement does that too.
    pub writes_schema_table: bool,
    /// Whether the statement may drop a [`VirtualTable`] that we have added to the connection.
    drops_added_table: bool,
}

/// The authorizer's state for one connection: the client's rights, and what the authorizer has observed.
#[derive(Debug, Default)]
pub struct AuthorizerState {
    /// Whether the client may write to the schema table. This setting lasts for the life of the connection.
    may_write_schema: AtomicBool,
    /// Whether the current statement is our own and not a client's, so that nothing is refused.
    is_own: AtomicBool,
    /// The virtual tables that we have added to the connection.
    added_tables: Mutex<Vec<Arc<VirtualTable>>>,
    properties: Mutex<Properties>,
    /// The result code and the message for the refused statement, if they are more specific than SQLite's.
    refusal: Mutex<Option<(c_int, &'static str)>>,
    /// Whether the statement is compiled only to examine it. Pragmas that take effect during compilation are
    /// suppressed in that case.
    is_dry_run: AtomicBool,
    /// Whether a savepoint was opened in the current transaction.
    savepoint_used: AtomicBool,
    /// Whether a statement of this connection has created temporary views, triggers or generated columns.
    temporary_definitions: AtomicBool,
    /// Whether the client has turned foreign keys on or off.
    has_chosen_foreign_keys: AtomicBool,
    /// The number of authorizer calls so far. It wraps around.
    authorizations: AtomicU32,
    /// Whether the progress hook has interrupted the compilation.
    interrupted: AtomicBool,
}

impl AuthorizerState {
    /// Forgets what was observed about the previous statement. `is_dry_run` is true if the next statement is
    /// compiled only to examine it.
    pub fn begin(&self, is_dry_run: bool) {
        self.is_dry_run.store(is_dry_run, Ordering::Relaxed);
        self.interrupted.store(false, Ordering::Relaxed);
        *self.refusal.lock() = None;
        *self.properties.lock() = Properties::default();
    }

    /// Whether the statement that was just compiled may drop a [`VirtualTable`] that we have added to the
    /// connection.
    pub fn drops_added_table(&self) -> bool {
        self.properties.lock().drops_added_table
    }

    /// Ends the compilation, and returns what was observed about the statement. Must be called before any
    /// statement runs. SQLite compiles further statements during an execution, and these must not be treated
    /// as dry runs.
    pub fn end(&self) -> Properties {
        self.is_dry_run.store(false, Ordering::Relaxed);
        *self.properties.lock()
    }

    /// Sets whether the client may change the schema table.
    pub fn set_may_write_schema(&self, may_write_schema: bool) {
        self.may_write_schema.store(may_write_schema, Ordering::Relaxed);
    }

    /// Records that a table was added to the connection.
    pub fn add_table(&self, table: &Arc<VirtualTable>) {
        self.added_tables.lock().push(Arc::clone(table));
    }

    /// Calls `execute` with the authorizer turned off, for SQL of our own. Its statements are neither refused
    /// nor interrupted while they are compiled.
    pub fn as_library<T>(&self, execute: impl FnOnce() -> T) -> T {
        self.is_own.store(true, Ordering::Relaxed);
        let result = execute();
        self.is_own.store(false, Ordering::Relaxed);
        result
    }

    /// Records that the connection may have a temporary view, trigger or generated column from here on.
    pub fn add_temporary_definition(&self) {
        self.temporary_definitions.store(true, Ordering::Relaxed);
    }

    /// Whether the connection may have temporary views, triggers or generated columns. Any of its statements
    /// may then take long to compile.
    pub fn has_temporary_definitions(&self) -> bool {
        self.temporary_definitions.load(Ordering::Relaxed)
    }

    /// Whether the client has turned foreign keys on or off, so that our default no longer applies.
    pub fn has_chosen_foreign_keys(&self) -> bool {
        self.has_chosen_foreign_keys.load(Ordering::Relaxed)
    }

    /// Records that a savepoint was opened in the current transaction.
    pub fn use_savepoint(&self) {
        self.savepoint_used.store(true, Ordering::Relaxed);
    }

    /// Whether a savepoint was opened in the current transaction.
    pub fn savepoint_used(&self) -> bool {
        self.savepoint_used.load(Ordering::Relaxed)
    }

    /// Records that no transaction is open, so that earlier savepoints no longer count.
    pub fn leave_transaction(&self) {
        self.savepoint_used.store(false, Ordering::Relaxed);
    }

    /// Returns the error for the refused statement, if the authorizer has a more specific error than
    /// SQLite's.
    pub fn refusal(&self) -> Option<Error> {
        self.refusal.lock().map(|(code, text)| Error::new(code, text))
    }

    /// Whether the progress hook has interrupted the compilation.
    pub fn was_interrupted(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    /// Like [`AuthorizerState::was_interrupted`], but also clears the flag.
    pub fn take_interruption(&self) -> bool {
        self.interrupted.swap(false, Ordering::Relaxed)
    }

    /// Counts one authorizer call, and returns whether the progress hook should be called this time.
    fn is_hook_due(&self) -> bool {
        let calls = self.authorizations.load(Ordering::Relaxed).wrapping_add(1);
        self.authorizations.store(calls, Ordering::Relaxed);
        calls.is_multiple_of(CHECKED_AUTHORIZATIONS)
    }

    fn note(&self, change: impl FnOnce(&mut Properties)) -> c_int {
        change(&mut self.properties.lock());
        ffi::SQLITE_OK
    }

    fn judge_pragma(&self, pragma: PragmaKind) -> c_int {
        // Virtual tables execute plain pragmas while a statement that uses them is compiled. Such a pragma
        // says nothing about the statement itself, so it is not recorded.
        if pragma != PragmaKind::Plain {
            self.note(|found| found.pragma = Some(pragma));
        }
        match pragma {
            PragmaKind::Denied => ffi::SQLITE_DENY,
            PragmaKind::ProcessSetting => self.refuse(ffi::SQLITE_AUTH, OF_PROCESS),
            PragmaKind::SchemaAccess if !self.may_write_schema.load(Ordering::Relaxed) => {
                self.refuse(ffi::SQLITE_AUTH, NEEDS_ADMIN)
            }
            _ if pragma.acts_when_compiled() && self.is_dry_run.load(Ordering::Relaxed) => ffi::SQLITE_IGNORE,
            PragmaKind::DeleteDatabase if self.savepoint_used() => {
                self.refuse(ffi::SQLITE_ERROR, DELETE_MUST_BE_ALONE)
            }
            _ => ffi::SQLITE_OK,
        }
    }

    /// Decides whether an INSERT or UPDATE of `table` is allowed.
    ///
    /// A write to a schema table must be followed by a check of the schema, for which a savepoint is opened
    /// before the statement runs. Triggers may therefore not write to a schema table at all. If a trigger has
    /// changed, SQLite compiles the statement again in its first step, when it is too late for that
    /// savepoint.
    fn judge_write(&self, table: &[u8], is_in_trigger: bool) -> c_int {
        if table.eq_ignore_ascii_case(PAGE_TABLE) {
            ffi::SQLITE_DENY
        } else if !SCHEMA_TABLES.iter().any(|name| table.eq_ignore_ascii_case(name)) {
            ffi::SQLITE_OK
        } else if is_in_trigger {
            self.refuse(ffi::SQLITE_AUTH, SCHEMA_IN_TRIGGER)
        } else {
            self.note(|found| found.writes_schema_table = true)
        }
    }

    fn note_drop(&self, name: &[u8]) -> c_int {
        let is_added = self.added_tables.lock().iter().any(|table| table.has_name(name));
        self.note(|found| found.drops_added_table |= is_added)
    }

    fn refuse(&self, code: c_int, text: &'static str) -> c_int {
        *self.refusal.lock() = Some((code, text));
        ffi::SQLITE_DENY
    }
}

/// Callback for `sqlite3_set_authorizer`. Its user data is the [`Inner`] of the connection.
///
/// # Safety
/// `inner` must point to a valid [`Inner`]. SQLite guarantees that the texts are NULL or end with a NUL.
pub unsafe extern "C" fn authorize(
    inner: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    _schema: *const c_char,
    trigger: *const c_char,
) -> c_int {
    // SAFETY: the pointer was registered together with this callback. The connection that is compiling the
    // statement owns the `Inner`.
    let inner = unsafe { &*inner.cast::<Inner>() };
    let noticed = inner.noticed();
    if noticed.is_own.load(Ordering::Relaxed) {
        return ffi::SQLITE_OK;
    }
    if !stack::has_left(STATEMENT_STACK_RESERVE) {
        return noticed.refuse(ffi::SQLITE_ERROR, TOO_DEEP);
    }
    if noticed.is_hook_due() && inner.run_progress_hook(HookActivity::Compiling) {
        noticed.interrupted.store(true, Ordering::Relaxed);
        return ffi::SQLITE_DENY;
    }
    // SAFETY: SQLite passes texts that are NULL or end with a NUL.
    let first = unsafe { bytes(first) };
    // SAFETY: as for `first`.
    let second = unsafe { bytes(second) };
    match action {
        ffi::SQLITE_ATTACH if !may_attach(first) => ffi::SQLITE_DENY,
        ffi::SQLITE_PRAGMA => {
            let name = first.unwrap_or_default();
            let verdict = noticed.judge_pragma(PragmaKind::of(name, second));
            let sets_foreign_keys = second.is_some() && name.eq_ignore_ascii_case(b"foreign_keys");
            // SQLite ignores this pragma inside a transaction.
            if sets_foreign_keys && verdict == ffi::SQLITE_OK && inner.autocommit() {
                noticed.has_chosen_foreign_keys.store(true, Ordering::Relaxed);
            }
            verdict
        }
        ffi::SQLITE_READ if first.is_some_and(|table| table.eq_ignore_ascii_case(OPTIMIZE_TABLE)) => {
            noticed.note(|found| found.pragma = Some(PragmaKind::Optimize))
        }
        // The function `optimize` of FTS3 and FTS4 writes from within a SELECT, so treat it like
        // `PRAGMA optimize`.
        ffi::SQLITE_FUNCTION if second.is_some_and(|name| name.eq_ignore_ascii_case(b"optimize")) => {
            noticed.note(|found| found.pragma = Some(PragmaKind::Optimize))
        }
        ffi::SQLITE_INSERT | ffi::SQLITE_UPDATE => {
            noticed.judge_write(first.unwrap_or_default(), !trigger.is_null())
        }
        ffi::SQLITE_DROP_VIEW => noticed.note_drop(first.unwrap_or_default()),
        // The second argument is the name of the module. An added table has the same name as its module.
        ffi::SQLITE_DROP_VTABLE => noticed.note_drop(second.unwrap_or_default()),
        ffi::SQLITE_SAVEPOINT => noticed.note(|found| found.begins_savepoint = first == Some(b"BEGIN")),
        ffi::SQLITE_CREATE_TEMP_TRIGGER => {
            noticed.add_temporary_definition();
            ffi::SQLITE_OK
        }
        ffi::SQLITE_CREATE_TEMP_TABLE => noticed.note(|found| found.creates_temporary_table = true),
        ffi::SQLITE_CREATE_TEMP_VIEW => {
            noticed.add_temporary_definition();
            noticed.note(|found| found.defines = true)
        }
        ffi::SQLITE_CREATE_VIEW | ffi::SQLITE_CREATE_VTABLE | ffi::SQLITE_ALTER_TABLE => {
            noticed.note(|found| found.defines = true)
        }
        _ => ffi::SQLITE_OK,
    }
}

/// Returns the bytes of a C string, or `None` for NULL.
///
/// # Safety
/// `text` must be NULL or end with a NUL, and must not change while the result is used.
pub(super) unsafe fn bytes<'a>(text: *const c_char) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_bytes())
}

/// Whether ATTACH may open `file`. Only the empty name is allowed, which creates a private temporary
/// database. `None` means that the name is an expression and not a literal, so its value is unknown here.
fn may_attach(file: Option<&[u8]>) -> bool {
    file == Some(b"")
}
