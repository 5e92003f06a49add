//! Executes a batch: a list of SQL statements that a client sends in one request.
//!
//! A database has one writer at a time. If a client sends a transaction as one request per statement, it
//! holds the write lock during every network round trip, and all other writers wait. A batch can contain the
//! whole transaction, from BEGIN to COMMIT.
//!
//! The server keeps the write lock from one statement of the batch to the next. It normally waits for Raft to
//! commit only at the end of the batch, after it has released the lock. So the transaction delays other
//! writers only for its execution time. The next writers execute during that wait, and their log entries can
//! be synced to disk together with this transaction's entry.
//!
//! The results of the statements are buffered until Raft has committed, because they would otherwise show the
//! client changes that a change of the leader can still undo. The first statement that fails ends the batch,
//! and rolls back a transaction that was started in the batch. [`crate::wire::batch`] describes the messages.

use bytes::BytesMut;

use super::progress::RequestText;
use super::query::{Fill, Fits, Query};
use super::statement_cache::Compiled;
use super::statement_savepoint::StatementEnding;
use super::{DatabaseConnection, bind, proposing};
use crate::config::{ANSWER_MEMORY_MAX, HELD_ROWS_SIZE_MAX};
use crate::db::RequestFailure;
use crate::wire::batch::{self, BatchRequest, BatchStatement};
use crate::wire::failure;
use crate::wire::outcome::Receipt;
use crate::wire::response;

/// The reply to a batch while it is being built.
pub struct BatchReply<'a> {
    /// The session's send buffer, which is empty at the start of the batch.
    pub out: &'a mut BytesMut,
    /// Returns whether the session's memory budget allows a reply of the given size in bytes.
    pub fits: &'a mut (dyn FnMut(usize) -> bool + Send),
    /// Whether the client has asked for exact values, without the lossy conversions of C dqlite's protocol.
    pub is_exact: bool,
}

impl DatabaseConnection {
    /// Executes a batch, and appends a RESULTS frame with the results of all statements to the reply. If a
    /// statement fails, appends a FAILED_AT frame with the statement's position instead, and returns the
    /// error.
    pub async fn exec_batch(
        &mut self,
        batch: BatchRequest,
        mut answer: BatchReply<'_>,
    ) -> Result<(), RequestFailure> {
        let mut statements = batch.peekable();
        let mut may_roll_back = false;
        let mut position = 0;
        let mut outcome = Ok(());
        let start = batch::begin_results(answer.out);
        self.begin_request(RequestText::Uncounted(None));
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
                // Discard the results so far, because they may show changes that will never be committed.
                *answer.out = BytesMut::from(&answer.out[..start]);
                if failed == Some(failure.code) {
                    batch::failed_at(answer.out, position);
                }
                Err(failure)
            }
        }
    }

    /// Executes one statement of the batch and appends its result. `next` is the SQL of the following
    /// statement, and is empty for the last statement.
    async fn exec_listed(
        &mut self,
        BatchStatement { sql, mut params, expected_changes }: BatchStatement,
        next: &[u8],
        answer: &mut BatchReply<'_>,
    ) -> Result<(), RequestFailure> {
        if self.budget.is_spent() {
            self.pause().await?;
        }
        self.progress.continue_with(&sql);
        params.is_exact = answer.is_exact;
        if expected_changes.is_some() && !self.is_in_transaction() {
            return Err(failure::DEMAND_WITHOUT_TRANSACTION.into());
        }
        let mut compiled = self.compile_only_statement(&sql).await?;
        if params.len() != compiled.statement.parameter_count() as usize {
            return Err(failure::BIND_PARAMETERS.into());
        }
        let outcome = if compiled.statement.column_count() == 0 {
            self.exec_statement(&mut compiled.statement, &mut params, next).await
        } else {
            let mut query = self.query_of(compiled, None);
            self.remember_read(&mut query, &params);
            bind(&mut query.statement, &mut params, &self.resources.defaults)?;
            let outcome = Box::pin(self.collect(&mut query, next, answer)).await;
            compiled = Compiled::from(query);
            outcome
        };
        self.cache.keep(compiled);
        outcome?;
        let counters = self.state().ok_or(failure::NO_DATABASE)?.counters;
        if let Some(expected) = expected_changes.filter(|expected| *expected != counters.rows_affected) {
            let text = failure::unexpected_changes(counters.rows_affected, expected);
            return Err(RequestFailure { code: failure::UNEXPECTED_CHANGES.code, text: text.into() });
        }
        response::result(answer.out, counters);
        // Nothing may fail after the last statement, because that statement may have committed the
        // transaction.
        if next.is_empty() { Ok(()) } else { answer.check_size() }
    }

    /// Executes a statement that has result columns, and appends all its rows.
    async fn collect(
        &mut self,
        query: &mut Query,
        next: &[u8],
        answer: &mut BatchReply<'_>,
    ) -> Result<(), RequestFailure> {
        query.is_exact = answer.is_exact;
        self.enter(super::StatementKind::of(&query.statement)).await?;
        self.begin_statement(&query.statement)?;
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
        let ending = if filled.is_ok() { StatementEnding::Keep } else { StatementEnding::Undo };
        let (ending, ended) = self.reset_query(query, ending);
        let code = if next.is_empty() { proposing::code_of_query(ending, true) } else { Receipt::PART };
        self.propose(|| code);
        filled.and(ended)
    }
}

impl BatchReply<'_> {
    /// Fails if the reply is too large to be buffered until the commit.
    fn check_size(&mut self) -> Result<(), RequestFailure> {
        match self.out.len() {
            size if size > HELD_ROWS_SIZE_MAX => Err(failure::RESULTS_TOO_LARGE.into()),
            size if size > ANSWER_MEMORY_MAX && !(self.fits)(size) => Err(failure::OVER_BUDGET.into()),
            _ => Ok(()),
        }
    }
}
