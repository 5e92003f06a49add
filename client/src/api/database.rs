//! Implements the SQL methods of [`Database`], such as `execute`, `query` and `transaction`.
//!
//! A call such as `execute` or `query` borrows a connection from the client's pool, and is a transaction of
//! its own. The next call may get a different connection. So this module refuses statements whose effect
//! would be tied to one connection, such as BEGIN, CREATE TEMP TABLE, or a PRAGMA that changes a setting.
//! Otherwise they would appear to succeed and then be forgotten.
//!
//! For a transaction that spans several calls, the application uses `transaction` or `begin`, which keep one
//! connection until the transaction ends.

use serde::de::DeserializeOwned;

use super::stream::{RowStream, StreamSocket};
use super::transaction::{Transaction, TransactionSlot};
use crate::execution::{ApiKind, SqlCall, SqlSession};
use crate::routing::Database;
use crate::rules::retry::Retry;
use crate::values::sql::{Control, ParsedPragma, SqlKind, SqlOutline, statements};
use crate::values::{
    BEGIN, Batch, BatchError, BatchResult, Error, Executed, OutgoingStatement, Params, RoundTripError, Row,
    RowBatch, Value, Want, at_most_one,
};

impl Database {
    /// Executes one statement that returns no rows, and commits it.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// let done = db.execute("UPDATE account SET name = ? WHERE id = ?", dqlite::params!["Ada", 1]).await?;
    /// println!("{} rows", done.rows_affected);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. Statements that begin or end a transaction are refused: use [`Database::begin`]
    /// instead.
    pub async fn execute(&self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        let values = params.values(sql)?;
        let statement = alone(sql, &values, Want::Nothing)?;
        let counted = statement.for_counters()?;
        if statement.outline.kind == SqlKind::Setting {
            self.confirm_settings(&[statement]).await?;
            return Ok(Executed { rows_affected: 0, last_insert_id: 0 });
        }
        let mut session = SqlSession::new(ApiKind::Statement);
        SqlCall::new(self, &mut session).statement(&counted).await?;
        Ok(session.last_result.into())
    }

    /// Executes PRAGMA statements, and fails if one of them actually changes a setting. Returns the rows of
    /// the last statement that sets a value.
    ///
    /// Many applications start by setting values that every connection already has. That is harmless, so this
    /// function compares each value before and after the statement instead of refusing all such statements.
    async fn confirm_settings(&self, statements: &[OutgoingStatement<'_>]) -> Result<RowBatch, Error> {
        let confirming = async {
            let mut session = SqlSession::new(ApiKind::Batch);
            let mut call = SqlCall::new(self, &mut session);
            let mut last = RowBatch::default();
            for statement in statements {
                let pragma = match ParsedPragma::parse(statement.sql) {
                    Some(pragma) if statement.outline.kind == SqlKind::Setting => pragma,
                    _ => {
                        call.statement(statement).await?;
                        continue;
                    }
                };
                let sql = pragma.value_query();
                let query = OutgoingStatement::implicit(&sql, Want::Everything);
                let value = |mut rows: RowBatch| rows.next().ok().flatten().and_then(|row| row.get(0).ok());
                let before: Option<Value> = value(call.statement(&query).await?);
                last = call.statement(statement).await?;
                // SQLite stores an `auto_vacuum` mode in the database immediately if it can, so that change
                // is not forgotten. Otherwise the mode would only take effect at a VACUUM on this connection.
                let expected = pragma.auto_vacuum().map(Value::Integer).or(before);
                if value(call.statement(&query).await?) != expected {
                    return Err(would_be_forgotten(&format!("the setting {}", pragma.setting())));
                }
            }
            Ok(last)
        };
        Box::pin(confirming).await
    }

    /// Executes one statement and returns all its rows.
    ///
    /// The statement may write, as in `INSERT … RETURNING`. The client then wraps it in a transaction and
    /// commits it.
    ///
    /// # Errors
    /// See [`Error`]. A read-only statement never fails because of a change of the leader, unless no leader
    /// responds within the timeout.
    pub async fn query(&self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let values = params.values(sql)?;
        let statement = alone(sql, &values, Want::Everything)?;
        let SqlOutline { kind, returning, only_reads, .. } = statement.outline;
        let rows = if kind == SqlKind::Setting {
            self.confirm_settings(&[statement]).await?
        } else {
            let user = if returning && !only_reads { ApiKind::Batch } else { ApiKind::Statement };
            SqlCall::new(self, &mut SqlSession::new(user)).statement(&statement).await?
        };
        rows.into_rows().map_err(if only_reads {
            RoundTripError::for_read
        } else {
            RoundTripError::for_write
        })
    }

    /// Executes one statement, and converts each row to a struct, a tuple or a single value with [`Row::to`].
    ///
    /// ```
    /// #[derive(serde::Deserialize)]
    /// struct Visit {
    ///     at: String,
    ///     who: Option<String>,
    /// }
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// let visits: Vec<Visit> = db.query_as("SELECT at, who FROM visits", dqlite::params![]).await?;
    /// let count: Vec<i64> = db.query_as("SELECT count(*) FROM visits", dqlite::params![]).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn query_as<T: DeserializeOwned>(
        &self,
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
    pub async fn query_one<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.query_optional(sql, params).await?.ok_or(Error::NoRows)
    }

