//! Transactions over several calls.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::database::{Executed, Repetition, check_single, execute, returns_rows};
use super::dedicated::BEGIN;
use super::error::{CallError, Cause, Error, SqlError};
use super::params::Params;
use super::pool::Lease;
use super::row::{Pages, Row, at_most_one};
use super::sql::{Control, Outline, outline};
use super::step::{Step, Want};
use super::stream::{Holder, RowStream};

/// Lock of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Read,
    Write,
}

/// Open transaction. Dropping it rolls it back, by closing its connection.
///
/// Until `commit`, nothing of it is committed. Its methods therefore never return [`Error::Unknown`], except
/// [`Transaction::commit`]. After [`Error::NotCommitted`], the transaction is lost as a whole and must be
/// repeated from its beginning. If the future of a call is dropped before it is complete, the transaction is
/// lost too.
pub struct Transaction {
    lease: Lease,
    timeout: Duration,
    /// Whether a statement has failed. SQLite rolls back the whole transaction after some errors.
    is_doubtful: bool,
    /// Whether a statement has changed a setting of the connection.
    keeps_state: bool,
    /// Whether it was committed or rolled back, or an attempt to do so has failed.
    is_ended: bool,
    /// Place to which the transaction returns when it is dropped, instead of being rolled back.
    owner: Option<Owner>,
}

/// Place for a transaction that a function borrows by value.
pub(crate) type Owner = Arc<Mutex<Option<Transaction>>>;

impl Drop for Transaction {
    fn drop(&mut self) {
        let Some(owner) = self.owner.take() else { return };
        if !self.is_ended {
            let Transaction { timeout, is_doubtful, keeps_state, is_ended, .. } = *self;
            let lease = self.lease.take();
            *owner.lock() =
                Some(Transaction { lease, timeout, is_doubtful, keeps_state, is_ended, owner: None });
        }
    }
}

impl Transaction {
    pub(crate) async fn begin(
        mut lease: Lease,
        mode: Mode,
        timeout: Duration,
        deadline: Instant,
    ) -> Result<Transaction, CallError> {
        let sql = match mode {
            Mode::Read => "BEGIN",
            Mode::Write => BEGIN,
        };
        lease.set_keeps_state(true);
        let mut begun = lease.execute(sql, &[], deadline).await;
        if matches!(&begun, Err(CallError::Refused(error)) if error.is_read_only()) {
            // The transaction may only read, for which it needs no lock.
            begun = lease.execute("BEGIN", &[], deadline).await;
        }
        if matches!(begun, Err(CallError::Refused(_))) {
            lease.set_keeps_state(false);
        }
        begun?;
        let is_doubtful = false;
        let keeps_state = false;
        let is_ended = false;
        Ok(Transaction { lease, timeout, is_doubtful, keeps_state, is_ended, owner: None })
    }

    /// Lends the transaction by value. It returns to the owner when it is dropped before its end.
    pub(crate) fn lend(mut self, owner: &Owner) -> Transaction {
        self.owner = Some(owner.clone());
        self
    }

