//! Parses the command line of the `dqlite` command, and dispatches it to the SQL shell or to a subcommand.
//!
//! The `dqlite` command is both an SQL shell for a running cluster and the tool with which operators run
//! clusters. If the first argument names a subcommand, as in `dqlite status -s ADDRESS`, that subcommand
//! runs. Otherwise all arguments are for the shell, as in `dqlite -s ADDRESS shop`, which opens the database
//! `shop`. A mistyped subcommand therefore looks like the name of a database. Much of this file detects such
//! mistakes, and suggests the subcommand that was probably meant.
//!
//! # Exit codes
//!
//! | code | meaning |
//! |---|---|
//! | 0 | The work is done, or a check has found no problem. |
//! | 1 | The work was refused or failed, a check found a problem, or a write to stdout failed. |
//! | 2 | The arguments are wrong, or a data directory cannot be read. |
//!
//! # Modules for subcommands
//!
//! * `shell`: the SQL shell.
//! * `serve`: runs a node. `certificate`: creates TLS certificates.
//! * `cluster`: shows and changes the servers of a running cluster. This module also has the connection
//!   options that the other subcommands share.
//! * `database`: lists, copies and deletes databases, and limits their size.
//! * `backup`: makes backups. `restore`: replaces the content of a database from a file or a backup.
//! * `undo`: reverts one mistake, with the help of a continuous backup.
//! * `import`: the subcommand `load`, and the code with which `load` and `restore` copy data into a cluster.
//! * `link`, `run` and `mount`: let unmodified SQLite applications use databases in a cluster.
//! * `datadir`: the subcommands `check`, `repair` and `recover`, for the data directory of a stopped node.
//! * `bench`: measures a cluster. `completions`: generates shell completions and the manual page.
//!
//! # Shared modules
//!
//! * `environment` reads options from environment variables. `option_warnings` and `unit_warnings` warn about
//!   options that are probably mistakes. `extensions` implements `--extension`.
//! * `client_settings` finds the cluster in `client.env` if no option or variable names one.
//! * `output` prints text, tables and JSON.
//! * `error` and `failure` represent and format errors. `foreign_messages` recognises errors of other
//!   components by their text.
//! * `interruption` deletes incomplete files and tells the user how to continue when a subcommand stops
//!   halfway, for example after Ctrl-C.
//! * `files`, `open_files` and `sqlite_file` handle local SQLite files. `quoting` writes names and values as
//!   SQL.

// This module must come first. It redefines `println!` and the related macros, and a macro is visible only in
// the modules that are declared after it.
#[macro_use]
mod output;

mod backup;
mod bench;
mod certificate;
mod client_settings;
mod cluster;
mod completions;
mod database;
mod datadir;
mod environment;
mod error;
mod extensions;
mod failure;
mod files;
mod foreign_messages;
mod import;
mod interruption;
mod link;
mod mount;
mod open_files;
mod option_warnings;
mod quoting;
mod restore;
mod run;
mod serve;
mod shell;
mod sqlite_file;
mod undo;
mod unit_warnings;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, FromArgMatches, Subcommand};
use dqlite::tooling::BUILD_ID;
use dqlite::tooling::data_directory::COMPATIBLE_VERSION;

use client_settings::ClientSettings;
use cluster::arguments::ClusterArguments;
use cluster::{address_change, maintenance, members, status};
use database::verb_or_name;
use datadir::{check, recover, repair};
use environment::WithEnvironment;
use import::load;
use output::progress::{self, ProgressLine};
use output::{CommandOutcome, failed, printable, printing, program_name};
use run::inherited;
use run::lock::guard;

/// Commands of the program. Its first argument names one; otherwise all arguments are for the SQL shell.
#[derive(Subcommand)]
enum CliCommand {
    Serve(serve::ServeArguments),
    Probe(serve::probe::ProbeArguments),
    Certificate(certificate::CertificateArguments),
    Status(status::StatusArguments),
    Describe(maintenance::Describe),
    Add(members::Add),
    Remove(members::Remove),
    Move(address_change::MoveArguments),
    Assign(members::Assign),
    Transfer(maintenance::TransferArguments),
    Drain(maintenance::Drain),
    Weight(maintenance::Weight),
    Reconfigure(members::Reconfigure),
    Database(database::DatabaseArguments),
    EndTransaction(cluster::blockers::EndTransaction),
    Backup(backup::command::BackupArguments),
    Restore(restore::RestoreArguments),
    Undo(undo::UndoArguments),
    Load(load::LoadArguments),
    Bench(bench::BenchArguments),
    Link(link::create::LinkArguments),
    Run(run::command::RunArguments),
    Mount(mount::MountArguments),
    Check(check::CheckArguments),
    Repair(repair::RepairArguments),
    Recover(recover::RecoverArguments),
    Completions(completions::CompletionsArguments),
}

