//! Durations and sizes as people type them, with units.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Longest duration. Adding it to the time of a clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Parses a duration such as `500ms`, `1.5s`, `10 minutes` or `1d12h`. A number alone counts in `unit`.
pub fn duration_in(text: &str, unit: Duration) -> Result<Duration, String> {
    let text = text.trim();
    let duration = match text.parse::<f64>() {
        // Larger numbers have always meant "no limit".
        Ok(number) if number.is_finite() && number >= 0.0 => {
            Some(Duration::try_from_secs_f64(number * unit.as_secs_f64()).unwrap_or(DURATION_MAX))
        }
        _ => text
            .parse::<Span>()
            .ok()
            .and_then(|span| span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.try_into().ok()),
    };
    let duration = duration.ok_or("expected a duration, as in 500ms, 30s, 10m, 12h or 7d")?;
    Ok(duration.min(DURATION_MAX))
}

/// Parses a duration. A number alone is seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    duration_in(text, Duration::from_secs(1))
}

/// Parses a duration that must not be zero. A number alone is seconds.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|duration| !duration.is_zero()).ok_or("it must be more than 0".into())
}

/// Parses a size such as `500kB`, `64MiB` or `1.5G`, and returns bytes. `kB` is 1000 bytes; `KiB` and `K` are
/// 1024, as in coreutils. A number alone counts in `unit_bytes`.
pub fn size_in(text: &str, unit_bytes: u64) -> Result<u64, String> {
    let text = text.trim();
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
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
    let number = number.trim().parse::<f64>().ok().filter(|number| *number >= 0.0);
    let bytes = number.zip(factor).map(|(number, factor)| (number * factor as f64).round() as u64);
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
        assert_eq!(duration_in("2", Duration::from_secs(3600)), Ok(Duration::from_secs(7200)));
        assert_eq!(duration("18446744073709551615"), Ok(DURATION_MAX));
        for wrong in ["", "-1", "-1s", "5 parsecs", "nan", "inf", "1 month", "5s ago"] {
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
