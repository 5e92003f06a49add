//! Provides a blocking form of the client, for applications without an async runtime.
//!
//! ```no_run
//! use dqlite::{Client, blocking, params};
//!
//! # fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let db = blocking::Database::new(Client::new(["10.0.0.1:9001"]).database("app"))?;
//! db.execute("INSERT INTO visits(at) VALUES (datetime())", params![])?;
//! let visits: Vec<i64> = db.query_as("SELECT count(*) FROM visits", params![])?;
//! # Ok(())
//! # }
//! ```
//!
//! Each type here wraps the async type of the same name together with a single-threaded runtime. Each method
//! blocks the calling thread until the async method of the same name has completed. See the async types for
//! details and errors.
//!
//! An application that embeds a server can start and stop its `Node` with `start_blocking` and
//! `stop_blocking`, and can wrap the node's databases in the same way.
//!
//! # Panics
//! The blocking methods panic when they are called from inside an async runtime. Use the async types there.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use super::{Batch, BatchError, BatchResult, Error, Executed, Params, Row, Watch};
use crate::rules::retry::Retry;
use crate::values::BEGIN;

/// Blocking form of [`Database`](crate::Database), which documents the methods and their errors.
///
/// Clones are cheap, and several threads may use them at the same time. No background thread is started: the
/// calling thread does all the work.
#[derive(Clone)]
pub struct Database {
    database: super::Database,
    runtime: Arc<Runtime>,
}

/// Blocking form of [`Transaction`](crate::Transaction), which documents the methods and their errors.
/// Dropping the transaction before its commit rolls it back.
pub struct Transaction {
    transaction: super::Transaction,
    runtime: Arc<Runtime>,
}

/// Blocking form of [`Connection`](crate::Connection), which documents the methods and their errors.
pub struct Connection {
    connection: super::Connection,
    runtime: Arc<Runtime>,
}

impl Database {
    /// Wraps a database handle from a client or a node. Pass a handle whose client no async code has used,
    /// because each connection belongs to the runtime that opened it.
    ///
    /// # Errors
    /// Returns the error of the operating system if the process has no file descriptors left.
    pub fn new(database: super::Database) -> io::Result<Database> {
        crate::host::occupy_standard_descriptors();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Database { database, runtime: Arc::new(runtime) })
    }

    /// Returns a handle of the same database that reads with a different [`ReadMode`](crate::ReadMode).
    pub fn with_read_mode(&self, mode: super::ReadMode) -> Database {
        Database { database: self.database.with_read_mode(mode), runtime: self.runtime.clone() }
    }

    /// Returns a dedicated connection to this database, which behaves like one SQLite connection.
    pub fn connection(&self) -> Connection {
        Connection { connection: self.database.connection(), runtime: self.runtime.clone() }
    }

    /// Executes one statement that returns no rows, and commits it.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.database.execute(sql, params))
    }

    /// Executes SQL text with several statements as one transaction. Text with its own BEGIN and COMMIT runs
    /// as written.
    pub fn execute_batch(&self, sql: &str) -> Result<(), Error> {
        self.runtime.block_on(self.database.execute_batch(sql))
    }

    /// Executes the statements of a batch as one transaction, in one round trip.
    pub fn commit(&self, batch: &Batch) -> Result<Option<Vec<BatchResult>>, BatchError> {
        self.runtime.block_on(self.database.commit(batch))
    }

    /// Executes one statement and returns all its rows.
    pub fn query(&self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        self.runtime.block_on(self.database.query(sql, params))
    }

    /// Executes one statement, and converts each row to a `T`.
    pub fn query_as<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.database.query_as(sql, params))
    }

    /// Executes a statement that must return exactly one row, and converts that row to a `T`.
    pub fn query_one<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.database.query_one(sql, params))
    }

    /// Executes a statement that must return at most one row, and converts that row to a `T`.
    pub fn query_optional<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.database.query_optional(sql, params))
    }

    /// Applies the migrations that the database does not have yet, and returns how many this call has
    /// applied.
    pub fn migrate<S: AsRef<str>>(&self, migrations: &[(i64, S)]) -> Result<usize, Error> {
        self.runtime.block_on(self.database.migrate(migrations))
    }

    /// Waits for a commit that `watch` has not seen yet.
    pub fn changed(&self, watch: &mut Watch) -> Result<(), Error> {
        self.runtime.block_on(self.database.changed(watch))
    }

    /// Works like [`Database::changed`], but returns `false` if nothing is committed within `limit`.
    pub fn changed_within(&self, watch: &mut Watch, limit: Duration) -> Result<bool, Error> {
        self.runtime.block_on(self.database.changed_within(watch, limit))
    }

    /// Runs `body` in a write transaction, and commits the transaction if `body` succeeds. If the transaction
    /// is lost without being committed, `body` runs again, until the timeout.
    pub fn transaction<T, E: From<Error>>(
        &self,
        mut body: impl FnMut(&mut Transaction) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut retry = Retry::new(self.database.timeout);
        loop {
            let transaction =
                self.runtime.block_on(super::Transaction::begin(&self.database, BEGIN, &mut retry))?;
            let mut tx = Transaction { transaction, runtime: self.runtime.clone() };
            let outcome = body(&mut tx);
            if let Some(result) = self.runtime.block_on(tx.transaction.conclude(outcome, &mut retry)) {
                return result;
            }
        }
    }

    /// Begins a write transaction, which holds the write lock of the database until it ends.
    pub fn begin(&self) -> Result<Transaction, Error> {
        let transaction = self.runtime.block_on(self.database.begin())?;
        Ok(Transaction { transaction, runtime: self.runtime.clone() })
    }

    /// Begins a read transaction, whose statements all see the same state of the database.
    pub fn begin_read(&self) -> Result<Transaction, Error> {
        let transaction = self.runtime.block_on(self.database.begin_read())?;
        Ok(Transaction { transaction, runtime: self.runtime.clone() })
    }
}

