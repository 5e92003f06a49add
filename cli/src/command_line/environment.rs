//! Lets the long options of the `dqlite` command be set through environment variables.
//!
//! Containers and systemd units are easier to configure with variables than with arguments. The name of the
//! variable follows from the option: `DQLITE_SERVERS` stands for `--servers`, and `DQLITE_JOIN_TIMEOUT` for
//! `--join-timeout`. An empty variable counts as unset.
//!
//! The command line always wins. A variable is ignored if its option was typed, and also if its option
//! conflicts with one that was typed. For example, `DQLITE_JOIN` is ignored if `--cluster` is typed, because
//! the two options exclude each other. To achieve that, the arguments are parsed twice. The first pass only
//! finds out which options were typed. [`attach`] then attaches the applicable variables to the clap
//! definition for the second pass.
//!
//! A misspelt variable would be ignored silently, so [`check_names`] looks for such names. It only warns,
//! unless a service would run without the option that was meant, such as a backup without its key.

use std::env;
use std::ffi::OsString;

use anyhow::{Result, bail};
use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::output::printable;
use crate::subcommand::{self, ProcessKind};

/// Options that have no variable. They confirm one dangerous step, whereas an exported variable would confirm
/// every later one too.
const CONFIRMATIONS: [&str; 2] = ["yes", "force"];

/// Known variables that stand for no option. They configure the dqlite libraries.
const OTHERS: &[&str] = &[
    "DQLITE_ABORT_ON_PANIC",
    "DQLITE_LOCAL_RULES",
    "DQLITE_LOCK_TOKEN",
    "DQLITE_OUTER_LOCKS",
    "DQLITE_VFS_QUIET",
    "LIBDQLITE_TRACE",
    "LIBDQLITE_TRACE_FORMAT",
];

/// Attaches environment variables to the options of the subcommand that `arguments` select. Also returns the
/// names of these variables, for error messages.
pub fn attach(definition: Command, arguments: &[OsString]) -> (Command, Vec<String>) {
    let mut variables = Vec::new();
    // The first pass only finds out which options were typed. It ignores errors, but still fails for `--help`
    // and `--version`.
    let definition = match definition.clone().ignore_errors(true).try_get_matches_from(arguments) {
        Ok(typed) => connect(definition, &typed, &mut variables),
        Err(_) => definition,
    };
    (definition, variables)
}

/// Descends to the selected subcommand, and attaches the applicable variables to its options. Adds the names
/// of these variables to `variables`.
fn connect(command: Command, typed: &ArgMatches, variables: &mut Vec<String>) -> Command {
    if let Some((name, typed)) = typed.subcommand() {
        return command.mut_subcommand(name, |command| connect(command, typed, variables));
    }
    let is_typed = |option: &&Arg| subcommand::is_typed(typed, option.get_id().as_str());
    let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
    // Ignore the variable of an option that was typed, or that conflicts with a typed option.
    let is_open = |option: &&Arg| {
        let mut typed = command.get_arguments().filter(is_typed);
        !typed.any(|other| other == *option || excludes(option, other) || excludes(other, option))
    };
    // Without a lock, `dqlite run` uses only `DQLITE_LIBRARIES`. Variables such as `DQLITE_SERVERS` are then
    // meant for the application that it starts.
    let is_given = |option: &Arg| is_typed(&option) || variable(option).is_some();
    let is_lock = |option: &&Arg| ["lock", "lock_for"].contains(&option.get_id().as_str());
    let is_plain_run = command.get_name() == "run" && !command.get_arguments().filter(is_lock).any(is_given);
    let is_used = |option: &&Arg| !is_plain_run || option.get_id() == "libraries";
    let open = command.get_arguments().filter(is_open).filter(is_used);
    let set: Vec<_> = open.filter_map(|option| Some((option.get_id().clone(), variable(option)?))).collect();
    variables.extend(set.iter().map(|(_, name)| name.clone()));
    command.mut_args(|option| match set.iter().find(|(id, _)| id == option.get_id()) {
        Some((_, name)) => match option.get_action() {
            ArgAction::SetTrue => option.value_parser(BoolishValueParser::new()).env(name.clone()),
            // The variable of a repeatable option holds a comma-separated list. The values of `--allow`
            // contain commas themselves, so the parser of that option splits the list.
            ArgAction::Append if option.get_id() != "allow" => option.value_delimiter(',').env(name.clone()),
            _ => option.env(name.clone()),
        },
        None => option,
    })
}

/// Returns the name of the variable for `option`, if that variable is set and not empty. Service files and
/// containers pass an empty variable when they have no value for it.
fn variable(option: &Arg) -> Option<String> {
    let name = variable_name(option).filter(|_| !CONFIRMATIONS.contains(&option.get_id().as_str()))?;
    env::var_os(&name).filter(|value| !value.is_empty()).map(|_| name)
}

fn variable_name(option: &Arg) -> Option<String> {
    Some(format!("DQLITE_{}", option.get_long()?.to_ascii_uppercase().replace('-', "_")))
}

/// Returns the variable names for all options of `command` and of its subcommands.
fn variable_names(command: &Command) -> Vec<String> {
    let own = command.get_arguments().filter_map(variable_name);
    own.chain(command.get_subcommands().flat_map(variable_names)).collect()
}

