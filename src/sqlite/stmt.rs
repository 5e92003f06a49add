//! Wraps SQLite's prepared statements in a safe API: compiling, binding parameters, stepping, and reading
//! columns.
//!
//! A node keeps a client's statements from one request to the next, and the requests may run on different
//! threads. So a [`SqliteStatement`] does not borrow its connection. It shares ownership of the SQLite
//! handle, and takes the connection's lock for each call.
//!
//! Compilation also does two things that plain SQLite does not. It first refuses SQL that is nested deeply
//! enough to overflow the stack. And it determines whether the statement may write
//! ([`SqliteStatement::writes`]), correcting the cases in which `sqlite3_stmt_readonly` is wrong. The node
//! needs that answer in advance, because a write must wait for other writers and be replicated.

use std::cell::Cell;
use std::ffi::{CStr, c_char, c_int, c_uchar};
use std::ptr;
use std::slice;
use std::sync::Arc;

use super::conn::Inner;
use super::guard::authorizer::Properties;
use super::guard::nesting;
use super::guard::pragma::PragmaKind;
use super::{ConnectionGuard, Error, ffi, tokens};

const TOO_NESTED: &str = "statement is nested too deeply: use fewer common table expressions, generated \
                          columns or subqueries in each other";

/// The end of SQLite's error message for a DROP of a table that belongs to SQLite itself or to a virtual
/// table module.
const MAY_NOT_BE_DROPPED: &str = "may not be dropped";

/// A compiled statement. It keeps the handle of its connection open, and can be moved to another thread.
#[derive(Debug)]
pub struct SqliteStatement {
    raw: *mut ffi::sqlite3_stmt,
    inner: Arc<Inner>,
    writes: bool,
    deepens_schema: bool,
    /// Whether the statement parses the stored definitions of the schema, as ALTER TABLE and VACUUM do.
    parses_schema: bool,
    is_drop: bool,
    pragma: Option<PragmaKind>,
    begins_savepoint: bool,
    class: StatementClass,
    has_succeeded: Cell<bool>,
}

/// The kind of a statement, which decides whether the node may cache or repeat it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatementClass {
    /// The statement is a query, an INSERT, an UPDATE or a DELETE.
    Rows,
    /// The statement is a BEGIN.
    Begin,
    /// The statement is a ROLLBACK, of the transaction or to a savepoint.
    Rollback,
    /// The statement is a COMMIT, a SAVEPOINT or a RELEASE.
    Control,
    /// The statement may change a schema or a setting.
    Other,
}

// SAFETY: the statement is used only under the lock of its connection, which any thread may take.
unsafe impl Send for SqliteStatement {}

/// The result of compiling the first statement of a text.
#[derive(Debug)]
pub struct CompiledText {
    /// The statement, or `None` if the text contains only blanks and comments.
    pub statement: Option<SqliteStatement>,
    /// The offset of the first byte after the statement.
    pub tail_offset: usize,
}

/// The result of [`SqliteStatement::step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqliteStep {
    /// The statement has produced a row, whose columns can be read.
    Row,
    /// The statement has ended.
    Done,
}

