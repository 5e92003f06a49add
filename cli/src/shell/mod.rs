//! Implements the SQL shell, `dqlite -s ADDRESS DATABASE [SQL]`, which opens a database of a running cluster.
//!
//! The shell works like SQLite's `sqlite3` shell. It accepts SQL statements and *dot commands* such as
//! `.tables`, from its last argument, from standard input, or interactively in a terminal. It also supports
//! the commands and the output format of the shell of go-dqlite (Canonical's Go library), so existing scripts
//! keep working.
//!
//! This file parses the arguments, checks that the cluster is reachable, and runs each statement so that
//! Ctrl-C can interrupt it. A script stops at its first error. The shell then reports how much of the script
//! was committed, so that the user can resume without executing a write twice.
//!
//! # Submodules
//!
//! * Input: `terminal` is the interactive prompt, and `completion` is its Tab completion. `text` decodes
//!   files, `script` separates dot commands from SQL, `splitter` finds the end of each statement, and `words`
//!   splits the arguments of a dot command.
//! * SQL: `statements` owns the connection, and `blocker_notice` reports which other client blocks a write.
//! * Dot commands: `commands` dispatches them. `catalog` lists tables and databases, `servers` manages the
//!   cluster's membership, `dump` exports SQL text, `dump_file` exports an SQLite file, `import` loads CSV
//!   files, and `watching` repeats a query after each commit.
//! * Results: `output` formats rows, with `grid` for aligned tables and `go_format` for go-dqlite's format.
//!   `screen` writes the text to a terminal or a file.

mod blocker_notice;
mod catalog;
mod commands;
mod completion;
mod dump;
mod dump_file;
mod go_format;
mod grid;
mod import;
mod output;
mod screen;
mod script;
mod servers;
mod splitter;
mod statements;
mod terminal;
mod text;
mod watching;
mod words;

use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use dqlite::tooling::sql_text::outline;
use dqlite::{ReadMode, params};
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::cluster::arguments::{AgeArgument, ClusterArguments, explained_read, runtime};
use crate::database::list::{databases, shown};
use crate::error::render;
use crate::failure::SqlWorkError;
use crate::foreign_messages;
use crate::interruption::Leftover;
use crate::output::progress::ProgressLine;
use crate::output::{CommandOutcome, program_name};
use crate::subcommand::{ClusterUse, Properties, Subcommand};
use output::{MODES, OutputFormat, OutputMode};
use screen::{ShellOutput, warn};
use script::ScriptInput;
use statements::{Shell, is_statement};
use text::FileEncoding;

/// The time limit for the first contact with the cluster, unless `--timeout` is given. The limit is short, so
/// that a wrong address fails early, but is longer than a leader election takes.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a database of a running cluster. Reads statements from a terminal or from standard input, or
/// executes those in the last argument.
#[derive(clap::Args)]
pub struct ShellArguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    age: AgeArgument,
    /// Output format for query results: table, box, column, markdown, csv, tabs, quote, json, line, insert or
    /// tabular. The default is table in an interactive session. Otherwise the default is tabular, which
    /// separates values with vertical bars, as the shell of go-dqlite does.
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Character encoding of the SQL scripts and CSV files that the shell reads, such as windows-1252. The
    /// special value `bytes` turns conversion off. The default is UTF-8, or UTF-16 for a file that starts
    /// with a UTF-16 byte order mark.
    #[arg(long, value_name = "NAME", value_parser = FileEncoding::parse)]
    encoding: Option<FileEncoding>,
    /// Name of the database to open. If the database does not exist, the first write creates it.
    database: String,
    /// SQL statements to execute, or one dot command such as `.tables`. Without this argument, the shell
    /// reads statements from the terminal or from standard input.
    sql: Option<String>,
    #[arg(skip)]
    has_timeout: bool,
}

