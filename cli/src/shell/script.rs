//! Reads the SQL shell's input, and executes its statements and dot commands (such as `.tables`) in order.
//!
//! The input can be a file, a pipe, a command-line argument, or lines typed in a terminal. Between
//! statements, a line that starts with `.` is a dot command, and a line that starts with `#` is a comment.
//! All other text goes to a [`Splitter`], which finds the end of each SQL statement.
//!
//! A script stops at its first error, but its earlier statements may be committed already. Simply running the
//! script again would execute those statements twice. Two measures help the user to avoid that:
//!
//! * Before the first statement of a file runs, the whole file is checked for characters that are invalid in
//!   its encoding. After such an error nothing has been executed, so the user can repeat the script with
//!   another `--encoding`. A pipe cannot be read twice, so it is executed up to the invalid line.
//! * The shell records the last line that has committed something, and names that line after an error.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, anyhow};
use dqlite::tooling::sql_text::first_words;

use super::ShellSession;
use super::commands::AfterCommand;
use super::screen::warn;
use super::splitter::{CompleteStatement, STATEMENT_SIZE_MAX, Splitter};
use super::text::{BYTE_ORDER_MARK, FileEncoding, LinePiece, LineProblem, TextReader};
use crate::failure::SqlWorkError;
use crate::interruption::Leftover;
use crate::output::progress::ProgressLine;

/// The maximum nesting depth of `.read`. The limit stops a file that reads itself.
const READ_DEPTH_MAX: usize = 10;

/// The parsing state of one input, such as a script file, which is carried from one line to the next.
#[derive(Default)]
pub struct ScriptInput {
    /// The text that precedes a line number in messages, such as `schema.sql:` or `line `. `None` for typed
    /// input, whose messages have no line numbers.
    line_prefix: Option<String>,
    splitter: Splitter,
    line: u64,
    /// The number of bytes read so far from the current line.
    line_size: usize,
    has_raw_text: bool,
    /// The number of statements and dot commands that have succeeded.
    executed: u64,
}

impl ScriptInput {
    /// Returns the initial state for input that is typed in a terminal or passed as an argument.
    pub fn typed() -> ScriptInput {
        ScriptInput::new(None, true)
    }

    fn new(place: Option<&str>, is_verbatim: bool) -> ScriptInput {
        ScriptInput {
            line_prefix: place.map(str::to_owned),
            splitter: Splitter::new(is_verbatim),
            ..ScriptInput::default()
        }
    }

    /// Returns whether the input is between statements, with no unfinished statement or comment.
    pub fn is_empty(&self) -> bool {
        self.splitter.is_empty()
    }

    fn at(&self, line: u64, failure: SqlWorkError) -> SqlWorkError {
        match &self.line_prefix {
            Some(place) => failure.at(place, line),
            None => failure,
        }
    }

    fn refuse(&self, problem: LineProblem) -> SqlWorkError {
        self.at(problem.line, anyhow!(problem.text).into())
    }

    /// Updates the line number and line size for `piece`. Fails if the piece contains NUL, or makes its line
    /// longer than a statement may be.
    fn admit(&mut self, piece: &LinePiece) -> Result<(), LineProblem> {
        self.line_size = piece.bytes.len() + if piece.line == self.line { self.line_size } else { 0 };
        self.line = piece.line;
        let text = if piece.bytes.contains(&0) {
            "the input has a NUL character, so it is not SQL text. If the input is UTF-16, use --encoding \
             utf-16le"
                .into()
        } else if self.line_size > STATEMENT_SIZE_MAX {
            format!("the line is too long: the limit is {} MiB", STATEMENT_SIZE_MAX >> 20)
        } else {
            return Ok(());
        };
        Err(LineProblem { line: piece.line, text })
    }
}

/// Checks a script file without executing it, and then seeks back to the starting position. If the encoding
/// is wrong, the user can therefore repeat the script with another encoding, and no statement runs twice.
///
/// A file that is read byte for byte, such as the output of `.dump`, has no encoding to violate and is not
/// scanned.
fn check(mut file: &File, encoding: FileEncoding) -> Result<(), LineProblem> {
    let unreadable = |error: std::io::Error| LineProblem { line: 1, text: error.to_string() };
    let start = file.stream_position().map_err(unreadable)?;
    let mut text = TextReader::new(file, encoding)?;
    let mut input = ScriptInput::typed();
    while !text.is_verbatim()
        && let Some(piece) = text.next()?
    {
        input.admit(&piece)?;
    }
    file.seek(SeekFrom::Start(start)).map_err(unreadable)?;
    Ok(())
}

