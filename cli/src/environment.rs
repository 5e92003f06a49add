//! Options from the environment: `DQLITE_SERVERS` stands for `--servers`, and likewise for every option.

use std::env;
use std::ffi::OsString;

use clap::builder::BoolishValueParser;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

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
    let name = format!("DQLITE_{}", option.get_long()?.to_ascii_uppercase().replace('-', "_"));
    env::var_os(&name).filter(|value| !value.is_empty()).map(|_| name)
}
