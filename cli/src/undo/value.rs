//! Holds the values of rows exactly, including text that is not valid UTF-8, and formats them for people.

use anyhow::{Context, Result};
use rusqlite::ToSql;
use rusqlite::types::{ToSqlOutput, ValueRef};

use crate::output::printable;
use crate::quoting;

/// Maximum number of bytes of a text or blob that a report shows.
const SHOWN_SIZE_MAX: usize = 40;

/// A value of SQLite. Two values are equal only if they have the same type and the same bits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum StoredValue {
    Null,
    Integer(i64),
    /// The bits of a floating-point number.
    Real(u64),
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

pub type StoredRow = Vec<StoredValue>;

impl From<ValueRef<'_>> for StoredValue {
    fn from(value: ValueRef<'_>) -> StoredValue {
        match value {
            ValueRef::Null => StoredValue::Null,
            ValueRef::Integer(number) => StoredValue::Integer(number),
            ValueRef::Real(number) => StoredValue::Real(number.to_bits()),
            ValueRef::Text(bytes) => StoredValue::Text(bytes.to_vec()),
            ValueRef::Blob(bytes) => StoredValue::Blob(bytes.to_vec()),
        }
    }
}

impl ToSql for StoredValue {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(self.borrowed()))
    }
}

impl StoredValue {
    pub fn borrowed(&self) -> ValueRef<'_> {
        match self {
            StoredValue::Null => ValueRef::Null,
            StoredValue::Integer(number) => ValueRef::Integer(*number),
            StoredValue::Real(bits) => ValueRef::Real(f64::from_bits(*bits)),
            StoredValue::Text(bytes) => ValueRef::Text(bytes),
            StoredValue::Blob(bytes) => ValueRef::Blob(bytes),
        }
    }

    /// Turns a whole floating-point number into an integer. As keys, the two are equal, and SQLite may store
    /// one in place of the other.
    pub fn into_key(self) -> StoredValue {
        match self.borrowed() {
            ValueRef::Real(number)
                if number.fract() == 0.0 && (-(2f64.powi(63))..2f64.powi(63)).contains(&number) =>
            {
                StoredValue::Integer(number as i64)
            }
            _ => self,
        }
    }

    /// Returns an SQL expression for exactly this value.
    pub fn literal(&self) -> String {
        quoting::literal(self.borrowed())
    }

    /// Formats the value for one line of a report, and shortens it if it is long.
    pub fn shown(&self) -> String {
        match self {
            StoredValue::Real(bits) => format!("{:?}", f64::from_bits(*bits)),
            StoredValue::Text(bytes) => {
                let text = String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_SIZE_MAX + 4)]);
                let start = &text[..text.floor_char_boundary(SHOWN_SIZE_MAX)];
                let more = if start.len() < text.len() { "..." } else { "" };
                format!("{}{more}", printable(&quoting::text(start)))
            }
            StoredValue::Blob(bytes) if bytes.len() > SHOWN_SIZE_MAX / 2 => {
                format!("({} bytes)", bytes.len())
            }
            _ => self.literal(),
        }
    }
}

/// Returns all values of a result row.
pub fn values_of(row: &rusqlite::Row<'_>) -> rusqlite::Result<StoredRow> {
    (0..row.as_ref().column_count()).map(|column| row.get_ref(column).map(StoredValue::from)).collect()
}

/// Returns `count` parameters for a statement.
pub fn parameters(count: usize) -> Vec<String> {
    (1..=count).map(|number| format!("?{number}")).collect()
}

/// Encodes each value as a type byte, a number or a length, and the bytes of a text or blob. The encodings of
/// positive integers sort like the integers.
pub fn encode(values: &[StoredValue]) -> Vec<u8> {
    let mut out = Vec::new();
    for value in values {
        let (kind, word, bytes): (u8, u64, &[u8]) = match value {
            StoredValue::Null => (0, 0, &[]),
            StoredValue::Integer(number) => (1, *number as u64, &[]),
            StoredValue::Real(bits) => (2, *bits, &[]),
            StoredValue::Text(bytes) => (3, bytes.len() as u64, bytes),
            StoredValue::Blob(bytes) => (4, bytes.len() as u64, bytes),
        };
        out.push(kind);
        out.extend_from_slice(&word.to_be_bytes());
        out.extend_from_slice(bytes);
    }
    out
}

/// Reverses [`encode`].
pub fn decode(mut bytes: &[u8]) -> Result<StoredRow> {
    let mut values = Vec::new();
    while let Some(([kind, word @ ..], rest)) = bytes.split_first_chunk::<9>() {
        let word = u64::from_be_bytes(*word);
        let size = if *kind >= 3 { word as usize } else { 0 };
        let (content, rest) = rest.split_at_checked(size).context("a temporary file is damaged")?;
        values.push(match kind {
            0 => StoredValue::Null,
            1 => StoredValue::Integer(word as i64),
            2 => StoredValue::Real(word),
            3 => StoredValue::Text(content.to_vec()),
            _ => StoredValue::Blob(content.to_vec()),
        });
        bytes = rest;
    }
    Ok(values)
}

/// Formats columns with their values, as in `id = 17, name = 'ada'`.
pub fn assignments<'a>(names: impl IntoIterator<Item = &'a str>, values: &[StoredValue]) -> String {
    Vec::from_iter(names.into_iter().zip(values).map(|(name, value)| format!("{name} = {}", value.shown())))
        .join(", ")
}