/// The state of one run of the shell. `ShellSession` drives the input and handles Ctrl-C, while its [`Shell`]
/// executes the individual statements and dot commands.
struct ShellSession<'a> {
    cluster: &'a ClusterArguments,
    contact_timeout: Duration,
    runtime: &'static Runtime,
    shell: Shell,
    /// Is notified at each Ctrl-C in an interactive shell. `None` in a script, where Ctrl-C terminates the
    /// process.
    interrupts: Option<watch::Receiver<()>>,
    /// The current nesting depth of `.read` commands.
    depth: usize,
    /// A message that says up to which statement the input is committed. It is printed after a failure or a
    /// fatal signal. `None` if nothing has been committed.
    committed: Option<Leftover>,
    /// Whether the input has had a statement, or a dot command other than `.quit` and `.exit`.
    has_input: bool,
}

/// Signs that the user has meant a command with the name of the database. The shell accepts any name, so a
/// mistyped or misplaced command ends up as one.
pub struct NameDoubts {
    /// The command that has the same name, or nearly so.
    pub similar_command: Option<&'static str>,
    /// Whether the name stands where a command would.
    pub is_first_word: bool,
}

impl Subcommand for ShellArguments {
    fn note_sources(&mut self, given: &clap::ArgMatches) {
        self.has_timeout = given.value_source("timeout") != Some(clap::parser::ValueSource::DefaultValue);
    }

    fn properties(&mut self) -> Properties<'_> {
        let is_dot_command = |line: &str| line.trim_start().starts_with('.');
        let reads_no_file = self.sql.as_ref().is_some_and(|sql| !sql.lines().any(is_dot_command));
        Properties::connecting(&mut self.cluster, ClusterUse::General)
            // The shell stops by itself when its output fails.
            .ignoring_lost_output()
            .unused_if(reads_no_file, &["encoding"], "it is for scripts and CSV files, not for an argument")
    }
}

/// Runs the shell until its input ends, and returns the exit code.
///
/// If there are `doubts` about the name, the shell fails when it gets no SQL and the database does not exist.
/// Otherwise a script would take the exit code of `dqlite -s ADDRESS status` for that of a healthy cluster.
/// With other names, empty input is no error, because a script may pass an empty file to a new database.
pub fn run(arguments: &ShellArguments, doubts: &NameDoubts) -> CommandOutcome {
    let is_terminal = arguments.sql.is_none() && io::stdin().is_terminal();
    let mut session = match start(arguments, is_terminal) {
        Ok(session) => session,
        Err(problem) => {
            eprintln!("Error: {}", render(&problem));
            return CommandOutcome::Unusable;
        }
    };
    let mut hint = None;
    let result = match &arguments.sql {
        // `.reconfigure` is used while the nodes are stopped, so do not try to contact the cluster.
        Some(sql) if sql.trim_start().starts_with(".reconfigure") => session.read_argument(sql),
        sql => session.make_contact().and_then(|leader| {
            hint = doubts.similar_command.and_then(|command| session.command_hint(command));
            // With SQL in an argument, the name is most likely meant, so the hint waits for a failure.
            if let Some(hint) = hint.take_if(|_| sql.is_none()) {
                warn(&hint);
            }
            match sql {
                _ if is_terminal => terminal::run(&mut session, leader),
                Some(sql) => session.read_argument(sql),
                None => session.read_standard_input(),
            }
        }),
    };
    let may_be_command = doubts.is_first_word || doubts.similar_command.is_some();
    let outcome = match result {
        Ok(()) if may_be_command && !session.has_input => session.demand_database(),
        Ok(()) => CommandOutcome::Good,
        Err(failure) => report(&failure),
    };
    session.runtime.block_on(session.shell.close());
    if outcome != CommandOutcome::Good {
        session.report_committed();
        if let Some(hint) = hint {
            warn(&hint);
        }
    }
    outcome
}

