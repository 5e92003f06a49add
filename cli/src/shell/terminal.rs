//! Runs the SQL shell interactively in a terminal, with line editing, history and Tab completion.
//!
//! This is the read-eval-print loop, built on the `rustyline` crate. A statement may span several lines, and
//! is stored as one entry in `~/.dqlite_history`. Unlike a script, the interactive shell continues after an
//! error. Ctrl-C does not terminate the process either: it discards the statement that is being typed, or
//! interrupts the statement that is running.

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

use super::completion::WordCompleter;
use super::screen::one_line;
use super::script::ScriptInput;
use super::statements::Shell;
use super::{ShellSession, report};
use crate::failure::SqlWorkError;

/// The time limit for looking up the current leader before each prompt. It is short, because the user is
/// waiting for the prompt.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);

/// The prompt for the second and later lines of a statement.
const CONTINUATION: &str = "   ...> ";

/// The `rustyline` helper, which provides only Tab completion.
struct EditorHelper(WordCompleter);

impl Helper for EditorHelper {}
impl Validator for EditorHelper {}
impl Highlighter for EditorHelper {}
impl Hinter for EditorHelper {
    type Hint = String;
}
impl Completer for EditorHelper {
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

/// If `input` is `exit`, `quit` or `help`, returns the corresponding dot command. Users know these words
/// without a dot from other shells.
fn with_dot(input: &str) -> Option<&'static str> {
    match input.trim().trim_end_matches(';') {
        "exit" | "quit" => Some(".quit"),
        "help" => Some(".help"),
        _ => None,
    }
}

/// Runs the interactive shell until the user quits. `leader` is the initial text after the `@` in the prompt.
pub fn run(session: &mut ShellSession, leader: String) -> Result<(), SqlWorkError> {
    let mut signals = Signals::new([SIGINT]).context("cannot wait for Ctrl-C")?;
    let (sender, receiver) = watch::channel(());
    std::thread::spawn(move || {
        for _ in signals.forever() {
            sender.send_replace(());
        }
    });
    session.interrupts = Some(receiver);
    crate::interruption::survive_ctrl_c();
    session.shell.is_interactive = true;
    // Make Tab list all candidates, as other shells do, instead of cycling through them.
    let config = Config::builder().completion_type(CompletionType::List).build();
    let editor = Editor::with_config(config).context("cannot use the terminal")?;
    println!("Enter .help for help.");
    read_eval_loop(session, editor, leader)
}

/// Returns the prompt, such as `app@10.0.0.1:9001> `, and first updates `leader`, because the leader may have
/// changed. As in `psql`, a `*` before the `>` marks an open transaction.
fn prompt(session: &ShellSession, leader: &mut String) -> String {
    let Shell { client, connection, read_mode, .. } = &session.shell;
    // If no leader is found, keep the previous address. The next statement will report the problem.
    if *read_mode == dqlite::ReadMode::Leader
        && let Ok(found) = session.runtime.block_on(client.with_timeout(LEADER_TIMEOUT).leader())
    {
        *leader = found.address;
    }
    let star = if connection.is_in_transaction() { "*" } else { "" };
    one_line(&format!("{}@{leader}{star}> ", connection.database().name()))
}

fn read_eval_loop(
    session: &mut ShellSession,
    mut editor: Editor<EditorHelper, FileHistory>,
    mut leader: String,
) -> Result<(), SqlWorkError> {
    let history = std::env::home_dir().map(|home| home.join(".dqlite_history"));
    if let Some(path) = &history {
        // Ignore errors, because the file does not exist when a user runs the shell for the first time.
        let _ = editor.load_history(path);
    }
    // `entry` collects all lines of a statement, so that they become one entry in the history.
    let mut input = ScriptInput::typed();
    let mut entry = String::new();
    loop {
        let runtime = session.runtime.handle().clone();
        let database = session.shell.connection.database().clone();
        editor.set_helper(Some(EditorHelper(WordCompleter { runtime, database })));
        let prompt = if input.is_empty() { prompt(session, &mut leader) } else { CONTINUATION.into() };
        // Forget any earlier SIGINT. While the editor reads a line, Ctrl-C arrives as a key press instead of
        // a signal, so the next signal is meant for the statement that the user is about to enter.
        if let Some(interrupts) = &mut session.interrupts {
            interrupts.mark_unchanged();
        }
        let mut goes_on = true;
        match editor.readline(&prompt) {
            Ok(line) => {
                entry += &format!("{line}\n");
                let line = if input.is_empty() { with_dot(&line).unwrap_or(&line) } else { &line };
                goes_on = session.feed_lines(&mut input, &format!("{line}\n")).unwrap_or_else(|failure| {
                    input = ScriptInput::typed();
                    report(&failure);
                    session.report_committed();
                    true
                });
                session.committed = None;
            }
            // Ctrl-C discards the unfinished statement.
            Err(ReadlineError::Interrupted) => input = ScriptInput::typed(),
            Err(ReadlineError::Eof) => {
                if !input.is_empty() {
                    eprintln!("The last statement has no semicolon, and was not executed.");
                }
                break;
            }
            Err(error) => return Err(anyhow!(error).context("cannot read from the terminal").into()),
        }
        if input.is_empty() {
            // Reset the state, so that messages number the statements of the next entry from 1.
            input = ScriptInput::typed();
            // Ignore errors, because the shell works without a history.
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
