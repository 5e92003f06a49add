//! Sessions of clients. A session reads the requests of one connection and answers them one after the other.
//!
//! It is a task on the client runtime, and a point read is executed completely on one thread. The session
//! gets the leader and the configuration of the cluster from [`Membership`], where the Raft thread publishes
//! them.

mod admin;
mod changes;
mod local;
mod options;
mod outcome;
mod pages;
mod wait;
mod watch;

pub use watch::LeasePermit;

use super::busy_polling::{BusyPolling, RequestCounter};
use super::log_reader::{Copied, LogReader};
use super::socket::{Client, Closed};
use crate::cluster_id::record::IdRecord;
use crate::config::{ANSWER_MEMORY_MAX, HELD_ROWS_PATIENCE_MS, HELD_ROWS_SIZE_MAX};
use crate::db::{
    self, DatabaseConnection, Failure, Fill, PageConnection, Query, Resources, Verdict, WatchedClient,
};
use crate::memory_budget::Charge;
use crate::net::listen::Room;
use crate::net::receive::SpoolSource;
use crate::node::membership::Membership;
use crate::node::raft_thread::inbound::Inbound;
use crate::node::raft_thread::orders::Orders;
use crate::node::report::{self, Records};
use crate::node::roles::rules::Metadata;
use crate::raft::{MembershipChange, Peer, Role, ServerId};
use crate::wire::changes::Position;
use crate::wire::failure;
use crate::wire::frame::Header;
use crate::wire::handshake::{self, Protocol};
use crate::wire::options::Options;
use crate::wire::reads::{Freshness, Seen};
use crate::wire::request::{DecodeError, Request, Server, status_table};
use crate::wire::response::{self, ClusterFormat, ExecResult, FileEntry, ServerEntry, Stmt};
use crate::wire::role::Role as WireRole;
use crate::wire::tuple::Schema;
use bytes::{Bytes, BytesMut};
use options::Reported;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio::time::timeout;

/// Heartbeat timeout that the WELCOME response announces, in milliseconds. It has no effect, as in C.
const CLIENT_HEARTBEAT_TIMEOUT_MS: u64 = 15_000;
/// Time for which further requests are read and discarded after an error that closes the connection, in
/// milliseconds. Closing at once could destroy the error message before the client reads it.
const DISMISSAL_MS: u64 = 100;
/// Longest time for which a client may use such a descriptor, in milliseconds. It is enough to ask which
/// server leads.
const BRIEF_SESSION_MS: u64 = 1000;
/// Number of requests that a session serves before other sessions of the same thread. A client that asks
/// again at once finds its session in the processor's caches: with one request at a time, readers are a
/// quarter slower. With more, the others wait longer for their turn.
const REQUESTS_IN_A_ROW_MAX: u32 = 4;
/// The limit for a session while no other client is active. Each time a session yields, the runtime wakes
/// another thread, which takes the session over about 100 us later.
const LONE_REQUESTS_IN_A_ROW_MAX: u32 = 64;
/// Longest address that another server may claim to have, in bytes. Host names have up to 253, and paths of
/// sockets up to 107.
const SERVER_ADDRESS_MAX: usize = 4096;
/// Number of pages in one write of a DUMP response.
const DUMP_CHUNK_PAGES: usize = 64;

const NO_CERTIFICATE: &str = "this node does not encrypt, because it was given no certificate";

/// Parts of a node that the sessions of its clients use.
#[derive(Clone)]
pub struct Gateway {
    /// Parts of the node that database connections use.
    pub resources: Arc<Resources>,
    /// Configuration and leader of the cluster.
    pub membership: Arc<Membership>,
    /// Orders to the Raft thread.
    pub orders: Orders,
    /// Access to committed log entries.
    pub log: LogReader,
    /// Channel for connections of other servers to the Raft thread.
    pub inbound: mpsc::Sender<Inbound>,
    /// Storage for the snapshots that other servers send.
    pub spools: Arc<dyn SpoolSource>,
    /// Number of requests that all sessions have served.
    pub served: RequestCounter,
    /// Failure domain and weight of this server.
    pub metadata: Arc<Mutex<Metadata>>,
    /// Records for the tables about the node.
    pub records: Arc<Records>,
    /// Permission to grant read leases; `None` if they are turned off.
    pub lease_permit: Option<Arc<LeasePermit>>,
}

