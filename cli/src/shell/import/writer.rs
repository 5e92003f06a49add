//! Rows of `.import` on their way into the table.
//!
//! sqlite3 inserts row by row in one transaction. Here a statement has many rows, to save round trips, and
//! the rows are committed in many short transactions, so that a file can have any size and other writers
//! never wait for long. A statement that the table refuses is undone and retried row by row.

use std::ops::Range;

use dqlite::{Connection, Error, SqlError, Value, params};
use rusqlite::ffi;

use crate::failure::Failure;
use crate::import::reading::Encoding;
use crate::import::rows::{rows_per_statement, text_placeholder};
use crate::shell::screen::warn;

/// Number of times in a row that a transaction is retried after it was lost with its leader.
const RETRIES_MAX: usize = 10;
/// Codes of SQLite for a row that the table refuses.
const ROW_REFUSALS: [i32; 2] = [ffi::SQLITE_CONSTRAINT, ffi::SQLITE_MISMATCH];

/// Rows with their lines in the file. A blob stands for a text that the protocol cannot express.
#[derive(Default)]
pub struct Rows {
    pub values: Vec<Value>,
    pub lines: Vec<u64>,
}

/// Row that the table has refused.
struct Refused {
    row: usize,
    reason: String,
    /// Whether the row stays in the table, because a trigger has raised FAIL after it was inserted.
    is_stored: bool,
}

/// Reason why a transaction has ended without a commit.
enum Stop {
    /// One of these rows has met a constraint or a trigger that demands ROLLBACK.
    RolledBack(Range<usize>, SqlError),
    Failed(Failure),
}

impl From<Error> for Stop {
    fn from(error: Error) -> Stop {
        Stop::Failed(error.into())
    }
}

/// Writer of the rows of one file.
pub struct Writer<'a> {
    connection: &'a mut Connection,
    file: &'a str,
    /// Name of the table as SQL.
    table: &'a str,
    columns: usize,
    /// Whether the user has opened a transaction, to which the rows then belong.
    is_nested: bool,
    /// Refusal of the last commit for a deferred foreign key. Later rows may satisfy it, so the transaction
    /// is still open.
    deferred: Option<SqlError>,
    /// Line of the first row that is not committed.
    pub open_line: u64,
    /// Numbers of rows that were refused, and that were stored in spite of an error.
    pub refused: u64,
    pub stored_with_error: u64,
}

impl<'a> Writer<'a> {
    pub fn new(connection: &'a mut Connection, file: &'a str, table: &'a str, columns: usize) -> Writer<'a> {
        Writer {
            is_nested: connection.is_in_transaction(),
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

    /// Inserts rows, commits them unless the user has opened a transaction, and reports the refused ones.
    pub async fn write(&mut self, rows: &Rows) -> Result<(), Failure> {
        let mut pending = Vec::new();
        let mut retries = 0;
        pending.push(0..rows.lines.len());
        while let Some(range) = pending.pop() {
            let is_own = !self.is_nested && self.deferred.is_none();
            if range.is_empty() {
                continue;
            } else if is_own {
                self.open_line = rows.lines[range.start];
                self.connection.execute("BEGIN IMMEDIATE", params![]).await?;
            }
            match self.attempt(rows, range.clone()).await {
                Ok(refused) => {
                    retries = 0;
                    refused.into_iter().for_each(|refused| self.report(rows, refused));
                }
                Err(Stop::RolledBack(_, refusal)) if is_own && range.len() == 1 => {
                    self.report(
                        rows,
                        Refused { row: range.start, reason: refusal.message, is_stored: false },
                    );
                }
                // Each of the suspects gets a transaction of its own.
                Err(Stop::RolledBack(suspects, _)) if is_own => {
                    pending.push(suspects.end..range.end);
                    pending.extend(suspects.clone().rev().map(|row| row..row + 1));
                    pending.push(range.start..suspects.start);
                }
                Err(Stop::RolledBack(_, refusal)) => return Err(Error::Sql(refusal).into()),
                Err(Stop::Failed(Failure::Client(Error::NotCommitted(_))))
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

    /// Checks at the end of the file that all rows are committed.
    pub fn finish(&mut self) -> Result<(), Failure> {
        self.deferred.take().map_or(Ok(()), |refusal| Err(Error::Sql(refusal).into()))
    }

    /// Whether the rows so far wait for a commit that this writer makes.
    pub fn is_deferred(&self) -> bool {
        self.deferred.is_some()
    }

    /// Rolls back what is not committed, unless the transaction is the user's.
    pub async fn abandon(&mut self) {
        if !self.is_nested && self.connection.is_in_transaction() {
            // If this fails, the connection is lost, and the transaction with it.
            let _ = self.connection.execute("ROLLBACK", params![]).await;
        }
    }

    fn report(&mut self, rows: &Rows, refused: Refused) {
        let (count, state) = match refused.is_stored {
            true => (&mut self.stored_with_error, "imported, but a trigger failed"),
            false => (&mut self.refused, "not imported"),
        };
        *count += 1;
        warn(&format!("{}:{}: {state}: {}", self.file, rows.lines[refused.row], refused.reason));
    }

    /// Inserts rows into the open transaction, and commits it unless it is the user's.
    async fn attempt(&mut self, rows: &Rows, range: Range<usize>) -> Result<Vec<Refused>, Stop> {
        let rows_max = self.rows_max().await?;
        let mut refused = Vec::new();
        let mut next = range.start;
        while next < range.end {
            // Few different numbers of rows mean few statements to prepare.
            let together = next..next + (1 << rows_max.min(range.end - next).ilog2());
            next = together.end;
            if together.len() > 1 && self.insert_all_or_none(rows, together.clone()).await? {
                continue;
            }
            for row in together {
                let Some(refusal) = self.insert(rows, row..row + 1).await? else { continue };
                let is_stored = refusal.code == ffi::SQLITE_CONSTRAINT_TRIGGER
                    && self.connection.query_as::<i64>("SELECT changes()", params![]).await? == [1];
                refused.push(Refused { row, reason: refusal.message, is_stored });
            }
        }
        if !self.is_nested {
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

    /// Returns the number of rows that fit into a statement. Each leader may have another release.
    async fn rows_max(&mut self) -> Result<usize, Stop> {
        // Releases before 1.12 take the beginning of a longer list for an empty one.
        let values: Vec<Value> = (1..=256).map(Value::Integer).collect();
        let last: Vec<Option<i64>> = self.connection.query_as("SELECT ?256", &values).await?;
        rows_per_statement(self.table, self.columns, last == [Some(256)]).map_err(Stop::Failed)
    }

    /// Returns whether the table has accepted the rows. After FAIL, SQLite itself would keep the first ones.
    async fn insert_all_or_none(&mut self, rows: &Rows, range: Range<usize>) -> Result<bool, Stop> {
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

    /// Inserts rows with one statement. Returns the reason if the table refuses one of them.
    async fn insert(&mut self, rows: &Rows, range: Range<usize>) -> Result<Option<SqlError>, Stop> {
        let values = &rows.values[range.start * self.columns..range.end * self.columns];
        let has_blobs = values.iter().any(|value| matches!(value, Value::Blob(_)));
        let can_cast = !has_blobs || Encoding::of(self.connection).await? == Encoding::Utf8;
        let mut sql = format!("INSERT INTO {} VALUES(", self.table);
        for (position, value) in values.iter().enumerate() {
            if position > 0 {
                sql += if position % self.columns == 0 { "),(" } else { "," };
            }
            match value {
                Value::Blob(text) => sql += &text_placeholder(text, can_cast),
                _ => sql.push('?'),
            }
        }
        sql.push(')');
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
