//! Keeps two habits that are harmless on a local SQLite file from losing data on a node.
//!
//! **A transaction in one text.** If `BEGIN; …; COMMIT` fails halfway, SQLite leaves the transaction open. A
//! driver's pool does not know that, and hands the connection out again. Later writes then succeed, but are
//! never committed. So the node rolls back a transaction that the failed request has begun and would have
//! ended. A careful client sends ROLLBACK after the error, so that statement succeeds if it comes next. A
//! COMMIT fails as it does without a transaction, because the client must not believe that it has committed.
//!
//! **A table rebuild without a pragma.** Foreign keys are on by default here, unlike in SQLite, so DROP TABLE
//! can delete the rows of other tables (`src/sqlite/drop_table.rs`). The node refuses such a statement until
//! the client has turned foreign keys on or off itself.

use super::DatabaseConnection;
use crate::db::RequestFailure;
use crate::sql_tokens::transactions::{ends_own_transaction, is_rollback};
use crate::sqlite::SqliteStatement;
use crate::wire::failure::CASCADING_DROP;
use crate::wire::outcome::Receipt;

impl DatabaseConnection {
    /// Must be called after [`DatabaseConnection::enter`], and before the first step of every statement.
    #[inline]
    pub(super) fn begin_statement(&mut self, statement: &SqliteStatement) -> Result<(), RequestFailure> {
        self.note_statement(statement);
        if std::mem::take(&mut self.accepts_rollback) {
            self.begin_for_rollback(statement)?;
        }
        if statement.is_drop() && self.resources.defaults.refuses_cascading_drops {
            self.check_drop(statement)?;
        }
        Ok(())
    }

    /// Rolls back the open transaction, if there is one and the failed text would have ended it. `text`
    /// starts with the statement that has begun the transaction.
    #[cold]
    pub(super) fn roll_back_failed_text(&mut self, text: &[u8]) {
        if self.is_in_transaction() && self.budget.end_call(|| ends_own_transaction(text)) {
            self.roll_back();
            self.accepts_rollback = true;
        }
    }

    /// Rolls back a transaction that a failed request has begun, and that the client would never end.
    pub(super) fn roll_back(&mut self) {
        let is_done =
            self.sqlite().is_ok_and(|sqlite| self.budget.end_call(|| sqlite.execute(b"ROLLBACK")).is_ok());
        if !is_done && self.is_in_transaction() {
            self.close_sqlite();
        }
        self.propose(|| Receipt::PART);
    }

    /// If `statement` is a ROLLBACK, begins an empty transaction, so that the statement succeeds.
    #[cold]
    fn begin_for_rollback(&self, statement: &SqliteStatement) -> Result<(), RequestFailure> {
        if is_rollback(&statement.sql()?) {
            let sqlite = self.sqlite()?;
            self.budget.end_call(|| sqlite.execute(b"BEGIN"))?;
        }
        Ok(())
    }

    /// Fails if `statement` would change another table only because foreign keys are on by default. The
    /// connection holds the write lane, so no other client can add a row between this check and the DROP.
    #[cold]
    fn check_drop(&self, statement: &SqliteStatement) -> Result<(), RequestFailure> {
        let sqlite = self.sqlite()?;
        if !sqlite.has_default_foreign_keys() {
            return Ok(());
        }
        let sql = statement.sql()?;
        let Some(table) = self.budget.call(|| sqlite.table_changed_by_drop(&sql))?? else { return Ok(()) };
        let text = format!("{} in the table {}", CASCADING_DROP.text, String::from_utf8_lossy(&table));
        Err(RequestFailure { code: CASCADING_DROP.code, text: text.into() })
    }
}
