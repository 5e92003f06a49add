//! Warns when a number on the command line has no unit, and was probably meant in another unit than the
//! default one.
//!
//! Options for durations and sizes accept a unit, as in `500ms` or `2GiB`. A bare number gets the option's
//! default unit, which users can get wrong. For example, `--busy-timeout 5000` means 5000 seconds, but
//! somebody who knows SQLite's busy timeout probably means milliseconds. So this module has a range of
//! plausible values for each such option, and produces a warning for a bare number outside that range.
//!
//! The number is neither rejected nor reinterpreted, because the user may really mean it. A value with an
//! explicit unit never causes a warning.

use std::ops::RangeInclusive;

use clap::{ArgMatches, Command};

/// An option, positional argument or `-p` parameter whose value is a duration or a size.
struct Amount {
    name: &'static str,
    /// Unit of a bare number, as `--help` names it.
    unit: &'static str,
    /// Bare numbers that are plausible in that unit. Zero is always plausible too.
    usual: RangeInclusive<f64>,
}

const fn amount(name: &'static str, unit: &'static str, least: f64, most: f64) -> Amount {
    Amount { name, unit, usual: least..=most }
}

const AMOUNTS: &[Amount] = &[
    amount("--busy-timeout", "seconds", 0.0, 499.0),
    amount("--transaction-timeout", "seconds", 0.0, 3600.0),
    amount("--join-timeout", "seconds", 0.0, 3600.0),
    amount("--commit-timeout", "seconds", 0.0, 3600.0),
    amount("--lock-timeout", "seconds", 0.0, 499.0),
    amount("--health-timeout", "seconds", 0.0, 3600.0),
    amount("--startup-time", "seconds", 0.0, 3600.0),
    amount("--timeout", "seconds", 0.0, 3600.0),
    amount("--max-age", "seconds", 0.0, 3600.0),
    amount("--max-backup-age", "seconds", 60.0, f64::MAX),
    amount("--wait", "seconds", 0.0, 3600.0),
    amount("--seconds", "seconds", 0.0, f64::MAX),
    amount("--scrub-period", "seconds", 60.0, 31_622_400.0),
    amount("--network-latency", "milliseconds", 1.0, 60_000.0),
    amount("--slow-requests", "milliseconds", 10.0, 3_600_000.0),
    amount("--keep", "days", 0.0, 3000.0),
    amount("--copy-every", "minutes", 0.0, 50_000.0),
    amount("--store-every", "seconds", 0.0, 3600.0),
    amount("--valid-for", "days", 0.0, 36_600.0),
    amount("--memory-budget", "MiB", 16.0, 4_194_304.0),
    amount("--part-size", "bytes", 0.0, f64::MAX),
    amount("--size", "bytes", 0.0, f64::MAX),
    amount("size", "bytes", 100_000.0, f64::MAX),
    amount("-p linger", "seconds", 0.0, 499.0),
    amount("-p max_age", "milliseconds", 10.0, f64::MAX),
];

/// Returns a warning for each implausible bare number among the `given` arguments of `command`. Values from
/// environment variables are checked too.
pub fn unlikely(command: &Command, given: &ArgMatches) -> Vec<String> {
    let mut sentences = Vec::new();
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        for value in given.get_raw(id).into_iter().flatten().map(|value| value.to_string_lossy()) {
            let (name, value) = match (argument.get_long(), value.split_once('=')) {
                (Some("parameter"), Some((name, value))) => (format!("-p {name}"), value),
                (Some(long), _) => (format!("--{long}"), &*value),
                (None, _) => (id.to_owned(), &*value),
            };
            let amount = AMOUNTS.iter().find(|amount| amount.name == name);
            if let Some(amount) = amount
                && let Ok(number) = value.trim().parse()
            {
                sentences.extend(amount.warning_for(number));
            }
        }
    }
    sentences
}

impl Amount {
    /// Returns the warning for `number`, or `None` if the number is plausible.
    fn warning_for(&self, number: f64) -> Option<String> {
        let Amount { name, unit, usual } = self;
        let example = if matches!(*unit, "MiB" | "bytes") { "500MB or 2GiB" } else { "500ms, 30s or 12h" };
        (number != 0.0 && !usual.contains(&number)).then(|| {
            format!(
                "{name} {number} means {number} {unit}. If you meant something else, add a unit, as in \
                 {example}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_help(command: &Command) {
        for argument in command.get_arguments() {
            let name = argument.get_long().map_or(argument.get_id().to_string(), |long| format!("--{long}"));
            let takes_amount = |value: &clap::builder::Str| value.starts_with("DURATION") || value == "SIZE";
            if argument.get_value_names().unwrap_or_default().iter().any(takes_amount) {
                let amount = AMOUNTS.iter().find(|amount| amount.name == name);
                let unit = amount.unwrap_or_else(|| panic!("add {name} to AMOUNTS")).unit;
                let help = argument.get_help().unwrap().to_string();
                assert!(help.split([' ', ',', '.']).any(|word| word == unit), "{name} lacks {unit}: {help}");
            }
        }
        for subcommand in command.get_subcommands() {
            check_help(subcommand);
        }
    }

    #[test]
    fn the_help_of_every_duration_and_size_names_the_unit_of_a_number_alone() {
        check_help(&crate::definition());
    }

    #[test]
    fn only_an_unlikely_number_without_a_unit_gets_a_warning() {
        let definition = crate::definition();
        let warnings = |line: &str| {
            let matches = definition.clone().try_get_matches_from(line.split(' ')).unwrap();
            let (name, given) = matches.subcommand().unwrap();
            unlikely(definition.find_subcommand(name).unwrap(), given).concat()
        };
        let serve = "dqlite serve --dir d --address a:1";
        assert!(
            warnings(&format!("{serve} --busy-timeout 5000"))
                .starts_with("--busy-timeout 5000 means 5000 seconds")
        );
        assert!(warnings(&format!("{serve} --memory-budget 2000000000")).contains("2000000000 MiB"));
        assert!(warnings("dqlite link -s a:1 app file -p linger=30000").contains("30000 seconds"));
        assert_eq!(
            warnings(&format!("{serve} --busy-timeout 5000s --slow-requests 0 --memory-budget 512")),
            ""
        );
    }
}
