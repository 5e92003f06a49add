//! Connection that one user has for itself.

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::stream::{Holder, RowStream};
use crate::execution::{Call, Session, User};
use crate::routing::Database;
use crate::values::{CallError, Error, Executed, Params, Row, RowBatch, Statement, Want, at_most_one};

/// Connection to a database that behaves like one SQLite connection: settings and temporary tables last,
/// transactions and savepoints are SQL statements, and row id and changes are those of its own statements.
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
/// The next call connects again, and restores the settings and the row id. The rest cannot be restored:
///
/// * An open transaction is lost. Every statement returns [`Error::NotCommitted`] until `ROLLBACK`.
/// * If there were temporary tables, views or triggers, or attached databases, the next statement returns
///   [`Error::Sql`]. So does every later one that would reach a table which a temporary one had hidden, until
///   that name is created or dropped again.
/// * The SQL function `changes()` returns [`Error::Sql`] until the next INSERT, UPDATE or DELETE, and
///   `total_changes()` begins at 0.
///
/// Dropping the future of a call closes the socket, which stops the statement and has the same consequences.
/// Dropping the connection rolls an open transaction back.
pub struct Connection {
    database: Database,
    session: Session,
}

impl Database {
    /// Returns a connection of its own that behaves like one SQLite connection. It connects when the first
    /// call needs it.
    pub fn connection(&self) -> Connection {
        Connection { database: self.clone(), session: Session::new(User::Connection) }
    }
}

impl Connection {
    /// Returns the database.
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// Sets the time limit of each call.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.database.timeout = timeout;
    }

    /// Whether a transaction was begun and has not ended. A lost one counts until `ROLLBACK`.
    pub fn is_in_transaction(&self) -> bool {
        self.session.is_in_transaction()
    }

    /// Whether the transaction is lost, so that all statements fail until `ROLLBACK`.
    pub fn is_transaction_lost(&self) -> bool {
        self.session.is_transaction_lost()
    }

    /// Returns the row id of the last INSERT, or 0.
    pub fn last_insert_id(&self) -> i64 {
        self.session.memory.counters.last_insert_id
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE changed.
    pub fn changes(&self) -> u64 {
        self.session.memory.counters.rows_affected
    }

    /// Executes one statement of any kind, and drops its rows.
    ///
    /// # Errors
    /// See [`Error`]. As in SQLite, a transaction stays open after most errors, also after a COMMIT that a
    /// deferred constraint refuses: see [`Connection::is_in_transaction`].
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.statement(Statement::new(sql, &params.values(sql)?, Want::Nothing)).await?;
        Ok(self.session.memory.counters.into())
    }

    /// Executes one statement of any kind, and returns all its rows.
    ///
    /// # Errors
    /// As for [`Connection::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let rows = self.statement(Statement::new(sql, &params.values(sql)?, Want::Everything)).await?;
        rows.into_rows().map_err(CallError::for_write)
    }

    /// Executes one statement and converts its rows, see [`Row::to`].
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

    /// Executes one statement of any kind, and returns its rows as a stream. A statement that writes is
    /// complete before its first row, so its rows are kept in memory. A stream that is dropped before its end
    /// is interrupted by the next call.
    ///
    /// # Errors
    /// As for [`Connection::execute`].
    pub async fn stream(&mut self, sql: &str, params: impl Params) -> Result<RowStream<'_>, Error> {
        let rows =
            self.statement(Statement::new(sql, &params.values(sql)?, Want::FirstFrame).for_stream()).await?;
        Ok(RowStream::new(self.session.socket.as_mut().map(Holder::Borrowed), rows, self.database.timeout))
    }

    /// Executes a text of any number of statements, and drops their rows. Outside of a transaction, it does
    /// the same as [`Database::execute_batch`], but settings last and a transaction may stay open.
    ///
    /// # Errors
    /// As for [`Connection::execute`]. In a transaction, the statements before the one that fails stay.
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        Call::new(&self.database, &mut self.session).batch(sql).await
    }

    async fn statement(&mut self, statement: Statement<'_>) -> Result<RowBatch, Error> {
        Call::new(&self.database, &mut self.session).statement(&statement.single()?).await
    }
}
