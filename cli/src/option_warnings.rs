//! Warns about options that a subcommand of `dqlite` accepts, but that have no effect together with the other
//! arguments.
//!
//! For example, `dqlite backup` accepts `--keep 30d`, but uses that retention period only together with
//! `--continuous`. If the option were ignored silently, the user would rely on a setting that does nothing.
//! The table [`UNUSED_OPTION_RULES`] lists such combinations.
//!
//! These are warnings and not errors, because existing scripts may contain such command lines.
//!
//! An option can also be set through an environment variable, such as `DQLITE_SERVERS` for `--servers`. Such
//! options cause no warning. A user typically exports a variable once and then runs many different
//! subcommands, so an unused variable is not a sign of a mistake.

use std::collections::HashSet;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use dqlite::tooling::link_files::COPIES;

use crate::{backup, environment, restore, unit_warnings};

/// A way of calling a subcommand in which some of its options have no effect.
struct UnusedOptionRule {
    /// Name of the subcommand, or the empty string for the SQL shell.
    command: &'static str,
    /// Long names of the options that have no effect.
    unused: &'static [&'static str],
    /// Returns whether the subcommand is being called in this way.
    applies: fn(&ArgMatches) -> bool,
    /// End of the warning, which says why the options have no effect.
    reason: &'static str,
}

const UNUSED_OPTION_RULES: &[UnusedOptionRule] = &[
    UnusedOptionRule {
        command: "",
        unused: &["encoding"],
        applies: |given| text(given, "sql").is_some_and(|sql| !has_shell_command(sql)),
        reason: "it is for scripts and CSV files, not for SQL in an argument",
    },
    UnusedOptionRule {
        command: "serve",
        unused: &["join-timeout"],
        applies: |given| !given.contains_id("join") && !given.contains_id("cluster"),
        reason: "it needs --join or --cluster",
    },
    UnusedOptionRule {
        command: "serve",
        unused: &["standbys"],
        applies: |given| given.get_flag("no_role_management"),
        reason: "with --no-role-management, you set the roles yourself with `assign`",
    },
    UnusedOptionRule {
        command: "serve",
        unused: &["voters"],
        applies: |given| given.get_flag("no_role_management") && !given.contains_id("cluster"),
        reason: "with --no-role-management, you set the roles yourself with `assign`",
    },
    UnusedOptionRule {
        command: "backup",
        unused: &["keep", "copy-every", "store-every", "part-size"],
        applies: |given| !given.contains_id("continuous") && !given.get_flag("all"),
        reason: "it needs --continuous",
    },
    UnusedOptionRule {
        command: "restore",
        unused: &["quick"],
        applies: |given| given.contains_id("at") || given.contains_id("index"),
        reason: "a state of a continuous backup is restored even if its indexes do not match their tables",
    },
    UnusedOptionRule {
        command: "backup",
        unused: &["part-size"],
        applies: |given| text(given, "continuous").is_some_and(|place| !place.starts_with("s3://")),
        reason: "it applies only to backups in S3, which are uploaded in parts",
    },
    UnusedOptionRule {
        command: "backup",
        unused: &["servers", "timeout", "cert", "key", "max-age"],
        applies: inspects_backup,
        reason: "`backup list` and `backup verify` do not connect to a cluster",
    },
    UnusedOptionRule {
        command: "backup",
        unused: &["quick", "extension"],
        applies: |given| inspects_backup(given) && text(given, "database") == Some("list"),
        reason: "`backup list` checks nothing, unlike `backup verify`",
    },
    UnusedOptionRule {
        command: "restore",
        unused: &["servers"],
        applies: restores_into_file,
        reason: "the destination is a local file. To restore into a database, use --from-backup and \
                 --to-database",
    },
    UnusedOptionRule {
        command: "restore",
        unused: &["timeout", "cert", "key", "sql", "piece-pages"],
        applies: restores_into_file,
        reason: "this writes a file, and changes no cluster",
    },
    UnusedOptionRule {
        command: "restore",
        unused: &["replace"],
        applies: |given| !given.contains_id("at") && !given.contains_id("index"),
        reason: "to replace a database with the content of a file, confirm at the prompt or with --yes",
    },
    UnusedOptionRule {
        command: "load",
        unused: &["piece-pages"],
        applies: |given| given.get_flag("sql"),
        reason: "--sql copies no pages",
    },
    UnusedOptionRule {
        command: "link",
        unused: &["refuse-copies"],
        applies: |given| parameter_names(given).any(|name| name == COPIES),
        reason: "-p copies overrides it",
    },
    UnusedOptionRule {
        command: "link",
        unused: &["parameter"],
        applies: |given| {
            parameter_names(given).collect::<HashSet<_>>().len() < parameter_names(given).count()
        },
        reason: "a parameter is given twice, and only its last value is used",
    },
    UnusedOptionRule {
        command: "mount",
        unused: &[
            "servers",
            "cert",
            "key",
            "parameter",
            "owner",
            "mode",
            "allow-other",
            "allow-remove",
            "link",
            "commit-timeout",
        ],
        applies: |given| given.get_flag("check"),
        reason: "--check asks the running mount, which has its own options",
    },
];

