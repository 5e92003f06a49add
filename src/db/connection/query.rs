//! Query whose rows are encoded directly into the send buffer.

use super::undo_point::UndoPoint;
use crate::config::{ANSWER_MEMORY_MAX, COLUMN_NAMES_SIZE_MAX, ROWS_CHUNK_SIZE};
use crate::db::Failure;
use crate::db::fairness::budget::Budget;
use crate::sqlite::{self, Run, Statement, Step};
use crate::wire::failure;
use crate::wire::rows::{RowsEnd, RowsFrame};
use crate::wire::tuple::{Unfit, Value};
use bytes::BytesMut;
use std::sync::Arc;

/// Declared type of a column. It changes the encoding of some values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Declared {
    Date,
    Boolean,
    Other,
}

impl Declared {
    fn of(decltype: Option<Vec<u8>>) -> Declared {
        let is = |name: &str| decltype.as_ref().is_some_and(|d| d.eq_ignore_ascii_case(name.as_bytes()));
        if is("DATETIME") || is("DATE") || is("TIMESTAMP") {
            Declared::Date
        } else if is("BOOLEAN") {
            Declared::Boolean
        } else {
            Declared::Other
        }
    }

    /// Converts a value of the column. Values that do not fit the declared type keep the type of SQLite,
    /// because the type is encoded in each row.
    fn value(self, value: sqlite::Value<'_>) -> Value<&[u8]> {
        match (self, value) {
            (Declared::Date, sqlite::Value::Integer(n)) => Value::UnixTime(n),
            (Declared::Date, sqlite::Value::Text(text)) => Value::Iso8601(text),
            (Declared::Date, sqlite::Value::Null) => Value::Iso8601(b""),
            (Declared::Boolean, sqlite::Value::Integer(n)) => Value::Boolean(n),
            (Declared::Boolean, sqlite::Value::Null) => Value::Boolean(0),
            (_, sqlite::Value::Integer(n)) => Value::Integer(n),
            (_, sqlite::Value::Real(x)) => Value::Float(x),
            (_, sqlite::Value::Text(text)) => Value::Text(text),
            (_, sqlite::Value::Blob(blob)) => Value::Blob(blob),
            (_, sqlite::Value::Null) => Value::Null,
        }
    }

    /// Does the same without the three losses of C's protocol: the rest of a text after a NUL, an empty text
    /// in a column of dates, and NULL in a BOOLEAN column.
    fn exact_value(self, value: sqlite::Value<'_>) -> Value<&[u8]> {
        match (self, value) {
            (_, sqlite::Value::Text(text)) if text.is_empty() || text.contains(&0) => Value::exact_text(text),
            (Declared::Boolean, sqlite::Value::Null) => Value::NullBoolean,
            (_, value) => self.value(value),
        }
    }
}

/// Names and declared types of the columns of a statement. Asking SQLite for them costs as much as reading a
/// row, so a prepared statement keeps them.
#[derive(Default)]
pub struct Columns {
    /// Value of [`Statement::recompilations`] for which they are valid.
    recompilations: Option<u32>,
    names: Vec<Vec<u8>>,
    declared: Vec<Declared>,
}

impl Columns {
    fn of(statement: &Statement) -> Result<Columns, Failure> {
        let mut columns = Columns { recompilations: Some(statement.recompilations()), ..Columns::default() };
        let mut size = 0;
        for column in 0..statement.column_count() {
            let name = statement.column_name(column)?;
            size += name.len();
            if size > COLUMN_NAMES_SIZE_MAX {
                return Err(failure::ROW_TOO_LARGE.into());
            }
            columns.names.push(name);
            columns.declared.push(Declared::of(statement.column_decltype(column)?));
        }
        Ok(columns)
    }
}

/// Function that decides whether there is memory for a row of this size in bytes.
pub(super) type Fits<'a> = dyn FnMut(usize) -> bool + 'a;

/// Result of [`Query::fill`].
#[derive(Debug)]
pub enum Fill {
    /// The last frame is complete, and the statement has ended.
    Done,
    /// The buffer contains enough for one write to the socket. There are more rows.
    Part,
    /// The statement failed. The buffer contains all complete frames, and not the frame that was under
    /// construction.
    Failed(Failure),
}