const ABOUT: &str = "SQL shell and administration tool for dqlite clusters";

/// Introduction of the manual page and of the long help text.
const DESCRIPTION: &str = "If the first argument is not the name of a command, dqlite opens a SQL shell on \
                           one database of a running cluster. The shell reads SQL statements, which end with \
                           a semicolon, and dot commands such as .help, which lists all dot commands. When \
                           the shell runs a script, it stops at the first error.\n\n\
                           The dqlite program also works with the clusters and data directories of C dqlite, \
                           and accepts the options of go-dqlite's shell, which is also called dqlite. You \
                           can also run this program under its second name, dqlite-dir, which is useful \
                           if both are installed.\n\n\
                           Example: dqlite -s 10.0.0.1:9001 shop \"SELECT * FROM orders\"";

/// The headings of the help text, each with its subcommands in the order in which they are listed.
const GROUPS: &[(&str, &[&str])] = &[
    ("Nodes", &["serve", "probe", "certificate"]),
    (
        "Running clusters",
        &[
            "status",
            "describe",
            "add",
            "remove",
            "move",
            "assign",
            "transfer",
            "drain",
            "weight",
            "reconfigure",
            "end-transaction",
        ],
    ),
    ("Databases", &["database", "backup", "restore", "undo", "load", "bench"]),
    ("SQLite programs", &["link", "run", "mount"]),
    ("Data directories of stopped nodes", &["check", "repair", "recover"]),
    ("This program", &["completions"]),
];

/// Words that are no subcommands, but that people know from similar tools.
const GUESSED_COMMANDS: &str = "alive cluster health healthcheck healthy help info leader members nodes ping \
    ready servers show start stop verify version wait";

/// Returns the clap definition of the whole command line: the arguments of the SQL shell, and all
/// subcommands.
fn definition() -> clap::Command {
    let version = env!("CARGO_PKG_VERSION");
    let version = format!("{version} (compatible with dqlite {COMPATIBLE_VERSION}), build {BUILD_ID}");
    let command = clap::Command::new("dqlite").version(version).propagate_version(true);
    let command = CliCommand::augment_subcommands(shell::ShellArguments::augment_args(command));
    let command = command
        .about(ABOUT)
        .long_about(format!("{ABOUT}.\n\n{DESCRIPTION}"))
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
        .arg_required_else_help(true)
        .max_term_width(100)
        .disable_help_subcommand(true)
        // Otherwise `dqlite check --version` would print the name "dqlite-check".
        .mut_subcommands(|command| command.display_name("dqlite").mut_args(allow_repeated_switch))
        // `link` stores `--timeout` in the link file that it creates, so the default must be that of link
        // files.
        .mut_subcommand("link", |command| {
            command
                .mut_arg("timeout", |timeout| timeout.default_value(link::parameters::DEFAULT_TIMEOUT.0))
                .mut_arg("servers", |servers| servers.required(false).required_unless_present("move_back"))
        })
        .mut_subcommand("mount", |command| {
            command
                .mut_arg("timeout", |timeout| timeout.default_value(link::parameters::DEFAULT_TIMEOUT.0))
                .mut_arg("servers", |servers| servers.required(false).required_unless_present("check"))
        })
        // `restore` needs no cluster when it restores a continuous backup into a local file.
        .mut_subcommand("restore", |command| {
            command.mut_arg("servers", |servers| {
                servers.required(false).required_unless_present_any(["at", "index", "to_file"])
            })
        });
    let help = help(&command);
    command.help_template(help)
}

/// Allows a boolean flag to be given more than once. That happens when a script adds `--json` or `--yes` to
/// the arguments of its own caller.
fn allow_repeated_switch(option: Arg) -> Arg {
    let id = option.get_id().clone();
    if matches!(option.get_action(), ArgAction::SetTrue) { option.overrides_with(id) } else { option }
}

