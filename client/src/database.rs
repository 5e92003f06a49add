//! Databases of a cluster: single statements, each a transaction of its own.

use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::connection::answer_margin;
use super::dedicated::{Call, Connection, User};
use super::error::{CallError, Cause, Error};
use super::params::Params;
use super::pool::{Lease, Pool};
use super::row::{Pages, Row, at_most_one};
use super::sql::{Control, Kind, Outline, Pragma, outline, statements};
use super::step::{Step, Want};
use super::stream::{Holder, RowStream};
use super::transaction::{Mode, Owner, Transaction};
use super::value::Value;
use crate::wire::failure::ROWS_YIELDED;
use crate::wire::response::ExecResult;

/// Shortest delay before the client repeats a request, in milliseconds. It doubles each time.
const REPEAT_MIN_MS: u64 = 2;
/// Longest delay before the client repeats a request, in milliseconds.
const REPEAT_MAX_MS: u64 = 200;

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
///
/// Each call may use another connection. So a statement that would change its connection is refused: a PRAGMA
/// that changes a setting, CREATE TEMP and ATTACH. Use [`Database::connection`] for these, or
/// [`ClientBuilder::setup`](super::ClientBuilder::setup) for settings of all connections. The SQL functions
/// `last_insert_rowid()` and `changes()` are refused unless the call gets the connection of the latest
/// change.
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
    /// Time before the deadline in which a write that was refused for other writers is not repeated.
    margin: Duration,
    /// Error of the previous attempt, which says more than that the time is over.
    previous: Option<Cause>,
}

impl Repetition {
    pub(crate) fn new(timeout: Duration) -> Repetition {
        let now = Instant::now();
        // A time limit beyond the range of the clock means none.
        let deadline = now.checked_add(timeout).unwrap_or(now + Duration::from_secs(u32::MAX.into()));
        let pause = Duration::from_millis(REPEAT_MIN_MS);
        let margin = answer_margin(timeout);
        Repetition { deadline, pause, margin, previous: None }
    }

