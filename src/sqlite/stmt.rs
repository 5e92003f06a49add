//! Prepared statements: compilation, parameters, execution, columns.

use std::ffi::{CStr, c_char, c_int, c_uchar};
use std::ptr;
use std::slice;
use std::sync::Arc;

use super::conn::Inner;
use super::guard::authorizer::Properties;
use super::guard::nesting;
use super::guard::pragma::Pragma;
use super::{Error, Guard, ffi, tokens};

const TOO_NESTED: &str = "statement is nested too deeply: use fewer common table expressions, generated \
                          columns or subqueries in each other";

/// End of SQLite's message for tables that belong to itself or to a module.
const MAY_NOT_BE_DROPPED: &str = "may not be dropped";

/// Compiled statement. It keeps the handle of its connection open, and can be moved to another thread.
#[derive(Debug)]
pub struct Statement {
    raw: *mut ffi::sqlite3_stmt,
    inner: Arc<Inner>,
    writes: bool,
    deepens_schema: bool,
    /// Whether the statement parses the stored texts of the schema.
    parses_schema: bool,
    pragma: Option<Pragma>,
    begins_savepoint: bool,
}

// SAFETY: the statement is used only under the lock of its connection, which any thread may take.
unsafe impl Send for Statement {}

/// Result of compiling the first statement of a text.
#[derive(Debug)]
pub struct Prepared {
    /// Statement, or `None` if the text contains only blanks and comments.
    pub statement: Option<Statement>,
    /// Offset of the first byte after the statement.
    pub tail_offset: usize,
}

/// Result of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The statement has a row.
    Row,
    /// The statement has ended.
    Done,
}

/// Value of a column in the current row. Texts are bytes, because SQLite does not guarantee UTF-8.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Value<'a> {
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

