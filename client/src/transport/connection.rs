//! Speaks the dqlite client protocol on one connection to one server.
//!
//! [`ServerConnection`] encodes a request, sends it, and decodes the response, one request at a time. It
//! caches prepared statements, so that a repeated statement costs only one round trip. When it opens a
//! database, it negotiates this library's protocol extensions. A server that runs [C dqlite] (Canonical's
//! original implementation) grants none of them, and the connection then falls back to the plain protocol.
//!
//! The connection never retries. But it records whether the last statement was sent completely, so that its
//! caller can tell a statement that cannot have run from one that may have been committed.
//!
//! # Cancellation
//!
//! Every future may be dropped at any time. If a response is still outstanding then, the connection stays
//! marked as busy forever, and its owner must close it. Otherwise the next request would receive the response
//! to the cancelled one.
//!
//! The submodule `batches` sends a whole transaction in one request, and `backups` has the requests that
//! backups need.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

mod backups;
mod batches;

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::dial::{AnyTransport, Dialer};
use super::seen_index::FreshnessTracker;
use crate::codec::Reader;
use crate::config::{
    CACHED_STATEMENTS_MAX, CACHED_TEXT_MAX, CACHED_TEXTS_SIZE_MAX, COLLECTED_SIZE_MAX, REQUEST_SIZE_MAX,
};
use crate::net::stream::Stream;
use crate::rules::framing::{FrameStatus, end_of_stream, first_frame, refusal_as_error};
use crate::rules::retry::answer_margin;
use crate::values::sql::has_wildcard;
use crate::values::{
    OutgoingStatement, ReceivedResult, RoundTripError, RowBatch, StatementOrigin, Value, Want, refuse_nul,
    refuse_nul_values,
};
use crate::wire::changes::{ChangesFlags, Position};
use crate::wire::files::{FilesDecoder, FilesPart};
use crate::wire::frame::{FrameHeader, HEADER_SIZE};
use crate::wire::handshake::Protocol;
use crate::wire::options::{ConnectionState, ProtocolOptions};
use crate::wire::outcome::{OutcomeRequest, Tracking};
use crate::wire::pages::{Operation, PageRequest};
use crate::wire::program::Program;
use crate::wire::reads::ReadRequest;
use crate::wire::request::{self, EncodeError, Request, RequestType, Sql};
use crate::wire::response::{ClusterFormat, ExecResult, Response, ResponseType, Stmt};
use crate::wire::rows::{ReceivedRows, RowsEnd};
use crate::wire::tuple::{Schema, WireParams};

/// Minimum free space in the receive buffer before a read, in bytes.
const RECEIVE_SIZE: usize = 16 << 10;
/// Minimum free space in the receive buffer while the client downloads a dump, in bytes.
const DUMP_RECEIVE_SIZE: usize = 256 << 10;
/// Maximum size of a response in bytes: a row of `ROW_SIZE_MAX` plus its column names.
const RESPONSE_SIZE_MAX: u64 = crate::config::ROW_SIZE_MAX as u64 + (64 << 20);

/// Number of frames of a result after which the connection yields, so that its caller can check the deadline
/// and notice an interruption. Reading frames that have already arrived would otherwise never yield.
const FRAMES_IN_A_ROW_MAX: usize = 64;

/// Connection to one server, on which at most one database is open.
pub(crate) struct ServerConnection {
    stream: Box<dyn AnyTransport>,
    /// Address of the server.
    pub(crate) address: Arc<str>,
    received: BytesMut,
    out: BytesMut,
    phase: RequestPhase,
    /// Whether a FAILURE has arrived since the last statement was sent, and the session has not yet checked
    /// its effect on the transaction.
    pub(crate) has_failed: bool,
    /// Time at which the last response was completely received.
    pub(crate) used_at: Instant,
    /// Time at which the last statement was sent.
    pub(crate) sent_at: Instant,
    /// Protocol extensions that the server has granted.
    options: ProtocolOptions,
    /// Limit on waiting for other writers that was last sent to the server.
    max_wait: Option<Duration>,
    /// Last state of its SQLite connection that the server has reported.
    state: ConnectionState,
    /// The server's last TRACKING report, from which the ids of statements are derived. `None` if the server
    /// does not track commits.
    tracking: Option<Tracking>,
    /// Number of requests on this connection that execute SQL. The server keeps the same count, and both
    /// sides derive the id of a statement from it.
    executions: u64,
    sent: Sent,
    pub(crate) freshness: FreshnessTracker,
    /// Row id and change count from the last response to EXEC or EXEC_SQL.
    pub(crate) last_result: ExecResult,
    /// Results of the last batch request, until the caller takes them.
    pub(crate) batch_results: Option<Vec<ReceivedResult>>,
    /// Position of the statement at which the last batch request failed.
    pub(crate) failed_at: Option<usize>,
    /// Cache of prepared statements with their SQL text, most recently used first.
    statements: Vec<(Box<str>, CachedStatement)>,
    /// Ids of prepared statements that are no longer needed. The requests that finalize them are sent with
    /// the next PREPARE.
    unneeded: Vec<u32>,
    /// Column names of the last frame of rows.
    columns: Arc<[Bytes]>,
}

