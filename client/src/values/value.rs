//! Defines [`Value`], which represents one SQLite value: NULL, an integer, a real number, text or a blob.
//!
//! Applications pass ordinary Rust values as the parameters of a statement. The trait [`ToValue`] converts
//! each of them to a `Value`, and the macro `params!` builds a list from values of different types. Types
//! that do not always fit into an SQLite value, such as `u64`, deliberately have no conversion.

use bytes::Bytes;

use super::error::RoundTripError;
use crate::wire::tuple;

/// Value of a column in its protocol representation. Text and blobs share the memory of the received message.
pub type WireCell = tuple::WireValue<Bytes>;

/// SQLite value, used as a parameter of a statement or read from a row.
#[derive(Debug, Clone, PartialEq, Default)]
pub enum Value {
    /// NULL.
    #[default]
    Null,
    /// Signed 64-bit integer.
    Integer(i64),
    /// Floating-point number. SQLite stores a NaN as NULL.
    Float(f64),
    /// Text. If the leader runs C dqlite, a parameter that contains a NUL character is refused.
    Text(String),
    /// Blob. Clones share the same memory.
    Blob(Bytes),
}

/// Conversion of a Rust value into a parameter of a statement. See [`params!`](crate::params).
///
/// SQLite's integers are signed and have 64 bits, so this trait is not implemented for `u64` and `usize`.
/// Convert such values to `i64` first.
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot be a parameter of a statement",
    note = "SQLite knows i64, f64, texts, blobs and NULL (None): convert u64 and usize to i64",
    note = "dates, UUIDs and JSON need the feature chrono, jiff, time, uuid or serde_json of dqlite"
)]
pub trait ToValue {
    /// Returns the SQLite value that represents `self`.
    fn to_value(&self) -> Value;
}

macro_rules! to_value {
    ($($type:ty: $from:ident => $value:expr;)*) => {
        $(impl ToValue for $type {
            fn to_value(&self) -> Value {
                let $from = self;
                $value
            }
        })*
    };
}

to_value! {
    i64: n => Value::Integer(*n);
    i32: n => Value::Integer((*n).into());
    i16: n => Value::Integer((*n).into());
    i8: n => Value::Integer((*n).into());
    u32: n => Value::Integer((*n).into());
    u16: n => Value::Integer((*n).into());
    u8: n => Value::Integer((*n).into());
    bool: is_true => Value::Integer((*is_true).into());
    f64: x => Value::Float(*x);
    f32: x => Value::Float((*x).into());
    str: text => Value::Text(text.to_owned());
    String: text => Value::Text(text.clone());
    [u8]: blob => Value::Blob(Bytes::copy_from_slice(blob));
    Vec<u8>: blob => Value::Blob(Bytes::copy_from_slice(blob));
    Bytes: blob => Value::Blob(blob.clone());
    Value: value => value.clone();
}

impl<const N: usize> ToValue for [u8; N] {
    fn to_value(&self) -> Value {
        self[..].to_value()
    }
}

impl<T: ToValue> ToValue for Option<T> {
    fn to_value(&self) -> Value {
        self.as_ref().map_or(Value::Null, ToValue::to_value)
    }
}

impl<T: ToValue + ?Sized> ToValue for &T {
    fn to_value(&self) -> Value {
        (**self).to_value()
    }
}

/// Builds the positional parameters of a statement, one for each `?` placeholder in order. The arguments are
/// borrowed, not moved.
///
/// ```
/// use dqlite::{Value, params};
///
/// let name = String::from("Ada");
/// assert_eq!(params![name, 36, None::<f64>], [Value::Text(name), Value::Integer(36), Value::Null]);
/// ```
#[macro_export]
macro_rules! params {
    () => { [] as [$crate::Value; 0] };
    ($($value:expr),+ $(,)?) => { [$($crate::ToValue::to_value(&$value)),+] };
}

/// Refuses text parameters that contain a NUL character. This is for servers without the protocol extension
/// `exact_values`, which would receive only the text before the NUL.
pub(crate) fn refuse_nul_values(values: &[Value]) -> Result<(), RoundTripError> {
    let nul = |value: &Value| matches!(value, Value::Text(text) if text.as_bytes().contains(&0));
    if let Some(position) = values.iter().position(nul) {
        let number = position + 1;
        let text =
            format!("parameter {number} is a text with a NUL, which the leader would cut: send it as a blob");
        return Err(RoundTripError::Misuse(text));
    }
    Ok(())
}

impl Value {
    /// Returns the value in its protocol representation.
    pub(crate) fn encoded(&self) -> tuple::WireValue<&[u8]> {
        match self {
            Value::Null => tuple::WireValue::Null,
            Value::Integer(n) => tuple::WireValue::Integer(*n),
            Value::Float(x) => tuple::WireValue::Float(*x),
            Value::Text(text) => tuple::WireValue::exact_text(text.as_bytes()),
            Value::Blob(blob) => tuple::WireValue::Blob(blob),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_with_a_nul_is_refused_and_not_cut() {
        assert!(matches!(refuse_nul_values(&crate::params!["a", "b\0c"]), Err(RoundTripError::Misuse(_))));
        assert!(refuse_nul_values(&crate::params![b"b\0c", "a"]).is_ok());
    }
}
