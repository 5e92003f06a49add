//! Parses dates and times in the formats that SQLite's date functions accept.
//!
//! SQLite has no date type, so a date column may hold text, an integer or a real number. The date crates that
//! applications use (`chrono`, `jiff` and `time`) do not understand most of these formats. So when an
//! application reads a column as a date, this module first parses the value into a neutral
//! [`ParsedDateTime`], which is then converted to the requested type.
//!
//! | value | meaning |
//! |---|---|
//! | text | `YYYY-MM-DD`, `HH:MM[:SS[.F]]`, or both with a space or `T` between them |
//! | text with `Z` or `±HH:MM` after the time | that offset from UTC; the default is UTC |
//! | integer from 1,721,060 to 5,373,484 | a Julian day in the years 0 to 9999 |
//! | any other integer | seconds since 1970 |
//! | real | a Julian day as from `julianday()`; if negative or beyond the year 9999, seconds since 1970 |

use crate::values::WireCell;

const DAY_S: i64 = 86_400;
/// Julian days of 1970-01-01 and of 10000-01-01.
const JULIAN_1970: f64 = 2_440_587.5;
const JULIAN_END: f64 = 5_373_484.5;
/// Range of integers that are read as Julian days. A DATETIME column stores the Julian day of any noon as an
/// integer. Read as seconds, this range would cover only six weeks of early 1970. SQLite's modifier `auto`
/// decides in the same way.
const JULIAN_NOONS: std::ops::Range<i64> = 1_721_060..5_373_485;
/// Range of seconds since 1970 for the years -9999 to 9999. A number outside this range is usually in
/// milliseconds, and is refused.
const SECONDS: std::ops::Range<i64> = -377_705_116_800..253_402_300_800;

/// The parts of a date and time that a Rust type can hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DateTimeForm {
    Date,
    Time,
    /// Date and time without an offset.
    Civil,
    /// Date and time with an offset.
    Instant,
}

/// Parsed date and time. The ranges of the fields are checked later, by the crate of the requested type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct ParsedDateTime {
    /// Year, month and day.
    pub date: (i32, u8, u8),
    /// Hour, minute, second and nanosecond.
    pub time: (u8, u8, u8, u32),
    /// Minutes east of UTC.
    pub offset_min: i32,
}

/// Whether SQLite's date functions accept this offset from UTC, which is given in seconds.
#[cfg(any(feature = "chrono", feature = "time"))]
pub(crate) fn is_plain_offset(offset_s: i32) -> bool {
    offset_s % 60 == 0 && offset_s.abs() < 15 * 3600
}

impl ParsedDateTime {
    /// Parses the value of a column. Returns `None` if it is not a date or time, or if a type with this
    /// `form` would lose part of it.
    pub(crate) fn of(cell: &WireCell, form: DateTimeForm) -> Option<ParsedDateTime> {
        let moment = match cell {
            WireCell::Text(text) | WireCell::Iso8601(text) => {
                ParsedDateTime::parse(text, form != DateTimeForm::Time)?
            }
            _ if form == DateTimeForm::Time => return None,
            WireCell::Integer(day) | WireCell::UnixTime(day) if JULIAN_NOONS.contains(day) => {
                return ParsedDateTime::of(&WireCell::Float(*day as f64), form);
            }
            WireCell::Integer(seconds) | WireCell::UnixTime(seconds) => {
                ParsedDateTime::after_1970(*seconds, 0)?
            }
            WireCell::Float(x) => {
                let seconds =
                    if (0.0..JULIAN_END).contains(x) { (x - JULIAN_1970) * DAY_S as f64 } else { *x };
                // Round to milliseconds, which is the precision of SQLite's date functions.
                let ms = (seconds * 1000.0).round() as i64;
                ParsedDateTime::after_1970(ms.div_euclid(1000), ms.rem_euclid(1000) as u32 * 1_000_000)?
            }
            _ => return None,
        };
        let fits = match form {
            // Go's driver stores a date as midnight with an offset, so the offset is ignored here.
            DateTimeForm::Date => moment.time == (0, 0, 0, 0),
            DateTimeForm::Time | DateTimeForm::Civil => moment.offset_min == 0,
            DateTimeForm::Instant => true,
        };
        fits.then_some(moment)
    }

