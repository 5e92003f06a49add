//! Transactions over several calls.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::stream::{Holder, RowStream};
use crate::execution::{Call, Session, User};
use crate::routing::Database;
use crate::rules::retry::Retry;
use crate::values::sql::{Control, Outline, outline, pieces};
use crate::values::{
    CallError, Error, Executed, Params, Row, RowBatch, Statement, Want, at_most_one, refuse_nul,
};

/// Open transaction. Dropping it rolls it back, by closing its connection.
///
/// Until `commit`, nothing of it is committed. Its methods therefore never return [`Error::Unknown`], except
/// [`Transaction::commit`]. After [`Error::NotCommitted`], the transaction is lost as a whole and must be
/// retried from its beginning. If the future of a call is dropped before it is complete, the transaction is
/// lost too.
pub struct Transaction {
    database: Database,
    session: Session,
    /// Place to which the transaction returns when it is dropped, instead of being rolled back.
    owner: Option<Owner>,
}

/// Place for a transaction that a function borrows by value.
pub(super) type Owner = Arc<Mutex<Option<Transaction>>>;

impl Drop for Transaction {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            let session = std::mem::replace(&mut self.session, Session::new(User::Transaction));
            *owner.lock() = Some(Transaction { database: self.database.clone(), session, owner: None });
        }
    }
}

impl Transaction {
    /// Begins a transaction with this statement, within the time and the backoff of `retry`.
    pub(crate) async fn begin(
        database: &Database,
        sql: &str,
        retry: &mut Retry,
    ) -> Result<Transaction, Error> {
        let mut session = Session::new(User::Transaction);
        let mut call = Call::new(database, &mut session);
        std::mem::swap(&mut call.retry, retry);
        call.statement(&Statement::implicit(sql, Want::Nothing)).await?;
        std::mem::swap(&mut call.retry, retry);
        drop(call);
        Ok(Transaction { database: database.clone(), session, owner: None })
    }

    /// Lends the transaction by value. It returns to the owner when it is dropped before its end.
    pub(super) fn lend(mut self, owner: &Owner) -> Transaction {
        self.owner = Some(owner.clone());
        self
    }

    /// Executes one statement that returns no rows.
    ///
    /// # Errors
    /// [`Error::Sql`] if SQLite refuses the statement; the transaction continues without it, unless SQLite
    /// has rolled it back. [`Error::NotCommitted`] if the transaction is lost.
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        let values = params.values(sql)?;
        self.statement(Statement::new(sql, &values, Want::Nothing).for_counters()?).await?;
        Ok(self.session.last_result.into())
    }

    /// Executes one statement and returns all its rows.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let values = params.values(sql)?;
        let rows = self.statement(Statement::new(sql, &values, Want::Everything)).await?;
        rows.into_rows().map_err(CallError::for_read)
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
        let rows = self.statement(Statement::new(sql, &values, Want::FirstFrame)).await?;
        Ok(RowStream::new(self.session.socket.as_mut().map(Holder::Borrowed), rows, self.database.timeout))
    }

    /// Executes a text of any number of statements, and drops their rows. If one fails, those before it stay
    /// in the transaction.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        let mut call = self.call(&outline(sql))?;
        call.review().await?;
        call.session.check_transaction()?;
        refuse_nul(sql).map_err(CallError::for_read)?;
        for piece in pieces(sql) {
            call.statement(&Statement::piece(piece)).await?;
        }
        Ok(())
    }

    /// Commits the transaction.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] and [`Error::Sql`] mean that nothing was committed. [`Error::Unknown`] means
    /// that the answer was lost and no leader could tell the outcome: look at the data to find out.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.end("COMMIT").await
    }

    /// Rolls the transaction back and keeps its connection for others. A transaction that is dropped is
    /// rolled back too, but its connection is closed.
    pub async fn rollback(mut self) {
        // After a failure the connection is closed, which has the same effect.
        let _ = self.end("ROLLBACK").await;
    }

    /// Ends the transaction of a function according to its outcome. Returns `None`, after a backoff, if the
    /// function must run again.
    pub(crate) async fn conclude<T, E: From<Error>>(
        self,
        outcome: Result<T, E>,
        retry: &mut Retry,
    ) -> Option<Result<T, E>> {
        match outcome {
            Ok(value) => match self.commit().await {
                Ok(()) => Some(Ok(value)),
                Err(error) => retry.after(error).await.err().map(|error| Err(error.into())),
            },
            Err(error) if self.is_lost() => (!retry.pause().await).then_some(Err(error)),
            Err(error) => {
                self.rollback().await;
                Some(Err(error))
            }
        }
    }

    /// Whether no further statement can succeed, because the connection or the leadership has ended.
    fn is_lost(&self) -> bool {
        self.session.socket.as_ref().is_none_or(|socket| !socket.is_ready() && !socket.is_sending_rows())
    }

    async fn end(&mut self, sql: &str) -> Result<(), Error> {
        self.owner = None;
        Call::new(&self.database, &mut self.session).end_transaction(sql).await
    }

    async fn statement(&mut self, statement: Statement<'_>) -> Result<RowBatch, Error> {
        self.call(&statement.single()?.outline)?.statement(&statement).await
    }

    /// Begins a call with a text that leaves the transaction open.
    fn call(&mut self, outline: &Outline) -> Result<Call<'_>, Error> {
        if outline.control == Control::Boundary {
            return Err(Error::Misuse("use `commit` or `rollback` to end the transaction".into()));
        }
        Ok(Call::new(&self.database, &mut self.session))
    }
}