/// Running statement that returns rows.
pub struct Query {
    /// Statement with bound parameters. Only [`Query::fill`] steps it.
    pub statement: Statement,
    /// Slot of a prepared statement, to which it must be returned.
    pub slot: Option<usize>,
    /// Whether the statement may write, so that the response must wait for the commit.
    pub writes: bool,
    /// Whether the client has asked for exact values.
    pub is_exact: bool,
    /// Savepoint of a statement that may have to be undone.
    pub undo_point: Option<UndoPoint>,
    /// Columns of the result, or of an earlier one before the first step.
    pub columns: Columns,
    /// Number of rows so far.
    pub rows: u64,
    /// Result of the last step if its row is not encoded yet. `None` before the first step.
    stepped: Option<Step>,
    budget: Arc<Budget>,
}

impl Query {
    /// Creates a query. The parameters of the statement must be bound.
    pub fn new(statement: Statement, slot: Option<usize>, budget: Arc<Budget>) -> Query {
        let writes = statement.writes();
        Query {
            statement,
            slot,
            writes,
            is_exact: false,
            undo_point: None,
            columns: Columns::default(),
            rows: 0,
            stepped: None,
            budget,
        }
    }

    /// Whether other clients cannot write before this query has ended.
    pub fn blocks_writers(&self) -> bool {
        self.undo_point.as_ref().is_some_and(|undo_point| undo_point.commits)
    }

    /// Steps the statement and appends complete ROWS frames to `out`, until they are worth a write to the
    /// socket. Before a row grows beyond [`ANSWER_MEMORY_MAX`], `fits` must accept its size in bytes.
    pub fn fill(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Fill {
        let budget = self.budget.clone();
        budget.call(|| self.fill_chunk(out, fits)).unwrap_or_else(|refused| Fill::Failed(refused.into()))
    }

    fn fill_chunk(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Fill {
        let begin = out.len();
        loop {
            match self.fill_frame(out, fits) {
                Ok(RowsEnd::Done) => return Fill::Done,
                // If there are no more rows, the last frame follows at once, so that the query can end before
                // the client has read its rows.
                Ok(RowsEnd::Part)
                    if out.len() - begin >= ROWS_CHUNK_SIZE && self.stepped != Some(Step::Done) =>
                {
                    return Fill::Part;
                }
                Ok(RowsEnd::Part) => {}
                Err(failure) => return Fill::Failed(failure),
            }
        }
    }

    fn fill_frame(&mut self, out: &mut BytesMut, fits: &mut Fits<'_>) -> Result<RowsEnd, Failure> {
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
                Step::Done => break Ok(RowsEnd::Done),
                Step::Row => {
                    self.rows += 1;
                    if let Err(error) =
                        encode_row(&run, &self.columns.declared, self.is_exact, &mut frame, fits)
                    {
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

    fn first_step(&mut self) -> Result<Step, Failure> {
        let step = self.statement.step()?;
        if self.columns.recompilations != Some(self.statement.recompilations()) {
            self.columns = Columns::of(&self.statement)?;
        }
        Ok(step)
    }

    fn close_frame(
        &mut self,
        frame: RowsFrame,
        end: Result<RowsEnd, sqlite::Error>,
        out: &mut BytesMut,
    ) -> Result<RowsEnd, Failure> {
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
            // As in C, the statement is stepped before the next frame begins.
            self.stepped = Some(self.statement.step()?);
        }
        Ok(end)
    }
}

fn encode_row(
    run: &Run<'_>,
    declared: &[Declared],
    is_exact: bool,
    frame: &mut RowsFrame,
    fits: &mut Fits<'_>,
) -> Result<(), sqlite::Error> {
    let mut outcome = Ok(());
    let mut size = 0_usize;
    // Many columns may share one value in SQLite, so the limit of its heap is none for the row.
    let mut admit = |value| {
        if let sqlite::Value::Text(bytes) | sqlite::Value::Blob(bytes) = value {
            size = size.saturating_add(bytes.len());
        }
        if size > ANSWER_MEMORY_MAX && !fits(size) {
            return Err(sqlite::Error::new(failure::OVER_BUDGET.code as i32, failure::OVER_BUDGET.text));
        }
        Ok(value)
    };
    frame.row(|row| {
        for (i, declared) in declared.iter().enumerate() {
            let value = run.value(i).and_then(&mut admit).unwrap_or_else(|error| {
                outcome = Err(error);
                sqlite::Value::Null
            });
            row.push(if is_exact { declared.exact_value(value) } else { declared.value(value) });
        }
    });
    outcome
}
