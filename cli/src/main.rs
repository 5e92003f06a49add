//! Program `dqlite`: an SQL shell for running clusters, and commands for people who run them. This file has
//! the list of commands; each folder has those of one subject.
//!
//! Exit codes of all commands: 0 sound, or done; 1 damaged, refused or failed; 2 wrong usage, or not
//! readable. A command whose output was lost ends with 1, too.

// First, because its macros take the place of those of Rust in all modules behind it.
#[macro_use]
mod output;

mod backup;
mod bench;
mod cluster;
mod completions;
mod datadir;
mod failure;
mod files;
mod import;
mod quoting;
mod serve;
mod shell;
mod sqlite_file;
#[allow(dead_code)]
mod units;

use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{ArgMatches, Args, FromArgMatches, Subcommand};
use dqlite::data_directory::COMPATIBLE_VERSION;

use cluster::{duties, members, status};
use datadir::{check, recover, repair};
use import::{load, restore};
use output::{Outcome, printing, program_name};

/// Commands of the program. Its first argument names one; otherwise all arguments are for the SQL shell.
#[derive(Subcommand)]
enum Command {
    Serve(serve::Arguments),
    Status(status::Arguments),
    Describe(duties::Describe),
    Add(members::Add),
    Remove(members::Remove),
    Assign(members::Assign),
    Transfer(duties::Transfer),
    Drain(duties::Drain),
    Weight(duties::Weight),
    Reconfigure(members::Reconfigure),
    Backup(backup::copy::Arguments),
    Restore(restore::Arguments),
    Load(load::Arguments),
    Bench(bench::Arguments),
    Check(check::Arguments),
    Repair(repair::Arguments),
    Recover(recover::Arguments),
    Completions(completions::Arguments),
}

/// Commands in the order of the help text, with their headings.
const GROUPS: &[(&str, &[&str])] = &[
    ("Nodes", &["serve"]),
    (
        "Running clusters",
        &["status", "describe", "add", "remove", "assign", "transfer", "drain", "weight", "reconfigure"],
    ),
    ("Databases", &["backup", "restore", "load", "bench"]),
    ("Data directories of nodes that do not run", &["check", "repair", "recover"]),
    ("This program", &["completions"]),
];

/// Returns the definition of all arguments.
fn definition() -> clap::Command {
    let version = format!("{} (compatible with dqlite {COMPATIBLE_VERSION})", env!("CARGO_PKG_VERSION"));
    let command = clap::Command::new("dqlite").version(version).propagate_version(true);
    let command = Command::augment_subcommands(shell::Arguments::augment_args(command));
    let command = command
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
        .arg_required_else_help(true)
        .max_term_width(100)
        .disable_help_subcommand(true)
        // Otherwise `dqlite check --version` would print the name "dqlite-check".
        .mut_subcommands(|command| command.display_name("dqlite"))
        // Without a cluster, it writes a state of a continuous backup into a file.
        .mut_subcommand("restore", |command| {
            command.mut_arg("servers", |servers| {
                servers.required(false).required_unless_present_any(["at", "index"])
            })
        });
    let help = help(&command);
    command.help_template(help)
}

fn help(command: &clap::Command) -> String {
    let program = program_name();
    let mut text = format!(
        "SQL shell for dqlite clusters, and commands for the people who run them\n\n\
         SQL shell:\n  {program} -s ADDRESS[,ADDRESS...] DATABASE [SQL]\n\n"
    );
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            text += &format!("  {program} {name:<12} {about}\n");
        }
        text += "\n";
    }
    text + &format!(
        "{program} COMMAND --help describes a command. Exit codes: 0 sound, or done; 1 damaged, refused or\n\
         failed; 2 wrong usage, or not readable.\n\n\
         Arguments of the SQL shell:\n{{positionals}}\n\nOptions of the SQL shell:\n{{options}}\n"
    )
}

fn main() -> ExitCode {
    let done = definition().try_get_matches().and_then(|matches| run(&matches));
    let outcome = done.unwrap_or_else(|error| wrong_usage(&error));
    ExitCode::from(outcome as u8)
}

fn run(matches: &ArgMatches) -> Result<Outcome, clap::Error> {
    if matches.subcommand_name().is_none() {
        return Ok(shell::run(shell::Arguments::from_arg_matches(matches)?));
    }
    Ok(printing::judge(match Command::from_arg_matches(matches)? {
        // A node has done its work, whoever has read its output.
        Command::Serve(arguments) => return Ok(serve::run(&arguments)),
        Command::Status(arguments) => status::run(&arguments),
        Command::Describe(arguments) => arguments.run(),
        Command::Add(arguments) => arguments.run(),
        Command::Remove(arguments) => arguments.run(),
        Command::Assign(arguments) => arguments.run(),
        Command::Transfer(arguments) => arguments.run(),
        Command::Drain(arguments) => arguments.run(),
        Command::Weight(arguments) => arguments.run(),
        Command::Reconfigure(arguments) => arguments.run(),
        Command::Backup(arguments) => backup::copy::run(arguments),
        Command::Restore(arguments) => restore::run(arguments),
        Command::Load(arguments) => load::run(arguments),
        Command::Bench(arguments) => bench::run(&arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Repair(arguments) => repair::run(&arguments),
        Command::Recover(arguments) => recover::run(&arguments),
        Command::Completions(arguments) => completions::run(&arguments),
    }))
}

/// Returns the command that somebody may have meant.
fn similar_command(typed: &str) -> Option<String> {
    // Without the arguments of the shell, every first argument is a command.
    let commands = Command::augment_subcommands(clap::Command::new("dqlite"));
    let error = commands.try_get_matches_from(["dqlite", typed]).err()?;
    match error.get(ContextKind::SuggestedSubcommand)? {
        ContextValue::String(name) => Some(name.clone()),
        // The most similar one is the last.
        ContextValue::Strings(names) => names.last().cloned(),
        _ => None,
    }
}

/// Prints why the arguments are wrong, or the help text that was asked for.
fn wrong_usage(error: &clap::Error) -> Outcome {
    let program = program_name();
    let first = std::env::args().nth(1);
    match first.filter(|first| !first.starts_with('-') && definition().find_subcommand(first).is_none()) {
        Some(first) if error.kind() == ErrorKind::MissingRequiredArgument => {
            let next = similar_command(&first).unwrap_or("--help".into());
            eprintln!(
                "{program}: there is no command {first}, and a database needs a server: -s ADDRESS {first}. \
                 Try: {program} {next}"
            );
        }
        // The help text goes to standard output if it was asked for. If nobody reads it, nothing is lost.
        _ => drop(error.print()),
    }
    if error.use_stderr() { Outcome::Unusable } else { Outcome::Good }
}
