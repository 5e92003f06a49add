//! Implements the prepared statements (`dqlite_client_stmt`) of the C API for SQL clients.
//!
//! The functions follow SQLite's pattern: prepare, bind, step, read columns, reset, finalize. The statement
//! itself runs on a server of the cluster, and rows arrive over the network as Rust values. The column
//! functions convert these values to the C type that the caller asks for. A C caller needs NUL-terminated
//! strings that stay valid after the call returns, so the statement object keeps a copy of each string that
//! it has handed out.

use std::ffi::{c_char, c_int, c_void};

use bytes::Bytes;

use super::client::{ClientHandle, call};
use super::client_handles::{self, CClientError, DONE, Execution, ROW, add_statement, no_object};
use super::{OK, guarded, text};
use crate::client::c_session::{CSession, Interruption};
use crate::client::{Value, WireCell};

/// A prepared statement. It belongs to the client that prepared it.
pub struct StatementHandle {
    _opaque: (),
}

/// SQLite's datatype codes, `SQLITE_INTEGER` to `SQLITE_NULL`.
const INTEGER: c_int = 1;
const FLOAT: c_int = 2;
const TEXT: c_int = 3;
const BLOB: c_int = 4;
const NULL: c_int = 5;

/// Calls `body` with a statement and the session of its client. An error is stored for
/// `dqlite_client_errmsg`. The session's lock also guards the statement, so locking the statement never
/// waits.
fn with<T>(
    statement: *const StatementHandle,
    body: impl FnOnce(&mut CSession, &mut Execution, Interruption<'_>) -> Result<T, CClientError>,
) -> Result<T, c_int> {
    let Some(prepared) = client_handles::statement(statement) else { return Err(no_object("stmt").code) };
    prepared.client.call(|session, interruption| body(session, &mut prepared.execution.lock(), interruption))
}

/// Prepares a single SQL statement and stores it in `*stmt`. The leader compiles the SQL, so errors in the
/// SQL are reported by this call.
///
/// Use the statement like one of SQLite: bind its parameters, step through its rows, reset it to execute it
/// again, and finalize it at the end. The statement stays valid when the leader changes.
///
/// Returns DQLITE_OK, or one of the error codes described at the top of this file. After a failure `*stmt` is
/// NULL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_prepare(
    client: *mut ClientHandle,
    sql: *const c_char,
    stmt: *mut *mut StatementHandle,
) -> c_int {
    if !stmt.is_null() {
        // SAFETY: an output pointer, checked for NULL.
        unsafe { stmt.write(std::ptr::null_mut()) };
    }
    call(client, |session, interruption| {
        if stmt.is_null() {
            return Err(CClientError::misuse("stmt is NULL"));
        }
        // SAFETY: the module's contract for strings.
        let sql = unsafe { text(sql, "sql") }?;
        let statement = session.prepare(sql, interruption)?;
        let owner = client_handles::client(client).ok_or_else(|| no_object("client"))?;
        // SAFETY: an output pointer, checked for NULL.
        unsafe { stmt.write(add_statement(owner, statement)) };
        Ok(())
    })
}

fn bind(stmt: *const StatementHandle, number: c_int, value: Value) -> c_int {
    with(stmt, |_, execution, _| Ok(execution.statement.bind(number, value)?))
        .map_or_else(|code| code, |()| OK)
}

/// Binds an integer to a parameter. `number` is the position of the parameter, starting at 1. A parameter is
/// NULL until it is bound, and keeps its value when the statement is reset.
///
/// All bind functions return DQLITE_OK, or DQLITE_MISUSE if the statement has no such parameter or has not
/// been reset since it was last executed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_int64(
    stmt: *mut StatementHandle,
    number: c_int,
    value: i64,
) -> c_int {
    bind(stmt, number, Value::Integer(value))
}

