//! Converts the rows of a result into Rust types, by implementing `serde` deserializers for them.
//!
//! This lets an application read a row as any type that implements `Deserialize`. A struct or a map is filled
//! by column name, a tuple by column position, and a single value from a row with one column.
//! `RowDeserializer` handles a whole row, and passes each column to `CellDeserializer`.
//!
//! SQLite has only five storage classes, so some conversions depend on the type that is requested. For
//! example, an integer can become a `bool`, and text can become a date, parsed JSON or bytes. If a value does
//! not fit, the error names its column.

use std::fmt;

use bytes::Bytes;
use serde::de::value::SeqDeserializer;
use serde::de::{DeserializeOwned, DeserializeSeed, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};

use super::error::Error;
use super::types;
use super::value::{Value, WireCell};

/// Newtype name with which [`Value`] asks a row for its only column. A plain `deserialize_any` would present
/// the row as a map of its columns.
const ANY_VALUE: &str = "dqlite::Value";

/// Converts a whole row to a `T`.
pub(super) fn row<T: DeserializeOwned>(names: &[Bytes], cells: &[WireCell]) -> Result<T, Error> {
    T::deserialize(RowDeserializer { names, cells }).map_err(|problem| match (problem, names) {
        (RowDecodeError::MissingField(field), _) => {
            let names: Vec<_> = names.iter().map(|name| String::from_utf8_lossy(name)).collect();
            Error::Decode(format!("missing field `{field}`; the columns are {}", names.join(", ")))
        }
        (problem @ RowDecodeError::Value(_), [name]) => Error::Decode(problem.in_column(name).to_string()),
        (problem, _) => Error::Decode(problem.to_string()),
    })
}

/// Converts the value of one column to a `T`.
pub(super) fn column<T: DeserializeOwned>(name: &[u8], cell: &WireCell) -> Result<T, Error> {
    let value = T::deserialize(CellDeserializer::new(cell));
    value.map_err(|problem| Error::Decode(problem.in_column(name).to_string()))
}

/// Deserialization error: a value does not fit the requested type.
#[derive(Debug, thiserror::Error)]
enum RowDecodeError {
    #[error("{0}")]
    Value(String),
    #[error("missing field `{0}`")]
    MissingField(&'static str),
    /// Error whose text already says which column or row it refers to.
    #[error("{0}")]
    Placed(String),
}

impl RowDecodeError {
    fn in_column(self, name: &[u8]) -> RowDecodeError {
        RowDecodeError::Placed(format!("column {}: {self}", String::from_utf8_lossy(name)))
    }
}

impl serde::de::Error for RowDecodeError {
    fn custom<T: fmt::Display>(text: T) -> RowDecodeError {
        RowDecodeError::Value(text.to_string())
    }

    fn missing_field(field: &'static str) -> RowDecodeError {
        RowDecodeError::MissingField(field)
    }
}

/// Deserializer for a whole row. Structs and maps see the column names as keys.
#[derive(Clone, Copy)]
struct RowDeserializer<'a> {
    names: &'a [Bytes],
    cells: &'a [WireCell],
}

impl<'a> RowDeserializer<'a> {
    fn only_cell(self) -> Result<CellDeserializer<'a>, RowDecodeError> {
        match self.cells {
            [cell] => Ok(CellDeserializer::new(cell)),
            cells => Err(RowDecodeError::Placed(format!(
                "a row of {} columns is no single value: use a tuple or a struct",
                cells.len()
            ))),
        }
    }

    /// Whether `T` stands for the value of a single column, although its `Deserialize` asks for any type, a
    /// tuple or a sequence.
    fn is_one_value<T>(&self) -> bool {
        #[cfg(feature = "time")]
        if types::time::has::<T>() {
            return true;
        }
        #[cfg(feature = "serde_json")]
        if types::json::is_any::<T>() {
            return self.cells.len() == 1;
        }
        types::is::<T, Vec<u8>>()
            && matches!(self.cells, [WireCell::Blob(_) | WireCell::Text(_) | WireCell::SizedText(_)])
    }

    fn columns(&self) -> ColumnAccess<'a> {
        ColumnAccess { row: *self, next: 0, keeps_text: false }
    }

    /// Returns the columns for deserializing the map or sequence `T`. If the elements of `T` are
    /// `serde_json::Value`s, nothing says which columns contain JSON, so text is not parsed.
    #[cfg_attr(not(feature = "serde_json"), allow(clippy::extra_unused_type_parameters))]
    fn columns_for<T>(&self) -> ColumnAccess<'a> {
        #[cfg(feature = "serde_json")]
        if types::json::contains_any::<T>() {
            return ColumnAccess { keeps_text: true, ..self.columns() };
        }
        self.columns()
    }
}

