//! Runs one API call of the application: sends its statements, and retries them for as long as that is safe.
//!
//! A request can fail because the leader changes or the connection breaks. A read, or a write that was never
//! sent, can simply be retried. But a write whose response is lost may have been committed, and a blind retry
//! could apply it twice. So the client first asks the current leader for the outcome of that request. Every
//! request that executes SQL has an id, which the Raft log entry of its commit carries, so a later leader can
//! look the request up.
//!
//! For example, the client sends an INSERT with the id 107 to the leader S1, which crashes before it
//! responds. The client finds the new leader S2 and sends the request OUTCOME for the id 107:
//!
//! * If S2 finds the id in its log, it returns the row id and the change count, and the call succeeds.
//! * If S2 reports that the request is not committed and never can be, the client retries the INSERT on S2.
//! * If no leader can tell before the deadline, the call fails with `Error::Unknown`.
//!
//! # Structure
//!
//! Each function calls the one below it:
//!
//! ```text
//! statement, batch, commit    entry points for the API types
//!   script                    runs several statements; repeats them from their BEGIN after a failover
//!     run                     runs one statement; retries it with backoff
//!       attempt               connects if necessary, and sends the statement once
//!         settle              after a failure, asks the leader whether the statement was committed
//! ```
//!
//! `Database`, `Transaction`, `Connection` and the C API all use this code. [`super::api_kind`] lists how
//! they differ.

use tokio::task::yield_now;
use tokio::time::Instant;

use super::api_kind::ApiKind;
use super::batch;
use super::connection_state::StatementAction;
use super::session::{ClientTransactionState, SqlSession};
use crate::routing::Database;
use crate::rules::outcome;
use crate::rules::retry::Retry;
use crate::sql_tokens::transactions::ends_own_transaction;
use crate::values::sql::SqlKind;
use crate::values::{
    BEGIN, Batch, BatchError, Cause, Error, OutgoingStatement, ReceivedResult, RoundTripError, RowBatch,
    SqlError, StatementOrigin, Want,
};
use crate::wire::failure::{UNEXPECTED_CHANGES, unexpected_changes};

/// Number of statements after which a batch yields to the runtime, so that its caller can notice an
/// interruption. A `WaitingStream` blocks for each response, so the batch might otherwise never yield.
const STATEMENTS_IN_A_ROW_MAX: usize = 16;

/// How far a call has got. This decides what must be cleaned up if the call is dropped.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CallProgress {
    Idle,
    Running,
    /// The request in flight can commit a transaction.
    Committing,
}

/// One API call on a session, with its deadline.
///
/// If the call is dropped before it completes, it closes the socket. This stops the running statement, and
/// ensures that a half-executed batch cannot be committed later.
pub(crate) struct SqlCall<'a> {
    database: &'a Database,
    pub(crate) session: &'a mut SqlSession,
    pub(crate) retry: Retry,
    progress: CallProgress,
    /// Whether this call has begun the open transaction, so that the application does not know about the
    /// transaction yet.
    owns_transaction: bool,
    /// Position of the statement that `script` sent last.
    position: Option<usize>,
}

impl Drop for SqlCall<'_> {
    fn drop(&mut self) {
        let session = &mut *self.session;
        if self.progress == CallProgress::Idle || session.api == ApiKind::Transaction {
            return;
        }
        let busy = session.socket.as_ref().filter(|socket| !socket.is_ready());
        if self.progress == CallProgress::Committing && busy.is_some_and(|socket| socket.has_sent_statement())
        {
            session.has_committed = true;
            session.temporary.assume_committed();
        }
        if busy.is_some() || session.is_in_transaction() {
            session.disconnect();
        }
        if self.owns_transaction {
            session.transaction = ClientTransactionState::None;
        }
    }
}

