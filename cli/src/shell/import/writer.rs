//! Inserts the rows of a CSV file into a table, for the SQL shell's `.import`.
//!
//! SQLite's own shell inserts one row at a time, all in one transaction. In a cluster, that would cost a
//! network round trip for each row, and would block other writers for the whole import. So this module puts
//! many rows into each `INSERT` statement, and commits after each batch of up to 5,000 rows. If the user has
//! opened a transaction with `BEGIN`, the rows join that transaction instead, and the user commits them.
//!
//! A row that violates a constraint must be reported and skipped, without losing the other rows of its
//! statement. So if a multi-row statement fails, the same rows are inserted again one at a time. With ON
//! CONFLICT FAIL, a failed statement keeps its earlier rows, which would then be inserted twice. Each
//! multi-row statement therefore runs inside a savepoint, which is rolled back after a failure.
//!
//! For example, a statement inserts lines 1 to 64 of the file, and line 40 has a duplicate key. The statement
//! is undone, and 64 single-row statements follow. Line 40 is reported as not imported, and the other 63 rows
//! are committed with the rest of the batch.

use std::ops::Range;

use dqlite::{Connection, Error, SqlError, Value, params};
use rusqlite::ffi;

use crate::failure::SqlWorkError;
use crate::import::exact_reads::DatabaseEncoding;
use crate::import::rows::{placeholders, rows_per_statement};
use crate::shell::screen::warn;

/// The maximum number of consecutive retries of a transaction that is known not to have committed, for
/// example because the leader has changed.
const RETRIES_MAX: usize = 10;
/// The primary SQLite result codes which mean that the table rejects a row. Any other error stops the import.
const ROW_REFUSALS: [i32; 2] = [ffi::SQLITE_CONSTRAINT, ffi::SQLITE_MISMATCH];

/// A batch of rows. `values` holds the values of all rows, one row after another, and `lines` holds each
/// row's line number in the file. A `Value::Blob` represents text that cannot be sent as a text parameter,
/// because it contains NUL or is not UTF-8.
#[derive(Default)]
pub struct ImportBatch {
    pub values: Vec<Value>,
    pub lines: Vec<u64>,
}

/// A row whose `INSERT` has failed. `row` is its index in the batch.
struct RejectedRow {
    row: usize,
    reason: String,
    /// Whether the row is in the table despite the error. This happens if a trigger calls `RAISE(FAIL)` after
    /// the insertion.
    is_stored: bool,
}

/// The reason why an attempt to insert and commit some rows was aborted.
enum Stop {
    /// SQLite has rolled back the whole transaction, because one of the rows in this range hit
    /// `ON CONFLICT ROLLBACK` or `RAISE(ROLLBACK)`.
    RolledBack(Range<usize>, SqlError),
    Failed(SqlWorkError),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error.into())
    }
}

/// Inserts the batches of one file into a table, and counts the rejected rows.
pub struct ImportWriter<'a> {
    connection: &'a mut Connection,
    file: &'a str,
    /// The quoted name of the table, for use in SQL.
    table: &'a str,
    columns: usize,
    /// Whether the user had a transaction open when the import started. The writer then neither begins nor
    /// commits a transaction.
    in_user_transaction: bool,
    /// The error of the last `COMMIT`, if a deferred foreign key was violated. Later rows may supply the
    /// missing parent row, so the transaction stays open, and the writer tries to commit again after the next
    /// batch.
    deferred: Option<SqlError>,
    /// The line number of the first row in the writer's current transaction. All rows before that line are
    /// committed or were reported as rejected.
    pub open_line: u64,
    /// The number of rows that the table has rejected. `stored_with_error` counts the rows that were inserted
    /// although a trigger failed.
    pub refused: u64,
    pub stored_with_error: u64,
}