/// Binds a floating-point number to a parameter. See dqlite_client_bind_int64.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_double(
    stmt: *mut StatementHandle,
    number: c_int,
    value: f64,
) -> c_int {
    bind(stmt, number, Value::Float(value))
}

/// Binds a copy of the NUL-terminated UTF-8 string `value` to a parameter. Binds SQL NULL if `value` is NULL.
/// See dqlite_client_bind_int64.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_text(
    stmt: *mut StatementHandle,
    number: c_int,
    value: *const c_char,
) -> c_int {
    if value.is_null() {
        return bind(stmt, number, Value::Null);
    }
    with(stmt, |_, execution, _| {
        // SAFETY: the module's contract for strings.
        let value = unsafe { text(value, "value") }?;
        Ok(execution.statement.bind(number, Value::Text(value.to_owned()))?)
    })
    .map_or_else(|code| code, |()| OK)
}

/// Binds a copy of the `size` bytes at `value` to a parameter, as a blob. Binds SQL NULL if `value` is NULL.
/// See dqlite_client_bind_int64.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_blob(
    stmt: *mut StatementHandle,
    number: c_int,
    value: *const c_void,
    size: usize,
) -> c_int {
    if value.is_null() {
        return bind(stmt, number, Value::Null);
    }
    if size > isize::MAX as usize {
        return with::<()>(stmt, |_, _, _| Err(CClientError::misuse("size is too large")))
            .map_or_else(|c| c, |()| OK);
    }
    // SAFETY: by the module's contract for arrays, `value` points to `size` bytes.
    let bytes = unsafe { std::slice::from_raw_parts(value.cast::<u8>(), size) };
    bind(stmt, number, Value::Blob(Bytes::copy_from_slice(bytes)))
}

/// Starts executing a statement, or advances it to its next row.
///
/// Outside of a transaction, the first step of a write statement also commits it.
///
/// The rows of a SELECT are streamed while the application reads them, so a result may have any size. In two
/// cases the rows are buffered in memory instead, up to 1 GiB: if the statement writes, and if another
/// statement is executed before the last row was read while the client has an open transaction or temporary
/// tables.
///
/// Returns DQLITE_CLIENT_ROW if a row is available, which the column functions can then read;
/// DQLITE_CLIENT_DONE after the last row; or an error code. After DQLITE_CLIENT_DONE or an error, the
/// statement must be reset before it can be executed again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_step(stmt: *mut StatementHandle) -> c_int {
    let stepped = with(stmt, |session, execution, interruption| {
        execution.row = None;
        let row = session.step(&mut execution.statement, interruption)?;
        execution.texts.clear();
        execution.row = row;
        Ok(if execution.row.is_some() { ROW } else { DONE })
    });
    stepped.unwrap_or_else(|code| code)
}

/// Resets a statement, so that it can be executed again. Rows that have not been read are discarded.
///
/// Returns DQLITE_OK or DQLITE_MISUSE.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_reset(stmt: *mut StatementHandle) -> c_int {
    let reset = with(stmt, |session, execution, interruption| {
        execution.row = None;
        session.reset(&mut execution.statement, interruption);
        Ok(())
    });
    reset.map_or_else(|code| code, |()| OK)
}

/// Frees a statement. May be called in any state, even after the statement's client was closed. Passing NULL
/// does nothing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_finalize(stmt: *mut StatementHandle) {
    guarded(|| {
        if client_handles::statement(stmt).is_none() {
            // The handle may belong to a client, which must not be removed from the table.
            return Ok(());
        }
        // This fails if the client is closed or another thread is using it. In the second case, the client's
        // next call stops the statement.
        let _ = with(stmt, |session, execution, interruption| {
            session.reset(&mut execution.statement, interruption);
            Ok(())
        });
        client_handles::remove(stmt);
        Ok(())
    })
}

