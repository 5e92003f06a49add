//! Steps a SQL query and encodes its rows for the client.
//!
//! A result can be much larger than the memory that the node wants to spend on it. [`Query::fill`] therefore
//! produces only about 64 KiB of rows at a time, and encodes them directly into the connection's send buffer.
//! The caller writes that chunk to the socket, and then asks for the next chunk.
//!
//! The encoding is that of [C dqlite], the original C implementation, so that existing drivers understand it.
//! Besides SQLite's five value types, that encoding has types for dates and booleans. This module uses them
//! for columns that are declared as DATE, DATETIME, TIMESTAMP or BOOLEAN.
//!
//! C dqlite loses some values in that encoding. Our own clients therefore ask for *exact values*, which have
//! additional types. For other clients, the node's [`Defaults`] decide whether it loses the same values.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use super::first_reads::RememberedRead;
use super::statement_cache::{CacheTicket, Compiled};
use super::statement_savepoint::StatementSavepoint;
use crate::config::{ANSWER_MEMORY_MAX, COLUMN_NAMES_SIZE_MAX, ROWS_CHUNK_SIZE};
use crate::db::RequestFailure;
use crate::db::fairness::budget::Budget;
use crate::defaults::Defaults;
use crate::sqlite::{self, LockedStatement, SqliteStatement, SqliteStep};
use crate::wire::failure;
use crate::wire::rows::{RowsEnd, RowsFrame};
use crate::wire::tuple::{Unfit, WireValue};
use bytes::BytesMut;
use std::sync::Arc;

/// The declared type of a column, as far as it changes the encoding of the column's values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeclaredType {
    Date,
    Boolean,
    Other,
}

impl DeclaredType {
    fn of(decltype: Option<Vec<u8>>) -> DeclaredType {
        let is = |name: &str| decltype.as_ref().is_some_and(|d| d.eq_ignore_ascii_case(name.as_bytes()));
        if is("DATETIME") || is("DATE") || is("TIMESTAMP") {
            DeclaredType::Date
        } else if is("BOOLEAN") {
            DeclaredType::Boolean
        } else {
            DeclaredType::Other
        }
    }

    /// Converts a value of this column for the wire. A value that does not fit the declared type keeps its
    /// SQLite type, which is possible because each row encodes the types of its values.
    fn value(self, value: sqlite::SqliteValue<'_>) -> WireValue<&[u8]> {
        match (self, value) {
            (DeclaredType::Date, sqlite::SqliteValue::Integer(n)) => WireValue::UnixTime(n),
            (DeclaredType::Date, sqlite::SqliteValue::Text(text)) => WireValue::Iso8601(text),
            (DeclaredType::Date, sqlite::SqliteValue::Null) => WireValue::Iso8601(b""),
            (DeclaredType::Boolean, sqlite::SqliteValue::Integer(n)) => WireValue::Boolean(n),
            (DeclaredType::Boolean, sqlite::SqliteValue::Null) => WireValue::Boolean(0),
            (_, sqlite::SqliteValue::Integer(n)) => WireValue::Integer(n),
            (_, sqlite::SqliteValue::Real(x)) => WireValue::Float(x),
            (_, sqlite::SqliteValue::Text(text)) => WireValue::Text(text),
            (_, sqlite::SqliteValue::Blob(blob)) => WireValue::Blob(blob),
            (_, sqlite::SqliteValue::Null) => WireValue::Null,
        }
    }

    /// Like [`DeclaredType::value`], but NULL and the empty text keep their SQLite types, so that drivers
    /// take neither NULL for false nor an empty date for NULL.
    fn true_value(self, value: sqlite::SqliteValue<'_>) -> WireValue<&[u8]> {
        match value {
            sqlite::SqliteValue::Null | sqlite::SqliteValue::Text([]) => DeclaredType::Other.value(value),
            _ => self.value(value),
        }
    }

    /// Like [`DeclaredType::value`], but preserves three things that C dqlite's protocol loses: the rest of a
    /// text after a NUL, an empty text in a date column (which looks like NULL), and NULL in a BOOLEAN column
    /// (which looks like false).
    fn exact_value(self, value: sqlite::SqliteValue<'_>) -> WireValue<&[u8]> {
        match (self, value) {
            (_, sqlite::SqliteValue::Text(text)) if text.is_empty() || text.contains(&0) => {
                WireValue::exact_text(text)
            }
            (DeclaredType::Boolean, sqlite::SqliteValue::Null) => WireValue::NullBoolean,
            (_, value) => self.value(value),
        }
    }
}