    /// Waits before the next attempt. Returns the error if a repetition is not safe, or useless, or too late.
    pub(crate) async fn after(&mut self, error: Error) -> Result<(), Error> {
        let Error::NotCommitted(cause) = error else { return Err(error) };
        let cause = match (cause, self.previous.take()) {
            (cause, _) if cause.is_wrong_cluster() => return Err(Error::NotCommitted(cause)),
            (Cause::Timeout, Some(previous)) => previous,
            (cause, _) => cause,
        };
        // The answer to another attempt might come too late, and its outcome would then be unknown.
        let is_late = matches!(&cause, Cause::Refused(error) if error.is_busy())
            && Instant::now() + self.pause + self.margin >= self.deadline;
        if is_late || !self.pause().await {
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

    /// Returns a connection of its own that behaves like one SQLite connection. It connects when the first
    /// call needs it.
    pub fn connection(&self) -> Connection {
        Connection::new(self.clone(), User::Rust)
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
    pub async fn execute(&self, sql: &str, params: impl Params) -> Result<Executed, Error> {
        let values = params.values(sql)?;
        let step = Step::new(sql, alone(sql)?, &values, Want::Nothing);
        if step.outline.returning {
            return Err(returns_rows());
        }
        if step.outline.kind == Kind::Setting {
            return self.confirm_settings(&[step]).await.map(|_| ExecResult::default().into());
        }
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let mut lease = self.lease_for(&step, repetition.deadline).await?;
                match execute(&mut lease, &step, repetition.deadline).await {
                    Ok(result) => Ok(result),
                    Err(error) => settle(&mut lease, &step, error, repetition.deadline).await,
                }
            };
            match attempt.await {
                Ok(result) => return Ok(result.into()),
                Err(error) => repetition.after(error).await?,
            }
        }
    }

    /// Returns a connection of the pool for one statement.
    async fn lease_for(&self, step: &Step<'_>, deadline: Instant) -> Result<Lease, Error> {
        let mut lease = self.pool.lease(&self.name, deadline).await.map_err(CallError::for_read)?;
        if (step.outline.reads_row_id || step.outline.reads_changes) && !lease.has_latest_change() {
            let text = "last_insert_rowid() and changes() would be those of another connection: use the \
                result of `execute`, a transaction or `connection()`";
            return Err(Error::Misuse(text.into()));
        }
        lease.note(&step.outline);
        if !step.outline.only_reads && lease.is_long_idle() {
            lease.check_idle(deadline).await.map_err(CallError::for_read)?;
        }
        lease.set_keeps_state(step.outline.keeps_state);
        Ok(lease)
    }

    /// Executes one statement. Returns its rows, and the connection that sends the others.
    async fn run(&self, step: &Step<'_>) -> Result<(Lease, Pages), Error> {
        let mut repetition = Repetition::new(self.timeout);
        loop {
            let attempt = async {
                let mut lease = self.lease_for(step, repetition.deadline).await?;
                let pages = match lease.run(step, repetition.deadline).await {
                    Ok(pages) => pages,
                    Err(error) => {
                        settle(&mut lease, step, error, repetition.deadline).await?;
                        Pages::default()
                    }
                };
                Ok((lease, pages))
            };
            match attempt.await {
                Ok(result) => return Ok(result),
                Err(error) => repetition.after(error).await?,
            }
        }
    }

    /// Executes PRAGMA statements, and refuses one that changes a setting. Many programs begin by setting
    /// values that every connection has already. Returns the rows of the last one.
    async fn confirm_settings(&self, steps: &[Step<'_>]) -> Result<Pages, Error> {
        let confirming = async {
            let mut connection = Connection::new(self.clone(), User::Pool);
            let mut pages = Pages::default();
            let mut call = Call::new(&mut connection);
            for step in steps {
                let Some(pragma) = Pragma::parse(step.sql).filter(|_| step.outline.kind == Kind::Setting)
                else {
                    call.statement(step).await?;
                    continue;
                };
                let sql = pragma.value_query();
                let query = Step::implicit(&sql, Want::Everything);
                let value = |mut pages: Pages| pages.next().ok().flatten().and_then(|row| row.get(0).ok());
                let before: Option<Value> = value(call.statement(&query).await?);
                pages = call.statement(step).await?;
                // This mode is stored in the database at once if it can be. Otherwise it waits for a VACUUM.
                let expected = pragma.auto_vacuum().map(Value::Integer).or(before);
                if value(call.statement(&query).await?) != expected {
                    return Err(would_be_forgotten(&format!("the setting {}", pragma.setting())));
                }
            }
            Ok(pages)
        };
        Box::pin(confirming).await
    }

    /// Executes one statement and returns all its rows. It may write, as with `INSERT … RETURNING`, for which
    /// the client begins and commits a transaction.
    ///
    /// # Errors
    /// See [`Error`]. A statement that only reads never fails because the leader changes, unless no leader
    /// responds within the time limit.
    pub async fn query(&self, sql: &str, params: impl Params) -> Result<Vec<Row>, Error> {
        let values = params.values(sql)?;
        let step = Step::new(sql, alone(sql)?, &values, Want::Everything);
        let pages = if step.outline.kind == Kind::Setting {
            self.confirm_settings(&[step]).await?
        } else if step.outline.returning && !step.outline.only_reads {
            let mut connection = Connection::new(self.clone(), User::Pool);
            Box::pin(Call::new(&mut connection).statement(&step)).await?
        } else {
            self.run(&step).await?.1
        };
        pages.into_rows().map_err(|error| judge(&step, error))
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
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        self.query(sql, params).await?.iter().map(Row::to).collect()
    }

    /// Executes one statement and converts its only row, see [`Row::to`].
    ///
    /// # Errors
    /// [`Error::NoRows`] if there is none; otherwise as for [`Self::query_optional`].
    pub async fn query_one<T: DeserializeOwned>(&self, sql: &str, params: impl Params) -> Result<T, Error> {
        self.query_optional(sql, params).await?.ok_or(Error::NoRows)
    }

    /// Executes one statement and converts its row if it has one, see [`Row::to`].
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
    pub async fn stream(&self, sql: &str, params: impl Params) -> Result<RowStream<'static>, Error> {
        let values = params.values(sql)?;
        let step = Step::new(sql, alone(sql)?, &values, Want::FirstFrame);
        if !step.outline.only_reads {
            // A statement that writes commits at its end, which a stream may never reach.
            return Err(Error::Misuse("a stream cannot write: use `query`, or a transaction".into()));
        }
        let (lease, pages) = self.run(&step).await?;
        Ok(RowStream::new(Holder::Own(Box::new(lease)), pages, self.timeout))
    }

    /// Executes a text of any number of statements on one connection, for instance a schema, and drops their
    /// rows. A PRAGMA acts as in a script of sqlite3, until the end of the text.
    ///
    /// The text is one transaction, with two exceptions. If it has its own BEGIN and COMMIT, it runs exactly
    /// as written. And statements that cannot act in a transaction, such as `PRAGMA foreign_keys` and VACUUM,
    /// run outside: in the middle of the text, they commit what is before them.
    ///
    /// # Errors
    /// See [`Error`]. If a statement fails, nothing of its transaction has an effect.
    pub async fn execute_batch(&self, sql: &str) -> Result<(), Error> {
        let is_idle = |kind| matches!(kind, Kind::Setting | Kind::Read);
        if statements(sql).all(|(sql, outline)| is_idle(outline.kind) && Pragma::parse(sql).is_some()) {
            let steps: Vec<Step> = statements(sql).map(Step::piece).collect();
            return self.confirm_settings(&steps).await.map(drop);
        }
        if statements(sql).all(|(_, outline)| matches!(outline.kind, Kind::CreateTemporary | Kind::Attach)) {
            return Err(would_be_forgotten(TEMPORARY));
        }
        Connection::new(self.clone(), User::Pool).execute_batch(sql).await
    }

    /// Runs a function as a transaction that may write, and commits it if the function succeeds. If the
    /// transaction is lost without being committed, because the leader changes, it runs the function again,
    /// until the time limit. The function must therefore have no other effects that cannot be repeated.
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
    /// The error of the function, after which the transaction is rolled back. [`Error::Unknown`] if no
    /// leader can tell the outcome of the commit: the transaction is not repeated then.
    pub async fn transaction<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let mut repetition = Repetition::new(self.timeout);
        let owner = Owner::default();
        loop {
            let outcome = body(self.begin_as(Mode::Write, &mut repetition).await?.lend(&owner)).await;
            let returned = owner.lock().take();
            // The function has ended the transaction itself.
            let Some(tx) = returned else { return outcome };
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
        self.begin_as(Mode::Write, &mut Repetition::new(self.timeout)).await
    }

    /// Begins a transaction that only reads. All its statements see the same state of the database, and it
    /// delays no writer.
    ///
    /// # Errors
    /// [`Error::NotCommitted`] if no leader responds until the time limit.
    pub async fn begin_read(&self) -> Result<Transaction, Error> {
        self.begin_as(Mode::Read, &mut Repetition::new(self.timeout)).await
    }

    async fn begin_as(&self, mode: Mode, repetition: &mut Repetition) -> Result<Transaction, Error> {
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

/// Executes a statement that returns no rows, or a PRAGMA, which may answer with one.
pub(crate) async fn execute(
    lease: &mut Lease,
    step: &Step<'_>,
    deadline: Instant,
) -> Result<ExecResult, CallError> {
    if step.outline.yields_rows && Pragma::parse(step.sql).is_some() {
        return lease.run(step, deadline).await.map(|_| lease.last_result());
    }
    lease.execute(step.sql, step.params, deadline).await
}

/// Returns the true result of a statement that is a transaction of its own and has ended with an error. One
/// that has committed has no rows.
async fn settle(
    lease: &mut Lease,
    step: &Step<'_>,
    error: CallError,
    deadline: Instant,
) -> Result<ExecResult, Error> {
    if step.outline.only_reads {
        return Err(error.for_read());
    }
    lease.settle(step, error, deadline).await.map_err(CallError::for_write)
}

/// Returns the error of a statement that is a transaction of its own.
fn judge(step: &Step<'_>, error: CallError) -> Error {
    if step.outline.only_reads { error.for_read() } else { error.for_write() }
}

const TEMPORARY: &str = "a temporary object or an attached database";

fn would_be_forgotten(what: &str) -> Error {
    Error::Misuse(format!(
        "{what} would be forgotten, because each call may use another connection: use `connection()`, or \
         `setup` for all connections"
    ))
}

/// Returns the outline of a text that must be one statement, and make sense without others on its connection.
fn alone(sql: &str) -> Result<Outline, Error> {
    let outline = outline(sql);
    check_single(&outline)?;
    if outline.control != Control::None {
        let text = "use `begin` or `connection()` for a transaction: each call may use another connection";
        return Err(Error::Misuse(text.into()));
    }
    match outline.kind {
        Kind::CreateTemporary | Kind::Attach | Kind::Detach => Err(would_be_forgotten(TEMPORARY)),
        _ => Ok(outline),
    }
}

/// Checks that a text is one statement.
pub(crate) fn check_single(outline: &Outline) -> Result<(), Error> {
    match outline.statements {
        1 => Ok(()),
        count => Err(Error::Misuse(format!("expected one statement, found {count}"))),
    }
}