/// Returns the template of the top-level help text, in which the subcommands are grouped as in [`GROUPS`].
fn help(command: &clap::Command) -> String {
    let program = program_name();
    let mut text = format!("{ABOUT}\n\nSQL shell:\n  {program} -s ADDRESS[,ADDRESS...] DATABASE [SQL]\n\n");
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for name in *names {
            let about = command.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.map(ToString::to_string).unwrap_or_default();
            text += &format!("  {program} {name:<15} {about}\n");
        }
        text += "\n";
    }
    text + &format!(
        "Run {program} COMMAND --help for a description of a command, with an example.\n\n\
         The exit status is 0 on success, 1 if the command failed or found a problem, and 2 if the\n\
         arguments are wrong or a data directory cannot be read.\n\n\
         Every option can also come from the environment. For example, DQLITE_SERVERS sets --servers.\n\
         Without -s, -c and -k, client commands read these three from ~/.config/dqlite/client.env.\n\n\
         Arguments of the SQL shell:\n\
         {{positionals}}\n\n\
         Options of the SQL shell:\n\
         {{options}}\n"
    )
}

/// Moves `-s` or `--servers` to the front if the first argument is `probe` or `certificate`.
///
/// These two subcommands have no such option, so `dqlite probe -s ADDRESS` can only mean the SQL shell for a
/// database named `probe`. With the option in front, clap parses the line that way.
fn servers_first(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let is_servers =
        |word: &OsString| ["-s", "--servers"].iter().any(|start| word.to_string_lossy().starts_with(start));
    if arguments.get(1).is_some_and(|word| word == "probe" || word == "certificate")
        && let Some(at) = arguments.iter().skip(1).position(is_servers).map(|at| at + 1)
    {
        let has_value = arguments[at] == "-s" || arguments[at] == "--servers";
        let end = (at + 1 + usize::from(has_value)).min(arguments.len());
        arguments[1..end].rotate_right(end - at);
    }
    arguments
}

/// Returns the clap definition with which to parse `arguments`, connected to the environment variables. May
/// reorder `arguments`.
///
/// `database` and `undo` are subcommands, but can also be names of databases. If a line begins with one of
/// them and is valid for the SQL shell, then the shell's definition is returned, unless `database` has a verb
/// such as `list`. A complete `undo` has options that the shell lacks.
fn definition_for(arguments: &mut [OsString]) -> WithEnvironment {
    if let Some(word) =
        arguments.get(1).filter(|word| **word == verb_or_name::COMMAND || **word == undo::COMMAND)
    {
        let shell = shell::ShellArguments::augment_args(clap::Command::new("dqlite"));
        if word == undo::COMMAND || !verb_or_name::put_verb_first(&shell, arguments) {
            let shell = environment::apply(shell, arguments);
            if shell.definition.clone().try_get_matches_from(&*arguments).is_ok() {
                return shell;
            }
        }
    }
    environment::apply(definition(), arguments)
}