impl ShellSession<'_> {
    /// Executes the script in `file` until its end, a `.quit`, or the first failure. An error message starts
    /// with `place` and a line number. For a failed statement, that is the statement's last line.
    pub fn read(&mut self, file: &File, encoding: FileEncoding, place: &str) -> Result<(), SqlWorkError> {
        let refuse = |problem: LineProblem, state: &str| {
            SqlWorkError::Other(anyhow!("{}. {state}", problem.text)).at(place, problem.line)
        };
        let untouched = |problem| refuse(problem, "Nothing of this input was executed");
        // A pipe has no size, and may be idle because its writer waits for something else.
        let mut progress = None;
        if let Ok(found) = file.metadata()
            && found.is_file()
        {
            progress = Some((ProgressLine::if_slow("executing the script"), found.len()));
            check(file, encoding).map_err(untouched)?;
        }
        let mut text = TextReader::new(file, encoding).map_err(untouched)?;
        let mut input = ScriptInput::new(Some(place), text.is_verbatim());
        let stopped = |problem| refuse(problem, "The statements before this line were executed");
        while let Some(piece) = text.next().map_err(stopped)? {
            let is_first = piece.line != input.line;
            input.admit(&piece).map_err(stopped)?;
            if !self.feed(&mut input, &piece, is_first)? {
                return Ok(());
            }
            if let Some((progress, size)) = &mut progress {
                progress.update(text.position, *size);
            }
        }
        self.finish(&mut input)
    }

    /// Adds whole `lines` to `input`, and executes each statement and dot command that is complete. Returns
    /// false if the user has asked to quit.
    pub fn feed_lines(&mut self, input: &mut ScriptInput, lines: &str) -> Result<bool, SqlWorkError> {
        for bytes in lines.split_inclusive('\n').map(str::as_bytes) {
            let piece = LinePiece { bytes, line: input.line + 1, ends_line: true };
            input.admit(&piece).map_err(|problem| input.refuse(problem))?;
            if !self.feed(input, &piece, true)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Handles the end of `input`: executes a last statement that has no semicolon, and warns of a comment
    /// that was never closed.
    pub fn finish(&mut self, input: &mut ScriptInput) -> Result<(), SqlWorkError> {
        if let (Some(line), Some(place)) = (input.splitter.open_comment(), &input.line_prefix) {
            warn(&format!("{place}{line}: this comment is never closed, so all that follows is ignored"));
        }
        match input.splitter.finish(input.line).map_err(|problem| input.refuse(problem))? {
            Some(statement) => self.execute_at(input, &statement),
            None => Ok(()),
        }
    }

    /// Processes one line, or one part of a long line. `begins_line` says whether `piece` is the start of its
    /// line. Returns false after `.quit` or `.exit`.
    fn feed(
        &mut self,
        input: &mut ScriptInput,
        piece: &LinePiece,
        begins_line: bool,
    ) -> Result<bool, SqlWorkError> {
        let mut bytes = piece.bytes;
        if begins_line && input.is_empty() {
            let line = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes).trim_ascii();
            match line.first() {
                Some(b'#') if piece.ends_line => return Ok(true),
                Some(b'.') => {
                    let done = match str::from_utf8(line) {
                        Ok(line) if piece.ends_line => self.command(line),
                        Ok(_) => Err(SqlWorkError::Other(anyhow!("the command is too long"))),
                        Err(_) => Err(SqlWorkError::Other(anyhow!("the command is not UTF-8"))),
                    };
                    let goes_on = done.map_err(|failure| input.at(piece.line, failure))?;
                    self.has_input |= goes_on;
                    self.count(input, self.shell.may_commit);
                    return Ok(goes_on);
                }
                _ => {}
            }
        }
        loop {
            match input.splitter.push(&mut bytes, piece.line).map_err(|problem| input.refuse(problem))? {
                Some(statement) => self.execute_at(input, &statement)?,
                None => return Ok(true),
            }
        }
    }

    fn execute_at(
        &mut self,
        input: &mut ScriptInput,
        statement: &CompleteStatement,
    ) -> Result<(), SqlWorkError> {
        if statement.has_raw_text && !std::mem::replace(&mut input.has_raw_text, true) {
            let place = input.line_prefix.as_deref().unwrap_or_default();
            let line = input.line;
            warn(&format!(
                "{place}{line}: a text is not UTF-8. The bytes of such string literals are stored unchanged"
            ));
        }
        // A dump from `sqlite3` adds virtual tables by writing to the schema table, and then turns
        // `writable_schema` off. `RESET` does the same and also reloads the schema, so that this connection
        // sees the new tables.
        let ends_schema_change = statement.sql == "PRAGMA writable_schema=OFF;";
        let sql = if ends_schema_change { "PRAGMA writable_schema=RESET" } else { &statement.sql };
        self.execute(sql).map_err(|failure| input.at(input.line, failure))?;
        // Do not count a `PRAGMA` as a commit. A dump starts with a `PRAGMA` and then runs in one
        // transaction, so a failed dump can be repeated from its first line.
        self.count(input, self.shell.may_commit && first_words(sql)[0] != "PRAGMA");
        Ok(())
    }

    /// Counts a statement or dot command that has succeeded. If `may_commit` is true and no transaction
    /// remains open, records this position as the point up to which the input is committed.
    fn count(&mut self, input: &mut ScriptInput, may_commit: bool) {
        input.executed += 1;
        if may_commit && !self.shell.connection.is_in_transaction() {
            let place = match &input.line_prefix {
                Some(place) => format!("a statement in {place}{}", input.line),
                None => format!("statement {}", input.executed),
            };
            let text = format!("The input is committed up to {place}. To go on, leave that part out");
            self.committed = Some(Leftover::new(text));
        }
        self.shell.left = None;
    }

    fn command(&mut self, line: &str) -> Result<bool, SqlWorkError> {
        let writes = || line.starts_with(".im");
        match self.until_interrupt(writes, async |shell| shell.command(line).await)? {
            AfterCommand::Continue => Ok(true),
            AfterCommand::Quit => Ok(false),
            AfterCommand::Read(path, encoding) => self.read_file(&path, encoding).map(|()| true),
        }
    }

    fn read_file(&mut self, path: &Path, encoding: FileEncoding) -> Result<(), SqlWorkError> {
        if self.depth == READ_DEPTH_MAX {
            return Err(anyhow!(
                "{}: too many files read one another with .read. Check whether a file reads itself",
                path.display()
            )
            .into());
        }
        let file = File::open(path).with_context(|| path.display().to_string())?;
        self.depth += 1;
        let result = self.read(&file, encoding, &format!("{}:", path.display()));
        self.depth -= 1;
        result
    }
}
