//! Runs the *session* of a client: the task that reads the requests of one connection and answers them one
//! after another.
//!
//! A session reads the protocol version, and then loops. It decodes a request, checks the client's access
//! rights, calls the request's handler, and sends the response. The handler runs on the thread that has read
//! the request, so a short query needs no thread switch. While a session waits for its client, it occupies no
//! thread. If the peer turns out to be another server, the session hands the socket over to the Raft thread.
//!
//! A session also makes sure that its client cannot hold database locks indefinitely. While it waits, it
//! rolls back the client's transaction if this node loses the leadership, if the transaction timeout expires,
//! or if an operator asks for that.
//!
//! This file has the loop, the dispatch, and the handlers for SQL statements and database dumps. In the table
//! of submodules, a *[page client]* is a client that runs its own SQLite and exchanges database pages, not
//! SQL, with the cluster.
//!
//! | module | job |
//! |---|---|
//! | `databases` | holds the database connections that a session has open |
//! | `batch` | executes several statements in one request |
//! | `follower_reads` | answers queries from this node's copy, even on a follower |
//! | `wait` | waits for the next commit to a database |
//! | `options` | negotiates protocol extensions |
//! | `outcome` | tells a client whether a write with a lost response was committed |
//! | `pages` | serves the reads and commits of page clients |
//! | `watch` | tells a page client how long it may use its cached pages without asking the leader |
//! | `keep` | retains old database versions for long transactions of page clients |
//! | `changes` | streams committed transactions, for example to a backup |
//! | `backups` | takes note of how recent a backup is |
//! | `staged_changes` | streams a transaction that is so large that it spans several Raft log entries |
//! | `admin` | changes the cluster's membership, or transfers the leadership |
//! | `blockers` | lets an operator end a transaction that blocks other writers |
//! | `memory` | accounts for the session's memory, and frees it when the node runs short of memory |
//! | `table_visibility` | hides other users' databases in the node's status tables |
//!
//! [page client]: ../../../../docs/internals/glossary.md#page-client

mod admin;
mod backups;
mod batch;
mod blockers;
mod changes;
mod databases;
mod follower_reads;
mod keep;
mod memory;
mod options;
mod outcome;
mod pages;
mod staged_changes;
mod table_visibility;
mod wait;
mod watch;

pub use watch::LeasePermit;

use super::busy_polling::{BusyPolling, RequestCounter};
use super::log_reader::{CommittedCopy, LogReader};
use super::socket::{Closed, ConnectedClient};
use crate::cluster_id::record::IdRecord;
use crate::config::{ANSWER_MEMORY_MAX, HELD_ROWS_GRACE_MS, HELD_ROWS_SIZE_MAX};
use crate::db::{
    self, ClientState, DatabaseConnection, Fill, Query, RequestFailure, Resources, WatchedClient,
};
use crate::memory_budget::{Account, Charge};
use crate::net::grants::ConnectionGrant;
use crate::net::listen::DescriptorHeadroom;
use crate::net::receive::SpoolSource;
use crate::node::membership::Membership;
use crate::node::raft_thread::admin_requests::AdminRequests;
use crate::node::raft_thread::inbound::Inbound;
use crate::node::report::{self, NodeRecords};
use crate::node::roles::manager::RoleSettings;
use crate::node::roles::rules::RoleMetadata;
use crate::raft::{MembershipChange, PeerIdentity, RaftRole, ServerId};
use crate::wire::changes::Position;
use crate::wire::failure;
use crate::wire::frame::FrameHeader;
use crate::wire::handshake::{self, Protocol};
use crate::wire::options::ProtocolOptions;
use crate::wire::permission;
use crate::wire::program::Program;
use crate::wire::request::{DecodeError, Request, ServerIdAndAddress, status_table};
use crate::wire::response::{self, ClusterFormat, FileEntry, ServerEntry, Stmt};
use crate::wire::result_code::INTERRUPT;
use crate::wire::role::Role as WireRole;
use crate::wire::tuple::Schema;
use bytes::{Bytes, BytesMut};
use databases::SessionDatabases;
use dqlite_protocol::lock_database::is_lock_database;
use options::Reported;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Heartbeat timeout that the WELCOME response announces, in milliseconds. As in C dqlite, it has no effect.
const CLIENT_HEARTBEAT_TIMEOUT_MS: u64 = 15_000;
/// Time for which a session reads and discards further requests after it has sent a fatal error, in
/// milliseconds. Closing the socket at once could destroy the error before the client has read it.
const DISMISSAL_MS: u64 = 100;
/// Longest lifetime of a session that uses one of the process's last file descriptors, in milliseconds. It is
/// long enough to ask which server leads.
const BRIEF_SESSION_MS: u64 = 1000;
/// Number of requests that a session serves before it yields to the other sessions of its thread.
///
/// A client that sends its next request at once finds its session's data still in the processor's caches.
/// Yielding after every request makes readers a quarter slower. With a higher number, the other sessions wait
/// longer for their turn.
const REQUESTS_IN_A_ROW_MAX: u32 = 4;
/// Replaces [`REQUESTS_IN_A_ROW_MAX`] while no other client is active. Each time a session yields, the
/// runtime wakes another thread, which takes the session over about 100 µs later.
const LONE_REQUESTS_IN_A_ROW_MAX: u32 = 64;
/// Longest address that another server may state as its own, in bytes. Host names have up to 253 bytes, and
/// socket paths up to 107.
const SERVER_ADDRESS_MAX: usize = 4096;
/// Number of pages that a DUMP response sends in one write.
const DUMP_CHUNK_PAGES: usize = 64;

