//! Parses durations such as `1.5s` and sizes such as `64MiB`: a number, and at most one unit.
//!
//! The options of the `dqlite` command and the connection parameters of clients both use these parsers, so
//! the same spellings work everywhere. Each error message gives examples of valid input.

use std::time::Duration;

/// Maximum duration, 100 years. Adding it to a clock's time cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// The units of a duration, with their seconds. Months and years have their greatest possible length, so that
/// nothing is pruned or expires early.
const DURATION_UNITS: &[(&str, f64)] = &[
    ("ms", 0.001),
    ("s", 1.0),
    ("m", 60.0),
    ("min", 60.0),
    ("h", 3600.0),
    ("d", 86_400.0),
    ("mo", 31.0 * 86_400.0),
    ("y", 366.0 * 86_400.0),
];

/// The units of a size, with their bytes. A single letter is a power of 1024, as in coreutils.
const SIZE_UNITS: &[(&str, f64)] = &[
    ("kB", 1e3),
    ("MB", 1e6),
    ("GB", 1e9),
    ("KiB", 1024.0),
    ("MiB", 1_048_576.0),
    ("GiB", 1_073_741_824.0),
    ("K", 1024.0),
    ("M", 1_048_576.0),
    ("G", 1_073_741_824.0),
];

/// Returns the number in `text`, multiplied by the factor of its unit, or by `default_factor` if it has none.
fn quantity(text: &str, units: &[(&str, f64)], default_factor: f64) -> Option<f64> {
    let text = text.trim();
    let count = text.trim_end_matches(char::is_alphabetic);
    let factor = match &text[count.len()..] {
        "" => default_factor,
        unit => units.iter().find(|(name, _)| *name == unit)?.1,
    };
    let count: f64 = count.trim_end().parse().ok()?;
    (count.is_finite() && count >= 0.0).then_some(count * factor)
}

/// Parses a duration such as `500ms` or `1.5h`. A number without a unit is a multiple of `unit`.
pub fn duration_in(text: &str, unit: Duration) -> Result<Duration, String> {
    let seconds = quantity(text, DURATION_UNITS, unit.as_secs_f64())
        .ok_or("expected a duration, as in 500ms, 30s, 10m, 12h, 7d, 6mo or 1y")?;
    // Users write huge numbers to mean "no limit", so clamp them instead of failing.
    Ok(Duration::try_from_secs_f64(seconds).unwrap_or(DURATION_MAX).min(DURATION_MAX))
}

/// Parses a duration. A number without a unit means seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    duration_in(text, Duration::from_secs(1))
}

/// Parses a duration that must not be zero. A number without a unit means seconds.
pub fn positive_duration(text: &str) -> Result<Duration, String> {
    Some(duration(text)?).filter(|duration| !duration.is_zero()).ok_or("it must be more than 0".into())
}

/// Parses a size such as `500kB`, `64MiB` or `1.5G`, and returns bytes. A number without a unit is a multiple
/// of `unit_bytes`.
pub fn size_in(text: &str, unit_bytes: u64) -> Result<u64, String> {
    let bytes =
        quantity(text, SIZE_UNITS, unit_bytes as f64).ok_or("expected a size, as in 500kB, 64MiB or 2GB")?;
    Ok(bytes.round() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units_and_a_number_alone_has_that_of_its_option() {
        let ms = |text| duration(text).map(|duration| duration.as_millis());
        let typed = ["30", "0.5", "500ms", "1.5s", "10m", "10 min", "36h", "0"];
        let expected = [30_000, 500, 500, 1500, 600_000, 600_000, 129_600_000, 0];
        assert_eq!(typed.map(ms), expected.map(Ok));
        assert_eq!(duration_in("2", Duration::from_secs(3600)), Ok(Duration::from_secs(7200)));
        assert_eq!(duration("18446744073709551615"), Ok(DURATION_MAX));
        let days = |text| duration(text).map(|duration| duration.as_secs() / 86_400);
        assert_eq!(["7d", "6mo", "1y"].map(days), [7, 186, 366].map(Ok));
        for wrong in ["", "s", "-1", "-1s", "6M", "5 parsecs", "nan", "inf s", "1d12h", "PT90M", "1:30:00"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
        assert!(positive_duration("0s").is_err());
    }

    #[test]
    fn whole_milliseconds_are_exact() {
        for ms in 0..100_000 {
            assert_eq!(duration(&format!("{ms}ms")), Ok(Duration::from_millis(ms)));
        }
    }

    #[test]
    fn sizes_have_decimal_and_binary_units() {
        let typed = ["3", "500kB", "64 MiB", "1.5G", "2GB"];
        let expected = [3000, 500_000, 64 << 20, 3 << 29, 2_000_000_000];
        assert_eq!(typed.map(|text| size_in(text, 1000)), expected.map(Ok));
        for wrong in ["", "MB", "-1", "1 bit", "1é", "1MBs", "1Mb", "inf"] {
            assert!(size_in(wrong, 1).is_err(), "{wrong}");
        }
    }
}