/// Progress of the current request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestPhase {
    /// The server has answered every request.
    Ready,
    /// A response is outstanding, or the connection has been abandoned.
    Busy,
    /// The server is sending a result, of which more frames follow.
    SendingRows,
}

/// Says whether the last request may have had an effect on the database.
#[derive(Clone, Copy)]
enum Sent {
    /// The request executes no SQL, or was not sent completely.
    NoStatement,
    /// The request is a statement that the server may have executed. If the server tracks commits, the ticket
    /// identifies the statement when the client asks for its outcome. The ticket is dropped once a conclusive
    /// response arrives.
    Statement(Option<OutcomeRequest>),
}

#[derive(Clone, Copy)]
struct CachedStatement {
    id: u32,
    params: u64,
}

/// Checks that `answer` is one of the ways in which C dqlite responds to a request that only this library
/// knows. Any other response or error is returned as an error.
fn expect_unsupported(answer: Result<Response, RoundTripError>) -> Result<(), RoundTripError> {
    match answer {
        Ok(Response::Servers(_)) => Ok(()),
        Err(error) if error.is_unknown_format() => Ok(()),
        answer => Err(RoundTripError::unexpected(&answer?)),
    }
}

/// Extracts the frame of rows from a response. Any other response is an error.
pub(crate) fn rows_in(response: Response) -> Result<ReceivedRows, RoundTripError> {
    match response {
        Response::Rows(rows) => Ok(rows),
        other => Err(RoundTripError::unexpected(&other)),
    }
}

fn invalid(error: impl std::fmt::Display) -> RoundTripError {
    RoundTripError::lost(format!("the response of the node is invalid: {error}"))
}

fn lost(error: &io::Error) -> RoundTripError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => RoundTripError::lost("the node closed the connection"),
        _ => RoundTripError::lost(format!("the connection to the node failed: {error}")),
    }
}

impl ServerConnection {
    /// Connects to a server. The protocol version is sent with the first request.
    pub(crate) async fn dial(dialer: &Dialer, address: Arc<str>) -> io::Result<ServerConnection> {
        Ok(ServerConnection {
            stream: dialer.dial(&address).await?,
            address,
            received: BytesMut::new(),
            out: BytesMut::from(&Protocol::Current.encode()[..]),
            phase: RequestPhase::Ready,
            has_failed: false,
            used_at: Instant::now(),
            sent_at: Instant::now(),
            options: ProtocolOptions::default(),
            max_wait: None,
            state: ConnectionState::default(),
            tracking: None,
            executions: 0,
            sent: Sent::NoStatement,
            freshness: FreshnessTracker::default(),
            last_result: ExecResult::default(),
            batch_results: None,
            failed_at: None,
            statements: Vec::new(),
            unneeded: Vec::new(),
            columns: Arc::default(),
        })
    }

    /// Extracts the socket, if the connection is idle and a built-in dialer has opened it.
    #[cfg_attr(not(target_os = "linux"), allow(dead_code, reason = "only the page client needs it"))]
    pub(crate) fn into_stream(self) -> Option<Stream> {
        let is_idle = self.is_ready() && self.received.is_empty() && self.out.is_empty();
        let stream = (self.stream as Box<dyn std::any::Any>).downcast().ok()?;
        is_idle.then_some(*stream)
    }

    /// Whether the server has answered every request, so that the connection can take the next one.
    pub(crate) fn is_ready(&self) -> bool {
        self.phase == RequestPhase::Ready
    }

