//! Execution of single statements, inside and outside of transactions.

use std::io::{BufWriter, Stdout, Write, stdout};
use std::time::Instant;

use dqlite::sql_text::{Control, first_words, outline};
use dqlite::{Client, Database, Error, Transaction, params};

use super::Failure;
use super::output::{Mode, Printer};

/// Code of SQLite for a statement whose transaction was rolled back before.
const ABORT_ROLLBACK: i32 = 516;

/// Whether a statement returns rows. Nodes of C 1.11 abort if another one is sent as a query and writes.
fn returns_rows(sql: &str) -> bool {
    let is_setting = first_words(sql)[0] == "PRAGMA" && sql.contains('=');
    outline(sql).yields_rows && !is_setting
}

/// Whether a statement turns foreign keys on or off. Dumps begin with such a setting, which is for all their
/// statements.
pub fn sets_foreign_keys(sql: &str) -> bool {
    let lower = sql.to_ascii_lowercase();
    let value = lower.rsplit("foreign_keys").next().unwrap_or_default().trim_start();
    first_words(sql) == ["PRAGMA", "FOREIGN_KEYS"] && value.starts_with(['=', '('])
}

/// Whether this is rather a statement or a command of the shell than the name of a database.
pub fn is_statement(name: &str) -> bool {
    let verbs =
        ["ALTER", "BEGIN", "CREATE", "DELETE", "DROP", "INSERT", "PRAGMA", "SELECT", "UPDATE", "WITH"];
    name.starts_with('.') || name.contains(' ') && verbs.contains(&&*first_words(name)[0])
}

/// Database with the state that a shell has beside it.
pub struct Connection {
    pub client: Client,
    pub database: Database,
    pub transaction: Option<Transaction>,
    pub out: BufWriter<Stdout>,
    pub mode: Mode,
    pub has_header: bool,
    pub shows_time: bool,
    /// Whether the last statement or command could change rows.
    pub may_write: bool,
}

impl Connection {
    pub fn new(client: Client, database: &str, mode: Mode) -> Connection {
        Connection {
            database: client.database(database),
            client,
            transaction: None,
            out: BufWriter::new(stdout()),
            mode,
            has_header: false,
            shows_time: false,
            may_write: false,
        }
    }

    /// Uses another client from now on. No transaction may be open.
    pub fn change_client(&mut self, client: Client) {
        self.database = client.database(self.database.name());
        self.client = client;
    }

    /// Executes a statement and prints its rows.
    pub async fn execute(&mut self, sql: &str) -> Result<(), Failure> {
        self.may_write = !outline(sql).only_reads;
        let begun = Instant::now();
        let had_transaction = self.transaction.is_some();
        let result = if outline(sql).control == Control::Boundary {
            self.begin_or_end(first_words(sql)).await
        } else {
            self.statement(sql).await
        };
        if self.shows_time {
            writeln!(self.out, "Time: {:.3} s", begun.elapsed().as_secs_f64())?;
        }
        let Err(Failure::Client(error)) = &result else { return result };
        let is_lost = match error {
            Error::NotCommitted(_) | Error::Unknown(_) => true,
            other => other.sql().is_some_and(|refusal| refusal.code == ABORT_ROLLBACK),
        };
        if had_transaction && is_lost && self.transaction.take().is_some() {
            let text = crate::cluster::arguments::explain(error);
            return Err(format!("{text}. The transaction was rolled back: repeat it from BEGIN").into());
        }
        result
    }

    async fn begin_or_end(&mut self, words: [String; 2]) -> Result<(), Failure> {
        let is_begin = words[0] == "BEGIN";
        match (is_begin, self.transaction.take()) {
            (true, Some(open)) => {
                self.transaction = Some(open);
                return Err(Failure::Text(
                    "a transaction is open already: COMMIT or ROLLBACK ends it".into(),
                ));
            }
            (true, None) => {
                let locks = ["IMMEDIATE", "EXCLUSIVE"].contains(&words[1].as_str());
                let begun =
                    if locks { self.database.begin().await } else { self.database.begin_read().await };
                self.transaction = Some(begun?);
            }
            (false, None) => {
                return Err(Failure::Text("no transaction is open: begin one with BEGIN".into()));
            }
            (false, Some(open)) if words[0] == "ROLLBACK" => open.rollback().await,
            (false, Some(open)) => open.commit().await?,
        }
        Ok(())
    }