macro_rules! from_only_cell {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
            self.only_cell()?.$method(visitor)
        })*
    };
}

impl<'de> Deserializer<'de> for RowDeserializer<'_> {
    type Error = RowDecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        match self.is_one_value::<V::Value>() {
            true => self.only_cell()?.deserialize_any(visitor),
            false => visitor.visit_map(self.columns_for::<V::Value>()),
        }
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        visitor.visit_map(self.columns())
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        match self.is_one_value::<V::Value>() {
            true => self.only_cell()?.deserialize_seq(visitor),
            false => visitor.visit_seq(self.columns_for::<V::Value>()),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, RowDecodeError> {
        if self.is_one_value::<V::Value>() {
            return self.only_cell()?.deserialize_tuple(len, visitor);
        }
        if len != self.cells.len() {
            return Err(RowDecodeError::Placed(format!(
                "the row has {} columns, the tuple {len}",
                self.cells.len()
            )));
        }
        visitor.visit_seq(self.columns())
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        self.deserialize_tuple(len, visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        match name {
            ANY_VALUE => visitor.visit_newtype_struct(self.only_cell()?),
            _ => visitor.visit_newtype_struct(self),
        }
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        self.only_cell()?.deserialize_enum(name, variants, visitor)
    }

    from_only_cell! {
        deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128 deserialize_f32
        deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_option
    }

    forward_to_deserialize_any! { unit unit_struct map identifier ignored_any }
}

/// Presents the columns of a row to `serde`, as a sequence or as a map.
struct ColumnAccess<'a> {
    row: RowDeserializer<'a>,
    next: usize,
    keeps_text: bool,
}

impl<'de> SeqAccess<'de> for ColumnAccess<'_> {
    type Error = RowDecodeError;

    fn next_element_seed<T: DeserializeSeed<'de>>(
        &mut self,
        seed: T,
    ) -> Result<Option<T::Value>, RowDecodeError> {
        let Some(cell) = self.row.cells.get(self.next) else { return Ok(None) };
        let name = &self.row.names[self.next];
        self.next += 1;
        seed.deserialize(CellDeserializer(cell, self.keeps_text))
            .map(Some)
            .map_err(|problem| problem.in_column(name))
    }

    fn size_hint(&self) -> Option<usize> {
        Some(self.row.cells.len() - self.next)
    }
}

impl<'de> MapAccess<'de> for ColumnAccess<'_> {
    type Error = RowDecodeError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, RowDecodeError> {
        let Some(name) = self.row.names.get(self.next) else { return Ok(None) };
        seed.deserialize(String::from_utf8_lossy(name).into_deserializer()).map(Some)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, RowDecodeError> {
        self.next_element_seed(seed)?.ok_or_else(|| RowDecodeError::Placed("a value without a key".into()))
    }
}

/// Deserializer for the value of one column. If the flag is set, text stays a string even when a
/// `serde_json::Value` is requested.
struct CellDeserializer<'a>(&'a WireCell, #[cfg_attr(not(feature = "serde_json"), allow(dead_code))] bool);

impl<'a> CellDeserializer<'a> {
    fn new(cell: &'a WireCell) -> CellDeserializer<'a> {
        CellDeserializer(cell, false)
    }

    fn visit_stored<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        match self.0 {
            _ if self.is_null() => visitor.visit_unit(),
            WireCell::Integer(n) | WireCell::UnixTime(n) | WireCell::Boolean(n) => visitor.visit_i64(*n),
            WireCell::Float(x) => visitor.visit_f64(*x),
            WireCell::Text(text) | WireCell::SizedText(text) | WireCell::Iso8601(text) => {
                match std::str::from_utf8(text) {
                    Ok(text) => visitor.visit_str(text),
                    Err(_) => {
                        Err(RowDecodeError::Value("the text is not valid UTF-8: read it as bytes".into()))
                    }
                }
            }
            WireCell::Blob(blob) => visitor.visit_bytes(blob),
            WireCell::Null | WireCell::NullBoolean => visitor.visit_unit(),
        }
    }

