//! One call of a program: executes its statements, retries them as long as that is safe, and settles a commit
//! whose answer is lost.
//!
//! ```text
//! statement, batch, commit    what the program asks for
//!   script                    several statements; retries a transaction that begins among them
//!     run                     one statement; retries it
//!       attempt               connects and sends it once
//!         settle              asks the leader if it may have committed
//! ```
//!
//! `Database`, `Transaction`, `Connection` and the C client share this path; [`super::user`] has what
//! differs.

use tokio::task::yield_now;
use tokio::time::Instant;

use super::batch;
use super::memory::Admission;
use super::session::{Session, TransactionState};
use super::user::User;
use crate::routing::Database;
use crate::rules::outcome;
use crate::rules::retry::Retry;
use crate::values::sql::Kind;
use crate::values::{
    BEGIN, Batch, BatchError, CallError, Cause, Error, Origin, Received, RowBatch, SqlError, Statement, Want,
};
use crate::wire::failure::{UNEXPECTED_CHANGES, unexpected_changes};

/// Number of statements after which a batch lets its caller look for an interruption. A socket that waits for
/// its answers itself gives no occasion for that.
const STATEMENTS_IN_A_ROW_MAX: usize = 16;

/// Progress of a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Idle,
    Running,
    /// The request that is under way can commit.
    Committing,
}

/// Call on a session, with its deadline. If it is dropped before its end, it closes the socket, so that the
/// statement stops and half a batch cannot be committed.
pub(crate) struct Call<'a> {
    database: &'a Database,
    pub(crate) session: &'a mut Session,
    pub(crate) retry: Retry,
    progress: Progress,
    /// Whether the open transaction was begun by this call, so that the program does not know it yet.
    owns_transaction: bool,
    /// Position of the statement that a script has sent last.
    position: Option<usize>,
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let session = &mut *self.session;
        if self.progress == Progress::Idle || session.user == User::Transaction {
            return;
        }
        let busy = session.socket.as_ref().filter(|socket| !socket.is_ready());
        if self.progress == Progress::Committing && busy.is_some_and(|socket| socket.has_sent_statement()) {
            session.has_committed = true;
            session.temporary.assume_committed();
        }
        if busy.is_some() || session.is_in_transaction() {
            session.disconnect();
        }
        if self.owns_transaction {
            session.transaction = TransactionState::None;
        }
    }
}

