//! Blocking form of the client, for programs without an async runtime.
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
//! A node has the functions `start_blocking` and `stop_blocking`, and its databases are used in the same way.
//!
//! Each method does the same as the one of the async type with this name, which describes it, and blocks the
//! calling thread. Inside an async runtime it panics: use the async type there.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::runtime::{Builder, Runtime};

use super::{Batch, BatchError, BatchResult, Error, Executed, Params, Row, Watch};
use crate::rules::retry::Retry;
use crate::values::BEGIN;

/// Blocking form of [`Database`](crate::Database), which describes the methods and their errors. Copies are
/// cheap, and several threads may use them at the same time. It starts no thread: the one that calls does all
/// work.
#[derive(Clone)]
pub struct Database {
    database: super::Database,
    runtime: Arc<Runtime>,
}

/// Blocking form of [`Transaction`](crate::Transaction), which describes the methods and their errors.
/// Dropping it before its commit rolls it back.
pub struct Transaction {
    transaction: super::Transaction,
    runtime: Arc<Runtime>,
}

/// Blocking form of [`Connection`](crate::Connection), which describes the methods and their errors.
pub struct Connection {
    connection: super::Connection,
    runtime: Arc<Runtime>,
}

impl Database {
    /// Uses a database of a client or a node. Take one that no async code has used, because connections
    /// belong to the runtime that opened them.
    ///
    /// # Errors
    /// An error of the system if there are no file descriptors left.
    pub fn new(database: super::Database) -> io::Result<Database> {
        crate::host::occupy_standard_descriptors();
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(Database { database, runtime: Arc::new(runtime) })
    }

    /// Returns the same database with another place to read.
    pub fn with_read_mode(&self, mode: super::ReadMode) -> Database {
        Database { database: self.database.with_read_mode(mode), runtime: self.runtime.clone() }
    }

    /// Returns a connection of its own that behaves like one SQLite connection.
    pub fn connection(&self) -> Connection {
        Connection { connection: self.database.connection(), runtime: self.runtime.clone() }
    }

    /// Executes one statement that returns no rows.
    pub fn execute(&self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.database.execute(sql, params))
    }

    /// Executes several statements as one transaction, or as a script with its own transactions.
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

    /// Executes one statement and converts its rows.
    pub fn query_as<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.database.query_as(sql, params))
    }

    /// Executes one statement and converts its only row.
    pub fn query_one<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.database.query_one(sql, params))
    }

    /// Executes one statement and converts its row if it has one.
    pub fn query_optional<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.database.query_optional(sql, params))
    }

    /// Applies those migrations that the database lacks, and returns their number.
    pub fn migrate<S: AsRef<str>>(&self, migrations: &[(i64, S)]) -> Result<usize, Error> {
        self.runtime.block_on(self.database.migrate(migrations))
    }

    /// Waits until something is committed that `watch` has not seen.
    pub fn changed(&self, watch: &mut Watch) -> Result<(), Error> {
        self.runtime.block_on(self.database.changed(watch))
    }

    /// Does the same, but returns false if nothing is committed within `limit`.
    pub fn changed_within(&self, watch: &mut Watch, limit: Duration) -> Result<bool, Error> {
        self.runtime.block_on(self.database.changed_within(watch, limit))
    }

    /// Runs a function as a transaction, and commits it if the function succeeds. If the transaction is lost
    /// without being committed, it runs the function again, until the time limit.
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

    /// Begins a transaction that may write.
    pub fn begin(&self) -> Result<Transaction, Error> {
        let transaction = self.runtime.block_on(self.database.begin())?;
        Ok(Transaction { transaction, runtime: self.runtime.clone() })
    }

    /// Begins a transaction that only reads.
    pub fn begin_read(&self) -> Result<Transaction, Error> {
        let transaction = self.runtime.block_on(self.database.begin_read())?;
        Ok(Transaction { transaction, runtime: self.runtime.clone() })
    }
}

impl Connection {
    /// Executes one statement of any kind, and drops its rows.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.connection.execute(sql, params))
    }

    /// Executes several statements.
    pub fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        self.runtime.block_on(self.connection.execute_batch(sql))
    }

    /// Executes one statement of any kind, and returns all its rows.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        self.runtime.block_on(self.connection.query(sql, params))
    }

    /// Executes one statement and converts its rows.
    pub fn query_as<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.connection.query_as(sql, params))
    }

    /// Executes one statement and converts its only row.
    pub fn query_one<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.connection.query_one(sql, params))
    }

    /// Executes one statement and converts its row if it has one.
    pub fn query_optional<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.connection.query_optional(sql, params))
    }

    /// Sets the time limit of each call.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.connection.set_timeout(timeout);
    }

    /// Whether a transaction was begun and has not ended.
    pub fn is_in_transaction(&self) -> bool {
        self.connection.is_in_transaction()
    }

    /// Whether the transaction is lost, so that all statements fail until `ROLLBACK`.
    pub fn is_transaction_lost(&self) -> bool {
        self.connection.is_transaction_lost()
    }

    /// Returns the row id of the last INSERT, or 0.
    pub fn last_insert_id(&self) -> i64 {
        self.connection.last_insert_id()
    }

    /// Returns the number of rows that the last INSERT, UPDATE or DELETE changed.
    pub fn changes(&self) -> u64 {
        self.connection.changes()
    }
}

impl Transaction {
    /// Executes one statement that returns no rows.
    pub fn execute(&mut self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        self.runtime.block_on(self.transaction.execute(sql, params))
    }

    /// Executes several statements.
    pub fn execute_batch(&mut self, sql: &str) -> Result<(), Error> {
        self.runtime.block_on(self.transaction.execute_batch(sql))
    }

    /// Executes one statement and returns all its rows.
    pub fn query(&mut self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        self.runtime.block_on(self.transaction.query(sql, params))
    }

    /// Executes one statement and converts its rows.
    pub fn query_as<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<Vec<T>, Error> {
        self.runtime.block_on(self.transaction.query_as(sql, params))
    }

    /// Executes one statement and converts its only row.
    pub fn query_one<T: DeserializeOwned>(&mut self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.runtime.block_on(self.transaction.query_one(sql, params))
    }

    /// Executes one statement and converts its row if it has one.
    pub fn query_optional<T: DeserializeOwned>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.runtime.block_on(self.transaction.query_optional(sql, params))
    }

    /// Commits the transaction.
    pub fn commit(self) -> Result<(), Error> {
        self.runtime.block_on(self.transaction.commit())
    }

    /// Undoes the transaction.
    pub fn rollback(self) {
        self.runtime.block_on(self.transaction.rollback());
    }
}
