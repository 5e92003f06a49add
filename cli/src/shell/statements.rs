//! Execution of statements. All run on one connection, so settings, temporary tables and savepoints last.

use std::io::Write;
use std::time::Instant;

use anyhow::anyhow;
use dqlite::tooling::sql_text::{first_words, outline};
use dqlite::{Client, Connection, Error, ReadMode, Value, params};

use super::output::{Format, Printer};
use super::screen::{Destination, warn};
use super::text::Encoding;
use crate::cluster::arguments::explain_read;
use crate::failure::Failure;
use crate::halfway::Leftover;

/// Whether this is rather a statement or a command of the shell than the name of a database.
pub fn is_statement(name: &str) -> bool {
    let verbs =
        ["ALTER", "BEGIN", "CREATE", "DELETE", "DROP", "INSERT", "PRAGMA", "SELECT", "UPDATE", "WITH"];
    name.starts_with('.') || name.contains(' ') && verbs.contains(&&*first_words(name)[0])
}

/// Connection with the settings that the shell has beside it.
pub struct Shell {
    pub client: Client,
    pub connection: Connection,
    /// Place where all databases are read.
    pub read_mode: ReadMode,
    pub out: Destination,
    /// Whether `out` is for the next statement or command only.
    pub is_output_once: bool,
    pub format: Format,
    /// Encoding of files, unless a command names another one.
    pub encoding: Encoding,
    pub shows_time: bool,
    /// Whether the user can be asked a question.
    pub is_interactive: bool,
    /// Whether the last statement or command could commit changes.
    pub may_commit: bool,
    /// Result so far of the statement or command that runs, if it commits.
    pub left: Option<Leftover>,
    /// Whether `.watch` runs, whose ordinary end is Ctrl-C.
    pub is_watching: bool,
}

impl Shell {
    pub fn new(
        client: Client,
        database: &str,
        read_mode: ReadMode,
        format: Format,
        encoding: Encoding,
    ) -> Shell {
        Shell {
            connection: client.database(database).with_read_mode(read_mode).connection(),
            read_mode,
            client,
            out: Destination::stdout(),
            is_output_once: false,
            format,
            encoding,
            shows_time: false,
            is_interactive: false,
            may_commit: false,
            left: None,
            is_watching: false,
        }
    }

    /// Executes a statement and prints its rows.
    pub async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        let only_reads = outline(sql).only_reads;
        self.may_commit = match self.connection.is_in_transaction() {
            true => ["COMMIT", "END", "RELEASE"].contains(&&*first_words(sql)[0]),
            false => !only_reads,
        };
        if self.may_commit {
            self.left = Some(Leftover::new("The statement may still be committed: look at the data".into()));
        }
        let begun = Instant::now();
        let result = self.print_rows(sql, only_reads).await;
        if self.shows_time {
            writeln!(self.out, "Time: {:.3} s", begun.elapsed().as_secs_f64())?;
        }
        result
    }

    async fn print_rows(&mut self, sql: &str, only_reads: bool) -> Result<(), Failure> {
        let is_terminal = self.out.is_terminal;
        let mut printer = Printer::new(&mut self.out, &self.format, is_terminal);
        let mut rows = self.connection.stream(sql, params![]).await?;
        let result = loop {
            match rows.next().await {
                Ok(Some(row)) => printer.row(&row)?,
                Ok(None) => break Ok(()),
                Err(error) => break Err(error),
            }
        };
        // A write or a setting without rows has no result, not even an empty one.
        if only_reads || !printer.is_empty() {
            printer.end()?;
        }
        Ok(result?)
    }

    /// Returns the first column of a result.
    pub async fn texts(&mut self, sql: &str, params: &[Value]) -> Result<Vec<String>, Failure> {
        Ok(self.connection.query_as(sql, params).await?)
    }

    /// Rolls back the open transaction. Returns whether there was one.
    pub async fn roll_back(&mut self) -> bool {
        let is_open = self.connection.is_in_transaction();
        if is_open {
            // If this fails, the connection is lost, and the transaction with it.
            let _ = self.connection.execute("ROLLBACK", params![]).await;
        }
        is_open
    }

    /// Rolls back a transaction that is open when the connection ends, and says so.
    pub async fn close(&mut self) {
        if self.roll_back().await {
            warn("The open transaction was rolled back, because it has no COMMIT.");
        }
    }

    /// Adds to a failure within a transaction that the transaction has ended with it, if it has.
    pub async fn with_fate_of_transaction(&mut self, failure: Failure) -> Failure {
        if self.connection.is_transaction_lost() {
            // Lines that were pasted for the transaction may follow, and must not commit alone.
            if self.is_interactive {
                // The usual text says that the call can be repeated.
                let text = match &failure {
                    Failure::Client(error) => explain_read(error),
                    _ => failure.to_string(),
                };
                let text = text.trim_end_matches('.');
                return anyhow!("{text}. Statements fail until ROLLBACK ends the lost transaction").into();
            }
            self.roll_back().await;
        }
        match failure {
            Failure::Output(_) | Failure::Client(Error::Unknown(_)) => failure,
            _ if self.connection.is_in_transaction() => failure,
            _ => {
                let text = failure.to_string();
                let text = text.trim_end_matches('.');
                anyhow!("{text}. The transaction was rolled back: repeat it from BEGIN").into()
            }
        }
    }

    /// Cleans up after work that Ctrl-C has ended. Returns what is known about it.
    pub async fn interrupted(&mut self, had_transaction: bool) -> Failure {
        self.roll_back().await;
        Failure::Other(match &self.left {
            Some(left) => left.after(anyhow!("interrupted")),
            None if had_transaction => anyhow!("interrupted. The transaction was rolled back"),
            None => anyhow!("interrupted"),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::is_statement;

    #[test]
    fn a_statement_is_not_taken_for_a_database() {
        assert!(["select 1", ".tables", "INSERT INTO t VALUES (1)"].iter().all(|name| is_statement(name)));
        assert!(["app", "select", "my data", "app.db"].iter().all(|name| !is_statement(name)));
    }
}