impl<'a> ImportWriter<'a> {
    /// Creates a writer for `table`, which is a quoted name. `file` is only used in messages.
    pub fn new(
        connection: &'a mut Connection,
        file: &'a str,
        table: &'a str,
        columns: usize,
    ) -> ImportWriter<'a> {
        ImportWriter {
            in_user_transaction: connection.is_in_transaction(),
            connection,
            file,
            table,
            columns,
            deferred: None,
            open_line: 1,
            refused: 0,
            stored_with_error: 0,
        }
    }

    /// Inserts a batch, commits it unless the user has opened a transaction, and prints a warning for each
    /// rejected row.
    ///
    /// A constraint or trigger with the action `ROLLBACK` undoes the whole transaction, so a savepoint cannot
    /// contain the failure. The batch is then split and retried. For example, if a batch has the rows 0 to 11
    /// and the statement for rows 4 to 7 causes a rollback, six transactions follow: one for rows 0 to 3, one
    /// for each of the rows 4 to 7, and one for rows 8 to 11. The row that fails alone is reported as
    /// rejected.
    ///
    /// A retry is possible only if the transaction contains nothing but rows of this batch. If the
    /// transaction is the user's, or is still open from an earlier batch, the import fails instead.
    pub async fn write(&mut self, rows: &ImportBatch) -> Result<(), SqlWorkError> {
        let mut pending = Vec::new();
        let mut retries = 0;
        pending.push(0..rows.lines.len());
        while let Some(range) = pending.pop() {
            let is_own = !self.in_user_transaction && self.deferred.is_none();
            if range.is_empty() {
                continue;
            } else if is_own {
                self.open_line = rows.lines[range.start];
                self.connection.execute("BEGIN IMMEDIATE", params![]).await?;
            }
            match self.attempt(rows, range.clone()).await {
                Ok(refused) => {
                    retries = 0;
                    for row in refused {
                        self.report(rows, row);
                    }
                }
                Err(Stop::RolledBack(_, refusal)) if is_own && range.len() == 1 => {
                    self.report(
                        rows,
                        RejectedRow { row: range.start, reason: refusal.message, is_stored: false },
                    );
                }
                // It is unknown which row of the statement caused the rollback, so give each of those rows
                // its own transaction. `pending` is a stack, so push the ranges in reverse order.
                Err(Stop::RolledBack(suspects, _)) if is_own => {
                    pending.push(suspects.end..range.end);
                    pending.extend(suspects.clone().rev().map(|row| row..row + 1));
                    pending.push(range.start..suspects.start);
                }
                Err(Stop::RolledBack(_, refusal)) => return Err(Error::Sql(refusal).into()),
                Err(Stop::Failed(SqlWorkError::Client(Error::NotCommitted(_))))
                    if is_own && retries < RETRIES_MAX =>
                {
                    self.abandon().await;
                    retries += 1;
                    pending.push(range);
                }
                Err(Stop::Failed(failure)) => return Err(failure),
            }
        }
        Ok(())
    }

    /// Checks at the end of the file that no rows are waiting for a commit. Fails if a deferred foreign key
    /// is still violated.
    pub fn finish(&mut self) -> Result<(), SqlWorkError> {
        match self.deferred.take() {
            Some(refusal) => Err(Error::Sql(refusal).into()),
            None => Ok(()),
        }
    }

    /// Returns whether the writer's transaction is still open because a deferred foreign key is violated.
    pub fn is_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// Rolls back the writer's open transaction, if there is one. A transaction that the user has opened is
    /// left alone.
    pub async fn abandon(&mut self) {
        if !self.in_user_transaction && self.connection.is_in_transaction() {
            // If `ROLLBACK` fails, the connection is lost, which also ends the transaction.
            let _ = self.connection.execute("ROLLBACK", params![]).await;
        }
    }

    fn report(&mut self, rows: &ImportBatch, refused: RejectedRow) {
        let (count, state) = match refused.is_stored {
            true => (&mut self.stored_with_error, "imported, but a trigger failed"),
            false => (&mut self.refused, "not imported"),
        };
        *count += 1;
        warn(&format!("{}:{}: {state}: {}", self.file, rows.lines[refused.row], refused.reason));
    }

    /// Inserts the rows in `range` into the open transaction, and tries to commit unless the transaction is
    /// the user's. Returns the rows that the table has rejected.
    async fn attempt(&mut self, rows: &ImportBatch, range: Range<usize>) -> Result<Vec<RejectedRow>, Stop> {
        let rows_max =
            rows_per_statement(self.connection, self.table, self.columns).await.map_err(Stop::Failed)?;
        let mut refused = Vec::new();
        let mut next = range.start;
        while next < range.end {
            // Round the number of rows down to a power of two, so that only a few different statements have
            // to be prepared.
            let together = next..next + (1 << rows_max.min(range.end - next).ilog2());
            next = together.end;
            if together.len() > 1 && self.insert_all_or_none(rows, together.clone()).await? {
                continue;
            }
            for row in together {
                let Some(refusal) = self.insert(rows, row..row + 1).await? else { continue };
                let is_stored = refusal.code == ffi::SQLITE_CONSTRAINT_TRIGGER
                    && self.connection.query_as::<i64>("SELECT changes()", params![]).await? == [1];
                refused.push(RejectedRow { row, reason: refusal.message, is_stored });
            }
        }
        if !self.in_user_transaction {
            self.deferred = match self.connection.execute("COMMIT", params![]).await {
                Ok(_) => None,
                Err(Error::Sql(refusal))
                    if refusal.code == ffi::SQLITE_CONSTRAINT_FOREIGNKEY
                        && self.connection.is_in_transaction() =>
                {
                    Some(refusal)
                }
                Err(error) => return Err(error.into()),
            };
        }
        Ok(refused)
    }

    /// Inserts the rows in `range` with one statement inside a savepoint, and returns whether the table has
    /// accepted all of them. If not, none of the rows stays. The savepoint is needed because, with the
    /// conflict action `FAIL`, SQLite keeps the rows before the failing row.
    async fn insert_all_or_none(&mut self, rows: &ImportBatch, range: Range<usize>) -> Result<bool, Stop> {
        self.connection.execute("SAVEPOINT dqlite_import", params![]).await?;
        let result = self.insert(rows, range).await;
        let is_open = self.connection.is_in_transaction() && !self.connection.is_transaction_lost();
        if is_open && !matches!(result, Ok(None)) {
            self.connection.execute("ROLLBACK TO dqlite_import", params![]).await?;
        }
        if is_open {
            self.connection.execute("RELEASE dqlite_import", params![]).await?;
        }
        Ok(result?.is_none())
    }

    /// Inserts the rows in `range` with one statement. Returns `Ok(Some(error))` if the table rejects a row
    /// and the transaction is still open, and `Stop::RolledBack` if the rejection has ended the transaction.
    async fn insert(&mut self, rows: &ImportBatch, range: Range<usize>) -> Result<Option<SqlError>, Stop> {
        let values = &rows.values[range.start * self.columns..range.end * self.columns];
        let has_blobs = values.iter().any(|value| matches!(value, Value::Blob(_)));
        let can_cast = !has_blobs || DatabaseEncoding::of(self.connection).await? == DatabaseEncoding::Utf8;
        let list = placeholders(values, self.columns, |_| true, can_cast);
        let sql = format!("INSERT INTO {} VALUES{list}", self.table);
        match self.connection.execute(&sql, values).await {
            Ok(_) => Ok(None),
            Err(Error::Sql(refusal)) if ROW_REFUSALS.contains(&(refusal.code & 0xff)) => {
                let is_open = self.connection.is_in_transaction();
                if is_open { Ok(Some(refusal)) } else { Err(Stop::RolledBack(range, refusal)) }
            }
            Err(error) => Err(error.into()),
        }
    }
}