/// The names and declared types of a statement's result columns. Asking SQLite for them costs as much as
/// reading a row, so they are cached with a prepared statement.
#[derive(Default)]
pub struct ResultColumns {
    /// The value of [`SqliteStatement::recompilations`] for which the cached columns are valid.
    recompilations: Option<u32>,
    names: Vec<Vec<u8>>,
    declared: Vec<DeclaredType>,
}

impl ResultColumns {
    fn of(statement: &SqliteStatement) -> Result<ResultColumns, RequestFailure> {
        let mut columns =
            ResultColumns { recompilations: Some(statement.recompilations()), ..ResultColumns::default() };
        let mut size = 0;
        for column in 0..statement.column_count() {
            let name = statement.column_name(column)?;
            size += name.len();
            if size > COLUMN_NAMES_SIZE_MAX {
                return Err(failure::ROW_TOO_LARGE.into());
            }
            columns.names.push(name);
            columns.declared.push(DeclaredType::of(statement.column_decltype(column)?));
        }
        Ok(columns)
    }
}

/// A callback that returns whether the memory budget allows a row of the given size in bytes.
pub(super) type Fits<'a> = dyn FnMut(usize) -> bool + 'a;

/// The result of [`Query::fill`].
#[derive(Debug)]
pub enum Fill {
    /// The statement has ended, and the buffer contains the last frame.
    Done,
    /// The buffer contains enough for one write to the socket, and there are more rows.
    Part,
    /// The statement failed. The buffer contains all complete frames, and not the frame that was under
    /// construction.
    Failed(RequestFailure),
}

/// A running statement that returns rows.
pub struct Query {
    /// The statement, with its parameters bound. Only [`Query::fill`] may step it.
    pub statement: SqliteStatement,
    /// For a prepared statement, the slot of the connection to which the statement is returned when the query
    /// ends.
    pub slot: Option<usize>,
    ticket: Option<Box<CacheTicket>>,
    /// Set if the connection wants to know the reply, to repeat the query later.
    pub(super) remembered: Option<RememberedRead>,
    /// Whether the statement may write, so that the response must wait for the commit.
    pub writes: bool,
    /// Whether the client has asked for exact values, without the lossy conversions of C dqlite's protocol.
    pub is_exact: bool,
    /// Decides about those conversions if the client has not asked for exact values.
    defaults: Defaults,
    /// The savepoint around the statement, if its writes may have to be undone.
    pub undo_point: Option<StatementSavepoint>,
    /// The columns of the result. Before the first step, these are the cached columns of an earlier
    /// execution.
    pub columns: ResultColumns,
    /// The number of rows that were produced so far.
    pub rows: u64,
    /// The result of a step that was made ahead of the next frame, and whose row is not encoded yet. `None`
    /// before the first step.
    stepped: Option<SqliteStep>,
    budget: Arc<Budget>,
}

impl From<Query> for Compiled {
    fn from(Query { statement, columns, ticket, .. }: Query) -> Compiled {
        Compiled { statement, columns, ticket }
    }
}

impl Query {
    /// Creates a query. The statement's parameters must be bound before the first call of [`Query::fill`].
    pub(super) fn new(
        Compiled { statement, columns, ticket }: Compiled,
        slot: Option<usize>,
        budget: Arc<Budget>,
        defaults: Defaults,
    ) -> Query {
        let writes = statement.writes();
        Query {
            statement,
            slot,
            ticket,
            remembered: None,
            writes,
            is_exact: false,
            defaults,
            undo_point: None,
            columns,
            rows: 0,
            stepped: None,
            budget,
        }
    }

    /// Whether this query is a write transaction of its own, so that other clients cannot write until the
    /// query has ended.
    pub fn blocks_writers(&self) -> bool {
        self.undo_point.as_ref().is_some_and(|undo_point| undo_point.commits)
    }

