//! Reads the schema and the exact values of a database from a cluster, using only plain SQL queries.
//!
//! `dqlite restore` and `dqlite load` use this module to verify what they have imported, and the SQL shell
//! uses it to dump a database. They need every value bit for bit, but dqlite's client protocol alters values
//! in two ways. It converts the values of columns that are declared with a type such as DATETIME or BOOLEAN.
//! And it cuts a text off at the first NUL byte.
//!
//! So [`each_row`] does not select a column directly, but wraps it in an expression. An expression has no
//! declared type, which avoids the conversion. The expression also casts each text to a blob, which may
//! contain NUL bytes.
//!
//! To keep texts and real blobs apart, the expression prefixes a text with the byte `t`, and a blob with the
//! byte `b`. For example, the text `abc` travels as the blob `tabc`, and the blob `abc` as the blob `babc`.
//! This module removes the prefix and restores the type. The method needs no special support in the server,
//! so it works with every release of dqlite.

use dqlite::{Error, RowStream, Transaction, Value, params};
use rusqlite::types::ValueRef;
use serde::de::DeserializeOwned;

use super::schema::{COLUMNS, Column, OBJECTS, SchemaObject};
use crate::failure::SqlWorkError;
use crate::quoting::identifier;

/// A connection with an open transaction, so that all its queries see the same state of the database.
pub trait SqlReader {
    /// Starts a query, and returns the stream of its rows.
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error>;
}

impl SqlReader for Transaction {
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error> {
        self.stream(sql, params).await
    }
}

/// Runs a query, and returns all its rows, each converted to `T`.
pub async fn query<T: DeserializeOwned>(
    reader: &mut impl SqlReader,
    sql: &str,
    params: &[Value],
) -> Result<Vec<T>, Error> {
    let mut rows = reader.rows(sql, params).await?;
    let mut all = Vec::new();
    while let Some(row) = rows.next().await? {
        all.push(row.to()?);
    }
    Ok(all)
}

/// Runs a query that always has exactly one row, and returns that row.
pub async fn one<T: DeserializeOwned>(
    reader: &mut impl SqlReader,
    sql: &str,
    params: &[Value],
) -> Result<T, Error> {
    query(reader, sql, params).await?.pop().ok_or_else(|| Error::Decode(format!("{sql} has returned no row")))
}

/// Returns the tables, indexes, views and triggers of the database, in the order of their creation.
pub async fn objects(reader: &mut impl SqlReader) -> Result<Vec<SchemaObject>, Error> {
    let rows: Vec<(_, _, _, _, _)> = query(reader, OBJECTS, &[]).await?;
    Ok(rows.into_iter().map(SchemaObject::from).collect())
}

/// Returns all columns of a table, including hidden and generated columns.
pub async fn columns(reader: &mut impl SqlReader, table: &str) -> Result<Vec<Column>, Error> {
    let rows: Vec<(_, _, _)> = query(reader, COLUMNS, &params![table]).await?;
    Ok(rows.into_iter().map(|(name, declared_type, hidden)| Column { name, declared_type, hidden }).collect())
}

/// Text encoding of a database, as `PRAGMA encoding` reports it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DatabaseEncoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl DatabaseEncoding {
    /// Queries the text encoding of the database.
    pub async fn of(reader: &mut impl SqlReader) -> Result<DatabaseEncoding, Error> {
        Ok(match &*one::<String>(reader, "PRAGMA encoding", &[]).await? {
            "UTF-16le" => DatabaseEncoding::Utf16Le,
            "UTF-16be" => DatabaseEncoding::Utf16Be,
            _ => DatabaseEncoding::Utf8,
        })
    }

    /// Returns an SQL expression that carries the value of `column` through the client protocol unchanged.
    ///
    /// A text becomes a blob that starts with `t`, and a blob becomes a blob that starts with `b`. Numbers
    /// and NULL stay as they are. In a UTF-16 database, the concatenation would cut off the last byte of a
    /// blob of odd length, so a blob travels as a text of hexadecimal digits instead.
    fn wrap(self, column: &str) -> String {
        let blob = match self {
            DatabaseEncoding::Utf8 => format!("CAST('b' || {column} AS BLOB)"),
            _ => format!("hex({column})"),
        };
        let text = format!("CAST('t' || {column} AS BLOB)");
        format!(
            "CASE typeof({column}) WHEN 'text' THEN {text} WHEN 'blob' THEN {blob} ELSE {column} END AS v"
        )
    }

    /// Converts a result of [`DatabaseEncoding::wrap`] in this encoding to the result that a UTF-8 database
    /// would have given.
    fn to_utf8(self, value: Value) -> Value {
        let unit = match self {
            DatabaseEncoding::Utf8 => return value,
            DatabaseEncoding::Utf16Le => u16::from_le_bytes,
            DatabaseEncoding::Utf16Be => u16::from_be_bytes,
        };
        let mut bytes = Vec::new();
        match value {
            Value::Text(digits) => {
                bytes.push(b'b');
                bytes.extend(hex::decode(digits).unwrap_or_default());
            }
            Value::Blob(text) => {
                for decoded in char::decode_utf16(text.as_chunks::<2>().0.iter().map(|pair| unit(*pair))) {
                    match decoded.map_err(|error| error.unpaired_surrogate().to_be_bytes()) {
                        Ok(character) => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
                        // Encode an unpaired surrogate in three bytes, as if it were a character, so that it
                        // is not lost.
                        Err([high, low]) => {
                            bytes.extend([0xed, 0x80 | (high & 15) << 2 | low >> 6, 0x80 | low & 63])
                        }
                    }
                }
            }
            number => return number,
        }
        Value::Blob(bytes.into())
    }
}

/// Calls `visit` with the exact values of each row of a table.
///
/// `columns` are the column names, quoted for SQL. `clauses` is appended to the query after the name of the
/// table. Texts are passed in UTF-8 whatever the database's encoding is, and may be invalid UTF-8.
pub async fn each_row(
    reader: &mut impl SqlReader,
    table: &str,
    columns: &[String],
    clauses: &str,
    mut visit: impl FnMut(&[ValueRef<'_>]) -> Result<(), SqlWorkError>,
) -> Result<(), SqlWorkError> {
    let encoding = DatabaseEncoding::of(reader).await?;
    // Qualify each column with the table's alias. If a column is missing, SQLite would take its unqualified
    // quoted name for a string literal instead of failing.
    let wrapped: Vec<String> = columns.iter().map(|column| encoding.wrap(&format!("t.{column}"))).collect();
    let sql = format!("SELECT {} FROM main.{} AS t {clauses}", wrapped.join(","), identifier(table));
    let mut rows = reader.rows(&sql, &[]).await?;
    while let Some(row) = rows.next().await? {
        let value = |column| row.blob(column).map_or_else(|| row.get(column), |blob| Ok(Value::Blob(blob)));
        let values = (0..row.len()).map(|column| Ok(encoding.to_utf8(value(column)?)));
        let values = values.collect::<Result<Vec<Value>, Error>>()?;
        visit(&values.iter().map(unwrapped).collect::<Vec<_>>())?;
    }
    Ok(())
}

/// Reverses [`DatabaseEncoding::wrap`] for a UTF-8 database: removes the type prefix from a blob.
fn unwrapped(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(number) => ValueRef::Integer(*number),
        Value::Float(number) => ValueRef::Real(*number),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::Blob(bytes) => match &bytes[..] {
            [b't', text @ ..] => ValueRef::Text(text),
            [_, blob @ ..] | blob @ [] => ValueRef::Blob(blob),
        },
    }
}