impl Statement {
    /// Compiles the first statement of `sql`. If `is_dry_run` is true, a pragma does not take effect yet: see
    /// [`Statement::acting`].
    pub(super) fn prepare(inner: &Arc<Inner>, sql: &[u8], is_dry_run: bool) -> Result<Prepared, Error> {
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
            // If this drops a table that SQLite knows without CREATE, the database has none of this name, and
            // with IF EXISTS the statement must do nothing. The flag hides such tables. Old versions of
            // SQLite do not refuse to drop them.
            // SAFETY: `raw` is NULL or was compiled above, and is replaced.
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
            return Ok(Prepared { statement: None, tail_offset });
        }
        let statement = Statement::new(inner, raw, sql, found);
        if statement.pragma == Some(Pragma::ResetSchema) && !is_dry_run {
            // Versions before 3.37 have only turned the setting off, and would say nothing.
            inner.forget_schema()?;
        }
        Ok(Prepared { statement: Some(statement), tail_offset })
    }

    /// Takes over `raw`, which was just compiled from `sql`. The caller must hold the lock.
    fn new(inner: &Arc<Inner>, raw: *mut ffi::sqlite3_stmt, sql: &[u8], found: Properties) -> Statement {
        if found.creates_temporary_table && nesting::has_definitions(sql) {
            inner.noticed().add_temporary_definition();
        }
        // SAFETY: `raw` is a compiled statement, and its connection is locked.
        let is_explained = unsafe { ffi::sqlite3_stmt_isexplain(raw) } != 0;
        // SAFETY: `raw` is a compiled statement, and its connection is locked.
        let readonly = unsafe { ffi::sqlite3_stmt_readonly(raw) } != 0;
        // EXPLAIN executes nothing of its statement.
        let found = if is_explained { Properties::default() } else { found };
        let writes = match found.pragma {
            Some(Pragma::Optimize) => true,
            Some(Pragma::JournalMode | Pragma::JournalModeWal) => false,
            _ if is_explained => false,
            // These may have nothing to do now, and much when SQLite compiles them again in their first step.
            // Old versions also report CREATE TABLE IF NOT EXISTS and DROP TABLE IF EXISTS as read-only then.
            _ => !readonly || begins_with(sql, &["CREATE", "DROP", "REINDEX"]),
        };
        let changes_rows = || begins_with(sql, &["INSERT", "REPLACE", "UPDATE", "WITH"]);
        let deepens_schema = writes && (found.defines || found.writes_schema_table && changes_rows());
        let parses_schema = writes && begins_with(sql, &["ALTER", "VACUUM"]);
        let inner = Arc::clone(inner);
        let Properties { pragma, begins_savepoint, .. } = found;
        Statement { raw, inner, writes, deepens_schema, parses_schema, pragma, begins_savepoint }
    }

    /// Whether this statement may write to a database. SQLite reports `PRAGMA optimize` as read-only, but it
    /// executes statements that write.
    pub fn writes(&self) -> bool {
        self.writes
    }

    /// Whether a client that must not change a database may execute this statement. Unlike
    /// [`Statement::writes`], this is also right for a pragma that has not taken effect.
    pub fn only_reads(&self) -> bool {
        !self.writes && !self.pragma.is_some_and(Pragma::may_change_database)
    }

    /// Whether this statement can lengthen a chain of definitions, so that
    /// [`Connection::check_schemas`](super::Connection::check_schemas) must follow it.
    pub fn deepens_schema(&self) -> bool {
        self.deepens_schema
    }

    /// Whether this is `PRAGMA journal_mode = WAL`, which has no effect and always returns the same row.
    pub fn asks_for_wal(&self) -> bool {
        self.pragma == Some(Pragma::JournalModeWal)
    }

    /// Whether this is a pragma that takes effect during compilation.
    pub fn acts(&self) -> bool {
        self.pragma.is_some_and(Pragma::acts)
    }

    /// Compiles a pragma again, which now takes effect. The result must be executed instead of this
    /// statement. Returns `None` for other statements.
    pub fn acting(&self) -> Result<Option<Statement>, Error> {
        if !self.acts() {
            return Ok(None);
        }
        Ok(Statement::prepare(&self.inner, &self.sql()?, false)?.statement)
    }

    /// Returns the text of the statement. Fails if there is not enough memory.
    pub fn sql(&self) -> Result<Vec<u8>, Error> {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let text = unsafe { ffi::sqlite3_sql(self.raw) };
        // SAFETY: the text is NULL, or valid until the statement is finalized.
        Ok(unsafe { copy_bytes(text) }?.unwrap_or_default())
    }

    /// Returns the number of the highest parameter.
    pub fn parameter_count(&self) -> usize {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let count = unsafe { ffi::sqlite3_bind_parameter_count(self.raw) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Sets a parameter. The first one has number 1. Texts and blobs are copied.
    pub fn bind(&mut self, number: usize, value: Value<'_>) -> Result<(), Error> {
        let Ok(number) = c_int::try_from(number) else { return Err(Error::from_code(ffi::SQLITE_RANGE)) };
        let _guard = self.inner.enter();
        let raw = self.raw;
        let code = match value {
            // SAFETY: the statement exists as long as `self`, and SQLite checks the number.
            Value::Null => unsafe { ffi::sqlite3_bind_null(raw, number) },
            // SAFETY: see `Null`.
            Value::Integer(value) => unsafe { ffi::sqlite3_bind_int64(raw, number, value) },
            // SAFETY: see `Null`.
            Value::Real(value) => unsafe { ffi::sqlite3_bind_double(raw, number, value) },
            Value::Text(text) => {
                let encoding = ffi::SQLITE_UTF8 as c_uchar;
                let copy = ffi::SQLITE_TRANSIENT();
                let start = text.as_ptr().cast();
                let len = text.len() as u64;
                // SAFETY: see `Null`. SQLite copies the `len` readable bytes during the call.
                unsafe { ffi::sqlite3_bind_text64(raw, number, start, len, copy, encoding) }
            }
            Value::Blob(blob) => {
                let start = blob.as_ptr().cast();
                let len = blob.len() as u64;
                // SAFETY: see `Null`. SQLite copies the `len` readable bytes during the call.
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
    pub fn step(&mut self) -> Result<Step, Error> {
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

    /// Returns how often SQLite has compiled the statement again. Its columns change only then.
    pub fn recompilations(&self) -> u32 {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`. The counter is not reset.
        unsafe { ffi::sqlite3_stmt_status(self.raw, ffi::SQLITE_STMTSTATUS_REPREPARE, 0) as u32 }
    }

    /// Returns the number of columns of the result.
    pub fn column_count(&self) -> usize {
        let _guard = self.inner.enter();
        // SAFETY: the statement exists as long as `self`.
        let count = unsafe { ffi::sqlite3_column_count(self.raw) };
        usize::try_from(count).unwrap_or(0)
    }

    /// Returns the name of a column. The first one has number 0. Fails if there is not enough memory.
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

    /// See [`Run::value`].
    pub fn value(&self, column: usize) -> Result<Value<'_>, Error> {
        let _guard = self.inner.enter();
        self.read_column(column)
    }

    /// Takes the lock of the connection for many steps and values, because taking it costs as much as reading
    /// a value.
    pub fn run(&mut self) -> Run<'_> {
        let guard = self.inner.enter();
        Run { statement: self, _guard: guard }
    }

    /// Executes one step. The caller must hold the lock of the connection.
    fn make_step(&self) -> Result<Step, Error> {
        self.inner.refresh_schema()?;
        if self.parses_schema {
            self.inner.check_stored_schema()?;
        }
        // SAFETY: the statement exists as long as `self`, and the caller holds the lock.
        let code = unsafe { ffi::sqlite3_step(self.raw) };
        self.inner.resume_hook_panic();
        match code {
            ffi::SQLITE_ROW => Ok(Step::Row),
            ffi::SQLITE_DONE => {
                if self.begins_savepoint {
                    self.inner.noticed().use_savepoint();
                }
                Ok(Step::Done)
            }
            _ => Err(self.inner.last_error()),
        }
    }

    /// Reads a column. The caller must hold the lock of the connection, which the functions for
    /// `sqlite3_value` require.
    fn read_column(&self, column: usize) -> Result<Value<'_>, Error> {
        // SAFETY: the statement exists as long as `self`. A missing row or column gives a NULL value.
        let raw = unsafe { ffi::sqlite3_column_value(self.raw, column_number(column)) };
        // SAFETY: the value belongs to the current row, and the lock keeps other threads from using it.
        let value = match unsafe { ffi::sqlite3_value_type(raw) } {
            // SAFETY: see `sqlite3_value_type`.
            ffi::SQLITE_INTEGER => Value::Integer(unsafe { ffi::sqlite3_value_int64(raw) }),
            // SAFETY: see `sqlite3_value_type`.
            ffi::SQLITE_FLOAT => Value::Real(unsafe { ffi::sqlite3_value_double(raw) }),
            ffi::SQLITE_TEXT => {
                // SAFETY: see `sqlite3_value_type`.
                let start = unsafe { ffi::sqlite3_value_text(raw) };
                Value::Text(self.value_bytes(raw, start.cast())?)
            }
            ffi::SQLITE_BLOB => {
                // SAFETY: see `sqlite3_value_type`.
                let start = unsafe { ffi::sqlite3_value_blob(raw) };
                Value::Blob(self.value_bytes(raw, start.cast())?)
            }
            _ => Value::Null,
        };
        Ok(value)
    }

    /// Returns the bytes of a text or blob, whose address SQLite has just returned. They are valid until the
    /// next step or reset, which need `&mut self`.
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

/// Statement whose connection this thread has locked.
pub struct Run<'a> {
    statement: &'a Statement,
    _guard: Guard<'a>,
}

impl Run<'_> {
    /// See [`Statement::step`].
    pub fn step(&mut self) -> Result<Step, Error> {
        self.statement.make_step()
    }

    /// Returns the value of a column in the current row. The first column has number 0. Returns NULL if there
    /// is no row or no such column. Fails only if there is not enough memory to convert a text.
    pub fn value(&self, column: usize) -> Result<Value<'_>, Error> {
        self.statement.read_column(column)
    }
}

impl Drop for Statement {
    fn drop(&mut self) {
        let _guard = self.inner.enter();
        // SAFETY: no other code uses the statement.
        unsafe { ffi::sqlite3_finalize(self.raw) };
    }
}

/// Whether the first statement of a text begins with one of these keywords.
fn begins_with(sql: &[u8], keywords: &[&str]) -> bool {
    crate::sql_tokens::is_one_of(tokens::first_word(sql), keywords)
}

/// Converts the number of a column for SQLite. A number that is too large becomes -1, for which SQLite
/// returns NULL.
fn column_number(column: usize) -> c_int {
    c_int::try_from(column).unwrap_or(-1)
}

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
