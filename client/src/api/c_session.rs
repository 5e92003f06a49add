//! Implements the blocking, SQLite-style calls (prepare, bind, step, reset) behind the client's C API.
//!
//! The Rust client is async, but a C program expects each call to block until it has a result. So every
//! [`CSession`] owns a single-threaded tokio runtime, and the calling thread drives that runtime for the
//! duration of a call. An idle session therefore costs no thread. Only two things briefly get a thread of
//! their own: the lookup of a host name, and a connect callback that the application has installed.
//!
//! SQLite also lets a program interleave statements, for example to run an UPDATE for each row of a SELECT.
//! But a socket carries the rows of only one statement at a time. So if another statement needs the socket
//! while rows are still arriving, the session must first free the socket. If few rows remain, it buffers them
//! in memory. If many remain, it leaves the socket to the unfinished statement and opens a new one. However,
//! an open transaction or a temporary table exists only on the old socket, so in that case the session
//! buffers the rows even if there are many.

use std::io;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::watch::Watch;
use crate::config::COLLECTED_SIZE_MAX;
use crate::execution::{ApiKind, ClientTransactionState, SqlCall, SqlSession};
use crate::routing::{Database, PooledConnection};
use crate::transport::deadline_after;
use crate::values::sql::{SqlKind, SqlOutline, is_plain_begin};
use crate::values::{
    BEGIN, Batch, BatchError, Cause, Error, Executed, OutgoingStatement, RoundTripError, Row, RowBatch,
    StatementOrigin, Value, Want,
};

/// Longest time for which closing a session waits for a running connect callback, in milliseconds.
const CLOSE_TIMEOUT_MS: u64 = 10_000;

/// Limits for buffering the unread rows of a result: their size in bytes, and the time to receive them.
/// Beyond either limit, opening a second socket is cheaper.
const SET_ASIDE_SIZE: usize = 1 << 20;
const SET_ASIDE_TIME: Duration = Duration::from_millis(100);

/// Lets other threads interrupt the calls of a [`CSession`].
#[derive(Default)]
pub struct CallInterrupter {
    count: AtomicUsize,
    notify: Notify,
}

/// Tells one call whether it has been interrupted.
///
/// The value is created when the call starts and is passed to every step of the call. So the call also
/// notices an interruption that arrives between two steps.
#[derive(Clone, Copy)]
pub struct Interruption<'a> {
    interrupter: &'a CallInterrupter,
    /// Value of the interrupter's counter when the call started.
    before: usize,
}

impl CallInterrupter {
    /// Interrupts the running call. Has no effect if no call is running.
    pub fn interrupt(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.notify.notify_waiters();
    }

    /// Returns the [`Interruption`] for a call that is about to start. Earlier interruptions do not affect
    /// that call.
    pub fn next(&self) -> Interruption<'_> {
        Interruption { interrupter: self, before: self.count.load(Ordering::SeqCst) }
    }
}

impl Interruption<'_> {
    fn has_happened(self) -> bool {
        self.interrupter.count.load(Ordering::SeqCst) != self.before
    }

    async fn wait(self) {
        // The future is created before the check, and sees every notification from its creation on, even
        // before its first poll. So no interruption is missed.
        let notified = self.interrupter.notify.notified();
        if !self.has_happened() {
            notified.await;
        }
    }
}

/// Blocking connection to a database, on which any number of prepared statements can be in progress.
pub struct CSession {
    /// The database, with the timeout of the current call or transaction.
    database: Database,
    session: SqlSession,
    /// Timeout that the application has set. It takes effect as soon as no transaction is open.
    timeout: Duration,
    /// The unfinished result whose remaining rows are arriving on the session's socket.
    streaming: Option<Weak<ResultId>>,
    set_aside: Vec<SetAsideRows>,
    watch: Watch,
    /// Runtime that drives all sockets of the session. It is `None` only while the session is being dropped.
    runtime: Option<Runtime>,
}

/// Identifies an unfinished result by the address of its allocation.
///
/// The statement owns the id, and the session holds only weak references. This is because the application may
/// free a statement without involving the session.
struct ResultId;

