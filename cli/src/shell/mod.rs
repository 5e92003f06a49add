//! SQL shell: reads statements and commands from its arguments, from standard input or from a terminal.

mod as_in_go;
mod commands;
mod completion;
mod dump;
mod import;
pub mod output;
mod statements;
mod terminal;
mod typed;

use std::io::{self, BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dqlite::params;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::cluster::arguments::{ClusterArguments, explain_read, runtime};
use crate::failure::Failure;
use crate::output::Outcome;
use crate::output::progress::Progress;
use output::{MODES, Mode};
use statements::{Connection, is_statement, sets_foreign_keys};
use typed::Typed;

/// Number of files that can read one another with `.read`.
const READ_DEPTH_MAX: usize = 10;
/// Time limit for the first contact, which fails early if an address is wrong. An election takes less.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a database of a running cluster. Reads statements from a terminal or from standard input, or
/// executes those in the last argument.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Format of rows: table, csv, json, line, insert or tabular. The default is table in a terminal, and
    /// otherwise tabular, the format of go-dqlite.
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Name of the database. It is created by the first write.
    database: String,
    /// SQL statements, or one command of the shell. Without them, the shell reads its input.
    sql: Option<String>,
}

/// Consequence of a command for the shell.
pub enum Next {
    Continue,
    Quit,
    Read(PathBuf),
}

/// Shell between two inputs.
struct Session<'a> {
    cluster: &'a ClusterArguments,
    runtime: Runtime,
    connection: Connection,
    /// Changes at each Ctrl-C, if the shell survives it.
    interrupts: Option<watch::Receiver<()>>,
    typed: Typed,
    depth: usize,
}

/// Runs the shell.
pub fn run(arguments: Arguments) -> Outcome {
    let is_terminal = arguments.sql.is_none() && io::stdin().is_terminal();
    let mut session = match start(&arguments, is_terminal) {
        Ok(session) => session,
        Err(problem) => {
            eprintln!("Error: {problem}");
            return Outcome::Unusable;
        }
    };
    if arguments.sql.is_none() {
        tell_command(&arguments);
    }
    let result = match &arguments.sql {
        // The nodes are stopped then.
        Some(sql) if sql.trim_start().starts_with(".reconfigure") => session.feed(sql).map(drop),
        sql => session.find_leader().and_then(|leader| match sql {
            _ if is_terminal => terminal::run(&mut session, leader),
            Some(sql) => session.feed(sql).and_then(|_| session.finish()),
            None => session.read(io::stdin().lock(), "line "),
        }),
    };
    let outcome = result.map_or_else(|failure| report(&failure), |()| Outcome::Good);
    if arguments.sql.is_some() && outcome != Outcome::Good {
        tell_command(&arguments);
    }
    outcome
}

/// Says how to call a command if the database has the name of one. `-s` before the name means the shell.
fn tell_command(arguments: &Arguments) {
    let name = &arguments.database;
    if crate::definition().find_subcommand(name).is_some() {
        let command = arguments.cluster.command(name, "...");
        eprintln!("This opens the database {name}. The command with this name is: {command}");
    }
}

fn start(arguments: &Arguments, is_terminal: bool) -> Result<Session<'_>, String> {
    if arguments.sql.is_none() && is_statement(&arguments.database) {
        let text = "the name of the database is missing. It stands before the statement";
        return Err(format!("{text}: {} -s ADDRESS DATABASE SQL", crate::output::program_name()));
    }
    let default = if is_terminal && io::stdout().is_terminal() { "table" } else { "tabular" };
    let format = arguments.format.as_deref().unwrap_or(default);
    let mode = Mode::parse(format, None);
    let mode = mode.ok_or_else(|| format!("there is no format {format}: use {MODES}"))?;
    Ok(Session {
        cluster: &arguments.cluster,
        runtime: runtime()?,
        connection: Connection::new(arguments.cluster.client()?, &arguments.database, mode),
        interrupts: None,
        typed: Typed::default(),
        depth: 0,
    })
}

/// Prints an error. Returns the exit code of a program that ends with it.
fn report(failure: &Failure) -> Outcome {
    match failure {
        // The reader, for instance `head`, has seen enough. What follows in the input is not executed.
        Failure::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        _ => eprintln!("Error: {failure}"),
    }
    Outcome::Bad
}

