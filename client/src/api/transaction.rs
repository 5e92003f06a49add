//! Provides [`Transaction`], a transaction that stays open across several calls.
//!
//! An open transaction lives in one SQLite connection on the server, so a `Transaction` keeps its pooled
//! socket until it commits or rolls back. If that socket or the leader fails, the server discards the
//! transaction. All later statements then fail, instead of running on a new socket outside the transaction,
//! and the application must start again. [`Database::transaction`] does that automatically.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use super::stream::{RowStream, StreamSocket};
use crate::execution::{ApiKind, SqlCall, SqlSession};
use crate::routing::Database;
use crate::rules::retry::Retry;
use crate::values::sql::{Control, SqlOutline, outline, pieces};
use crate::values::{
    Error, Executed, OutgoingStatement, Params, RoundTripError, Row, RowBatch, Want, at_most_one, refuse_nul,
};

/// Open transaction. Dropping it closes its connection, which rolls it back.
///
/// Nothing is committed before [`Transaction::commit`], so only that method can return [`Error::Unknown`].
/// After [`Error::NotCommitted`], the whole transaction is lost and must be retried from its beginning. The
/// transaction is also lost if you drop the future of a call before it completes.
pub struct Transaction {
    database: Database,
    session: SqlSession,
    /// If set, dropping the transaction moves it into this slot instead of rolling it back.
    owner: Option<TransactionSlot>,
}

/// Slot through which `Database::transaction` gets back the transaction that it has passed by value to the
/// application's closure.
pub(super) type TransactionSlot = Arc<Mutex<Option<Transaction>>>;

impl Drop for Transaction {
    fn drop(&mut self) {
        if let Some(owner) = self.owner.take() {
            let session = std::mem::replace(&mut self.session, SqlSession::new(ApiKind::Transaction));
            *owner.lock() = Some(Transaction { database: self.database.clone(), session, owner: None });
        }
    }
}

impl Transaction {
    /// Begins a transaction with the statement `sql`, using the deadline and the backoff of `retry`.
    pub(crate) async fn begin(
        database: &Database,
        sql: &str,
        retry: &mut Retry,
    ) -> Result<Transaction, Error> {
        let mut session = SqlSession::new(ApiKind::Transaction);
        let mut call = SqlCall::new(database, &mut session);
        std::mem::swap(&mut call.retry, retry);
        call.statement(&OutgoingStatement::implicit(sql, Want::Nothing)).await?;
        std::mem::swap(&mut call.retry, retry);
        drop(call);
        Ok(Transaction { database: database.clone(), session, owner: None })
    }

    /// Prepares the transaction for being passed by value to a closure. If the closure drops the transaction
    /// without ending it, the transaction moves into `owner`.
    pub(super) fn lend(mut self, owner: &TransactionSlot) -> Transaction {
        self.owner = Some(owner.clone());
        self
    }

    /// Executes one statement that returns no rows.
    ///
    /// # Errors
    /// [`Error::Sql`] if SQLite refuses the statement. The transaction then continues without that statement,
    /// unless SQLite has rolled the transaction back. [`Error::NotCommitted`] if the transaction is lost.
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        let values = params.values(sql)?;
        self.statement(OutgoingStatement::new(sql, &values, Want::Nothing).for_counters()?).await?;
        Ok(self.session.last_result.into())
    }

    /// Executes one statement and returns all its rows.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let values = params.values(sql)?;
        let rows = self.statement(OutgoingStatement::new(sql, &values, Want::Everything)).await?;
        rows.into_rows().map_err(RoundTripError::for_read)
    }

    /// Executes one statement, and converts each row to a `T` with [`Row::to`].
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

    /// Executes a statement that must return exactly one row, and converts that row to a `T` with
    /// [`Row::to`].
    ///
    /// # Errors
    /// [`Error::NoRows`] if the result is empty; otherwise as for [`Self::query_optional`].
    pub async fn query_one<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<T, Error> {
        self.query_optional(sql, params).await?.ok_or(Error::NoRows)
    }

    /// Executes a statement that must return at most one row, and converts that row to a `T` with
    /// [`Row::to`]. Returns `None` if the result is empty.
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

    /// Executes one statement and returns its rows as a stream. If you drop the stream before its end, the
    /// next call on this transaction interrupts the statement.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn stream(&mut self, sql: &str, params: impl Params) -> Result<RowStream<'_>, Error> {
        let values = params.values(sql)?;
        let rows = self.statement(OutgoingStatement::new(sql, &values, Want::FirstFrame)).await?;
        Ok(RowStream::new(
            self.session.socket.as_mut().map(StreamSocket::Borrowed),
            rows,
            self.database.timeout,
        ))
    }

    /// Executes SQL text with any number of statements, and discards their rows. If a statement fails, the
    /// statements before it remain part of the transaction.
    ///
    /// # Errors
    /// As for [`Transaction::execute`].
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        let mut call = self.call(&outline(sql))?;
        call.review().await?;
        call.session.check_transaction()?;
        refuse_nul(sql).map_err(RoundTripError::for_read)?;
        for piece in pieces(sql) {
            call.statement(&OutgoingStatement::piece(piece)).await?;
        }
        Ok(())
    }

    /// Commits the transaction.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] and [`Error::Sql`] mean that nothing was committed. [`Error::Unknown`] means
    /// that the response was lost and no leader could determine the outcome. In that case, query the data to
    /// find out whether the transaction was committed.
    pub async fn commit(mut self) -> Result<(), Error> {
        self.end("COMMIT").await
    }

    /// Rolls the transaction back, and returns its connection to the pool. Dropping the transaction also
    /// rolls it back, but closes the connection.
    pub async fn rollback(mut self) {
        // If ROLLBACK fails, the connection is closed, which also rolls the transaction back.
        let _ = self.end("ROLLBACK").await;
    }

    /// Commits or rolls back the transaction according to the `outcome` of the application's closure. Returns
    /// `None`, after a backoff, if the transaction was lost and the closure must run again.
    pub(crate) async fn conclude<T, E: From<Error>>(
        self,
        outcome: Result<T, E>,
        retry: &mut Retry,
    ) -> Option<Result<T, E>> {
        match outcome {
            Ok(value) => match self.commit().await {
                Ok(()) => Some(Ok(value)),
                Err(error) => match retry.after(error).await {
                    Ok(()) => None,
                    Err(error) => Some(Err(error.into())),
                },
            },
            Err(error) if self.is_lost() => {
                let may_retry = retry.pause().await;
                if may_retry { None } else { Some(Err(error)) }
            }
            Err(error) => {
                self.rollback().await;
                Some(Err(error))
            }
        }
    }

    /// Whether the connection has failed or the server has lost its leadership, so that no further statement
    /// can succeed.
    fn is_lost(&self) -> bool {
        self.session.socket.as_ref().is_none_or(|socket| !socket.is_ready() && !socket.is_sending_rows())
    }

    async fn end(&mut self, sql: &str) -> Result<(), Error> {
        self.owner = None;
        SqlCall::new(&self.database, &mut self.session).end_transaction(sql).await
    }

    async fn statement(&mut self, statement: OutgoingStatement<'_>) -> Result<RowBatch, Error> {
        self.call(&statement.single()?.outline)?.statement(&statement).await
    }

    /// Starts a call for SQL text with this outline. Refuses text that would begin or end a transaction.
    fn call(&mut self, outline: &SqlOutline) -> Result<SqlCall<'_>, Error> {
        if outline.control == Control::Boundary {
            return Err(Error::Misuse("use `commit` or `rollback` to end the transaction".into()));
        }
        Ok(SqlCall::new(&self.database, &mut self.session))
    }
}
