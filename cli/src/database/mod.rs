//! `dqlite database`: lists, copies, limits, empties and deletes the databases of a running cluster.

mod copy;
mod limit;
pub mod list;
pub mod naming;
mod removal;

use crate::error::render;
use crate::output::{Outcome, failed, printable};

pub use removal::{drop_database, drop_unused_lock};

/// Lists, copies, limits, empties or deletes databases
///
/// Without one of these verbs after it, "database" is the name of a database for the SQL shell.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(clap::Subcommand)]
enum Verb {
    List(list::Arguments),
    Copy(copy::Arguments),
    Limit(limit::Arguments),
    Reset(removal::ResetArguments),
    Drop(removal::DropArguments),
}

/// Executes the command.
pub fn run(arguments: &Arguments) -> Outcome {
    let (done, json) = match &arguments.verb {
        Verb::List(list) => (list.run(), list.json),
        Verb::Copy(copy) => (copy.run(), copy.json),
        Verb::Limit(limit) => (limit.run(), limit.json),
        Verb::Reset(reset) => (reset.run(), reset.common.json),
        Verb::Drop(drop) => (drop.run(), drop.common.json),
    };
    done.map_or_else(|problem| failed(json, &printable(&render(&problem))), |()| Outcome::Good)
}