/// Returns each environment variable that looks like a dqlite variable but is unknown, with a warning.
pub fn unknown_variables(definition: &Command, kind: ProcessKind) -> Vec<(String, String)> {
    let mut known = variable_names(definition);
    known.extend(OTHERS.iter().map(|name| name.to_string()));
    let set = env::vars_os().filter(|(_, value)| !value.is_empty());
    let names = set.map(|(name, _)| name.to_string_lossy().into_owned());
    names.filter_map(|name| variable_warning(&name, &known, kind).map(|warning| (name, warning))).collect()
}

/// Returns the warnings of [`unknown_variables`]. Fails if the subcommand `command` is a service, and would
/// run without the option that such a variable means.
pub fn check_names(
    definition: &Command,
    command: &Command,
    given: &ArgMatches,
    kind: ProcessKind,
) -> Result<Vec<String>> {
    let is_missing = |option: &&Arg| {
        given.value_source(option.get_id().as_str()).is_none_or(|source| source == ValueSource::DefaultValue)
    };
    let missing: Vec<String> = command.get_arguments().filter(is_missing).filter_map(variable_name).collect();
    let mut warnings = Vec::new();
    for (name, warning) in unknown_variables(definition, kind) {
        if let Some(meant) = nearest(&name, &missing).filter(|_| kind == ProcessKind::Service) {
            bail!("the variable {} is unknown. Rename it to {meant}, or unset it", printable(&name));
        }
        warnings.push(warning);
    }
    Ok(warnings)
}

/// Returns the variable among `names` that `name` is a near miss of.
fn nearest<'a>(name: &str, names: &'a [String]) -> Option<&'a String> {
    let upper = name.to_ascii_uppercase();
    let distance = |known: &&String| strsim::osa_distance(&upper, known);
    // Two changed letters turn a short word into an unrelated one, such as MODE into HOME.
    let is_near = |known: &&String| distance(known) <= if known.len() <= "DQLITE_MODE".len() { 1 } else { 2 };
    // Any name such as DQLITE_ENCRYPT_WITH counts, because a backup would be stored unencrypted.
    let is_key = |known: &&String| upper.contains("CRYPT") && known.contains("CRYPT");
    names.iter().filter(is_near).min_by_key(distance).or_else(|| names.iter().find(is_key))
}

/// Returns the warning for the variable `name`, if it needs one.
///
/// Other software may use variables that begin with `DQLITE_` too. So only a service warns about each of
/// them, and a tool only about one that is nearly a known name. A launcher leaves the variables to its
/// application, except for a misspelt `DQLITE_LOCK`, with which the application would run without its lock.
fn variable_warning(name: &str, known: &[String], kind: ProcessKind) -> Option<String> {
    let upper = name.to_ascii_uppercase();
    // Kubernetes sets variables such as `DQLITE_SERVICE_HOST` and `DQLITE_PORT` for each Service whose name
    // begins with `dqlite`.
    let is_of_kubernetes = upper.contains("_SERVICE_") || upper.split('_').any(|word| word == "PORT");
    if !upper.contains("DQLITE") || is_of_kubernetes || known.iter().any(|known| known == name) {
        return None;
    }
    let meant = nearest(name, known);
    let needs_warning = match kind {
        ProcessKind::Service => meant.is_some() || upper.starts_with("DQLITE_"),
        ProcessKind::Tool => meant.is_some(),
        ProcessKind::Launcher => meant.unwrap_or(&upper).starts_with("DQLITE_LOCK"),
    };
    let advice = match meant {
        Some(meant) => format!("Did you mean {meant}?"),
        None => "Variables are named after the options in --help, as in DQLITE_CERT for --cert.".into(),
    };
    needs_warning.then(|| format!("the variable {} is unknown, and has no effect. {advice}", printable(name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_variable_is_named_where_it_is_probably_a_mistake() {
        use ProcessKind::{Launcher, Service, Tool};
        let mut known = variable_names(&crate::definition());
        known.extend(OTHERS.iter().map(|name| name.to_string()));
        for (name, kinds, end) in [
            ("DQLITE_MEMORY_BUGDET", &[Tool, Service][..], "DQLITE_MEMORY_BUDGET?"),
            ("dqlite_disk-mode", &[Tool, Service], "DQLITE_DISK_MODE?"),
            ("DQLITE_LOKC", &[Tool, Service, Launcher], "DQLITE_LOCK?"),
            ("DQLITE_LOCK_DATABASE", &[Service, Launcher], "--cert."),
            ("DQLITE_CERT_FILE", &[Service], "--cert."),
            ("DQLITE_SERVERS", &[], ""),
            ("DQLITE_VFS_QUIET", &[], ""),
            ("DQLITE_PORT_9001_TCP", &[], ""),
            ("DQLITE_SERVICE_HOST", &[], ""),
            ("PATH", &[], ""),
        ] {
            for kind in [Tool, Service, Launcher] {
                let warning = variable_warning(name, &known, kind);
                assert_eq!(warning.is_some(), kinds.contains(&kind), "{name}");
                assert!(warning.is_none_or(|warning| warning.ends_with(end)), "{name}");
            }
        }
    }
}
