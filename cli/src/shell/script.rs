//! Input of the shell: tells commands from statements, and executes them in their order.
//!
//! A file with an invalid character is refused before its first statement, and a pipe at that line. Line ends
//! of CR LF or CR become LF, also within quotes. The output of `.dump` is read byte for byte.

use std::fs::File;
use std::io::{Seek, SeekFrom};
use std::path::Path;

use anyhow::{Context, anyhow};
use dqlite::tooling::sql_text::first_words;

use super::Session;
use super::commands::Next;
use super::screen::warn;
use super::splitter::{STATEMENT_SIZE_MAX, Splitter, Statement};
use super::text::{BYTE_ORDER_MARK, Encoding, Piece, Problem, Text};
use crate::failure::Failure;
use crate::halfway::Leftover;

/// Number of files that can read one another with `.read`.
const READ_DEPTH_MAX: usize = 10;

/// Input between two of its lines.
#[derive(Default)]
pub struct Input {
    /// Text in front of the number of a line in messages. Input that was typed has none.
    place: Option<String>,
    splitter: Splitter,
    line: u64,
    /// Number of bytes of the current line so far.
    line_size: usize,
    has_raw_text: bool,
    /// Number of statements and commands that have been executed.
    executed: u64,
}

impl Input {
    /// Returns the input for what is typed, or is an argument.
    pub fn typed() -> Input {
        Input::new(None, true)
    }

    fn new(place: Option<&str>, is_verbatim: bool) -> Input {
        Input { place: place.map(str::to_owned), splitter: Splitter::new(is_verbatim), ..Input::default() }
    }

    /// Whether neither a statement nor a comment has begun.
    pub fn is_empty(&self) -> bool {
        self.splitter.is_empty()
    }

    fn at(&self, line: u64, failure: Failure) -> Failure {
        match &self.place {
            Some(place) => failure.at(place, line),
            None => failure,
        }
    }

    fn refuse(&self, problem: Problem) -> Failure {
        self.at(problem.line, anyhow!(problem.text).into())
    }

    /// Counts a piece, and refuses what no script has.
    fn admit(&mut self, piece: &Piece) -> Result<(), Problem> {
        self.line_size = piece.bytes.len() + if piece.line == self.line { self.line_size } else { 0 };
        self.line = piece.line;
        let text = if piece.bytes.contains(&0) {
            "the input has a NUL character, so it is no SQL text. If it is UTF-16, use --encoding utf-16le"
                .into()
        } else if self.line_size > STATEMENT_SIZE_MAX {
            format!("the line is too long: the limit is {} MiB", STATEMENT_SIZE_MAX >> 20)
        } else {
            return Ok(());
        };
        Err(Problem { line: piece.line, text })
    }
}

/// Reads a file to its end and returns to its beginning. A script that is refused for its encoding can then
/// be repeated with another one, and no statement is executed twice.
fn check(mut file: &File, encoding: Encoding) -> Result<(), Problem> {
    let unreadable = |error: std::io::Error| Problem { line: 1, text: error.to_string() };
    let start = file.stream_position().map_err(unreadable)?;
    let mut text = Text::new(file, encoding)?;
    let mut input = Input::typed();
    while !text.is_verbatim()
        && let Some(piece) = text.next()?
    {
        input.admit(&piece)?;
    }
    file.seek(SeekFrom::Start(start)).map(drop).map_err(unreadable)
}

