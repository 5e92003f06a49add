//! Pool of connections to the leader, for all databases of a client. Handles with a read mode have a second
//! one, whose connections go to the node of [`Nodes`].

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::connection::Connection;
use super::error::{CallError, Cause};
use super::leader::locator::{Locator, confirm_leader};
use super::nodes::{Nodes, is_silent};
use super::outcome::{Settled, settle};
use super::reads::Sight;
use super::row::{Page, Pages, Row};
use super::sql::{Outline, outline};
use super::step::{Step, Want};
use super::value::Value;
use crate::config::CONNECTION_CHECK_MS;
use crate::wire::changes::Position;
use crate::wire::files::{FilesDecoder, FilesPart};
use crate::wire::options::ConnectionState;
use crate::wire::request::Request;
use crate::wire::response::{ExecResult, Response};

/// Time without a response after which the client asks other servers whether the leader has changed, in
/// milliseconds.
const LEADER_DOUBT_MS: u64 = 2000;

/// Idle time after which a connection must answer a request before it gets one that can commit. The server
/// or a firewall may have forgotten it without notice, and the commit would wait in vain. The answer also
/// brings a recent index, without which no leader might be able to tell the outcome of the commit.
const PROOF_OF_LIFE: Duration = Duration::from_millis(500);

const SQLITE_ERROR: i32 = 1;

/// Connections of a client. Idle ones are reused; the number of all has a limit.
pub(crate) struct Pool {
    pub(crate) locator: Arc<Locator>,
    pub(crate) nodes: Arc<Nodes>,
    /// Greatest age of reads, and the pool for the leader, if this is the pool of a handle with a read mode.
    local: Option<(u64, Arc<Pool>)>,
    places: Arc<Places>,
    /// Places of all handles with a read mode. Calls that wait for a leader must not use them up.
    local_places: Arc<Places>,
    size: usize,
    /// SQL text that each new connection executes first.
    setup: Option<String>,
    /// Number of leases that have changed rows and ended.
    writers: AtomicUsize,
}

/// Places for connections.
struct Places {
    /// Idle connections. The last one was used last.
    idle: Mutex<Vec<Idle>>,
    slots: Arc<Semaphore>,
}

/// Connection that nobody uses.
struct Idle {
    database: Arc<str>,
    connection: Connection,
}

/// Connection of the pool while it is used. When dropped, it returns to the pool if the server has answered
/// everything and no transaction is open. Otherwise it is closed, which rolls the transaction back.
pub(crate) struct Lease {
    /// Connection, which only `take` and `drop` take out.
    connection: Option<Connection>,
    address: Arc<str>,
    database: Arc<str>,
    pool: Arc<Pool>,
    /// Place in the pool, which a dedicated connection does not have.
    slot: Option<OwnedSemaphorePermit>,
    /// Whether an INSERT, UPDATE or DELETE was sent.
    changes_rows: bool,
    /// Value of [`Pool::writers`] at the beginning of the lease.
    writers: usize,
}

impl Pool {
    pub(crate) fn new(locator: Locator, size: usize, setup: Option<String>) -> Pool {
        let places = || Arc::new(Places { idle: Mutex::default(), slots: Arc::new(Semaphore::new(size)) });
        let locator = Arc::new(locator);
        let nodes = Arc::default();
        let writers = AtomicUsize::new(0);
        Pool { locator, nodes, local: None, places: places(), local_places: places(), size, setup, writers }
    }

    /// Returns the pool of the same client for reads of this greatest age on any node, or for the leader.
    pub(crate) fn with_max_age(self: &Arc<Pool>, max_age_ms: Option<u64>) -> Arc<Pool> {
        let of_leader = self.local.as_ref().map_or(self, |(_, of_leader)| of_leader).clone();
        let Some(max_age_ms) = max_age_ms else { return of_leader };
        Arc::new(Pool {
            locator: self.locator.clone(),
            nodes: self.nodes.clone(),
            local: Some((max_age_ms, of_leader)),
            places: self.local_places.clone(),
            local_places: self.local_places.clone(),
            size: self.size,
            setup: self.setup.clone(),
            writers: AtomicUsize::new(0),
        })
    }

    /// Returns the greatest age of reads, or `None` if the leader executes everything.
    pub(crate) fn max_age_ms(&self) -> Option<u64> {
        self.local.as_ref().map(|(max_age_ms, _)| *max_age_ms)
    }

