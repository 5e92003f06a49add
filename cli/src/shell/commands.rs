//! Parses and dispatches the SQL shell's dot commands, which are input lines such as `.tables` or
//! `.mode csv`.
//!
//! The shell offers two families of commands. The commands for data and output follow SQLite's `sqlite3`
//! shell, and can be abbreviated to any unique prefix. The commands for managing the cluster, such as
//! `.remove`, follow the shell of go-dqlite (Canonical's Go library), and must be typed in full.
//!
//! The commands that only change output settings are implemented here. The other commands are passed on to
//! neighbouring modules.

use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, anyhow};

use super::output::{MODES, OutputMode};
use super::screen::ShellOutput;
use super::statements::Shell;
use super::text::FileEncoding;
use super::words::{unescaped, words};
use crate::failure::SqlWorkError;

/// The output of `.help`. Abbreviations and Tab completion take the command names from the first column of
/// this text. Only the commands above the empty line can be abbreviated.
const HELP: &str = "\
Statements end with a semicolon. Commands:
  .tables [PATTERN]          list tables and views
  .indexes [TABLE]           list indexes
  .schema [TABLE]            print CREATE statements
  .databases                 list the databases of the cluster
  .open DATABASE             continue with another database, on a new connection
  .mode [MODE]               set the output format: table, box, column, markdown, csv, tabs, quote, json,
                             line, insert [TABLE], tabular
  .headers on|off            show or hide column names in the modes tabular, csv, tabs, quote and column
  .separator COLUMN [ROW]    set the separators for the modes tabular, csv, tabs and quote, and for .import
  .nullvalue TEXT            set the text that is printed for NULL
  .output [FILE]             write results to a file, or to standard output again
  .once FILE                 write the next result to a file
  .print TEXT                print a text
  .timer on|off              show or hide the run time of each statement
  .watch SQL                 print the result of a query whenever a commit changes it, until Ctrl-C
  .dump [TABLE...]           print the database as SQL
  .import FILE TABLE         add the rows of a CSV file; .import alone lists the options
  .read FILE                 execute the statements of a file; --encoding NAME may precede FILE
  .help                      print this list
  .quit                      end the shell, like .exit and Ctrl-D

  .cluster                   list the nodes
  .leader                    print the address of the leader
  .describe ADDRESS          print failure domain and weight of a node
  .weight ADDRESS NUMBER     change the weight of a node
  .add ID ADDRESS            add a node to the cluster, as a spare
  .assign NODE ROLE          make a node, by id or address, a voter, stand-by or spare
  .transfer [NODE]           transfer the leadership
  .remove NODE               remove a node from the cluster
  .dump ADDRESS DATABASE     copy a database into the working directory, as an SQLite file
  .reconfigure DIR FILE      write the nodes of a cluster.yaml into the directory of a stopped node
";

/// The caller's next step after a dot command: continue with the input, stop reading the input, or first
/// execute the file that `.read` has named.
#[derive(Default)]
pub enum AfterCommand {
    #[default]
    Continue,
    Quit,
    Read(PathBuf, FileEncoding),
}

fn names_in(help: &str) -> impl Iterator<Item = &str> {
    help.lines().filter_map(|line| line.split_whitespace().next()).filter(|word| word.starts_with('.'))
}

/// Returns the names of the dot commands that `.help` lists, including the leading dot.
pub fn command_names() -> impl Iterator<Item = &'static str> {
    names_in(HELP)
}

/// Expands an abbreviation such as `.tab` to the command's name. Returns `word` unchanged unless exactly one
/// command that may be abbreviated starts with `word`.
fn full_name(word: &str) -> &str {
    let for_data = HELP.split("\n\n").next().unwrap_or(HELP);
    let mut fitting = names_in(for_data).filter(|name| name.starts_with(word));
    match (fitting.next(), fitting.next()) {
        (Some(name), None) => name,
        _ => word,
    }
}

