//! Pool of connections to the leader, for all databases of a client.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use super::directory::{Directory, confirm_leader};
use super::error::{CallError, Cause};
use super::row::{Page, Row};
use super::value::Value;
use crate::config::{COLLECTED_SIZE_MAX, CONNECTION_CHECK_MS, LEADER_DOUBT_MS};
use crate::wire::changes::Position;
use crate::wire::files::{FilesDecoder, FilesPart};
use crate::wire::request::Request;
use crate::wire::response::{ExecResult, Response};

/// Connections of a client. Idle ones are reused; the number of all has a limit.
pub(crate) struct Pool {
    pub(crate) directory: Directory,
    /// Idle connections. The last one was used last.
    idle: Mutex<Vec<Idle>>,
    slots: Arc<Semaphore>,
    size: usize,
    /// SQL text that each new connection executes first.
    setup: Option<String>,
    /// Whether a lease was dropped while the server may have committed something.
    has_lost_commit: AtomicBool,
}

/// Connection that nobody uses.
struct Idle {
    database: Arc<str>,
    connection: Connection,
    /// End of its last use.
    since: Instant,
}

/// Connection of the pool while it is used. When dropped, it returns to the pool if the server has answered
/// everything and no transaction is open. Otherwise it is closed, which rolls the transaction back.
pub(crate) struct Lease {
    /// Connection, which only `take` and `drop` take out.
    connection: Option<Connection>,
    address: Arc<str>,
    database: Arc<str>,
    pool: Arc<Pool>,
    slot: Option<OwnedSemaphorePermit>,
    /// Whether a statement that is executed now can commit.
    pub(crate) can_commit: bool,
}

impl Pool {
    pub(crate) fn new(directory: Directory, size: usize, setup: Option<String>) -> Pool {
        let (slots, has_lost_commit) = (Arc::new(Semaphore::new(size)), AtomicBool::new(false));
        Pool { directory, idle: Mutex::default(), slots, size, setup, has_lost_commit }
    }

    /// Whether a call was dropped, since the last call of this method, whose changes may be committed.
    pub(crate) fn take_lost_commit(&self) -> bool {
        self.has_lost_commit.swap(false, Ordering::Relaxed)
    }

    /// Returns a connection to the leader on which the database is open.
    pub(crate) async fn lease(
        self: &Arc<Pool>,
        database: &Arc<str>,
        deadline: Instant,
    ) -> Result<Lease, CallError> {
        let slot = match self.slots.clone().try_acquire_owned() {
            Ok(slot) => slot,
            Err(_) => match timeout_at(deadline, self.slots.clone().acquire_owned()).await {
                Ok(Ok(slot)) => slot,
                _ => return Err(CallError::NotSent(Cause::PoolExhausted)),
            },
        };
        let connection = match self.take_open(database).await {
            Some(connection) => connection,
            None => self.connect(database, deadline).await?,
        };
        let (address, database, pool) = (connection.address.clone(), database.clone(), self.clone());
        let (connection, slot) = (Some(connection), Some(slot));
        Ok(Lease { connection, address, database, pool, slot, can_commit: false })
    }

    /// Returns an idle connection that the server has not closed.
    async fn take_open(&self, database: &Arc<str>) -> Option<Connection> {
        loop {
            let Idle { mut connection, since, .. } = self.take_idle(database)?;
            if since.elapsed() > Duration::from_millis(CONNECTION_CHECK_MS) {
                // A runtime that runs only during calls has not looked at the sockets meanwhile. It does so
                // before it continues here.
                yield_now().await;
            }
            if connection.is_open() {
                return Some(connection);
            }
        }
    }

    fn take_idle(&self, database: &Arc<str>) -> Option<Idle> {
        let leader = self.directory.leader()?;
        let mut all = self.idle.lock();
        // Connections to former leaders are useless.
        all.retain(|idle| idle.connection.address == leader);
        let position = all.iter().rposition(|idle| idle.database == *database)?;
        Some(all.remove(position))
    }

