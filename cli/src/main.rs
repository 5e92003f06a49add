//! The `dqlite` command: an SQL shell for a running cluster, and the tool with which operators run clusters.
//!
//! [`subcommands`] lists each subcommand with the function that implements it. The module `command_line`
//! describes the steps from a command line to such a function.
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
//! * `cluster`: creates a cluster, and shows and changes its servers. This module also has the connection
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
//! * `command_line` parses the arguments and resolves the settings. `subcommand` has the properties that each
//!   subcommand declares for that. `extensions` implements `--extension`.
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
mod cluster;
mod command_line;
mod completions;
mod database;
mod datadir;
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
mod quoting;
mod restore;
mod run;
mod serve;
mod shell;
mod sqlite_file;
mod subcommand;
mod undo;

use std::process::ExitCode;

use cluster::{address_change, blockers, init, maintenance, members, status};
use command_line::{CommandGroup, entry};
use run::lock::guard;

/// Returns all subcommands, under the headings of the help text.
fn subcommands() -> Vec<CommandGroup> {
    let nodes = vec![
        entry("serve", serve::run),
        entry("init", init::run),
        entry("probe", serve::probe::run),
        entry("certificate", certificate::run),
    ];
    let clusters = vec![
        entry("status", status::run),
        entry("describe", maintenance::Describe::run),
        entry("add", members::Add::run),
        entry("remove", members::Remove::run),
        entry("move", address_change::MoveArguments::run),
        entry("assign", members::Assign::run),
        entry("transfer", maintenance::TransferArguments::run),
        entry("drain", maintenance::Drain::run),
        entry("weight", maintenance::Weight::run),
        entry("reconfigure", members::Reconfigure::run),
        entry("end-transaction", blockers::EndTransaction::run),
    ];
    let databases = vec![
        entry("database", database::run),
        entry("backup", backup::command::run),
        entry("restore", restore::run),
        entry("undo", undo::run),
        entry("load", import::load::run),
        entry("bench", bench::run),
    ];
    let programs = vec![
        entry("link", link::create::LinkArguments::run),
        entry("run", run::command::RunArguments::run),
        entry("mount", mount::run),
    ];
    let directories = vec![
        entry("check", datadir::check::run),
        entry("repair", datadir::repair::run),
        entry("recover", datadir::recover::run),
    ];
    let completions = entry("completions", |arguments| completions::run(arguments, definition()));
    vec![
        ("Nodes", nodes),
        ("Running clusters", clusters),
        ("Databases", databases),
        ("SQLite programs", programs),
        ("Data directories of stopped nodes", directories),
        ("This program", vec![completions]),
    ]
}

fn definition() -> clap::Command {
    command_line::definition(&subcommands())
}

fn main() -> ExitCode {
    let line: Vec<_> = std::env::args_os().collect();
    // `dqlite run` starts this executable again under another name, as the process that kills an
    // application whose lock is lost.
    if line.first().is_some_and(|name| name == guard::NAME) {
        return guard::main(&line[1..]);
    }
    ExitCode::from(command_line::run(&subcommands(), &line) as u8)
}