impl Shell {
    /// Executes the dot command in `line`.
    pub async fn command(&mut self, line: &str) -> Result<AfterCommand, SqlWorkError> {
        let (name, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let name = full_name(name.trim_end_matches(';'));
        // Users often end a dot command with a semicolon, as they would end a statement, so ignore that
        // semicolon. The exceptions are commands for which a semicolon can be the argument, as in
        // `.separator ;`.
        let takes_text = [".separator", ".nullvalue", ".print"].contains(&name);
        let rest = if takes_text { rest } else { rest.trim_end_matches(';') }.trim();
        if name == ".watch" {
            self.may_commit = false;
            return self.watch(rest).await.map(|()| AfterCommand::Continue);
        }
        let arguments = words(rest)?;
        let words: Vec<&str> = [name].into_iter().chain(arguments.iter().map(String::as_str)).collect();
        self.may_commit = name == ".import" && !self.connection.is_in_transaction();
        match words[..] {
            [".quit" | ".exit"] => return Ok(AfterCommand::Quit),
            [".read", "--encoding" | "-encoding", encoding, path] => {
                return Ok(AfterCommand::Read(path.into(), FileEncoding::parse(encoding)?));
            }
            [".read", path] => return Ok(AfterCommand::Read(path.into(), self.encoding)),
            [".read", _, _, ..] => return Ok(AfterCommand::Read(rest.into(), self.encoding)),
            [".help", ..] => self.out.write_all(HELP.as_bytes())?,
            [".tables"] | [".tables", _] => self.tables(words.get(1).copied()).await?,
            [".indexes" | ".indices"] | [".indexes" | ".indices", _] => {
                self.indexes(words.get(1).copied()).await?
            }
            [".schema"] | [".schema", _] => self.schema(words.get(1).copied()).await?,
            [".databases"] => self.databases().await?,
            [".open", database] if !database.starts_with('-') => self.open(database).await?,
            [".import", ref arguments @ ..] => self.import(arguments).await?,
            [".dump", ..] => self.dump(&arguments).await?,
            _ if self.set(&words)? || self.server_command(&words).await? => {}
            _ => {
                let error = anyhow!("no such command, or wrong arguments: {line}. Enter .help for the list");
                return Err(error.into());
            }
        }
        Ok(AfterCommand::Continue)
    }

    /// Executes `words` if they are a dot command that only affects the shell's output, or `.bail`. Returns
    /// false for any other command, and for wrong numbers of arguments.
    fn set(&mut self, words: &[&str]) -> Result<bool, SqlWorkError> {
        match *words {
            [".mode"] => writeln!(self.out, "{MODES}")?,
            [".mode", name] | [".mode", name @ "insert", _] => {
                let mode = OutputMode::parse(name, words.get(2).copied());
                self.format.mode = mode.with_context(|| format!("there is no mode {name}: use {MODES}"))?;
                self.format.separator = None;
                self.format.row_separator = None;
            }
            [".headers", setting] => self.format.has_header = Some(on_or_off(setting)?),
            [".separator", column] => self.format.separator = Some(unescaped(column)),
            [".separator", column, row] => {
                self.format.separator = Some(unescaped(column));
                self.format.row_separator = Some(unescaped(row));
            }
            [".nullvalue", text] => self.format.null = Some(unescaped(text)),
            [".timer", setting] => self.shows_time = on_or_off(setting)?,
            [".print", ref text @ ..] => writeln!(self.out, "{}", unescaped(&text.join(" ")))?,
            [".bail", setting] if on_or_off(setting)? => {}
            [".bail", _] => {
                return Err(SqlWorkError::Other(anyhow!(
                    ".bail off is not supported: a script always stops at its first error"
                )));
            }
            [".output"] | [".output", "stdout"] => self.out = ShellOutput::stdout(),
            [".output" | ".once", path] if path.starts_with('|') => {
                return Err(SqlWorkError::Other(anyhow!(
                    "the shell cannot send results to a program. Write them to a file, or pipe the standard \
                     output of the dqlite command"
                )));
            }
            [name @ (".output" | ".once"), path] if !path.starts_with('-') => {
                self.out = ShellOutput::file(path)?;
                self.is_output_once = name == ".once";
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn on_or_off(setting: &str) -> Result<bool, SqlWorkError> {
    match &*setting.to_ascii_lowercase() {
        "on" | "yes" | "true" | "1" => Ok(true),
        "off" | "no" | "false" | "0" => Ok(false),
        _ => Err(SqlWorkError::Other(anyhow!("{setting} is neither on nor off"))),
    }
}

#[cfg(test)]
mod tests {
    use super::full_name;

    #[test]
    fn only_a_clear_abbreviation_of_a_command_for_data_counts() {
        assert_eq!(
            [".q", ".header", ".sep", ".tab"].map(full_name),
            [".quit", ".headers", ".separator", ".tables"]
        );
        assert_eq!([".s", ".rem", "."].map(full_name), [".s", ".rem", "."]);
    }
}
