//! Converts the date and time types of the crate `time` to and from SQLite values.
//!
//! SQLite has no date type, so parameters are stored as text. The format is that of the crate `rusqlite`,
//! such as `2026-12-26 19:05:00.25+00:00`, so databases that were written with either library are compatible.
//!
//! The client converts the columns of a result to Rust values with `serde`. But by default, the types of
//! `time` deserialize from a tuple of numbers and not from text. A `Date`, for example, expects the year and
//! the day of the year. So [`numbers`] parses the column's text, and returns the numbers that the requested
//! type expects.

use time::{Date, OffsetDateTime, PrimitiveDateTime, Time, UtcDateTime, UtcOffset};

use super::is;
use super::moment::{DateTimeForm, ParsedDateTime, is_plain_offset};
use crate::values::{ToValue, Value, WireCell};

fn form<T>() -> Option<DateTimeForm> {
    match () {
        () if is::<T, Date>() => Some(DateTimeForm::Date),
        () if is::<T, Time>() => Some(DateTimeForm::Time),
        () if is::<T, PrimitiveDateTime>() => Some(DateTimeForm::Civil),
        () if is::<T, OffsetDateTime>() || is::<T, UtcDateTime>() => Some(DateTimeForm::Instant),
        () => None,
    }
}

/// Whether `T` is one of the supported types of the crate `time`.
pub(crate) fn has<T>() -> bool {
    form::<T>().is_some()
}

/// Returns the numbers from which `serde` builds a `T`. Returns `None` if `T` is not a type of the crate
/// `time`, or if the value does not fit.
///
/// The crate `time` can also deserialize from text, but only with Cargo features that would change its
/// `serde` format for the whole application.
pub(crate) fn numbers<T>(cell: &WireCell) -> Option<Vec<i64>> {
    let form = form::<T>()?;
    let ParsedDateTime { date: (year, month, day), time: (hour, minute, second, nanosecond), offset_min } =
        ParsedDateTime::of(cell, form)?;
    let time = Time::from_hms_nano(hour, minute, second, nanosecond).ok()?;
    let date = match form {
        DateTimeForm::Time => Date::MIN,
        _ => Date::from_calendar_date(year, month.try_into().ok()?, day).ok()?,
    };
    let mut all = date.with_time(time).assume_offset(UtcOffset::from_whole_seconds(offset_min * 60).ok()?);
    if is::<T, UtcDateTime>() {
        all = all.checked_to_offset(UtcOffset::UTC)?;
    }
    let (hour, minute, second, nanosecond) = all.to_hms_nano();
    let offset = all.offset().as_hms();
    let date: [i64; 2] = [all.year().into(), all.ordinal().into()];
    let time: [i64; 4] = [hour.into(), minute.into(), second.into(), nanosecond.into()];
    Some(match form {
        DateTimeForm::Date => date.into(),
        DateTimeForm::Time => time.into(),
        _ if is::<T, OffsetDateTime>() => {
            [&date[..], &time, &<[i8; 3]>::from(offset).map(i64::from)].concat()
        }
        DateTimeForm::Civil | DateTimeForm::Instant => [&date[..], &time].concat(),
    })
}

fn date_text(date: Date) -> String {
    let (year, month, day) = date.to_calendar_date();
    format!("{}{:04}-{:02}-{day:02}", if year < 0 { "-" } else { "" }, year.abs(), u8::from(month))
}

fn time_text(time: Time) -> String {
    let (hour, minute, second, nanosecond) = time.as_hms_nano();
    let fraction = format!("{nanosecond:09}");
    format!("{hour:02}:{minute:02}:{second:02}.{:0<1}", fraction.trim_end_matches('0'))
}

impl ToValue for Date {
    fn to_value(&self) -> Value {
        Value::Text(date_text(*self))
    }
}

impl ToValue for Time {
    fn to_value(&self) -> Value {
        Value::Text(time_text(*self))
    }
}

impl ToValue for PrimitiveDateTime {
    fn to_value(&self) -> Value {
        Value::Text(format!("{} {}", date_text(self.date()), time_text(self.time())))
    }
}

impl ToValue for UtcDateTime {
    fn to_value(&self) -> Value {
        self.date().with_time(self.time()).to_value()
    }
}

impl ToValue for OffsetDateTime {
    fn to_value(&self) -> Value {
        let in_utc = self.checked_to_offset(UtcOffset::UTC);
        let is_plain = is_plain_offset(self.offset().whole_seconds());
        let stored = if is_plain { *self } else { in_utc.unwrap_or(*self) };
        let date = date_text(stored.date());
        let time = time_text(stored.time());
        let minutes = stored.offset().whole_minutes();
        let sign = if minutes < 0 { '-' } else { '+' };
        let minutes = minutes.abs();
        Value::Text(format!("{date} {time}{sign}{:02}:{:02}", minutes / 60, minutes % 60))
    }
}
