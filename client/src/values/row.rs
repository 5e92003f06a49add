//! Defines the results of statements: [`Row`] for queries, and [`Executed`] for statements that return no
//! rows.
//!
//! The server sends a result as a sequence of frames (protocol messages), each with some rows. [`RowBatch`]
//! buffers the frames that have arrived, and decodes one row at a time. Text and blob values share the memory
//! of their frame instead of being copied. The application reads a column with `Row::get`, or converts a
//! whole row with `Row::to`, and [`decode`] does these conversions with `serde`.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::decode;
use super::error::{Error, RoundTripError};
use super::value::WireCell;
use crate::wire::response::ExecResult;
use crate::wire::rows::{ReceivedRows, RowsEnd, RowsStep};

/// Result of a statement that returns no rows, such as an INSERT.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Executed {
    /// Number of rows that the last INSERT, UPDATE or DELETE changed.
    pub rows_affected: u64,
    /// Row id of the last INSERT on the connection that executed the statement.
    pub last_insert_id: i64,
}

impl From<ExecResult> for Executed {
    fn from(ExecResult { last_insert_id, rows_affected }: ExecResult) -> Executed {
        Executed { rows_affected, last_insert_id }
    }
}

/// One row of a query result. Read a single column with [`Row::get`], or convert the whole row with
/// [`Row::to`].
#[derive(Clone)]
pub struct Row {
    columns: Arc<[Bytes]>,
    cells: Vec<WireCell>,
}

/// Buffer for the received frames of a result, from which rows are read one at a time. It is empty for a
/// statement without a result.
#[derive(Default)]
pub(crate) struct RowBatch {
    /// Frame from which the next row is read. Most results have only this frame, and so allocate no queue.
    current: Option<ReceivedRows>,
    queued: VecDeque<ReceivedRows>,
    size: usize,
}

impl RowBatch {
    /// Appends the next frame of the result.
    pub(crate) fn push(&mut self, frame: ReceivedRows) {
        self.size += frame.size();
        match self.current {
            None => self.current = Some(frame),
            Some(_) => self.queued.push_back(frame),
        }
    }

    /// Returns the total size in bytes of all frames that were added. No frame is empty, so 0 means that none
    /// was added.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Whether the last frame of the result has been received.
    pub(crate) fn is_complete(&self) -> bool {
        self.queued.back().or(self.current.as_ref()).is_none_or(|last| last.end() == Some(RowsEnd::Done))
    }

    /// Returns the names of the columns.
    pub(crate) fn names(&self) -> &[Bytes] {
        self.current.as_ref().map_or(&[], |frame| &frame.columns)
    }

    /// Returns the next row, or `None` if all rows received so far have been read.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, RoundTripError> {
        let Some(current) = &mut self.current else { return Ok(None) };
        let mut cells = Vec::new();
        loop {
            match current.step(&mut cells) {
                Ok(RowsStep::Row) => return Ok(Some(Row { columns: current.columns.clone(), cells })),
                Ok(RowsStep::End(_)) => match self.queued.pop_front() {
                    Some(next) => *current = next,
                    None => return Ok(None),
                },
                Err(error) => {
                    return Err(RoundTripError::lost(format!("a row of the node is invalid: {error}")));
                }
            }
        }
    }

    /// Decodes all remaining rows that have been received.
    pub(crate) fn into_rows(mut self) -> Result<Vec<Row>, RoundTripError> {
        std::iter::from_fn(|| self.next().transpose()).collect()
    }
}

impl From<ReceivedRows> for RowBatch {
    fn from(frame: ReceivedRows) -> RowBatch {
        RowBatch { size: frame.size(), current: Some(frame), queued: VecDeque::new() }
    }
}

/// Selects a column of a [`Row`]: either a `usize` with its position, counted from 0, or a `&str` with its
/// name.
pub trait ColumnIndex: fmt::Display {
    /// Returns the position of the column in `row`, or `None` if the row has no such column.
    fn find(&self, row: &Row) -> Option<usize>;
}

impl ColumnIndex for usize {
    fn find(&self, row: &Row) -> Option<usize> {
        (*self < row.len()).then_some(*self)
    }
}

impl ColumnIndex for &str {
    fn find(&self, row: &Row) -> Option<usize> {
        row.columns.iter().position(|name| name == self.as_bytes())
    }
}

impl Row {
    /// Returns the number of columns.
    pub fn len(&self) -> usize {
        self.cells.len()
    }

    /// Returns whether the row has no columns.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Returns the values in their protocol representation.
    #[doc(hidden)]
    pub fn cells(&self) -> &[WireCell] {
        &self.cells
    }

    /// Returns the column names as raw bytes.
    #[doc(hidden)]
    pub fn names(&self) -> &[Bytes] {
        &self.columns
    }

    /// Returns the names of the columns. SQLite guarantees the name of a column only if the query sets it
    /// with `AS`.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.columns.iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the value of a column, converted to `T`.
    ///
    /// `T` can be any type that `serde` can deserialize from the value: a number, `String`, `bool`, `Vec<u8>`
    /// for a blob, `Option` for a value that may be NULL, or [`Value`](crate::Value). If `T` cannot represent
    /// NULL, then NULL in a BOOLEAN column is read as `false` or 0.
    ///
    /// ```
    /// # fn example(row: dqlite::Row) -> Result<(), dqlite::Error> {
    /// let id: i64 = row.get(0)?;
    /// let name: Option<String> = row.get("name")?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::Decode`] if the column does not exist, or if its value cannot be converted to `T`.
    pub fn get<T: DeserializeOwned>(&self, column: impl ColumnIndex) -> Result<T, Error> {
        let Some(index) = column.find(self) else {
            return Err(Error::Decode(format!("the result has no column {column}")));
        };
        decode::column(&self.columns[index], &self.cells[index])
    }

