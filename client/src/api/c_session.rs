//! Use of a database by one thread that waits for each result, in the manner of SQLite's C API. The C client
//! is a layer above it.
//!
//! The thread of the caller runs everything, on a runtime of the session, so an idle session costs no thread.
//! Only the lookup of a host name and a connect function of the application get a thread for a moment.
//!
//! A socket carries the rows of one statement at a time. If another statement needs it before they are all
//! read, the rest of them is set aside: see `set_rows_aside`.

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
use crate::execution::{Call, Session, TransactionState, User};
use crate::routing::{Database, PooledConnection};
use crate::transport::deadline_after;
use crate::values::sql::{Kind, Outline, is_plain_begin};
use crate::values::{
    BEGIN, Batch, BatchError, CallError, Cause, Error, Executed, Origin, Row, RowBatch, Statement, Value,
    Want,
};

/// Longest time that closing a C client waits for a connect function, in milliseconds.
const CLOSE_TIMEOUT_MS: u64 = 10_000;

/// Size in bytes of unread rows, and time to receive them, beyond which a second socket is cheaper.
const SET_ASIDE_SIZE: usize = 1 << 20;
const SET_ASIDE_TIME: Duration = Duration::from_millis(100);

/// Interrupter of the calls of a session, for other threads.
#[derive(Default)]
pub struct Interrupter {
    count: AtomicUsize,
    notify: Notify,
}

/// Interruption of one call. It is created when the call begins and serves all its parts, so that it also
/// notices what happens between them.
#[derive(Clone, Copy)]
pub struct Interruption<'a> {
    interrupter: &'a Interrupter,
    /// Number of interruptions before the call.
    before: usize,
}

impl Interrupter {
    /// Interrupts the call that is under way, if any.
    pub fn interrupt(&self) {
        self.count.fetch_add(1, Ordering::SeqCst);
        self.notify.notify_waiters();
    }

    /// Returns the interruption of a call that begins now.
    pub fn next(&self) -> Interruption<'_> {
        Interruption { interrupter: self, before: self.count.load(Ordering::SeqCst) }
    }
}

impl Interruption<'_> {
    fn has_happened(self) -> bool {
        self.interrupter.count.load(Ordering::SeqCst) != self.before
    }

    async fn wait(self) {
        // It also notices what happens before it is polled.
        let notified = self.interrupter.notify.notified();
        if !self.has_happened() {
            notified.await;
        }
    }
}

/// Connection to a database, with any number of statements.
pub struct CSession {
    /// Database, with the time limit of the current call or transaction.
    database: Database,
    session: Session,
    /// Time limit of each call from the end of the open transaction on.
    timeout: Duration,
    /// Result whose further rows arrive on the socket of the connection.
    streaming: Option<Weak<ResultId>>,
    set_aside: Vec<SetAside>,
    watch: Watch,
    /// Runtime of all sockets. It is taken out only when the session is dropped.
    runtime: Option<Runtime>,
}

/// Identity of an incomplete result. It belongs to the statement, which may be freed without the session.
struct ResultId;

/// Further rows of a result that had to leave the connection to another statement.
struct SetAside {
    id: Weak<ResultId>,
    batch: RowBatch,
    /// Socket on which the rest arrives, or the error that follows the batch. `None` if that is complete.
    rest: Option<Result<PooledConnection, Error>>,
}

/// Statement with its parameters and, while it is executed, its rows.
pub struct PreparedStatement {
    sql: String,
    outline: Outline,
    parameters: Vec<Value>,
    rows: Rows,
}

enum Rows {
    /// The statement was not executed since the last reset.
    None,
    /// Received rows, with an id if more follow.
    Open(RowBatch, Option<Arc<ResultId>>),
    /// The statement is committed with a batch whose answer was lost.
    Lost,
    /// The statement has ended, and must be reset before it is executed again.
    Ended,
}

fn is_for(id: &Weak<ResultId>, own: &Arc<ResultId>) -> bool {
    id.as_ptr() == Arc::as_ptr(own)
}

