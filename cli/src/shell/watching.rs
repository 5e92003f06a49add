//! `.watch SQL`: prints the result of a query, and again whenever a commit has changed it.

use std::io::Write;

use anyhow::anyhow;
use dqlite::tooling::sql_text::outline;
use dqlite::{Watch, params};

use super::output::Printer;
use super::statements::Shell;
use crate::failure::Failure;

impl Shell {
    /// Runs until it is interrupted or the query fails.
    pub async fn watch(&mut self, sql: &str) -> Result<(), Failure> {
        let outline = outline(sql);
        // A statement that writes would wake itself for ever.
        if outline.statements != 1 || !outline.only_reads {
            let text = ".watch needs one statement that only reads, as in: .watch SELECT count(*) FROM jobs";
            return Err(Failure::Other(anyhow!(text)));
        }
        if self.connection.is_in_transaction() {
            let text = "a transaction sees no later commits: end it with COMMIT or ROLLBACK before .watch";
            return Err(Failure::Other(anyhow!(text)));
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
                // In most formats, a result that has lost its last row would not show otherwise.
                self.out.write_all(if text.is_empty() && shown.is_some() { b"\n" } else { &text })?;
                self.out.flush()?;
                shown = Some(text);
            }
        }
    }
}