impl<'a> SqlCall<'a> {
    pub(crate) fn new(database: &'a Database, session: &'a mut SqlSession) -> SqlCall<'a> {
        session.has_committed = false;
        SqlCall {
            database,
            session,
            retry: Retry::new(database.timeout),
            progress: CallProgress::Idle,
            owns_transaction: false,
            position: None,
        }
    }

    /// Executes one statement, with retries, and returns the rows that the statement asks for.
    pub(crate) async fn statement(&mut self, statement: &OutgoingStatement<'_>) -> Result<RowBatch, Error> {
        self.begin().await?;
        // Wrap a write with RETURNING in a transaction. C dqlite before 1.15.1 does not replicate what a
        // query writes, but it does replicate a transaction around the query. The transaction also ensures
        // that the write is committed only after its rows have arrived.
        let result = if statement.outline.returning && !statement.outline.only_reads && self.owns_transaction
        {
            let results = Box::pin(self.script(&batch::atomically(&[*statement]))).await;
            results.map(|mut results| results.pop().map(|result| result.rows).unwrap_or_default())
        } else {
            self.run(statement).await
        };
        self.end(result)
    }

    /// Executes SQL text with any number of statements, as planned by [`batch::plan`].
    pub(crate) async fn batch(&mut self, sql: &str) -> Result<(), Error> {
        self.begin().await?;
        let result = match batch::plan(sql, self.session.is_in_transaction(), self.session.api) {
            Ok(plan) => match Box::pin(self.at_once(&batch::one_request(&plan))).await {
                Some(result) => result,
                None => Box::pin(self.script(&plan)).await.map(drop),
            },
            Err(error) => Err(error.for_read()),
        };
        self.end(result)
    }

    /// Executes a batch as one transaction. Returns `None` if the transaction is committed but its results
    /// were lost.
    pub(crate) async fn commit(&mut self, batch: &Batch) -> Result<Option<Vec<ReceivedResult>>, BatchError> {
        let parts = batch.statements()?;
        if self.session.is_in_transaction() {
            let text = "a batch is a transaction of its own: end the open one first";
            return Err(batch.error(None, Error::Misuse(text.into())));
        }
        self.begin().await.map_err(|error| batch.error(None, error))?;
        let sent = self.at_once(&parts).await;
        let socket = self.session.socket.as_mut();
        let result = match sent {
            Some(Ok(())) => Ok(socket.and_then(|socket| socket.batch_results.take())),
            Some(Err(error)) => Err(batch.error(socket.and_then(|socket| socket.failed_at.take()), error)),
            None => {
                let results = Box::pin(self.script(&parts)).await;
                results.map(Some).map_err(|error| batch.error(self.position, error))
            }
        };
        self.end(result)
    }

    /// Sends all statements of a transaction in one request.
    ///
    /// Returns `None` if the caller must send the statements one by one instead. That is the case if the
    /// server does not support batch requests. It is also the case if the session has lost a temporary table
    /// or the value of `changes()`, because each statement must then be checked for a use of the lost state.
    async fn at_once(&mut self, parts: &[OutgoingStatement<'_>]) -> Option<Result<(), Error>> {
        if parts.is_empty() || self.session.restorable.lacks_changes || self.session.temporary.has_lost() {
            return None;
        }
        let sent = self.run(&OutgoingStatement::whole(parts)).await;
        let is_old = self.session.socket.as_ref().is_some_and(|socket| !socket.runs_batches());
        if is_old && matches!(sent, Err(Error::Misuse(_))) {
            return None;
        }
        Some(sent.map(drop))
    }

    /// Prepares one statement on the server, which checks its text. Returns the number of its parameters.
    pub(crate) async fn parameters(&mut self, sql: &str) -> Result<usize, Error> {
        self.begin().await?;
        let result = loop {
            match self.prepare(sql).await {
                Err(error) if !self.session.is_in_transaction() => {
                    if let Err(error) = self.retry.after(error).await {
                        break Err(error);
                    }
                }
                result => break result,
            }
        };
        self.end(result)
    }

    /// Cleans up after the previous call without executing a statement. See [`SqlSession::review`].
    pub(crate) async fn review(&mut self) -> Result<(), Error> {
        let result = self.begin().await;
        self.end(result)
    }

    /// Ends the transaction of an [`ApiKind::Transaction`] with COMMIT or ROLLBACK.
    pub(crate) async fn end_transaction(&mut self, sql: &str) -> Result<(), Error> {
        self.session.end_rows(self.retry.deadline).await.map_err(RoundTripError::for_read)?;
        if self.session.transaction == ClientTransactionState::Aborted {
            // Send the statement although SQLite has rolled the transaction back, so that SQLite reports its
            // own error for this case.
            self.session.transaction =
                ClientTransactionState::Open { is_savepoint: false, has_written: true };
        }
        self.run(&OutgoingStatement::implicit(sql, Want::Nothing)).await.map(drop)
    }

    /// Rolls back the open transaction, if there is one. If the ROLLBACK fails, closes the socket, which has
    /// the same effect.
    pub(crate) async fn roll_back(&mut self) {
        let progress = std::mem::replace(&mut self.progress, CallProgress::Running);
        self.owns_transaction = true;
        let rollback = OutgoingStatement::implicit("ROLLBACK", Want::Nothing);
        if self.session.is_transaction_open() && self.attempt(&rollback).await.is_err() {
            self.session.disconnect();
        }
        self.session.transaction = ClientTransactionState::None;
        self.progress = progress;
    }

    async fn begin(&mut self) -> Result<(), Error> {
        self.progress = CallProgress::Running;
        if self.session.socket.as_ref().is_some_and(|socket| !socket.is_ready() || socket.has_failed) {
            let reviewed = Box::pin(self.session.review(self.retry.deadline)).await;
            // Only a `Transaction` depends on this socket. The other users can continue on a new socket, or
            // with the ROLLBACK that ends their lost transaction.
            if self.session.api == ApiKind::Transaction {
                reviewed.map_err(RoundTripError::for_read)?;
            }
        }
        self.owns_transaction = !self.session.is_in_transaction();
        Ok(())
    }

    fn end<T>(&mut self, result: T) -> T {
        self.progress = CallProgress::Idle;
        result
    }

    async fn prepare(&mut self, sql: &str) -> Result<usize, Error> {
        self.session.check_transaction()?;
        if self.session.socket.is_none() {
            self.session.connect(self.database, self.retry.deadline).await?;
        }
        let (router, peer, connection) = self.session.connected().parts();
        let count = router.supervise(peer, self.retry.deadline, connection.parameters(sql)).await;
        self.session.close_if_ended(count.as_ref().err());
        count.map_err(RoundTripError::for_read)
    }

    /// Executes statements in order until one of them fails. If a transaction that began among these
    /// statements is lost, retries from the start of that transaction.
    ///
    /// Returns the results of the statements that want rows. All such statements must belong to one
    /// transaction.
    async fn script(&mut self, statements: &[OutgoingStatement<'_>]) -> Result<Vec<ReceivedResult>, Error> {
        let mut next = 0;
        let mut start = None;
        let mut wanted = Vec::new();
        while let Some(statement) = statements.get(next) {
            if !self.session.is_in_transaction() {
                start = Some((next, self.session.restorable.clone()));
                self.owns_transaction = true;
            }
            if (next + 1) % STATEMENTS_IN_A_ROW_MAX == 0 {
                yield_now().await;
            }
            let is_late = next > 0 && Instant::now() >= self.retry.deadline;
            let result =
                if is_late { Err(Error::NotCommitted(Cause::Timeout)) } else { self.run(statement).await };
            self.position = Some(next);
            let counters = self.session.restorable.counters;
            let error = match result
                .and_then(|rows| check_changes(statement, counters.rows_affected).map(|()| rows))
            {
                Ok(rows) => {
                    if statement.want.has_rows() {
                        wanted.push(ReceivedResult { rows, counters });
                    }
                    next += 1;
                    continue;
                }
                Err(error) => error,
            };
            let Some((first, memory)) = start.take().filter(|(first, _)| *first < next) else {
                return Err(self.explain(error));
            };
            let is_for_program =
                statements[first].origin != StatementOrigin::Client && !self.session.api.is_pooled();
            if is_for_program && !matches!(error, Error::NotCommitted(_) | Error::Unknown(_)) {
                self.leave_failed_script(&statements[first..]).await;
                return Err(self.explain(error));
            }
            self.roll_back().await;
            if let Err(error) = self.retry.after(error).await {
                return Err(self.explain(error));
            }
            if self.session.socket.is_none() || self.session.restorable.settings != memory.settings {
                self.session.disconnect();
                self.session.restorable = memory;
            }
            next = first;
            wanted.clear();
        }
        if self.session.api.is_pooled() && self.session.is_in_transaction() {
            self.roll_back().await;
            let text = "the batch has left a transaction open, which was rolled back: add COMMIT, or use \
                `connection()`";
            return Err(self.explain(Error::Misuse(text.into())));
        }
        Ok(wanted)
    }

    /// Handles the transaction of a failed script. `statements` start with the application's own BEGIN or
    /// SAVEPOINT. If they would have ended the transaction, it is rolled back, as a node does for a text in
    /// one request. Otherwise it stays open as in SQLite, unless the error has rolled it back.
    async fn leave_failed_script(&mut self, statements: &[OutgoingStatement<'_>]) {
        let text: String = statements.iter().map(|statement| statement.sql).collect();
        if self.session.is_transaction_lost() {
            self.session.transaction = ClientTransactionState::None;
        } else if self.session.is_transaction_open() && ends_own_transaction(text.as_bytes()) {
            self.roll_back().await;
            self.session.accepts_rollback = true;
        }
    }

    /// Adjusts the error of a batch whose earlier statements are already committed. Such an error must not
    /// claim that nothing has changed.
    fn explain(&self, error: Error) -> Error {
        const PARTLY: &str = "earlier statements of the batch are committed";
        match error {
            error if !self.session.has_committed => error,
            Error::Sql(SqlError { code, message }) => {
                Error::Sql(SqlError { code, message: format!("{message}; {PARTLY}") })
            }
            Error::Misuse(text) => Error::Misuse(format!("{text}; {PARTLY}")),
            Error::NotCommitted(cause) => Error::Unknown(Cause::Connection(format!("{cause}; {PARTLY}"))),
            error => error,
        }
    }

    /// Executes one statement, and retries it for as long as that is safe and the deadline allows.
    async fn run(&mut self, statement: &OutgoingStatement<'_>) -> Result<RowBatch, Error> {
        let mut statement = *statement;
        let kind = statement.outline.kind;
        if std::mem::take(&mut self.session.accepts_rollback) && kind == SqlKind::Rollback {
            return Ok(RowBatch::default());
        }
        if kind == SqlKind::Begin && self.session.transaction == ClientTransactionState::Aborted {
            self.session.transaction = ClientTransactionState::None;
            self.owns_transaction = true;
        }
        loop {
            let was_in_transaction = self.session.is_in_transaction();
            let error = match self.attempt(&statement).await {
                Ok(rows) => return Ok(rows),
                Err(error) => error,
            };
            if self.session.is_transaction_lost() && matches!(kind, SqlKind::Commit | SqlKind::Rollback) {
                self.session.transaction = ClientTransactionState::None;
                return if kind == SqlKind::Rollback { Ok(RowBatch::default()) } else { Err(error) };
            }
            let wants_lock = statement.origin == StatementOrigin::Client && statement.sql == BEGIN;
            if wants_lock && error.sql().is_some_and(SqlError::is_read_only) {
                // This connection may not write, so BEGIN IMMEDIATE is refused. The transaction can still
                // read, which needs no write lock.
                statement = OutgoingStatement::implicit("BEGIN", Want::Nothing);
                continue;
            }
            if was_in_transaction && !self.retries_in_transaction(&statement, &error) {
                return Err(error);
            }
            if !was_in_transaction && !self.session.api.keeps_connection_state() {
                // Give up the socket, so that other calls can use its place in the pool during the backoff.
                self.session.socket = None;
            }
            self.retry.after(error).await?;
        }
    }

    /// Whether a failed statement can be retried without restarting its transaction.
    fn retries_in_transaction(&self, statement: &OutgoingStatement<'_>, error: &Error) -> bool {
        let Some(refusal) = error.sql() else { return false };
        let is_worth_it = match self.session.api {
            ApiKind::Transaction => statement.outline.kind == SqlKind::Commit && refusal.is_temporary(),
            _ => statement.outline.statements == 1 && refusal.is_busy(),
        };
        let is_ready = self.session.socket.as_ref().is_some_and(|socket| socket.is_ready());
        is_worth_it && is_ready && self.session.is_transaction_open()
    }

    /// Executes a statement once, after connecting if the session has no socket.
    async fn attempt(&mut self, statement: &OutgoingStatement<'_>) -> Result<RowBatch, Error> {
        self.session.check_transaction()?;
        let deadline = self.retry.deadline;
        let is_fresh = self.session.socket.is_none();
        if is_fresh {
            self.session.connect(self.database, deadline).await?;
        }
        if let StatementAction::Skip = self.session.admit(statement)? {
            return Ok(RowBatch::default());
        }
        if self.session.can_commit(statement) {
            if let Err(error) = self.session.connected().check_idle(is_fresh, deadline).await {
                return Err(Box::pin(self.session.note_failure(error, false, deadline)).await);
            }
            self.progress = CallProgress::Committing;
        }
        match self.session.connected().run(statement, deadline).await {
            Ok(rows) => {
                let can_commit = self.end_request();
                self.session.note_success(statement, can_commit, deadline).await;
                Ok(rows)
            }
            Err(error) => {
                Box::pin(self.resolve_outcome(statement, error)).await.map(|()| RowBatch::default())
            }
        }
    }

    /// Records that the request is no longer in flight. Returns whether the request was one that can commit.
    fn end_request(&mut self) -> bool {
        std::mem::replace(&mut self.progress, CallProgress::Running) == CallProgress::Committing
    }

    /// Determines the true result of a statement that ended with `error`. If the statement may have been
    /// committed, asks the leader for its outcome.
    ///
    /// A statement that turns out to be committed has no rows to return. A statement with RETURNING runs
    /// inside a transaction, so its rows arrive before the request that commits.
    async fn resolve_outcome(
        &mut self,
        statement: &OutgoingStatement<'_>,
        mut error: RoundTripError,
    ) -> Result<(), Error> {
        let deadline = self.retry.deadline;
        let is_in_doubt = self.progress == CallProgress::Committing && error.is_in_doubt();
        let ticket = if is_in_doubt { self.session.connected().give_up() } else { None };
        if let Some(ticket) = ticket {
            let told = self.database.pool.router.ask_outcome(ticket, deadline).await;
            error = match outcome::resolve_outcome(statement, error, told) {
                Ok((counters, refusal)) => {
                    self.session.connected().note_commit(counters);
                    let Some(refusal) = refusal else {
                        self.end_request();
                        self.session.note_success(statement, true, deadline).await;
                        self.session.disconnect();
                        return Ok(());
                    };
                    // The statement failed, but committed some of its changes, as with `INSERT OR FAIL`.
                    self.session.restorable.count(counters, true);
                    RoundTripError::Refused(refusal)
                }
                Err(error) => error,
            };
        }
        let can_commit = self.end_request();
        Err(self.session.note_failure(error, can_commit, deadline).await)
    }
}

/// Fails if a statement has changed a different number of rows than it expects. The error is the one that the
/// server returns for the same case in a batch request.
fn check_changes(statement: &OutgoingStatement<'_>, found: u64) -> Result<(), Error> {
    let Some(expected) = statement.expected_changes.filter(|expected| *expected != found) else {
        return Ok(());
    };
    Err(Error::Sql(SqlError::new(UNEXPECTED_CHANGES.code, unexpected_changes(found, expected).as_bytes())))
}