/// Remaining rows of a result that had to make room for another statement on the session's socket.
struct SetAsideRows {
    id: Weak<ResultId>,
    batch: RowBatch,
    /// Continuation after the buffered rows in `batch`: the socket on which more rows arrive, or an error.
    /// `None` if `batch` completes the result.
    rest: Option<Result<PooledConnection, Error>>,
}

/// Prepared statement with its bound parameters and, during its execution, its rows.
pub struct PreparedStatement {
    sql: String,
    outline: SqlOutline,
    parameters: Vec<Value>,
    rows: StatementRows,
}

enum StatementRows {
    /// The statement has not been executed since its last reset.
    None,
    /// The rows received so far. The id is present if more rows follow.
    Open(RowBatch, Option<Arc<ResultId>>),
    /// The statement was committed as part of a batch, but the response with its rows was lost.
    Lost,
    /// The statement has finished, and must be reset before it is executed again.
    Ended,
}

fn is_for(id: &Weak<ResultId>, own: &Arc<ResultId>) -> bool {
    id.as_ptr() == Arc::as_ptr(own)
}

impl CSession {
    /// Creates a session, which connects when its first call needs a connection.
    ///
    /// `prepare_thread` runs at the start of each helper thread that the session's runtime spawns.
    pub fn new(
        database: Database,
        prepare_thread: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<CSession> {
        crate::host::occupy_standard_descriptors();
        let runtime = Builder::new_current_thread()
            .enable_all()
            .thread_name("dqlite/connect")
            .on_thread_start(prepare_thread)
            .build()?;
        Ok(CSession {
            timeout: database.timeout,
            database,
            session: SqlSession::new(ApiKind::CApi),
            streaming: None,
            set_aside: Vec::new(),
            watch: Watch::new(),
            runtime: Some(runtime),
        })
    }

    /// Returns a handle of the database, with the timeout that was set last.
    pub fn database(&self) -> Database {
        self.database.with_timeout(self.timeout)
    }

    /// Sets the timeout of each call. An open transaction keeps the timeout with which it started.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
        self.apply_timeout();
    }

    fn apply_timeout(&mut self) {
        if !self.session.is_in_transaction() {
            self.database.timeout = self.timeout;
        }
    }

    /// Returns the row id of the last INSERT, and the number of rows that the last INSERT, UPDATE or DELETE
    /// changed.
    pub fn executed(&self) -> Executed {
        self.session.restorable.counters.into()
    }

    /// Waits for a commit that no earlier call of this function has reported. Returns `false` if there is no
    /// such commit within `limit`.
    pub fn wait(&mut self, limit: Duration, interruption: Interruption<'_>) -> Result<bool, Error> {
        if self.session.is_in_transaction() {
            let text = "a transaction sees no later commits: end it with COMMIT or ROLLBACK before you wait";
            return Err(Error::Misuse(text.into()));
        }
        let waiting = self.database.changed_within(&mut self.watch, limit);
        run(&self.runtime, interruption, waiting).unwrap_or(Err(Error::NotCommitted(Cause::Interrupted)))
    }

    /// Executes SQL text with any number of statements, and discards their rows.
    pub fn execute(&mut self, sql: &str, interruption: Interruption<'_>) -> Result<(), Error> {
        let text = OutgoingStatement::new(sql, &[], Want::Nothing);
        if text.outline.statements == 1 {
            return self.statement(text, interruption).map(drop);
        }
        let result = self.call(interruption, async |call| call.batch(sql).await);
        if text.outline.statements > 1 {
            self.session.restorable.counters.rows_affected = 0;
        }
        result
    }

