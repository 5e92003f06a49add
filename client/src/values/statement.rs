//! Defines [`OutgoingStatement`], the internal form of SQL text on its way from the public API to the server.
//!
//! The layers that send and retry a statement need more than its text and parameters. They must know what the
//! statement does, to decide whether a retry is safe. They must know which results the caller wants, to
//! choose the request. And they must know whether the application wrote the statement, or whether the client
//! added it, like the BEGIN around a batch. An `OutgoingStatement` carries all of this, so the text is
//! analysed only once.

use super::error::{Error, RoundTripError};
use super::sql::{ParsedPragma, SqlKind, SqlOutline, outline};
use super::value::Value;
use crate::wire::failure::ROWS_YIELDED;

/// Statement with which the client begins its own transactions. It takes the write lock at once, because
/// upgrading a read transaction later could fail.
pub(crate) const BEGIN: &str = "BEGIN IMMEDIATE";

/// The part of a statement's result that the caller waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Want {
    /// Only the row id and the change count. The server refuses a statement that returns rows.
    Counters,
    /// Nothing. Any rows are read and discarded.
    Nothing,
    /// The first frame of rows. The caller then reads the other frames or interrupts the statement.
    FirstFrame,
    /// All rows.
    Everything,
}

impl Want {
    pub(crate) fn has_rows(self) -> bool {
        matches!(self, Want::FirstFrame | Want::Everything)
    }
}

/// Says where a statement comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StatementOrigin {
    /// Single statement that the application has passed.
    Application,
    /// Piece of SQL text with several statements. Such a piece is not worth preparing.
    Batch,
    /// Statement of a `Batch`. The application gets its row id and change count along with its rows.
    List,
    /// Statement that the client has added by itself, such as BEGIN or COMMIT.
    Client,
}

/// SQL text that is sent as one request: a single statement, or a run of statements that return no rows.
#[derive(Clone, Copy)]
pub(crate) struct OutgoingStatement<'a> {
    pub(crate) sql: &'a str,
    pub(crate) outline: SqlOutline,
    pub(crate) params: &'a [Value],
    pub(crate) want: Want,
    pub(crate) origin: StatementOrigin,
    /// Number of rows that the statement must change.
    pub(crate) expected_changes: Option<u64>,
    /// If not empty, this value stands for one batch request with all these statements, which form a
    /// transaction.
    pub(crate) parts: &'a [OutgoingStatement<'a>],
}

impl<'a> OutgoingStatement<'a> {
    /// Analyses a statement that the application has passed.
    pub(crate) fn new(sql: &'a str, params: &'a [Value], want: Want) -> OutgoingStatement<'a> {
        OutgoingStatement {
            params,
            want,
            origin: StatementOrigin::Application,
            ..OutgoingStatement::piece((sql, outline(sql)))
        }
    }

    /// Wraps a piece of a longer SQL text, whose outline is already known.
    pub(crate) fn piece((sql, outline): (&'a str, SqlOutline)) -> OutgoingStatement<'a> {
        let origin = StatementOrigin::Batch;
        OutgoingStatement {
            sql,
            outline,
            params: &[],
            want: Want::Nothing,
            origin,
            expected_changes: None,
            parts: &[],
        }
    }

    /// Wraps the statements of a whole transaction, so that they are sent in one request. The session treats
    /// the result as a single statement that commits.
    pub(crate) fn whole(parts: &'a [OutgoingStatement<'a>]) -> OutgoingStatement<'a> {
        let writes =
            parts.iter().any(|part| part.origin != StatementOrigin::Client && !part.outline.only_reads);
        // Only statements up to the first change depend on the connection's earlier counters. Later
        // statements read the counters that the batch itself has set.
        let first_change = parts.iter().position(|part| part.outline.changes_rows);
        let early = first_change.map_or(parts, |position| &parts[..=position]);
        let outline = SqlOutline {
            statements: 1,
            reads_changes: early.iter().any(|part| part.outline.reads_changes),
            reads_row_id: early.iter().any(|part| part.outline.reads_row_id),
            kind: if writes { SqlKind::Other } else { SqlKind::Read },
            changes_rows: parts.iter().any(|part| part.outline.changes_rows),
            ..SqlOutline::default()
        };
        OutgoingStatement { parts, ..OutgoingStatement::piece(("", outline)) }
    }

    /// Creates a statement that the client adds by itself.
    pub(crate) fn implicit(sql: &'a str, want: Want) -> OutgoingStatement<'a> {
        OutgoingStatement { origin: StatementOrigin::Client, ..OutgoingStatement::new(sql, &[], want) }
    }

    /// Checks that the text is exactly one statement, and that all its JSON parameters could be serialized.
    pub(crate) fn single(self) -> Result<OutgoingStatement<'a>, Error> {
        #[cfg(feature = "serde_json")]
        super::types::json::refuse_unwritable(self.params)?;
        match self.outline.statements {
            1 => Ok(self),
            count => Err(Error::Misuse(format!("expected one statement, found {count}"))),
        }
    }

    /// Makes the statement ask only for the row id and the change count. If a PRAGMA returns a row anyway,
    /// that row is discarded. RETURNING is refused, because C dqlite would keep the statement's write lock.
    pub(crate) fn for_counters(self) -> Result<OutgoingStatement<'a>, Error> {
        if self.outline.returning {
            return Err(Error::Misuse(format!("{}: use `query`", ROWS_YIELDED.text)));
        }
        let has_row = self.outline.yields_rows && ParsedPragma::parse(self.sql).is_some();
        Ok(OutgoingStatement { want: if has_row { Want::Nothing } else { Want::Counters }, ..self })
    }

    /// Adapts the statement for streaming. A read asks only for its first frame. A write asks for all rows,
    /// because it commits only after its last row.
    pub(crate) fn for_stream(self) -> OutgoingStatement<'a> {
        OutgoingStatement {
            want: if self.outline.only_reads { Want::FirstFrame } else { Want::Everything },
            ..self
        }
    }
}

/// Refuses SQL text with a NUL character, at which the server would silently truncate the text.
pub(crate) fn refuse_nul(sql: &str) -> Result<(), RoundTripError> {
    if sql.contains('\0') {
        Err(RoundTripError::Misuse("the SQL text contains a NUL".into()))
    } else {
        Ok(())
    }
}
