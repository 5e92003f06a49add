//! Types of jiff, stored as rusqlite stores them: `2026-12-26T19:05:00.25Z`. A `Zoned` is no parameter,
//! because SQLite's date functions cannot read the name of its zone.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};

use super::is;
use super::moment::Form;
use crate::values::{ToValue, Value};

macro_rules! types {
    ($($type:ty: $form:ident),*) => {
        /// Returns the form of `T` if it is one of these types.
        pub(crate) fn form<T>() -> Option<Form> {
            None$(.or(is::<T, $type>().then_some(Form::$form)))*
        }

        $(impl ToValue for $type {
            fn to_value(&self) -> Value {
                Value::Text(self.to_string())
            }
        })*
    };
}

types!(Date: Date, Time: Time, DateTime: Civil, Timestamp: Instant);