const NO_CERTIFICATE: &str = "this node does not encrypt, because it was given no certificate";

/// Handles to the parts of a node that client sessions use. Each session has a clone.
#[derive(Clone)]
pub struct Gateway {
    /// The databases, and the state that database connections share.
    pub resources: Arc<Resources>,
    /// Configuration and leader of the cluster.
    pub membership: Arc<Membership>,
    /// Queue for asking the Raft thread to change the configuration or to transfer the leadership.
    pub orders: AdminRequests,
    /// Reads committed log entries through the Raft thread.
    pub log: LogReader,
    /// Passes connections from other servers to the Raft thread.
    pub inbound: mpsc::Sender<Inbound>,
    /// Storage for the snapshots that other servers send.
    pub spools: Arc<dyn SpoolSource>,
    /// Number of requests that all sessions have served.
    pub served: RequestCounter,
    /// Failure domain and weight of this server.
    pub metadata: Arc<Mutex<RoleMetadata>>,
    /// Settings of role management, with its record of recent moves.
    pub roles: Arc<RoleSettings>,
    /// Facts for the node's status tables, including the list of sessions.
    pub records: Arc<NodeRecords>,
    /// Says whether read leases may be granted yet. `None` if read leases are turned off.
    pub lease_permit: Option<Arc<LeasePermit>>,
}

/// Serves a client until it disconnects or violates the protocol, or until the task is dropped.
///
/// `room` says how many file descriptors the process has left. With [`DescriptorHeadroom::Brief`], the client
/// cannot open a database, and is disconnected after [`BRIEF_SESSION_MS`], which is enough to ask for the
/// leader. These limits do not affect connections from other servers, which are handed over to the Raft
/// thread.
pub async fn serve(client: ConnectedClient, room: DescriptorHeadroom, gateway: Gateway) {
    serve_in(Arc::new(client), room, gateway).await;
}

/// Serves a TLS client like [`serve`], with the access rights in `grant`.
///
/// If the client's rights change, or its certificate is no longer trusted, the connection is closed and the
/// client must reconnect. So no transaction, lock or statement outlives the rights with which it began.
pub async fn serve_granted(
    client: ConnectedClient,
    grant: ConnectionGrant,
    room: DescriptorHeadroom,
    gateway: Gateway,
) {
    let client = Arc::new(client.with_grant(grant.clone()));
    let watched = Arc::downgrade(&client);
    // Watch the rights in a separate task, because a long statement occupies the session's own task. Dropping
    // the `JoinSet` aborts that task.
    let mut watcher = JoinSet::new();
    watcher.spawn(async move {
        grant.outdated().await;
        if let Some(client) = watched.upgrade() {
            tracing::info!(client = %client.address, "connection closed: its rights have changed");
            client.dismiss();
        }
    });
    serve_in(client, room, gateway).await;
}

async fn serve_in(client: Arc<ConnectedClient>, room: DescriptorHeadroom, gateway: Gateway) {
    match room {
        DescriptorHeadroom::Ample => serve_session(client, false, gateway).await,
        DescriptorHeadroom::Brief => {
            let limit = Duration::from_millis(BRIEF_SESSION_MS);
            // The client has no database open, so it loses nothing when the timeout closes the session.
            let _ = timeout(limit, serve_session(client, true, gateway)).await;
        }
        DescriptorHeadroom::None => {}
    }
}

async fn serve_session(client: Arc<ConnectedClient>, is_brief: bool, gateway: Gateway) {
    let Ok(word) = client.read_protocol().await else { return };
    let Some(protocol) = Protocol::decode(word) else {
        match handshake::is_tls(word) {
            true => tracing::info!(client = %client.address, "connection with TLS refused: {NO_CERTIFICATE}"),
            false => tracing::debug!(?word, "connection closed: unknown protocol version"),
        }
        return;
    };
    let account = Account::open(gateway.resources.registry.vfs().memory_budget());
    let mut session = GatewaySession {
        memory: memory::SessionMemory::new(&account),
        databases: SessionDatabases::new(&gateway.resources.leadership),
        polling: BusyPolling::new(gateway.served.clone()),
        activity: gateway.records.begin_session(&client.address, client.certificate.clone()),
        client: client.clone(),
        gateway,
        protocol,
        is_brief,
        has_claimed_leadership: false,
        lease: None,
        known_roles: Vec::new(),
        rollback: None,
        out: BytesMut::new(),
        rows_charge: None,
        options: ProtocolOptions::default(),
        reported: Reported::default(),
    };
    session.open_account();
    let serving = std::pin::pin!(session.serve_all());
    tokio::select! {
        biased;
        () = client.dismissed() => {}
        _ = account.run(serving) => {}
    }
}

