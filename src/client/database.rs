//! Databases of a cluster: single statements, each a transaction of its own.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::error::{CallError, Cause, Error};
use super::pool::{Lease, Pool};
use super::row::{Page, Row};
use super::sql::{Control, Outline, outline};
use super::stream::{Holder, RowStream};
use super::transaction::{Mode, Owner, Transaction};
use super::value::{self, Value};
use crate::config::{REPEAT_MAX_MS, REPEAT_MIN_MS};
use crate::wire::failure::ROWS_YIELDED;
use crate::wire::response::ExecResult;

/// Result of a statement that returns no rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Executed {
    /// Number of rows that the last INSERT, UPDATE or DELETE changed.
    pub rows_affected: u64,
    /// Row id of the last INSERT on this connection.
    pub last_insert_id: i64,
}

impl From<ExecResult> for Executed {
    fn from(result: ExecResult) -> Executed {
        let ExecResult { last_insert_id, rows_affected } = result;
        Executed { rows_affected, last_insert_id }
    }
}

/// Database of a cluster. It is created by the first write.
///
/// Copies are cheap and share the connections of their [`Client`](super::Client). Every method finds the
/// leader by itself, and repeats a call that certainly changed nothing, until the time limit: see [`Error`].
/// A future may be dropped at any time, which ends the call.
#[derive(Clone)]
pub struct Database {
    pub(crate) pool: Arc<Pool>,
    pub(crate) name: Arc<str>,
    pub(crate) timeout: Duration,
}

/// Repetition of a call until its deadline.
pub(crate) struct Repetition {
    pub(crate) deadline: Instant,
    pause: Duration,
    /// Error of the previous attempt, which says more than that the time is over.
    previous: Option<Cause>,
}

impl Repetition {
    pub(crate) fn new(timeout: Duration) -> Repetition {
        let now = Instant::now();
        // A time limit beyond the range of the clock means none.
        let deadline = now.checked_add(timeout).unwrap_or(now + Duration::from_secs(u32::MAX.into()));
        Repetition { deadline, pause: Duration::from_millis(REPEAT_MIN_MS), previous: None }
    }

    /// Waits before the next attempt. Returns the error if a repetition is not safe, or useless, or too late.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        let Error::NotCommitted(cause) = error else { return Err(error) };
        let cause = match (cause, self.previous.take()) {
            (cause @ Cause::TwoClusters(_), _) => return Err(Error::NotCommitted(cause)),
            (Cause::Timeout, Some(previous)) => previous,
            (cause, _) => cause,
        };
        if !self.pause().await {
            return Err(Error::NotCommitted(cause));
        }
        self.previous = Some(cause);
        Ok(())
    }

    /// Waits before the next attempt. Returns false at once if it would be too late.
    pub(crate) async fn pause(&mut self) -> bool {
        let is_early = Instant::now() + self.pause < self.deadline;
        if is_early {
            sleep(self.pause).await;
            self.pause = (self.pause * 2).min(Duration::from_millis(REPEAT_MAX_MS));
        }
        is_early
    }
}

impl Database {
    pub(crate) fn new(pool: Arc<Pool>, name: &str, timeout: Duration) -> Database {
        Database { pool, name: name.into(), timeout }
    }

    /// Returns the name of the database.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the same database with another time limit for each call, which includes the search for the
    /// leader and all repetitions.
    pub fn with_timeout(&self, timeout: Duration) -> Database {
        Database { timeout, ..self.clone() }
    }

    /// Whether a call was dropped, since the last call of this method, whose changes may be committed.
    pub(crate) fn take_lost_commit(&self) -> bool {
        self.pool.take_lost_commit()
    }