/// Works like [`definition_for`], but takes the cluster from a file if `arguments` need one and name none.
/// Also returns the settings of that file.
fn definition_with_cluster(
    arguments: &mut [OsString],
) -> anyhow::Result<(WithEnvironment, Option<ClientSettings>)> {
    let plain = definition_for(arguments);
    let Ok(matches) = plain.definition.clone().ignore_errors(true).try_get_matches_from(&*arguments) else {
        return Ok((plain, None));
    };
    let Some(settings) = ClientSettings::find(&matches)? else { return Ok((plain, None)) };
    // clap reads the variables while the definition is built. No child process may inherit them.
    let variables = settings.variables();
    inherited::set_variables(&variables);
    let definition = definition_for(arguments).definition;
    for (name, _) in variables {
        inherited::remove_variable(name);
    }
    Ok((WithEnvironment { definition, variables: plain.variables }, Some(settings)))
}

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    if arguments.first().is_some_and(|name| name == guard::NAME) {
        return guard::main(&arguments[1..]);
    }
    let mut arguments = servers_first(arguments);
    let (WithEnvironment { definition, variables }, settings) = match definition_with_cluster(&mut arguments)
    {
        Ok(found) => found,
        Err(problem) => {
            failed(false, &printable(&error::render(&problem)));
            return ExitCode::from(CommandOutcome::Unusable as u8);
        }
    };
    // The shell accepts any word as the name of a database, including a mistyped subcommand. `word` is the
    // first argument if it could be such a mistake.
    let word = arguments.get(1).map(|first| first.to_string_lossy().into_owned());
    let word = word.filter(|word| !word.starts_with('-') && definition.find_subcommand(word).is_none());
    let done = definition.clone().try_get_matches_from(&arguments).and_then(|matches| {
        if let Some((word, meant)) = word.as_deref().and_then(|word| Some((word, mistyped_command(word)?))) {
            let program = program_name();
            if matches.value_source("servers") == Some(ValueSource::EnvVariable) {
                eprintln!(
                    "{program}: there is no command {word}. To open a database with this name, write: \
                     {program} -- {word}. Try: {program} {meant}"
                );
                return Ok(CommandOutcome::Unusable);
            }
            eprintln!("{program}: opening the database {word}. For the command, write: {program} {meant}");
        }
        for sentence in option_warnings::warnings(&definition, &matches) {
            eprintln!("{}: {sentence}", program_name());
        }
        let print_origin =
            |settings: &ClientSettings| eprintln!("{}: {}", program_name(), printable(&settings.origin()));
        if let Some(settings) =
            settings.as_ref().filter(|settings| settings.is_destructive && matches.subcommand().is_some())
        {
            print_origin(settings);
        }
        let outcome = run(&matches, word.is_some())?;
        // The package installs the node's file on every machine, so the user may not expect its address.
        if let Some(settings) =
            settings.filter(|settings| settings.is_of_node() && outcome != CommandOutcome::Good)
        {
            print_origin(&settings);
        }
        Ok(outcome)
    });
    let outcome = done.unwrap_or_else(|error| {
        if let Some(problem) =
            verb_or_name::unknown_verb(&definition, &arguments).filter(|_| error.use_stderr())
        {
            eprintln!("{}: {problem}", program_name());
            return CommandOutcome::Unusable;
        }
        let outcome = wrong_usage(&error, word.as_deref(), &variables);
        if matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::ArgumentConflict) {
            hint_argument_order(&definition, &arguments);
        }
        outcome
    });
    ExitCode::from(outcome as u8)
}

/// Makes a write beyond the limit of `ulimit -f` fail with an error, as on a full disk. By default, SIGXFSZ
/// would kill the process instead.
fn survive_file_size_limit() {
    // Registering fails only for a signal that cannot be caught.
    let _ = signal_hook::flag::register(signal_hook::consts::SIGXFSZ, std::sync::Arc::default());
}

/// Returns whether a subcommand, or one of its own subcommands, was given `--json`.
fn wants_json(given: &ArgMatches) -> bool {
    matches!(given.try_get_one::<bool>("json"), Ok(Some(true)))
        || given.subcommand().is_some_and(|(_, inner)| wants_json(inner))
}

/// Returns what the progress line says about the subcommand `name` while no step has a more precise text.
/// Returns `None` for a subcommand that is short at any size of the data, or that runs until it is stopped.
fn activity(name: &str, given: &ArgMatches) -> Option<&'static str> {
    match name {
        "backup" if given.contains_id("continuous") => None,
        "backup" | "restore" | "undo" | "load" | "link" | "database" => Some("working"),
        "check" | "repair" | "recover" => Some("reading the data directory"),
        "add" | "remove" | "move" | "assign" | "transfer" | "drain" => Some("waiting for the cluster"),
        _ => None,
    }
}

