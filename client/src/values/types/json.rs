//! JSON, stored as text, which sqlx, rusqlite and SQLite's JSON functions read.
//!
//! A column that is read as a `serde_json::Value`, a struct, a map or a `Vec` is parsed, and text that is not
//! JSON is an error. Without the feature, a `serde_json::Value` takes each text as a string. A row of several
//! columns is an object of strings either way, and fields under `#[serde(flatten)]` are not converted.

use std::any::type_name;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use super::is;
use crate::values::{Cell, Error, ToValue, Value};

/// Parameter or column whose JSON text stands for a `T`. Fields of a row that are structs, maps or lists need
/// no such wrapper; a row of one column does, because its struct would stand for the whole row. If a
/// parameter has no form in JSON, its statement is [`Error::Misuse`]. Needs the feature `serde_json`.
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

/// Blob that stands for a [`Json`] without a form in JSON, because [`ToValue`] cannot fail. Its address tells
/// it from a program's blob with the same bytes.
static NO_JSON: [u8; 7] = *b"no JSON";

/// Refuses the parameters of a statement if one of them has no form in JSON.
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
    /// Returns anything that `serde` can write as JSON text. Needs the feature `serde_json`.
    ///
    /// # Errors
    /// [`Error::Misuse`] if it has no form in JSON, like a map whose keys are lists.
    pub fn json<T: Serialize + ?Sized>(value: &T) -> Result<Value, Error> {
        let text = serde_json::to_string(value);
        text.map(Value::Text).map_err(|error| Error::Misuse(format!("the parameter is no JSON: {error}")))
    }
}

/// Whether `T` is the type for any JSON.
pub(crate) fn is_any<T>() -> bool {
    is::<T, serde_json::Value>()
}

/// Whether `T` is that type, or a collection of it.
pub(crate) fn contains_any<T>() -> bool {
    type_name::<T>().contains(type_name::<serde_json::Value>())
}

/// Whether the list or tuple `T` has other things than bytes.
pub(crate) fn is_list<T>() -> bool {
    let name = type_name::<T>();
    let bytes = type_name::<Vec<u8>>();
    !name.contains("u8") || name != bytes && name.starts_with(bytes.trim_end_matches("u8>"))
}

/// Returns the JSON in a text or a blob, or `None` for other values.
pub(crate) fn parse(cell: &Cell) -> Option<Result<serde_json::Value, String>> {
    let (text, remedy) = match cell {
        Cell::Iso8601(text) if text.is_empty() => return None,
        Cell::Text(text) | Cell::Iso8601(text) => (text, "read it as a String"),
        Cell::Blob(blob) => (blob, "if it is JSONB, select it through json()"),
        _ => return None,
    };
    Some(serde_json::from_slice(text).map_err(|error| format!("the value is no JSON ({error}): {remedy}")))
}