/// State of one client connection.
struct GatewaySession {
    client: Arc<ConnectedClient>,
    gateway: Gateway,
    protocol: Protocol,
    /// Whether the process is short of file descriptors, so that this client must not open a database.
    is_brief: bool,
    /// Whether the last response to LEADER has named this node, and no OPEN has followed yet.
    has_claimed_leadership: bool,
    databases: SessionDatabases,
    memory: memory::SessionMemory,
    /// Read lease that the last response has granted to the client.
    lease: Option<db::PageLease>,
    /// Roles of the servers as this client last saw them, in a CLUSTER response or by its own changes.
    known_roles: Vec<(ServerId, RaftRole)>,
    polling: BusyPolling,
    activity: report::SessionEntry,
    /// Reason why the node has rolled back the client's transaction, if the client has not been told yet.
    rollback: Option<failure::Failure>,
    out: BytesMut,
    /// Charge against the memory budget for the largest size that `out` has had during the current request.
    rows_charge: Option<Charge>,
    /// Protocol extensions that the client has turned on.
    options: ProtocolOptions,
    reported: Reported,
}

/// Reason why a request does not get its normal response.
enum Unanswered {
    /// The client gets this failure instead.
    Failed(RequestFailure),
    /// The connection must be closed.
    Closed,
}

impl<F: Into<RequestFailure>> From<F> for Unanswered {
    fn from(failure: F) -> Unanswered {
        Unanswered::Failed(failure.into())
    }
}

impl From<Closed> for Unanswered {
    fn from(_: Closed) -> Unanswered {
        Unanswered::Closed
    }
}

/// Reason why a query has stopped producing rows.
enum QueryEnd {
    Done,
    Interrupted,
    Failed(RequestFailure),
}

impl GatewaySession {
    /// Returns how many requests the session serves before it yields to other sessions.
    fn requests_in_a_row(&self) -> u32 {
        if self.polling.is_alone() { LONE_REQUESTS_IN_A_ROW_MAX } else { REQUESTS_IN_A_ROW_MAX }
    }

    async fn serve_all(&mut self) -> Result<(), Closed> {
        loop {
            for _ in 0..self.requests_in_a_row() {
                self.serve_next().await?;
            }
            tokio::task::yield_now().await;
        }
    }

    async fn serve_next(&mut self) -> Result<(), Closed> {
        self.end_if_requested();
        let arrived = if self.lease.is_some() { None } else { self.try_next_frame()? };
        let (header, mut body) = match arrived {
            Some(frame) => frame,
            None if self.lease.is_some() => Box::pin(self.next_frame_under_lease()).await?,
            None => self.next_frame().await?,
        };
        let now = Instant::now();
        if let Some(interval_us) = self.polling.note_request(now) {
            self.client.note_interval(interval_us);
        }
        self.activity.begin_request(now);
        self.gateway.records.housekeeping.note_activity();
        self.count_request(header);
        let is_discarded = (body.len() as u64) < header.body_size();
        if let Some(program) = Program::take(header, &mut body) {
            self.activity.set_program(program);
        }
        let request = match Request::decode(header, body) {
            _ if is_discarded => {
                // The body was discarded because it exceeds the memory budget. The request may have been a
                // page client's COMMIT, after which the client assumes that it has released the write lane.
                // So release the lane.
                self.databases.unlock_pages();
                Err(failure::OVER_BUDGET.into())
            }
            Ok(request) => match (permission::refusal(&self.client.grant.rights, &request), request) {
                (Some(text), request) => match self.stored_commit(&request) {
                    Some(committed) => {
                        committed.encode(&mut self.out);
                        return Box::pin(self.send()).await;
                    }
                    None => Err(RequestFailure { code: failure::NOT_PERMITTED.code, text: text.into() }),
                },
                (None, Request::Connect(server)) => return self.receive_from(server, None).await,
                (None, Request::ConnectWithId(server, id)) => {
                    return self.receive_from(server, Some(*id)).await;
                }
                (None, request) => Ok(request),
            },
            Err(DecodeError::DamagedCommit) => return Box::pin(self.refuse_damaged_commit()).await,
            Err(error) => match error.failure() {
                Some(failure) => Err(failure.into()),
                None => {
                    tracing::debug!(%error, "connection closed: malformed request");
                    return Err(Closed);
                }
            },
        };
        let client = self.client.clone();
        // A client that has closed its sending side has only a limited time left. That limit also applies
        // while its request waits for other writers, or for the client to read rows.
        tokio::select! {
            biased;
            served = self.serve(request) => served,
            () = client.gone() => Err(Closed),
        }
    }