    /// Executes one statement, with the rules that `dqlite_client_exec` documents: a plain BEGIN takes the
    /// write lock, and COMMIT and ROLLBACK end the transaction even if they fail.
    fn statement(
        &mut self,
        mut statement: OutgoingStatement<'_>,
        interruption: Interruption<'_>,
    ) -> Result<RowBatch, Error> {
        let kind = statement.outline.kind;
        let is_open = self.session.is_in_transaction();
        match kind {
            SqlKind::Begin if is_open && self.session.transaction != ClientTransactionState::Aborted => {
                return Err(Error::Misuse(
                    "a transaction is open already: COMMIT or ROLLBACK ends it".into(),
                ));
            }
            SqlKind::Rollback if self.session.accepts_rollback => {}
            SqlKind::Commit | SqlKind::Rollback if !is_open => {
                self.session.accepts_rollback = false;
                return Err(Error::Misuse("no transaction is open: BEGIN begins one".into()));
            }
            SqlKind::Begin if is_plain_begin(statement.sql) => {
                statement = OutgoingStatement::implicit(BEGIN, Want::Nothing)
            }
            _ => {}
        }
        let result = self.call(interruption, async |call| call.statement(&statement).await);
        if matches!(kind, SqlKind::Commit | SqlKind::Rollback) && self.session.is_in_transaction() {
            let _ = self.call(interruption, async |call| {
                call.roll_back().await;
                Ok(())
            });
        }
        result
    }

    /// Prepares a statement. The server checks the SQL text and counts its parameters.
    pub fn prepare(&mut self, sql: &str, interruption: Interruption<'_>) -> Result<PreparedStatement, Error> {
        let outline = OutgoingStatement::new(sql, &[], Want::Nothing).single()?.outline;
        let parameters = match outline.kind {
            // C dqlite would change the setting as soon as the PRAGMA is prepared. The session would not
            // record that change, and so would not restore it after a reconnect.
            SqlKind::Setting => 0,
            // These statements must also be able to end a lost transaction, when there may be no server to
            // ask.
            SqlKind::Commit | SqlKind::Rollback if self.session.is_in_transaction() => 0,
            SqlKind::Begin if self.session.transaction == ClientTransactionState::Aborted => 0,
            _ => self.call(interruption, async |call| call.parameters(sql).await)?,
        };
        let parameters = vec![Value::Null; parameters];
        Ok(PreparedStatement { sql: sql.to_owned(), outline, parameters, rows: StatementRows::None })
    }

    /// Executes the statements as one transaction. Each statement may come with the number of rows that it
    /// must change.
    ///
    /// Afterwards, [`CSession::step`] returns the rows of each statement. The result has the row id and the
    /// change count of each statement. It is `None` if the transaction is committed but the response was
    /// lost.
    pub fn commit(
        &mut self,
        statements: &mut [(&mut PreparedStatement, Option<u64>)],
        interruption: Interruption<'_>,
    ) -> Result<Option<Vec<Executed>>, BatchError> {
        let mut batch = Batch::new();
        for (position, (statement, expected_changes)) in statements.iter().enumerate() {
            if !matches!(statement.rows, StatementRows::None) {
                let error = Error::Misuse("the statement is executed: reset it first".into());
                return Err(BatchError { statement: Some(position), error });
            }
            batch.push(&statement.sql, &statement.parameters, *expected_changes);
        }
        let called = self.call(interruption, async |call| Ok(call.commit(&batch).await));
        let Some(received) = called.map_err(|error| batch.error(None, error))?? else {
            for (statement, _) in statements.iter_mut() {
                statement.rows = StatementRows::Lost;
            }
            return Ok(None);
        };
        let mut counters = Vec::new();
        for ((statement, _), result) in statements.iter_mut().zip(received) {
            statement.rows = StatementRows::Open(result.rows, None);
            counters.push(batch.executed(counters.len(), result.counters));
        }
        Ok(Some(counters))
    }

    /// Starts or continues the execution of a statement. Returns the next row, or `None` after the last row.
    pub fn step(
        &mut self,
        statement: &mut PreparedStatement,
        interruption: Interruption<'_>,
    ) -> Result<Option<Row>, Error> {
        let row = self.next_row(statement, interruption);
        if !matches!(row, Ok(Some(_))) {
            self.reset(statement, interruption);
            statement.rows = StatementRows::Ended;
        }
        row
    }

