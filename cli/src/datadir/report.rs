//! Texts and JSON that the commands for data directories share.

use std::path::Path;

use dqlite::tooling::data_directory::{Configuration, Error, RepairPlan, RepairStep, give_to_owner};
use serde::Serialize;

use crate::cluster::json::ServerJson;
use crate::output::{Outcome, print_json};

/// Converts servers to JSON.
pub fn servers_json(configuration: &Configuration) -> Vec<ServerJson<'_>> {
    let servers = configuration.servers.iter();
    servers.map(|server| ServerJson::new(server.id.0, &server.address, server.role.into())).collect()
}

/// Prints one server per line.
pub fn print_servers(configuration: &Configuration) {
    for server in &configuration.servers {
        println!("    {}@{}  {}", server.id, harmless(&server.address), server.role.name());
    }
}

/// Returns a text from a directory with escapes for the characters that a terminal would execute.
pub fn harmless(text: &str) -> String {
    text.chars()
        .map(|c| if c.is_control() { c.escape_default().to_string() } else { c.to_string() })
        .collect()
}

/// Reports a directory that cannot be read.
pub fn unreadable(directory: &Path, error: &Error, json: bool) -> Outcome {
    unusable(directory, reason(error), json)
}

/// Reports why a command cannot work on a directory.
pub fn unusable(directory: &Path, error: String, json: bool) -> Outcome {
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
    Outcome::Unusable
}

/// Returns the text of an error without the name of the C function that the library puts in front of it.
pub fn reason(error: &Error) -> String {
    if matches!(error, Error::Locked) {
        return "a running node uses it: stop the node first".into();
    }
    let text = error.to_string();
    let text = text.split_once("(): ").map_or(text.as_str(), |(_, text)| text);
    text.strip_prefix("io: ").unwrap_or(text).to_owned()
}

/// Describes the steps of a repair.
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

/// Gives the files that root has written to the owner of their directory, or says that this has failed.
pub fn return_to_owner(directory: &Path) {
    if let Err(error) = give_to_owner(directory) {
        eprintln!("dqlite: the new files could not be given to the owner of the directory: {error}");
    }
}