fn start(arguments: &ShellArguments, is_terminal: bool) -> Result<ShellSession<'_>> {
    if arguments.sql.is_none() && is_statement(&arguments.database) {
        let text = "the name of the database is missing. Put it before the SQL statement";
        bail!("{text}: {} -s ADDRESS DATABASE SQL", program_name());
    }
    let default = if is_terminal && io::stdout().is_terminal() { "table" } else { "tabular" };
    let format = arguments.format.as_deref().unwrap_or(default);
    let mode = OutputMode::parse(format, None);
    let mode = mode.with_context(|| format!("there is no format {format}: use {MODES}"))?;
    Ok(ShellSession {
        cluster: &arguments.cluster,
        contact_timeout: if arguments.has_timeout { arguments.cluster.timeout() } else { CONTACT_TIMEOUT },
        runtime: runtime()?,
        shell: Shell::new(
            arguments.cluster.client()?,
            &arguments.database,
            arguments.age.mode(),
            OutputFormat::new(mode),
            arguments.encoding.unwrap_or_default(),
        ),
        interrupts: None,
        depth: 0,
        committed: None,
        has_input: false,
    })
}

/// Prints `failure`, and returns the exit code for a shell that stops because of it.
fn report(failure: &SqlWorkError) -> CommandOutcome {
    match failure {
        // The reader of the output, such as `head`, has exited, which needs no message. The rest of the input
        // is still not executed.
        SqlWorkError::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        _ => warn(&format!("Error: {failure}")),
    }
    CommandOutcome::Bad
}