    /// Returns the bytes of a blob without copying them. Returns `None` if the column does not exist or its
    /// value is not a blob.
    pub fn blob(&self, column: impl ColumnIndex) -> Option<Bytes> {
        match &self.cells[column.find(self)?] {
            WireCell::Blob(blob) => Some(blob.clone()),
            _ => None,
        }
    }

    /// Returns the bytes of a text value without copying them, even if they are not valid UTF-8. Returns
    /// `None` if the column does not exist or its value is not text.
    pub fn text_bytes(&self, column: impl ColumnIndex) -> Option<Bytes> {
        match &self.cells[column.find(self)?] {
            WireCell::Iso8601(text) if text.is_empty() => None,
            WireCell::Text(text) | WireCell::Iso8601(text) => Some(text.clone()),
            _ => None,
        }
    }

    /// Returns whether the column was declared as BOOLEAN and its value is an integer or NULL.
    pub fn is_boolean(&self, column: impl ColumnIndex) -> bool {
        column
            .find(self)
            .is_some_and(|index| matches!(self.cells[index], WireCell::Boolean(_) | WireCell::NullBoolean))
    }

    /// Returns whether the column was declared as DATE, DATETIME or TIMESTAMP and its value is a date: either
    /// text, or an integer with the seconds since 1970.
    pub fn is_date(&self, column: impl ColumnIndex) -> bool {
        column
            .find(self)
            .is_some_and(|index| matches!(self.cells[index], WireCell::Iso8601(_) | WireCell::UnixTime(_)))
    }

    /// Converts the whole row to a `T`.
    ///
    /// A struct is filled by column name, and a tuple by column position. A row with one column can also be
    /// converted to a single value.
    ///
    /// # Errors
    /// [`Error::Decode`] if a column is missing, or if a value cannot be converted.
    pub fn to<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode::row(&self.columns, &self.cells)
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.columns().zip(&self.cells)).finish()
    }
}

/// Converts the only row of a result. Returns `None` for an empty result, and fails if there are several
/// rows.
pub(crate) fn at_most_one<T: DeserializeOwned>(rows: &[Row]) -> Result<Option<T>, Error> {
    match rows {
        [] | [_] => rows.first().map(Row::to).transpose(),
        _ => Err(Error::Decode(format!(
            "the result has {} rows, not one: add LIMIT 1, or use `query_as`. If the statement writes, it \
             has been executed",
            rows.len()
        ))),
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::Value;

    fn row(cells: Vec<WireCell>) -> Row {
        let names = ["id", "name", "data", "at"];
        let columns = names[..cells.len()].iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        Row { columns, cells }
    }

    fn full() -> Row {
        let text = |text: &'static str| Bytes::from_static(text.as_bytes());
        row(vec![
            WireCell::Integer(7),
            WireCell::Text(text("Ada")),
            WireCell::Blob(text("\0")),
            WireCell::Iso8601(text("")),
        ])
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Person {
        name: String,
        id: u8,
        at: Option<String>,
    }

    #[test]
    fn a_row_becomes_a_struct_by_name_and_a_tuple_by_position() {
        let expected = Person { name: "Ada".into(), id: 7, at: None };
        assert_eq!(full().to::<Person>().unwrap(), expected);
        let tuple: (i64, String, Vec<u8>, Option<String>) = full().to().unwrap();
        assert_eq!(tuple, (7, "Ada".into(), vec![0], None));
        assert!(row(vec![WireCell::Integer(1)]).to::<bool>().unwrap());
        assert_eq!(row(vec![WireCell::Null]).to::<Option<i64>>().unwrap(), None);
        assert_eq!(full().get::<Value>("name").unwrap(), Value::Text("Ada".into()));
        assert_eq!(full().blob(2).unwrap(), [0][..]);
    }

    #[test]
    fn an_error_names_the_column_and_the_type() {
        let text = |result: Result<u8, Error>| result.unwrap_err().to_string();
        assert!(text(full().get("name")).starts_with("column name: invalid type: string \"Ada\""));
        assert_eq!(text(full().get("age")), "the result has no column age");
        assert_eq!(text(full().get(9)), "the result has no column 9");
        assert!(text(row(vec![WireCell::Integer(256)]).get(0)).contains("integer `256`, expected u8"));
        assert!(text(full().to()).contains("a row of 4 columns is no single value"));
        let name = || Row { columns: ["name".into()].into(), cells: vec![WireCell::Text("Ada".into())] };
        assert!(text(name().to()).starts_with("column name: invalid type"));
        let tuple = full().to::<(u8, u8, Value, Value)>().unwrap_err().to_string();
        assert!(tuple.starts_with("column name: invalid type"), "{tuple}");
        assert!(name().to::<Vec<bool>>().unwrap_err().to_string().starts_with("column name: invalid type"));
        assert_eq!(
            name().to::<Person>().unwrap_err().to_string(),
            "missing field `id`; the columns are name"
        );
    }
}