    /// Returns a connection to the leader on which the database is open.
    pub(crate) async fn lease(
        self: &Arc<Pool>,
        database: &Arc<str>,
        deadline: Instant,
    ) -> Result<Lease, CallError> {
        let slot = match self.places.slots.clone().try_acquire_owned() {
            Ok(slot) => slot,
            Err(_) => match timeout_at(deadline, self.places.slots.clone().acquire_owned()).await {
                Ok(Ok(slot)) => slot,
                _ => return Err(CallError::NotSent(Cause::PoolExhausted)),
            },
        };
        let connection = match self.take_open(database).await {
            Some(connection) => connection,
            None => self.connect(database, 0, deadline).await?,
        };
        Ok(self.lend(connection, database, Some(slot)))
    }

    /// Returns a new connection to the leader that never joins the pool. The database is open on it.
    pub(crate) async fn dedicate(
        self: &Arc<Pool>,
        database: &Arc<str>,
        last_insert_id: i64,
        deadline: Instant,
    ) -> Result<Lease, CallError> {
        Ok(self.lend(self.connect(database, last_insert_id, deadline).await?, database, None))
    }

    /// Returns a new connection to the leader that never joins the pool. It can copy the database, which is
    /// not open on it.
    pub(crate) async fn dedicate_to_copy(
        self: &Arc<Pool>,
        database: &Arc<str>,
        deadline: Instant,
    ) -> Result<Lease, CallError> {
        let connection = match self.max_age_ms() {
            Some(_) => self.connect_for(database, deadline).await?,
            None => self.connect_without_database(deadline).await?,
        };
        Ok(self.lend(connection, database, None))
    }

    fn lend(
        self: &Arc<Pool>,
        mut connection: Connection,
        database: &Arc<str>,
        slot: Option<OwnedSemaphorePermit>,
    ) -> Lease {
        connection.sight.max_age_ms = self.max_age_ms();
        let address = connection.address.clone();
        let database = database.clone();
        let pool = self.clone();
        let changes_rows = false;
        let writers = self.writers.load(Ordering::Relaxed);
        Lease { connection: Some(connection), address, database, pool, slot, changes_rows, writers }
    }

    /// Returns an idle connection that the server has not closed.
    async fn take_open(&self, database: &Arc<str>) -> Option<Connection> {
        loop {
            let mut connection = self.take_idle(database)?.connection;
            if is_open(&mut connection).await {
                return Some(connection);
            }
        }
    }

    fn take_idle(&self, database: &Arc<str>) -> Option<Idle> {
        let server = if self.local.is_some() { self.nodes.current() } else { self.locator.leader() }?;
        let mut all = self.places.idle.lock();
        // Connections to former leaders and to nodes that have failed are useless.
        all.retain(|idle| idle.connection.address == server);
        let position = all.iter().rposition(|idle| idle.database == *database)?;
        Some(all.remove(position))
    }

    async fn connect(
        &self,
        database: &str,
        last_insert_id: i64,
        deadline: Instant,
    ) -> Result<Connection, CallError> {
        let mut connection = self.connect_for(database, deadline).await?;
        let address = connection.address.clone();
        let opening = async {
            connection.open(database, last_insert_id).await?;
            match &self.setup {
                Some(sql) => connection.run_text(sql).await,
                None => Ok(()),
            }
        };
        self.supervise(&address, deadline, opening).await?;
        Ok(connection)
    }

    /// Connects to the server that executes the statements of this pool.
    async fn connect_for(&self, database: &str, deadline: Instant) -> Result<Connection, CallError> {
        if let Some(max_age_ms) = self.max_age_ms() {
            return Box::pin(self.nodes.connect(&self.locator, database, max_age_ms, deadline)).await;
        }
        let mut connection = self.connect_to_leader(deadline).await?;
        connection.sight = Sight::new(self.nodes.horizon.clone(), None);
        Ok(connection)
    }

    async fn refresh_servers(&self, connection: &mut Connection) -> Result<(), CallError> {
        match self.local {
            Some(_) => self.nodes.refresh_servers(&self.locator, connection).await,
            None => self.locator.refresh_servers(connection).await,
        }
    }

