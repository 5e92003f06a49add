//! Values as go-dqlite's shell prints them, for scripts that read its output.

use dqlite::Value;

/// Seconds of a day.
const DAY: i64 = 86_400;

/// Type of a column for whose values go-dqlite has a format of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    Boolean,
    /// DATE, DATETIME or TIMESTAMP.
    Date,
    Other,
}

/// Returns a value in the format of go-dqlite.
pub fn as_in_go(value: &Value, declared: Declared) -> String {
    match (value, declared) {
        (Value::Integer(number), Declared::Boolean) => (*number != 0).to_string(),
        (Value::Integer(seconds), Declared::Date) => moment(*seconds),
        (Value::Text(text), Declared::Date) => date(text).unwrap_or_else(|| text.clone()),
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
    // The exponent has a sign and at least two digits.
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |rest| ('-', rest));
    format!("{digits}e{sign}{exponent:0>2}")
}

/// Returns the moment that is this number of seconds after the beginning of 1970.
fn moment(seconds: i64) -> String {
    // Years begin in March here, so that a leap day is the last day of its year. 400 years have 146,097 days.
    let days = seconds.div_euclid(DAY) + 719_468;
    let (era, day) = (days.div_euclid(146_097), days.rem_euclid(146_097));
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let month = (5 * day + 2) / 153;
    let day = day - (153 * month + 2) / 5 + 1;
    let (year, month) = (era * 400 + year + month / 10, (month + 2) % 12 + 1);
    let second = seconds.rem_euclid(DAY);
    let (hour, minute, second) = (second / 3600, second / 60 % 60, second % 60);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} +0000 UTC")
}

/// Converts a date that is a text, or returns `None` if it is not in a format of SQLite.
fn date(text: &str) -> Option<String> {
    let (day, rest) = text.split_at_checked(10)?;
    let time = rest.strip_prefix([' ', 'T']).or(rest.is_empty().then_some("00:00"))?;
    let (time, zone) = match time.find(['Z', '+', '-']) {
        Some(position) => time.split_at(position),
        None => (time, ""),
    };
    let (time, fraction) = time.split_once('.').unwrap_or((time, ""));
    let has_form = |text: &str, form: &str| {
        let fits =
            |(one, other): (char, char)| if other == '0' { one.is_ascii_digit() } else { one == other };
        text.len() == form.len() && text.chars().zip(form.chars()).all(fits)
    };
    let seconds = match time {
        _ if has_form(time, "00:00:00") => "",
        _ if has_form(time, "00:00") && fraction.is_empty() => ":00",
        _ => return None,
    };
    let zone = match zone {
        "" | "Z" | "+00:00" => "+0000 UTC".to_owned(),
        _ if has_form(&zone[1..], "00:00") => [zone, zone].join(" ").replace(':', ""),
        _ => return None,
    };
    let is_valid = has_form(day, "0000-00-00") && fraction.chars().all(|digit| digit.is_ascii_digit());
    let fraction = format!(".{fraction}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    is_valid.then(|| format!("{day} {time}{seconds}{fraction} {zone}"))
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
            assert_eq!(as_in_go(&value, Declared::Other), expected);
        }
    }

    #[test]
    fn booleans_and_dates_look_as_in_go() {
        assert_eq!(as_in_go(&Value::Integer(0), Declared::Boolean), "false");
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00 +0000 UTC"),
            (-1, "1969-12-31 23:59:59 +0000 UTC"),
            (951_825_600, "2000-02-29 12:00:00 +0000 UTC"),
            (1_577_934_245_000, "51972-09-29 20:03:20 +0000 UTC"),
        ] {
            assert_eq!(as_in_go(&Value::Integer(seconds), Declared::Date), expected);
        }
        for (text, expected) in [
            ("2020-01-02", "2020-01-02 00:00:00 +0000 UTC"),
            ("2020-01-02T03:04", "2020-01-02 03:04:00 +0000 UTC"),
            ("2020-01-02 03:04:05.120", "2020-01-02 03:04:05.12 +0000 UTC"),
            ("2020-01-02 03:04:05.000Z", "2020-01-02 03:04:05 +0000 UTC"),
            ("2020-01-02 03:04:05-02:00", "2020-01-02 03:04:05 -0200 -0200"),
            ("2020-01-02 soon", "2020-01-02 soon"),
            ("tomorrow, é", "tomorrow, é"),
        ] {
            assert_eq!(as_in_go(&Value::Text(text.into()), Declared::Date), expected);
        }
    }
}
