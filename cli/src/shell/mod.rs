//! SQL shell: reads statements and commands from its arguments, from standard input or from a terminal.

mod as_in_go;
mod catalog;
mod commands;
mod completion;
mod copy;
mod dump;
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
mod waiting;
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
use crate::error::render;
use crate::failure::Failure;
use crate::foreign_messages;
use crate::halfway::Leftover;
use crate::output::Outcome;
use crate::output::progress::Progress;
use output::{Format, MODES, Mode};
use screen::{Destination, warn};
use script::Input;
use statements::{Shell, is_statement};
use text::Encoding;

/// Time limit for the first contact, which fails early if an address is wrong. An election takes less.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens a database of a running cluster. Reads statements from a terminal or from standard input, or
/// executes those in the last argument.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    cluster: ClusterArguments,
    #[command(flatten)]
    age: AgeArgument,
    /// Format of rows: table, box, column, markdown, csv, tabs, quote, json, line, insert or tabular. The
    /// default is table in a terminal, and otherwise tabular, the format of go-dqlite.
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Encoding of scripts and CSV files, such as windows-1252; bytes converts nothing. The default is UTF-8,
    /// or UTF-16 for a file with a byte order mark.
    #[arg(long, value_name = "NAME", value_parser = Encoding::parse)]
    encoding: Option<Encoding>,
    /// Name of the database. It is created by the first write.
    database: String,
    /// SQL statements, or one command of the shell. Without them, the shell reads its input.
    sql: Option<String>,
}

/// Shell between two inputs.
struct Session<'a> {
    cluster: &'a ClusterArguments,
    runtime: &'static Runtime,
    shell: Shell,
    /// Changes at each Ctrl-C, if the shell survives it.
    interrupts: Option<watch::Receiver<()>>,
    /// Number of files that are being read with `.read`.
    depth: usize,
    /// Place up to which the input is committed, if it has committed anything.
    committed: Option<Leftover>,
}

/// Runs the shell.
pub fn run(arguments: Arguments, takes_servers: fn(&str) -> Option<bool>) -> Outcome {
    let is_terminal = arguments.sql.is_none() && io::stdin().is_terminal();
    let mut session = match start(&arguments, is_terminal) {
        Ok(session) => session,
        Err(problem) => {
            eprintln!("Error: {}", render(&problem));
            return Outcome::Unusable;
        }
    };
    if arguments.sql.is_none() {
        tell_command(&arguments, takes_servers);
    }
    let result = match &arguments.sql {
        // The nodes are stopped then.
        Some(sql) if sql.trim_start().starts_with(".reconfigure") => session.read_argument(sql),
        sql => session.make_contact().and_then(|leader| match sql {
            _ if is_terminal => terminal::run(&mut session, leader),
            Some(sql) => session.read_argument(sql),
            None => session.read_standard_input(),
        }),
    };
    let outcome = result.map_or_else(|failure| report(&failure), |()| Outcome::Good);
    session.runtime.block_on(session.shell.close());
    if outcome != Outcome::Good {
        session.tell_committed();
    }
    if arguments.sql.is_some() && outcome != Outcome::Good {
        tell_command(&arguments, takes_servers);
    }
    outcome
}

/// Says how to call a command if the database has the name of one. `-s` before the name means the shell.
fn tell_command(arguments: &Arguments, takes_servers: fn(&str) -> Option<bool>) {
    let name = &arguments.database;
    let advice = match takes_servers(name) {
        Some(true) => format!("is: {}", arguments.cluster.command(name, "...")),
        Some(false) => format!("takes no -s: {} {name} --help", crate::output::program_name()),
        None => return,
    };
    eprintln!("This opens the database {name}. The command with this name {advice}");
}

fn start(arguments: &Arguments, is_terminal: bool) -> Result<Session<'_>> {
    if arguments.sql.is_none() && is_statement(&arguments.database) {
        let text = "the name of the database is missing. It stands before the statement";
        bail!("{text}: {} -s ADDRESS DATABASE SQL", crate::output::program_name());
    }
    let default = if is_terminal && io::stdout().is_terminal() { "table" } else { "tabular" };
    let format = arguments.format.as_deref().unwrap_or(default);
    let mode = Mode::parse(format, None);
    let mode = mode.with_context(|| format!("there is no format {format}: use {MODES}"))?;
    Ok(Session {
        cluster: &arguments.cluster,
        runtime: runtime()?,
        shell: Shell::new(
            arguments.cluster.client()?,
            &arguments.database,
            arguments.age.mode(),
            Format::new(mode),
            arguments.encoding.unwrap_or_default(),
        ),
        interrupts: None,
        depth: 0,
        committed: None,
    })
}