    /// Whether the only outstanding responses are further rows of a result.
    pub(crate) fn is_sending_rows(&self) -> bool {
        self.phase == RequestPhase::SendingRows
    }

    /// Returns the state of the server's SQLite connection, or `None` if the server does not report it.
    pub(crate) fn state(&self) -> Option<ConnectionState> {
        self.options.reports_state.then_some(self.state)
    }

    /// Whether the last request executes SQL and was sent completely, so that the server may have executed
    /// it.
    pub(crate) fn has_sent_statement(&self) -> bool {
        matches!(self.sent, Sent::Statement(_))
    }

    /// Marks the connection as unusable. Returns the ticket with which the client can ask for the outcome of
    /// the unanswered statement, if the server tracks commits.
    pub(crate) fn give_up(&mut self) -> Option<OutcomeRequest> {
        self.phase = RequestPhase::Busy;
        match &mut self.sent {
            Sent::Statement(ticket) => ticket.take(),
            Sent::NoStatement => None,
        }
    }

    /// Records that the unanswered statement turned out to be committed, with this row id and change count.
    pub(crate) fn note_commit(&mut self, counters: ExecResult) {
        self.state = ConnectionState { counters, is_in_transaction: false };
        self.last_result = counters;
        self.freshness.note_unknown();
    }

    /// Whether the idle connection is still open, as far as this machine's kernel knows.
    pub(crate) fn is_open(&mut self) -> bool {
        let mut byte = [0];
        let mut context = Context::from_waker(Waker::noop());
        let read = Pin::new(&mut self.stream).poll_read(&mut context, &mut ReadBuf::new(&mut byte));
        self.received.is_empty() && matches!(read, Poll::Pending)
    }

    /// Opens the database of this connection, and asks for the protocol extensions. A server that supports
    /// them also restores `last_insert_id` on its SQLite connection.
    pub(crate) async fn open(&mut self, database: &str, last_insert_id: i64) -> Result<(), RoundTripError> {
        let name = Bytes::copy_from_slice(database.as_bytes());
        let options = ProtocolOptions {
            exact_values: true,
            reports_state: true,
            limits_waits: true,
            tracks_commits: self.freshness.max_staleness_ms.is_none(),
            reports_seen: true,
            runs_batches: true,
        };
        let open = Request::Open { name, flags: 0, vfs: Bytes::new() };
        let token = super::fencing::token_for(database);
        match self.call_both(&open, &Request::Options { options, last_insert_id, token }).await? {
            Response::Db { id: 0 } => {}
            other => return Err(RoundTripError::unexpected(&other)),
        }
        match self.response().await {
            Ok(Response::Options(granted)) => {
                self.options = granted;
                self.state = ConnectionState::initial(last_insert_id);
                Ok(())
            }
            answer => expect_unsupported(answer),
        }
    }

    /// Asks the server to serve reads of a database from its own copy. Fails if the server currently cannot.
    pub(crate) async fn read_locally(&mut self, database: &str) -> Result<(), RoundTripError> {
        let freshness = self
            .freshness
            .take_changed_freshness()
            .expect("the connection is new, and has a maximum staleness");
        let name = Bytes::copy_from_slice(database.as_bytes());
        match self.call(&Request::Reads(ReadRequest::Local { freshness, name })).await {
            Ok(Response::Empty) => Ok(()),
            answer => {
                expect_unsupported(answer)?;
                Err(RoundTripError::Misuse("it runs C dqlite: read on the leader".into()))
            }
        }
    }

    /// Queues the limits for the next statement: how long it may wait for other writers, and how stale a
    /// state it may read. Only limits that have changed are sent.
    pub(crate) fn set_limits(&mut self, deadline: Instant) -> Result<(), RoundTripError> {
        self.limit_wait(deadline);
        if let Some(freshness) = self.freshness.take_changed_freshness() {
            self.push(&Request::Reads(ReadRequest::Age(freshness)))?;
        }
        Ok(())
    }

