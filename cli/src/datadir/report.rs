//! Formats the output that `dqlite check`, `dqlite repair` and `dqlite recover` have in common.
//!
//! All three commands work on the data directory of a stopped node. The helpers here print lists of servers,
//! describe the steps of a repair, and turn the library's errors into messages for an operator. Text from a
//! damaged directory can contain any bytes, so [`printable`] escapes control characters before they reach a
//! terminal.

use std::path::Path;

use dqlite::tooling::data_directory::{Configuration, Error, RepairPlan, RepairStep, give_to_owner};
use serde::Serialize;

use crate::cluster::json::ServerJson;
use crate::output::{CommandOutcome, print_json, printable};

/// Returns the servers of `configuration` in the form that the JSON reports use.
pub fn servers_json(configuration: &Configuration) -> Vec<ServerJson<'_>> {
    let servers = configuration.servers.iter();
    servers.map(|server| ServerJson::new(server.id.0, &server.address, server.role.into())).collect()
}

/// Prints each server of `configuration` on its own line, as `ID@ADDRESS` followed by the role.
pub fn print_servers(configuration: &Configuration) {
    for server in &configuration.servers {
        println!("    {}@{}  {}", server.id, printable(&server.address), server.role.name());
    }
}

/// Reports that `directory` cannot be read because of `error`, and returns `CommandOutcome::Unusable`.
pub fn unreadable(directory: &Path, error: &Error, json: bool) -> CommandOutcome {
    unusable(directory, reason(error), json)
}

/// Reports that a command cannot work on `directory`, either as JSON or on standard error. Returns
/// `CommandOutcome::Unusable`.
pub fn unusable(directory: &Path, error: String, json: bool) -> CommandOutcome {
    #[derive(Serialize)]
    struct Unreadable {
        directory: String,
        result: &'static str,
        error: String,
    }
    let directory = directory.display().to_string();
    if json {
        print_json(&Unreadable { directory, result: "unreadable", error });
    } else {
        eprintln!("dqlite: {directory}: {error}");
    }
    CommandOutcome::Unusable
}

/// Returns the message of `error` in a form for operators. The library's messages can start with the name of
/// a C API function and with `io: `, and both prefixes are removed.
pub fn reason(error: &Error) -> String {
    if matches!(error, Error::Locked) {
        return "a running node uses it: stop the node first".into();
    }
    let text = error.to_string();
    let text = text.split_once("(): ").map_or(text.as_str(), |(_, text)| text);
    text.strip_prefix("io: ").unwrap_or(text).to_owned()
}

/// Returns a one-line description of each step in `plan`.
pub fn step_texts(plan: &RepairPlan) -> Vec<String> {
    let text = |step: &RepairStep| match step {
        RepairStep::Move { file, reason } => format!("move {file} away: {reason}"),
        RepairStep::Cut { file, kept, reason, .. } if file == kept => {
            format!("cut {file} before its damage: {reason}")
        }
        RepairStep::Cut { file, kept, reason, .. } => {
            format!("cut {file} to {kept} before its damage: {reason}")
        }
        RepairStep::NewTerm { term, reason } => format!("begin term {term} without a vote: {reason}"),
    };
    plan.steps.iter().map(text).collect()
}

/// If the command runs as root, hands the files that root has created to the owner of `directory`. The node
/// could otherwise not use those files. A failure is only printed.
pub fn return_to_owner(directory: &Path) {
    if let Err(error) = give_to_owner(directory) {
        eprintln!("dqlite: the new files could not be given to the owner of the directory: {error}");
    }
}