    fn next_row(
        &mut self,
        statement: &mut PreparedStatement,
        interruption: Interruption<'_>,
    ) -> Result<Option<Row>, Error> {
        let PreparedStatement { sql, outline, parameters, rows } = statement;
        if let StatementRows::None = rows {
            let origin = StatementOrigin::Application;
            let text =
                OutgoingStatement { params: parameters, origin, ..OutgoingStatement::piece((sql, *outline)) };
            let batch = self.statement(text.for_stream(), interruption)?;
            let id = (!batch.is_complete()).then(|| Arc::new(ResultId));
            if let Some(id) = &id {
                self.streaming = Some(Arc::downgrade(id));
            }
            *rows = StatementRows::Open(batch, id);
        }
        if let StatementRows::Lost = rows {
            return Err(Error::Decode(
                "the transaction is committed, but its rows were lost with the answer".into(),
            ));
        }
        let StatementRows::Open(batch, id) = rows else {
            return Err(Error::Misuse("the statement has ended: reset it first".into()));
        };
        loop {
            let row = batch.next().map_err(RoundTripError::for_read)?;
            match id {
                Some(id) if row.is_none() && !batch.is_complete() => {
                    self.receive(id, batch, interruption)?;
                }
                _ => return Ok(row),
            }
        }
    }

    /// Refills `batch`, whose rows have all been read, with the next rows of the result `id`. The rows come
    /// from the session's socket, or from the place where they were set aside.
    fn receive(
        &mut self,
        id: &Arc<ResultId>,
        batch: &mut RowBatch,
        interruption: Interruption<'_>,
    ) -> Result<(), Error> {
        let deadline = deadline_after(self.database.timeout);
        let aside = self.set_aside.iter_mut().find(|aside| is_for(&aside.id, id));
        let is_own = aside.is_none();
        let socket = match aside {
            None => self.session.socket.as_mut(),
            Some(aside) if aside.batch.size() > 0 => {
                *batch = std::mem::take(&mut aside.batch);
                return Ok(());
            }
            Some(SetAsideRows { rest: Some(Ok(socket)), .. }) => Some(socket),
            Some(aside) => return Err(aside.rest.take().and_then(Result::err).unwrap_or_else(rows_lost)),
        };
        let socket = socket.ok_or_else(rows_lost)?;
        // Check for an interruption first. If the next rows have already arrived, `run` completes without
        // waiting and would never notice the interruption.
        let frame = match interruption.has_happened() {
            true => None,
            false => run(&self.runtime, interruption, socket.next_frame(deadline)),
        };
        let frame = frame.unwrap_or(Err(RoundTripError::Lost(Cause::Interrupted)));
        if is_own && matches!(frame, Err(RoundTripError::Lost(_))) {
            self.session.disconnect();
        }
        batch.push(frame.map_err(RoundTripError::for_read)?);
        Ok(())
    }

    /// Stops the execution of a statement, so that it can be executed again. Its parameters stay bound.
    pub fn reset(&mut self, statement: &mut PreparedStatement, interruption: Interruption<'_>) {
        let StatementRows::Open(_, Some(id)) = std::mem::replace(&mut statement.rows, StatementRows::None)
        else {
            return;
        };
        // If the result has a socket of its own, this closes the socket, which stops the statement on the
        // server.
        self.set_aside.retain(|aside| !is_for(&aside.id, &id));
        if self.streaming.take_if(|streaming| is_for(streaming, &id)).is_some() {
            let _ = self.call(interruption, async |call| call.review().await);
        }
    }

