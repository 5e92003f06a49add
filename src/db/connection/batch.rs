//! Requests with a list of statements: see [`crate::wire::batch`].
//!
//! The connection keeps the lane from one statement to the next, and waits for commits only at the end. So a
//! transaction in one request costs other writers no more than its execution, and shares its sync with them.

use bytes::BytesMut;

use super::progress::Text;
use super::query::{Columns, Fill, Fits, Query};
use super::undo_point::Ending;
use super::{DatabaseConnection, bind, proposing};
use crate::config::{ANSWER_MEMORY_MAX, HELD_ROWS_SIZE_MAX};
use crate::db::Failure;
use crate::sqlite::{self, Statement};
use crate::wire::batch::{self, Batch, BatchStatement};
use crate::wire::failure;
use crate::wire::outcome::Receipt;
use crate::wire::response;

/// Number of statements of batches that a connection keeps compiled.
const COMPILED_MAX: usize = 32;
/// Longest text of such a statement, in bytes.
const COMPILED_TEXT_MAX: usize = 4 << 10;

/// Statement that is kept for later batches, which name it by its text.
pub(super) struct Compiled {
    sql: Box<[u8]>,
    schema_version: u64,
    statement: Statement,
    columns: Columns,
}

/// Response to a batch while it grows.
pub struct BatchAnswer<'a> {
    /// Buffer of the session, which is empty at first.
    pub out: &'a mut BytesMut,
    /// Function that decides whether there is memory for a response of this size in bytes.
    pub fits: &'a mut (dyn FnMut(usize) -> bool + Send),
    /// Whether the client has asked for exact values.
    pub is_exact: bool,
}

impl DatabaseConnection {
    /// Executes a batch, and appends RESULTS. If a statement fails, appends FAILED_AT instead.
    pub async fn exec_batch(&mut self, batch: Batch, mut answer: BatchAnswer<'_>) -> Result<(), Failure> {
        let mut statements = batch.peekable();
        let mut may_roll_back = false;
        let mut position = 0;
        let mut outcome = Ok(());
        let start = batch::begin_results(answer.out);
        self.begin_request(Text::Uncounted(b""));
        while let Some(statement) = statements.next() {
            may_roll_back |= !self.is_in_transaction();
            let next = statements.peek().map_or(&[][..], |next| &next.sql);
            outcome = self.exec_listed(statement, next, &mut answer).await;
            if outcome.is_err() {
                break;
            }
            position += 1;
        }
        if outcome.is_err() && may_roll_back && self.is_in_transaction() {
            self.roll_back();
        }
        let failed = outcome.as_ref().err().map(|failure| failure.code);
        match self.finish(outcome).await {
            Ok(_) => Ok(batch::end_results(answer.out, start).map_err(|_| failure::TOO_BIG)?),
            Err(failure) => {
                // The results may show changes that will never be committed.
                *answer.out = BytesMut::from(&answer.out[..start]);
                if failed == Some(failure.code) {
                    batch::failed_at(answer.out, position);
                }
                Err(failure)
            }
        }
    }

    /// Executes one statement, which `next` follows, and appends its result.
    async fn exec_listed(
        &mut self,
        BatchStatement { sql, mut params, expected_changes }: BatchStatement,
        next: &[u8],
        answer: &mut BatchAnswer<'_>,
    ) -> Result<(), Failure> {
        if self.budget.is_spent() {
            self.pause().await?;
        }
        self.progress.continue_with(&sql);
        params.is_exact = answer.is_exact;
        if expected_changes.is_some() && !self.is_in_transaction() {
            return Err(failure::DEMAND_WITHOUT_TRANSACTION.into());
        }
        let mut compiled = self.compiled(&sql).await?;
        if params.len() != compiled.statement.parameter_count() as usize {
            return Err(failure::BIND_PARAMETERS.into());
        }
        let outcome = if compiled.statement.column_count() == 0 {
            self.exec_statement(&mut compiled.statement, &mut params, next).await
        } else {
            bind(&mut compiled.statement, &mut params)?;
            let mut query = Query::new(compiled.statement, None, self.budget.clone());
            query.columns = compiled.columns;
            let outcome = Box::pin(self.collect(&mut query, next, answer)).await;
            compiled.statement = query.statement;
            compiled.columns = query.columns;
            outcome
        };
        self.keep(compiled);
        outcome?;
        let counters = self.state().ok_or(failure::NO_DATABASE)?.counters;
        if let Some(expected) = expected_changes.filter(|expected| *expected != counters.rows_affected) {
            let text = failure::unexpected_changes(counters.rows_affected, expected);
            return Err(Failure { code: failure::UNEXPECTED_CHANGES.code, text: text.into() });
        }
        response::result(answer.out, counters);
        // Nothing may fail after the last statement, which may have committed.
        if next.is_empty() { Ok(()) } else { answer.check_size() }
    }