impl ShellSession<'_> {
    /// Checks that the cluster responds, and returns the text for the prompt. That text is the leader's
    /// address, or `copy` if `--max-age` allows reads from any node's copy of the database.
    fn make_contact(&mut self) -> Result<String, SqlWorkError> {
        let timeout = self.contact_timeout;
        if self.shell.read_mode != ReadMode::Leader {
            let database = self.shell.connection.database().with_timeout(timeout);
            let _searching = ProgressLine::new("looking for a node with a copy", true);
            self.runtime.block_on(database.query("SELECT 1", params![])).map_err(explained_read)?;
            return Ok("copy".into());
        }
        let client = self.shell.client.with_timeout(timeout);
        let _searching = ProgressLine::new("looking for the leader", true);
        Ok(self.runtime.block_on(client.connect_ahead()).map_err(explained_read)?)
    }

    /// Returns the exit code for a shell that has got no SQL, and prints an error unless its database exists.
    fn demand_database(&self) -> CommandOutcome {
        match self.lacks_database() {
            Ok(true) => {
                warn(&format!(
                    "Error: nothing was done, because no SQL was given and the database {} does not exist. \
                     If you meant a command, its name must be the first argument; `{} --help` lists the \
                     commands",
                    shown(self.shell.connection.database().name()),
                    program_name()
                ));
                CommandOutcome::Unusable
            }
            Ok(false) => CommandOutcome::Good,
            Err(error) => report(&explained_read(error).into()),
        }
    }

    /// Returns a sentence that suggests `command`, if the database does not exist.
    fn command_hint(&self, command: &str) -> Option<String> {
        let name = shown(self.shell.connection.database().name());
        let hint =
            format!("There is no database {name}. For the command, write: {} {command}", program_name());
        matches!(self.lacks_database(), Ok(true)).then_some(hint)
    }

    fn lacks_database(&self) -> Result<bool, dqlite::Error> {
        // A leader that runs C dqlite lists no databases, so look for tables first.
        if !self.has_empty_schema()? {
            return Ok(false);
        }
        let name = self.shell.connection.database().name();
        let listed = self.runtime.block_on(databases(&self.cluster.with_short_timeout(&self.shell.client)));
        Ok(!listed.is_ok_and(|listed| listed.iter().any(|database| database.name == name)))
    }

    fn has_empty_schema(&self) -> Result<bool, dqlite::Error> {
        let timeout = self.contact_timeout;
        let database = self.shell.connection.database().with_timeout(timeout);
        let counts: Vec<i64> =
            self.runtime.block_on(database.query_as("SELECT count(*) FROM sqlite_master", params![]))?;
        Ok(counts == [0])
    }

    /// After a failure, prints which part of the input was committed, and what the failed statement or dot
    /// command may have committed.
    fn report_committed(&mut self) {
        for left in self.committed.take().into_iter().chain(self.shell.left.take()) {
            warn(&format!("{}.", left.text()));
        }
    }

    fn read_argument(&mut self, sql: &str) -> Result<(), SqlWorkError> {
        let mut input = ScriptInput::typed();
        if self.feed_lines(&mut input, sql)? { self.finish(&mut input) } else { Ok(()) }
    }

    fn read_standard_input(&mut self) -> Result<(), SqlWorkError> {
        let input = io::stdin().as_fd().try_clone_to_owned();
        let input = input.context("cannot read the input")?;
        self.read(&File::from(input), self.shell.encoding, "line ")
    }

    fn execute(&mut self, statement: &str) -> Result<(), SqlWorkError> {
        self.has_input = true;
        let writes = || !outline(statement).only_reads;
        let executed = self.until_interrupt(writes, async |shell| shell.execute(statement).await);
        executed.map_err(|failure| self.with_advice(failure))
    }

    /// Adds a hint to a "no such table" error if the database is empty. The shell opens a database of any
    /// name, so an empty database suggests that the user has mistyped the name.
    fn with_advice(&self, failure: SqlWorkError) -> SqlWorkError {
        let connection = &self.shell.connection;
        let is_missing = matches!(&failure, SqlWorkError::Client(dqlite::Error::Sql(refusal))
            if foreign_messages::is_missing_table(&refusal.message));
        if !is_missing || connection.is_in_transaction() {
            return failure;
        }
        match self.has_empty_schema() {
            Ok(true) => {
                let name = connection.database().name();
                let command = self.cluster.command("status", "--table databases");
                SqlWorkError::Other(anyhow!(
                    "{failure}. The database {name} is empty. To list all databases: {command}"
                ))
            }
            _ => failure,
        }
    }

    /// Runs `work`, which is one statement or dot command, until it completes or the user presses Ctrl-C.
    /// Afterwards flushes the output, and ends a redirection by `.once`.
    ///
    /// If `work` takes long and `writes` returns true, the user is told which other client holds the
    /// database's write lock.
    fn until_interrupt<T: Default>(
        &mut self,
        writes: impl Fn() -> bool,
        work: impl AsyncFnOnce(&mut Shell) -> Result<T, SqlWorkError>,
    ) -> Result<T, SqlWorkError> {
        let ShellSession { cluster, runtime, shell, interrupts, depth, .. } = self;
        let client = shell.client.clone();
        let database = shell.connection.database().clone();
        let interrupted = async {
            match interrupts {
                Some(interrupts) => {
                    // `changed` fails if the signal thread has exited. No Ctrl-C can arrive after that, so
                    // wait forever.
                    if interrupts.changed().await.is_err() {
                        std::future::pending::<()>().await;
                    }
                }
                None => std::future::pending().await,
            }
        };
        let had_transaction = shell.connection.is_in_transaction();
        let ends_output = std::mem::take(&mut shell.is_output_once);
        let result = runtime.block_on(async {
            let result = tokio::select! {
                biased;
                () = interrupted => None,
                result = work(shell) => Some(result),
                never = blocker_notice::report_blocker(cluster, &client, database.name(), writes) => {
                    match never {}
                }
            };
            let was_watching = std::mem::take(&mut shell.is_watching);
            match result {
                // Ctrl-C is the normal way to end `.watch`, and so is no error. Within `.read` it does count
                // as an error, so that the rest of the file is not executed.
                None if was_watching && *depth == 0 => Ok(T::default()),
                None => Err(shell.interrupted(had_transaction).await),
                Some(Err(failure)) if had_transaction => Err(shell.with_transaction_outcome(failure).await),
                Some(result) => result,
            }
        });
        // An error message already says what was committed, so `left` would only repeat that. The exception
        // is an error while writing the output, which says nothing about the database.
        if result.as_ref().is_err_and(|failure| !matches!(failure, SqlWorkError::Output(_))) {
            shell.left = None;
        }
        // Flush after an error too, so that the user sees the rows that came before the error.
        let flushed = shell.out.flush();
        if ends_output && !shell.is_output_once {
            shell.out = ShellOutput::stdout();
        }
        flushed?;
        result
    }
}
