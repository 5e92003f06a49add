//! Converts the date and time types of the crate `jiff` to and from SQLite values.
//!
//! SQLite has no date type, so parameters are stored as text. The format is that of the crate `rusqlite`,
//! such as `2026-12-26T19:05:00.25Z`, so databases that were written with either library are compatible.
//!
//! `jiff::Zoned` is not supported as a parameter, because SQLite's date functions cannot read the name of a
//! time zone.

use jiff::Timestamp;
use jiff::civil::{Date, DateTime, Time};

use super::is;
use super::moment::DateTimeForm;
use crate::values::{ToValue, Value};

macro_rules! types {
    ($($type:ty: $form:ident),*) => {
        /// Returns which parts of a date and time `T` has, or `None` if `T` is not a type of jiff.
        ///
        /// The row deserializer uses the result to convert a column to the text format that `T` parses.
        pub(crate) fn form<T>() -> Option<DateTimeForm> {
            None$(.or(is::<T, $type>().then_some(DateTimeForm::$form)))*
        }

        $(impl ToValue for $type {
            fn to_value(&self) -> Value {
                Value::Text(self.to_string())
            }
        })*
    };
}

types!(Date: Date, Time: Time, DateTime: Civil, Timestamp: Instant);
