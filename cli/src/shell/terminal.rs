//! Shell in a terminal: lines with history, statements of several lines, and Ctrl-C.

use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{CompletionType, Config, Context, Editor, Helper};
use signal_hook::consts::SIGINT;
use signal_hook::iterator::Signals;
use tokio::sync::watch;

use super::completion::Words;
use super::screen::one_line;
use super::script::Input;
use super::statements::Shell;
use super::{Session, report};
use crate::failure::Failure;

/// Time limit for the question who leads, while the user waits for the prompt.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// Prompt for the further lines of a statement.
const CONTINUATION: &str = "   ...> ";

/// Rules for keys: Tab completes words.
struct Keys(Words);

impl Helper for Keys {}
impl Validator for Keys {}
impl Highlighter for Keys {}
impl Hinter for Keys {
    type Hint = String;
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

/// Returns a command of the shell that was typed without its dot, as in other shells.
fn with_dot(input: &str) -> Option<&'static str> {
    match input.trim().trim_end_matches(';') {
        "exit" | "quit" => Some(".quit"),
        "help" => Some(".help"),
        _ => None,
    }
}

/// Reads and executes until the end of the input.
pub fn run(session: &mut Session, leader: String) -> Result<(), Failure> {
    let mut signals = Signals::new([SIGINT]).context("cannot wait for Ctrl-C")?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || signals.forever().for_each(|_| sender.send_replace(())));
    session.interrupts = Some(receiver);
    crate::halfway::survive_ctrl_c();
    session.shell.is_interactive = true;
    // Tab shows all words that fit, as in other shells.
    let config = Config::builder().completion_type(CompletionType::List).build();
    let editor = Editor::with_config(config).context("cannot use the terminal")?;
    println!("Enter .help for help.");
    converse(session, editor, leader)
}

/// Returns the prompt: the database and the leader, which may have changed. As in psql, a star is an open
/// transaction.
fn prompt(session: &Session, leader: &mut String) -> String {
    let Shell { client, connection, read_mode, .. } = &session.shell;
    // Without a leader, the next statement says so.
    if *read_mode == dqlite::ReadMode::Leader
        && let Ok(found) = session.runtime.block_on(client.with_timeout(LEADER_TIMEOUT).leader())
    {
        *leader = found.address;
    }
    let star = if connection.is_in_transaction() { "*" } else { "" };
    one_line(&format!("{}@{leader}{star}> ", connection.database().name()))
}

fn converse(
    session: &mut Session,
    mut editor: Editor<Keys, FileHistory>,
    mut leader: String,
) -> Result<(), Failure> {
    let history = std::env::home_dir().map(|home| home.join(".dqlite_history"));
    if let Some(path) = &history {
        // The first shell of a user has none.
        let _ = editor.load_history(path);
    }
    // The lines of a statement are one entry of the history.
    let mut input = Input::typed();
    let mut entry = String::new();
    loop {
        let runtime = session.runtime.handle().clone();
        let database = session.shell.connection.database().clone();
        editor.set_helper(Some(Keys(Words { runtime, database })));
        let prompt = if input.is_empty() { prompt(session, &mut leader) } else { CONTINUATION.into() };
        // While the editor reads, Ctrl-C is a key. Afterwards it is for the statement that was typed.
        if let Some(interrupts) = &mut session.interrupts {
            interrupts.mark_unchanged();
        }
        let mut goes_on = true;
        match editor.readline(&prompt) {
            Ok(line) => {
                entry += &format!("{line}\n");
                let line = if input.is_empty() { with_dot(&line).unwrap_or(&line) } else { &line };
                goes_on = session.feed_lines(&mut input, &format!("{line}\n")).unwrap_or_else(|failure| {
                    input = Input::typed();
                    report(&failure);
                    session.tell_committed();
                    true
                });
                session.committed = None;
            }
            // Ctrl-C abandons what is typed.
            Err(ReadlineError::Interrupted) => input = Input::typed(),
            Err(ReadlineError::Eof) => {
                if !input.is_empty() {
                    eprintln!("The last statement has no semicolon, and was not executed.");
                }
                break;
            }
            Err(error) => return Err(anyhow!(error).context("cannot read from the terminal").into()),
        }
        if input.is_empty() {
            // The statements of the next entry are counted anew.
            input = Input::typed();
            // The history is a convenience.
            let _ = editor.add_history_entry(std::mem::take(&mut entry).trim_end());
        }
        if !goes_on {
            break;
        }
    }
    if let Some(path) = &history
        && let Err(error) = editor.save_history(path)
    {
        eprintln!("The history was not saved: {}: {error}", path.display());
    }
    Ok(())
}