impl Session<'_> {
    fn find_leader(&mut self) -> Result<String, Failure> {
        let client = self.connection.client.with_timeout(CONTACT_TIMEOUT);
        let _searching = Progress::new("looking for the leader", true);
        let leader = self.runtime.block_on(client.leader()).map_err(|error| explain_read(&error))?;
        Ok(leader.address)
    }

    /// Executes all statements of an input. Stops at the first that fails, and adds the number of its last
    /// line to the error, behind `place`.
    fn read(&mut self, input: impl BufRead, place: &str) -> Result<(), Failure> {
        let mut number = 0;
        // Texts keep the carriage returns at the ends of their lines.
        for line in input.split(b'\n') {
            number += 1;
            let line = line.and_then(|line| String::from_utf8(line).map_err(io::Error::other));
            let line = line.map_err(|error| format!("cannot read {place}{number}: {error}"))?;
            if !self.feed(&line).map_err(|failure| failure.at(place, number))? {
                return Ok(());
            }
        }
        self.finish().map_err(|failure| failure.at(place, number))
    }

    /// Takes lines of input and executes the statements that are complete. Returns false at the end of the
    /// shell.
    fn feed(&mut self, text: &str) -> Result<bool, Failure> {
        if self.typed.is_empty() && text.trim_start().starts_with('.') {
            return self.command(text.trim());
        }
        self.typed.push(text);
        while let Some(statement) = self.typed.next_complete() {
            self.execute(&statement)?;
        }
        Ok(true)
    }

    /// Executes the last statement of the input, which needs no semicolon.
    fn finish(&mut self) -> Result<(), Failure> {
        self.typed.take_last().map_or(Ok(()), |statement| self.execute(&statement))
    }

    fn execute(&mut self, statement: &str) -> Result<(), Failure> {
        let executed = self.until_interrupt(async |connection| connection.execute(statement).await);
        executed.map_err(|failure| self.with_advice(failure))?;
        if self.connection.transaction.is_none() && sets_foreign_keys(statement) {
            // The next statements may use other connections.
            self.connection.change_client(self.cluster.builder()?.setup(statement).build());
        }
        Ok(())
    }

    /// Adds a hint to an error that the wrong name of a database has caused.
    fn with_advice(&self, failure: Failure) -> Failure {
        let Connection { database, transaction, .. } = &self.connection;
        let is_missing = matches!(&failure, Failure::Client(dqlite::Error::Sql(refusal))
            if refusal.message.starts_with("no such table"));
        if !is_missing || transaction.is_some() {
            return failure;
        }
        let database = database.with_timeout(CONTACT_TIMEOUT);
        let count = database.query_as("SELECT count(*) FROM sqlite_master", params![]);
        match self.runtime.block_on(count).as_deref() {
            Ok([0]) => {
                let (name, command) = (database.name(), self.cluster.command("status", "--table databases"));
                Failure::Text(format!(
                    "{failure}. The database {name} is empty. To list all databases: {command}"
                ))
            }
            _ => failure,
        }
    }

    fn command(&mut self, line: &str) -> Result<bool, Failure> {
        match self.until_interrupt(async |connection| connection.command(line).await)? {
            Next::Continue => Ok(true),
            Next::Quit => Ok(false),
            Next::Read(path) => self.read_file(&path).map(|()| true),
        }
    }

    fn read_file(&mut self, path: &Path) -> Result<(), Failure> {
        let wrong = |problem: &dyn std::fmt::Display| format!("{}: {problem}", path.display());
        if self.depth == READ_DEPTH_MAX {
            return Err(wrong(&"too many files read one another").into());
        }
        let file = std::fs::File::open(path).map_err(|error| wrong(&error))?;
        self.depth += 1;
        let result = self.read(io::BufReader::new(file), &format!("{}:", path.display()));
        self.depth -= 1;
        self.typed = Typed::default();
        result
    }

    /// Does something on the connection until it is done or Ctrl-C is typed.
    fn until_interrupt<T>(
        &mut self,
        work: impl AsyncFnOnce(&mut Connection) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Session { runtime, connection, interrupts, .. } = self;
        let interrupted = async {
            match interrupts {
                Some(interrupts) => {
                    // It fails if the thread for signals has ended, after which nothing interrupts.
                    if interrupts.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
                None => std::future::pending().await,
            }
        };
        let result = runtime.block_on(async {
            tokio::select! {
                biased;
                () = interrupted => None,
                result = work(connection) => Some(result),
            }
        });
        let result = result.unwrap_or_else(|| Err(connection.interrupted()));
        // Results before an error are written too.
        connection.out.flush()?;
        result
    }
}
