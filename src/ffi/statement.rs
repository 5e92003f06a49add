//! `dqlite_client_stmt`: statements of the C client, with their parameters and rows.

use std::ffi::{c_char, c_int, c_void};

use bytes::Bytes;

use super::client::{ClientHandle, call};
use super::objects::{self, DONE, Execution, Problem, ROW, add_statement, no_object};
use super::{OK, guarded, text};
use crate::client::c_session::{CSession, Interruption};
use crate::client::{Cell, Value};

/// A prepared statement of a client.
pub struct StatementHandle {
    _opaque: (),
}

/// Type codes of SQLite.
const INTEGER: c_int = 1;
const FLOAT: c_int = 2;
const TEXT: c_int = 3;
const BLOB: c_int = 4;
const NULL: c_int = 5;

/// Calls a function with a statement and the session of its client, and stores the error if it fails. The
/// lock of the session also guards the statement.
fn with<T>(
    statement: *const StatementHandle,
    body: impl FnOnce(&mut CSession, &mut Execution, Interruption<'_>) -> Result<T, Problem>,
) -> Result<T, c_int> {
    let Some(prepared) = objects::statement(statement) else { return Err(no_object("stmt").code) };
    prepared.client.call(|session, interruption| body(session, &mut prepared.execution.lock(), interruption))
}

/// Prepares one statement. The leader checks its text, so mistakes in it are found here. The statement is
/// used like one of SQLite: bind its parameters, step through its rows, reset it to execute it again, and
/// finalize it. It stays valid if the leader changes.
///
/// Returns DQLITE_OK, or an error as described at the top of this file. `*stmt` is NULL after a failure.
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
            return Err(Problem::misuse("stmt is NULL"));
        }
        // SAFETY: the module's contract for texts.
        let sql = unsafe { text(sql, "sql") }?;
        let statement = session.prepare(sql, interruption)?;
        let owner = objects::client(client).ok_or_else(|| no_object("client"))?;
        // SAFETY: an output pointer, checked for NULL.
        unsafe { stmt.write(add_statement(owner, statement)) };
        Ok(())
    })
}

fn bind(stmt: *const StatementHandle, number: c_int, value: Value) -> c_int {
    with(stmt, |_, execution, _| Ok(execution.statement.bind(number, value)?))
        .map_or_else(|code| code, |()| OK)
}

/// Sets a parameter to an integer. `number` is the position of the parameter, counted from 1. Parameters are
/// NULL until they are set, and keep their values when the statement is reset.
///
/// This function and the three that follow return DQLITE_OK, or DQLITE_MISUSE if the statement has no such
/// parameter or was not reset after its last execution.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_int64(
    stmt: *mut StatementHandle,
    number: c_int,
    value: i64,
) -> c_int {
    bind(stmt, number, Value::Integer(value))
}

/// Sets a parameter to a floating-point number.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_bind_double(
    stmt: *mut StatementHandle,
    number: c_int,
    value: f64,
) -> c_int {
    bind(stmt, number, Value::Float(value))
}

/// Sets a parameter to a copy of a text in UTF-8, or to NULL if `value` is NULL.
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
        // SAFETY: the module's contract for texts.
        let value = unsafe { text(value, "value") }?;
        Ok(execution.statement.bind(number, Value::Text(value.to_owned()))?)
    })
    .map_or_else(|code| code, |()| OK)
}

/// Sets a parameter to a copy of `size` bytes, or to NULL if `value` is NULL.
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
        return with::<()>(stmt, |_, _, _| Err(Problem::misuse("size is too large")))
            .map_or_else(|c| c, |()| OK);
    }
    // SAFETY: according to the contract, the array has this size.
    let bytes = unsafe { std::slice::from_raw_parts(value.cast::<u8>(), size) };
    bind(stmt, number, Value::Blob(Bytes::copy_from_slice(bytes)))
}

/// Executes a statement, or continues to its next row.
///
/// Outside of a transaction, the first step of a statement that writes also commits it. The rows of a SELECT
/// arrive while the program reads them, so a result may have any size. Rows are kept in memory, up to 1 GiB,
/// if the statement writes, and if another statement runs before their end while the client has a transaction
/// or temporary tables.
///
/// Returns DQLITE_CLIENT_ROW if there is a row, whose values the column functions return; DQLITE_CLIENT_DONE
/// after the last row; or the code of an error. After DQLITE_CLIENT_DONE and after an error, the statement
/// must be reset before it can be executed again.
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

