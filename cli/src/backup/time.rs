//! Parses and formats the times of a continuous backup.
//!
//! A backup stores each time as milliseconds since 1970, and shows it in UTC. For `dqlite restore --at`,
//! [`parse`] accepts `now`, a relative time such as `10 minutes ago`, ISO 8601 with or without an offset, and
//! `@` followed by Unix seconds.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Result, anyhow, bail};
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp};

use crate::foreign_messages;
use crate::output::progress::counted;

/// Number of milliseconds in a day.
pub const DAY_MS: u64 = 86_400_000;
/// The value of the time `now`. It is later than every state, so it selects the newest state whatever the
/// servers' clocks say.
pub const NEWEST: u64 = u64::MAX;
/// Two clocks that differ by at most this many milliseconds count as agreeing.
const CLOCK_TOLERANCE_MS: u64 = 5000;
const EXPECTED: &str = "expected a time as in \"2027-01-31 14:05:00\" (UTC) or 2027-01-31T15:05:00+01:00, \
    \"10 minutes ago\", or \"now\"";

/// Converts `time` to milliseconds since 1970.
pub fn milliseconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Returns the time of this machine's clock, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    milliseconds(SystemTime::now())
}

/// Returns whether `time_ms` is later than `other_ms` by more than two correct clocks can differ.
pub fn is_clearly_after(time_ms: u64, other_ms: u64) -> bool {
    time_ms > other_ms.saturating_add(CLOCK_TOLERANCE_MS)
}

/// Returns whether `time_ms` is in the future. For a recorded time, this means that a clock is or was wrong.
pub fn is_future(time_ms: u64) -> bool {
    is_clearly_after(time_ms, now_ms())
}

/// Formats a time in UTC, in a form that [`parse`] accepts.
pub fn utc(time_ms: u64) -> String {
    match i64::try_from(time_ms).ok().and_then(|time_ms| Timestamp::from_millisecond(time_ms).ok()) {
        Some(time) => time.strftime("%Y-%m-%d %H:%M:%S%.3f").to_string(),
        None => format!("{time_ms} ms after 1970"),
    }
}

/// Formats a duration in the largest unit that divides it exactly, as in "36 hours".
pub fn in_words(duration: Duration) -> String {
    let time_ms = duration.as_millis() as u64;
    let units = [(DAY_MS, "day"), (3_600_000, "hour"), (60_000, "minute"), (1000, "second")];
    let unit = units.into_iter().find(|(unit_ms, _)| time_ms.is_multiple_of(*unit_ms));
    let (unit_ms, name) = unit.unwrap_or((1, "millisecond"));
    counted(time_ms / unit_ms, name)
}

/// Fails if the duration `text` has one of the units `ambiguous`, which could mean months or minutes.
pub fn refuse_ambiguous_unit(text: &str, ambiguous: &[&str]) -> Result<()> {
    if let Some(unit) = text.split(|c: char| !c.is_alphabetic()).find(|unit| ambiguous.contains(unit)) {
        bail!("{unit} is ambiguous: write mo for months, or min for minutes");
    }
    Ok(())
}

/// Returns whether `text` is a time such as "10 minutes ago", whose meaning depends on when it is parsed.
pub fn is_relative(text: &str) -> bool {
    text.trim().to_lowercase().ends_with("ago")
}

/// Parses a time in one of the forms that the module header lists, and returns milliseconds since 1970. A
/// time without an offset is in UTC.
pub fn parse(text: &str) -> Result<u64> {
    parse_at(text, Timestamp::now())
}

fn parse_at(text: &str, now: Timestamp) -> Result<u64> {
    let text = text.trim();
    let lower = text.to_lowercase();
    let time = if lower == "now" {
        return Ok(NEWEST);
    } else if is_relative(text) {
        refuse_ambiguous_unit(text, &["M"])?;
        let span = lower.parse::<Span>().map_err(|_| anyhow!(EXPECTED))?;
        now.to_zoned_datetime(TimeZone::UTC).checked_add(span).map(|time| time.timestamp())
    } else if let Some(seconds) = text.strip_prefix('@') {
        Timestamp::from_second(seconds.parse().map_err(|_| anyhow!(EXPECTED))?)
    } else if text.contains('[') {
        // `absolute` would ignore the name of a time zone, as in `14:05[Europe/Paris]`.
        bail!(EXPECTED);
    } else {
        absolute(text)
    };
    let time = time.map_err(|error| {
        if foreign_messages::is_impossible_day(&error.to_string()) {
            anyhow!("this day does not exist")
        } else {
            anyhow!(EXPECTED)
        }
    });
    u64::try_from(time?.as_millisecond()).map_err(|_| anyhow!("the time is before 1970"))
}

/// Parses an ISO 8601 time. It may end with " UTC", as the times in this command's messages do.
fn absolute(text: &str) -> Result<Timestamp, jiff::Error> {
    let text = text.strip_suffix(" UTC").unwrap_or(text);
    text.parse().or_else(|_| TimeZone::UTC.to_timestamp(text.parse::<DateTime>()?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::render;

    const TIME_MS: u64 = 1_801_404_300_000;

    fn parsed(text: &str) -> Result<u64> {
        parse_at(text, "2027-01-31T14:15:00Z".parse().unwrap())
    }

    #[test]
    fn times_are_read_as_they_are_written_and_as_people_type_them() {
        assert_eq!(utc(TIME_MS), "2027-01-31 14:05:00.000");
        assert_eq!(parsed(&format!("{} UTC", utc(TIME_MS + 7))).unwrap(), TIME_MS + 7);
        let texts = [
            "2027-01-31 14:05",
            " 2027-01-31 14:05:00 UTC ",
            "2027-01-31T14:05:00Z",
            "2027-01-31T15:05:00+01:00",
            "2027-01-31 09:05:00-05:00",
            "20270131T140500Z",
            "@1801404300",
            "10 minutes ago",
            "10m ago",
            "600 Seconds Ago",
        ];
        for text in texts {
            assert_eq!(parsed(text).unwrap(), TIME_MS, "{text}");
        }
        assert_eq!(parsed("1 day 10 minutes ago").unwrap(), parsed("2027-01-30 14:05").unwrap());
        assert_eq!(parsed("NOW").unwrap(), NEWEST);
    }

    #[test]
    fn what_is_no_time_or_is_ambiguous_is_refused() {
        for text in ["2027-02-29 10:00", "2027-04-31", "2027-02-30T10:00:00+01:00"] {
            assert_eq!(render(&parsed(text).unwrap_err()), "this day does not exist", "{text}");
        }
        let texts =
            ["", "ago", "14:05", "2027", "1960-01-01", "2027-13-01", "2027-01-31 25:00", "10 minutes"];
        for text in texts.into_iter().chain(["2027-01-31 14:05 CET", "31.01.2027", "2027-01-31 14:05 00"]) {
            assert!(parsed(text).is_err(), "{text}");
        }
        // None of these may be read as 15:05 in UTC.
        for zone in [" +0100", "[Europe/Paris]", "+01:00[Europe/Paris]", "+99:00"] {
            assert!(parsed(&format!("2027-01-31 15:05:00{zone}")).is_err(), "{zone}");
        }
    }
}
