//! Implements the SQL shell's `.watch SQL`, which prints the result of a query and prints it again whenever
//! it changes.
//!
//! The command does not run the query on a timer. It waits until a transaction has been committed to the
//! database, and then runs the query again. Many commits do not affect the query, so the result is printed
//! only if it differs from the previous result. The user ends the command with Ctrl-C.

use std::io::Write;

use anyhow::anyhow;
use dqlite::tooling::sql_text::outline;
use dqlite::{Watch, params};

use super::output::Printer;
use super::statements::Shell;
use crate::failure::SqlWorkError;

impl Shell {
    /// Implements `.watch`. Returns only with an error: the normal end is Ctrl-C, at which the caller drops
    /// the future.
    pub async fn watch(&mut self, sql: &str) -> Result<(), SqlWorkError> {
        let outline = outline(sql);
        // Reject writes. Each execution would commit, and so would trigger the next execution, forever.
        if outline.statements != 1 || !outline.only_reads {
            let text = ".watch needs one statement that only reads, as in: .watch SELECT count(*) FROM jobs";
            return Err(SqlWorkError::Other(anyhow!(text)));
        }
        if self.connection.is_in_transaction() {
            let text = "a transaction sees no later commits: end it with COMMIT or ROLLBACK before .watch";
            return Err(SqlWorkError::Other(anyhow!(text)));
        }
        let database = self.connection.database().clone();
        let mut watch = Watch::new();
        let mut shown = None;
        self.is_watching = true;
        loop {
            database.changed(&mut watch).await?;
            let mut text = Vec::new();
            let mut printer = Printer::new(&mut text, &self.format, self.out.is_terminal);
            for row in self.connection.query(sql, params![]).await? {
                printer.row(&row)?;
            }
            printer.end()?;
            if shown.as_ref() != Some(&text) {
                // In most output modes, an empty result prints nothing. Print an empty line instead, so that
                // the user sees when the last row disappears.
                self.out.write_all(if text.is_empty() && shown.is_some() { b"\n" } else { &text })?;
                self.out.flush()?;
                shown = Some(text);
            }
        }
    }
}