/// Ends the execution of a statement, so that it can be executed again. Rows that were not read are dropped.
///
/// Returns DQLITE_OK, or DQLITE_MISUSE.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_reset(stmt: *mut StatementHandle) -> c_int {
    let reset = with(stmt, |session, execution, interruption| {
        execution.row = None;
        session.reset(&mut execution.statement, interruption);
        Ok(())
    });
    reset.map_or_else(|code| code, |()| OK)
}

/// Frees a statement, in every state and also after its client was closed. NULL is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_finalize(stmt: *mut StatementHandle) {
    guarded(|| {
        if objects::statement(stmt).is_none() {
            // The handle may be that of a client, which must stay.
            return Ok(());
        }
        // This fails if the client was closed or is in use. Its next call then stops the statement.
        let _ = with(stmt, |session, execution, interruption| {
            session.reset(&mut execution.statement, interruption);
            Ok(())
        });
        objects::remove(stmt);
        Ok(())
    })
}

/// Calls a function with a value of the current row. Returns `none` if there is no such value.
fn column<T>(
    stmt: *const StatementHandle,
    index: c_int,
    none: T,
    read: impl FnOnce(&Cell, &mut Option<Box<[u8]>>) -> T,
) -> T {
    let value = with(stmt, |_, execution, _| {
        let Some(row) = &execution.row else {
            return Err(Problem::misuse("the statement has no current row: step to one"));
        };
        let cells = row.cells();
        let cell = usize::try_from(index).ok().and_then(|index| cells.get(index));
        let cell = cell.ok_or_else(|| {
            Problem::misuse(&format!("no column {index}: the row has {}, counted from 0", cells.len()))
        })?;
        execution.texts.resize(cells.len(), None);
        Ok(read(cell, &mut execution.texts[index as usize]))
    });
    value.unwrap_or(none)
}

/// Returns the number of columns of the current row, or 0 if there is none.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_count(stmt: *mut StatementHandle) -> c_int {
    let count = with(stmt, |_, execution, _| Ok(execution.row.as_ref().map_or(0, |row| row.cells().len())));
    count.map_or(0, |count| c_int::try_from(count).unwrap_or(c_int::MAX))
}

/// Returns the name of a column of the current row, or NULL if there is no such column. In all functions,
/// `index` counts from 0. The name is valid until the statement is finalized.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_name(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_char {
    let name = with(stmt, |_, execution, _| {
        let names = execution.row.as_ref().map_or(&[][..], |row| row.names());
        let name = usize::try_from(index).ok().and_then(|index| names.get(index));
        let name = name.ok_or_else(|| Problem::misuse(&format!("no column {index} in the current row")))?;
        execution.names.resize(names.len().max(execution.names.len()), Vec::new());
        Ok(shown_name(&mut execution.names[index as usize], name).as_ptr().cast())
    });
    name.unwrap_or(std::ptr::null())
}

/// Returns the type of a value: SQLITE_INTEGER, SQLITE_FLOAT, SQLITE_TEXT, SQLITE_BLOB or SQLITE_NULL. The
/// functions that follow convert values of other types, as far as that is possible.
///
/// They return 0 or NULL for the value NULL. They do the same if there is no current row or no such column;
/// dqlite_client_errmsg then has the reason.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_type(stmt: *mut StatementHandle, index: c_int) -> c_int {
    column(stmt, index, NULL, |cell, _| match cell {
        Cell::Integer(_) | Cell::UnixTime(_) | Cell::Boolean(_) => INTEGER,
        Cell::Float(_) => FLOAT,
        Cell::Iso8601(text) if text.is_empty() => NULL,
        Cell::Text(_) | Cell::SizedText(_) | Cell::Iso8601(_) => TEXT,
        Cell::Blob(_) => BLOB,
        Cell::Null | Cell::NullBoolean => NULL,
    })
}

