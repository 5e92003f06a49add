//! Implements `dqlite database`, whose subcommands manage whole databases of a running cluster.
//!
//! One cluster holds many SQLite databases, each with a name. A client's first write creates a database, so
//! there is no subcommand for that. This file only dispatches to the submodules:
//!
//! * [`list`] prints the names and sizes of the databases.
//! * [`copy`] gives one database the content of another.
//! * [`limit`] sets the maximum size of a database.
//! * [`removal`] empties a database (`reset`) or deletes it (`drop`).

mod copy;
mod limit;
pub mod list;
mod removal;

use crate::error::render;
use crate::output::{CommandOutcome, failed, printable};
use crate::subcommand::{ClusterUse, Properties, Subcommand};

pub use removal::{drop_database, drop_unused_lock};

/// Lists, copies, empties or deletes databases, or limits their size
///
/// No command is needed to create a database, because the first write creates it.
///
/// Example: dqlite database list -s 10.0.0.1:9001
#[derive(clap::Args)]
pub struct DatabaseArguments {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    List(list::DatabaseListArguments),
    Copy(copy::DatabaseCopyArguments),
    Limit(limit::DatabaseLimitArguments),
    Reset(removal::ResetArguments),
    Drop(removal::DropArguments),
}

impl Subcommand for DatabaseArguments {
    fn properties(&mut self) -> Properties<'_> {
        let (cluster, usage) = match &mut self.verb {
            Verb::List(list) => (&mut list.cluster, ClusterUse::General),
            Verb::Limit(limit) => (&mut limit.cluster, ClusterUse::General),
            Verb::Copy(copy) => (&mut copy.cluster, ClusterUse::Destroys),
            Verb::Reset(reset) => (&mut reset.common.cluster, ClusterUse::Destroys),
            Verb::Drop(drop) => (&mut drop.common.cluster, ClusterUse::Destroys),
        };
        Properties::connecting(cluster, usage).opening_sqlite_files()
    }
}

/// Runs the subcommand, and prints its error if it fails.
pub fn run(arguments: &DatabaseArguments) -> CommandOutcome {
    let (done, json) = match &arguments.verb {
        Verb::List(list) => (list.run(), list.json),
        Verb::Copy(copy) => (copy.run(), copy.json),
        Verb::Limit(limit) => (limit.run(), limit.json),
        Verb::Reset(reset) => (reset.run(), reset.common.json),
        Verb::Drop(drop) => (drop.run(), drop.common.json),
    };
    match done {
        Ok(()) => CommandOutcome::Good,
        Err(problem) => failed(json, &printable(&render(&problem))),
    }
}