    /// Executes one statement that returns no rows.
    ///
    /// # Errors
    /// [`Error::Sql`] if SQLite refuses the statement; the transaction continues without it, unless SQLite
    /// has rolled it back. [`Error::NotCommitted`] if the transaction is lost.
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        let outline = outline(sql);
        let params = params.values(sql)?;
        if outline.returning {
            return Err(returns_rows());
        }
        let deadline = self.prepare(&outline).await?;
        let result =
            execute(&mut self.lease, &Step::new(sql, outline, &params, Want::Nothing), deadline).await;
        self.judge(result).map(Executed::from)
    }

    /// Executes one statement and returns all its rows.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let values = params.values(sql)?;
        let step = Step::new(sql, outline(sql), &values, Want::Everything);
        let deadline = self.prepare(&step.outline).await?;
        let rows = self.lease.run(&step, deadline).await.and_then(Pages::into_rows);
        self.judge(rows)
    }

    /// Executes one statement and converts its rows, see [`Row::to`].
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn query_as<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        self.query(sql, params).await?.iter().map(Row::to).collect()
    }

    /// Executes one statement and converts its only row, see [`Row::to`].
    ///
    /// # Errors
    /// [`Error::NoRows`] if there is none; otherwise as for [`Self::query_optional`].
    pub async fn query_one<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<T, Error> {
        self.query_optional(sql, params).await?.ok_or(Error::NoRows)
    }

    /// Executes one statement and converts its row if it has one, see [`Row::to`].
    ///
    /// # Errors
    /// [`Error::Decode`] if there are several rows; otherwise as for [`Self::query`].
    pub async fn query_optional<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        at_most_one(&self.query(sql, params).await?)
    }

    /// Executes one statement and returns its rows as a stream. A stream that is dropped before its end is
    /// interrupted by the next call.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn stream(&mut self, sql: &str, params: impl Params) -> Result<RowStream<'_>, Error> {
        let values = params.values(sql)?;
        let step = Step::new(sql, outline(sql), &values, Want::FirstFrame);
        let deadline = self.prepare(&step.outline).await?;
        let pages = self.lease.run(&step, deadline).await;
        // The stream may fail later, without notice to the transaction.
        self.is_doubtful = true;
        let pages = self.judge(pages)?;
        Ok(RowStream::new(Holder::Borrowed(&mut self.lease), pages, self.timeout))
    }

    /// Executes a text of any number of statements, and drops their rows. If one fails, those before it stay
    /// in the transaction.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        let outline = outline(sql);
        let deadline = self.check(&outline).await?;
        if sql.as_bytes().contains(&0) {
            return Err(Error::Misuse("the SQL text contains a NUL".into()));
        }
        let result = self.lease.run_text(sql, deadline).await;
        self.judge(result)
    }

    /// Commits the transaction.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] and [`Error::Sql`] mean that nothing was committed. [`Error::Unknown`] means
    /// that the answer was lost and no leader could tell the outcome: look at the data to find out.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.is_ended = true;
        let mut repetition = Repetition::new(self.timeout);
        self.end_stream(repetition.deadline).await?;
        self.lease.check_idle(repetition.deadline).await.map_err(CallError::for_read)?;
        loop {
            let committed = match self.lease.execute("COMMIT", &[], repetition.deadline).await {
                Err(error) => {
                    let step = Step::implicit("COMMIT", Want::Nothing);
                    self.lease.settle(&step, error, repetition.deadline).await
                }
                committed => committed,
            };
            match committed {
                Ok(_) => {
                    self.lease.set_keeps_state(self.keeps_state);
                    return Ok(());
                }
                // The transaction stays open.
                Err(CallError::Refused(error)) if error.is_temporary() && self.lease.is_ready() => {
                    repetition.after(Error::NotCommitted(Cause::Refused(error))).await?;
                }
                Err(error) => return Err(error.for_write()),
            }
        }
    }

    /// Rolls the transaction back and keeps its connection for others. A transaction that is dropped is
    /// rolled back too, but its connection is closed.
    pub async fn rollback(mut self) {
        self.is_ended = true;
        let deadline = Repetition::new(self.timeout).deadline;
        let is_ready = self.end_stream(deadline).await.is_ok();
        if is_ready && self.lease.execute("ROLLBACK", &[], deadline).await.is_ok() {
            self.lease.set_keeps_state(self.keeps_state);
        }
    }

    /// Checks a statement and the state of the transaction. Returns the deadline of the call.
    async fn prepare(&mut self, outline: &Outline) -> Result<Instant, Error> {
        check_single(outline)?;
        self.check(outline).await
    }

    /// Checks that the transaction is open and stays open with this text. Returns the deadline of the call.
    async fn check(&mut self, outline: &Outline) -> Result<Instant, Error> {
        if outline.control == Control::Boundary {
            return Err(Error::Misuse("use `commit` or `rollback` to end the transaction".into()));
        }
        let deadline = Repetition::new(self.timeout).deadline;
        self.end_stream(deadline).await?;
        if self.is_doubtful {
            self.check_is_open(deadline).await?;
        }
        self.keeps_state |= outline.keeps_state;
        self.lease.note(outline);
        Ok(deadline)
    }

    /// Interrupts a stream that was not read to its end. Returns an error if the transaction is lost.
    async fn end_stream(&mut self, deadline: Instant) -> Result<(), Error> {
        if self.lease.is_sending_rows() {
            let interrupted = self.lease.interrupt(deadline).await;
            self.judge(interrupted)?;
        }
        self.require_ready()
    }

    /// Whether no further statement can succeed, because the connection or the leadership has ended.
    pub(crate) fn is_lost(&self) -> bool {
        !self.lease.is_ready() && !self.lease.is_sending_rows()
    }

    fn require_ready(&self) -> Result<(), Error> {
        if self.lease.is_ready() {
            return Ok(());
        }
        let text = "the transaction is lost, because an earlier call failed or was not completed";
        Err(Error::NotCommitted(Cause::Connection(text.into())))
    }

    /// Checks that an earlier error has not rolled back the transaction: further statements would be
    /// committed one by one.
    async fn check_is_open(&mut self, deadline: Instant) -> Result<(), Error> {
        self.is_doubtful = !self.lease.is_in_transaction(deadline).await.map_err(CallError::for_read)?;
        if self.is_doubtful { Err(Error::Sql(SqlError::rolled_back())) } else { Ok(()) }
    }

    fn judge<T>(&mut self, result: Result<T, CallError>) -> Result<T, Error> {
        self.is_doubtful |= result.is_err();
        result.map_err(CallError::for_read)
    }
}