/// Calls `read` with column `index` of the current row, and with the slot that caches the column's text.
/// Returns `none` if there is no such column.
fn column<T>(
    stmt: *const StatementHandle,
    index: c_int,
    none: T,
    read: impl FnOnce(&WireCell, &mut Option<Box<[u8]>>) -> T,
) -> T {
    let value = with(stmt, |_, execution, _| {
        let Some(row) = &execution.row else {
            return Err(CClientError::misuse("the statement has no current row: step to one"));
        };
        let cells = row.cells();
        let cell = usize::try_from(index).ok().and_then(|index| cells.get(index));
        let cell = cell.ok_or_else(|| {
            CClientError::misuse(&format!("no column {index}: the row has {}, counted from 0", cells.len()))
        })?;
        execution.texts.resize(cells.len(), None);
        Ok(read(cell, &mut execution.texts[index as usize]))
    });
    value.unwrap_or(none)
}

/// Returns the number of columns in the current row, or 0 if there is no current row.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_count(stmt: *mut StatementHandle) -> c_int {
    let count = with(stmt, |_, execution, _| Ok(execution.row.as_ref().map_or(0, |row| row.cells().len())));
    count.map_or(0, |count| c_int::try_from(count).unwrap_or(c_int::MAX))
}

/// Returns the name of a column of the current row, or NULL if there is no such column. In all column
/// functions, `index` starts at 0. The string is valid until the statement is finalized.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_name(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_char {
    let name = with(stmt, |_, execution, _| {
        let names = execution.row.as_ref().map_or(&[][..], |row| row.names());
        let name = usize::try_from(index).ok().and_then(|index| names.get(index));
        let name =
            name.ok_or_else(|| CClientError::misuse(&format!("no column {index} in the current row")))?;
        execution.names.resize(names.len().max(execution.names.len()), Vec::new());
        Ok(shown_name(&mut execution.names[index as usize], name).as_ptr().cast())
    });
    name.unwrap_or(std::ptr::null())
}

/// Returns the type of a column in the current row: SQLITE_INTEGER, SQLITE_FLOAT, SQLITE_TEXT, SQLITE_BLOB or
/// SQLITE_NULL.
///
/// The column functions below convert a value of another type where that is possible. For an SQL NULL they
/// return 0 or NULL. They also return 0 or NULL, and this function returns SQLITE_NULL, if there is no
/// current row or no such column; dqlite_client_errmsg then gives the reason.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_type(stmt: *mut StatementHandle, index: c_int) -> c_int {
    column(stmt, index, NULL, |cell, _| match cell {
        WireCell::Integer(_) | WireCell::UnixTime(_) | WireCell::Boolean(_) => INTEGER,
        WireCell::Float(_) => FLOAT,
        WireCell::Iso8601(text) if text.is_empty() => NULL,
        WireCell::Text(_) | WireCell::SizedText(_) | WireCell::Iso8601(_) => TEXT,
        WireCell::Blob(_) => BLOB,
        WireCell::Null | WireCell::NullBoolean => NULL,
    })
}

/// Returns a column of the current row as an integer. Text that is not a number gives 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_int64(stmt: *mut StatementHandle, index: c_int) -> i64 {
    column(stmt, index, 0, |cell, _| match cell {
        WireCell::Integer(n) | WireCell::UnixTime(n) | WireCell::Boolean(n) => *n,
        WireCell::Text(text) | WireCell::Iso8601(text) => parse(text).unwrap_or_else(|| number(cell) as i64),
        cell => number(cell) as i64,
    })
}

/// Returns a column of the current row as a floating-point number. Text that is not a number gives 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_double(stmt: *mut StatementHandle, index: c_int) -> f64 {
    column(stmt, index, 0.0, |cell, _| number(cell))
}

/// Returns a column of the current row as a NUL-terminated string. The string may contain embedded NUL bytes;
/// use dqlite_client_column_bytes to get its length. It is valid until the statement is stepped, reset or
/// finalized.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_text(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_char {
    column(stmt, index, std::ptr::null(), |cell, shown| {
        shown_text(cell, shown).map_or(std::ptr::null(), |text| text.as_ptr().cast())
    })
}

