//! Rows of a result, and their conversion into Rust types by `serde`.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use serde::de::value::SeqDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::error::{CallError, Cause, Error};
use super::value::Value;
use crate::wire::rows::{Rows, RowsEnd, RowsStep};
use crate::wire::tuple;

/// Received value. Texts and blobs are parts of the received message.
pub(crate) type Cell = tuple::Value<Bytes>;

/// Row of a result.
#[derive(Clone)]
pub struct Row {
    columns: Arc<[Bytes]>,
    cells: Vec<Cell>,
}

/// Received part of a result.
pub(crate) struct Page {
    rows: Rows,
    size: usize,
}

impl Page {
    /// Takes a frame with rows.
    pub(crate) fn new(rows: Rows) -> Page {
        Page { size: rows.size(), rows }
    }

    /// Returns the size of the frame in bytes.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Whether the result ends with this page.
    pub(crate) fn is_last(&self) -> bool {
        self.rows.end() == Some(RowsEnd::Done)
    }

    /// Returns the next row, or `None` at the end of the page.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, CallError> {
        let mut cells = Vec::new();
        match self.rows.step(&mut cells) {
            Ok(RowsStep::Row) => Ok(Some(Row { columns: self.rows.columns.clone(), cells })),
            Ok(RowsStep::End(_)) => Ok(None),
            Err(error) => {
                Err(CallError::Lost(Cause::Connection(format!("a row of the server is invalid: {error}"))))
            }
        }
    }
}

/// Received parts of a result that are not read yet. A statement without a result has none.
#[derive(Default)]
pub(crate) struct Pages {
    /// Page that is being read. Most results have only this one, and need no memory for the queue.
    current: Option<Page>,
    queued: VecDeque<Page>,
    size: usize,
}

impl Pages {
    /// Adds the next page.
    pub(crate) fn push(&mut self, page: Page) {
        self.size += page.size();
        match self.current {
            None => self.current = Some(page),
            Some(_) => self.queued.push_back(page),
        }
    }

    /// Returns the size in bytes of all pages that were added. No page is empty.
    pub(crate) fn size(&self) -> usize {
        self.size
    }

    /// Whether no further page follows.
    pub(crate) fn is_complete(&self) -> bool {
        self.queued.back().or(self.current.as_ref()).is_none_or(Page::is_last)
    }

    /// Returns the names of the columns.
    pub(crate) fn names(&self) -> &[Bytes] {
        self.current.as_ref().map_or(&[], |page| &page.rows.columns)
    }

    /// Returns the next row, or `None` behind the last one that was received.
    pub(crate) fn next(&mut self) -> Result<Option<Row>, CallError> {
        let Some(current) = &mut self.current else { return Ok(None) };
        loop {
            match current.next()? {
                None if !self.queued.is_empty() => *current = self.queued.pop_front().expect("it has a page"),
                row => return Ok(row),
            }
        }
    }

    /// Returns all rows that were received.
    pub(crate) fn into_rows(mut self) -> Result<Vec<Row>, CallError> {
        std::iter::from_fn(|| self.next().transpose()).collect()
    }
}

impl From<Page> for Pages {
    fn from(page: Page) -> Pages {
        Pages { size: page.size(), current: Some(page), queued: VecDeque::new() }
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
    pub(crate) fn cells(&self) -> &[Cell] {
        &self.cells
    }

    /// Returns the names of the columns as they were received.
    pub(crate) fn names(&self) -> &[Bytes] {
        &self.columns
    }

    /// Returns the names of the columns, which SQLite defines only for columns with `AS`.
    pub fn columns(&self) -> impl Iterator<Item = std::borrow::Cow<'_, str>> {
        self.columns.iter().map(|name| String::from_utf8_lossy(name))
    }

    /// Returns the value of a column as any type that `serde` can create from it: numbers, `String`, `bool`,
    /// `Vec<u8>` for a blob, `Option` for a value that may be NULL, or [`Value`]. NULL in a BOOLEAN column is
    /// `false` or 0 for a type that has no NULL.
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
        T::deserialize(CellDeserializer(&self.cells[index])).map_err(|problem| self.error(index, problem))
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
        T::deserialize(RowDeserializer(self)).map_err(|problem| Error::Decode(problem.0))
    }

    fn error(&self, index: usize, problem: Problem) -> Error {
        let name = String::from_utf8_lossy(&self.columns[index]);
        Error::Decode(format!("column {name}: {}", problem.0))
    }
}

impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.columns().zip(&self.cells)).finish()
    }
}

/// Value that does not fit, as `serde` describes it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Problem(String);

impl serde::de::Error for Problem {
    fn custom<T: fmt::Display>(text: T) -> Problem {
        Problem(text.to_string())
    }
}

/// Source of a whole row. Structs and maps see the names of the columns.
struct RowDeserializer<'a>(&'a Row);

impl<'a> RowDeserializer<'a> {
    fn only_cell(self) -> Result<CellDeserializer<'a>, Problem> {
        match &self.0.cells[..] {
            [cell] => Ok(CellDeserializer(cell)),
            cells => Err(Problem(format!(
                "a row of {} columns is no single value: use a tuple or a struct",
                cells.len()
            ))),
        }
    }
}

