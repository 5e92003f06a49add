//! Translates the durations and sizes in stored link files into the documented spellings.
//!
//! Link files of release 0.4.0 and earlier have their parameters as they were typed, such as `max_age=PT2S`
//! or `cache_size=256mb`. Whatever a release has stored must still open, but `dqlite_protocol::units` knows
//! only the documented spellings. So a value is translated when the file is read, for example `1 minute` into
//! `60s`.

/// The spellings of each unit of time, with its seconds.
const TIME_UNITS: [(&str, f64); 10] = [
    ("ns nsec nsecs nano nanos nanosecond nanoseconds", 1e-9),
    ("us usec usecs micro micros microsecond microseconds µs µsec µsecs", 1e-6),
    ("ms msec msecs milli millis millisecond milliseconds", 1e-3),
    ("s sec secs second seconds", 1.0),
    ("m min mins minute minutes", 60.0),
    ("h hr hrs hour hours", 3600.0),
    ("d day days", 86_400.0),
    ("w wk wks week weeks", 7.0 * 86_400.0),
    ("mo mos month months", 31.0 * 86_400.0),
    ("y yr yrs year years", 366.0 * 86_400.0),
];

/// Returns the documented spelling of the `value` of a parameter. Returns `None` if the value needs no
/// translation, or is invalid in any spelling.
pub fn respelled(parameter: &str, value: &str) -> Option<String> {
    let unit = value.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let text = value.trim().to_ascii_lowercase();
    match (parameter, unit) {
        ("timeout" | "linger" | "max_age", "ms" | "s" | "m" | "h" | "d") => None,
        ("timeout" | "linger" | "max_age", _) => Some(format!("{}s", seconds(&text)?)),
        ("cache_size", "kB" | "MB" | "GB" | "KiB" | "MiB" | "GiB" | "K" | "M" | "G") => None,
        ("cache_size", _) => Some(format!("{}KiB", bytes(&text)? / 1024.0)),
        _ => None,
    }
}

fn number(text: &str) -> Option<f64> {
    text.trim().replace(',', ".").parse().ok().filter(|number| *number >= 0.0)
}

/// Parses numbers with units, of which the last may be `HOURS:MINUTES:SECONDS`, or a duration in ISO 8601.
fn seconds(text: &str) -> Option<f64> {
    let unsigned = text.trim_start_matches('-').trim_end_matches(" ago");
    if unsigned != text {
        return number(unsigned).or_else(|| seconds(unsigned)).filter(|seconds| *seconds == 0.0);
    }
    if let Some(iso) = text.trim_start_matches('+').strip_prefix('p') {
        // An M before the T means months.
        let (date, time) = iso.split_once('t').unwrap_or((iso, ""));
        return sum_of_parts(&(date.replace('m', "mo") + time));
    }
    sum_of_parts(text)
}

fn sum_of_parts(mut text: &str) -> Option<f64> {
    let mut sum = 0.0;
    while let Some(unit_start) = text.find(char::is_alphabetic) {
        let (count, rest) = text.split_at(unit_start);
        let (unit, rest) = rest.split_at(rest.find(|c: char| !c.is_alphabetic()).unwrap_or(rest.len()));
        let (_, unit_s) = TIME_UNITS.iter().find(|(names, _)| names.split(' ').any(|name| name == unit))?;
        sum += number(count)? * unit_s;
        if rest.is_empty() {
            return Some(sum);
        }
        text = rest.trim_start_matches(',');
    }
    let [hours, minutes, seconds] = text.split(':').collect::<Vec<_>>()[..] else { return None };
    Some(sum + number(hours)? * 3600.0 + number(minutes)? * 60.0 + number(seconds)?)
}

fn bytes(text: &str) -> Option<f64> {
    let (count, unit) = text.split_at(text.find(char::is_alphabetic)?);
    if unit == "b" {
        return number(count);
    }
    let (prefix, rest) = unit.split_at_checked(1)?;
    let base: f64 = match rest {
        "b" => 1000.0,
        "" | "i" | "ib" => 1024.0,
        _ => return None,
    };
    Some(number(count)? * base.powi("kmgt".find(prefix)? as i32 + 1))
}

#[cfg(test)]
mod tests {
    use super::super::Uri;

    fn read(parameter: &str, value: &str) -> String {
        let link = format!("file:app?vfs=dqlite&{parameter}={value}");
        Uri::from_link(link.as_bytes()).unwrap().parameter(parameter).unwrap().into()
    }

    #[test]
    fn every_stored_spelling_keeps_its_meaning() {
        let spellings = "PT90M p0y0m0dt1,5h 1:30:00 0d%2001:30:00.0 +1%20hour,%2030%20mins 90M 1h30m";
        for stored in spellings.split(' ') {
            assert_eq!(read("linger", stored), "5400s", "{stored}");
        }
        for (stored, documented) in
            [("500msec", "0.5s"), ("P1M", "2678400s"), ("1w", "604800s"), ("-0s", "0s")]
        {
            assert_eq!(read("max_age", stored), documented);
        }
        let sizes = ["128kb", "2Mi", "1m", "1T", "512B"].map(|stored| read("cache_size", stored));
        assert_eq!(sizes, ["125KiB", "2048KiB", "1024KiB", "1073741824KiB", "0.5KiB"]);
    }

    #[test]
    fn documented_and_invalid_values_stay_as_they_are() {
        for value in ["250", "5e3", "1500ms", "2m", "any", "-1s", "5parsecs", "1h30", "1:30", "P"] {
            assert_eq!(read("max_age", value), value);
        }
        for value in ["0", "2000", "64MiB", "1MBs", "-1M"] {
            assert_eq!(read("cache_size", value), value);
        }
        assert_eq!(read("cert", "1w"), "1w");
    }
}