    async fn serve(&mut self, request: Result<Request, RequestFailure>) -> Result<(), Closed> {
        let mut executes_sql = matches!(request, Ok(Request::Batch(_)));
        // The responses to these requests also update the log index that the client uses for OUTCOME, because
        // a client sends them between two statements, for example after a pause.
        let takes_index = matches!(request, Ok(Request::Leader | Request::Prepare { .. }));
        let outcome = match request {
            Ok(mut request) => {
                if let Some(params) = request.params_mut() {
                    params.is_exact = self.options.exact_values;
                    executes_sql = true;
                }
                self.answer(request).await
            }
            Err(failure) => Err(failure.into()),
        };
        let failure = match outcome {
            Ok(()) => None,
            Err(Unanswered::Failed(failure)) => Some(failure),
            Err(Unanswered::Closed) => return Err(Closed),
        };
        if let Some(connection) = &mut self.databases.sql {
            connection.end_request();
        }
        self.estimate_memory();
        self.end_if_requested();
        if executes_sql && self.rollback == Some(failure::ENDED_BY_OPERATOR) {
            self.out.clear();
            Box::pin(self.refuse_further_requests(failure::ENDED_BY_OPERATOR)).await?;
            return Err(Closed);
        }
        if let Some(RequestFailure { code, text }) = failure {
            // The statement was interrupted because this node is stopping. The client must not mistake that
            // for an error of the statement. Closing the connection makes the client continue with another
            // server.
            if code == INTERRUPT && self.gateway.resources.turns.are_stopped() {
                return Err(Closed);
            }
            // Delay this failure until a leadership transfer has finished. The client reacts by searching for
            // the new leader, and gives up after a few attempts. Refusals of configuration changes have
            // another text, and are sent at once.
            if text == failure::NOT_LEADER.text {
                self.databases.close_if_leadership_ended();
                self.gateway.resources.leadership.transfer_ended().await;
            }
            response::failure(&mut self.out, code, text.as_bytes());
        }
        if (executes_sql || takes_index) && !self.report(executes_sql) {
            Box::pin(self.send_reports()).await?;
        }
        if executes_sql {
            self.report_seen();
        }
        let _charge = self.rows_charge.take();
        self.suspend();
        // Nearly every response fits into the socket's buffer. Setting up the wait in `send` would make a
        // short read a few percent slower.
        if self.client.try_send(&mut self.out) { Ok(()) } else { self.send().await }
    }

    /// Records that the session executes nothing until its client has acted. If the session holds a write
    /// lane, also makes the connection fail sooner when the client is dead.
    fn suspend(&self) {
        if let Some(connection) = &self.databases.sql {
            connection.suspend();
        }
        self.client.set_urgent(self.databases.holds_lane());
    }

    /// Sends the content of `out`, and waits until the socket has accepted all of it.
    async fn send(&mut self) -> Result<(), Closed> {
        // A failure can only cancel a query. There is no query here, so the whole buffer has been sent even
        // then.
        match self.send_rows(None, &mut Duration::MAX.clone()).await {
            Ok(_) | Err(Unanswered::Failed(_)) => Ok(()),
            Err(Unanswered::Closed) => Err(Closed),
        }
    }

    /// Sends `out` like [`GatewaySession::send`], but closes the connection if that takes longer than
    /// [`ConnectedClient::send_timeout`]. Used for the parts of a response that keeps much memory in use.
    async fn send_promptly(&mut self) -> Result<(), Closed> {
        timeout(self.client.send_timeout(), self.send()).await.unwrap_or(Err(Closed))
    }

    /// Sends the content of `out`. Takes the `query` that has produced the content, and returns it so that
    /// the caller can continue it.
    ///
    /// The client may read slowly while the query or its transaction holds locks. So the following events
    /// cancel the query. The buffer is still sent completely, and then a failure is returned.
    ///
    /// * This node loses the leadership. The database connection is closed, because its locks would prevent
    ///   the node from applying the next leader's entries.
    /// * The client has a transaction open, and accepts no data for the length of the transaction timeout.
    ///   The transaction is rolled back.
    /// * An operator asks to end the transaction.
    /// * The query is a write outside an explicit transaction, another writer has failed because of it, and
    ///   `grace` has run out. The query is rolled back. Each call subtracts the time that it has spent
    ///   sending from `grace`.
    async fn send_rows(
        &mut self,
        query: Option<Query>,
        grace: &mut Duration,
    ) -> Result<Option<Query>, Unanswered> {
        self.suspend();
        let refusal = match &self.databases.sql {
            Some(own) if query.as_ref().is_some_and(Query::blocks_writers) => {
                Some(own.writer_refused(*grace))
            }
            _ => None,
        };
        let begin = refusal.is_some().then(Instant::now);
        let transaction_timeout = if refusal.is_some() { None } else { self.transaction_timeout() };
        let order = self.databases.sql_end_requested();
        let sending = self.client.send(&mut self.out);
        tokio::pin!(sending);
        let failure = tokio::select! {
            biased;
            sent = &mut sending => {
                let waited = begin.map_or(Duration::ZERO, |begin| begin.elapsed());
                *grace = grace.saturating_sub(waited);
                sent?;
                return Ok(query);
            }
            () = self.databases.leadership_ended() => {
                drop(query);
                self.databases.close();
                failure::NOT_LEADER.into()
            }
            () = self.client.stalled(transaction_timeout) => {
                drop(query);
                self.databases.close();
                (*self.rollback.insert(failure::TRANSACTION_ENDED)).into()
            }
            () = order => {
                drop(query);
                self.databases.sql = None;
                (*self.rollback.insert(failure::ENDED_BY_OPERATOR)).into()
            }
            Some(()) = async { refusal?.await; Some(()) } => {
                let Some((connection, query)) = self.databases.sql.as_mut().zip(query) else {
                    return Err(Unanswered::Closed);
                };
                let undone = Box::pin(connection.undo_query(query)).await;
                undone.err().unwrap_or(failure::ROWS_NOT_TAKEN.into())
            }
        };
        sending.await?;
        Err(failure.into())
    }