/// Runs the subcommand that `matches` names, or the SQL shell if there is none. `is_name_first` says that
/// the name of the shell's database is the first argument, where a subcommand would stand.
fn run(matches: &ArgMatches, is_name_first: bool) -> Result<CommandOutcome, clap::Error> {
    // The application that `dqlite run` starts must inherit the signal settings unchanged.
    if matches.subcommand_name() != Some("run") {
        survive_file_size_limit();
    }
    let Some((name, given)) = matches.subcommand() else { return run_shell(matches, is_name_first) };
    if wants_json(given) {
        progress::disable();
    }
    let _progress = activity(name, given).map(ProgressLine::if_slow);
    Ok(printing::final_outcome(match CliCommand::from_arg_matches(matches)? {
        // Skip `final_outcome`, which turns lost output into exit code 1. A node has done its work even if
        // nobody has read its output.
        CliCommand::Serve(arguments) => return Ok(serve::run(&arguments)),
        CliCommand::Probe(arguments) => serve::probe::run(&arguments),
        CliCommand::Certificate(arguments) => certificate::run(&arguments),
        CliCommand::Status(arguments) => status::run(&arguments),
        CliCommand::Describe(arguments) => arguments.run(),
        CliCommand::Add(arguments) => arguments.run(),
        CliCommand::Remove(arguments) => arguments.run(),
        CliCommand::Move(arguments) => arguments.run(),
        CliCommand::Assign(arguments) => arguments.run(),
        CliCommand::Transfer(arguments) => arguments.run(),
        CliCommand::Drain(arguments) => arguments.run(),
        CliCommand::Weight(arguments) => arguments.run(),
        CliCommand::Reconfigure(arguments) => arguments.run(),
        CliCommand::Database(arguments) => opening_sqlite_files(|| database::run(&arguments)),
        CliCommand::EndTransaction(arguments) => arguments.run(),
        CliCommand::Backup(arguments) => backup::command::run(&arguments),
        CliCommand::Restore(arguments) => {
            opening_sqlite_files(|| restore::run(arguments, given.value_source("servers")))
        }
        CliCommand::Undo(arguments) => opening_sqlite_files(|| undo::run(&arguments)),
        CliCommand::Load(arguments) => opening_sqlite_files(|| load::run(arguments)),
        CliCommand::Bench(arguments) => bench::run(&arguments),
        CliCommand::Link(arguments) => opening_sqlite_files(|| arguments.run()),
        CliCommand::Run(arguments) => {
            let is_typed = |id| given.value_source(id) == Some(ValueSource::CommandLine);
            arguments.run(is_typed("servers") || is_typed("certificate"))
        }
        CliCommand::Mount(arguments) => mount::run(&arguments, given.value_source("timeout")),
        CliCommand::Check(arguments) => check::run(&arguments),
        CliCommand::Repair(arguments) => repair::run(&arguments),
        CliCommand::Recover(arguments) => recover::run(&arguments),
        CliCommand::Completions(arguments) => completions::run(&arguments, definition()),
    }))
}

/// Runs a subcommand that opens SQLite files. SQLite resolves a schema recursively, and the stack of the main
/// thread may be too small for a schema that a node has accepted.
fn opening_sqlite_files(subcommand: impl FnOnce() -> CommandOutcome + Send) -> CommandOutcome {
    sqlite_file::with_large_stack(subcommand).unwrap_or_else(|error| {
        eprintln!("{}: cannot start a thread: {error}", program_name());
        CommandOutcome::Unusable
    })
}

/// Runs the SQL shell. If the database does not exist and its name resembles a subcommand, also prints a
/// hint. The hint comes before the shell reads its input. If the SQL was given as an argument, the hint comes
/// only after that SQL has failed.
fn run_shell(matches: &ArgMatches, is_name_first: bool) -> Result<CommandOutcome, clap::Error> {
    let cluster = ClusterArguments::from_arg_matches(matches)?;
    let name = matches.get_one::<String>("database").expect("clap demands a database");
    let hint =
        || command_near(name).inspect(|meant| verb_or_name::hint_unless_existing(&cluster, name, meant));
    let has_sql = matches.contains_id("sql");
    if !has_sql {
        hint();
    }
    // Other names must keep working without SQL, because a script may pass an empty file to a new database.
    let may_be_command = is_name_first
        || similar_command(name).is_some()
        || GUESSED_COMMANDS.split(' ').any(|word| word.eq_ignore_ascii_case(name));
    let outcome =
        shell::run(shell::ShellArguments::from_arg_matches(matches)?, may_be_command, takes_servers);
    if has_sql && outcome != CommandOutcome::Good {
        hint();
    }
    Ok(outcome)
}

/// If a subcommand follows options, as in `dqlite -s ADDRESS status`, prints that the subcommand must come
/// first.
fn hint_argument_order(definition: &clap::Command, arguments: &[OsString]) {
    let Some(position @ 2..) = verb_or_name::first_word(definition, arguments, 1) else { return };
    let word = arguments[position].to_string_lossy();
    if CliCommand::has_subcommand(&word) {
        let program = program_name();
        eprintln!(
            "\nAfter options, {word} is the name of a database. A command stands first: {program} {word} ..."
        );
    }
}

