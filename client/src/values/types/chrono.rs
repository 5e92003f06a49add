//! Converts the date and time types of the crate `chrono` to and from SQLite values.
//!
//! SQLite has no date type, so a date or time that is bound to a statement is stored as text, such as
//! `2026-12-26 19:05:00.250+00:00`. The crate `rusqlite` uses the same format, so each library can read the
//! dates that the other has written.
//!
//! When an application reads a column into a `chrono` type, the module [`super::moment`] parses the stored
//! value. The function [`form`] here only says whether that `chrono` type holds a date, a time, or both.

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};

use super::is;
use super::moment::{DateTimeForm, is_plain_offset};
use crate::values::{ToValue, Value};

/// Returns which parts of a date and time `T` has, or `None` if `T` is not a type of chrono. chrono
/// deserializes every `DateTime` through `DateTime<FixedOffset>`.
pub(crate) fn form<T>() -> Option<DateTimeForm> {
    match () {
        () if is::<T, NaiveDate>() => Some(DateTimeForm::Date),
        () if is::<T, NaiveTime>() => Some(DateTimeForm::Time),
        () if is::<T, NaiveDateTime>() => Some(DateTimeForm::Civil),
        () if is::<T, DateTime<FixedOffset>>() => Some(DateTimeForm::Instant),
        () => None,
    }
}

impl ToValue for NaiveDate {
    fn to_value(&self) -> Value {
        Value::Text(self.format("%F").to_string())
    }
}

impl ToValue for NaiveTime {
    fn to_value(&self) -> Value {
        Value::Text(self.format("%T%.f").to_string())
    }
}

impl ToValue for NaiveDateTime {
    fn to_value(&self) -> Value {
        Value::Text(self.format("%F %T%.f").to_string())
    }
}

/// The offset is stored only for a `FixedOffset`. Other time zones are converted to UTC, so that the stored
/// texts sort by time.
impl<Tz: TimeZone> ToValue for DateTime<Tz> {
    fn to_value(&self) -> Value {
        let own = self.fixed_offset();
        let keeps_offset = is::<Tz, FixedOffset>() && is_plain_offset(own.offset().local_minus_utc());
        let stored = if keeps_offset { own } else { own.to_utc().fixed_offset() };
        Value::Text(stored.format("%F %T%.f%:z").to_string())
    }
}