/// Returns a value as an integer. A text that is not a number is 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_int64(stmt: *mut StatementHandle, index: c_int) -> i64 {
    column(stmt, index, 0, |cell, _| match cell {
        Cell::Integer(n) | Cell::UnixTime(n) | Cell::Boolean(n) => *n,
        Cell::Text(text) | Cell::Iso8601(text) => parse(text).unwrap_or_else(|| number(cell) as i64),
        cell => number(cell) as i64,
    })
}

/// Returns a value as a floating-point number. A text that is not a number is 0.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_double(stmt: *mut StatementHandle, index: c_int) -> f64 {
    column(stmt, index, 0.0, |cell, _| number(cell))
}

/// Returns a value as a text that ends with a NUL. It may contain further NULs: dqlite_client_column_bytes
/// returns its size. It is valid until the next step, reset or finalize.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_text(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_char {
    column(stmt, index, std::ptr::null(), |cell, shown| {
        shown_text(cell, shown).map_or(std::ptr::null(), |text| text.as_ptr().cast())
    })
}

/// Returns the bytes of a blob or text, or NULL if there are none. dqlite_client_column_bytes returns their
/// number. The bytes are valid until the next step, reset or finalize.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_blob(
    stmt: *mut StatementHandle,
    index: c_int,
) -> *const c_void {
    column(stmt, index, std::ptr::null(), |cell, shown| match cell {
        Cell::Blob(blob) if blob.is_empty() => std::ptr::null(),
        Cell::Blob(blob) => blob.as_ptr().cast(),
        cell => shown_text(cell, shown).map_or(std::ptr::null(), |text| text.as_ptr().cast()),
    })
}

/// Returns the size of a blob or text in bytes, without the NUL at its end.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn dqlite_client_column_bytes(stmt: *mut StatementHandle, index: c_int) -> usize {
    column(stmt, index, 0, |cell, shown| match cell {
        Cell::Text(bytes) | Cell::Iso8601(bytes) | Cell::Blob(bytes) => bytes.len(),
        cell => shown_text(cell, shown).map_or(0, |text| text.len() - 1),
    })
}

/// Returns a copy with a NUL at the end.
fn terminated(bytes: &[u8]) -> Box<[u8]> {
    [bytes, &[0]].concat().into()
}

/// Returns the name of a column with a NUL at the end, which stays in `shown` with the earlier names of this
/// column: it can have a new one each time the statement is executed.
fn shown_name<'a>(shown: &'a mut Vec<Box<[u8]>>, name: &[u8]) -> &'a [u8] {
    let known = shown.iter().position(|known| known.strip_suffix(&[0]) == Some(name));
    let position = known.unwrap_or_else(|| {
        shown.push(terminated(name));
        shown.len() - 1
    });
    &shown[position]
}

/// Returns a value as a text with a NUL at the end, which stays in `shown`. NULL has none.
fn shown_text<'a>(cell: &Cell, shown: &'a mut Option<Box<[u8]>>) -> Option<&'a [u8]> {
    let text = match cell {
        Cell::Null | Cell::NullBoolean => return None,
        Cell::Iso8601(text) if text.is_empty() => return None,
        _ if shown.is_some() => return shown.as_deref(),
        Cell::Text(bytes) | Cell::SizedText(bytes) | Cell::Iso8601(bytes) | Cell::Blob(bytes) => {
            terminated(bytes)
        }
        Cell::Integer(n) | Cell::UnixTime(n) | Cell::Boolean(n) => terminated(n.to_string().as_bytes()),
        Cell::Float(x) => terminated(format!("{x:?}").as_bytes()),
    };
    Some(shown.insert(text))
}

/// Returns the number in a text. Rust would also take the words "inf", "infinity" and "NaN" for numbers.
fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    if !text.iter().any(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.trim().parse().ok()
}

fn number(cell: &Cell) -> f64 {
    match cell {
        Cell::Integer(n) | Cell::UnixTime(n) | Cell::Boolean(n) => *n as f64,
        Cell::Float(x) => *x,
        Cell::Text(text) | Cell::SizedText(text) | Cell::Iso8601(text) | Cell::Blob(text) => {
            parse(text).unwrap_or_default()
        }
        Cell::Null | Cell::NullBoolean => 0.0,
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
