//! Turns a command line into a running subcommand, or into the SQL shell.
//!
//! If the first word names a subcommand, as in `dqlite status -s ADDRESS`, that subcommand runs. Every other
//! line is for the shell, so `dqlite -s ADDRESS status` and `dqlite -- status` open the database `status`.
//!
//! [`run`] takes these steps:
//!
//! 1. `definition` builds clap's description of all subcommands and options.
//! 2. `environment` lets variables such as `DQLITE_SERVERS` stand for the options that are not on the line.
//! 3. clap parses the line into the arguments of one subcommand.
//! 4. `launch` acts on the [properties](crate::subcommand) that these arguments declare, and runs the
//!    subcommand. For example, it has `client_settings` find the cluster in a file if no option names one.

mod client_settings;
mod definition;
mod environment;
mod launch;
mod systemd_file;
mod unit_warnings;

use std::ffi::OsString;

use anyhow::Result;
use clap::error::ContextKind;
use clap::{ArgMatches, Command};

use crate::error::render;
use crate::output::{CommandOutcome, failed, printable, program_name};
use crate::shell::{self, NameDoubts};
use crate::subcommand::{ProcessKind, Subcommand};
use launch::{Invocation, MissingCluster};

pub use definition::definition;

/// A heading of the help text, and its subcommands in the order in which they are listed.
pub type CommandGroup = (&'static str, Vec<CommandEntry>);

/// One subcommand. Its `start` fails if the arguments or the settings are wrong.
pub struct CommandEntry {
    pub name: &'static str,
    add_arguments: fn(Command) -> Command,
    start: Box<Start>,
}

type Start = dyn Fn(&Invocation) -> Result<CommandOutcome>;

/// Describes the subcommand `name`, which the function `run` implements.
pub fn entry<T: Subcommand + 'static>(name: &'static str, run: fn(&T) -> CommandOutcome) -> CommandEntry {
    let start = Box::new(move |invocation: &Invocation| invocation.start(run));
    CommandEntry { name, add_arguments: T::augment_args, start }
}

fn entries(groups: &[CommandGroup]) -> impl Iterator<Item = &CommandEntry> {
    groups.iter().flat_map(|(_, entries)| entries)
}

/// Runs the subcommand or the SQL shell that `line` asks for. `line` begins with the name of the program.
pub fn run(groups: &[CommandGroup], line: &[OsString]) -> CommandOutcome {
    let subcommand = entries(groups).find(|entry| line.get(1).is_some_and(|word| word == entry.name));
    let (definition, variables) = environment::attach(definition(groups), line);
    let matches = definition.clone().try_get_matches_from(line).map_err(anyhow::Error::from);
    let started = matches.and_then(|matches| {
        let invocation = Invocation { definition: &definition, matches: &matches };
        match subcommand {
            Some(subcommand) => (subcommand.start)(&invocation),
            None => {
                let doubts = name_doubts(groups, &matches);
                invocation.start(|arguments| shell::run(arguments, &doubts))
            }
        }
    });
    let problem = match started {
        Ok(outcome) => return outcome,
        Err(problem) => problem,
    };
    let may_be_mistyped =
        subcommand.is_none() && (problem.is::<clap::Error>() || problem.is::<MissingCluster>());
    match problem.downcast::<clap::Error>() {
        // clap reports `--help` and `--version` as errors whose text goes to standard output.
        Ok(text) if !text.use_stderr() => {
            let _ = text.print();
            return CommandOutcome::Good;
        }
        Ok(mut error) => {
            // For `database create`, clap would suggest `database reset`, which empties a database.
            error.remove(ContextKind::SuggestedSubcommand);
            let _ = error.print();
            if !variables.is_empty() {
                eprintln!("\nThese variables of the environment count as options: {}", variables.join(", "));
            }
            // A required option may be missing because its variable is misspelt.
            for (_, warning) in environment::unknown_variables(&definition, ProcessKind::Tool) {
                eprintln!("{}: {warning}", program_name());
            }
        }
        Err(problem) => drop(failed(false, &printable(&render(&problem)))),
    }
    if may_be_mistyped && let Some(meant) = meant_command(groups, line) {
        eprintln!(
            "\nThe first word is not a command, so the arguments were read as those of the SQL shell. Try: \
             {} {meant}",
            program_name()
        );
    }
    CommandOutcome::Unusable
}

/// Returns what to suggest for a `line` that the shell has refused, unless it was meant for the shell.
fn meant_command(groups: &[CommandGroup], line: &[OsString]) -> Option<&'static str> {
    let begins_with_word = !line.get(1)?.to_string_lossy().starts_with('-');
    let similar = line[1..].iter().find_map(|word| similar_command(groups, &word.to_string_lossy()));
    similar.or(begins_with_word.then_some("--help"))
}

/// Returns the signs that the user has meant a command with the name of the shell's database.
fn name_doubts(groups: &[CommandGroup], matches: &ArgMatches) -> NameDoubts {
    let name = matches.get_one::<String>("database").expect("clap demands a database");
    NameDoubts {
        similar_command: similar_command(groups, name),
        is_first_word: matches.index_of("database") == Some(1),
    }
}

/// Returns the command from which `word` differs by at most one typing error.
fn similar_command(groups: &[CommandGroup], word: &str) -> Option<&'static str> {
    let word = word.to_lowercase();
    let distance = |name: &&str| strsim::osa_distance(&word, name.trim_start_matches('-'));
    let names = entries(groups).map(|entry| entry.name).chain(["--help", "--version"]);
    names.min_by_key(distance).filter(|name| distance(name) <= 1)
}