impl CSession {
    /// Opens a session. Connects when the first call needs it. `prepare_thread` runs at the beginning of each
    /// further thread.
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
            session: Session::new(User::C),
            streaming: None,
            set_aside: Vec::new(),
            watch: Watch::new(),
            runtime: Some(runtime),
        })
    }

    /// Returns the database, with the time limit of later calls.
    pub fn database(&self) -> Database {
        self.database.with_timeout(self.timeout)
    }

    /// Sets the time limit of each call. An open transaction keeps its own.
    pub fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
        self.apply_timeout();
    }

    fn apply_timeout(&mut self) {
        if !self.session.is_in_transaction() {
            self.database.timeout = self.timeout;
        }
    }

    /// Returns the row id of the last INSERT, and the count of the last statement that changed rows.
    pub fn executed(&self) -> Executed {
        self.session.memory.counters.into()
    }

    /// Waits until something is committed that no earlier call has reported. Returns false after `limit`.
    pub fn wait(&mut self, limit: Duration, interruption: Interruption<'_>) -> Result<bool, Error> {
        if self.session.is_in_transaction() {
            let text = "a transaction sees no later commits: end it with COMMIT or ROLLBACK before you wait";
            return Err(Error::Misuse(text.into()));
        }
        let waiting = self.database.changed_within(&mut self.watch, limit);
        run(&self.runtime, interruption, waiting).unwrap_or(Err(Error::NotCommitted(Cause::Interrupted)))
    }

    /// Executes a text of any number of statements, and drops their rows.
    pub fn execute(&mut self, sql: &str, interruption: Interruption<'_>) -> Result<(), Error> {
        let text = Statement::new(sql, &[], Want::Nothing);
        if text.outline.statements == 1 {
            return self.statement(text, interruption).map(drop);
        }
        let result = self.call(interruption, async |call| call.batch(sql).await);
        if text.outline.statements > 1 {
            self.session.memory.counters.rows_affected = 0;
        }
        result
    }

    /// Executes one statement. BEGIN, COMMIT and ROLLBACK have the rules that `dqlite_client_exec` describes.
    fn statement(
        &mut self,
        mut statement: Statement<'_>,
        interruption: Interruption<'_>,
    ) -> Result<RowBatch, Error> {
        let kind = statement.outline.kind;
        let is_open = self.session.is_in_transaction();
        match kind {
            Kind::Begin if is_open && self.session.transaction != TransactionState::Aborted => {
                return Err(Error::Misuse(
                    "a transaction is open already: COMMIT or ROLLBACK ends it".into(),
                ));
            }
            Kind::Commit | Kind::Rollback if !is_open => {
                return Err(Error::Misuse("no transaction is open: BEGIN begins one".into()));
            }
            Kind::Begin if is_plain_begin(statement.sql) => {
                statement = Statement::implicit(BEGIN, Want::Nothing)
            }
            _ => {}
        }
        let result = self.call(interruption, async |call| call.statement(&statement).await);
        if matches!(kind, Kind::Commit | Kind::Rollback) && self.session.is_in_transaction() {
            let _ = self.call(interruption, async |call| {
                call.roll_back().await;
                Ok(())
            });
        }
        result
    }

    /// Prepares a statement, so that the server checks its text and counts its parameters.
    pub fn prepare(&mut self, sql: &str, interruption: Interruption<'_>) -> Result<PreparedStatement, Error> {
        let outline = Statement::new(sql, &[], Want::Nothing).single()?.outline;
        let parameters = match outline.kind {
            // C servers would change the setting already, which then would not be restored.
            Kind::Setting => 0,
            // They must also end a transaction that is lost, for which there is no server to ask.
            Kind::Commit | Kind::Rollback if self.session.is_in_transaction() => 0,
            Kind::Begin if self.session.transaction == TransactionState::Aborted => 0,
            _ => self.call(interruption, async |call| call.parameters(sql).await)?,
        };
        let parameters = vec![Value::Null; parameters];
        Ok(PreparedStatement { sql: sql.to_owned(), outline, parameters, rows: Rows::None })
    }

    /// Executes statements, each perhaps with its expected changes, as one transaction. Each then has its
    /// rows. Returns their counters, unless the answer was lost.
    pub fn commit(
        &mut self,
        statements: &mut [(&mut PreparedStatement, Option<u64>)],
        interruption: Interruption<'_>,
    ) -> Result<Option<Vec<Executed>>, BatchError> {
        let mut batch = Batch::new();
        for (position, (statement, expected_changes)) in statements.iter().enumerate() {
            if !matches!(statement.rows, Rows::None) {
                let error = Error::Misuse("the statement is executed: reset it first".into());
                return Err(BatchError { statement: Some(position), error });
            }
            batch.push(&statement.sql, &statement.parameters, *expected_changes);
        }
        let called = self.call(interruption, async |call| Ok(call.commit(&batch).await));
        let Some(received) = called.map_err(|error| batch.error(None, error))?? else {
            statements.iter_mut().for_each(|(statement, _)| statement.rows = Rows::Lost);
            return Ok(None);
        };
        let mut counters = Vec::new();
        for ((statement, _), result) in statements.iter_mut().zip(received) {
            statement.rows = Rows::Open(result.rows, None);
            counters.push(batch.executed(counters.len(), result.counters));
        }
        Ok(Some(counters))
    }

    /// Executes a statement, or continues it. Returns the next row, or `None` at the end.
    pub fn step(
        &mut self,
        statement: &mut PreparedStatement,
        interruption: Interruption<'_>,
    ) -> Result<Option<Row>, Error> {
        let row = self.next_row(statement, interruption);
        if !matches!(row, Ok(Some(_))) {
            self.reset(statement, interruption);
            statement.rows = Rows::Ended;
        }
        row
    }

    fn next_row(
        &mut self,
        statement: &mut PreparedStatement,
        interruption: Interruption<'_>,
    ) -> Result<Option<Row>, Error> {
        let PreparedStatement { sql, outline, parameters, rows } = statement;
        if let Rows::None = rows {
            let origin = Origin::Program;
            let text = Statement { params: parameters, origin, ..Statement::piece((sql, *outline)) };
            let batch = self.statement(text.for_stream(), interruption)?;
            let id = (!batch.is_complete()).then(|| Arc::new(ResultId));
            if let Some(id) = &id {
                self.streaming = Some(Arc::downgrade(id));
            }
            *rows = Rows::Open(batch, id);
        }
        if let Rows::Lost = rows {
            return Err(Error::Decode(
                "the transaction is committed, but its rows were lost with the answer".into(),
            ));
        }
        let Rows::Open(batch, id) = rows else {
            return Err(Error::Misuse("the statement has ended: reset it first".into()));
        };
        loop {
            let row = batch.next().map_err(CallError::for_read)?;
            match id {
                Some(id) if row.is_none() && !batch.is_complete() => {
                    self.receive(id, batch, interruption)?;
                }
                _ => return Ok(row),
            }
        }
    }

    /// Gets further rows of a result whose `batch` is read.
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
            Some(SetAside { rest: Some(Ok(socket)), .. }) => Some(socket),
            Some(aside) => return Err(aside.rest.take().and_then(Result::err).unwrap_or_else(rows_lost)),
        };
        let socket = socket.ok_or_else(rows_lost)?;
        // The next rows may be there already, so that nothing would wait for the interruption.
        let frame = match interruption.has_happened() {
            true => None,
            false => run(&self.runtime, interruption, socket.next_frame(deadline)),
        };
        let frame = frame.unwrap_or(Err(CallError::Lost(Cause::Interrupted)));
        if is_own && matches!(frame, Err(CallError::Lost(_))) {
            self.session.disconnect();
        }
        batch.push(frame.map_err(CallError::for_read)?);
        Ok(())
    }

    /// Ends the execution of a statement, whose parameters stay.
    pub fn reset(&mut self, statement: &mut PreparedStatement, interruption: Interruption<'_>) {
        let Rows::Open(_, Some(id)) = std::mem::replace(&mut statement.rows, Rows::None) else { return };
        // Closing a socket stops its statement.
        self.set_aside.retain(|aside| !is_for(&aside.id, &id));
        if self.streaming.take_if(|streaming| is_for(streaming, &id)).is_some() {
            let _ = self.call(interruption, async |call| call.review().await);
        }
    }

    /// Runs a call of the connection in this thread until it ends or is interrupted.
    fn call<T>(
        &mut self,
        interruption: Interruption<'_>,
        work: impl AsyncFnOnce(&mut Call<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some(id) = self.streaming.take().filter(|id| id.strong_count() > 0) {
            self.set_rows_aside(id, interruption)?;
        }
        let result =
            run(&self.runtime, interruption, work(&mut Call::new(&self.database, &mut self.session)));
        self.apply_timeout();
        result.unwrap_or_else(|| {
            Err(if self.session.has_committed { Error::Unknown } else { Error::NotCommitted }(
                Cause::Interrupted,
            ))
        })
    }

    /// Frees the connection from a result that is not read to its end. A short rest is kept in memory. A long
    /// one keeps the socket, unless a transaction or temporary tables depend on it: then it is kept in
    /// memory, too.
    fn set_rows_aside(&mut self, id: Weak<ResultId>, interruption: Interruption<'_>) -> Result<(), Error> {
        let deadline = deadline_after(self.database.timeout);
        let is_replaceable = self.session.is_replaceable();
        let mut batch = RowBatch::default();
        // The statement has the last rows already.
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
        let rest = match received.unwrap_or(Err(CallError::Lost(Cause::Interrupted))) {
            Ok(()) if batch.size() > 0 && batch.is_complete() => None,
            Ok(()) if is_replaceable => self.session.socket.take().map(Ok),
            Ok(()) => {
                let text =
                    "the rest of the result is too large for the memory: read it before the next statement";
                Some(Err(Error::Misuse(text.into())))
            }
            Err(error) => {
                if let CallError::Lost(_) = error {
                    self.session.disconnect();
                }
                Some(Err(error.for_read()))
            }
        };
        self.set_aside.retain(|aside| aside.id.strong_count() > 0);
        self.set_aside.push(SetAside { id, batch, rest });
        if is_interrupted { Err(Error::NotCommitted(Cause::Interrupted)) } else { Ok(()) }
    }
}

/// Adds the further rows of a result to `batch`, until they end or have more than `size_max` bytes. If the
/// future is dropped, no row is lost.
async fn receive(
    socket: &mut PooledConnection,
    batch: &mut RowBatch,
    size_max: usize,
    deadline: Instant,
) -> Result<(), CallError> {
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
    /// Sets a parameter, whose number begins at 1.
    pub fn bind(&mut self, number: i32, value: Value) -> Result<(), Error> {
        if !matches!(self.rows, Rows::None) {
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

/// Runs a future in this thread until it ends. Returns `None` if it is interrupted.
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
        // This is the usual case, because the connection itself waits for the answer.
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