    /// Executes a statement that must return at most one row, and converts that row to a `T` with
    /// [`Row::to`]. Returns `None` if the result is empty.
    ///
    /// # Errors
    /// [`Error::Decode`] if there are several rows; otherwise as for [`Self::query`].
    pub async fn query_optional<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        at_most_one(&self.query(sql, params).await?)
    }

    /// Executes one read-only statement and returns its rows as a stream. Use this for results that are too
    /// large to hold in memory.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// let mut rows = db.stream("SELECT name FROM people", dqlite::params![]).await?;
    /// while let Some(row) = rows.next().await? {
    ///     println!("{}", row.get::<String>(0)?);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Error`]. The call is retried only until the first rows have arrived.
    pub async fn stream(&self, sql: &str, params: impl Params) -> Result<RowStream<'static>, Error> {
        let values = params.values(sql)?;
        let statement = alone(sql, &values, Want::FirstFrame)?;
        if !statement.outline.only_reads {
            // A statement that writes commits only after its last row, which the reader of a stream may never
            // reach.
            return Err(Error::Misuse("a stream cannot write: use `query`, or a transaction".into()));
        }
        let mut session = SqlSession::new(ApiKind::Statement);
        let rows = SqlCall::new(self, &mut session).statement(&statement).await?;
        let socket = session.socket.take().map(|socket| StreamSocket::Own(Box::new(socket)));
        Ok(RowStream::new(socket, rows, self.timeout))
    }

    /// Executes SQL text with any number of statements, such as a schema, on one connection, and discards
    /// their rows. As in a script of the `sqlite3` shell, a PRAGMA stays in effect until the end of the text.
    ///
    /// The whole text runs as one transaction, with two exceptions:
    ///
    /// * A text with its own BEGIN and COMMIT runs exactly as written.
    /// * Statements that have no effect or fail inside a transaction, such as `PRAGMA foreign_keys` and
    ///   VACUUM, run outside of it. In the middle of the text, such a statement commits the statements before
    ///   it.
    ///
    /// # Errors
    /// See [`Error`]. If a statement fails, the transaction that contains it is rolled back.
    pub async fn execute_batch(&self, sql: &str) -> Result<(), Error> {
        let is_idle = |kind| matches!(kind, SqlKind::Setting | SqlKind::Read);
        if statements(sql).all(|(sql, outline)| is_idle(outline.kind) && ParsedPragma::parse(sql).is_some()) {
            let pieces: Vec<OutgoingStatement> = statements(sql).map(OutgoingStatement::piece).collect();
            return self.confirm_settings(&pieces).await.map(drop);
        }
        if statements(sql)
            .all(|(_, outline)| matches!(outline.kind, SqlKind::CreateTemporary | SqlKind::Attach))
        {
            return Err(would_be_forgotten(TEMPORARY));
        }
        SqlCall::new(self, &mut SqlSession::new(ApiKind::Batch)).batch(sql).await
    }

    /// Executes the statements of a [`Batch`] as one transaction, in one round trip.
    ///
    /// Other writers wait only while the leader executes the statements, and never for the network. So this
    /// is the fastest way to run a transaction. If the leader runs C dqlite, the client sends the statements
    /// one by one, with the same result.
    ///
    /// Returns the result of each statement. `None` means that the transaction is committed, but that the
    /// results were lost because the leader changed or the connection failed.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// use dqlite::{Batch, params};
    ///
    /// let debit = "UPDATE account SET balance = balance - ?1 WHERE id = ?2 AND balance >= ?1";
    /// let mut batch = Batch::new();
    /// batch.statement_changing(1, debit, params![5, 1]);
    /// batch.statement_changing(1, "UPDATE account SET balance = balance + ? WHERE id = ?", params![5, 2]);
    /// db.commit(&batch).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// The error names the statement that failed, if the failure belongs to one statement. Nothing is
    /// committed, except possibly after [`Error::Unknown`].
    pub async fn commit(&self, batch: &Batch) -> Result<Option<Vec<BatchResult>>, BatchError> {
        let received = SqlCall::new(self, &mut SqlSession::new(ApiKind::Batch)).commit(batch).await?;
        received.map(|received| batch.results(received)).transpose()
    }

    /// Runs `body` in a write transaction, and commits the transaction if `body` succeeds.
    ///
    /// If the transaction is lost without being committed, for example because the leader changes, `body`
    /// runs again in a new transaction, until the timeout. So `body` must not have side effects that are
    /// unsafe to repeat.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database, id: i64) -> Result<(), dqlite::Error> {
    /// use dqlite::params;
    ///
    /// let balance: Vec<i64> = db
    ///     .transaction(|mut tx| async move {
    ///         tx.execute("UPDATE account SET balance = balance - 5 WHERE id = ?", params![id]).await?;
    ///         tx.query_as("SELECT balance FROM account WHERE id = ?", params![id]).await
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// If `body` returns an error, the transaction is rolled back and that error is returned.
    /// [`Error::Unknown`] means that no leader could determine whether the commit succeeded. The transaction
    /// is not retried in that case.
    pub async fn transaction<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut retry = Retry::new(self.timeout);
        let owner = TransactionSlot::default();
        loop {
            let outcome = body(Transaction::begin(self, BEGIN, &mut retry).await?.lend(&owner)).await;
            let returned = owner.lock().take();
            // `body` has committed or rolled back the transaction itself.
            let Some(tx) = returned else { return outcome };
            if let Some(result) = tx.conclude(outcome, &mut retry).await {
                return result;
            }
        }
    }

    /// Begins a write transaction. The transaction holds the write lock of the database, so other writers
    /// wait until it ends, or fail at their timeout.
    ///
    /// ```
    /// # async fn example(db: dqlite::Database) -> Result<(), dqlite::Error> {
    /// use dqlite::params;
    ///
    /// let mut tx = db.begin().await?;
    /// tx.execute("UPDATE account SET balance = balance - ? WHERE id = ?", params![5, 1]).await?;
    /// tx.execute("UPDATE account SET balance = balance + ? WHERE id = ?", params![5, 2]).await?;
    /// tx.commit().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds within the timeout, or if the database stays locked for
    /// that long.
    pub async fn begin(&self) -> Result<Transaction, Error> {
        Transaction::begin(self, BEGIN, &mut Retry::new(self.timeout)).await
    }

    /// Begins a read transaction. All its statements see the same state of the database, and it blocks no
    /// writer.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds within the timeout.
    pub async fn begin_read(&self) -> Result<Transaction, Error> {
        Transaction::begin(self, "BEGIN", &mut Retry::new(self.timeout)).await
    }
}

const TEMPORARY: &str = "a temporary object or an attached database";

fn would_be_forgotten(what: &str) -> Error {
    Error::Misuse(format!(
        "{what} would be forgotten, because each call may use another connection: use `connection()`, or \
         `setup` for all connections"
    ))
}

/// Builds the [`OutgoingStatement`] for a call on a pooled connection. Fails unless `sql` is exactly one
/// statement that makes sense without later statements on the same connection.
fn alone<'a>(sql: &'a str, params: &'a [Value], want: Want) -> Result<OutgoingStatement<'a>, Error> {
    let statement = OutgoingStatement::new(sql, params, want).single()?;
    if statement.outline.control != Control::None {
        let text = "use `begin` or `connection()` for a transaction: each call may use another connection";
        return Err(Error::Misuse(text.into()));
    }
    match statement.outline.kind {
        SqlKind::CreateTemporary | SqlKind::Attach | SqlKind::Detach => Err(would_be_forgotten(TEMPORARY)),
        _ => Ok(statement),
    }
}
