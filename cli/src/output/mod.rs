//! Provides the output helpers and exit codes that all subcommands of the `dqlite` command share.
//!
//! Subcommands print text for people, or, with `--json`, one JSON object per line for scripts. The helpers
//! here give errors, warnings and events the same shape in every subcommand. Output often includes names that
//! a client has chosen, such as database names. So there are also helpers that escape control characters,
//! which a terminal would otherwise execute.
//!
//! * `printing` replaces `println!` and related macros with versions that do not panic on a write error,
//!   and that never write half a line.
//! * `consent` asks the operator for confirmation before a destructive step.
//! * `progress` shows a progress line in a terminal.
//! * `table` aligns text in columns.

// This module must be declared first. Its macros shadow the standard `print!` macros only in the modules that
// are declared after it.
#[macro_use]
pub mod printing;

pub mod consent;
pub mod progress;
pub mod table;

pub use dqlite::tooling::terminal::{is_active, printable};
use serde::Serialize;

/// The result of a command. The discriminants are the exit codes of the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandOutcome {
    /// The command has done its work. For `dqlite check`, the data directory is intact.
    Good = 0,
    /// The command has failed or has refused to act. For `dqlite check`, the data directory is damaged.
    Bad = 1,
    /// The command could not start its work, for example because the arguments are wrong or a data directory
    /// cannot be read.
    Unusable = 2,
}

/// Returns the name under which this executable was invoked. Packages also install it as `dqlite-dir`, and a
/// command line that a message suggests must use the name that works for the user.
pub fn program_name() -> String {
    let typed = std::env::args_os().next().map(std::path::PathBuf::from);
    let name = typed.as_deref().and_then(|path| path.file_name()).and_then(|name| name.to_str());
    name.unwrap_or("dqlite").into()
}

/// Prints `value` on standard output as a single line of JSON.
pub fn print_json(value: &impl Serialize) {
    println!("{}", json_text(value));
}

/// Returns `value` as a single line of JSON. All control characters are escaped, including U+007F to U+009F.
/// JSON allows those characters unescaped, but a terminal would execute them.
pub fn json_text(value: &impl Serialize) -> String {
    let text = serde_json::to_string(value).expect("the program's maps have texts as keys");
    if !text.contains(char::is_control) {
        return text;
    }
    let escaped = |c: char| if c.is_control() { format!("\\u{:04x}", c as u32) } else { c.to_string() };
    text.chars().map(escaped).collect()
}

/// The JSON output of a command that has not done its work. `result` is a word such as `failed` or `refused`,
/// and `error` is the message.
#[derive(Serialize)]
pub struct FailureJson<'a> {
    pub result: &'a str,
    pub error: &'a str,
}

/// Reports that a command has failed or was refused, either as JSON or on standard error, and returns
/// `CommandOutcome::Bad`. `problem` must tell the user what to do next.
pub fn failed(json: bool, problem: &str) -> CommandOutcome {
    if json {
        print_json(&FailureJson { result: "failed", error: problem });
    } else {
        eprintln!("{}: {problem}", program_name());
    }
    CommandOutcome::Bad
}

/// Prints a warning on standard error, with control characters escaped.
pub fn print_warning(text: &str) {
    eprintln!("{}: warning: {}", program_name(), printable(text));
}

/// Prints one event of a long-running command, such as `dqlite serve`. Without `json`, prints only the
/// sentence `text`. With `json`, prints one line with an object that contains `event`, `text` and the fields
/// of `details`.
pub fn announce(json: bool, event: &str, text: &str, details: &impl Serialize) {
    #[derive(Serialize)]
    struct Event<'a, T> {
        event: &'a str,
        text: &'a str,
        #[serde(flatten)]
        details: &'a T,
    }
    if json { print_json(&Event { event, text, details }) } else { println!("{text}") }
}

/// Quotes `text`, if necessary, so that a POSIX shell reads it as one literal word.
pub fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/._-:@,".contains(c);
    match !text.is_empty() && text.chars().all(is_plain) {
        true => text.to_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}