    /// Executes a statement that has columns, and appends all its rows.
    async fn collect(
        &mut self,
        query: &mut Query,
        next: &[u8],
        answer: &mut BatchAnswer<'_>,
    ) -> Result<(), Failure> {
        query.is_exact = answer.is_exact;
        self.enter(query.writes).await?;
        self.begin_undo_point(query)?;
        let filled = loop {
            let held = answer.out.len();
            let fits: &mut Fits<'_> = &mut |size| (answer.fits)(held.saturating_add(size));
            match (query.fill(answer.out, fits), answer.check_size()) {
                (Fill::Failed(failure), _) | (_, Err(failure)) => break Err(failure),
                (Fill::Done, Ok(())) => break Ok(()),
                (Fill::Part, Ok(())) => {}
            }
        };
        let ending = if filled.is_ok() { Ending::Keep } else { Ending::Undo };
        let (ending, ended) = self.reset_query(query, ending);
        let code = if next.is_empty() { proposing::code_of_query(ending, true) } else { Receipt::PART };
        self.propose(|| code);
        filled.and(ended)
    }

    /// Returns the statement with this text, which it compiles unless it has kept it.
    async fn compiled(&mut self, sql: &[u8]) -> Result<Compiled, Failure> {
        let schema_version = self.database.vfs.schema_version();
        if let Some(position) = self.compiled.iter().rposition(|compiled| *compiled.sql == *sql) {
            let compiled = self.compiled.remove(position);
            if compiled.schema_version == schema_version {
                return Ok(compiled);
            }
        }
        let (statement, tail_offset) = Box::pin(self.compile_confirmed(sql)).await?;
        let statement = statement.ok_or(failure::EMPTY_STATEMENT)?;
        if sqlite::has_statement(&sql[tail_offset..]) {
            return Err(failure::NONEMPTY_TAIL.into());
        }
        // A pragma that takes effect while it is compiled must be compiled each time.
        let is_kept = sql.len() <= COMPILED_TEXT_MAX && !statement.acts();
        let sql = if is_kept { sql.into() } else { Box::default() };
        Ok(Compiled { sql, schema_version, statement: self.acting(statement)?, columns: Columns::default() })
    }

    fn keep(&mut self, compiled: Compiled) {
        if compiled.sql.is_empty() || self.sqlite.is_none() {
            return;
        }
        if self.compiled.len() >= COMPILED_MAX {
            self.compiled.remove(0);
        }
        self.compiled.push(compiled);
    }

    /// Rolls back a transaction that the client does not know, and so would never end.
    fn roll_back(&mut self) {
        let is_done =
            self.sqlite().is_ok_and(|sqlite| self.budget.end_call(|| sqlite.execute(b"ROLLBACK")).is_ok());
        if !is_done && self.is_in_transaction() {
            self.close_sqlite();
        }
        self.propose(|| Receipt::PART);
    }
}

impl BatchAnswer<'_> {
    /// Fails if the response is too large to be held until the commit.
    fn check_size(&mut self) -> Result<(), Failure> {
        match self.out.len() {
            size if size > HELD_ROWS_SIZE_MAX => Err(failure::RESULTS_TOO_LARGE.into()),
            size if size > ANSWER_MEMORY_MAX && !(self.fits)(size) => Err(failure::OVER_BUDGET.into()),
            _ => Ok(()),
        }
    }
}