/// The value of a column or a parameter. Texts are byte slices, because SQLite does not guarantee UTF-8.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SqliteValue<'a> {
    /// `NULL`.
    Null,
    /// `INTEGER`.
    Integer(i64),
    /// `REAL`.
    Real(f64),
    /// `TEXT`.
    Text(&'a [u8]),
    /// `BLOB`.
    Blob(&'a [u8]),
}

impl SqliteStatement {
    /// Compiles the first statement of `sql`. If `is_dry_run` is true, a pragma that would take effect during
    /// compilation does not. [`SqliteStatement::compile_with_effects`] compiles such a pragma for real.
    pub(super) fn prepare(inner: &Arc<Inner>, sql: &[u8], is_dry_run: bool) -> Result<CompiledText, Error> {
        let Ok(len) = c_int::try_from(sql.len()) else { return Err(Error::from_code(ffi::SQLITE_TOOBIG)) };
        if !nesting::fits(sql) {
            return Err(Error::new(ffi::SQLITE_ERROR, TOO_NESTED));
        }
        let _guard = inner.enter();
        inner.refresh_schema()?;
        inner.begin_compilation(is_dry_run);
        let mut tail: *const c_char = ptr::null();
        let start: *const c_char = sql.as_ptr().cast();
        let mut compile = |flags| {
            let mut raw = ptr::null_mut();
            // SAFETY: the handle is open and locked, `len` bytes of the text are readable, and the results
            // are written to local variables.
            let code =
                unsafe { ffi::sqlite3_prepare_v3(inner.handle(), start, len, flags, &mut raw, &mut tail) };
            (code, raw)
        };
        let (mut code, mut raw) = compile(0);
        let was_interrupted = inner.noticed().was_interrupted();
        let is_refused =
            || code == ffi::SQLITE_ERROR && inner.last_error().message.ends_with(MAY_NOT_BE_DROPPED);
        if !was_interrupted && (inner.noticed().drops_added_table() || is_refused()) {
            // The statement may drop an eponymous virtual table, which exists without CREATE. Then the
            // database has no table of this name, and with IF EXISTS the statement must do nothing. Recent
            // versions of SQLite refuse such a DROP, and old versions do not even refuse it. So compile again
            // with a flag that hides virtual tables.
            //
            // SAFETY: `raw` is NULL or was compiled above, and is replaced on the next line.
            unsafe { ffi::sqlite3_finalize(raw) };
            (code, raw) = compile(ffi::SQLITE_PREPARE_NO_VTAB);
        }
        let found = inner.noticed().end();
        inner.resume_hook_panic();
        if code != ffi::SQLITE_OK {
            return Err(inner.compile_error());
        }
        let tail_offset = if tail.is_null() { sql.len() } else { tail.addr() - start.addr() };
        if raw.is_null() {
            return Ok(CompiledText { statement: None, tail_offset });
        }
        let statement = SqliteStatement::new(inner, raw, sql, found);
        if statement.pragma == Some(PragmaKind::ResetSchema) && !is_dry_run {
            // SQLite before 3.37 has only turned `writable_schema` off, without an error. So discard the
            // schema here.
            inner.forget_schema()?;
        }
        Ok(CompiledText { statement: Some(statement), tail_offset })
    }

    /// Takes ownership of `raw`, which was just compiled from `sql`, and classifies the statement. `found` is
    /// what the authorizer has observed. The caller must hold the lock.
    fn new(
        inner: &Arc<Inner>,
        raw: *mut ffi::sqlite3_stmt,
        sql: &[u8],
        found: Properties,
    ) -> SqliteStatement {
        if found.creates_temporary_table && nesting::has_definitions(sql) {
            inner.noticed().add_temporary_definition();
        }
        // SAFETY: `raw` is a compiled statement, and its connection is locked.
        let is_explained = unsafe { ffi::sqlite3_stmt_isexplain(raw) } != 0;
        // SAFETY: `raw` is a compiled statement, and its connection is locked.
        let readonly = unsafe { ffi::sqlite3_stmt_readonly(raw) } != 0;
        // EXPLAIN does not execute its statement, so the properties of that statement do not apply.
        let found = if is_explained { Properties::default() } else { found };
        let first_word = tokens::first_word(sql);
        let begins_with = |keywords: &[&str]| crate::sql_tokens::is_one_of(first_word, keywords);
        let writes = match found.pragma {
            Some(PragmaKind::Optimize) => true,
            Some(PragmaKind::JournalMode | PragmaKind::JournalModeWal) => false,
            _ if is_explained => false,
            // CREATE, DROP and REINDEX always count as writes. They may have nothing to do at present, but
            // have work when SQLite compiles them again in their first step. Old versions of SQLite also
            // report CREATE TABLE IF NOT EXISTS and DROP TABLE IF EXISTS as read-only when there is nothing
            // to do.
            _ => !readonly || begins_with(&["CREATE", "DROP", "REINDEX"]),
        };
        let changes_rows = || begins_with(&["INSERT", "REPLACE", "UPDATE", "WITH"]);
        let deepens_schema = writes && (found.defines || found.writes_schema_table && changes_rows());
        let parses_schema = writes && begins_with(&["ALTER", "VACUUM"]);
        let is_drop = begins_with(&["DROP"]);
        let class = match () {
            () if found.pragma.is_some() || deepens_schema => StatementClass::Other,
            () if changes_rows() || begins_with(&["SELECT", "DELETE", "VALUES"]) => StatementClass::Rows,
            () if begins_with(&["BEGIN"]) => StatementClass::Begin,
            () if begins_with(&["ROLLBACK"]) => StatementClass::Rollback,
            () if begins_with(&["COMMIT", "END", "SAVEPOINT", "RELEASE"]) => StatementClass::Control,
            () => StatementClass::Other,
        };
        let inner = Arc::clone(inner);
        let Properties { pragma, begins_savepoint, .. } = found;
        SqliteStatement {
            raw,
            inner,
            writes,
            deepens_schema,
            parses_schema,
            is_drop,
            pragma,
            begins_savepoint,
            class,
            has_succeeded: Cell::new(false),
        }
    }

    /// Returns the kind of this statement.
    pub fn class(&self) -> StatementClass {
        self.class
    }

    /// Whether the statement was stepped, and its last step has succeeded.
    pub fn has_succeeded(&self) -> bool {
        self.has_succeeded.get()
    }

    /// Whether this statement may write to a database. This corrects `sqlite3_stmt_readonly`, which for
    /// example reports `PRAGMA optimize` as read-only although that pragma executes statements that write.
    pub fn writes(&self) -> bool {
        self.writes
    }

    /// Whether a read-only client may execute this statement. Unlike [`SqliteStatement::writes`], this is
    /// also correct for a pragma that was compiled as a dry run and has not taken effect yet.
    pub fn only_reads(&self) -> bool {
        !self.writes && !self.pragma.is_some_and(PragmaKind::may_change_database)
    }

    /// Whether this statement can lengthen a chain of views or other definitions that use each other. If so,
    /// [`SqliteConnection::check_schemas`](super::SqliteConnection::check_schemas) must be called after it
    /// has run.
    pub fn deepens_schema(&self) -> bool {
        self.deepens_schema
    }

    /// Whether this statement drops a table, a view, an index or a trigger.
    pub fn is_drop(&self) -> bool {
        self.is_drop
    }

    /// Whether this is `PRAGMA journal_mode = WAL`, which has no effect and always returns the same row.
    pub fn asks_for_wal(&self) -> bool {
        self.pragma == Some(PragmaKind::JournalModeWal)
    }

    /// Whether this is a pragma that takes effect during compilation.
    pub fn acts_when_compiled(&self) -> bool {
        self.pragma.is_some_and(PragmaKind::acts_when_compiled)
    }

    /// If this is a pragma that takes effect during compilation, compiles it again so that it takes effect.
    /// The returned statement must be executed instead of `self`. Returns `None` for other statements.
    pub fn compile_with_effects(&self) -> Result<Option<SqliteStatement>, Error> {
        if !self.acts_when_compiled() {
            return Ok(None);
        }
        Ok(SqliteStatement::prepare(&self.inner, &self.sql()?, false)?.statement)
    }

    /// Returns the text of the statement. Fails if there is not enough memory.
    pub fn sql(&self) -> Result<Vec<u8>, Error> {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let text = unsafe { ffi::sqlite3_sql(self.raw) };
        // SAFETY: the text is NULL, or valid until the statement is finalized.
        Ok(unsafe { copy_bytes(text) }?.unwrap_or_default())
    }

    /// Returns the largest parameter number of the statement, which is the number of values that it takes.
    pub fn parameter_count(&self) -> usize {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let count = unsafe { ffi::sqlite3_bind_parameter_count(self.raw) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Binds a value to a parameter. Parameters are numbered from 1. Texts and blobs are copied.
    pub fn bind(&mut self, number: usize, value: SqliteValue<'_>) -> Result<(), Error> {
        let Ok(number) = c_int::try_from(number) else { return Err(Error::from_code(ffi::SQLITE_RANGE)) };
        let _guard = self.inner.enter();
        let raw = self.raw;
        let code = match value {
            // SAFETY: the statement exists as long as `self`, and SQLite checks the number.
            SqliteValue::Null => unsafe { ffi::sqlite3_bind_null(raw, number) },
            // SAFETY: as for `Null`.
            SqliteValue::Integer(value) => unsafe { ffi::sqlite3_bind_int64(raw, number, value) },
            // SAFETY: as for `Null`.
            SqliteValue::Real(value) => unsafe { ffi::sqlite3_bind_double(raw, number, value) },
            SqliteValue::Text(text) => {
                let encoding = ffi::SQLITE_UTF8 as c_uchar;
                let copy = ffi::SQLITE_TRANSIENT();
                let start = text.as_ptr().cast();
                let len = text.len() as u64;
                // SAFETY: as for `Null`. SQLite copies the `len` readable bytes during the call.
                unsafe { ffi::sqlite3_bind_text64(raw, number, start, len, copy, encoding) }
            }
            SqliteValue::Blob(blob) => {
                let start = blob.as_ptr().cast();
                let len = blob.len() as u64;
                // SAFETY: as for `Null`. SQLite copies the `len` readable bytes during the call.
                unsafe { ffi::sqlite3_bind_blob64(raw, number, start, len, ffi::SQLITE_TRANSIENT()) }
            }
        };
        self.inner.check(code)
    }

    /// Sets all parameters to NULL.
    pub fn clear_bindings(&mut self) {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        unsafe { ffi::sqlite3_clear_bindings(self.raw) };
    }

    /// Executes the statement up to its next row or its end.
    pub fn step(&mut self) -> Result<SqliteStep, Error> {
        self.run().step()
    }

    /// Ends the execution, so that the statement can be executed again with other parameters. Returns whether
    /// the last step had succeeded.
    pub fn reset(&mut self) -> bool {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let error_of_last_step = unsafe { ffi::sqlite3_reset(self.raw) };
        error_of_last_step == ffi::SQLITE_OK
    }

    /// Returns how often SQLite has compiled the statement again, as it does after a change of the schema.
    /// The result columns can change only then.
    pub fn recompilations(&self) -> u32 {
        self.status(ffi::SQLITE_STMTSTATUS_REPREPARE)
    }

    /// Returns the number of bytecode instructions in all executions so far. It wraps around.
    pub fn instructions(&self) -> u32 {
        self.status(ffi::SQLITE_STMTSTATUS_VM_STEP)
    }

    /// Returns the memory of the compiled statement, in bytes.
    pub fn memory_size(&self) -> u64 {
        self.status(ffi::SQLITE_STMTSTATUS_MEMUSED).into()
    }

    fn status(&self, counter: c_int) -> u32 {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`. The counter is not reset.
        unsafe { ffi::sqlite3_stmt_status(self.raw, counter, 0) as u32 }
    }

    /// Returns the number of columns of the result.
    pub fn column_count(&self) -> usize {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let count = unsafe { ffi::sqlite3_column_count(self.raw) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Returns the name of a column. Columns are numbered from 0. Fails if there is not enough memory.
    pub fn column_name(&self, column: usize) -> Result<Vec<u8>, Error> {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`. The name of a missing column is NULL.
        let name = unsafe { ffi::sqlite3_column_name(self.raw, column_number(column)) };
        // SAFETY: the text is NULL, or valid until the next call for this statement.
        Ok(unsafe { copy_bytes(name) }?.unwrap_or_default())
    }

    /// Returns the declared type of a column, or `None` if it is not the column of a table or has no type.
    /// Fails if there is not enough memory.
    pub fn column_decltype(&self, column: usize) -> Result<Option<Vec<u8>>, Error> {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`. The type of a missing column is NULL.
        let name = unsafe { ffi::sqlite3_column_decltype(self.raw, column_number(column)) };
        // SAFETY: the text is NULL, or valid until the next call for this statement.
        unsafe { copy_bytes(name) }
    }

    /// Returns the value of a column in the current row. See [`LockedStatement::value`], which is faster for
    /// many values.
    pub fn value(&self, column: usize) -> Result<SqliteValue<'_>, Error> {
        let _guard = self.inner.enter();
        self.read_column(column)
    }

    /// Takes the connection's lock once for many steps and column reads. Taking the lock for each value would
    /// cost as much as reading the value.
    pub fn run(&mut self) -> LockedStatement<'_> {
        let guard = self.inner.enter();
        LockedStatement { statement: self, _guard: guard }
    }

    /// Executes one step. The caller must hold the lock of the connection.
    fn make_step(&self) -> Result<SqliteStep, Error> {
        self.inner.refresh_schema()?;
        self.inner.forget_ended_savepoints();
        if self.parses_schema {
            self.inner.check_stored_schema()?;
        }
        // SAFETY: the statement exists as long as `self`, and the caller holds the lock.
        let code = unsafe { self.inner.step(self.raw) };
        self.inner.resume_hook_panic();
        self.has_succeeded.set(matches!(code, ffi::SQLITE_ROW | ffi::SQLITE_DONE));
        match code {
            ffi::SQLITE_ROW => Ok(SqliteStep::Row),
            ffi::SQLITE_DONE => {
                if self.begins_savepoint {
                    self.inner.noticed().use_savepoint();
                }
                Ok(SqliteStep::Done)
            }
            _ => Err(self.inner.last_error()),
        }
    }

    /// Reads a column. The caller must hold the lock of the connection, which the functions for
    /// `sqlite3_value` require.
    fn read_column(&self, column: usize) -> Result<SqliteValue<'_>, Error> {
        // SAFETY: the statement exists as long as `self`. A missing row or column gives a NULL value.
        let raw = unsafe { ffi::sqlite3_column_value(self.raw, column_number(column)) };
        // SAFETY: the value belongs to the current row, and the lock keeps other threads from using it.
        let value = match unsafe { ffi::sqlite3_value_type(raw) } {
            // SAFETY: as for `sqlite3_value_type`.
            ffi::SQLITE_INTEGER => SqliteValue::Integer(unsafe { ffi::sqlite3_value_int64(raw) }),
            // SAFETY: as for `sqlite3_value_type`.
            ffi::SQLITE_FLOAT => SqliteValue::Real(unsafe { ffi::sqlite3_value_double(raw) }),
            ffi::SQLITE_TEXT => {
                // SAFETY: as for `sqlite3_value_type`.
                let start = unsafe { ffi::sqlite3_value_text(raw) };
                SqliteValue::Text(self.value_bytes(raw, start.cast())?)
            }
            ffi::SQLITE_BLOB => {
                // SAFETY: as for `sqlite3_value_type`.
                let start = unsafe { ffi::sqlite3_value_blob(raw) };
                SqliteValue::Blob(self.value_bytes(raw, start.cast())?)
            }
            _ => SqliteValue::Null,
        };
        Ok(value)
    }

    /// Returns the bytes of a text or blob, whose address `start` SQLite has just returned. The bytes are
    /// valid until the next step or reset. Both need `&mut self`, so the slice cannot outlive them.
    fn value_bytes(&self, raw: *mut ffi::sqlite3_value, start: *const u8) -> Result<&[u8], Error> {
        // SAFETY: the value belongs to the current row. Called directly after the function that returned
        // `start`, as SQLite requires.
        let len = unsafe { ffi::sqlite3_value_bytes(raw) };
        match usize::try_from(len) {
            Ok(len) if len > 0 && !start.is_null() => {
                // SAFETY: SQLite guarantees `len` bytes at `start`.
                Ok(unsafe { slice::from_raw_parts(start, len) })
            }
            _ if start.is_null() && self.inner.last_error().primary_code() == ffi::SQLITE_NOMEM => {
                Err(self.inner.last_error())
            }
            _ => Ok(&[]),
        }
    }
}

/// A statement whose connection is locked by the current thread, so that steps and column reads need no
/// further locking.
pub struct LockedStatement<'a> {
    statement: &'a SqliteStatement,
    _guard: ConnectionGuard<'a>,
}

impl LockedStatement<'_> {
    /// Executes the statement up to its next row or its end.
    pub fn step(&mut self) -> Result<SqliteStep, Error> {
        self.statement.make_step()
    }

    /// Returns the value of a column in the current row. The first column has number 0. Returns NULL if there
    /// is no row or no such column. Fails only if there is not enough memory to convert a text.
    pub fn value(&self, column: usize) -> Result<SqliteValue<'_>, Error> {
        self.statement.read_column(column)
    }
}

impl Drop for SqliteStatement {
    fn drop(&mut self) {
        let _guard = self.inner.enter();
        // SAFETY: no other code uses the statement.
        unsafe { ffi::sqlite3_finalize(self.raw) };
    }
}

/// Converts the number of a column for SQLite. A number that is too large becomes -1, for which SQLite
/// returns NULL.
fn column_number(column: usize) -> c_int {
    c_int::try_from(column).unwrap_or(-1)
}

/// Copies a C string, or returns `None` for NULL. Fails if there is not enough memory.
///
/// # Safety
/// `text` must be NULL, or end with a NUL and be valid during the call.
unsafe fn copy_bytes(text: *const c_char) -> Result<Option<Vec<u8>>, Error> {
    if text.is_null() {
        return Ok(None);
    }
    // SAFETY: guaranteed by the caller.
    let bytes = unsafe { CStr::from_ptr(text) }.to_bytes();
    let mut copy = Vec::new();
    copy.try_reserve_exact(bytes.len()).map_err(|_| Error::from_code(ffi::SQLITE_NOMEM))?;
    copy.extend_from_slice(bytes);
    Ok(Some(copy))
}
