//! Connection that one user has for itself, and that behaves like one SQLite connection although the socket
//! below it is replaced whenever the leader changes. The C client and batches on the pool use it too.
//!
//! `call` executes statements, `batch` plans texts with several of them, and `memory` has what outlives a
//! socket.

mod batch;
mod call;
mod memory;

use std::time::Duration;

use serde::de::DeserializeOwned;

use super::database::{Database, Executed, check_single};
use super::error::{CallError, Error};
use super::params::Params;
use super::pool::Lease;
use super::row::{Pages, Row, at_most_one};
use super::sql::outline;
use super::step::{Step, Want};
use super::stream::{Holder, RowStream};
use super::value::Value;
pub(crate) use batch::BEGIN;
pub(crate) use call::Call;
use memory::{Memory, Temporary};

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
    user: User,
    lease: Option<Box<Lease>>,
    transaction: TransactionState,
    memory: Memory,
    temporary: Temporary,
    /// Whether a call has left the rows of a result to its caller.
    has_stream: bool,
    /// Whether a statement may have changed the connection, so that the pool must not get it back.
    is_changed: bool,
    /// Whether the last call has committed something, or was dropped while it may have done so.
    may_have_committed: bool,
}

/// User of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    /// A program that can ask whether its transaction is still open.
    Rust,
    /// A program that cannot ask. It must end a transaction that SQLite has rolled back.
    C,
    /// One call of [`Database`], with a socket of the pool.
    Pool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TransactionState {
    None,
    Open {
        /// Whether SAVEPOINT has begun it, so that RELEASE can commit.
        is_savepoint: bool,
        has_written: bool,
    },
    /// The transaction has ended with its socket, and the program has not ended it yet.
    Lost,
    /// SQLite has rolled it back, and the program has not ended it yet.
    Aborted,
}

impl Connection {
    pub(crate) fn new(database: Database, user: User) -> Connection {
        Connection {
            database,
            user,
            lease: None,
            transaction: TransactionState::None,
            memory: Memory::default(),
            temporary: Temporary::default(),
            has_stream: false,
            is_changed: false,
            may_have_committed: false,
        }
    }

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
        self.transaction != TransactionState::None
    }

    /// Whether the transaction is lost, so that all statements fail until `ROLLBACK`.
    pub fn is_transaction_lost(&self) -> bool {
        matches!(self.transaction, TransactionState::Lost | TransactionState::Aborted)
    }

    /// Returns the row id of the last INSERT, or 0.
    pub fn last_insert_id(&self) -> i64 {
        self.memory.counters.last_insert_id
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE changed.
    pub fn changes(&self) -> u64 {
        self.memory.counters.rows_affected
    }

    /// Executes one statement of any kind, and drops its rows.
    ///
    /// # Errors
    /// See [`Error`]. As in SQLite, a transaction stays open after most errors, also after a COMMIT that a
    /// deferred constraint refuses: see [`Connection::is_in_transaction`].
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.statement(sql, &params.values(sql)?, Want::Nothing).await?;
        Ok(self.memory.counters.into())
    }

    /// Executes one statement of any kind, and returns all its rows.
    ///
    /// # Errors
    /// As for [`Connection::execute`].
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let pages = self.statement(sql, &params.values(sql)?, Want::Everything).await?;
        pages.into_rows().map_err(CallError::for_write)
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
        let pages = self.statement(sql, &params.values(sql)?, Want::FirstFrame).await?;
        let holder = self.lease.as_deref_mut().map_or(Holder::None, Holder::Borrowed);
        Ok(RowStream::new(holder, pages, self.database.timeout))
    }

    /// Executes a text of any number of statements, and drops their rows. Outside of a transaction, it does
    /// the same as [`Database::execute_batch`], but settings last and a transaction may stay open.
    ///
    /// # Errors
    /// As for [`Connection::execute`]. In a transaction, the statements before the one that fails stay.
    pub async fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        Call::new(self).batch(sql).await
    }

    async fn statement(&mut self, sql: &str, params: &[Value], want: Want) -> Result<Pages, Error> {
        let outline = outline(sql);
        check_single(&outline)?;
        Call::new(self).statement(&Step::new(sql, outline, params, want)).await
    }

    /// Closes the socket, with which an open transaction is lost.
    pub(crate) fn disconnect(&mut self) {
        drop(self.take_lease());
    }

    /// Takes the socket away. The next call connects again.
    pub(crate) fn take_lease(&mut self) -> Option<Box<Lease>> {
        if let TransactionState::Open { .. } = self.transaction {
            self.transaction = TransactionState::Lost;
        }
        self.has_stream = false;
        self.lease.take()
    }

    /// Whether another socket can replace this one without a loss.
    pub(crate) fn is_replaceable(&self) -> bool {
        !self.is_in_transaction() && !self.temporary.exists()
    }

    /// Returns the socket, on which the further rows of the last statement arrive.
    pub(crate) fn lease(&mut self) -> Option<&mut Lease> {
        self.lease.as_deref_mut()
    }

    /// Whether the changes of the last call may be committed.
    pub(crate) fn may_have_committed(&self) -> bool {
        self.may_have_committed
    }

    /// Whether SQLite has rolled the transaction back, and the program has not ended it yet.
    pub(crate) fn is_transaction_aborted(&self) -> bool {
        self.transaction == TransactionState::Aborted
    }

    /// Sets the number of changes to 0 until the next INSERT, UPDATE or DELETE.
    pub(crate) fn clear_changes(&mut self) {
        self.memory.counters.rows_affected = 0;
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let is_clean = self.user == User::Pool && !self.is_changed && !self.is_in_transaction();
        if let Some(lease) = &mut self.lease {
            lease.set_keeps_state(!is_clean);
        }
    }
}