    /// Parses the value as JSON, and passes the result to the visitor. Passes the value unchanged if it is
    /// neither text nor a blob, or without the feature `serde_json`.
    fn visit_json<'de, V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        #[cfg(feature = "serde_json")]
        if let Some(json) = types::json::parse(self.0) {
            return json
                .map_err(RowDecodeError::Value)?
                .deserialize_any(visitor)
                .map_err(serde::de::Error::custom);
        }
        self.visit_stored(visitor)
    }

    /// Returns the bytes of a text or a blob.
    fn bytes(&self) -> Option<&'a [u8]> {
        match self.0 {
            _ if self.is_null() => None,
            WireCell::Text(bytes)
            | WireCell::SizedText(bytes)
            | WireCell::Iso8601(bytes)
            | WireCell::Blob(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// Whether the value is NULL. In a date column, the protocol sends NULL as empty text.
    fn is_null(&self) -> bool {
        match self.0 {
            WireCell::Null | WireCell::NullBoolean => true,
            WireCell::Iso8601(text) => text.is_empty(),
            _ => false,
        }
    }
}

/// If `T` is a date or time type of chrono or jiff, returns the cell's value in the text format that `T`
/// deserializes from. Returns `None` for other types, and if the value does not fit.
#[cfg(any(feature = "chrono", feature = "jiff"))]
fn time_as_text<T>(cell: &WireCell) -> Option<String> {
    let forms = [
        #[cfg(feature = "chrono")]
        types::chrono::form::<T>(),
        #[cfg(feature = "jiff")]
        types::jiff::form::<T>(),
    ];
    let form = forms.into_iter().flatten().next()?;
    types::moment::ParsedDateTime::of(cell, form).map(|moment| moment.text(form))
}

/// Implements the methods for numeric types, which read NULL in a BOOLEAN column as 0. C dqlite sends 0 in
/// that case, and applications rely on it.
macro_rules! numbers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
            match self.0 {
                WireCell::NullBoolean => visitor.visit_i64(0),
                _ => self.deserialize_any(visitor),
            }
        })*
    };
}

impl<'de> Deserializer<'de> for CellDeserializer<'_> {
    type Error = RowDecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        #[cfg(feature = "serde_json")]
        if types::json::is_any::<V::Value>() && !self.1 {
            return self.visit_json(visitor);
        }
        #[cfg(feature = "time")]
        if let Some(numbers) = types::time::numbers::<V::Value>(self.0) {
            return visitor.visit_seq(SeqDeserializer::new(numbers.into_iter()));
        }
        self.visit_stored(visitor)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        #[cfg(any(feature = "chrono", feature = "jiff"))]
        if let Some(text) = time_as_text::<V::Value>(self.0) {
            return visitor.visit_str(&text);
        }
        self.visit_stored(visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        self.visit_json(visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        self.visit_json(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        if self.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        match self.0 {
            WireCell::Integer(n) | WireCell::Boolean(n) => visitor.visit_bool(*n != 0),
            WireCell::NullBoolean => visitor.visit_bool(false),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        match self.bytes() {
            Some(bytes) => visitor.visit_bytes(bytes),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        #[cfg(feature = "serde_json")]
        if types::json::is_list::<V::Value>() && matches!(self.0, WireCell::Text(_)) {
            return self.visit_json(visitor);
        }
        match self.bytes() {
            Some(bytes) => SeqDeserializer::new(bytes.iter().copied().map(Byte)).deserialize_any(visitor),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, RowDecodeError> {
        // The types of the crate `time` ask for a tuple of numbers. They must not be given the bytes of a
        // text as those numbers.
        #[cfg(feature = "time")]
        if types::time::has::<V::Value>() {
            return self.deserialize_any(visitor);
        }
        self.deserialize_seq(visitor)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, RowDecodeError> {
        match self.0 {
            WireCell::Text(text) => {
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
        char string unit unit_struct tuple_struct identifier ignored_any
    }
}

/// One byte of a text or a blob that is read as a sequence. It refuses to become a wider number. Otherwise
/// the text `[1,2]`, read as a `Vec<i64>`, would silently yield its character codes.
struct Byte(u8);

impl IntoDeserializer<'_, RowDecodeError> for Byte {
    type Deserializer = Byte;

    fn into_deserializer(self) -> Byte {
        self
    }
}

macro_rules! wider_numbers {
    ($($method:ident)*) => {
        $(fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, RowDecodeError> {
            let remedy = "read it as Vec<u8>, or JSON from text with the feature serde_json";
            Err(RowDecodeError::Value(format!("the value is a list of bytes: {remedy}")))
        })*
    };
}

impl<'de> Deserializer<'de> for Byte {
    type Error = RowDecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, RowDecodeError> {
        visitor.visit_u8(self.0)
    }

    wider_numbers! {
        deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128 deserialize_u16 deserialize_u32
        deserialize_u64 deserialize_u128 deserialize_f32 deserialize_f64
    }

    forward_to_deserialize_any! {
        bool i8 u8 char str string bytes byte_buf option unit unit_struct newtype_struct seq tuple
        tuple_struct map struct enum identifier ignored_any
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        struct Any;
        impl<'de> Visitor<'de> for Any {
            type Value = Value;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a value of SQLite")
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<Value, D::Error> {
                inner.deserialize_any(Any)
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
        deserializer.deserialize_newtype_struct(ANY_VALUE, Any)
    }
}