    /// Returns the reason to give up a server that has not responded for long, if there is one.
    async fn why_to_leave(&self, address: &str) -> Option<&'static str> {
        if self.local.is_some() {
            return Box::pin(is_silent(&self.locator, address))
                .await
                .then_some("the server does not respond");
        }
        let is_replaced = self.locator.has_other_leader(address).await;
        is_replaced.then_some("the server does not respond, and the cluster has another leader")
    }

    async fn connect_to_leader(&self, deadline: Instant) -> Result<Connection, CallError> {
        let connected = timeout_at(deadline, self.locator.connect(deadline)).await;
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
        match self.local {
            _ if may_lead => {}
            Some(_) => self.nodes.note_failure(address),
            None => self.locator.forget_leader(address),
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
            let is_replaced = timeout_at(deadline, self.why_to_leave(address));
            tokio::select! {
                biased;
                outcome = &mut work => break outcome,
                is_replaced = is_replaced => match is_replaced {
                    Err(_) => break Err(CallError::Lost(Cause::Timeout)),
                    Ok(Some(text)) => break Err(CallError::Lost(Cause::Connection(text.into()))),
                    Ok(None) => {}
                }
            }
        };
        outcome.inspect_err(|error| self.note_failure(address, error))
    }
}

/// Whether the server has not closed an idle connection, as far as this host knows.
async fn is_open(connection: &mut Connection) -> bool {
    if connection.used_at.elapsed() > Duration::from_millis(CONNECTION_CHECK_MS) {
        // A runtime that runs only during calls has not looked at the sockets meanwhile. It does so before it
        // continues here. The first poll of a C client's call comes before the runtime runs, and does not
        // count.
        yield_now().await;
        yield_now().await;
    }
    connection.is_open()
}

impl Lease {
    fn view(&self) -> &Connection {
        self.connection.as_ref().expect("the lease was not taken")
    }

    fn connection(&mut self) -> &mut Connection {
        self.parts().2
    }

    /// Returns the pool, the address of the server and the connection to it.
    fn parts(&mut self) -> (&Pool, &str, &mut Connection) {
        let Lease { connection, address, pool, .. } = self;
        (pool, address, connection.as_mut().expect("the lease was not taken"))
    }

    /// Returns the error for a statement that was given up. It may have been given up before it was sent, or
    /// while it waited for another client.
    async fn judge(&mut self, error: CallError) -> CallError {
        let is_sent = self.has_sent_statement();
        let sent = self.view().sent_at;
        match error {
            CallError::Lost(cause) if !is_sent => CallError::NotSent(cause),
            CallError::Lost(Cause::Timeout) => {
                let explaining = self.pool.locator.explain_timeout(&self.address, &self.database, sent);
                CallError::Lost(Box::pin(explaining).await)
            }
            error => error,
        }
    }

    /// Returns the true result of a statement that can commit and has ended with this error. If the error
    /// leaves doubt, asks the leader; the connection then takes no further request.
    pub(crate) async fn settle(
        &mut self,
        step: &Step<'_>,
        error: CallError,
        deadline: Instant,
    ) -> Result<ExecResult, CallError> {
        let (pool, _, connection) = self.parts();
        let Some(ticket) = error.is_doubtful().then(|| connection.give_up()).flatten() else {
            return Err(error);
        };
        match Box::pin(settle(pool, ticket, step, error, deadline)).await {
            Settled::Committed(counters, refusal) => {
                connection.note_commit(counters);
                refusal.map_or(Ok(counters), |refusal| Err(CallError::Refused(refusal)))
            }
            Settled::Failed(error) => Err(error),
        }
    }

    /// Moves the connection into a new lease. This one must not be used any more.
    pub(crate) fn take(&mut self) -> Lease {
        let connection = self.connection.take();
        let slot = self.slot.take();
        let address = self.address.clone();
        let database = self.database.clone();
        let pool = self.pool.clone();
        let Lease { changes_rows, writers, .. } = *self;
        Lease { connection, address, database, pool, slot, changes_rows, writers }
    }

    /// Whether only rows are missing, so that [`Lease::interrupt`] makes the connection ready.
    pub(crate) fn is_sending_rows(&self) -> bool {
        self.view().is_sending_rows()
    }

    /// Whether the server has answered everything, so that the connection can take a request.
    pub(crate) fn is_ready(&self) -> bool {
        self.view().is_ready()
    }

    /// Whether the server may have executed the last request.
    pub(crate) fn has_sent_statement(&self) -> bool {
        self.view().has_sent_statement()
    }