    /// Runs `work` as one call of the session, on the calling thread, until it completes or is interrupted.
    fn call<T>(
        &mut self,
        interruption: Interruption<'_>,
        work: impl AsyncFnOnce(&mut SqlCall<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some(id) = self.streaming.take().filter(|id| id.strong_count() > 0) {
            self.set_rows_aside(id, interruption)?;
        }
        let result =
            run(&self.runtime, interruption, work(&mut SqlCall::new(&self.database, &mut self.session)));
        self.apply_timeout();
        match result {
            Some(result) => result,
            None if self.session.has_committed => Err(Error::Unknown(Cause::Interrupted)),
            None => Err(Error::NotCommitted(Cause::Interrupted)),
        }
    }

    /// Frees the session's socket from a result that has not been read to its end.
    ///
    /// If few rows remain, they are buffered in memory. Otherwise the result keeps the socket, and the
    /// session connects again for its next statement. That is impossible while a transaction or a temporary
    /// table depends on the socket. In that case all remaining rows are buffered, up to `COLLECTED_SIZE_MAX`.
    fn set_rows_aside(&mut self, id: Weak<ResultId>, interruption: Interruption<'_>) -> Result<(), Error> {
        let deadline = deadline_after(self.database.timeout);
        let is_replaceable = self.session.is_replaceable();
        let mut batch = RowBatch::default();
        // If the socket is ready for a request, the statement has already received its last rows.
        let Some(socket) = self.session.socket.as_mut().filter(|socket| !socket.is_ready()) else {
            return Ok(());
        };
        let received = run(&self.runtime, interruption, async {
            if is_replaceable {
                let receiving = receive(socket, &mut batch, SET_ASIDE_SIZE, deadline);
                timeout(SET_ASIDE_TIME, receiving).await.unwrap_or(Ok(()))
            } else {
                receive(socket, &mut batch, COLLECTED_SIZE_MAX, deadline).await
            }
        });
        let is_interrupted = received.is_none();
        let rest = match received.unwrap_or(Err(RoundTripError::Lost(Cause::Interrupted))) {
            Ok(()) if batch.size() > 0 && batch.is_complete() => None,
            Ok(()) if is_replaceable => self.session.socket.take().map(Ok),
            Ok(()) => {
                let text =
                    "the rest of the result is too large for the memory: read it before the next statement";
                Some(Err(Error::Misuse(text.into())))
            }
            Err(error) => {
                if let RoundTripError::Lost(_) = error {
                    self.session.disconnect();
                }
                Some(Err(error.for_read()))
            }
        };
        self.set_aside.retain(|aside| aside.id.strong_count() > 0);
        self.set_aside.push(SetAsideRows { id, batch, rest });
        if is_interrupted { Err(Error::NotCommitted(Cause::Interrupted)) } else { Ok(()) }
    }
}

/// Appends the remaining rows of a result to `batch`, until the result ends or `batch` exceeds `size_max`
/// bytes. Cancellation safe: dropping the future loses no row.
async fn receive(
    socket: &mut PooledConnection,
    batch: &mut RowBatch,
    size_max: usize,
    deadline: Instant,
) -> Result<(), RoundTripError> {
    while socket.is_sending_rows() && batch.size() <= size_max {
        batch.push(socket.next_frame(deadline).await?);
    }
    Ok(())
}

fn rows_lost() -> Error {
    Error::NotCommitted(Cause::Connection("the further rows were lost with the connection".into()))
}

impl Drop for CSession {
    fn drop(&mut self) {
        self.session.disconnect();
        self.set_aside.clear();
        self.watch = Watch::new();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_millis(CLOSE_TIMEOUT_MS));
        }
    }
}

impl PreparedStatement {
    /// Binds a value to a parameter. As in SQLite, the first parameter has the number 1.
    pub fn bind(&mut self, number: i32, value: Value) -> Result<(), Error> {
        if !matches!(self.rows, StatementRows::None) {
            return Err(Error::Misuse("the statement is executed: reset it before you bind".into()));
        }
        let count = self.parameters.len();
        let index = usize::try_from(number).ok().and_then(|number| number.checked_sub(1));
        let missing = || Error::Misuse(format!("no parameter {number}: the statement has {count}"));
        let parameter = index.and_then(|index| self.parameters.get_mut(index)).ok_or_else(missing)?;
        *parameter = value;
        Ok(())
    }
}

/// Runs a future to completion on the calling thread. Returns `None` if the call is interrupted first.
fn run<T>(
    runtime: &Option<Runtime>,
    interruption: Interruption<'_>,
    work: impl Future<Output = T>,
) -> Option<T> {
    let runtime = runtime.as_ref().expect("the session was not dropped");
    let mut work = pin!(work);
    let first = {
        let _context = runtime.enter();
        work.as_mut().poll(&mut Context::from_waker(Waker::noop()))
    };
    match first {
        // This is the usual case, because a `WaitingStream` blocks for the response inside its poll.
        Poll::Ready(result) => Some(result),
        Poll::Pending => runtime.block_on(async {
            tokio::select! {
                biased;
                result = &mut work => Some(result),
                () = interruption.wait() => None,
            }
        }),
    }
}