    async fn connect(&self, database: &str, deadline: Instant) -> Result<Connection, CallError> {
        let mut connection = self.connect_to_leader(deadline).await?;
        let address = connection.address.clone();
        let opening = async {
            connection.open(database).await?;
            match &self.setup {
                Some(sql) => connection.execute_text(sql).await.map(drop),
                None => Ok(()),
            }
        };
        self.supervise(&address, deadline, opening).await?;
        Ok(connection)
    }

    async fn connect_to_leader(&self, deadline: Instant) -> Result<Connection, CallError> {
        let connected = timeout_at(deadline, self.directory.connect(deadline)).await;
        connected.unwrap_or(Err(CallError::NotSent(Cause::Timeout)))
    }

    /// Sends a request that needs no database to the leader.
    pub(crate) async fn ask_leader(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Response, CallError> {
        let mut connection = self.connect_without_database(deadline).await?;
        let address = connection.address.clone();
        self.supervise(&address, deadline, connection.call(request)).await
    }

    /// Returns a connection to the leader that does not belong to the pool and has no open database.
    pub(crate) async fn connect_without_database(&self, deadline: Instant) -> Result<Connection, CallError> {
        let mut connection = self.connect_to_leader(deadline).await?;
        let address = connection.address.clone();
        let confirming = async { confirm_leader(&mut connection).await.map_err(CallError::before_execution) };
        self.supervise(&address, deadline, confirming).await?;
        Ok(connection)
    }

    fn note_failure(&self, address: &str, error: &CallError) {
        let may_lead = match error {
            CallError::Refused(error) => !error.ends_connection(),
            CallError::Misuse(_) => true,
            CallError::NotSent(_) | CallError::Lost(_) => false,
        };
        if !may_lead {
            self.directory.forget_leader(address);
        }
    }

    /// Waits for the response of the server with this address. Returns an error at the deadline, and as soon
    /// as the cluster has another leader: the server may be stopped or cut off, and then never responds.
    pub(crate) async fn supervise<T>(
        &self,
        address: &str,
        deadline: Instant,
        work: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let mut work = pin!(work);
        // A connection that waits for its responses itself has most of them at once, and needs no timers.
        if let Poll::Ready(outcome) = poll_fn(|context| Poll::Ready(work.as_mut().poll(context))).await {
            return outcome.inspect_err(|error| self.note_failure(address, error));
        }
        let outcome = loop {
            let doubt = Instant::now() + Duration::from_millis(LEADER_DOUBT_MS);
            if let Ok(outcome) = timeout_at(deadline.min(doubt), &mut work).await {
                break outcome;
            }
            let is_replaced = timeout_at(deadline, self.directory.has_other_leader(address));
            tokio::select! {
                biased;
                outcome = &mut work => break outcome,
                is_replaced = is_replaced => match is_replaced {
                    Err(_) => break Err(CallError::Lost(Cause::Timeout)),
                    Ok(true) => {
                        let text = "the server does not respond, and the cluster has another leader";
                        break Err(CallError::Lost(Cause::Connection(text.into())));
                    }
                    Ok(false) => {}
                }
            }
        };
        outcome.inspect_err(|error| self.note_failure(address, error))
    }
}

impl Lease {
    fn connection(&mut self) -> &mut Connection {
        self.parts().2
    }

    /// Returns the pool, the address of the server and the connection to it.
    fn parts(&mut self) -> (&Pool, &str, &mut Connection) {
        let Lease { connection, address, pool, .. } = self;
        (pool, address, connection.as_mut().expect("the lease was not taken"))
    }

    /// Returns the error for a statement that was given up. It may have been given up before it was sent.
    fn judge(&mut self, error: CallError) -> CallError {
        match error {
            CallError::Lost(cause) if !self.connection().has_sent_statement() => CallError::NotSent(cause),
            error => error,
        }
    }

    /// Moves the connection into a new lease. This one must not be used any more.
    pub(crate) fn take(&mut self) -> Lease {
        let (connection, slot, can_commit) = (self.connection.take(), self.slot.take(), self.can_commit);
        let (address, database, pool) = (self.address.clone(), self.database.clone(), self.pool.clone());
        Lease { connection, address, database, pool, slot, can_commit }
    }

