//! Savepoint around a statement that writes and returns rows, such as INSERT with RETURNING.
//!
//! SQLite makes all changes of such a statement before its first row, and commits them when the statement
//! ends, for whatever reason. But a client that gets an error instead of the rows must be able to retry the
//! statement. With the savepoint, the changes can be undone until the end, also in a transaction of the
//! client.
//!
//! A statement that may make the schema too deep for the stack has such a savepoint, too. Its result is
//! checked before the savepoint ends.

use crate::sqlite::{self, Connection, Statement};

/// Savepoint that must be ended with [`UndoPoint::end`].
#[derive(Debug)]
pub struct UndoPoint {
    /// Whether the savepoint has begun the transaction, so that its end commits.
    pub commits: bool,
    /// Number of rows that the connection had changed before.
    changes: u64,
    /// Whether the schema must be checked unless the statement is undone.
    checks_schema: bool,
}

/// Decision about the changes of a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The changes stay, because the client gets the rows or does not want them.
    Keep,
    /// The changes must be undone, because the client gets an error.
    Undo,
    /// The statement has failed by itself. SQLite has undone the changes, or some of them (`OR FAIL`).
    Failed,
}

/// Failure at the end of a savepoint.
#[derive(Debug)]
pub struct EndError {
    /// Error for the client.
    pub error: sqlite::Error,
    /// Whether the connection must be closed, because a rollback has failed, for instance for lack of memory.
    /// It has a transaction that its client does not know, or a schema that must not be used.
    pub is_fatal: bool,
}

impl UndoPoint {
    /// Whether a statement needs a savepoint.
    pub fn is_needed(statement: &Statement) -> bool {
        statement.deepens_schema() || statement.writes() && statement.column_count() > 0
    }

    /// Begins the savepoint. Must be called before the first step of the statement.
    pub fn begin(connection: &Connection, statement: &Statement) -> Result<UndoPoint, sqlite::Error> {
        let commits = connection.autocommit();
        let changes = connection.total_changes();
        connection.execute(b"SAVEPOINT dqlite_rows")?;
        Ok(UndoPoint { commits, changes, checks_schema: statement.deepens_schema() })
    }

    /// Ends the savepoint after the statement was reset.
    pub fn end(self, connection: &Connection, ending: Ending) -> Result<(), EndError> {
        if connection.autocommit() {
            // An error has already rolled the whole transaction back.
            return Ok(());
        }
        let undoes = match ending {
            Ending::Keep => false,
            Ending::Undo => true,
            // A commit would write pages that are the same as before, and the error would wait for the log.
            Ending::Failed => self.commits && connection.total_changes() == self.changes,
        };
        let checked = if self.checks_schema && !undoes { connection.check_schemas() } else { Ok(()) };
        let undoes = undoes || checked.is_err();
        let ended = self.release(connection, undoes);
        let leaves_danger = ended.is_err() && (self.commits || self.checks_schema && undoes);
        let is_fatal = leaves_danger && !connection.autocommit();
        checked.and(ended).map_err(|error| EndError { error, is_fatal })
    }

    fn release(&self, connection: &Connection, undoes: bool) -> Result<(), sqlite::Error> {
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