/// Returns whether the subcommand `name`, or one of its own subcommands, has the option `--servers`. Returns
/// `None` if there is no such subcommand.
fn takes_servers(name: &str) -> Option<bool> {
    let definition = CliCommand::has_subcommand(name).then(definition)?;
    let command = definition.find_subcommand(name)?;
    let mut options = command.get_subcommands().chain([command]).flat_map(clap::Command::get_arguments);
    Some(options.any(|option| option.get_id() == "servers"))
}

/// Returns all subcommands with their edit distance from `word`, the closest first. The distance counts
/// wrong, missing, extra and swapped letters.
///
/// `undo` is left out. Releases without that command open a database with a similar name, such as `fundo`,
/// without a question, and scripts rely on that.
fn commands_by_distance(word: &str) -> Vec<(usize, &'static str)> {
    let names =
        GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).filter(|name| *name != undo::COMMAND);
    let mut commands: Vec<_> = names.map(|name| (strsim::osa_distance(word, name), name)).collect();
    commands.sort_unstable();
    commands
}

/// Returns the subcommand from which `word` differs by one typing error. For the words `help` and `version`,
/// returns the corresponding option.
///
/// Plurals such as `backups` and words that resemble `database` do not count, because they are likely names
/// of real databases.
fn mistyped_command(word: &str) -> Option<&'static str> {
    if let Some(option) = ["--help", "--version"].into_iter().find(|option| option[2..] == *word) {
        return Some(option);
    }
    let (distance, name) = *commands_by_distance(word).first()?;
    (distance == 1 && word.strip_suffix('s') != Some(name) && name != verb_or_name::COMMAND).then_some(name)
}

/// Returns the subcommand that the database name `name` resembles, for example `status` for `Status`, or
/// `database list` for `list`. Returns `None` if `name` is exactly a subcommand, because the shell prints its
/// own hint for that case.
fn command_near(name: &str) -> Option<String> {
    if verb_or_name::is_verb(name) {
        return Some(format!("{} {name}", verb_or_name::COMMAND));
    }
    let (distance, command) = *commands_by_distance(&name.to_lowercase()).first()?;
    (distance <= 1 && name != command).then(|| command.into())
}

/// Returns the subcommand that `word` may have meant, after the command line has failed to parse. No database
/// will be opened then, so this accepts more distant matches than [`command_near`], and also prefixes.
fn similar_command(word: &str) -> Option<String> {
    if let Some(command) = command_near(word) {
        return Some(command);
    }
    let is_near = |&(distance, name): &(usize, &str)| {
        distance <= name.len().div_ceil(3) || word.len() > 2 && name.starts_with(word)
    };
    commands_by_distance(&word.to_lowercase()).into_iter().find(is_near).map(|(_, name)| name.into())
}

/// Prints why the arguments are wrong, or prints the help text if that was requested. `word` is the first
/// argument if it is neither a subcommand nor an option. `variables` are the environment variables that were
/// used as options.
fn wrong_usage(error: &clap::Error, word: Option<&str>, variables: &[String]) -> CommandOutcome {
    let program = program_name();
    if !error.use_stderr() {
        // clap reports `--help` and `--version` as errors whose text goes to standard output. It does not
        // matter if that text cannot be written.
        let _ = error.print();
        return CommandOutcome::Good;
    }
    match (word, word.and_then(similar_command)) {
        (Some(word), next) if error.kind() == ErrorKind::MissingRequiredArgument => eprintln!(
            "{program}: there is no command {word}, and a database needs a server: -s ADDRESS {word}. \
             Try: {program} {}",
            next.as_deref().unwrap_or("--help")
        ),
        (Some(word), Some(next)) if error.kind() != ErrorKind::ValueValidation => {
            let _ = error.print();
            eprintln!("\n{program}: there is no command {word}. Try: {program} {next}");
        }
        _ => {
            let _ = error.print();
        }
    }
    if !variables.is_empty() {
        eprintln!("\nThese variables of the environment count as options: {}", variables.join(", "));
    }
    CommandOutcome::Unusable
}