    /// Whether the last statement has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.view().has_failed()
    }

    /// Returns the state of the server's connection to SQLite, or `None` if the server does not report it.
    pub(crate) fn state(&self) -> Option<ConnectionState> {
        self.view().state()
    }

    /// Returns the counters after the last statement that returned no rows.
    pub(crate) fn last_result(&self) -> ExecResult {
        self.view().last_result
    }

    /// Whether the connection was idle for so long that only a request shows whether it still works.
    pub(crate) fn is_long_idle(&self) -> bool {
        self.view().used_at.elapsed() >= PROOF_OF_LIFE
    }

    /// Checks that the server is still there, before a request whose loss would leave doubt about a commit.
    pub(crate) async fn check_idle(&mut self, deadline: Instant) -> Result<(), CallError> {
        if !self.is_long_idle() && is_open(self.connection()).await {
            return Ok(());
        }
        let (pool, address, connection) = self.parts();
        // This also gets the reason if the server has ended a transaction.
        let asking = Box::pin(pool.supervise(address, deadline, connection.call(&Request::Leader)));
        asking.await.map(drop).map_err(CallError::before_execution)
    }

    /// Whether a transaction is open. A server that does not report it refuses a BEGIN then.
    pub(crate) async fn is_in_transaction(&mut self, deadline: Instant) -> Result<bool, CallError> {
        if let Some(state) = self.state() {
            return Ok(state.is_in_transaction);
        }
        match self.execute("BEGIN", &[], deadline).await {
            Err(CallError::Refused(error)) if error.code == SQLITE_ERROR => Ok(true),
            Ok(_) => self.execute("ROLLBACK", &[], deadline).await.map(|_| false),
            Err(error) => Err(error),
        }
    }

    /// Notes whether the server has state of this connection that the next user must not see.
    pub(crate) fn set_keeps_state(&mut self, keeps_state: bool) {
        self.connection().keeps_state = keeps_state;
    }

    /// Notes a text that is executed next.
    pub(crate) fn note(&mut self, outline: &Outline) {
        self.changes_rows |= outline.changes_rows;
    }

    /// Whether the counters of the connection are about the latest change of rows through the pool.
    pub(crate) fn has_latest_change(&self) -> bool {
        self.view().has_latest_change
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
        let executing = async {
            pool.refresh_servers(connection).await?;
            connection.set_limits(deadline)?;
            connection.execute(sql, params).await
        };
        match pool.supervise(address, deadline, executing).await {
            Err(error) => Err(self.judge(error).await),
            done => done,
        }
    }

    /// Executes a step and returns the rows that it wants.
    pub(crate) async fn run(&mut self, step: &Step<'_>, deadline: Instant) -> Result<Pages, CallError> {
        let (pool, address, connection) = self.parts();
        let running = async {
            pool.refresh_servers(connection).await?;
            connection.set_limits(deadline)?;
            connection.run(step).await
        };
        match pool.supervise(address, deadline, running).await {
            Err(error) => Err(self.judge(error).await),
            done => done,
        }
    }

    /// Executes a text of any number of statements in a transaction, and drops their rows.
    pub(crate) async fn run_text(&mut self, sql: &str, deadline: Instant) -> Result<(), CallError> {
        let (pool, address, connection) = self.parts();
        connection.set_limits(deadline)?;
        pool.supervise(address, deadline, connection.run_text(sql)).await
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

    /// Returns the rows behind a page that is not the last one.
    pub(crate) async fn next_page(&mut self, deadline: Instant) -> Result<Page, CallError> {
        let (pool, address, connection) = self.parts();
        pool.supervise(address, deadline, connection.more_rows()).await.map(Page::new)
    }

    /// Adds the further rows of a result to `pages`, until they end or have more than `size_max` bytes. If
    /// the future is dropped, no row is lost.
    pub(crate) async fn receive(
        &mut self,
        pages: &mut Pages,
        size_max: usize,
        deadline: Instant,
    ) -> Result<(), CallError> {
        let (pool, address, connection) = self.parts();
        let receiving = async {
            while connection.is_sending_rows() && pages.size() <= size_max {
                pages.push(Page::new(connection.more_rows().await?));
            }
            Ok(())
        };
        pool.supervise(address, deadline, receiving).await
    }

    /// Executes a statement and returns all its rows.
    pub(crate) async fn collect(
        &mut self,
        sql: &str,
        params: &[Value],
        deadline: Instant,
    ) -> Result<Vec<Row>, CallError> {
        self.run(&Step::new(sql, outline(sql), params, Want::Everything), deadline).await?.into_rows()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take().filter(|_| self.slot.is_some()) else { return };
        let mut idle = self.pool.places.idle.lock();
        if self.changes_rows {
            let others = idle.iter_mut().filter(|idle| idle.database == self.database);
            others.for_each(|other| other.connection.has_latest_change = false);
            connection.has_latest_change = true;
            self.pool.writers.fetch_add(1, Ordering::Relaxed);
        } else {
            connection.has_latest_change &= self.pool.writers.load(Ordering::Relaxed) == self.writers;
        }
        if connection.is_reusable() {
            if idle.len() >= self.pool.size {
                idle.remove(0);
            }
            idle.push(Idle { database: self.database.clone(), connection });
        }
    }
}