    fn after_1970(seconds: i64, nanosecond: u32) -> Option<ParsedDateTime> {
        if !SECONDS.contains(&seconds) {
            return None;
        }
        // The Gregorian calendar repeats every 400 years (an era). The calculation lets years start in March,
        // so that the leap day is the last day of a year.
        let days = seconds.div_euclid(DAY_S) + 719_468;
        let rest = seconds.rem_euclid(DAY_S);
        let era = days.div_euclid(146_097);
        let day = days.rem_euclid(146_097);
        let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let year = (era * 400 + year + month / 10) as i32;
        let date = (year, ((month + 2) % 12 + 1) as u8, (day - (153 * month + 2) / 5 + 1) as u8);
        let time = ((rest / 3600) as u8, (rest / 60 % 60) as u8, (rest % 60) as u8, nanosecond);
        Some(ParsedDateTime { date, time, offset_min: 0 })
    }

    fn parse(text: &[u8], has_date: bool) -> Option<ParsedDateTime> {
        let mut text = DateTextCursor(text.trim_ascii());
        let mut moment = ParsedDateTime::default();
        if has_date {
            let sign = text.sign().unwrap_or(1);
            let year = sign * text.number(4, 6)? as i32;
            moment.date = (year, text.pair_after(b"-")?, text.pair_after(b"-")?);
            if text.0.is_empty() {
                return Some(moment);
            }
            text.take(b" Tt")?;
        }
        moment.time = (text.number(2, 2)? as u8, text.pair_after(b":")?, 0, 0);
        if text.take(b":").is_some() {
            moment.time.2 = text.number(2, 2)? as u8;
            if text.take(b".").is_some() {
                let digits = text.digits(usize::MAX).iter().chain(&[b'0'; 9]).take(9);
                moment.time.3 = digits.fold(0, |sum, digit| sum * 10 + u32::from(digit - b'0'));
            }
        }
        text.take(b" ");
        if let Some(sign) = text.sign() {
            let hours = text.number(2, 2)? as i32;
            let minutes = text.pair_after(b":").filter(|n| *n < 60)?;
            moment.offset_min = sign * (hours * 60 + i32::from(minutes));
        } else {
            text.take(b"Zz");
        }
        text.0.is_empty().then_some(moment)
    }

    /// Formats the parts that `form` selects in ISO 8601 syntax.
    #[cfg(any(feature = "chrono", feature = "jiff"))]
    pub(crate) fn text(&self, form: DateTimeForm) -> String {
        let (year, month, day) = self.date;
        let (hour, minute, second, nanosecond) = self.time;
        let offset_min = self.offset_min;
        let year = if (0..=9999).contains(&year) { format!("{year:04}") } else { format!("{year:+07}") };
        let date = format!("{year}-{month:02}-{day:02}");
        let time = format!("{hour:02}:{minute:02}:{second:02}.{nanosecond:09}");
        let sign = if offset_min < 0 { '-' } else { '+' };
        let minutes = offset_min.abs();
        match form {
            DateTimeForm::Date => date,
            DateTimeForm::Time => time,
            DateTimeForm::Civil => format!("{date}T{time}"),
            DateTimeForm::Instant => format!("{date}T{time}{sign}{:02}:{:02}", minutes / 60, minutes % 60),
        }
    }
}

/// Cursor over the text that has not been parsed yet.
struct DateTextCursor<'a>(&'a [u8]);

impl<'a> DateTextCursor<'a> {
    /// Consumes the next byte if it is one of `any`.
    fn take(&mut self, any: &[u8]) -> Option<u8> {
        let (first, rest) = self.0.split_first().filter(|(first, _)| any.contains(first))?;
        self.0 = rest;
        Some(*first)
    }

    fn sign(&mut self) -> Option<i32> {
        self.take(b"+-").map(|sign| if sign == b'-' { -1 } else { 1 })
    }

    fn digits(&mut self, count_max: usize) -> &'a [u8] {
        let count = self.0.iter().take(count_max).take_while(|byte| byte.is_ascii_digit()).count();
        let (digits, rest) = self.0.split_at(count);
        self.0 = rest;
        digits
    }

    fn number(&mut self, digits_min: usize, digits_max: usize) -> Option<u32> {
        let digits = Some(self.digits(digits_max)).filter(|digits| digits.len() >= digits_min)?;
        Some(digits.iter().fold(0, |sum, digit| sum * 10 + u32::from(digit - b'0')))
    }

    /// Consumes a separator and a two-digit number.
    fn pair_after(&mut self, separator: &[u8]) -> Option<u8> {
        self.take(separator)?;
        self.number(2, 2).map(|number| number as u8)
    }
}