    /// Steps the statement and appends complete ROWS frames to `out`, until the statement ends or there is
    /// enough for a write to the socket. A row that grows beyond [`ANSWER_MEMORY_MAX`] fails the query unless
    /// `fits` accepts its size.
    pub fn fill(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Fill {
        let budget = self.budget.clone();
        let begin = out.len();
        let fill = budget.call(|| self.fill_chunk(out, fits));
        let fill = fill.unwrap_or_else(|refused| Fill::Failed(refused.into()));
        if let Some(read) = self.remembered.take() {
            self.remembered = read.with_reply(&out[begin..], &fill, self.is_exact);
        }
        fill
    }

    fn fill_chunk(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Fill {
        let begin = out.len();
        loop {
            match self.fill_frame(out, fits) {
                Ok(RowsEnd::Done) => return Fill::Done,
                // If there are no more rows, add the last frame at once. The query can then end before the
                // client has read its rows.
                Ok(RowsEnd::Part)
                    if out.len() - begin >= ROWS_CHUNK_SIZE && self.stepped != Some(SqliteStep::Done) =>
                {
                    return Fill::Part;
                }
                Ok(RowsEnd::Part) => {}
                Err(failure) => return Fill::Failed(failure),
            }
        }
    }

    fn fill_frame(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Result<RowsEnd, RequestFailure> {
        // The columns are known only after the first step, because the schema may have changed since the
        // statement was compiled.
        let mut step = match self.stepped.take() {
            Some(step) => step,
            None => self.first_step()?,
        };
        let mut frame = RowsFrame::begin(std::mem::take(out), &self.columns.names);
        let mut run = self.statement.run();
        let end = loop {
            match step {
                SqliteStep::Done => break Ok(RowsEnd::Done),
                SqliteStep::Row => {
                    self.rows += 1;
                    if let Err(error) = encode_row(
                        &run,
                        &self.columns.declared,
                        self.is_exact,
                        &self.defaults,
                        &mut frame,
                        fits,
                    ) {
                        break Err(error);
                    }
                }
            }
            if frame.is_full() {
                break Ok(RowsEnd::Part);
            }
            match run.step() {
                Ok(next) => step = next,
                Err(error) => break Err(error),
            }
        };
        drop(run);
        self.close_frame(frame, end, out)
    }

    fn first_step(&mut self) -> Result<SqliteStep, RequestFailure> {
        let step = self.statement.step()?;
        if self.columns.recompilations != Some(self.statement.recompilations()) {
            self.columns = ResultColumns::of(&self.statement)?;
        }
        Ok(step)
    }

    fn close_frame(
        &mut self,
        frame: RowsFrame,
        end: Result<RowsEnd, sqlite::Error>,
        out: &mut BytesMut,
    ) -> Result<RowsEnd, RequestFailure> {
        let end = match end {
            Ok(end) => end,
            Err(error) => {
                *out = frame.abandon();
                return Err(error.into());
            }
        };
        match frame.finish(end) {
            Ok(buffer) => *out = buffer,
            Err((buffer, unfit)) => {
                *out = buffer;
                return Err(match unfit {
                    Unfit::TooLarge => failure::ROW_TOO_LARGE.into(),
                    Unfit::NoMemory => failure::NO_MEMORY.into(),
                });
            }
        }
        if end == RowsEnd::Part {
            // Step the statement before the next frame starts, as C dqlite does.
            self.stepped = Some(self.statement.step()?);
        }
        Ok(end)
    }
}

fn encode_row(
    run: &LockedStatement<'_>,
    declared: &[DeclaredType],
    is_exact: bool,
    defaults: &Defaults,
    frame: &mut RowsFrame,
    fits: &mut Fits<'_>,
) -> Result<(), sqlite::Error> {
    let mut outcome = Ok(());
    let mut size = 0_usize;
    let refuses_nul = defaults.refuses_cut_texts && !is_exact;
    // Many columns of a row can share one large value inside SQLite, so SQLite's heap limit does not bound
    // the size of the encoded row.
    let mut admit = |value| {
        if let sqlite::SqliteValue::Text(bytes) | sqlite::SqliteValue::Blob(bytes) = value {
            size = size.saturating_add(bytes.len());
        }
        if size > ANSWER_MEMORY_MAX && !fits(size) {
            return Err(sqlite::Error::new(failure::OVER_BUDGET.code as i32, failure::OVER_BUDGET.text));
        }
        if refuses_nul && matches!(value, sqlite::SqliteValue::Text(text) if text.contains(&0)) {
            return Err(sqlite::Error::new(failure::NUL_IN_RESULT.code as i32, failure::NUL_IN_RESULT.text));
        }
        Ok(value)
    };
    frame.row(|row| {
        for (i, declared) in declared.iter().enumerate() {
            let value = run.value(i).and_then(&mut admit).unwrap_or_else(|error| {
                outcome = Err(error);
                sqlite::SqliteValue::Null
            });
            row.push(if is_exact {
                declared.exact_value(value)
            } else if defaults.sends_true_types {
                declared.true_value(value)
            } else {
                declared.value(value)
            });
        }
    });
    outcome
}
