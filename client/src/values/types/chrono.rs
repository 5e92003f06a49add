//! Types of chrono, stored as rusqlite stores them: `2026-12-26 19:05:00.250+00:00`.

use chrono::{DateTime, FixedOffset, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};

use super::is;
use super::moment::{Form, is_plain_offset};
use crate::values::{ToValue, Value};

/// Returns the form of `T` if it is one of these types. Every `DateTime` is read with a fixed offset first.
pub(crate) fn form<T>() -> Option<Form> {
    match () {
        () if is::<T, NaiveDate>() => Some(Form::Date),
        () if is::<T, NaiveTime>() => Some(Form::Time),
        () if is::<T, NaiveDateTime>() => Some(Form::Civil),
        () if is::<T, DateTime<FixedOffset>>() => Some(Form::Instant),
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

/// Only a `FixedOffset` is stored. Other zones become UTC, so that the texts sort by time.
impl<Tz: TimeZone> ToValue for DateTime<Tz> {
    fn to_value(&self) -> Value {
        let own = self.fixed_offset();
        let keeps_offset = is::<Tz, FixedOffset>() && is_plain_offset(own.offset().local_minus_utc());
        let stored = if keeps_offset { own } else { own.to_utc().fixed_offset() };
        Value::Text(stored.format("%F %T%.f%:z").to_string())
    }
}