macro_rules! from_only_cell {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
            self.only_cell()?.$method(visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for RowDeserializer<'_> {
    type Error = Problem;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        let columns = self.0.columns.iter().zip(&self.0.cells);
        visitor.visit_map(Columns { rest: columns, next: None })
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        visitor.visit_seq(Cells(self.0.cells.iter()))
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Problem> {
        if len != self.0.len() {
            return Err(Problem(format!("the row has {} columns, the tuple {len}", self.0.len())));
        }
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Problem> {
        self.only_cell()?.deserialize_enum(name, variants, visitor)
    }

    from_only_cell! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32
        deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_option
    }

    forward_to_deserialize_any! { unit unit_struct map struct identifier ignored_any }
}

struct Cells<'a>(std::slice::Iter<'a, Cell>);

impl<'de> SeqAccess<'de> for Cells<'_> {
    type Error = Problem;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Problem> {
        self.0.next().map(|cell| seed.deserialize(CellDeserializer(cell))).transpose()
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.0.len())
    }
}

struct Columns<'a, I> {
    rest: I,
    next: Option<(&'a Bytes, &'a Cell)>,
}

impl<'de, 'a, I: Iterator<Item = (&'a Bytes, &'a Cell)>> MapAccess<'de> for Columns<'a, I> {
    type Error = Problem;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Problem> {
        self.next = self.rest.next();
        let Some((name, _)) = self.next else { return Ok(None) };
        let name = String::from_utf8_lossy(name);
        seed.deserialize(name.into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Problem> {
        let (name, cell) = self.next.take().ok_or_else(|| Problem("a value without a key".into()))?;
        let value = seed.deserialize(CellDeserializer(cell));
        value.map_err(|problem| Problem(format!("column {}: {}", String::from_utf8_lossy(name), problem.0)))
    }
}

/// Source of a single value.
struct CellDeserializer<'a>(&'a Cell);

impl CellDeserializer<'_> {
    /// Whether the value is NULL. In a column of dates, the protocol sends NULL as an empty text.
    fn is_null(&self) -> bool {
        match self.0 {
            Cell::Null | Cell::NullBoolean => true,
            Cell::Iso8601(text) => text.is_empty(),
            _ => false,
        }
    }
}

/// Numbers, for which NULL in a BOOLEAN column is 0. C servers send 0 there, and programs rely on it.
macro_rules! numbers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
            match self.0 {
                Cell::NullBoolean => visitor.visit_i64(0),
                _ => self.deserialize_any(visitor),
            }
        })*
    };
}

impl<'de> Deserializer<'de> for CellDeserializer<'_> {
    type Error = Problem;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            _ if self.is_null() => visitor.visit_unit(),
            Cell::Integer(n) | Cell::UnixTime(n) | Cell::Boolean(n) => visitor.visit_i64(*n),
            Cell::Float(x) => visitor.visit_f64(*x),
            Cell::Text(text) | Cell::SizedText(text) | Cell::Iso8601(text) => match std::str::from_utf8(text)
            {
                Ok(text) => visitor.visit_str(text),
                Err(_) => Err(Problem("the text is not valid UTF-8: read it as bytes".into())),
            },
            Cell::Blob(blob) => visitor.visit_bytes(blob),
            Cell::Null | Cell::NullBoolean => visitor.visit_unit(),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Cell::Integer(n) | Cell::Boolean(n) => visitor.visit_bool(*n != 0),
            Cell::NullBoolean => visitor.visit_bool(false),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Cell::Text(bytes) | Cell::Iso8601(bytes) | Cell::Blob(bytes) if !self.is_null() => {
                visitor.visit_bytes(bytes)
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Problem> {
        match self.0 {
            Cell::Text(bytes) | Cell::Iso8601(bytes) | Cell::Blob(bytes) if !self.is_null() => {
                visitor.visit_seq(SeqDeserializer::new(bytes.iter().copied()))
            }
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Problem> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Problem> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Problem> {
        match self.0 {
            Cell::Text(text) => {
                String::from_utf8_lossy(text).into_deserializer().deserialize_enum(name, variants, visitor)
            }
            _ => self.deserialize_any(visitor),
        }
    }

    numbers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u8
        deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64
    }

    forward_to_deserialize_any! {
        char str string unit unit_struct tuple_struct map struct identifier ignored_any
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        struct Any;
        impl Visitor<'_> for Any {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value of SQLite")
            }

            fn visit_unit<E>(self) -> Result<Value, E> {
                Ok(Value::Null)
            }

            fn visit_i64<E>(self, n: i64) -> Result<Value, E> {
                Ok(Value::Integer(n))
            }

            fn visit_f64<E>(self, x: f64) -> Result<Value, E> {
                Ok(Value::Float(x))
            }

            fn visit_str<E>(self, text: &str) -> Result<Value, E> {
                Ok(Value::Text(text.to_owned()))
            }

            fn visit_bytes<E>(self, blob: &[u8]) -> Result<Value, E> {
                Ok(Value::Blob(Bytes::copy_from_slice(blob)))
            }
        }
        deserializer.deserialize_any(Any)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
    }
}