/// Returns a pointer to the bytes of a blob or text column in the current row, or NULL for an empty blob.
/// dqlite_client_column_bytes returns the number of bytes. The pointer is valid until the statement is
/// stepped, reset or finalized.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_blob(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_void {
    column(stmt, index, std::ptr::null(), |cell, shown| match cell {
        WireCell::Blob(blob) if blob.is_empty() => std::ptr::null(),
        WireCell::Blob(blob) => blob.as_ptr().cast(),
        cell => shown_text(cell, shown).map_or(std::ptr::null(), |text| text.as_ptr().cast()),
    })
}

/// Returns the size in bytes of a blob or text column in the current row, not counting the terminating NUL.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_bytes(stmt: *mut StatementHandle, index: c_int) -> usize {
    column(stmt, index, 0, |cell, shown| match cell {
        WireCell::Text(bytes) | WireCell::Iso8601(bytes) | WireCell::Blob(bytes) => bytes.len(),
        cell => shown_text(cell, shown).map_or(0, |text| text.len() - 1),
    })
}

/// Returns a NUL-terminated copy of `bytes`.
fn terminated(bytes: &[u8]) -> Box<[u8]> {
    [bytes, &[0]].concat().into()
}

/// Returns a NUL-terminated copy of `name`, which is stored in `shown`. `shown` also keeps the column's
/// earlier names, because the name can change each time the statement is executed, and pointers to earlier
/// names must stay valid.
fn shown_name<'a>(shown: &'a mut Vec<Box<[u8]>>, name: &[u8]) -> &'a [u8] {
    let known = shown.iter().position(|known| known.strip_suffix(&[0]) == Some(name));
    let position = known.unwrap_or_else(|| {
        shown.push(terminated(name));
        shown.len() - 1
    });
    &shown[position]
}

/// Returns the value as NUL-terminated text, which is cached in `shown`. Returns `None` for an SQL NULL.
fn shown_text<'a>(cell: &WireCell, shown: &'a mut Option<Box<[u8]>>) -> Option<&'a [u8]> {
    let text = match cell {
        WireCell::Null | WireCell::NullBoolean => return None,
        WireCell::Iso8601(text) if text.is_empty() => return None,
        _ if shown.is_some() => return shown.as_deref(),
        WireCell::Text(bytes)
        | WireCell::SizedText(bytes)
        | WireCell::Iso8601(bytes)
        | WireCell::Blob(bytes) => terminated(bytes),
        WireCell::Integer(n) | WireCell::UnixTime(n) | WireCell::Boolean(n) => {
            terminated(n.to_string().as_bytes())
        }
        WireCell::Float(x) => terminated(format!("{x:?}").as_bytes()),
    };
    Some(shown.insert(text))
}

/// Parses text as a number. Requires at least one digit, because Rust would otherwise accept the words "inf",
/// "infinity" and "NaN".
fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    if !text.iter().any(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

fn number(cell: &WireCell) -> f64 {
    match cell {
        WireCell::Integer(n) | WireCell::UnixTime(n) | WireCell::Boolean(n) => *n as f64,
        WireCell::Float(x) => *x,
        WireCell::Text(text) | WireCell::SizedText(text) | WireCell::Iso8601(text) | WireCell::Blob(text) => {
            parse(text).unwrap_or_default()
        }
        WireCell::Null | WireCell::NullBoolean => 0.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_name_of_a_column_is_shown_and_the_old_one_stays_in_place() {
        let mut shown = Vec::new();
        let old = shown_name(&mut shown, b"old").as_ptr();
        assert_eq!(shown_name(&mut shown, b"new"), b"new\0");
        assert_eq!(shown_name(&mut shown, b"old").as_ptr(), old);
        assert_eq!(shown.len(), 2);
    }
}