    /// Limits how long the next statement may wait for other writers, so that the server's refusal arrives
    /// before the deadline. A refusal names the cause, whereas a timeout would leave open whether the
    /// statement is committed.
    fn limit_wait(&mut self, deadline: Instant) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let margin = answer_margin(remaining);
        let max_wait = remaining.saturating_sub(margin);
        if self.options.limits_waits && self.max_wait.is_none_or(|sent| sent.abs_diff(max_wait) > margin / 4)
        {
            let wait_ms = max_wait.as_millis().try_into().unwrap_or(u32::MAX);
            self.max_wait = self.push(&Request::Patience { wait_ms }).ok().map(|()| max_wait);
        }
    }

    /// Sends a request and returns its response. If the response has rows, returns their first frame.
    pub(crate) async fn call(&mut self, request: &Request) -> Result<Response, RoundTripError> {
        self.push(request)?;
        self.send(false).await?;
        self.response().await
    }

    /// Sends two requests together, and returns the first response. [`Self::response`] reads the second one.
    pub(crate) async fn call_both(
        &mut self,
        first: &Request,
        second: &Request,
    ) -> Result<Response, RoundTripError> {
        self.push(first)?;
        let response = self.call(second).await;
        self.phase = RequestPhase::Busy;
        response
    }

    /// Prepares a statement unless it is cached, executes it, and returns the response. If the response has
    /// rows, returns their first frame.
    async fn run_prepared(
        &mut self,
        kind: RequestType,
        sql: &str,
        params: &[Value],
    ) -> Result<Response, RoundTripError> {
        let prepared = self.prepared(sql).await.map_err(RoundTripError::before_execution)?;
        if params.len() as u64 != prepared.params {
            let text = format!("the statement has {} parameters, {} given", prepared.params, params.len());
            return Err(RoundTripError::Misuse(text));
        }
        if !self.options.exact_values {
            refuse_nul_values(params)?;
        }
        let params = params.iter().map(Value::encoded);
        self.push_with(|out| request::encode_execution(kind, prepared.id, params, out))?;
        self.send(true).await?;
        self.response().await
    }

    /// Executes a statement and returns the first frame of its rows.
    pub(crate) async fn query(
        &mut self,
        sql: &str,
        params: &[Value],
    ) -> Result<ReceivedRows, RoundTripError> {
        // C dqlite determines the columns before the statement's first step, but SQLite notices a changed
        // schema only in that step. So a query whose columns depend on the schema is prepared again, after a
        // dummy statement has loaded the current schema.
        if !self.options.reports_state && has_wildcard(sql) {
            if let Some(position) = self.statements.iter().position(|(text, _)| **text == *sql) {
                self.unneeded.push(self.statements.remove(position).1.id);
            }
            self.run_text("SELECT 1 FROM sqlite_master WHERE 0")
                .await
                .map_err(RoundTripError::before_execution)?;
        }
        rows_in(self.run_prepared(RequestType::Query, sql, params).await?)
    }

    /// Returns the next frame of rows. The previous frame must not have been the last one.
    pub(crate) async fn more_rows(&mut self) -> Result<ReceivedRows, RoundTripError> {
        if !self.is_sending_rows() {
            return Err(RoundTripError::not_sent("the result has ended with an error"));
        }
        rows_in(self.response().await?)
    }

    /// Executes SQL text with any number of statements that return no rows, without preparing it.
    async fn run_text(&mut self, sql: &str) -> Result<Response, RoundTripError> {
        let sql = Bytes::copy_from_slice(sql.as_bytes());
        self.push(&Request::ExecSql(Sql { db: 0, sql, schema: Schema::V0, params: WireParams::none() }))?;
        self.send(true).await?;
        self.response().await
    }

    /// Executes a statement, and returns the rows that it asks for. A statement without rows is sent as EXEC
    /// rather than QUERY, because every server replicates what an EXEC writes.
    pub(crate) async fn run(
        &mut self,
        statement: &OutgoingStatement<'_>,
    ) -> Result<RowBatch, RoundTripError> {
        let OutgoingStatement { sql, outline, params, want, origin, parts, .. } = *statement;
        if !parts.is_empty() {
            return self.run_batch(parts).await.map(|()| RowBatch::default());
        }
        let avoids_query = want == Want::Nothing && outline.may_lack_columns && !self.options.reports_state;
        if !outline.yields_rows || avoids_query || want == Want::Counters {
            let response = match origin {
                StatementOrigin::Batch => self.run_text(sql).await?,
                _ => self.run_prepared(RequestType::Exec, sql, params).await?,
            };
            return match response {
                Response::Result(_) => Ok(RowBatch::default()),
                other => Err(RoundTripError::unexpected(&other)),
            };
        }
        let mut rows = RowBatch::from(self.query(sql, params).await?);
        for frame in 0_usize.. {
            if want == Want::FirstFrame || rows.is_complete() {
                break;
            }
            if frame % FRAMES_IN_A_ROW_MAX == 0 {
                yield_now().await;
            }
            if rows.size() > COLLECTED_SIZE_MAX {
                let text = "the result is too large for the memory: read it with `stream`";
                return Err(RoundTripError::Misuse(text.into()));
            }
            if want == Want::Nothing {
                rows = RowBatch::default();
            }
            rows.push(self.more_rows().await?);
        }
        Ok(rows)
    }

    /// Stops a query whose rows were not all read. C dqlite sends all remaining rows before it notices this
    /// request.
    pub(crate) async fn interrupt(&mut self) -> Result<(), RoundTripError> {
        self.push(&Request::Interrupt { db: 0 })?;
        self.send(false).await?;
        loop {
            match self.response().await {
                Ok(Response::Empty) => return Ok(()),
                // The query may end with rows or with a failure. In both cases the EMPTY response to the
                // interruption follows.
                Ok(Response::Rows(_)) | Err(RoundTripError::Refused(_)) => self.phase = RequestPhase::Busy,
                other => {
                    self.phase = RequestPhase::Busy;
                    return Err(RoundTripError::unexpected(&other?));
                }
            }
        }
    }

    /// Requests a dump of a database. The caller must read all its files with [`Self::next_part`]. Also
    /// returns the log position of the dump, unless the server runs C dqlite.
    pub(crate) async fn dump(
        &mut self,
        database: &str,
    ) -> Result<(Option<Position>, FilesDecoder), RoundTripError> {
        let name = Bytes::copy_from_slice(database.as_bytes());
        let extras = ChangesFlags { any_size: true, ..ChangesFlags::default() };
        // A nonzero wait makes the server confirm that it is the leader and has the newest state.
        let with_position =
            Request::Changes { after: Position::NONE, wait_ms: 1, name: name.clone(), extras };
        let Some(mut files) = self.files(&with_position).await? else {
            let files = self.files(&Request::Dump { name }).await?;
            return Ok((None, files.ok_or_else(|| invalid("there are no files"))?));
        };
        let mut position = Vec::new();
        while position.len() < Position::SIZE {
            match self.next_part(&mut files).await? {
                FilesPart::File if position.is_empty() => {}
                FilesPart::Content(piece) => position.extend_from_slice(&piece),
                _ => return Err(invalid("the copy has no position")),
            }
        }
        let position = Position::decode(&mut Reader::new(position.into())).map_err(invalid)?;
        Ok((Some(position), files))
    }

    /// Sends a request whose response consists of files. Returns `None` if the server does not know the
    /// request.
    async fn files(&mut self, request: &Request) -> Result<Option<FilesDecoder>, RoundTripError> {
        self.push(request)?;
        self.send(false).await?;
        let header = self.next_header().await?;
        match FilesDecoder::new(header) {
            Some(files) => {
                self.received.advance(HEADER_SIZE);
                Ok(Some(files))
            }
            None => expect_unsupported(self.response().await).map(|()| None),
        }
    }

    /// Returns the next part of a response that consists of files.
    pub(crate) async fn next_part(&mut self, files: &mut FilesDecoder) -> Result<FilesPart, RoundTripError> {
        loop {
            match files.next(&mut self.received).map_err(invalid)? {
                FilesPart::Incomplete => {
                    self.received.reserve(DUMP_RECEIVE_SIZE);
                    self.fill(1).await.map_err(|error| lost(&error))?;
                }
                FilesPart::End => {
                    self.phase = RequestPhase::Ready;
                    return Ok(FilesPart::End);
                }
                part => return Ok(part),
            }
        }
    }

    /// Prepares a statement, and returns the number of its parameters.
    pub(crate) async fn parameters(&mut self, sql: &str) -> Result<usize, RoundTripError> {
        Ok(self.prepared(sql).await?.params as usize)
    }

    /// Returns the prepared statement for `sql`, from the cache if possible.
    async fn prepared(&mut self, sql: &str) -> Result<CachedStatement, RoundTripError> {
        match self.statements.iter().position(|(text, _)| **text == *sql) {
            Some(position) => {
                self.statements[..=position].rotate_right(1);
                Ok(self.statements[0].1)
            }
            None => match self.prepare_new(sql).await {
                // C dqlite 1.11 prepares statements before it has applied its log, so a new leader may not
                // know a table yet (canonical/dqlite#210). It does apply the log before it executes a
                // statement, so execute a dummy statement and try again.
                Err(RoundTripError::Refused(_)) if self.is_ready() && self.executions == 0 => {
                    self.run_text("SELECT 1 WHERE 0").await?;
                    self.prepare_new(sql).await
                }
                prepared => prepared,
            },
        }
    }

    async fn prepare_new(&mut self, sql: &str) -> Result<CachedStatement, RoundTripError> {
        refuse_nul(sql)?;
        let mut size = self.statements.iter().map(|(text, _)| text.len()).sum::<usize>();
        while (self.statements.len() >= CACHED_STATEMENTS_MAX
            || size > CACHED_TEXTS_SIZE_MAX - CACHED_TEXT_MAX)
            && let Some((text, oldest)) = self.statements.pop()
        {
            size -= text.len();
            self.unneeded.push(oldest.id);
        }
        let finalized = std::mem::take(&mut self.unneeded);
        for statement in &finalized {
            self.push(&Request::Finalize { db: 0, statement: *statement })?;
        }
        // With schema 0 of PREPARE, the server refuses text with several statements. All releases of dqlite
        // know that schema.
        let text = Bytes::copy_from_slice(sql.as_bytes());
        // If the PREPARE cannot be encoded, the connection must count as unusable, because FINALIZE requests
        // may already be in the send buffer.
        self.phase = RequestPhase::Busy;
        self.push(&Request::Prepare { db: 0, sql: text, schema: Schema::V0 })?;
        self.send(false).await?;
        for _ in finalized {
            let finalized = self.response().await;
            // The response to PREPARE is still outstanding.
            self.phase = RequestPhase::Busy;
            finalized?;
        }
        let Stmt { id, params, .. } = match self.response().await? {
            Response::Stmt(stmt) => stmt,
            other => return Err(RoundTripError::unexpected(&other)),
        };
        let prepared = CachedStatement { id, params };
        if sql.len() <= CACHED_TEXT_MAX {
            self.statements.insert(0, (sql.into(), prepared));
        } else {
            self.unneeded.push(id);
        }
        Ok(prepared)
    }

    /// Appends a request to the send buffer.
    fn push(&mut self, request: &Request) -> Result<(), RoundTripError> {
        if let Request::Prepare { sql, .. } | Request::ExecSql(Sql { sql, .. }) = request {
            // Reserve the whole size at once. Otherwise the NUL after a long text would double the size of
            // the buffer.
            self.out.reserve(sql.len() + 4 * HEADER_SIZE);
        }
        let start = self.out.len();
        self.push_with(|out| request.encode(out))?;
        // Attach the name and the process id of the application, which operators see in reports. One of these
        // two requests precedes every write transaction of a connection.
        if let Request::Options { .. }
        | Request::Pages(PageRequest { operation: Operation::Lock { .. }, .. }) = request
        {
            Program::current().append(&mut self.out, start);
        }
        Ok(())
    }

    /// Appends the request that `encode` produces to the send buffer.
    ///
    /// A request above the server's size limit is refused here. The server would close the connection, and
    /// that would look like a failure that is worth a retry.
    fn push_with(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), RoundTripError> {
        let start = self.out.len();
        encode(&mut self.out).map_err(|error| RoundTripError::Misuse(error.to_string()))?;
        let size = (self.out.len() - start - HEADER_SIZE) as u64;
        if size > REQUEST_SIZE_MAX {
            // Replace the buffer, which would otherwise keep the memory of the oversized request.
            self.out = BytesMut::from(&self.out[..start]);
            let text = format!("the request has {size} bytes, and nodes accept at most {REQUEST_SIZE_MAX}");
            return Err(RoundTripError::Misuse(text));
        }
        let header = self.out[start..].first_chunk().map(|header| FrameHeader::decode(*header));
        self.executions += u64::from(header.is_some_and(FrameHeader::executes_sql));
        Ok(())
    }

    /// Sends the buffered requests. `executes_sql` says whether the last of them executes SQL.
    async fn send(&mut self, executes_sql: bool) -> Result<(), RoundTripError> {
        self.phase = RequestPhase::Busy;
        self.sent = Sent::NoStatement;
        if executes_sql {
            self.has_failed = false;
            self.sent_at = Instant::now();
        }
        // Take the buffer, so that after a cancellation its content is not sent along with a later request.
        let mut out = std::mem::take(&mut self.out);
        // After a write error at least the last byte is missing, so the server cannot execute the last
        // request.
        self.stream.write_all(&out).await.map_err(|error| lost(&error).before_execution())?;
        // Reuse the buffer only if it is small, so that a large request does not keep its memory allocated.
        if out.len() <= RECEIVE_SIZE {
            out.clear();
            self.out = out;
        }
        if executes_sql {
            self.sent = Sent::Statement(self.tracking.map(|tracking| tracking.ticket(self.executions)));
        }
        self.stream.flush().await.map_err(|error| lost(&error))
    }

    /// Sends one part of an already encoded request that executes no SQL.
    #[cfg(target_os = "linux")]
    pub(crate) async fn send_part(&mut self, part: BytesMut) -> Result<(), RoundTripError> {
        self.out.unsplit(part);
        self.send(false).await
    }

    /// Reads the next response, and processes the reports about the connection's state that precede it.
    pub(crate) async fn response(&mut self) -> Result<Response, RoundTripError> {
        let response = loop {
            let (header, body) = self.frame().await.map_err(|error| lost(&error))?;
            if header.kind == ResponseType::Rows as u8 {
                break Response::Rows(self.rows(body)?);
            }
            match Response::decode(header, body, ClusterFormat::V1).map_err(invalid)? {
                Response::State(state) => self.state = state,
                Response::FailedAt(position) => self.failed_at = position.try_into().ok(),
                Response::Seen(seen) => self.freshness.note(seen),
                Response::Tracking(tracking) => self.tracking = Some(tracking),
                response => break response,
            }
        };
        if self.has_sent_statement() && !self.options.reports_seen {
            self.freshness.note_unknown();
        }
        if matches!(&response, Response::Rows(rows) if rows.end() == Some(RowsEnd::Part)) {
            self.phase = RequestPhase::SendingRows;
            return Ok(response);
        }
        self.phase = RequestPhase::Ready;
        self.used_at = Instant::now();
        if let Response::Result(result) = response {
            self.last_result = result;
        }
        let answer = refusal_as_error(response);
        if let Err(RoundTripError::Refused(error)) = &answer {
            self.has_failed = true;
            if error.ends_connection() {
                self.phase = RequestPhase::Busy;
            }
        }
        if self.has_sent_statement() && !answer.as_ref().is_err_and(RoundTripError::is_in_doubt) {
            self.sent = Sent::Statement(None);
        }
        answer
    }

    /// Decodes a frame of rows. Keeps its column names for the next frame, which usually has the same names.
    fn rows(&mut self, body: Bytes) -> Result<ReceivedRows, RoundTripError> {
        let mut rows = ReceivedRows::decode_after(Reader::new(body), &self.columns).map_err(invalid)?;
        if !Arc::ptr_eq(&rows.columns, &self.columns) {
            // Copy the names, because slices would keep the memory of the whole frame allocated.
            self.columns = rows.columns.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            rows.columns = self.columns.clone();
        }
        Ok(rows)
    }

    async fn frame(&mut self) -> io::Result<(FrameHeader, Bytes)> {
        let (header, size) = loop {
            match first_frame(&self.received, RESPONSE_SIZE_MAX) {
                Ok(FrameStatus::Complete(header, size)) => break (header, size),
                Ok(FrameStatus::Missing(size)) => self.fill(size).await?,
                Err(_) => return Err(io::Error::other("a response is too large")),
            }
        };
        self.received.advance(HEADER_SIZE);
        let body = self.received.split_to(size).freeze();
        if size > RECEIVE_SIZE {
            // Replace the buffer, which would otherwise keep the memory of a large response.
            self.received = BytesMut::from(&self.received[..]);
        }
        Ok((header, body))
    }

    /// Reads more bytes into the receive buffer. The buffer grows with the bytes actually received, not with
    /// the size that a header claims.
    fn fill(&mut self, missing: usize) -> impl Future<Output = io::Result<()>> + Send {
        if self.received.capacity() - self.received.len() < missing.min(RECEIVE_SIZE) {
            self.received.reserve(missing.min(self.received.len()).max(RECEIVE_SIZE));
        }
        async {
            match self.stream.read_buf(&mut self.received).await? {
                0 => Err(end_of_stream(&self.received)),
                _ => Ok(()),
            }
        }
    }
}
