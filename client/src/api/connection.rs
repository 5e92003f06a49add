//! Provides [`Connection`], a dedicated connection to a database that behaves like one SQLite connection.
//!
//! Each call on a [`Database`] may use a different pooled connection, so state such as a PRAGMA setting or a
//! temporary table would not carry over to the next call. A `Connection` has a socket of its own and keeps
//! that state. When the leader changes, it reconnects and restores what it can. State that cannot be
//! restored, such as an open transaction, causes an error rather than a silently wrong result.

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::stream::{RowStream, StreamSocket};
use crate::execution::{ApiKind, SqlCall, SqlSession};
use crate::routing::Database;
use crate::values::{
    Error, Executed, OutgoingStatement, Params, RoundTripError, Row, RowBatch, Want, at_most_one,
};

/// Dedicated connection to a database that behaves like one SQLite connection.
///
/// Settings and temporary tables last from one call to the next. Transactions and savepoints are controlled
/// with SQL statements. The last row id and the change count refer to this connection's own statements.
///
/// ```
/// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
/// use dqlite::params;
///
/// let mut connection = db.connection();
/// connection.execute("PRAGMA foreign_keys = OFF", params![]).await?;
/// connection.execute("BEGIN IMMEDIATE", params![]).await?;
/// connection.execute("DROP TABLE author", params![]).await?;
/// connection.execute("ALTER TABLE new_author RENAME TO author", params![]).await?;
/// connection.execute("COMMIT", params![]).await?;
/// # Ok(())
/// # }
/// ```
///
/// # When the leader changes
/// The next call reconnects, and restores the settings and the last row id. Other state cannot be restored:
///
/// * An open transaction is lost. Every statement returns [`Error::NotCommitted`] until you execute
///   `ROLLBACK`.
/// * Temporary tables, views and triggers and attached databases are lost. If there were any, the next
///   statement returns [`Error::Sql`].
/// * A lost temporary table may have shadowed a table of the same name in the database. Every later statement
///   that would reach the shadowed table also returns [`Error::Sql`], until you create or drop the temporary
///   table again.
/// * The SQL function `changes()` returns [`Error::Sql`] until the next INSERT, UPDATE or DELETE.
///   `total_changes()` restarts at 0.
///
/// # Cancellation
/// Dropping the future of a call closes the socket. This stops the statement, and has the same consequences
/// as a change of the leader. Dropping the connection rolls back an open transaction.
pub struct Connection {
    database: Database,
    session: SqlSession,
}

impl Database {
    /// Returns a dedicated [`Connection`] to this database, which behaves like one SQLite connection. Its
    /// socket is opened by the first call that needs it.
    pub fn connection(&self) -> Connection {
        Connection { database: self.clone(), session: SqlSession::new(ApiKind::Connection) }
    }
}

impl Connection {
    /// Returns the database that this connection belongs to.
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// Sets the timeout of each later call, which includes the search for the leader and all retries.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.database.timeout = timeout;
    }

    /// Returns whether a transaction is open. A lost transaction counts as open until you execute `ROLLBACK`.
    pub fn is_in_transaction(&self) -> bool {
        self.session.is_in_transaction()
    }

    /// Returns whether the open transaction is lost, for example because the leader has changed. All
    /// statements then fail until you execute `ROLLBACK`.
    pub fn is_transaction_lost(&self) -> bool {
        self.session.is_transaction_lost()
    }

    /// Returns the row id of the last INSERT on this connection, or 0 if there was none.
    pub fn last_insert_id(&self) -> i64 {
        self.session.restorable.counters.last_insert_id
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE on this connection changed.
    pub fn changes(&self) -> u64 {
        self.session.restorable.counters.rows_affected
    }

    /// Executes one statement of any kind, and discards its rows.
    ///
    /// # Errors
    /// See [`Error`]. As in SQLite, a transaction stays open after most errors, even after a COMMIT that
    /// fails on a deferred constraint. Use [`Connection::is_in_transaction`] to check.
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.statement(OutgoingStatement::new(sql, &params.values(sql)?, Want::Nothing)).await?;
        Ok(self.session.restorable.counters.into())
    }

    /// Executes one statement of any kind, and returns all its rows.
    ///
    /// # Errors
    /// As for [`Connection::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let rows =
            self.statement(OutgoingStatement::new(sql, &params.values(sql)?, Want::Everything)).await?;
        rows.into_rows().map_err(RoundTripError::for_write)
    }

    /// Executes one statement, and converts each row to a `T` with [`Row::to`].
    ///
    /// # Errors
    /// As for [`Connection::execute`].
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

    /// Executes one statement of any kind, and returns its rows as a stream.
    ///
    /// A statement that writes runs to completion before the stream returns its first row, so all its rows
    /// are held in memory. If you drop the stream before its end, the next call on this connection interrupts
    /// the statement.
    ///
    /// # Errors
    /// As for [`Connection::execute`].
    pub async fn stream(&mut self, sql: &str, params: impl Params) -> Result<RowStream<'_>, Error> {
        let rows = self
            .statement(OutgoingStatement::new(sql, &params.values(sql)?, Want::FirstFrame).for_stream())
            .await?;
        Ok(RowStream::new(
            self.session.socket.as_mut().map(StreamSocket::Borrowed),
            rows,
            self.database.timeout,
        ))
    }

    /// Executes SQL text with any number of statements, and discards their rows.
    ///
    /// Outside a transaction, this works like [`Database::execute_batch`], except that settings last beyond
    /// the call and the text may leave a transaction open.
    ///
    /// # Errors
    /// As for [`Connection::execute`]. Inside a transaction, the statements before the failing one keep their
    /// effect. But a transaction that the text has begun and would have ended is rolled back.
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        SqlCall::new(&self.database, &mut self.session).batch(sql).await
    }

    async fn statement(&mut self, statement: OutgoingStatement<'_>) -> Result<RowBatch, Error> {
        SqlCall::new(&self.database, &mut self.session).statement(&statement.single()?).await
    }
}
