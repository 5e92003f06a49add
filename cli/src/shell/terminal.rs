//! Shell in a terminal: lines with history, statements of several lines, and Ctrl-C.

use std::borrow::Cow;
use std::path::PathBuf;
use std::time::Duration;

use dqlite::sql_text::{is_blank, split_first};
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::{Hint, Hinter};
use rustyline::history::FileHistory;
use rustyline::validate::{ValidationContext, ValidationResult, Validator};
use rustyline::{CompletionType, Config, Context, Editor, Helper};
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;
use tokio::sync::watch;

use super::completion::Words;
use super::statements::Connection;
use super::{Failure, Session, Typed, report};

/// Time limit for the question who leads, while the user waits for the prompt.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Rules for keys. Enter continues a statement in the next line until its semicolon, and Tab completes words.
struct Keys(Words);

impl Validator for Keys {
    fn validate(&self, context: &mut ValidationContext) -> rustyline::Result<ValidationResult> {
        Ok(if is_complete(context.input()) {
            ValidationResult::Valid(None)
        } else {
            ValidationResult::Incomplete
        })
    }
}

impl Helper for Keys {}
impl Highlighter for Keys {
    fn highlight_hint<'h>(&self, hint: &'h str) -> Cow<'h, str> {
        format!("\x1b[2m{hint}\x1b[m").into()
    }
}
impl Hinter for Keys {
    type Hint = Reminder;

    fn hint(&self, line: &str, cursor: usize, _: &Context<'_>) -> Option<Reminder> {
        (cursor == line.len() && line.ends_with('\n')).then_some(Reminder)
    }
}
impl Completer for Keys {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        cursor: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(self.0.complete(line, cursor))
    }
}

/// Text in a new line of a statement, for those who expect its result.
struct Reminder;

impl Hint for Reminder {
    fn display(&self) -> &str {
        "  (a semicolon ends the statement)"
    }

    fn completion(&self) -> Option<&str> {
        None
    }
}

/// Returns a command of the shell that was typed without its dot, as in other shells.
fn with_dot(input: &str) -> Option<&'static str> {
    match input.trim().trim_end_matches(';') {
        "exit" | "quit" => Some(".quit"),
        "help" => Some(".help"),
        _ => None,
    }
}

fn is_complete(mut input: &str) -> bool {
    if input.trim_start().starts_with('.') || with_dot(input).is_some() {
        return true;
    }
    while let Some((_, rest)) = split_first(input) {
        input = rest;
    }
    is_blank(input)
}

/// Reads and executes until the end of the input.
pub fn run(session: &mut Session, leader: String) -> Result<(), Failure> {
    let mut signals = Signals::new([SIGINT]).map_err(|error| format!("cannot wait for Ctrl-C: {error}"))?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || signals.forever().for_each(|_| sender.send_replace(())));
    session.interrupts = Some(receiver);
    // Tab shows all words that fit, as in other shells.
    let config = Config::builder().completion_type(CompletionType::List).build();
    let editor = Editor::with_config(config).map_err(|error| format!("cannot use the terminal: {error}"))?;
    println!("Enter .help for help.");
    converse(session, editor, leader)
}

/// Returns the prompt: the database and the leader, which may have changed. As in psql, a star is an open
/// transaction.
fn prompt(session: &Session, leader: &mut String) -> String {
    let Connection { client, database, transaction, .. } = &session.connection;
    // Without a leader, the next statement says so.
    if let Ok(found) = session.runtime.block_on(client.with_timeout(LEADER_TIMEOUT).leader()) {
        *leader = found.address;
    }
    let star = if transaction.is_some() { "*" } else { "" };
    format!("{}@{leader}{star}> ", database.name())
}

fn history_path() -> Option<PathBuf> {
    std::env::home_dir().map(|home| home.join(".dqlite_history"))
}

fn converse(
    session: &mut Session,
    mut editor: Editor<Keys, FileHistory>,
    mut leader: String,
) -> Result<(), Failure> {
    let runtime = session.runtime.handle().clone();
    editor.set_helper(Some(Keys(Words { runtime, database: session.connection.database.clone() })));
    let history = history_path();
    if let Some(path) = &history {
        // The first shell of a user has none.
        let _ = editor.load_history(path);
    }
    loop {
        let prompt = prompt(session, &mut leader);
        // While the editor reads, Ctrl-C is a key. Afterwards it is for the statement that was typed.
        if let Some(interrupts) = &mut session.interrupts {
            interrupts.mark_unchanged();
        }
        match editor.readline(&prompt) {
            Ok(input) => {
                // The history is a convenience.
                let _ = editor.add_history_entry(input.trim_end());
                match session.feed(with_dot(&input).unwrap_or(&input)) {
                    Ok(true) => {}
                    Ok(false) => break,
                    Err(failure) => {
                        session.typed = Typed::default();
                        report(&failure);
                    }
                }
            }
            // Ctrl-C abandons what is typed.
            Err(ReadlineError::Interrupted) => {}
            Err(ReadlineError::Eof) => break,
            Err(error) => return Err(format!("cannot read from the terminal: {error}").into()),
        }
    }
    if let Some(path) = &history
        && let Err(error) = editor.save_history(path)
    {
        eprintln!("The history was not saved: {}: {error}", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::is_complete;

    #[test]
    fn enter_ends_the_input_at_the_end_of_a_statement() {
        for input in ["", ".help", "exit", "quit;", "SELECT 1;", "SELECT 1; -- done", "-- a comment"] {
            assert!(is_complete(input), "{input}");
        }
        for input in ["SELECT 1", "SELECT 1; SELECT", "SELECT ';", "/* a"] {
            assert!(!is_complete(input), "{input}");
        }
    }
}