impl Connection {
    /// Executes one statement of any kind, and discards its rows.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.connection.execute(sql, params))
    }

    /// Executes SQL text with any number of statements, and discards their rows.
    pub fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        self.runtime.block_on(self.connection.execute_batch(sql))
    }

    /// Executes one statement of any kind, and returns all its rows.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        self.runtime.block_on(self.connection.query(sql, params))
    }

    /// Executes one statement, and converts each row to a `T`.
    pub fn query_as<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.connection.query_as(sql, params))
    }

    /// Executes a statement that must return exactly one row, and converts that row to a `T`.
    pub fn query_one<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.connection.query_one(sql, params))
    }

    /// Executes a statement that must return at most one row, and converts that row to a `T`.
    pub fn query_optional<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.connection.query_optional(sql, params))
    }

    /// Sets the timeout of each later call, which includes the search for the leader and all retries.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.connection.set_timeout(timeout);
    }

    /// Returns whether a transaction is open. A lost transaction counts as open until you execute `ROLLBACK`.
    pub fn is_in_transaction(&self) -> bool {
        self.connection.is_in_transaction()
    }

    /// Returns whether the open transaction is lost. All statements then fail until you execute `ROLLBACK`.
    pub fn is_transaction_lost(&self) -> bool {
        self.connection.is_transaction_lost()
    }

    /// Returns the row id of the last INSERT on this connection, or 0 if there was none.
    pub fn last_insert_id(&self) -> i64 {
        self.connection.last_insert_id()
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE on this connection changed.
    pub fn changes(&self) -> u64 {
        self.connection.changes()
    }
}

impl Transaction {
    /// Executes one statement that returns no rows.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.transaction.execute(sql, params))
    }

    /// Executes SQL text with any number of statements, and discards their rows.
    pub fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        self.runtime.block_on(self.transaction.execute_batch(sql))
    }

    /// Executes one statement and returns all its rows.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        self.runtime.block_on(self.transaction.query(sql, params))
    }

    /// Executes one statement, and converts each row to a `T`.
    pub fn query_as<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.transaction.query_as(sql, params))
    }

    /// Executes a statement that must return exactly one row, and converts that row to a `T`.
    pub fn query_one<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.transaction.query_one(sql, params))
    }

    /// Executes a statement that must return at most one row, and converts that row to a `T`.
    pub fn query_optional<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.transaction.query_optional(sql, params))
    }

    /// Commits the transaction. Only after [`Error::Unknown`] is it unclear whether the commit succeeded.
    pub fn commit(self) -> Result<(), Error> {
        self.runtime.block_on(self.transaction.commit())
    }

    /// Rolls the transaction back, and returns its connection to the pool.
    pub fn rollback(self) {
        self.runtime.block_on(self.transaction.rollback());
    }
}
