//! Words that can be a command or the name of a database. A command line that the SQL shell takes keeps its
//! meaning when the program gets a new command.

use std::ffi::OsString;

use clap::{Command, Subcommand};

use super::Verb;
use super::list::{databases, shown};
use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::output::program_name;

/// Name of the command.
pub const COMMAND: &str = "database";

/// Whether a word can follow [`COMMAND`]. None of them is an SQL statement.
pub fn is_verb(word: &str) -> bool {
    Verb::has_subcommand(word)
}

/// Returns the position of the first argument from `start` on that is neither an option of the `shell` nor
/// the value of one. Nothing after `--` counts.
pub fn first_word(shell: &Command, arguments: &[OsString], start: usize) -> Option<usize> {
    let has_value = |word: &str| {
        shell.get_arguments().any(|option| {
            let is_long = option.get_long().is_some_and(|long| word == format!("--{long}"));
            let is_short = option.get_short().is_some_and(|short| word == format!("-{short}"));
            (is_long || is_short) && option.get_action().takes_values()
        })
    };
    let mut position = start;
    loop {
        match &*arguments.get(position)?.to_string_lossy() {
            "--" => return None,
            word if word.starts_with('-') => position += if has_value(word) { 2 } else { 1 },
            _ => return Some(position),
        }
    }
}

/// Moves a verb that follows [`COMMAND`] and some options in front of those. Returns whether there is a verb.
pub fn put_verb_first(shell: &Command, arguments: &mut [OsString]) -> bool {
    let Some(position) = first_word(shell, arguments, 2) else { return false };
    let has_verb = is_verb(&arguments[position].to_string_lossy());
    if has_verb {
        arguments[2..=position].rotate_right(1);
    }
    has_verb
}

/// Returns the error for a command line that has an unknown verb after [`COMMAND`]. The hints of clap go by
/// spelling alone, and would answer `create` with `reset`, which empties a database.
pub fn unknown_verb(shell: &Command, arguments: &[OsString]) -> Option<String> {
    arguments.get(1).filter(|word| *word == COMMAND)?;
    let word = arguments[first_word(shell, arguments, 2)?].to_string_lossy();
    // With a space it is SQL for the shell.
    if is_verb(&word) || word.contains(char::is_whitespace) {
        return None;
    }
    let program = program_name();
    let advice = match &*word.to_lowercase() {
        "create" | "new" | "add" | "init" => {
            format!("The first write creates a database: {program} -s ADDRESS NAME \"CREATE TABLE ...\"")
        }
        "rename" | "move" | "mv" => {
            format!("Stop its programs, run `{program} database copy OLD NEW`, and then drop the old one")
        }
        "delete" | "remove" | "rm" | "destroy" => format!("To delete a database: {program} database drop"),
        "clear" | "empty" | "truncate" => format!("To empty a database: {program} database reset"),
        "quota" | "size" | "max" => format!("To limit its size: {program} database limit"),
        "backup" | "dump" | "export" => format!("Try: {program} backup"),
        "restore" | "import" | "load" => format!("Try: {program} restore, or {program} load"),
        _ => "There are list, copy, limit, reset (empties a database) and drop (deletes it)".into(),
    };
    Some(format!("there is no command {COMMAND} {}. {advice}", shown(&word)))
}

/// Names the command that was probably `meant`, if the cluster says that it has no database of this name.
pub fn hint_unless_existing(cluster: &ClusterArguments, name: &str, meant: &str) {
    let listed = cluster.client().and_then(|client| {
        runtime()?.block_on(databases(&cluster.hasty(&client))).map_err(anyhow::Error::from)
    });
    if listed.is_ok_and(|listed| listed.iter().all(|database| database.name != name)) {
        let program = program_name();
        eprintln!(
            "{program}: there is no database {}. For the command, write: {program} {meant}",
            shown(name)
        );
    }
}
