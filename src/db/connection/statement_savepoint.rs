//! Wraps a statement in a savepoint, so that its changes can be undone after SQLite has made them.
//!
//! Two kinds of statement need this. The first kind writes and returns rows, such as `INSERT ... RETURNING`.
//! SQLite makes all changes before it returns the first row, and keeps the changes even if the statement is
//! abandoned halfway through its rows. Suppose that the node cannot deliver the rows, for example because
//! they are too large. The client would get an error although the insert has happened, and a retry would
//! insert twice. So the node rolls back to the savepoint before it reports the error. If the client has a
//! transaction open, its earlier statements are not affected.
//!
//! The second kind changes the schema, such as `CREATE VIEW`, and may nest views so deeply that SQLite would
//! overflow its stack on the next query. The new schema can be checked only after the statement has run. If
//! the check fails, the savepoint is rolled back.

use crate::sqlite::{self, SqliteConnection, SqliteStatement};

/// An open savepoint around one statement. It must be ended with [`StatementSavepoint::end`].
#[derive(Debug)]
pub struct StatementSavepoint {
    /// Whether the savepoint was opened outside of a transaction. Releasing such a savepoint commits.
    pub commits: bool,
    /// The connection's total number of changed rows before the statement.
    changes: u64,
    /// Whether the nesting of the schema must be checked before the statement's changes are kept.
    checks_schema: bool,
}

/// Decides what becomes of a statement's changes when the statement ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StatementEnding {
    /// The changes stay, because the client gets the rows or does not want them.
    Keep,
    /// The changes must be undone, because the client gets an error instead of the rows.
    Undo,
    /// The statement has failed inside SQLite. SQLite has undone its changes, or with `OR FAIL` only some of
    /// them.
    Failed,
}

/// The error of [`StatementSavepoint::end`].
#[derive(Debug)]
pub struct EndError {
    /// The error to report to the client.
    pub error: sqlite::Error,
    /// Whether the connection must be closed because a rollback has failed, for example for lack of memory.
    /// The connection then has a transaction that its client does not know of, or a schema that must not be
    /// used.
    pub is_fatal: bool,
}

impl StatementSavepoint {
    /// Whether `statement` needs a savepoint: it may deepen the schema, or it both writes and returns rows.
    pub fn is_needed(statement: &SqliteStatement) -> bool {
        statement.deepens_schema() || statement.writes() && statement.column_count() > 0
    }

    /// Opens the savepoint. Must be called before the first step of the statement.
    pub fn begin(
        connection: &SqliteConnection,
        statement: &SqliteStatement,
    ) -> Result<StatementSavepoint, sqlite::Error> {
        let commits = connection.autocommit();
        let changes = connection.total_changes();
        connection.execute(b"SAVEPOINT dqlite_rows")?;
        Ok(StatementSavepoint { commits, changes, checks_schema: statement.deepens_schema() })
    }

    /// Releases or rolls back the savepoint, according to `ending` and the check of the schema. The statement
    /// must have been reset.
    pub fn end(self, connection: &SqliteConnection, ending: StatementEnding) -> Result<(), EndError> {
        if connection.autocommit() {
            // An error has already rolled the whole transaction back.
            return Ok(());
        }
        let undoes = match ending {
            StatementEnding::Keep => false,
            StatementEnding::Undo => true,
            // If the failed statement has kept no changes, roll back. A commit would replicate pages that are
            // the same as before, and the error would have to wait for that log entry.
            StatementEnding::Failed => self.commits && connection.total_changes() == self.changes,
        };
        let checked = if self.checks_schema && !undoes { connection.check_schemas() } else { Ok(()) };
        let undoes = undoes || checked.is_err();
        let ended = self.release(connection, undoes);
        let leaves_danger = ended.is_err() && (self.commits || self.checks_schema && undoes);
        let is_fatal = leaves_danger && !connection.autocommit();
        checked.and(ended).map_err(|error| EndError { error, is_fatal })
    }

    fn release(&self, connection: &SqliteConnection, undoes: bool) -> Result<(), sqlite::Error> {
        if undoes && self.commits {
            return connection.execute(b"ROLLBACK");
        }
        let undo: &[u8] = if undoes { b"ROLLBACK TO dqlite_rows" } else { b"" };
        let ended = connection.execute(undo).and_then(|()| connection.execute(b"RELEASE dqlite_rows"));
        if ended.is_err() && self.commits && !connection.autocommit() {
            // The commit has failed. The client did not begin this transaction and so will not end it.
            connection.execute(b"ROLLBACK")?;
        }
        ended
    }
}