    /// Returns the next request if it is available without sleeping. Polls the socket for a moment first, if
    /// [`BusyPolling`] recommends that.
    fn try_next_frame(&mut self) -> Result<Option<(FrameHeader, Bytes)>, Closed> {
        self.note_waiting();
        if self.polling.is_active() {
            self.client.poll_for_request();
        } else if self.databases.blocks_writers() && !self.gateway.resources.group.are_threads_busy() {
            self.polling.poll_in_transaction(|| self.client.poll_for_request());
        }
        if self.rollback.is_some() { Ok(None) } else { self.client.try_next_frame() }
    }

    /// Waits for the next request.
    ///
    /// Meanwhile, an open transaction is rolled back if this node loses the leadership, if the client exceeds
    /// the transaction timeout, or if an operator asks for that. In the last two cases, an SQL client still
    /// assumes that its transaction is open. So its next request gets an error, and the connection is closed.
    /// A page client keeps its connection, because its commit is validated anyway.
    async fn next_frame(&mut self) -> Result<(FrameHeader, Bytes), Closed> {
        let mut deadline = self.transaction_deadline();
        let frame = loop {
            let sql_order = self.databases.sql_end_requested();
            let pages_order = self.databases.pages_end_requested();
            tokio::select! {
                biased;
                frame = self.client.next_frame() => break frame,
                () = self.databases.leadership_ended() => self.databases.close(),
                () = sleep_until(deadline) => {
                    deadline = None;
                    if self.databases.sql.take().is_some() {
                        self.rollback = Some(failure::TRANSACTION_ENDED);
                    }
                    if let Some(pages) = &mut self.databases.pages {
                        pages.time_out();
                    }
                }
                () = sql_order => self.end_if_requested(),
                () = pages_order => self.end_if_requested(),
                order = self.memory.account.next_command() => self.free_memory(order),
            }
            self.note_waiting();
        };
        if let (Some(reason), Ok(_)) = (self.rollback, &frame) {
            Box::pin(self.refuse_further_requests(reason)).await?;
            return Err(Closed);
        }
        frame
    }

    /// Sends an error, after which the caller must close the connection.
    ///
    /// Before returning, reads and discards whatever the client still sends, for at most [`DISMISSAL_MS`]. If
    /// a socket is closed with unread data, the kernel resets the connection, and the client may lose the
    /// error.
    async fn refuse_further_requests(&mut self, reason: failure::Failure) -> Result<(), Closed> {
        response::failure(&mut self.out, reason.code, reason.text.as_bytes());
        self.send().await?;
        let rest = async { while self.client.next_frame().await.is_ok() {} };
        let _ = tokio::time::timeout(Duration::from_millis(DISMISSAL_MS), rest).await;
        Ok(())
    }

    /// Returns the time at which the open transaction is rolled back unless the client sends a request.
    /// Returns `None` if there is no transaction or no timeout.
    fn transaction_deadline(&self) -> Option<tokio::time::Instant> {
        tokio::time::Instant::now().checked_add(self.transaction_timeout()?)
    }

    /// Returns how long the client may stay idle in its open transaction. Returns `None` if there is no
    /// transaction or no timeout.
    fn transaction_timeout(&self) -> Option<Duration> {
        let timeout = self.gateway.resources.timeouts.transaction()?;
        self.databases.is_in_transaction().then_some(timeout)
    }

    /// Records for the status tables that the session waits for a request.
    fn note_waiting(&self) {
        let has_database = self.databases.sql.is_some() || self.databases.pages.is_some();
        self.activity.wait_for_request(has_database, self.databases.is_in_transaction());
    }