fn text<'a>(given: &'a ArgMatches, id: &str) -> Option<&'a str> {
    given.get_one::<String>(id).map(String::as_str)
}

fn has_shell_command(input: &str) -> bool {
    input.lines().any(|line| line.trim_start().starts_with('.'))
}

/// Returns whether `dqlite backup` is called as `backup list` or `backup verify`.
pub fn inspects_backup(given: &ArgMatches) -> bool {
    backup::command::BackupArguments::from_arg_matches(given)
        .is_ok_and(|backup| backup.inspection().is_some())
}

/// Returns whether `dqlite restore` writes a local file.
pub fn restores_into_file(given: &ArgMatches) -> bool {
    let restore = restore::operands::Operands::from_arg_matches(given);
    restore.is_ok_and(|restore| restore.writes_file(given.value_source("servers")))
}

fn parameter_names(given: &ArgMatches) -> impl Iterator<Item = &str> {
    given.get_many::<(String, String)>("parameters").into_iter().flatten().map(|(name, _)| name.as_str())
}

/// Returns all warnings about a command line. Besides options without effect, they cover two mistakes that
/// other modules detect: misspelt `DQLITE_` environment variables, and numbers that were probably meant in
/// another unit. For example, `--busy-timeout 5000` means seconds, but the user probably meant milliseconds.
pub fn warnings(definition: &Command, matches: &ArgMatches) -> Vec<String> {
    let (command, given, names) = innermost(definition, matches);
    let unknown = environment::unknown_variables(definition, names.first().copied());
    [without_effect(definition, matches), unit_warnings::unlikely(command, given), unknown].concat()
}

/// Returns the innermost subcommand that was selected, its arguments, and its path of names, such as
/// `["database", "list"]`.
fn innermost<'a>(
    definition: &'a Command,
    matches: &'a ArgMatches,
) -> (&'a Command, &'a ArgMatches, Vec<&'a str>) {
    let mut command = definition;
    let mut given = matches;
    let mut names = Vec::new();
    while let Some((name, inner)) = given.subcommand() {
        command = command.find_subcommand(name).expect("the matches are those of this definition");
        given = inner;
        names.push(name);
    }
    (command, given, names)
}

/// Returns a warning for each option that was typed and has no effect.
fn without_effect(definition: &Command, matches: &ArgMatches) -> Vec<String> {
    let (command, given, names) = innermost(definition, matches);
    let is_typed =
        |option: &Arg| given.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine);
    let mut sentences = Vec::new();
    for form in
        UNUSED_OPTION_RULES.iter().filter(|form| form.command == names.join(" ") && (form.applies)(given))
    {
        for long in form.unused {
            if command.get_arguments().any(|option| option.get_long() == Some(long) && is_typed(option)) {
                sentences.push(format!("--{long} has no effect: {}", form.reason));
            }
        }
    }
    sentences
}

#[cfg(test)]
#[path = "option_warnings_test.rs"]
mod tests;