/// Serves a client until it disconnects or violates the protocol, or the task is dropped. With
/// [`Room::Brief`], the client cannot open a database and is disconnected after [`BRIEF_SESSION_MS`]. That is
/// enough to ask for the leader. The limits do not apply to connections of other servers, which are handed
/// over to the Raft thread.
pub async fn serve(client: Client, room: Room, gateway: Gateway) {
    match room {
        Room::Ample => serve_session(client, false, gateway).await,
        Room::Brief => {
            let limit = Duration::from_millis(BRIEF_SESSION_MS);
            // Without a database, a client loses nothing when the session ends.
            let _ = timeout(limit, serve_session(client, true, gateway)).await;
        }
        Room::None => {}
    }
}

async fn serve_session(client: Client, is_brief: bool, gateway: Gateway) {
    let client = Arc::new(client);
    let Ok(word) = client.read_protocol().await else { return };
    let Some(protocol) = Protocol::decode(word) else {
        match handshake::is_tls(word) {
            true => tracing::info!(client = %client.address, "connection with TLS refused: {NO_CERTIFICATE}"),
            false => tracing::debug!(?word, "connection closed: unknown protocol version"),
        }
        return;
    };
    let period = gateway.resources.leadership.period();
    let polling = BusyPolling::new(gateway.served.clone());
    let activity = gateway.records.sessions.begin(client.address.clone());
    let connection = None;
    let known_roles = Vec::new();
    let out = BytesMut::new();
    let mut session = Session {
        client,
        gateway,
        protocol,
        period,
        is_brief,
        connection,
        pages: None,
        lease: None,
        known_roles,
        polling,
        activity,
        has_timed_out: false,
        out,
        rows_charge: None,
        options: Options::default(),
        reported: Reported::default(),
        local: None,
        seen: Seen::default(),
    };
    let client = session.client.clone();
    tokio::select! {
        biased;
        () = client.dismissed() => {}
        _ = session.serve_all() => {}
    }
}

struct Session {
    client: Arc<Client>,
    gateway: Gateway,
    protocol: Protocol,
    /// Notification that this node has lost the leadership, which closes the database connection.
    period: tokio::sync::watch::Receiver<u64>,
    /// Whether the client must not open a database.
    is_brief: bool,
    connection: Option<DatabaseConnection>,
    /// Database of a page client.
    pages: Option<PageConnection>,
    /// Read lease that the last response has granted.
    lease: Option<db::ReadLease>,
    /// Roles of the servers as the client knows them.
    known_roles: Vec<(ServerId, Role)>,
    polling: BusyPolling,
    activity: report::SessionEntry,
    /// Whether the transaction was rolled back because the client did not read, which it does not know yet.
    has_timed_out: bool,
    out: BytesMut,
    /// Charge for the largest piece of rows that the current request has had in `out`.
    rows_charge: Option<Charge>,
    /// Extensions of the protocol for which the client has asked.
    options: Options,
    reported: Reported,
    /// Oldest state that the client accepts, if it reads the copy of this node.
    local: Option<Freshness>,
    /// Last SEEN that was sent.
    seen: Seen,
}

impl Session {
    /// Returns how many requests the session serves before it yields to others.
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
        let arrived = if self.lease.is_some() { None } else { self.try_next_frame()? };
        let (header, body) = match arrived {
            Some(frame) => frame,
            None if self.lease.is_some() => Box::pin(self.next_frame_under_lease()).await?,
            None => self.next_frame().await?,
        };
        let now = Instant::now();
        self.polling.note_request(now);
        self.activity.begin_request(now);
        self.count_request(header);
        let is_discarded = (body.len() as u64) < header.body_size();
        let request = match Request::decode(header, body) {
            _ if is_discarded => {
                // It may be a COMMIT, after which a page client takes the lane for released.
                self.pages.iter_mut().for_each(PageConnection::unlock);
                Err(failure::OVER_BUDGET.into())
            }
            Ok(request) if !self.client.access.permits(&request) => Err(failure::NOT_PERMITTED.into()),
            Ok(Request::Connect(server)) => return self.receive_from(server, None).await,
            Ok(Request::ConnectWithId(server, id)) => return self.receive_from(server, Some(*id)).await,
            Ok(request) => Ok(request),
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
        // A client that has closed its sending side has only limited time. This also applies while its
        // request waits for other writers, or for the client to read rows.
        tokio::select! {
            biased;
            served = self.serve(request) => served,
            () = client.gone() => Err(Closed),
        }
    }

