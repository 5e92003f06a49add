//! Formats SQL values exactly as the shell of go-dqlite (Canonical's Go library) prints them.
//!
//! Our SQL shell can replace that shell, and existing scripts parse its output. So the output mode `tabular`,
//! which is the default in scripts, imitates Go's default formatting. For example, NULL is printed as
//! `<nil>`, the blob `X'01ff'` as `[1 255]`, and the integer 0 in a column declared as `DATETIME` as
//! `1970-01-01 00:00:00 +0000 UTC`.

use dqlite::Value;
use jiff::fmt::temporal::Pieces;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

/// The length of 400 years in seconds, after which the Gregorian calendar repeats.
const CALENDAR_CYCLE_S: i64 = 146_097 * 86_400;

/// The declared type of a column, as far as it changes how go-dqlite prints the column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GoColumnType {
    Boolean,
    /// `DATE`, `DATETIME` or `TIMESTAMP`.
    Date,
    Other,
}

/// Formats `value`, from a column of the type `declared`, as go-dqlite's shell would print it.
pub fn format_like_go(value: &Value, declared: GoColumnType) -> String {
    match (value, declared) {
        (Value::Integer(number), GoColumnType::Boolean) => (*number != 0).to_string(),
        (Value::Integer(seconds), GoColumnType::Date) => format_unix_time(*seconds),
        (Value::Text(text), GoColumnType::Date) => date(text).unwrap_or_else(|| text.clone()),
        (Value::Null, _) => "<nil>".into(),
        (Value::Integer(number), _) => number.to_string(),
        (Value::Float(number), _) => float(*number),
        (Value::Text(text), _) => text.clone(),
        (Value::Blob(bytes), _) => {
            let numbers: Vec<_> = bytes.iter().map(u8::to_string).collect();
            format!("[{}]", numbers.join(" "))
        }
    }
}

fn float(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "+Inf" } else { "-Inf" }.into();
    }
    let size = number.abs();
    if size == 0.0 || (1e-4..1e6).contains(&size) {
        return number.to_string();
    }
    // Go prints an exponent with a sign and at least two digits, as in `1e+06`.
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |rest| ('-', rest));
    format!("{digits}e{sign}{exponent:0>2}")
}

/// Formats a Unix time in seconds as Go prints a `time.Time` in UTC.
fn format_unix_time(seconds: i64) -> String {
    // jiff supports years only up to 9999, but Go has no such limit. The calendar repeats every 400 years, so
    // convert the time within one cycle, and add the whole cycles to the year.
    let cycles = seconds.div_euclid(CALENDAR_CYCLE_S);
    let seconds = seconds.rem_euclid(CALENDAR_CYCLE_S);
    let time = TimeZone::UTC.to_datetime(Timestamp::UNIX_EPOCH + SignedDuration::from_secs(seconds));
    let year = 400 * cycles + i64::from(time.year());
    let sign = if year < 0 { "-" } else { "" };
    format!("{sign}{:04}-{} +0000 UTC", year.abs(), time.strftime("%m-%d %H:%M:%S"))
}

/// Formats a date that is stored as text as Go prints a `time.Time`. Returns `None` if the text is not in one
/// of SQLite's date formats.
fn date(text: &str) -> Option<String> {
    // jiff accepts more formats than SQLite does. Reject dates without dashes, times without colons, and
    // names of time zones in brackets.
    let (day, time) = text.split_at_checked(10)?;
    let has_time = time.get(3..4) == Some(":") && !time.contains('[');
    if day.get(4..5) != Some("-") || !(time.is_empty() || has_time) {
        return None;
    }
    let pieces = Pieces::parse(text).ok()?;
    let time = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let zone = match pieces.to_numeric_offset().filter(|offset| !offset.is_zero()) {
        Some(offset) => {
            let sign = if offset.is_negative() { '-' } else { '+' };
            let minutes = offset.seconds().abs() / 60;
            // For a time zone without a name, Go prints the offset a second time in place of the name.
            format!("{0} {0}", format_args!("{sign}{:02}{:02}", minutes / 60, minutes % 60))
        }
        None => "+0000 UTC".into(),
    };
    Some(format!("{} {zone}", time.strftime("%Y-%m-%d %H:%M:%S%.f")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_blobs_look_as_in_go() {
        for (value, expected) in [
            (Value::Float(1e300), "1e+300"),
            (Value::Float(-1.5e-7), "-1.5e-07"),
            (Value::Float(2.0), "2"),
            (Value::Float(0.0), "0"),
            (Value::Float(999_999.5), "999999.5"),
            (Value::Float(1_234_567.5), "1.2345675e+06"),
            (Value::Blob(vec![1, 255].into()), "[1 255]"),
            (Value::Blob(Vec::new().into()), "[]"),
        ] {
            assert_eq!(format_like_go(&value, GoColumnType::Other), expected);
        }
    }

    #[test]
    fn booleans_and_dates_look_as_in_go() {
        assert_eq!(format_like_go(&Value::Integer(0), GoColumnType::Boolean), "false");
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00 +0000 UTC"),
            (-1, "1969-12-31 23:59:59 +0000 UTC"),
            (951_825_600, "2000-02-29 12:00:00 +0000 UTC"),
            (1_577_934_245_000, "51972-09-29 20:03:20 +0000 UTC"),
        ] {
            assert_eq!(format_like_go(&Value::Integer(seconds), GoColumnType::Date), expected);
        }
        for (text, expected) in [
            ("2020-01-02", "2020-01-02 00:00:00 +0000 UTC"),
            ("2020-01-02T03:04", "2020-01-02 03:04:00 +0000 UTC"),
            ("2020-01-02 03:04:05.120", "2020-01-02 03:04:05.12 +0000 UTC"),
            ("2020-01-02 03:04:05.000Z", "2020-01-02 03:04:05 +0000 UTC"),
            ("2020-01-02 03:04:05-02:00", "2020-01-02 03:04:05 -0200 -0200"),
            ("2020-01-02 soon", "2020-01-02 soon"),
            ("2020-02-31", "2020-02-31"),
            ("20200102T0304", "20200102T0304"),
            ("tomorrow, é", "tomorrow, é"),
        ] {
            assert_eq!(format_like_go(&Value::Text(text.into()), GoColumnType::Date), expected);
        }
    }
}