    /// Lets the server check one statement. Returns the number of its parameters.
    pub(crate) async fn parameters(&self, sql: &str) -> Result<usize, Error> {
        let outline = single(sql)?;
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let mut lease = self.pool.lease(&self.name, repetition.deadline).await?;
                // SQLite changes some settings already when it compiles the statement.
                lease.set_keeps_state(outline.keeps_state);
                lease.parameters(sql, repetition.deadline).await
            };
            match attempt.await {
                Ok(count) => return Ok(count),
                Err(error) => repetition.after(error.for_read()).await?,
            }
        }
    }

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
    /// See [`Error`]. Statements that begin or end a transaction are refused: use [`Database::begin`].
    pub async fn execute(&self, sql: &str, params: impl AsRef<[Value]>) -> Result<Executed, Error> {
        self.execute_outlined(sql, &outline(sql), params.as_ref()).await
    }

    /// Does the same for a statement whose outline is known.
    pub(crate) async fn execute_outlined(
        &self,
        sql: &str,
        outline: &Outline,
        params: &[Value],
    ) -> Result<Executed, Error> {
        check_single(outline)?;
        if outline.returning {
            return Err(returns_rows());
        }
        value::check(params)?;
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let deadline = repetition.deadline;
                let mut lease = self.pool.lease(&self.name, deadline).await.map_err(CallError::for_read)?;
                lease.set_keeps_state(outline.keeps_state);
                lease.can_commit = true;
                lease.execute(sql, params, deadline).await.map_err(CallError::for_write)
            };
            match attempt.await {
                Ok(result) => return Ok(result.into()),
                Err(error) => repetition.after(error).await?,
            }
        }
    }

    /// Executes one statement and returns all its rows. It may write, as with `INSERT … RETURNING`, for which
    /// the client begins and commits a transaction.
    ///
    /// # Errors
    /// See [`Error`]. A statement that only reads never fails because the leader changes, unless no leader
    /// responds within the time limit.
    pub async fn query(&self, sql: &str, params: impl AsRef<[Value]>) -> Result<Vec<Row>, Error> {
        let outline = single(sql)?;
        // C servers before 1.15.1 do not replicate what a query writes, and end at the next write.
        if !outline.yields_rows {
            return self.execute_outlined(sql, &outline, params.as_ref()).await.map(|_| Vec::new());
        }
        if outline.returning && !outline.only_reads {
            let params = params.as_ref();
            return self.transaction(|mut tx| async move { tx.query(sql, params).await }).await;
        }
        let params = params.as_ref();
        value::check(params)?;
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let deadline = repetition.deadline;
                let mut lease = self.pool.lease(&self.name, deadline).await.map_err(CallError::for_read)?;
                lease.set_keeps_state(outline.keeps_state);
                lease.can_commit = !outline.only_reads;
                let rows = lease.collect(sql, params, deadline).await;
                rows.map_err(if outline.only_reads { CallError::for_read } else { CallError::for_write })
            };
            match attempt.await {
                Ok(rows) => return Ok(rows),
                Err(error) => repetition.after(error).await?,
            }
        }
    }

    /// Executes one statement and converts its rows into structs, tuples or single values, see [`Row::to`].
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
        params: impl AsRef<[Value]>,
    ) -> Result<Vec<T>, Error> {
        self.query(sql, params).await?.iter().map(Row::to).collect()
    }

    /// Executes one statement and returns its rows as a stream, for results of any size.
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
    /// See [`Error`]. The call is repeated only until the first rows have arrived.
    pub async fn stream(&self, sql: &str, params: impl AsRef<[Value]>) -> Result<RowStream<'static>, Error> {
        let (lease, page) = self.read(None, sql, &outline(sql), params.as_ref()).await?;
        Ok(RowStream::new(Holder::Own(lease), page, self.timeout))
    }

    /// Executes a statement that only reads, if possible on the connection `kept`. Returns the first rows
    /// and the connection that sends the others.
    pub(crate) async fn read(
        &self,
        mut kept: Option<Box<Lease>>,
        sql: &str,
        outline: &Outline,
        params: &[Value],
    ) -> Result<(Box<Lease>, Page), Error> {
        check_single(outline)?;
        if !outline.only_reads {
            // A statement that writes commits at its end, which a stream may never reach.
            return Err(Error::Misuse("a stream cannot write: use `query`, or a transaction".into()));
        }
        value::check(params)?;
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let mut lease = match kept.take() {
                    Some(lease) => lease,
                    None => Box::new(self.pool.lease(&self.name, repetition.deadline).await?),
                };
                lease.set_keeps_state(outline.keeps_state);
                let page = lease.query(sql, params, repetition.deadline).await?;
                Ok((lease, page))
            };
            match attempt.await {
                Ok(read) => return Ok(read),
                Err(error) => repetition.after(CallError::for_read(error)).await?,
            }
        }
    }

    /// Executes a text of any number of statements as one transaction, for instance a schema.
    ///
    /// # Errors
    /// See [`Error`]. If a statement fails, none of them has an effect.
    pub async fn execute_batch(&self, sql: &str) -> Result<(), Error> {
        self.transaction(|mut tx| async move { tx.execute_batch(sql).await }).await
    }

    /// Runs a function as a transaction that may write, and commits it if the function succeeds. If the
    /// transaction is lost before its commit, because the leader changes, it runs the function again, until
    /// the time limit. The function must therefore have no other effects that cannot be repeated.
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
    /// The error of the function, after which the transaction is rolled back. [`Error::Unknown`] if the
    /// connection or the leadership ends during the commit: the transaction is not repeated then.
    pub async fn transaction<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let (mut repetition, owner) = (Repetition::new(self.timeout), Owner::default());
        loop {
            let outcome = body(self.begin().await?.lend(&owner)).await;
            let returned = owner.lock().take();
            // The function has ended the transaction itself.
            let Some(mut tx) = returned else { return outcome };
            let problem = match outcome {
                Ok(value) => match tx.commit().await {
                    Ok(()) => return Ok(value),
                    Err(error) => repetition.after(error).await.err().map(E::from),
                },
                Err(error) if tx.is_lost() => (!repetition.pause().await).then_some(error),
                Err(error) => {
                    tx.rollback().await;
                    Some(error)
                }
            };
            if let Some(problem) = problem {
                return Err(problem);
            }
        }
    }

    /// Begins a transaction that may write. It holds the write lock of the database: other writers wait until
    /// it ends, or fail.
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
    /// [`Error::NotCommitted`] if no leader responds or the database stays locked until the time limit.
    pub async fn begin(&self) -> Result<Transaction, Error> {
        self.begin_as(Mode::Write).await
    }

    /// Begins a transaction that only reads. All its statements see the same state of the database, and it
    /// delays no writer.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds until the time limit.
    pub async fn begin_read(&self) -> Result<Transaction, Error> {
        self.begin_as(Mode::Read).await
    }

    async fn begin_as(&self, mode: Mode) -> Result<Transaction, Error> {
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let lease = self.pool.lease(&self.name, repetition.deadline).await?;
                Transaction::begin(lease, mode, self.timeout, repetition.deadline).await
            };
            match attempt.await {
                Ok(transaction) => return Ok(transaction),
                Err(error) => repetition.after(error.for_read()).await?,
            }
        }
    }
}

/// Returns the error of `execute` for a statement with a RETURNING clause. If it were sent, C servers would
/// keep its write lock.
pub(crate) fn returns_rows() -> Error {
    Error::Misuse(format!("{}: use `query`", ROWS_YIELDED.text))
}

/// Returns the outline of a text that must be one statement outside of a transaction.
fn single(sql: &str) -> Result<Outline, Error> {
    let outline = outline(sql);
    check_single(&outline).map(|()| outline)
}

fn check_single(outline: &Outline) -> Result<(), Error> {
    if outline.statements != 1 {
        let count = outline.statements;
        return Err(Error::Misuse(format!("expected one statement, found {count}")));
    }
    if outline.control != Control::None {
        return Err(Error::Misuse(
            "use `begin` for a transaction: each call may use another connection".into(),
        ));
    }
    Ok(())
}