    /// Executes a request, and appends its response to `out`.
    async fn answer(&mut self, request: Request) -> Result<(), Unanswered> {
        self.databases.close_if_leadership_ended();
        if let Some(wait) = self.wait_in(&request) {
            return Box::pin(self.wait(wait)).await;
        }
        // The futures of the rare requests are large. They are boxed, because otherwise every request would
        // pay for copying them.
        match request {
            Request::Leader => self.leader().await,
            Request::Client { .. } => response::welcome(&mut self.out, CLIENT_HEARTBEAT_TIMEOUT_MS),
            Request::Open { name, .. } => self.open(&name).await?,
            Request::Options { options, last_insert_id, token } => {
                self.databases.connection(0)?.set_token(token);
                self.set_options(options, last_insert_id)?
            }
            Request::Outcome(ticket) => Box::pin(self.outcome(ticket)).await?,
            Request::Reads(request) => Box::pin(self.answer_reads(request)).await?,
            Request::Patience { wait_ms } => self.set_max_wait(wait_ms),
            Request::Prepare { db, sql, schema } => {
                let prepared = self.sql_connection(db)?.prepare(&sql, schema == Schema::V1).await?;
                self.activity.note_prepared(&sql);
                let tail_offset = prepared.tail_offset as u64;
                let stmt = Stmt { db: 0, id: prepared.id, params: prepared.parameters, tail_offset };
                response::stmt(&mut self.out, schema, stmt);
            }
            Request::Exec(exec) => {
                let result = self.sql_connection(exec.db.into())?.exec(exec.statement, exec.params).await?;
                response::result(&mut self.out, result);
            }
            Request::ExecSql(exec) => {
                let result = self.sql_connection(exec.db)?.exec_sql(exec.sql, exec.params).await?;
                response::result(&mut self.out, result);
            }
            Request::Batch(batch) => Box::pin(self.batch(batch)).await?,
            Request::Query(_) | Request::QuerySql(_) => {
                let query = self.begin_query(request).await?;
                self.stream(query).await?;
                if let Some(lock) = self.databases.lock.upgrade() {
                    let evicted = Box::pin(self.gateway.resources.registry.evict(&lock)).await;
                    evicted.inspect_err(|_| self.out.clear())?;
                }
            }
            Request::Finalize { db, statement } => {
                self.databases.connection(db.into())?.finalize(statement)?;
                response::empty(&mut self.out);
            }
            Request::Interrupt { .. } => response::empty(&mut self.out),
            Request::Pages(request) => Box::pin(self.answer_pages(request)).await?,
            Request::Dump { name } => Box::pin(self.dump(&name, false, false)).await?,
            Request::Changes { after: Position::NONE, wait_ms, name, extras } => {
                Box::pin(self.copy(&name, wait_ms != 0, extras.any_size)).await?;
            }
            Request::Changes { after, wait_ms, name, extras } => {
                Box::pin(self.changes(after, wait_ms, &name, extras)).await?
            }
            Request::Cluster { format } => self.cluster(format, false)?,
            Request::Members => self.cluster(1, true)?,
            Request::Digest { index, name } => self.past_digest(index, &name),
            Request::EndTransaction { id } => Box::pin(self.end_transaction(id)).await?,
            Request::Keep(keep) => self.keep_versions(&keep)?,
            Request::BackupStored { age_ms, name, location, is_last } => {
                Box::pin(self.note_backup(&name, &location, age_ms, is_last)).await;
            }
            Request::RetireBackup { location } => self.retire_backup(&location),
            Request::Describe { format } => self.describe(format)?,
            Request::Weight { weight } => self.set_weight(weight),
            Request::Roles { history } => self.exchange_roles(history),
            Request::Add(server) => {
                let address = String::from_utf8(server.address.to_vec());
                let address = address.map_err(|_| failure::INVALID_PARAMETER)?;
                self.change(MembershipChange::Add { id: ServerId(server.id), address }).await?;
            }
            Request::Assign { id, role } => {
                let role = WireRole::from_u64(role.unwrap_or(0)).ok_or(failure::BAD_SERVER_ROLE)?.into();
                self.change(MembershipChange::Assign { id: ServerId(id), role }).await?;
            }
            Request::Moves(action, server) => Box::pin(self.answer_moves(action, server)).await?,
            Request::Remove { id } => self.change(MembershipChange::Remove { id: ServerId(id) }).await?,
            Request::Transfer { id } => self.transfer((id != 0).then_some(ServerId(id))).await?,
            Request::Connect(_) | Request::ConnectWithId(..) => unreachable!("answered by the caller"),
        }
        Ok(())
    }

    /// Checks that this node is the leader.
    fn require_leadership(&self) -> Result<(), RequestFailure> {
        if self.gateway.resources.leadership.is_leading() { Ok(()) } else { Err(failure::NOT_LEADER.into()) }
    }

    /// Returns the SQL connection with the id `db`. Fails if this node may not execute the session's SQL.
    fn sql_connection(&mut self, db: u64) -> Result<&mut DatabaseConnection, RequestFailure> {
        self.require_sql()?;
        self.databases.connection(db)
    }

    async fn leader(&mut self) {
        let mut leader = self.gateway.membership.leader();
        if leader.is_none() {
            self.gateway.resources.leadership.transfer_ended().await;
            leader = self.gateway.membership.leader();
        }
        let (id, address) = leader.as_ref().map_or((0, ""), |s| (s.id.0, s.address.as_str()));
        self.has_claimed_leadership = id == self.gateway.membership.own_id().0;
        match self.protocol {
            Protocol::Current => response::server(&mut self.out, id, address.as_bytes()),
            Protocol::Legacy => response::legacy_server(&mut self.out, address.as_bytes()),
        }
    }

