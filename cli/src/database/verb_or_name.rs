//! Decides whether a word on the command line is a subcommand or the name of a database.
//!
//! The `dqlite` command is also an SQL shell: `dqlite shop -s ADDRESS "SELECT 1"` runs a query in the
//! database `shop`. Any word can be the name of a database, including "database". So a command line that
//! starts with `dqlite database` could mean either the subcommand `database` or the shell.
//!
//! To decide, this module looks at the next argument that is not an option. If that argument is one of the
//! *verbs* `list`, `copy`, `limit`, `reset` and `drop`, the subcommand is meant:
//!
//! ```text
//! dqlite database -s ADDRESS list          lists the databases
//! dqlite database -s ADDRESS "SELECT 1"    runs a query in the database "database"
//! ```
//!
//! The shell would execute that argument as SQL, and no verb on its own is a valid SQL statement. So the rule
//! cannot break a working script that uses the shell.
//!
//! This module also prints hints for users who have mistyped a verb or a subcommand.

use std::ffi::OsString;

use clap::{Command, Subcommand};

use super::Verb;
use super::list::{databases, shown};
use crate::cluster::arguments::{ClusterArguments, runtime};
use crate::output::program_name;

/// Name of the subcommand, which is also a valid name for a database.
pub const COMMAND: &str = "database";

/// Returns whether `word` is a verb of `dqlite database`, such as `list`. No verb is a valid SQL statement.
pub fn is_verb(word: &str) -> bool {
    Verb::has_subcommand(word)
}

/// Returns the position of the first argument from `start` on that is neither an option nor the value of an
/// option. `shell` defines which options take a value. Returns `None` if there is no such argument before
/// `--` or the end.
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

/// Rewrites `dqlite database OPTIONS VERB` as `dqlite database VERB OPTIONS`, because clap expects the
/// options after the verb. Returns whether the command line has a verb.
pub fn put_verb_first(shell: &Command, arguments: &mut [OsString]) -> bool {
    let Some(position) = first_word(shell, arguments, 2) else { return false };
    let has_verb = is_verb(&arguments[position].to_string_lossy());
    if has_verb {
        arguments[2..=position].rotate_right(1);
    }
    has_verb
}

/// Returns the error message for a command line with an unknown verb after [`COMMAND`], or `None` for any
/// other command line.
///
/// This message replaces that of clap, which suggests verbs by spelling alone. For `create`, clap would
/// suggest `reset`, which empties a database.
pub fn unknown_verb(shell: &Command, arguments: &[OsString]) -> Option<String> {
    if arguments.get(1)? != COMMAND {
        return None;
    }
    let word = arguments[first_word(shell, arguments, 2)?].to_string_lossy();
    // A word that contains whitespace is SQL for the shell, and not a mistyped verb.
    if is_verb(&word) || word.contains(char::is_whitespace) {
        return None;
    }
    let program = program_name();
    let advice = match &*word.to_lowercase() {
        "create" | "new" | "add" | "init" => {
            format!("The first write creates a database: {program} -s ADDRESS NAME \"CREATE TABLE ...\"")
        }
        "rename" | "move" | "mv" => {
            format!(
                "To rename a database, stop the programs that use it, run `{program} database copy OLD \
                 NEW`, and then drop the old database"
            )
        }
        "delete" | "remove" | "rm" | "destroy" => format!("To delete a database: {program} database drop"),
        "clear" | "empty" | "truncate" => format!("To empty a database: {program} database reset"),
        "quota" | "size" | "max" => format!("To limit the size of a database: {program} database limit"),
        "backup" | "dump" | "export" => format!("Try: {program} backup"),
        "restore" | "import" | "load" => format!("Try: {program} restore, or {program} load"),
        _ => "There are list, copy, limit, reset (empties a database) and drop (deletes it)".into(),
    };
    Some(format!("there is no command {COMMAND} {}. {advice}", shown(&word)))
}

/// Prints a hint that the user probably `meant` a subcommand, when the SQL shell was started on the database
/// `name`. Prints nothing if that database exists, or if the cluster does not list its databases in time.
pub fn hint_unless_existing(cluster: &ClusterArguments, name: &str, meant: &str) {
    let listed = cluster.client().and_then(|client| {
        runtime()?.block_on(databases(&cluster.with_short_timeout(&client))).map_err(anyhow::Error::from)
    });
    if listed.is_ok_and(|listed| listed.iter().all(|database| database.name != name)) {
        let program = program_name();
        eprintln!(
            "{program}: there is no database {}. For the command, write: {program} {meant}",
            shown(name)
        );
    }
}
