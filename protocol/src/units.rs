//! Parses durations such as `1.5s` and sizes such as `64MiB`, as users type them.
//!
//! The options of the `dqlite` command and the connection parameters of clients both use these parsers, so
//! the same spellings work everywhere. Each error message gives examples of valid input.

use std::time::Duration;

/// Maximum duration, 100 years. Adding it to a clock's time cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Parses a duration such as `500ms`, `1.5s`, `10 minutes`, `1d12h`, `01:30:00` or `PT90M`. A number without
/// a unit is a multiple of `unit`.
pub fn duration_in(text: &str, unit: Duration) -> Result<Duration, String> {
    let signed = text.trim().to_ascii_lowercase();
    let text = signed.trim_start_matches('-').trim_end_matches(" ago");
    let seconds = match text.trim_start_matches('+').strip_prefix('p') {
        // In ISO 8601, an M before the T means months.
        Some(iso) => {
            let (date, time) = iso.split_once('t').unwrap_or((iso, ""));
            sum_of_seconds(&(date.replace('m', "mo") + time))
        }
        None => number(text).map(|count| count * unit.as_secs_f64()).or_else(|| sum_of_seconds(text)),
    };
    // A minus sign or "ago" is accepted only for zero.
    let seconds = seconds.filter(|seconds| text == signed || *seconds == 0.0);
    let seconds = seconds.ok_or("expected a duration, as in 500ms, 30s, 10m, 12h, 7d, 6mo or 1y")?;
    // Users write huge numbers to mean "no limit", so clamp them instead of failing.
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(DURATION_MAX).min(DURATION_MAX))
}

fn number(text: &str) -> Option<f64> {
    text.trim().parse().ok().filter(|number: &f64| number.is_finite() && *number >= 0.0)
}

/// Returns the seconds in a sequence of numbers with units. The last part may be `HOURS:MINUTES:SECONDS`.
fn sum_of_seconds(mut text: &str) -> Option<f64> {
    let mut sum = 0.0;
    loop {
        let (seconds, rest) = first_part(text)?;
        sum += seconds;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest.trim_start_matches(',');
    }
}

/// Returns the seconds of the first part of a duration, and the text after it.
fn first_part(text: &str) -> Option<(f64, &str)> {
    let (count, rest) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let count = count.replace(',', ".");
    if let ([hours, minutes, seconds], "") = (&count.split(':').collect::<Vec<_>>()[..], rest) {
        return Some((number(hours)? * 3600.0 + number(minutes)? * 60.0 + number(seconds)?, rest));
    }
    let count = number(&count)?;
    let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
    let seconds = match unit {
        "ns" | "nsec" | "nsecs" | "nano" | "nanos" | "nanosecond" | "nanoseconds" => count / 1e9,
        "us" | "usec" | "usecs" | "micro" | "micros" | "microsecond" | "microseconds" => count / 1e6,
        "µs" | "µsec" | "µsecs" => count / 1e6,
        "ms" | "msec" | "msecs" | "milli" | "millis" | "millisecond" | "milliseconds" => count / 1e3,
        "s" | "sec" | "secs" | "second" | "seconds" => count,
        "m" | "min" | "mins" | "minute" | "minutes" => count * 60.0,
        "h" | "hr" | "hrs" | "hour" | "hours" => count * 3600.0,
        "d" | "day" | "days" => count * 86_400.0,
        "w" | "wk" | "wks" | "week" | "weeks" => count * 604_800.0,
        // Months and years have their greatest possible length, so that nothing is pruned or expires early.
        "mo" | "mos" | "month" | "months" => count * 31.0 * 86_400.0,
        "y" | "yr" | "yrs" | "year" | "years" => count * 366.0 * 86_400.0,
        _ => return None,
    };
    Some((seconds, rest))
}

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    duration_in(text, Duration::from_secs(1))
}

/// Parses a duration that must not be zero. A number without a unit means seconds.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|duration| !duration.is_zero()).ok_or("it must be more than 0".into())
}

/// Parses a size such as `500kB`, `64MiB` or `1.5G`, and returns bytes. `kB` is 1000 bytes; `KiB` and `K` are
/// 1024, as in coreutils. A number without a unit is a multiple of `unit_bytes`.
pub fn size_in(text: &str, unit_bytes: u64) -> Result<u64, String> {
    let text = text.trim();
    let (count, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = unit.to_ascii_lowercase();
    let power =
        unit.chars().next().and_then(|prefix| "kmgt".find(prefix)).map(|position| position as u32 + 1);
    let factor = match (power, unit.get(1..)) {
        (None, _) if unit.is_empty() => Some(unit_bytes),
        (None, _) if unit == "b" => Some(1),
        (Some(power), Some("b")) => Some(1000u64.pow(power)),
        (Some(power), Some("" | "i" | "ib")) => Some(1024u64.pow(power)),
        _ => None,
    };
    let bytes = number(count).zip(factor).map(|(count, factor)| (count * factor as f64).round() as u64);
    bytes.ok_or("expected a size, as in 500kB, 64MiB or 2GB".into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_and_a_number_alone_has_that_of_its_option() {
        let ms = |text| duration(text).map(|duration| duration.as_millis());
        let typed = ["30", "0.5", "500ms", "1.5s", "10m", "10 minutes", "1d12h", "1w", "0"];
        let expected = [30_000, 500, 500, 1500, 600_000, 600_000, 129_600_000, 604_800_000, 0];
        assert_eq!(typed.map(ms), expected.map(Ok));
        for text in ["PT90M", "p0y0m0dt1,5h", "1:30:00", "0d 01:30:00.0", "+1 hour, 30 mins", "90M", "5.4e3"]
        {
            assert_eq!(ms(text), Ok(5_400_000), "{text}");
        }
        assert_eq!(duration("300ms 7µs 1ns"), Ok(Duration::from_nanos(300_007_001)));
        assert_eq!(duration_in("2", Duration::from_secs(3600)), Ok(Duration::from_secs(7200)));
        assert_eq!(duration("18446744073709551615"), Ok(DURATION_MAX));
        let days = |text| duration(text).map(|duration| duration.as_secs() / 86_400);
        assert_eq!(["1 month", "P1M", "6mo", "1y", "1Y 1mo"].map(days), [31, 31, 186, 366, 397].map(Ok));
        for wrong in ["", "-1", "-1s", "5 parsecs", "nan", "inf", "5s ago", "P", "1h30", "1:30"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert!(positive_duration("0s").is_err());
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        let typed = ["3", "3B", "500kB", "64 MiB", "1.5G", "2gb"];
        let expected = [3000, 3, 500_000, 64 << 20, 3 << 29, 2_000_000_000];
        assert_eq!(typed.map(|text| size_in(text, 1000)), expected.map(Ok));
        for wrong in ["", "MB", "-1", "1 bit", "1é", "1MBs", "inf"] {
            assert!(size_in(wrong, 1).is_err(), "{wrong}");
        }
    }
}