/// Prints an error. Returns the exit code of a program that ends with it.
fn report(failure: &Failure) -> Outcome {
    match failure {
        // The reader, for instance `head`, has seen enough. What follows in the input is not executed.
        Failure::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
        _ => warn(&format!("Error: {failure}")),
    }
    Outcome::Bad
}

impl Session<'_> {
    /// Checks that the cluster answers. Returns what the prompt shows of it: the address of the leader, or
    /// that some node reads its copy.
    fn make_contact(&mut self) -> Result<String, Failure> {
        let timeout = CONTACT_TIMEOUT.min(self.cluster.timeout());
        if self.shell.read_mode != ReadMode::Leader {
            let database = self.shell.connection.database().with_timeout(timeout);
            let _searching = Progress::new("looking for a node with a copy", true);
            self.runtime.block_on(database.query("SELECT 1", params![])).map_err(explained_read)?;
            return Ok("copy".into());
        }
        let client = self.shell.client.with_timeout(timeout);
        let _searching = Progress::new("looking for the leader", true);
        Ok(self.runtime.block_on(client.connect_ahead()).map_err(explained_read)?)
    }

    /// Says after a failure what the input has committed before it.
    fn tell_committed(&mut self) {
        for left in self.committed.take().into_iter().chain(self.shell.left.take()) {
            warn(&format!("{}.", left.text()));
        }
    }

    fn read_argument(&mut self, sql: &str) -> Result<(), Failure> {
        let mut input = Input::typed();
        if self.feed_lines(&mut input, sql)? { self.finish(&mut input) } else { Ok(()) }
    }

    fn read_standard_input(&mut self) -> Result<(), Failure> {
        let input = io::stdin().as_fd().try_clone_to_owned();
        let input = input.context("cannot read the input")?;
        self.read(&File::from(input), self.shell.encoding, "line ")
    }

    fn execute(&mut self, statement: &str) -> Result<(), Failure> {
        let writes = || !outline(statement).only_reads;
        let executed = self.until_interrupt(writes, async |shell| shell.execute(statement).await);
        executed.map_err(|failure| self.with_advice(failure))
    }

    /// Adds a hint to an error that the wrong name of a database has caused.
    fn with_advice(&self, failure: Failure) -> Failure {
        let connection = &self.shell.connection;
        let is_missing = matches!(&failure, Failure::Client(dqlite::Error::Sql(refusal))
            if foreign_messages::is_missing_table(&refusal.message));
        if !is_missing || connection.is_in_transaction() {
            return failure;
        }
        let database = connection.database().with_timeout(CONTACT_TIMEOUT.min(self.cluster.timeout()));
        let count = database.query_as("SELECT count(*) FROM sqlite_master", params![]);
        match self.runtime.block_on(count).as_deref() {
            Ok([0]) => {
                let name = database.name();
                let command = self.cluster.command("status", "--table databases");
                Failure::Other(anyhow!(
                    "{failure}. The database {name} is empty. To list all databases: {command}"
                ))
            }
            _ => failure,
        }
    }

    /// Does something on the connection until it is done or Ctrl-C is typed. If it `writes`, says for whom it
    /// waits.
    fn until_interrupt<T: Default>(
        &mut self,
        writes: impl Fn() -> bool,
        work: impl AsyncFnOnce(&mut Shell) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let Session { cluster, runtime, shell, interrupts, depth, .. } = self;
        let client = shell.client.clone();
        let database = shell.connection.database().clone();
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
        let had_transaction = shell.connection.is_in_transaction();
        let ends_output = std::mem::take(&mut shell.is_output_once);
        let result = runtime.block_on(async {
            let result = tokio::select! {
                biased;
                () = interrupted => None,
                result = work(shell) => Some(result),
                never = waiting::tell_blocker(cluster, &client, database.name(), writes) => match never {},
            };
            let was_watching = std::mem::take(&mut shell.is_watching);
            match result {
                // A file that is being read does not go on.
                None if was_watching && *depth == 0 => Ok(T::default()),
                None => Err(shell.interrupted(had_transaction).await),
                Some(Err(failure)) if had_transaction => Err(shell.with_fate_of_transaction(failure).await),
                Some(result) => result,
            }
        });
        // An error says itself what it leaves, unless it is about the output.
        if result.as_ref().is_err_and(|failure| !matches!(failure, Failure::Output(_))) {
            shell.left = None;
        }
        // Results before an error are written too.
        let flushed = shell.out.flush();
        if ends_output && !shell.is_output_once {
            shell.out = Destination::stdout();
        }
        flushed?;
        result
    }
}