    async fn open(&mut self, name: &Bytes) -> Result<(), RequestFailure> {
        if self.is_brief {
            return Err(failure::TOO_MANY_CLIENTS.into());
        }
        self.gateway.membership.grace_period_ended().await;
        let may_open = self.require_sql();
        if std::mem::take(&mut self.has_claimed_leadership) && may_open.is_err() {
            // Answer as if the leadership had ended just after this request, which closes the database too.
            // cowsql accepts OPEN on any node, so its driver looks for the new leader only after a failed
            // statement. A failed OPEN would end a daemon of Incus that is starting.
            response::db(&mut self.out, 0);
            return Ok(());
        }
        may_open?;
        if self.databases.sql.is_some() {
            return Err(failure::ALREADY_OPEN.into());
        }
        self.note_tenant(name);
        let mut connection = self.open_connection(name)?;
        connection.set_access(self.client.grant.rights.on(name).ok_or(failure::NOT_PERMITTED)?.in_sql())?;
        for part in self.gateway.resources.tables().iter().filter_map(|table| self.visible_part(table)) {
            connection.replace_table(&part)?;
        }
        self.activity.open_sql(name, connection.progress(), connection.transaction());
        self.databases.sql = Some(connection);
        let lock = is_lock_database(name).then(|| self.gateway.resources.registry.get(name));
        self.databases.lock = lock.flatten().as_ref().map(Arc::downgrade).unwrap_or_default();
        response::db(&mut self.out, 0);
        Ok(())
    }

    fn describe(&mut self, format: u64) -> Result<(), RequestFailure> {
        if format != 0 {
            return Err(failure::BAD_FORMAT.into());
        }
        if self.gateway.records.is_leaving() {
            return Err(failure::SHUTTING_DOWN.into());
        }
        let RoleMetadata { failure_domain, weight } = *self.gateway.metadata.lock();
        response::metadata(&mut self.out, failure_domain, weight);
        Ok(())
    }

    fn cluster(&mut self, format: u64, tells_id: bool) -> Result<(), RequestFailure> {
        if let Some(table) = status_table(format).and_then(|n| self.gateway.resources.tables().get(n)) {
            self.gateway.resources.registry.refresh_shown_size_limits();
            self.gateway.records.backups.refresh(&self.gateway.resources.registry);
            return Ok(report::answer(self.visible_part(table).as_ref().unwrap_or(table), &mut self.out)?);
        }
        let format = ClusterFormat::from_u64(format).ok_or(failure::UNKNOWN_CLUSTER_FORMAT)?;
        let servers = self.gateway.membership.servers();
        self.known_roles = servers.iter().map(|server| (server.id, server.role)).collect();
        let entries = servers.iter().map(|s| ServerEntry {
            id: s.id.0,
            address: s.address.as_bytes(),
            role: WireRole::from(s.role) as u64,
        });
        let lineage = if tells_id { self.gateway.membership.lineage() } else { None };
        if lineage.is_some() || tells_id && self.gateway.membership.leads_new_cluster() {
            crate::wire::members::encode(&mut self.out, entries, lineage.as_ref());
        } else {
            response::servers(&mut self.out, format, entries);
        }
        Ok(())
    }

    async fn begin_query(&mut self, request: Request) -> Result<Query, RequestFailure> {
        match request {
            Request::Query(q) => self.sql_connection(q.db.into())?.query(q.statement, q.params).await,
            Request::QuerySql(q) => self.sql_connection(q.db)?.query_sql(&q.sql, q.params).await,
            _ => unreachable!("the caller passes these two"),
        }
    }

    /// Sends the rows of a query in chunks, and continues the query whenever the socket has accepted a chunk.
    /// So a slow client keeps a statement open, but occupies no thread.
    ///
    /// If the statement writes, up to [`HELD_ROWS_SIZE_MAX`] bytes of rows are buffered until its commit.
    /// With more rows than that, the client blocks all other writers while it reads: see
    /// [`HELD_ROWS_GRACE_MS`].
    async fn stream(&mut self, mut query: Query) -> Result<(), Unanswered> {
        query.is_exact = self.options.exact_values;
        let mut grace = Duration::from_millis(HELD_ROWS_GRACE_MS);
        let end = loop {
            let budget = self.gateway.resources.registry.vfs().memory_budget();
            let mut fits = |size| budget.charge(&mut self.rows_charge, size);
            let fill = query.fill(&mut self.out, &mut fits);
            if self.out.len() > ANSWER_MEMORY_MAX && !fits(self.out.len()) {
                self.out = BytesMut::new();
                break QueryEnd::Failed(failure::OVER_BUDGET.into());
            }
            match fill {
                Fill::Done => break QueryEnd::Done,
                Fill::Failed(_) if self.client.is_interrupted() => break QueryEnd::Interrupted,
                Fill::Failed(failure) => break QueryEnd::Failed(failure),
                Fill::Part if query.writes && self.out.len() < HELD_ROWS_SIZE_MAX => continue,
                Fill::Part => {}
            }
            if let Err(failure) = self.databases.sql.as_mut().ok_or(Closed)?.resume_query().await {
                break QueryEnd::Failed(failure);
            }
            self.report_seen();
            query = self.send_rows(Some(query), &mut grace).await?.ok_or(Closed)?;
            if let Some(connection) = &self.databases.sql {
                connection.continue_query();
            }
            if self.client.client_state() == ClientState::Stop {
                break QueryEnd::Interrupted;
            }
        };
        let connection = self.databases.sql.as_mut().ok_or(Closed)?;
        let ended = match end {
            QueryEnd::Failed(_) => connection.undo_query(query).await,
            QueryEnd::Done | QueryEnd::Interrupted => connection.end_query(query).await,
        };
        // If the query could not be completed, the buffered rows show changes that will never be committed.
        ended.inspect_err(|_| self.out.clear())?;
        match end {
            QueryEnd::Done => Ok(()),
            QueryEnd::Failed(failure) => Err(connection.explain(failure).into()),
            QueryEnd::Interrupted => {
                self.out.clear();
                Ok(self.answer_interrupt()?)
            }
        }
    }