impl Session<'_> {
    /// Executes a script. Stops at the first statement that fails, and adds the number of its last line to
    /// the error, after `place`.
    pub fn read(&mut self, file: &File, encoding: Encoding, place: &str) -> Result<(), Failure> {
        let refuse = |problem: Problem, state: &str| {
            Failure::Other(anyhow!("{}. {state}", problem.text)).at(place, problem.line)
        };
        let untouched = |problem| refuse(problem, "Nothing of this input was executed");
        if file.metadata().is_ok_and(|found| found.is_file()) {
            check(file, encoding).map_err(untouched)?;
        }
        let mut text = Text::new(file, encoding).map_err(untouched)?;
        let mut input = Input::new(Some(place), text.is_verbatim());
        let stopped = |problem| refuse(problem, "The statements before this line were executed");
        while let Some(piece) = text.next().map_err(stopped)? {
            let is_first = piece.line != input.line;
            input.admit(&piece).map_err(stopped)?;
            if !self.feed(&mut input, &piece, is_first)? {
                return Ok(());
            }
        }
        self.finish(&mut input)
    }

    /// Takes whole lines and executes what is complete. Returns false at the end of the shell.
    pub fn feed_lines(&mut self, input: &mut Input, lines: &str) -> Result<bool, Failure> {
        for bytes in lines.split_inclusive('\n').map(str::as_bytes) {
            let piece = Piece { bytes, line: input.line + 1, ends_line: true };
            input.admit(&piece).map_err(|problem| input.refuse(problem))?;
            if !self.feed(input, &piece, true)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Executes the last statement of an input, which needs no semicolon.
    pub fn finish(&mut self, input: &mut Input) -> Result<(), Failure> {
        if let (Some(line), Some(place)) = (input.splitter.open_comment(), &input.place) {
            warn(&format!("{place}{line}: this comment is never closed, so all that follows is ignored"));
        }
        match input.splitter.finish(input.line).map_err(|problem| input.refuse(problem))? {
            Some(statement) => self.execute_at(input, &statement),
            None => Ok(()),
        }
    }

    fn feed(&mut self, input: &mut Input, piece: &Piece, begins_line: bool) -> Result<bool, Failure> {
        let mut bytes = piece.bytes;
        if begins_line && input.is_empty() {
            let line = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes).trim_ascii();
            match line.first() {
                Some(b'#') if piece.ends_line => return Ok(true),
                Some(b'.') => {
                    let done = match str::from_utf8(line) {
                        Ok(line) if piece.ends_line => self.command(line),
                        Ok(_) => Err(Failure::Other(anyhow!("the command is too long"))),
                        Err(_) => Err(Failure::Other(anyhow!("the command is not UTF-8"))),
                    };
                    let goes_on = done.map_err(|failure| input.at(piece.line, failure))?;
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

    fn execute_at(&mut self, input: &mut Input, statement: &Statement) -> Result<(), Failure> {
        if statement.has_raw_text && !std::mem::replace(&mut input.has_raw_text, true) {
            let place = input.place.as_deref().unwrap_or_default();
            let line = input.line;
            warn(&format!("{place}{line}: a text is not UTF-8. Such texts are stored with their bytes"));
        }
        // sqlite3's dumps write virtual tables into the schema. RESET also lets this connection see them.
        let ends_schema_change = statement.sql == "PRAGMA writable_schema=OFF;";
        let sql = if ends_schema_change { "PRAGMA writable_schema=RESET" } else { &statement.sql };
        self.execute(sql).map_err(|failure| input.at(input.line, failure))?;
        // Dumps begin with a setting, and can be repeated after a failure.
        self.count(input, self.shell.may_commit && first_words(sql)[0] != "PRAGMA");
        Ok(())
    }

    /// Counts a statement or a command that has succeeded, and notes its place if it has committed.
    fn count(&mut self, input: &mut Input, may_commit: bool) {
        input.executed += 1;
        if may_commit && !self.shell.connection.is_in_transaction() {
            let place = match &input.place {
                Some(place) => format!("a statement in {place}{}", input.line),
                None => format!("statement {}", input.executed),
            };
            let text = format!("The input is committed up to {place}. To go on, leave that part out");
            self.committed = Some(Leftover::new(text));
        }
        self.shell.left = None;
    }

    fn command(&mut self, line: &str) -> Result<bool, Failure> {
        let writes = || line.starts_with(".im");
        match self.until_interrupt(writes, async |shell| shell.command(line).await)? {
            Next::Continue => Ok(true),
            Next::Quit => Ok(false),
            Next::Read(path, encoding) => self.read_file(&path, encoding).map(|()| true),
        }
    }

    fn read_file(&mut self, path: &Path, encoding: Encoding) -> Result<(), Failure> {
        if self.depth == READ_DEPTH_MAX {
            return Err(anyhow!("{}: too many files read one another", path.display()).into());
        }
        let file = File::open(path).with_context(|| path.display().to_string())?;
        self.depth += 1;
        let result = self.read(&file, encoding, &format!("{}:", path.display()));
        self.depth -= 1;
        result
    }
}
