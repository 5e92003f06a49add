//! Defines [`Batch`], a list of statements that the cluster executes as one transaction in one round trip.
//! Also defines the types for the results of a batch.
//!
//! A transaction that sends one request for each statement holds the database's write lock during every round
//! trip. A batch avoids this, but the application cannot look at intermediate results. So a statement can
//! declare how many rows it must change, and the whole batch is rolled back if that number differs.
//!
//! Some statements are not allowed in a batch, for example `BEGIN`. Adding such a statement returns no error,
//! so that calls can be chained. Instead, the batch remembers the first such mistake, and returns it as an
//! error when the application commits the batch.

use super::error::{Error, RoundTripError, SqlError};
use super::params::Params;
use super::row::{Executed, Row, RowBatch};
use super::sql::{Control, SqlKind, SqlOutline};
use super::statement::{BEGIN, OutgoingStatement, StatementOrigin, Want, refuse_nul};
use super::value::Value;
use crate::wire::response::ExecResult;

/// List of statements with their parameters. [`Database::commit`](crate::Database::commit) executes them as
/// one transaction, in one round trip.
#[derive(Debug, Default)]
pub struct Batch {
    entries: Vec<BatchEntry>,
    /// Position of the first invalid statement, and the reason why it is invalid.
    mistake: Option<(usize, String)>,
}

#[derive(Debug)]
struct BatchEntry {
    sql: String,
    outline: SqlOutline,
    params: Vec<Value>,
    expected_changes: Option<u64>,
}

/// Result of one statement of a [`Batch`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct BatchResult {
    /// Rows that the statement returned.
    pub rows: Vec<Row>,
    /// Number of rows that the statement changed. This is 0 unless it is an INSERT, UPDATE or DELETE.
    pub rows_affected: u64,
    /// Row id of the last INSERT on the connection, as of the end of this statement.
    pub last_insert_id: i64,
}

/// Error from committing a [`Batch`], with the statement that caused it.
#[derive(Debug, thiserror::Error)]
#[error("{}{error}", statement.map(prefix).unwrap_or_default())]
#[non_exhaustive]
pub struct BatchError {
    /// Position of the statement that failed, counted from 0. `None` if the failure does not belong to one
    /// statement.
    pub statement: Option<usize>,
    /// The underlying error, whose variant also says whether the batch may have been committed.
    pub error: Error,
}

fn prefix(statement: usize) -> String {
    format!("statement {statement} of the batch: ")
}

impl From<BatchError> for Error {
    /// Converts the error, and adds the position of the failed statement to its message.
    fn from(BatchError { statement, error }: BatchError) -> Error {
        let prefix = statement.map(prefix).unwrap_or_default();
        match error {
            Error::Sql(SqlError { code, message }) => {
                Error::Sql(SqlError { code, message: prefix + &message })
            }
            Error::Misuse(text) => Error::Misuse(prefix + &text),
            error => error,
        }
    }
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Batch {
        Batch::default()
    }

    /// Appends one statement. The statement must not begin or end a transaction or a savepoint, and must not
    /// change the state of the connection. An invalid statement is reported when the batch is committed.
    pub fn statement(&mut self, sql: &str, params: impl Params) -> &mut Batch {
        self.push(sql, &params, None)
    }

    /// Appends an INSERT, UPDATE or DELETE that must change exactly `rows` rows. Otherwise the batch is
    /// rolled back, and fails with the code 19 (`SQLITE_CONSTRAINT`).
    pub fn statement_changing(&mut self, rows: u64, sql: &str, params: impl Params) -> &mut Batch {
        self.push(sql, &params, Some(rows))
    }

    pub(crate) fn push(
        &mut self,
        sql: &str,
        params: &impl Params,
        expected_changes: Option<u64>,
    ) -> &mut Batch {
        match BatchEntry::new(sql, params, expected_changes) {
            Ok(entry) => self.entries.push(entry),
            Err(error) => {
                self.mistake.get_or_insert((self.entries.len(), error.to_string()));
            }
        }
        self
    }

