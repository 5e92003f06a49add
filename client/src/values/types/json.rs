//! Converts JSON parameters and columns, if the Cargo feature `serde_json` is enabled.
//!
//! SQLite has no JSON type, so JSON is stored as text, which sqlx, rusqlite and SQLite's JSON functions can
//! all read. A parameter is serialized if it is a `serde_json::Value` or is wrapped in [`Json`]. A column is
//! parsed as JSON if the application reads it as a `serde_json::Value`, a struct, a map or a `Vec` of
//! anything but bytes. Text that is not valid JSON is then an error.
//!
//! # Limits
//!
//! * Without the feature, a `serde_json::Value` takes every text as a JSON string.
//! * If a whole row of several columns is read as one `serde_json::Value`, the result is an object in which
//!   text columns stay strings, with or without the feature.
//! * Struct fields under `#[serde(flatten)]` are not parsed as JSON.

use std::any::type_name;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::is;
use crate::values::{Error, ToValue, Value, WireCell};

/// Wrapper that stores a `T` as JSON text, as a parameter or in a column. Requires the feature `serde_json`.
///
/// When you convert a row to a struct, fields that are structs, maps or lists are parsed as JSON without this
/// wrapper. You need the wrapper to read a row with one column as a struct, because the struct would
/// otherwise stand for the whole row.
///
/// If a parameter cannot be serialized as JSON, its statement fails with [`Error::Misuse`].
///
/// ```
/// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
/// use dqlite::{Json, params};
///
/// db.execute("INSERT INTO notes (tags) VALUES (?)", params![Json(["red", "new"])]).await?;
/// let Json(tags): Json<Vec<String>> = db.query_one("SELECT tags FROM notes", params![]).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Json<T>(pub T);

impl<'de, T: DeserializeOwned> Deserialize<'de> for Json<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Json<T>, D::Error> {
        T::deserialize(serde_json::Value::deserialize(deserializer)?)
            .map(Json)
            .map_err(serde::de::Error::custom)
    }
}

impl<T: Serialize> ToValue for Json<T> {
    fn to_value(&self) -> Value {
        Value::json(&self.0).unwrap_or_else(|_| Value::Blob(Bytes::from_static(&NO_JSON)))
    }
}

/// Placeholder blob for a [`Json`] parameter that cannot be serialized. It is needed because [`ToValue`]
/// cannot fail. The placeholder is recognised by its address, so an application's blob with the same bytes is
/// not mistaken for it.
static NO_JSON: [u8; 7] = *b"no JSON";

/// Fails if one of the parameters is a [`Json`] that could not be serialized.
pub(crate) fn refuse_unwritable(values: &[Value]) -> Result<(), Error> {
    let is_unwritable =
        |value: &Value| matches!(value, Value::Blob(blob) if blob.as_ptr() == NO_JSON.as_ptr());
    match values.iter().position(is_unwritable) {
        Some(position) => Err(Error::Misuse(format!(
            "parameter {} has no form in JSON, like a map whose keys are lists: `Value::json` tells why",
            position + 1
        ))),
        None => Ok(()),
    }
}

impl ToValue for serde_json::Value {
    fn to_value(&self) -> Value {
        Value::Text(self.to_string())
    }
}

impl Value {
    /// Serializes `value` as JSON text. Requires the feature `serde_json`.
    ///
    /// # Errors
    /// [`Error::Misuse`] if the value cannot be represented in JSON, such as a map whose keys are lists.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        let text = serde_json::to_string(value);
        text.map(Value::Text).map_err(|error| Error::Misuse(format!("the parameter is no JSON: {error}")))
    }
}

/// Whether `T` is `serde_json::Value`.
pub(crate) fn is_any<T>() -> bool {
    is::<T, serde_json::Value>()
}

/// Whether `T` is `serde_json::Value`, or a collection that contains that type.
pub(crate) fn contains_any<T>() -> bool {
    type_name::<T>().contains(type_name::<serde_json::Value>())
}

/// Whether the sequence or tuple type `T` has elements other than bytes.
pub(crate) fn is_list<T>() -> bool {
    let name = type_name::<T>();
    let bytes = type_name::<Vec<u8>>();
    !name.contains("u8") || name != bytes && name.starts_with(bytes.trim_end_matches("u8>"))
}

/// Parses a text or a blob as JSON. Returns `None` for any other value.
pub(crate) fn parse(cell: &WireCell) -> Option<Result<serde_json::Value, String>> {
    let (text, remedy) = match cell {
        WireCell::Iso8601(text) if text.is_empty() => return None,
        WireCell::Text(text) | WireCell::Iso8601(text) => (text, "read it as a String"),
        WireCell::Blob(blob) => (blob, "if it is JSONB, select it through json()"),
        _ => return None,
    };
    Some(serde_json::from_slice(text).map_err(|error| format!("the value is no JSON ({error}): {remedy}")))
}
