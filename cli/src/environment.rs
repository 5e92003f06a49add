//! Options from the environment: `DQLITE_SERVERS` stands for `--servers`, and likewise for every option.

use std::env;
use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::output::printable;

/// Variables that are no options, but settings of the libraries.
const OTHERS: &[&str] = &[
    "DQLITE_ABORT_ON_PANIC",
    "DQLITE_LOCK_TOKEN",
    "DQLITE_VFS_QUIET",
    "LIBDQLITE_TRACE",
    "LIBDQLITE_TRACE_FORMAT",
];

/// Definition of the arguments in which the variables that are set take the place of missing options.
pub struct WithEnvironment {
    pub definition: Command,
    /// Names of the variables that count for this command line.
    pub variables: Vec<String>,
}

/// Connects the options of the command that the arguments name with their variables.
pub fn apply(definition: Command, arguments: &[OsString]) -> WithEnvironment {
    let mut variables = Vec::new();
    // The first pass only finds out what was typed. It fails for --help and --version.
    let definition = match definition.clone().ignore_errors(true).try_get_matches_from(arguments) {
        Ok(typed) => connect(definition, &typed, &mut variables),
        Err(_) => definition,
    };
    WithEnvironment { definition, variables }
}

fn connect(command: Command, typed: &ArgMatches, variables: &mut Vec<String>) -> Command {
    if let Some((name, typed)) = typed.subcommand() {
        return command.mut_subcommand(name, |command| connect(command, typed, variables));
    }
    let is_typed =
        |option: &&Arg| typed.value_source(option.get_id().as_str()) == Some(ValueSource::CommandLine);
    let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
    // The command line wins, also over the variable of an option that does not go with it.
    let is_open = |option: &&Arg| {
        let mut typed = command.get_arguments().filter(is_typed);
        !typed.any(|other| other == *option || excludes(option, other) || excludes(other, option))
    };
    // The variables of other commands are for the program that `run` starts, unless it takes a lock.
    let is_given = |option: &Arg| is_typed(&option) || variable(option).is_some();
    let is_plain_run = command.get_arguments().any(|option| option.get_id() == "lock" && !is_given(option));
    let is_used = |option: &&Arg| !is_plain_run || option.get_id() == "libraries";
    let open = command.get_arguments().filter(is_open).filter(is_used);
    let set: Vec<_> = open.filter_map(|option| Some((option.get_id().clone(), variable(option)?))).collect();
    variables.extend(set.iter().map(|(_, name)| name.clone()));
    command.mut_args(|option| match set.iter().find(|(id, _)| id == option.get_id()) {
        Some((_, name)) => match option.get_action() {
            ArgAction::SetTrue => option.value_parser(BoolishValueParser::new()).env(name.clone()),
            // Rights have commas of their own, so their parser splits the list.
            ArgAction::Append if option.get_id() != "allow" => option.value_delimiter(',').env(name.clone()),
            _ => option.env(name.clone()),
        },
        None => option,
    })
}

/// Returns the name of an option's variable, if it is set. Service files and containers pass an empty one for
/// a value that they do not have.
fn variable(option: &Arg) -> Option<String> {
    let name = variable_name(option)?;
    env::var_os(&name).filter(|value| !value.is_empty()).map(|_| name)
}

fn variable_name(option: &Arg) -> Option<String> {
    Some(format!("DQLITE_{}", option.get_long()?.to_ascii_uppercase().replace('-', "_")))
}

fn variable_names(command: &Command) -> Vec<String> {
    let own = command.get_arguments().filter_map(variable_name);
    own.chain(command.get_subcommands().flat_map(variable_names)).collect()
}

/// Returns a sentence for each variable that looks like one of ours and is none. Other programs may have such
/// variables too, so only a service names all of them, and other commands those that resemble one.
pub fn unknown_variables(definition: &Command, command: Option<&str>) -> Vec<String> {
    let mut known = variable_names(definition);
    known.extend(OTHERS.iter().map(|name| name.to_string()));
    let is_service = matches!(command, Some("serve" | "mount" | "backup"));
    let set = env::vars_os().filter(|(_, value)| !value.is_empty());
    let doubts = set.filter_map(|(name, _)| doubt(&name.to_string_lossy(), &known, is_service));
    // The variables of `run` are for its program, but a lock must not be left out in silence.
    let doubts = doubts.filter(|doubt| command != Some("run") || doubt.is_about_lock);
    doubts.map(|doubt| doubt.sentence).collect()
}

/// Warning about an unknown variable.
#[derive(Debug, PartialEq)]
struct Doubt {
    sentence: String,
    /// Whether the variable resembles `DQLITE_LOCK`, or another variable whose name begins so.
    is_about_lock: bool,
}

fn doubt(name: &str, known: &[String], is_service: bool) -> Option<Doubt> {
    let upper = name.to_ascii_uppercase().replace('-', "_");
    // Kubernetes sets these for each Service whose name begins with dqlite.
    let is_of_kubernetes = upper.contains("_SERVICE_") || upper.split('_').any(|word| word == "PORT");
    if !upper.contains("DQLITE") || is_of_kubernetes || known.iter().any(|known| known == name) {
        return None;
    }
    let distance = |known: &&String| strsim::osa_distance(&upper, known);
    let is_begun = |known: &&String| upper.starts_with(&format!("{known}_")) || known.ends_with(&upper);
    let meant = known.iter().min_by_key(distance).filter(|known| distance(known) <= 2);
    let meant = meant.or_else(|| known.iter().filter(is_begun).min_by_key(distance));
    let advice = match meant {
        Some(meant) => format!("Did you mean {meant}?"),
        None if is_service && upper.starts_with("DQLITE_") => {
            "--help lists the options, and each has one.".into()
        }
        None => return None,
    };
    Some(Doubt {
        sentence: format!("the variable {} is unknown, and has no effect. {advice}", printable(name)),
        is_about_lock: meant.is_some_and(|meant| meant.starts_with("DQLITE_LOCK")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_that_resembles_one_of_the_lock_is_about_the_lock() {
        let known = variable_names(&crate::definition());
        let is_about_lock = |name| doubt(name, &known, false).unwrap().is_about_lock;
        assert!(is_about_lock("DQLITE_LOKC") && is_about_lock("DQLITE_LOCK_TIMEOUTS"));
        assert!(!is_about_lock("DQLITE_CERT_FILE"));
    }

    #[test]
    fn a_misspelt_variable_is_named_with_the_one_that_was_meant() {
        let mut known = variable_names(&crate::definition());
        known.extend(OTHERS.iter().map(|name| name.to_string()));
        for (name, meant) in [
            ("DQLITE_CERT_FILE", "DQLITE_CERT"),
            ("DQLITE_MEMORY_BUGDET", "DQLITE_MEMORY_BUDGET"),
            ("DQLITE_DISKMODE", "DQLITE_DISK_MODE"),
            ("dqlite_disk-mode", "DQLITE_DISK_MODE"),
            ("DQLITE_TRACE", "LIBDQLITE_TRACE"),
        ] {
            assert!(doubt(name, &known, false).unwrap().sentence.ends_with(&format!("{meant}?")), "{name}");
        }
        for name in
            ["DQLITE_SERVERS", "DQLITE_VFS_QUIET", "DQLITE_PORT_9001_TCP", "DQLITE_SERVICE_HOST", "PATH"]
        {
            assert_eq!(doubt(name, &known, true), None, "{name}");
        }
        assert!(
            doubt("DQLITE_COLOUR", &known, true).is_some() && doubt("DQLITE_COLOUR", &known, false).is_none()
        );
    }
}