    /// Returns the statements to send, with BEGIN before them and COMMIT after them. Fails if an invalid
    /// statement was added.
    pub(crate) fn statements(&self) -> Result<Vec<OutgoingStatement<'_>>, BatchError> {
        if let Some((position, text)) = &self.mistake {
            return Err(BatchError { statement: Some(*position), error: Error::Misuse(text.clone()) });
        }
        let only_reads = self.entries.iter().all(|entry| entry.outline.only_reads);
        let mut statements = Vec::with_capacity(self.entries.len() + 2);
        statements.push(OutgoingStatement::implicit(if only_reads { "BEGIN" } else { BEGIN }, Want::Nothing));
        statements.extend(self.entries.iter().map(|entry| OutgoingStatement {
            params: &entry.params,
            want: Want::Everything,
            origin: StatementOrigin::List,
            expected_changes: entry.expected_changes,
            ..OutgoingStatement::piece((&entry.sql, entry.outline))
        }));
        statements.push(OutgoingStatement::implicit("COMMIT", Want::Nothing));
        Ok(statements)
    }

    /// Builds the error for a failure at this position in [`Batch::statements`], where position 0 is the
    /// added BEGIN.
    pub(crate) fn error(&self, position: Option<usize>, error: Error) -> BatchError {
        let is_of_statement = matches!(error, Error::Sql(_) | Error::Misuse(_));
        let statement = position.and_then(|position| position.checked_sub(1));
        let statement = statement.filter(|statement| is_of_statement && *statement < self.entries.len());
        BatchError { statement, error }
    }

    /// Decodes the received results of all statements.
    pub(crate) fn results(&self, received: Vec<ReceivedResult>) -> Result<Vec<BatchResult>, BatchError> {
        let decode = |(position, ReceivedResult { rows, counters })| {
            let Executed { rows_affected, last_insert_id } = self.executed(position, counters);
            // Use `Error::Decode`, because that variant tells the application that the changes were
            // committed.
            let invalid = |error: RoundTripError| self.error(None, Error::Decode(format!("{error:?}")));
            Ok(BatchResult { rows: rows.into_rows().map_err(invalid)?, rows_affected, last_insert_id })
        };
        received.into_iter().enumerate().map(decode).collect()
    }

    /// Returns the row id and the change count of the statement at `position`. The count is 0 for a statement
    /// that changes no rows, for which SQLite would repeat the count of an earlier statement.
    pub(crate) fn executed(&self, position: usize, counters: ExecResult) -> Executed {
        let changes_rows = self.entries.get(position).is_some_and(|entry| entry.outline.changes_rows);
        ExecResult { rows_affected: if changes_rows { counters.rows_affected } else { 0 }, ..counters }.into()
    }
}

impl BatchEntry {
    fn new(sql: &str, params: &impl Params, expected_changes: Option<u64>) -> Result<BatchEntry, Error> {
        refuse_nul(sql).map_err(RoundTripError::for_read)?;
        let params = params.values(sql)?.into_owned();
        let outline = OutgoingStatement::new(sql, &params, Want::Everything).single()?.outline;
        let problem = if outline.control != Control::None {
            "a batch is one transaction already: leave out BEGIN, COMMIT and savepoints"
        } else if outline.keeps_state || outline.needs_autocommit {
            "it changes the connection, or cannot run in a transaction: execute it alone"
        } else if expected_changes.is_some() && outline.kind != SqlKind::Change {
            "only an INSERT, UPDATE or DELETE can demand a number of changed rows"
        } else {
            return Ok(BatchEntry { sql: sql.into(), outline, params, expected_changes });
        };
        Err(Error::Misuse(problem.into()))
    }
}

/// Undecoded rows of one statement, with the row id and the change count after that statement.
pub(crate) struct ReceivedResult {
    pub(crate) rows: RowBatch,
    pub(crate) counters: ExecResult,
}
