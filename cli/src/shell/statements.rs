//! Executes the SQL shell's statements on the cluster, and prints their results.
//!
//! [`Shell`] holds the connection and the output settings. All statements run on that one connection, not on
//! a pool, so pragmas, temporary tables and savepoints last from one statement to the next, as in the
//! `sqlite3` shell.
//!
//! A statement can fail in the middle of a transaction, for example when the leader changes, or the user can
//! interrupt it with Ctrl-C. This module then tells the user whether the transaction was rolled back, or
//! whether the statement may have been committed.

use std::io::Write;
use std::time::Instant;

use anyhow::anyhow;
use dqlite::tooling::sql_text::{first_words, has_parameters, outline};
use dqlite::{Client, Connection, Error, ReadMode, Value, params};

use super::output::{OutputFormat, Printer};
use super::screen::{ShellOutput, warn};
use super::text::FileEncoding;
use crate::cluster::arguments::explain_read;
use crate::failure::SqlWorkError;
use crate::interruption::Leftover;

/// Returns whether the argument `name` looks like an SQL statement or a dot command instead of a database
/// name. If so, the user has probably forgotten the database argument.
pub fn is_statement(name: &str) -> bool {
    let verbs =
        ["ALTER", "BEGIN", "CREATE", "DELETE", "DROP", "INSERT", "PRAGMA", "SELECT", "UPDATE", "WITH"];
    name.starts_with('.') || name.contains(' ') && verbs.contains(&&*first_words(name)[0])
}

/// The shell's connection to one database, together with the shell's settings. The dot commands are methods
/// of this type in the neighbouring modules.
pub struct Shell {
    pub client: Client,
    pub connection: Connection,
    /// Whether reads go to the leader, or may use another node's copy (`--max-age`). This also applies to
    /// databases that are opened later.
    pub read_mode: ReadMode,
    pub out: ShellOutput,
    /// Whether `out` was set by `.once`, and so applies only to the next statement or dot command.
    pub is_output_once: bool,
    pub format: OutputFormat,
    /// The encoding of the files for `.read` and `.import`, unless the dot command names another encoding.
    pub encoding: FileEncoding,
    pub shows_time: bool,
    /// Whether the shell reads from a terminal, and so can prompt the user.
    pub is_interactive: bool,
    /// Whether the most recent statement or dot command was of a kind that can commit changes.
    pub may_commit: bool,
    /// A message that says what the running statement or dot command may have committed so far. It is printed
    /// if the work is interrupted. `None` if the work commits nothing.
    pub left: Option<Leftover>,
    /// Whether `.watch` is running. Ctrl-C is the normal way to end that command, and so is not reported as
    /// an error.
    pub is_watching: bool,
}

impl Shell {
    /// Creates a shell for `database` that writes its results to standard output.
    pub fn new(
        client: Client,
        database: &str,
        read_mode: ReadMode,
        format: OutputFormat,
        encoding: FileEncoding,
    ) -> Shell {
        Shell {
            connection: client.database(database).with_read_mode(read_mode).connection(),
            read_mode,
            client,
            out: ShellOutput::stdout(),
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

    /// Executes one SQL statement, and prints its rows as they arrive.
    pub async fn execute(&mut self, sql: &str) -> Result<(), SqlWorkError> {
        let outline = outline(sql);
        let [verb, _] = first_words(sql);
        let is_in_transaction = self.connection.is_in_transaction();
        self.may_commit = match is_in_transaction {
            true => ["COMMIT", "END", "RELEASE"].contains(&&*verb),
            false => !outline.only_reads,
        };
        if self.may_commit {
            self.left = Some(Leftover::new(
                "The statement may still be committed: check the data before you repeat it".into(),
            ));
        }
        let begun = Instant::now();
        // A dump has millions of such statements. Sent as text, each takes one round trip instead of two.
        let is_plain_change = ["INSERT", "REPLACE", "UPDATE", "DELETE"].contains(&&*verb)
            && !outline.yields_rows
            && !has_parameters(sql);
        let result = if is_in_transaction && is_plain_change {
            self.connection.execute_batch(sql).await.map_err(SqlWorkError::from)
        } else {
            self.print_rows(sql, outline.only_reads).await
        };
        if self.shows_time {
            writeln!(self.out, "Time: {:.3} s", begun.elapsed().as_secs_f64())?;
        }
        result
    }

    async fn print_rows(&mut self, sql: &str, only_reads: bool) -> Result<(), SqlWorkError> {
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
        // A write or a setting that returns no rows prints nothing, not even an empty result such as `[]` in
        // JSON.
        if only_reads || !printer.is_empty() {
            printer.end()?;
        }
        Ok(result?)
    }

    /// Runs a query with one text column, and returns its values.
    pub async fn texts(&mut self, sql: &str, params: &[Value]) -> Result<Vec<String>, SqlWorkError> {
        Ok(self.connection.query_as(sql, params).await?)
    }

    /// Rolls back the open transaction, if there is one. Returns whether there was one.
    pub async fn roll_back(&mut self) -> bool {
        let is_open = self.connection.is_in_transaction();
        if is_open {
            // If `ROLLBACK` fails, the connection is lost, which also ends the transaction.
            let _ = self.connection.execute("ROLLBACK", params![]).await;
        }
        is_open
    }

    /// Prepares for giving up the connection: rolls back any open transaction, and warns the user about the
    /// rollback.
    pub async fn close(&mut self) {
        if self.roll_back().await {
            warn("The open transaction was rolled back, because no COMMIT was executed.");
        }
    }

    /// Extends the message of a `failure` that occurred inside a transaction, so that the user learns whether
    /// the transaction has ended.
    ///
    /// The failure is returned unchanged if the transaction is still usable, if the outcome of a commit is
    /// unknown, or if only writing the output has failed.
    pub async fn with_transaction_outcome(&mut self, failure: SqlWorkError) -> SqlWorkError {
        if self.connection.is_transaction_lost() {
            // In a terminal, the user may have pasted further statements of this transaction. After an
            // automatic rollback, each of them would commit on its own. So leave the lost transaction open,
            // which makes all statements fail until the user enters `ROLLBACK`.
            if self.is_interactive {
                // Avoid the usual message, which says that the call can be repeated. That is not true within
                // a lost transaction.
                let text = match &failure {
                    SqlWorkError::Client(error) => explain_read(error),
                    _ => failure.to_string(),
                };
                let text = text.trim_end_matches('.');
                return anyhow!("{text}. Statements fail until ROLLBACK ends the lost transaction").into();
            }
            self.roll_back().await;
        }
        match failure {
            SqlWorkError::Output(_) | SqlWorkError::Client(Error::Unknown(_)) => failure,
            _ if self.connection.is_in_transaction() => failure,
            _ => {
                let text = failure.to_string();
                let text = text.trim_end_matches('.');
                anyhow!("{text}. The transaction was rolled back: repeat it from BEGIN").into()
            }
        }
    }

    /// Cleans up after Ctrl-C has cancelled a statement or dot command, by rolling back any open transaction.
    /// Returns an error that says what may have been committed, or that the user's transaction was rolled
    /// back.
    pub async fn interrupted(&mut self, had_transaction: bool) -> SqlWorkError {
        self.roll_back().await;
        SqlWorkError::Other(match &self.left {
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