    /// Whether only rows are missing, so that [`Lease::interrupt`] makes the connection ready.
    pub(crate) fn is_sending_rows(&mut self) -> bool {
        self.connection().is_sending_rows()
    }

    /// Whether the server has answered everything, so that the connection can take a request.
    pub(crate) fn is_ready(&mut self) -> bool {
        self.connection().is_ready()
    }

    /// Notes whether the server has state of this connection that the next user must not see.
    pub(crate) fn set_keeps_state(&mut self, keeps_state: bool) {
        self.connection().keeps_state = keeps_state;
    }

    /// Returns the number of parameters of a statement.
    pub(crate) async fn parameters(&mut self, sql: &str, deadline: Instant) -> Result<usize, CallError> {
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.parameters(sql)).await
    }

    /// Executes a statement that returns no rows.
    pub(crate) async fn execute(
        &mut self,
        sql: &str,
        params: &[Value],
        deadline: Instant,
    ) -> Result<ExecResult, CallError> {
        let (pool, address, connection) = self.parts();
        let result = pool.supervise(address, deadline, connection.execute(sql, params)).await;
        result.map_err(|error| self.judge(error))
    }

    /// Executes a text of any number of statements that return no rows.
    pub(crate) async fn execute_text(
        &mut self,
        sql: &str,
        deadline: Instant,
    ) -> Result<ExecResult, CallError> {
        let (pool, address, connection) = self.parts();
        let result = pool.supervise(address, deadline, connection.execute_text(sql)).await;
        result.map_err(|error| self.judge(error))
    }

    /// Ends a query whose rows were not all read.
    pub(crate) async fn interrupt(&mut self, deadline: Instant) -> Result<(), CallError> {
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.interrupt()).await
    }

    /// Asks for the files of the database. Returns their position if the server knows it.
    pub(crate) async fn dump(
        &mut self,
        deadline: Instant,
    ) -> Result<(Option<Position>, FilesDecoder), CallError> {
        let database = self.database.clone();
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.dump(&database)).await
    }

    /// Returns the next part of the files of the database.
    pub(crate) async fn next_part(
        &mut self,
        files: &mut FilesDecoder,
        deadline: Instant,
    ) -> Result<FilesPart, CallError> {
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.next_part(files)).await
    }

    /// Executes a statement and returns its rows, or the first of them if they are many.
    pub(crate) async fn query(
        &mut self,
        sql: &str,
        params: &[Value],
        deadline: Instant,
    ) -> Result<Page, CallError> {
        let (pool, address, connection) = self.parts();
        let rows = pool.supervise(address, deadline, connection.query(sql, params)).await;
        rows.map(Page::new).map_err(|error| self.judge(error))
    }

    /// Returns the rows behind a page that is not the last one.
    pub(crate) async fn next_page(&mut self, deadline: Instant) -> Result<Page, CallError> {
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.more_rows()).await.map(Page::new)
    }

    /// Executes a statement and returns all its rows.
    pub(crate) async fn collect(
        &mut self,
        sql: &str,
        params: &[Value],
        deadline: Instant,
    ) -> Result<Vec<Row>, CallError> {
        let mut page = self.query(sql, params, deadline).await?;
        let (mut all, mut size) = (Vec::new(), 0);
        loop {
            size += page.size();
            if size > COLLECTED_SIZE_MAX {
                let text = "the result is too large for the memory: read it with `stream`";
                return Err(CallError::Misuse(text.into()));
            }
            while let Some(row) = page.next()? {
                all.push(row);
            }
            if page.is_last() {
                return Ok(all);
            }
            page = self.next_page(deadline).await?;
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(connection) = self.connection.take() else { return };
        if self.can_commit && connection.has_sent_statement() && !connection.is_ready() {
            self.pool.has_lost_commit.store(true, Ordering::Relaxed);
        }
        if connection.is_reusable() {
            let mut idle = self.pool.idle.lock();
            if idle.len() >= self.pool.size {
                idle.remove(0);
            }
            idle.push(Idle { database: self.database.clone(), connection, since: Instant::now() });
        }
    }
}