    /// Consumes the INTERRUPT that has stopped a query, and appends the single response that both requests
    /// share.
    fn answer_interrupt(&mut self) -> Result<(), Closed> {
        self.client.take_interrupt()?;
        response::empty(&mut self.out);
        Ok(())
    }

    /// Sends a copy of the database `name`. With `with_position`, the copy is preceded by the log position
    /// that it corresponds to. Without `any_size`, a copy of more than 32 GiB is refused.
    ///
    /// The pages of the copy stay in memory until they are sent, even if later transactions overwrite them.
    /// So the client must accept each chunk promptly, and is disconnected if too much is written in the
    /// meantime.
    async fn dump(&mut self, name: &Bytes, with_position: bool, any_size: bool) -> Result<(), Unanswered> {
        self.reach_local(name).await?;
        let database = self.gateway.resources.registry.get(name).ok_or(failure::NO_SUCH_DATABASE)?;
        let (position, image, written_max) = if with_position {
            // Only the Raft thread can tell exactly which entries a state includes.
            let copied = self.gateway.log.copy(database.clone()).await;
            let CommittedCopy { position, image, written_max } = copied.ok_or(failure::SHUTTING_DOWN)?;
            (Some(position), image, written_max)
        } else {
            let (image, written_max) = database.vfs.capture_for_client();
            (None, image, written_max)
        };
        // Truncate the name of the WAL file as C dqlite does, which builds it in a buffer of 1024 bytes.
        let wal = [&name[..name.len().min(1019)], b"-wal"].concat();
        let files = [
            FileEntry { name: b"position", size: Position::SIZE as u64 },
            FileEntry { name, size: image.pages.len() as u64 * crate::config::PAGE_SIZE as u64 },
            FileEntry { name: &wal, size: 0 },
        ];
        let sent_files = &files[usize::from(position.is_none())..];
        response::files_head_with(&mut self.out, sent_files, any_size).map_err(|_| failure::TOO_BIG)?;
        if let Some(position) = position {
            response::file_head(&mut self.out, files[0]);
            position.encode(&mut self.out);
        }
        response::file_head(&mut self.out, files[1]);
        let mut pages = image.pages.into_pages().peekable();
        while pages.peek().is_some() {
            let part = pages.by_ref().take(DUMP_CHUNK_PAGES);
            let mut room = [0; crate::config::PAGE_SIZE];
            for page in part {
                let page = page.read(&mut room).map_err(|error| {
                    tracing::error!(%error, "a DUMP cannot read a page of its database");
                    Closed
                })?;
                self.out.extend_from_slice(page);
            }
            self.send_promptly().await?;
            if database.vfs.written_pages() > written_max {
                let database = String::from_utf8_lossy(name);
                tracing::warn!(%database, "ended a DUMP request (a download of the database), because writes \
                    during the download made it keep too much memory");
                return Err(Unanswered::Closed);
            }
        }
        response::file_head(&mut self.out, files[2]);
        Ok(())
    }

    /// Hands the connection over to the Raft thread, because the peer is another server and will send only
    /// Raft messages. Always returns `Err(Closed)`, which finishes the session.
    async fn receive_from(
        &mut self,
        server: ServerIdAndAddress,
        record: Option<IdRecord>,
    ) -> Result<(), Closed> {
        if server.address.len() > SERVER_ADDRESS_MAX {
            tracing::debug!(id = server.id, "connection closed: the address of the node is too long");
            return Err(Closed);
        }
        let Ok(address) = String::from_utf8(server.address.to_vec()) else { return Err(Closed) };
        let peer = PeerIdentity { id: ServerId(server.id), address };
        let (stream, received) = self.client.hand_over()?;
        let spools = self.gateway.spools.clone();
        let grant = Box::new(self.client.grant.clone());
        // The queue is closed only once the node has stopped.
        let _ = self.gateway.inbound.send(Inbound { peer, record, grant, stream, received, spools }).await;
        Err(Closed)
    }
}

async fn sleep_until(end: Option<tokio::time::Instant>) {
    match end {
        Some(end) => tokio::time::sleep_until(end).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
#[path = "mod_test.rs"]
mod tests;