    async fn statement(&mut self, sql: &str) -> Result<(), Failure> {
        let mut printer = Printer::new(&mut self.out, &self.mode, self.has_header);
        if !returns_rows(sql) {
            match &mut self.transaction {
                Some(open) => open.execute(sql, params![]).await?,
                None => self.database.execute(sql, params![]).await?,
            };
            return Ok(());
        }
        if outline(sql).only_reads {
            let mut rows = match &mut self.transaction {
                Some(open) => open.stream(sql, params![]).await?,
                None => self.database.stream(sql, params![]).await?,
            };
            let result = loop {
                match rows.next().await {
                    Ok(Some(row)) => printer.row(&row)?,
                    Ok(None) => break Ok(()),
                    Err(error) => break Err(error),
                }
            };
            printer.end()?;
            return Ok(result?);
        }
        let rows = match &mut self.transaction {
            Some(open) => open.query(sql, params![]).await?,
            // Nodes of C 1.11 replicate no query, but they replicate the transaction around it.
            None if outline(sql).returning => {
                let mut transaction = self.database.begin().await?;
                let rows = transaction.query(sql, params![]).await?;
                transaction.commit().await?;
                rows
            }
            None => self.database.query(sql, params![]).await?,
        };
        rows.iter().try_for_each(|row| printer.row(row))?;
        // A PRAGMA that sets something has no rows, and is no result.
        if !rows.is_empty() {
            printer.end()?;
        }
        Ok(())
    }

    /// Cleans up after work that Ctrl-C has ended. Returns what is known about it.
    pub fn interrupted(&mut self) -> Failure {
        let text = match self.transaction.take() {
            Some(_) => "interrupted. The transaction was rolled back",
            None if self.may_write => "interrupted. The statement may still be committed: look at the data",
            None => "interrupted",
        };
        Failure::Text(text.into())
    }
}

#[cfg(test)]
mod tests {
    use super::{is_statement, returns_rows, sets_foreign_keys};

    #[test]
    fn statements_that_write_without_rows_are_never_sent_as_queries() {
        for sql in [
            "SELECT 1",
            "WITH a AS (SELECT 1) SELECT * FROM a",
            "PRAGMA table_info(a)",
            "INSERT INTO a VALUES (1) RETURNING b",
            "EXPLAIN DELETE FROM a",
        ] {
            assert!(returns_rows(sql), "{sql}");
        }
        for sql in [
            "INSERT INTO a VALUES (1)",
            "WITH a AS (SELECT 1) INSERT INTO b SELECT * FROM a",
            "PRAGMA user_version = 1",
            "CREATE TABLE a (b)",
        ] {
            assert!(!returns_rows(sql), "{sql}");
        }
    }

    #[test]
    fn a_statement_is_not_taken_for_a_database() {
        assert!(["select 1", ".tables", "INSERT INTO t VALUES (1)"].iter().all(|name| is_statement(name)));
        assert!(["app", "select", "my data", "app.db"].iter().all(|name| !is_statement(name)));
    }

    #[test]
    fn only_a_setting_of_foreign_keys_changes_the_session() {
        for sql in ["PRAGMA foreign_keys=OFF;", "/* a */ pragma Foreign_Keys\n = 1", "PRAGMA foreign_keys(0)"]
        {
            assert!(sets_foreign_keys(sql), "{sql}");
        }
        for sql in ["/* a = b */ PRAGMA foreign_keys;", "PRAGMA user_version = 1", "SELECT 'foreign_keys='"] {
            assert!(!sets_foreign_keys(sql), "{sql}");
        }
    }
}
