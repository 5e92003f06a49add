//! Schema and exact values of a database of a cluster, with leaders of every release.

use dqlite::{Error, RowStream, Transaction, Value, params};
use rusqlite::types::ValueRef;
use serde::de::DeserializeOwned;

use super::schema::{COLUMNS, Column, OBJECTS, Object};
use crate::failure::Failure;
use crate::quoting::identifier;

/// Connection with an open transaction, so that all its queries see the same state.
pub trait Reader {
    /// Begins a query.
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error>;
}

impl Reader for Transaction {
    async fn rows(&mut self, sql: &str, params: &[Value]) -> Result<RowStream<'_>, Error> {
        self.stream(sql, params).await
    }
}

/// Returns all rows of a query.
pub async fn query<T: DeserializeOwned>(
    reader: &mut impl Reader,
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

/// Returns the result of a query that always has one row.
pub async fn one<T: DeserializeOwned>(
    reader: &mut impl Reader,
    sql: &str,
    params: &[Value],
) -> Result<T, Error> {
    query(reader, sql, params).await?.pop().ok_or_else(|| Error::Decode(format!("{sql} has returned no row")))
}

/// Returns all objects of the schema.
pub async fn objects(reader: &mut impl Reader) -> Result<Vec<Object>, Error> {
    let rows: Vec<(_, _, _, _, _)> = query(reader, OBJECTS, &[]).await?;
    Ok(rows.into_iter().map(Object::from).collect())
}

/// Returns all columns of a table.
pub async fn columns(reader: &mut impl Reader, table: &str) -> Result<Vec<Column>, Error> {
    let rows: Vec<(_, _, _)> = query(reader, COLUMNS, &params![table]).await?;
    Ok(rows.into_iter().map(|(name, declared_type, hidden)| Column { name, declared_type, hidden }).collect())
}

/// Encoding of the texts of a database.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// Returns the encoding of a database.
    pub async fn of(reader: &mut impl Reader) -> Result<Encoding, Error> {
        Ok(match &*one::<String>(reader, "PRAGMA encoding", &[]).await? {
            "UTF-16le" => Encoding::Utf16Le,
            "UTF-16be" => Encoding::Utf16Be,
            _ => Encoding::Utf8,
        })
    }

    /// Returns SQL that wraps the value of a column for the protocol, which ends a text at a NUL and changes
    /// the values of some declared types. Texts and blobs travel as blobs that begin with a letter for their
    /// type. In UTF-16, that would cut a blob of an odd length, so it travels as hexadecimal digits.
    fn wrap(self, column: &str) -> String {
        let blob = match self {
            Encoding::Utf8 => format!("CAST('b' || {column} AS BLOB)"),
            _ => format!("hex({column})"),
        };
        let text = format!("CAST('t' || {column} AS BLOB)");
        format!(
            "CASE typeof({column}) WHEN 'text' THEN {text} WHEN 'blob' THEN {blob} ELSE {column} END AS v"
        )
    }

    /// Converts a wrapped value of this encoding to one of UTF-8.
    fn to_utf8(self, value: Value) -> Value {
        let unit = match self {
            Encoding::Utf8 => return value,
            Encoding::Utf16Le => u16::from_le_bytes,
            Encoding::Utf16Be => u16::from_be_bytes,
        };
        let mut bytes = Vec::new();
        match value {
            Value::Text(digits) => {
                bytes.push(b'b');
                bytes.extend(hex::decode(digits).unwrap_or_default());
            }
            Value::Blob(text) => {
                for decoded in char::decode_utf16(text.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]))) {
                    match decoded.map_err(|error| error.unpaired_surrogate().to_be_bytes()) {
                        Ok(character) => bytes.extend(character.encode_utf8(&mut [0; 4]).bytes()),
                        // Half of a pair gets the three bytes of its number, so that it is not lost.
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

/// Calls `visit` for each row of a table, with the values of these `columns`, which are SQL. Texts are in
/// UTF-8, which may be invalid. `clauses` follow the name of the table in the query.
pub async fn each_row(
    reader: &mut impl Reader,
    table: &str,
    columns: &[String],
    clauses: &str,
    mut visit: impl FnMut(&[ValueRef<'_>]) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let encoding = Encoding::of(reader).await?;
    // SQLite takes a quoted name without its table for a text if the column is missing.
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