    async fn serve(&mut self, request: Result<Request, Failure>) -> Result<(), Closed> {
        let mut executes_sql = false;
        // A client sends these between two statements, for instance after a pause.
        let takes_index = matches!(request, Ok(Request::Leader | Request::Prepare { .. }));
        let outcome = match request {
            Ok(mut request) => {
                if let Some(params) = request.params_mut() {
                    params.is_exact = self.options.exact_values;
                    executes_sql = true;
                }
                self.answer(request).await?
            }
            Err(failure) => Err(failure),
        };
        if let Some(connection) = &self.connection {
            connection.end_request();
        }
        if let Err(Failure { code, text }) = outcome {
            // The shutdown of this node has interrupted the statement. The client must not take this for an
            // error of the statement: when the connection is closed, it continues with another server.
            if code == db::INTERRUPT && self.gateway.resources.turns.are_stopped() {
                return Err(Closed);
            }
            // Changes of the cluster have another text, and are refused at once.
            if text == failure::NOT_LEADER.text {
                self.await_transfer().await;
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
        // Nearly every response fits in the socket. Preparing to wait would cost a short read some percent.
        if self.client.try_send(&mut self.out) { Ok(()) } else { self.send().await }
    }

    /// Notes that the session executes nothing until its client has acted.
    fn suspend(&self) {
        self.connection.iter().for_each(DatabaseConnection::suspend);
        let holds_lane = self.connection.as_ref().is_some_and(DatabaseConnection::holds_lane);
        self.client.set_urgent(holds_lane || self.has_page_lock());
    }

    /// Sends the content of the buffer, and waits until the client has accepted it.
    async fn send(&mut self) -> Result<(), Closed> {
        // Only a query can be cancelled, so all of the buffer is sent.
        self.send_rows(None, &mut Duration::MAX.clone()).await.map(drop)
    }

    /// Does the same for a part of a response that needs much memory. The client must accept it within
    /// [`Client::patience`].
    async fn send_promptly(&mut self) -> Result<(), Closed> {
        let limit = self.client.patience();
        timeout(limit, self.send()).await.unwrap_or(Err(Closed))
    }

    /// Sends the content of the buffer. Returns the query that produced it, so that it can be continued.
    ///
    /// If leadership ends meanwhile, closes the database connection with the query: locks of a client that
    /// does not read must not prevent this node from following the next leader. If the query writes outside
    /// of a transaction, it blocks other writers. Then it is rolled back when one of them has failed and
    /// `patience` is over, which is reduced by the time that sending has taken. A transaction of the client
    /// is rolled back if the client accepts nothing for as long as the transaction timeout.
    async fn send_rows(
        &mut self,
        query: Option<Query>,
        patience: &mut Duration,
    ) -> Result<Result<Option<Query>, Failure>, Closed> {
        self.suspend();
        let blocks_writers = self.connection.is_some() && query.as_ref().is_some_and(Query::blocks_writers);
        let begin = blocks_writers.then(Instant::now);
        let limit = *patience;
        let transaction_timeout = if blocks_writers { None } else { self.transaction_timeout() };
        let refusal =
            self.connection.as_ref().filter(|_| blocks_writers).map(|own| own.writer_refused(limit));
        let sending = self.client.send(&mut self.out);
        tokio::pin!(sending);
        let failure = tokio::select! {
            biased;
            sent = &mut sending => {
                let waited = begin.map_or(Duration::ZERO, |begin| begin.elapsed());
                *patience = patience.saturating_sub(waited);
                return sent.map(|()| Ok(query));
            }
            Ok(()) = self.period.changed() => {
                drop(query);
                self.connection = None;
                self.pages = None;
                failure::NOT_LEADER.into()
            }
            () = self.client.stalled(transaction_timeout) => {
                drop(query);
                self.connection = None;
                self.pages = None;
                self.has_timed_out = true;
                failure::TRANSACTION_ENDED.into()
            }
            Some(()) = async { refusal?.await; Some(()) } => {
                let Some((connection, query)) = self.connection.as_mut().zip(query) else {
                    return Err(Closed);
                };
                let undone = Box::pin(connection.undo_query(query)).await;
                undone.err().unwrap_or(failure::ROWS_NOT_TAKEN.into())
            }
        };
        sending.await.map(|()| Err(failure))
    }

    /// Returns the next request if it can be served without sleeping.
    fn try_next_frame(&mut self) -> Result<Option<(Header, Bytes)>, Closed> {
        self.note_waiting();
        if self.polling.is_active() {
            self.client.poll_for_request();
        } else if self.connection.as_ref().is_some_and(DatabaseConnection::blocks_writers)
            && !self.gateway.resources.group.are_threads_busy()
        {
            self.polling.poll_in_transaction(|| self.client.poll_for_request());
        }
        if self.has_timed_out { Ok(None) } else { self.client.try_next_frame() }
    }

    /// Waits for the next request. Meanwhile, rolls back an open transaction if leadership ends or the client
    /// exceeds the transaction timeout. After a timeout, the next request gets an error and the connection is
    /// closed, because the client still assumes that its transaction is open. A page client only loses its
    /// lock, because its commit is checked anyway.
    async fn next_frame(&mut self) -> Result<(Header, Bytes), Closed> {
        let mut deadline = self.transaction_deadline();
        let mut timed_out = std::mem::take(&mut self.has_timed_out);
        let frame = loop {
            tokio::select! {
                biased;
                frame = self.client.next_frame() => break frame,
                Ok(()) = self.period.changed() => {
                    self.connection = None;
                    self.pages = None;
                    self.note_waiting();
                }
                () = sleep_until(deadline) => {
                    deadline = None;
                    timed_out |= self.connection.take().is_some();
                    self.pages.iter_mut().for_each(PageConnection::unlock);
                    self.note_waiting();
                }
            }
        };
        if timed_out && frame.is_ok() {
            Box::pin(self.refuse_further_requests(failure::TRANSACTION_ENDED)).await?;
            return Err(Closed);
        }
        frame
    }

    /// Sends an error, after which the connection must be closed. Reads and ignores everything that the
    /// client still sends, for at most [`DISMISSAL_MS`]: if the kernel closes a connection with unread data,
    /// the client may lose the error.
    async fn refuse_further_requests(&mut self, reason: failure::Failure) -> Result<(), Closed> {
        response::failure(&mut self.out, reason.code, reason.text.as_bytes());
        self.send().await?;
        let rest = async { while self.client.next_frame().await.is_ok() {} };
        let _ = tokio::time::timeout(Duration::from_millis(DISMISSAL_MS), rest).await;
        Ok(())
    }

    /// Returns when the open transaction is rolled back unless the client sends a request; `None` without a
    /// transaction or a timeout.
    fn transaction_deadline(&self) -> Option<tokio::time::Instant> {
        tokio::time::Instant::now().checked_add(self.transaction_timeout()?)
    }

    /// Returns how long the client may be silent in its transaction.
    fn transaction_timeout(&self) -> Option<Duration> {
        let timeout = self.gateway.resources.timeouts.transaction()?;
        self.is_in_transaction().then_some(timeout)
    }

    fn is_in_transaction(&self) -> bool {
        self.connection.as_ref().is_some_and(DatabaseConnection::is_in_transaction) || self.has_page_lock()
    }

    /// Notes for operators that the session waits for a request.
    fn note_waiting(&self) {
        let has_database = self.connection.is_some() || self.pages.is_some();
        self.activity.wait_for_request(has_database, self.is_in_transaction());
    }

    /// Executes a request. Appends the response to the buffer, or returns the failure to be sent instead.
    async fn answer(&mut self, request: Request) -> Result<Result<(), Failure>, Closed> {
        if self.period.has_changed().unwrap_or(false) {
            self.period.mark_unchanged();
            self.connection = None;
            self.pages = None;
        }
        if let Some(wait) = self.wait_in(&request) {
            return Box::pin(self.wait(wait)).await;
        }
        match request {
            Request::Query(_) | Request::QuerySql(_) => return self.answer_query(request).await,
            // The futures of these rare requests are large. Without a box, every request would copy them.
            Request::Pages(request) => return Ok(Box::pin(self.answer_pages(request)).await),
            Request::Dump { name } => return Box::pin(self.dump(&name, false)).await,
            Request::Changes { after: Position::NONE, wait_ms, name } => {
                return Box::pin(self.copy(&name, wait_ms != 0)).await;
            }
            Request::Changes { after, wait_ms, name } => {
                return Box::pin(self.changes(after, wait_ms, &name)).await;
            }
            _ => {}
        }
        Ok(self.answer_at_once(request).await)
    }

    async fn answer_at_once(&mut self, request: Request) -> Result<(), Failure> {
        match request {
            Request::Leader => self.leader().await,
            Request::Client { .. } => response::welcome(&mut self.out, CLIENT_HEARTBEAT_TIMEOUT_MS),
            Request::Open { name, .. } => self.open(&name).await?,
            Request::Options { options, last_insert_id } => self.set_options(options, last_insert_id)?,
            Request::Outcome(ticket) => Box::pin(self.outcome(ticket)).await?,
            Request::Reads(request) => Box::pin(self.answer_reads(request)).await?,
            Request::Patience { wait_ms } => self.set_patience(wait_ms),
            Request::Prepare { db, sql, schema } => {
                let allow_tail = schema == Schema::V1;
                let stmt = self.require_sql()?.connection(db)?.prepare(&sql, allow_tail).await?;
                let parameters = stmt.parameters;
                let tail_offset = stmt.tail_offset as u64;
                let stmt = Stmt { db: 0, id: stmt.id, params: parameters, tail_offset };
                response::stmt(&mut self.out, schema, stmt);
            }
            Request::Exec(exec) => {
                let connection = self.require_sql()?.connection(exec.db.into())?;
                let result = connection.exec(exec.statement, exec.params).await?;
                self.result(result);
            }
            Request::ExecSql(exec) => {
                let connection = self.require_sql()?.connection(exec.db)?;
                let result = connection.exec_sql(exec.sql, exec.params).await?;
                self.result(result);
            }
            Request::Finalize { db, statement } => {
                self.connection(db.into())?.finalize(statement)?;
                response::empty(&mut self.out);
            }
            Request::Interrupt { .. } => response::empty(&mut self.out),
            Request::Cluster { format } => self.cluster(format, false)?,
            Request::Members => self.cluster(1, true)?,
            Request::Digest { index, name } => self.past_digest(index, &name),
            Request::Describe { format } => self.describe(format)?,
            Request::Weight { weight } => {
                self.gateway.metadata.lock().weight = weight;
                response::empty(&mut self.out);
            }
            Request::Add(server) => {
                let address = String::from_utf8(server.address.to_vec());
                let address = address.map_err(|_| failure::INVALID_PARAMETER)?;
                self.change(MembershipChange::Add { id: ServerId(server.id), address }).await?;
                response::empty(&mut self.out);
            }
            Request::Assign { id, role } => {
                let role = WireRole::from_u64(role.unwrap_or(0)).ok_or(failure::BAD_SERVER_ROLE)?.into();
                self.change(MembershipChange::Assign { id: ServerId(id), role }).await?;
                response::empty(&mut self.out);
            }
            Request::Moves(action, server) => Box::pin(self.answer_moves(action, server)).await?,
            Request::Remove { id } => {
                self.change(MembershipChange::Remove { id: ServerId(id) }).await?;
                response::empty(&mut self.out);
            }
            Request::Transfer { id } => {
                self.transfer((id != 0).then_some(ServerId(id))).await?;
                response::empty(&mut self.out);
            }
            Request::Query(_)
            | Request::QuerySql(_)
            | Request::Dump { .. }
            | Request::Pages(_)
            | Request::Changes { .. }
            | Request::ConnectWithId(..)
            | Request::Connect(_) => unreachable!("answered by the caller"),
        }
        Ok(())
    }

    /// Waits for the end of a transfer of leadership before a request is refused: clients then search for the
    /// new leader, and give up after a few attempts.
    async fn await_transfer(&mut self) {
        if self.period.has_changed().unwrap_or(false) {
            // Locks of this session must not prevent the node from following the new leader meanwhile.
            self.connection = None;
            self.pages = None;
        }
        self.gateway.resources.leadership.transfer_ended().await;
    }

    /// Checks that this node is the leader.
    fn require_leadership(&mut self) -> Result<&mut Session, Failure> {
        if self.gateway.resources.leadership.is_leading() {
            Ok(self)
        } else {
            Err(failure::NOT_LEADER.into())
        }
    }

    fn connection(&mut self, db: u64) -> Result<&mut DatabaseConnection, Failure> {
        let open = self.connection.as_mut().filter(|_| db == 0);
        open.ok_or_else(|| failure::NO_DATABASE.into())
    }

    async fn leader(&mut self) {
        let mut leader = self.gateway.membership.leader();
        if leader.is_none() {
            self.gateway.resources.leadership.transfer_ended().await;
            leader = self.gateway.membership.leader();
        }
        let (id, address) = leader.as_ref().map_or((0, ""), |s| (s.id.0, s.address.as_str()));
        match self.protocol {
            Protocol::Current => response::server(&mut self.out, id, address.as_bytes()),
            Protocol::Legacy => response::legacy_server(&mut self.out, address.as_bytes()),
        }
    }

    async fn open(&mut self, name: &Bytes) -> Result<(), Failure> {
        if self.is_brief {
            return Err(failure::TOO_MANY_CLIENTS.into());
        }
        self.gateway.membership.probation_ended().await;
        self.require_sql()?;
        if self.connection.is_some() {
            return Err(failure::ALREADY_OPEN.into());
        }
        let mut connection = self.open_connection(name)?;
        connection.set_access(self.client.access)?;
        self.activity.open_database(name, connection.progress());
        self.connection = Some(connection);
        response::db(&mut self.out, 0);
        Ok(())
    }

    fn result(&mut self, result: ExecResult) {
        response::result(&mut self.out, result);
    }

    fn describe(&mut self, format: u64) -> Result<(), Failure> {
        if format != 0 {
            return Err(failure::BAD_FORMAT.into());
        }
        if self.gateway.records.is_leaving() {
            return Err(failure::SHUTTING_DOWN.into());
        }
        let Metadata { failure_domain, weight } = *self.gateway.metadata.lock();
        response::metadata(&mut self.out, failure_domain, weight);
        Ok(())
    }

    fn cluster(&mut self, format: u64, tells_id: bool) -> Result<(), Failure> {
        if let Some(table) = status_table(format).and_then(|n| self.gateway.resources.tables().get(n)) {
            return Ok(report::answer(table, &mut self.out)?);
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

    async fn answer_query(&mut self, request: Request) -> Result<Result<(), Failure>, Closed> {
        let begun = match self.require_sql() {
            Ok(session) => session.begin_query(request).await,
            Err(failure) => Err(failure),
        };
        match begun {
            Ok(mut query) => {
                query.is_exact = self.options.exact_values;
                self.stream(query).await
            }
            Err(failure) => Ok(Err(failure)),
        }
    }

    async fn begin_query(&mut self, request: Request) -> Result<Query, Failure> {
        match request {
            Request::Query(q) => self.connection(q.db.into())?.query(q.statement, q.params).await,
            Request::QuerySql(q) => self.connection(q.db)?.query_sql(&q.sql, q.params).await,
            _ => unreachable!("the caller passes these two"),
        }
    }

    /// Sends the rows of a query in chunks, and continues the query when the client has accepted a chunk. So
    /// a slow client keeps a statement open, but occupies no thread. If the statement writes, up to
    /// [`HELD_ROWS_SIZE_MAX`] bytes are buffered until its commit. With more rows, the client blocks all
    /// other writers while it reads: see [`HELD_ROWS_PATIENCE_MS`].
    async fn stream(&mut self, mut query: Query) -> Result<Result<(), Failure>, Closed> {
        let mut patience = Duration::from_millis(HELD_ROWS_PATIENCE_MS);
        let failed = loop {
            let budget = self.gateway.resources.registry.vfs().memory_budget();
            let mut fits = |size| budget.charge(&mut self.rows_charge, size);
            let fill = query.fill(&mut self.out, &mut fits);
            if self.out.len() > ANSWER_MEMORY_MAX && !fits(self.out.len()) {
                self.out = BytesMut::new();
                break Some(Some(failure::OVER_BUDGET.into()));
            }
            match fill {
                Fill::Done => break None,
                Fill::Failed(_) if self.client.is_interrupted() => break Some(None),
                Fill::Failed(failure) => break Some(Some(failure)),
                Fill::Part if query.writes && self.out.len() < HELD_ROWS_SIZE_MAX => continue,
                Fill::Part => {}
            }
            let Ok(connection) = self.connection(0) else { return Err(Closed) };
            if let Err(failure) = connection.resume_query().await {
                break Some(Some(failure));
            }
            self.report_seen();
            query = match self.send_rows(Some(query), &mut patience).await? {
                Ok(Some(query)) => query,
                Ok(None) => return Err(Closed),
                Err(failure) => return Ok(Err(failure)),
            };
            if let Some(connection) = &self.connection {
                connection.continue_query();
            }
            if self.client.verdict() == Verdict::Stop {
                break Some(None);
            }
        };
        let Ok(connection) = self.connection(0) else { return Err(Closed) };
        let ended = match failed {
            Some(Some(_)) => connection.undo_query(query).await,
            _ => connection.end_query(query).await,
        };
        match (failed, ended) {
            (None, Ok(())) => Ok(Ok(())),
            // The rows in the buffer contain changes that will never be committed.
            (_, Err(failure)) => {
                self.out.clear();
                Ok(Err(failure))
            }
            (Some(Some(failure)), Ok(())) => Ok(Err(connection.explain(failure))),
            (Some(None), Ok(())) => {
                self.out.clear();
                self.client.take_interrupt()?;
                response::empty(&mut self.out);
                Ok(Ok(()))
            }
        }
    }

    /// Sends a copy of a database, behind its position if the client wants that. The pages of that moment
    /// stay in memory until they are sent. So the client must accept each part promptly, and is disconnected
    /// if too much is written meanwhile.
    async fn dump(&mut self, name: &Bytes, with_position: bool) -> Result<Result<(), Failure>, Closed> {
        if let Err(failure) = self.reach_local(name).await {
            return Ok(Err(failure));
        }
        let Some(database) = self.gateway.resources.registry.get(name) else {
            return Ok(Err(failure::NO_SUCH_DATABASE.into()));
        };
        let (position, image, written_max) = if with_position {
            // Only the Raft thread knows which entries the state includes.
            let Some(copied) = self.gateway.log.copy(database.clone()).await else {
                return Ok(Err(failure::SHUTTING_DOWN.into()));
            };
            let Copied { position, image, written_max } = copied;
            (Some(position), image, written_max)
        } else {
            let (image, written_max) = database.vfs.capture_for_client();
            (None, image, written_max)
        };
        // The C library keeps the second name in a buffer of 1024 bytes.
        let wal = [&name[..name.len().min(1019)], b"-wal"].concat();
        let files = [
            FileEntry { name: b"position", size: Position::SIZE as u64 },
            FileEntry { name, size: image.pages.len() as u64 * crate::config::PAGE_SIZE as u64 },
            FileEntry { name: &wal, size: 0 },
        ];
        if response::files_head(&mut self.out, &files[usize::from(position.is_none())..]).is_err() {
            return Ok(Err(failure::TOO_BIG.into()));
        }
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
                tracing::warn!(%database, "ended a DUMP that kept too much memory");
                return Err(Closed);
            }
        }
        response::file_head(&mut self.out, files[2]);
        Ok(Ok(()))
    }

    /// Hands the connection over to the Raft thread, because it belongs to another server and carries Raft
    /// messages from now on.
    async fn receive_from(&mut self, server: Server, record: Option<IdRecord>) -> Result<(), Closed> {
        if server.address.len() > SERVER_ADDRESS_MAX {
            tracing::debug!(id = server.id, "connection closed: the address of the server is too long");
            return Err(Closed);
        }
        let Ok(address) = String::from_utf8(server.address.to_vec()) else { return Err(Closed) };
        let peer = Peer { id: ServerId(server.id), address };
        let (stream, received) = self.client.hand_over()?;
        let spools = self.gateway.spools.clone();
        // The queue is closed only once the node has stopped.
        let _ = self.gateway.inbound.send(Inbound { peer, record, stream, received, spools }).await;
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