impl<'a> Call<'a> {
    pub(crate) fn new(database: &'a Database, session: &'a mut Session) -> Call<'a> {
        session.has_committed = false;
        Call {
            database,
            session,
            retry: Retry::new(database.timeout),
            progress: Progress::Idle,
            owns_transaction: false,
            position: None,
        }
    }

    /// Executes one statement.
    pub(crate) async fn statement(&mut self, statement: &Statement<'_>) -> Result<RowBatch, Error> {
        self.begin().await?;
        // C servers before 1.15.1 do not replicate what a query writes, but the transaction around it. It
        // also ensures that nothing is committed whose rows do not arrive.
        let result = if statement.outline.returning && !statement.outline.only_reads && self.owns_transaction
        {
            let results = Box::pin(self.script(&batch::atomically(&[*statement]))).await;
            results.map(|mut results| results.pop().map(|result| result.rows).unwrap_or_default())
        } else {
            self.run(statement).await
        };
        self.end(result)
    }

    /// Executes a text of any number of statements.
    pub(crate) async fn batch(&mut self, sql: &str) -> Result<(), Error> {
        self.begin().await?;
        let result = match batch::plan(sql, self.session.is_in_transaction(), self.session.user) {
            Ok(plan) => match Box::pin(self.at_once(&batch::one_request(&plan))).await {
                Some(result) => result,
                None => Box::pin(self.script(&plan)).await.map(drop),
            },
            Err(error) => Err(error.for_read()),
        };
        self.end(result)
    }

    /// Executes a batch as one transaction. Returns `None` if it is committed, but its results are lost.
    pub(crate) async fn commit(&mut self, batch: &Batch) -> Result<Option<Vec<Received>>, BatchError> {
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

    /// Sends the statements of a transaction in one request. Returns `None` if they must be sent one by one:
    /// to an old server, or because the session has lost something for which it checks each statement.
    async fn at_once(&mut self, parts: &[Statement<'_>]) -> Option<Result<(), Error>> {
        if parts.is_empty() || self.session.memory.lacks_changes || self.session.temporary.has_lost() {
            return None;
        }
        let sent = self.run(&Statement::whole(parts)).await;
        let is_old = self.session.socket.as_ref().is_some_and(|socket| !socket.runs_batches());
        (!is_old || !matches!(sent, Err(Error::Misuse(_)))).then(|| sent.map(drop))
    }

    /// Lets the server check one statement. Returns the number of its parameters.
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

    /// Only deals with what the last call has left: see [`Session::review`].
    pub(crate) async fn review(&mut self) -> Result<(), Error> {
        let result = self.begin().await;
        self.end(result)
    }

    /// Ends the transaction of a [`User::Transaction`] with COMMIT or ROLLBACK.
    pub(crate) async fn end_transaction(&mut self, sql: &str) -> Result<(), Error> {
        self.session.end_rows(self.retry.deadline).await.map_err(CallError::for_read)?;
        if self.session.transaction == TransactionState::Aborted {
            // SQLite has its own error for this.
            self.session.transaction = TransactionState::Open { is_savepoint: false, has_written: true };
        }
        self.run(&Statement::implicit(sql, Want::Nothing)).await.map(drop)
    }

    /// Ends the transaction, if there is one, and closes the socket if nothing else helps.
    pub(crate) async fn roll_back(&mut self) {
        let progress = std::mem::replace(&mut self.progress, Progress::Running);
        self.owns_transaction = true;
        let rollback = Statement::implicit("ROLLBACK", Want::Nothing);
        if self.session.is_transaction_open() && self.attempt(&rollback).await.is_err() {
            self.session.disconnect();
        }
        self.session.transaction = TransactionState::None;
        self.progress = progress;
    }

    async fn begin(&mut self) -> Result<(), Error> {
        self.progress = Progress::Running;
        if self.session.socket.as_ref().is_some_and(|socket| !socket.is_ready() || socket.has_failed) {
            let reviewed = Box::pin(self.session.review(self.retry.deadline)).await;
            // The others may go on with another socket, or with the ROLLBACK of the lost transaction.
            if self.session.user == User::Transaction {
                reviewed.map_err(CallError::for_read)?;
            }
        }
        self.owns_transaction = !self.session.is_in_transaction();
        Ok(())
    }

    fn end<T>(&mut self, result: T) -> T {
        self.progress = Progress::Idle;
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
        count.map_err(CallError::for_read)
    }

    /// Executes statements until one fails. Retries a transaction that begins among them if it is lost.
    /// Returns the results of the statements that want rows, all of which must be in one transaction.
    async fn script(&mut self, statements: &[Statement<'_>]) -> Result<Vec<Received>, Error> {
        let mut next = 0;
        let mut start = None;
        let mut wanted = Vec::new();
        while let Some(statement) = statements.get(next) {
            if !self.session.is_in_transaction() {
                start = Some((next, self.session.memory.clone()));
                self.owns_transaction = true;
            }
            if (next + 1) % STATEMENTS_IN_A_ROW_MAX == 0 {
                yield_now().await;
            }
            let is_late = next > 0 && Instant::now() >= self.retry.deadline;
            let result =
                if is_late { Err(Error::NotCommitted(Cause::Timeout)) } else { self.run(statement).await };
            self.position = Some(next);
            let counters = self.session.memory.counters;
            let error = match result
                .and_then(|rows| check_changes(statement, counters.rows_affected).map(|()| rows))
            {
                Ok(rows) => {
                    wanted.extend(statement.want.has_rows().then_some(Received { rows, counters }));
                    next += 1;
                    continue;
                }
                Err(error) => error,
            };
            let Some((first, memory)) = start.take().filter(|(first, _)| *first < next) else {
                return Err(self.explain(error));
            };
            let is_for_program = statements[first].origin != Origin::Client && !self.session.user.is_pooled();
            if is_for_program && !matches!(error, Error::NotCommitted(_) | Error::Unknown(_)) {
                // As in SQLite, the transaction stays open unless the error has ended it.
                if self.session.is_transaction_lost() {
                    self.session.transaction = TransactionState::None;
                }
                return Err(self.explain(error));
            }
            self.roll_back().await;
            if let Err(error) = self.retry.after(error).await {
                return Err(self.explain(error));
            }
            if self.session.socket.is_none() || self.session.memory.settings != memory.settings {
                self.session.disconnect();
                self.session.memory = memory;
            }
            next = first;
            wanted.clear();
        }
        if self.session.user.is_pooled() && self.session.is_in_transaction() {
            self.roll_back().await;
            let text = "the batch has left a transaction open, which was rolled back: add COMMIT, or use \
                `connection()`";
            return Err(self.explain(Error::Misuse(text.into())));
        }
        Ok(wanted)
    }

    /// Returns the error of a batch, which must not claim that nothing has changed if a part is committed.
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

    /// Executes a statement, and retries it as long as that is safe.
    async fn run(&mut self, statement: &Statement<'_>) -> Result<RowBatch, Error> {
        let mut statement = *statement;
        let kind = statement.outline.kind;
        if kind == Kind::Begin && self.session.transaction == TransactionState::Aborted {
            self.session.transaction = TransactionState::None;
            self.owns_transaction = true;
        }
        loop {
            let was_in_transaction = self.session.is_in_transaction();
            let error = match self.attempt(&statement).await {
                Ok(rows) => return Ok(rows),
                Err(error) => error,
            };
            if self.session.is_transaction_lost() && matches!(kind, Kind::Commit | Kind::Rollback) {
                self.session.transaction = TransactionState::None;
                return if kind == Kind::Rollback { Ok(RowBatch::default()) } else { Err(error) };
            }
            let wants_lock = statement.origin == Origin::Client && statement.sql == BEGIN;
            if wants_lock && error.sql().is_some_and(SqlError::is_read_only) {
                // The transaction may only read, for which it needs no lock.
                statement = Statement::implicit("BEGIN", Want::Nothing);
                continue;
            }
            if was_in_transaction && !self.retries_in_transaction(&statement, &error) {
                return Err(error);
            }
            if !was_in_transaction && !self.session.user.has_memory() {
                // Other calls get the connection meanwhile.
                self.session.socket = None;
            }
            self.retry.after(error).await?;
        }
    }

    /// Whether a statement that has failed can be retried in its transaction.
    fn retries_in_transaction(&self, statement: &Statement<'_>, error: &Error) -> bool {
        let Some(refusal) = error.sql() else { return false };
        let is_worth_it = match self.session.user {
            User::Transaction => statement.outline.kind == Kind::Commit && refusal.is_temporary(),
            _ => statement.outline.statements == 1 && refusal.is_busy(),
        };
        let is_ready = self.session.socket.as_ref().is_some_and(|socket| socket.is_ready());
        is_worth_it && is_ready && self.session.is_transaction_open()
    }

    /// Executes a statement once.
    async fn attempt(&mut self, statement: &Statement<'_>) -> Result<RowBatch, Error> {
        self.session.check_transaction()?;
        let deadline = self.retry.deadline;
        let is_fresh = self.session.socket.is_none();
        if is_fresh {
            self.session.connect(self.database, deadline).await?;
        }
        if let Admission::Skip = self.session.admit(statement)? {
            return Ok(RowBatch::default());
        }
        if self.session.can_commit(statement) {
            if let Err(error) = self.session.connected().check_idle(is_fresh, deadline).await {
                return Err(Box::pin(self.session.note_failure(error, false, deadline)).await);
            }
            self.progress = Progress::Committing;
        }
        match self.session.connected().run(statement, deadline).await {
            Ok(rows) => {
                let can_commit = self.end_request();
                self.session.note_success(statement, can_commit, deadline).await;
                Ok(rows)
            }
            Err(error) => Box::pin(self.settle(statement, error)).await.map(|()| RowBatch::default()),
        }
    }

    /// Notes that the request is not under way any more. Returns whether it could commit.
    fn end_request(&mut self) -> bool {
        std::mem::replace(&mut self.progress, Progress::Running) == Progress::Committing
    }

    /// Returns the true result of a statement that has ended with an error, although it may have committed.
    /// It has no rows then: those of RETURNING arrive before the commit.
    async fn settle(&mut self, statement: &Statement<'_>, mut error: CallError) -> Result<(), Error> {
        let deadline = self.retry.deadline;
        let is_in_doubt = self.progress == Progress::Committing && error.is_in_doubt();
        let ticket = if is_in_doubt { self.session.connected().give_up() } else { None };
        if let Some(ticket) = ticket {
            let told = self.database.pool.router.ask_outcome(ticket, deadline).await;
            error = match outcome::settle(statement, error, told) {
                Ok((counters, refusal)) => {
                    self.session.connected().note_commit(counters);
                    let Some(refusal) = refusal else {
                        self.end_request();
                        self.session.note_success(statement, true, deadline).await;
                        self.session.disconnect();
                        return Ok(());
                    };
                    // The statement has failed and kept some changes.
                    self.session.memory.count(counters, true);
                    CallError::Refused(refusal)
                }
                Err(error) => error,
            };
        }
        let can_commit = self.end_request();
        Err(self.session.note_failure(error, can_commit, deadline).await)
    }
}

/// Fails as the server does in a batch, if a statement has changed another number of rows than it demands.
fn check_changes(statement: &Statement<'_>, found: u64) -> Result<(), Error> {
    let Some(expected) = statement.expected_changes.filter(|expected| *expected != found) else {
        return Ok(());
    };
    Err(Error::Sql(SqlError::new(UNEXPECTED_CHANGES.code, unexpected_changes(found, expected).as_bytes())))
}
