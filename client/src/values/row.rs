//! Results of statements. [`decode`] converts their rows into Rust types.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::decode;
use super::error::{CallError, Error};
use super::value::Cell;
use crate::wire::response::ExecResult;
use crate::wire::rows::{Rows, RowsEnd, RowsStep};

/// Result of a statement that returns no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Executed {
    /// Number of rows that the last INSERT, UPDATE or DELETE changed.
    pub rows_affected: u64,
    /// Row id of the last INSERT on this connection.
    pub last_insert_id: i64,
}

impl From<ExecResult> for Executed {
    fn from(ExecResult { last_insert_id, rows_affected }: ExecResult) -> Executed {
        Executed { rows_affected, last_insert_id }
    }
}

/// Row of a result.
#[derive(Clone)]
pub struct Row {
    columns: Arc<[Bytes]>,
    cells: Vec<Cell>,
}

/// Received frames of a result whose rows are not read yet. A statement without a result has none.
#[derive(Default)]
pub(crate) struct RowBatch {
    /// Frame that is being read. Most results have only this one, and need no memory for the queue.
    current: Option<Rows>,
    queued: VecDeque<Rows>,
    size: usize,
}

impl RowBatch {
    /// Adds the next frame.
    pub(crate) fn push(&mut self, frame: Rows) {
        self.size += frame.size();
        match self.current {
            None => self.current = Some(frame),
            Some(_) => self.queued.push_back(frame),
        }
    }

    /// Returns the size in bytes of all frames that were added. No frame is empty.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Whether no further frame follows.
    pub(crate) fn is_complete(&self) -> bool {
        self.queued.back().or(self.current.as_ref()).is_none_or(|last| last.end() == Some(RowsEnd::Done))
    }

    /// Returns the names of the columns.
    pub(crate) fn names(&self) -> &[Bytes] {
        self.current.as_ref().map_or(&[], |frame| &frame.columns)
    }

    /// Returns the next row, or `None` after the last one that was received.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, CallError> {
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
                    return Err(CallError::lost(format!("a row of the server is invalid: {error}")));
                }
            }
        }
    }

    /// Returns all rows that were received.
    pub(crate) fn into_rows(mut self) -> Result<Vec<Row>, CallError> {
        std::iter::from_fn(|| self.next().transpose()).collect()
    }
}

impl From<Rows> for RowBatch {
    fn from(frame: Rows) -> RowBatch {
        RowBatch { size: frame.size(), current: Some(frame), queued: VecDeque::new() }
    }
}

/// Selection of a column: its number, beginning at 0, or its name.
pub trait ColumnIndex: fmt::Display {
    /// Returns the number of the column.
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

    /// Whether the row has no columns.
    pub fn is_empty(&self) -> bool {
        self.cells.is_empty()
    }

    /// Returns the values as they were received.
    #[doc(hidden)]
    pub fn cells(&self) -> &[Cell] {
        &self.cells
    }

    /// Returns the names of the columns as they were received.
    #[doc(hidden)]
    pub fn names(&self) -> &[Bytes] {
        &self.columns
    }

    /// Returns the names of the columns, which SQLite defines only for columns with `AS`.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.columns.iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the value of a column as any type that `serde` can create from it: numbers, `String`, `bool`,
    /// `Vec<u8>` for a blob, `Option` for a value that may be NULL, or [`Value`](crate::Value). NULL in a
    /// BOOLEAN column is `false` or 0 for a type that has no NULL.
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
    /// [`Error::Decode`] if the column does not exist or its value has another type.
    pub fn get<T: DeserializeOwned>(&self, column: impl ColumnIndex) -> Result<T, Error> {
        let Some(index) = column.find(self) else {
            return Err(Error::Decode(format!("the result has no column {column}")));
        };
        decode::column(&self.columns[index], &self.cells[index])
    }

    /// Returns the value of a blob without copying it, or `None` if the column does not exist or is not a
    /// blob.
    pub fn blob(&self, column: impl ColumnIndex) -> Option<Bytes> {
        match &self.cells[column.find(self)?] {
            Cell::Blob(blob) => Some(blob.clone()),
            _ => None,
        }
    }

    /// Returns the bytes of a text without copying them, also if they are not UTF-8. Returns `None` if the
    /// column does not exist or is not a text.
    pub fn text_bytes(&self, column: impl ColumnIndex) -> Option<Bytes> {
        match &self.cells[column.find(self)?] {
            Cell::Iso8601(text) if text.is_empty() => None,
            Cell::Text(text) | Cell::Iso8601(text) => Some(text.clone()),
            _ => None,
        }
    }

    /// Whether the value is an integer or NULL in a column that was declared as BOOLEAN.
    pub fn is_boolean(&self, column: impl ColumnIndex) -> bool {
        column
            .find(self)
            .is_some_and(|index| matches!(self.cells[index], Cell::Boolean(_) | Cell::NullBoolean))
    }

    /// Whether the value is in a column that was declared as DATE, DATETIME or TIMESTAMP: a text, or the
    /// seconds since 1970 as an integer.
    pub fn is_date(&self, column: impl ColumnIndex) -> bool {
        column
            .find(self)
            .is_some_and(|index| matches!(self.cells[index], Cell::Iso8601(_) | Cell::UnixTime(_)))
    }

    /// Converts the row: into a struct by the names of the columns, into a tuple by their order, or into a
    /// single value if the row has one column.
    ///
    /// # Errors
    /// [`Error::Decode`] if a column is missing or has a value of another type.
    pub fn to<T: DeserializeOwned>(&self) -> Result<T, Error> {
        decode::row(&self.columns, &self.cells)
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.columns().zip(&self.cells)).finish()
    }
}

/// Converts the only row of a result, if it has one.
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

    fn row(cells: Vec<Cell>) -> Row {
        let names = ["id", "name", "data", "at"];
        let columns = names[..cells.len()].iter().map(|name| Bytes::from_static(name.as_bytes())).collect();
        Row { columns, cells }
    }

    fn full() -> Row {
        let text = |text: &'static str| Bytes::from_static(text.as_bytes());
        row(vec![Cell::Integer(7), Cell::Text(text("Ada")), Cell::Blob(text("\0")), Cell::Iso8601(text(""))])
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
        assert!(row(vec![Cell::Integer(1)]).to::<bool>().unwrap());
        assert_eq!(row(vec![Cell::Null]).to::<Option<i64>>().unwrap(), None);
        assert_eq!(full().get::<Value>("name").unwrap(), Value::Text("Ada".into()));
        assert_eq!(full().blob(2).unwrap(), [0][..]);
    }

    #[test]
    fn an_error_names_the_column_and_the_type() {
        let text = |result: Result<u8, Error>| result.unwrap_err().to_string();
        assert!(text(full().get("name")).starts_with("column name: invalid type: string \"Ada\""));
        assert_eq!(text(full().get("age")), "the result has no column age");
        assert_eq!(text(full().get(9)), "the result has no column 9");
        assert!(text(row(vec![Cell::Integer(256)]).get(0)).contains("integer `256`, expected u8"));
        assert!(text(full().to()).contains("a row of 4 columns is no single value"));
        let name = || Row { columns: ["name".into()].into(), cells: vec![Cell::Text("Ada".into())] };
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
