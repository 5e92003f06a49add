//! Connection to a server. Sends one request at a time and reads the response.
//!
//! All futures may be dropped at any time. A connection with an incomplete response stays busy for good, and
//! must then be closed.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::dial::{Dialer, Transport};
use super::error::{CallError, Cause, SqlError};
use super::outcome::Tracker;
use super::reads::Sight;
use super::row::{Page, Pages};
use super::sql::pieces;
use super::step::{Step, Want};
use super::value::{self, Value};
use crate::codec::Reader;
use crate::config::{CACHED_STATEMENTS_MAX, CACHED_TEXT_MAX, COLLECTED_SIZE_MAX, REQUEST_SIZE_MAX};
use crate::wire::changes::{Changes, Position};
use crate::wire::files::{FilesDecoder, FilesPart};
use crate::wire::frame::{HEADER_SIZE, Header};
use crate::wire::handshake::{self, Protocol};
use crate::wire::options::{ConnectionState, Options};
use crate::wire::outcome::Ticket;
use crate::wire::reads::ReadRequest;
use crate::wire::request::{self, EncodeError, Request, RequestType, Sql};
use crate::wire::response::{ClusterFormat, ExecResult, Response, ResponseType, Stmt};
use crate::wire::rows::{Rows, RowsEnd};
use crate::wire::tuple::{Params, Schema};

/// Smallest free size of the buffer into which a client reads, in bytes.
const RECEIVE_SIZE: usize = 16 << 10;
/// Smallest free size of this buffer while a client receives a copy of a database, in bytes.
const DUMP_RECEIVE_SIZE: usize = 256 << 10;
/// Largest response that a client accepts, in bytes: a row of `ROW_SIZE_MAX` with its column names.
const RESPONSE_SIZE_MAX: usize = crate::config::ROW_SIZE_MAX + (64 << 20);

/// Number of frames of a result after which the caller can look at its deadline and for an interruption.
/// Frames that are there already give no occasion for that.
const FRAMES_IN_A_ROW_MAX: usize = 64;

/// Connection to a server, with at most one database.
pub struct Connection {
    stream: Box<dyn Transport>,
    /// Address of the server.
    pub(crate) address: Arc<str>,
    received: BytesMut,
    out: BytesMut,
    is_busy: bool,
    /// Whether the current response is a result of which more frames follow.
    is_sending_rows: bool,
    /// Whether an INTERRUPT has no answer yet. A second one would get an answer that nobody expects.
    is_interrupting: bool,
    /// Whether a FAILURE has arrived since the last statement was sent.
    has_failed: bool,
    /// Time at which the last response was complete.
    pub(crate) used_at: Instant,
    /// Time at which the last statement was sent.
    pub(crate) sent_at: Instant,
    /// Extensions of the protocol that the server has granted.
    options: Options,
    /// Limit for waits that was sent last.
    patience: Option<Duration>,
    /// State that the server has reported last.
    state: ConnectionState,
    tracker: Tracker,
    pub(super) sight: Sight,
    /// Last response to EXEC or EXEC_SQL.
    pub(crate) last_result: ExecResult,
    /// Whether the last request executes SQL and was sent completely.
    has_sent_statement: bool,
    /// Whether the server has executed a statement of this connection, and applied its log for that.
    has_applied_log: bool,
    /// Whether the server may have state of this connection that the next user must not see: a transaction, a
    /// setting or a temporary table.
    pub(crate) keeps_state: bool,
    /// Whether the client's latest change of rows in this database was made on this connection, so that
    /// `last_insert_rowid()` and `changes()` are about it.
    pub(crate) has_latest_change: bool,
    /// Prepared statements with their texts. The first one was used last.
    statements: Vec<(Box<str>, Prepared)>,
    /// Statements that the server can forget. This is sent with the next PREPARE.
    unneeded: Vec<u32>,
    /// Names of the columns in the last frame of rows.
    columns: Arc<[Bytes]>,
}

#[derive(Clone, Copy)]
struct Prepared {
    id: u32,
    params: u64,
}

/// Returns the last part of a time limit, which is left for the way of a refusal from the server: a tenth,
/// but enough for a busy machine, and no more than any network needs.
pub(crate) fn answer_margin(limit: Duration) -> Duration {
    (limit / 10).clamp(Duration::from_millis(50).min(limit / 2), Duration::from_secs(1))
}

pub(crate) fn unexpected(response: &Response) -> CallError {
    let name = format!("{response:?}");
    let name = name.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    CallError::Lost(Cause::Connection(format!("the server sent an unexpected response ({name})")))
}

/// Checks that this is how C dqlite answers a request that only this library knows.
fn only_from_c(answer: Result<Response, CallError>) -> Result<(), CallError> {
    match answer {
        Ok(Response::Servers(_)) => Ok(()),
        Err(CallError::Refused(error)) if error.is_unknown_format() => Ok(()),
        answer => Err(unexpected(&answer?)),
    }
}

fn invalid(error: impl std::fmt::Display) -> CallError {
    CallError::Lost(Cause::Connection(format!("the response of the server is invalid: {error}")))
}

fn lost(error: &io::Error) -> CallError {
    CallError::Lost(Cause::Connection(match error.kind() {
        io::ErrorKind::UnexpectedEof => "the server closed the connection".into(),
        _ => format!("the connection to the server failed: {error}"),
    }))
}

impl Connection {
    /// Connects to a server. The protocol version is sent with the first request.
    pub(crate) async fn dial(dialer: &Dialer, address: Arc<str>) -> io::Result<Connection> {
        let stream = dialer.dial(&address).await?;
        Ok(Connection {
            stream,
            address,
            received: BytesMut::new(),
            out: BytesMut::from(&Protocol::Current.encode()[..]),
            is_busy: false,
            is_sending_rows: false,
            is_interrupting: false,
            has_failed: false,
            used_at: Instant::now(),
            sent_at: Instant::now(),
            options: Options::default(),
            patience: None,
            state: ConnectionState::default(),
            tracker: Tracker::default(),
            sight: Sight::default(),
            last_result: ExecResult::default(),
            has_sent_statement: false,
            has_applied_log: false,
            keeps_state: false,
            has_latest_change: false,
            statements: Vec::new(),
            unneeded: Vec::new(),
            columns: Arc::default(),
        })
    }

    /// Whether the server has answered everything.
    pub(crate) fn is_ready(&self) -> bool {
        !self.is_busy
    }

    /// Whether the server has answered everything except for further rows of a result.
    pub(crate) fn is_sending_rows(&self) -> bool {
        self.is_sending_rows && !self.is_interrupting
    }

    /// Whether the last statement has failed.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Returns the state of the server's connection to SQLite, or `None` if the server does not report it.
    pub(crate) fn state(&self) -> Option<ConnectionState> {
        self.options.reports_state.then_some(self.state)
    }

    /// Whether the last request executes SQL and was sent completely, so that the server may have executed
    /// it.
    pub(crate) fn has_sent_statement(&self) -> bool {
        self.has_sent_statement
    }

    /// Gives the connection up. Returns the ticket of the statement that has no answer, if the server tracks
    /// commits.
    pub(crate) fn give_up(&mut self) -> Option<Ticket> {
        self.is_busy = true;
        self.is_sending_rows = false;
        self.tracker.open.take()
    }

    /// Notes that the statement without an answer has committed, and has left these counters.
    pub(crate) fn note_commit(&mut self, counters: ExecResult) {
        self.state = ConnectionState { counters, is_in_transaction: false };
        self.last_result = counters;
        self.sight.note_unknown();
    }

    /// Whether another caller can use the connection.
    pub(crate) fn is_reusable(&self) -> bool {
        !self.is_busy && !self.keeps_state
    }

    /// Whether the server has not closed the idle connection, as far as this host knows.
    pub(crate) fn is_open(&mut self) -> bool {
        let mut byte = [0];
        let mut context = Context::from_waker(Waker::noop());
        let read = Pin::new(&mut self.stream).poll_read(&mut context, &mut ReadBuf::new(&mut byte));
        self.received.is_empty() && matches!(read, Poll::Pending)
    }

    /// Opens the database of this connection, and asks for the extensions of the protocol. A server that has
    /// them also takes over the row id of the last INSERT.
    pub(crate) async fn open(&mut self, database: &str, last_insert_id: i64) -> Result<(), CallError> {
        let name = Bytes::copy_from_slice(database.as_bytes());
        let options = Options {
            exact_values: true,
            reports_state: true,
            limits_waits: true,
            tracks_commits: self.sight.max_age_ms.is_none(),
            reports_seen: true,
        };
        self.push(&Request::Open { name, flags: 0, vfs: Bytes::new() })?;
        let opened = self.call(&Request::Options { options, last_insert_id }).await;
        // The response to OPTIONS follows.
        self.is_busy = true;
        match opened? {
            Response::Db { id: 0 } => {}
            other => return Err(unexpected(&other)),
        }
        match self.response().await {
            Ok(Response::Options(granted)) => {
                self.options = granted;
                self.state = ConnectionState::initial(last_insert_id);
                Ok(())
            }
            answer => only_from_c(answer),
        }
    }

    /// Asks the server to read its own copy of a database. Fails if it cannot do so at the moment.
    pub(crate) async fn read_locally(&mut self, database: &str) -> Result<(), CallError> {
        let freshness = self.sight.take_news().expect("the connection is new, and has a greatest age");
        let name = Bytes::copy_from_slice(database.as_bytes());
        match self.call(&Request::Reads(ReadRequest::Local { freshness, name })).await {
            Ok(Response::Empty) => Ok(()),
            answer => {
                only_from_c(answer)?;
                Err(CallError::Misuse("it runs C dqlite or an earlier release: read on the leader".into()))
            }
        }
    }

    /// Tells the server what the next statement accepts: the oldest state, and the longest wait.
    pub(crate) fn set_limits(&mut self, deadline: Instant) -> Result<(), CallError> {
        self.limit_wait(deadline);
        let news = self.sight.take_news();
        news.map_or(Ok(()), |freshness| self.push(&Request::Reads(ReadRequest::Age(freshness))))
    }

    /// Lets the next statement wait for other writers only so long that its refusal arrives before the
    /// deadline. That names the cause, and a timeout would leave open whether the statement is committed.
    fn limit_wait(&mut self, deadline: Instant) {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let margin = answer_margin(remaining);
        let patience = remaining.saturating_sub(margin);
        if self.options.limits_waits && self.patience.is_none_or(|sent| sent.abs_diff(patience) > margin / 4)
        {
            let wait_ms = patience.as_millis().try_into().unwrap_or(u32::MAX);
            self.patience = self.push(&Request::Patience { wait_ms }).ok().map(|()| patience);
        }
    }

    /// Sends a request and returns the response, for ROWS the first frame.
    pub(crate) async fn call(&mut self, request: &Request) -> Result<Response, CallError> {
        self.push(request)?;
        self.send(false).await?;
        self.response().await
    }

    /// Executes a prepared statement and returns the response, for ROWS the first frame.
    async fn run_prepared(
        &mut self,
        kind: RequestType,
        sql: &str,
        params: &[Value],
    ) -> Result<Response, CallError> {
        let prepared = self.prepared(sql).await.map_err(CallError::before_execution)?;
        if params.len() as u64 != prepared.params {
            let expected = prepared.params;
            let given = params.len();
            return Err(CallError::Misuse(format!("the statement has {expected} parameters, {given} given")));
        }
        if !self.options.exact_values {
            value::check(params)?;
        }
        let params = params.iter().map(Value::encoded);
        self.push_with(|out| request::encode_execution(kind, prepared.id, params, out))?;
        self.send(true).await?;
        self.response().await
    }

    /// Executes a statement that returns no rows.
    pub(crate) async fn execute(&mut self, sql: &str, params: &[Value]) -> Result<ExecResult, CallError> {
        match self.run_prepared(RequestType::Exec, sql, params).await? {
            Response::Result(result) => Ok(result),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a statement and returns the first frame of its rows.
    pub(crate) async fn query(&mut self, sql: &str, params: &[Value]) -> Result<Rows, CallError> {
        match self.run_prepared(RequestType::Query, sql, params).await? {
            Response::Rows(rows) => Ok(rows),
            other => Err(unexpected(&other)),
        }
    }

    /// Returns the next frame of rows. Must be called after a frame that is not the last one.
    pub(crate) async fn more_rows(&mut self) -> Result<Rows, CallError> {
        if !self.is_sending_rows() {
            return Err(CallError::NotSent(Cause::Connection("the result has ended with an error".into())));
        }
        match self.response().await? {
            Response::Rows(rows) => Ok(rows),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a text of any number of statements that return no rows.
    pub(crate) async fn execute_text(&mut self, sql: &str) -> Result<ExecResult, CallError> {
        let schema = Schema::V0;
        let params = Params::none();
        let text = Bytes::copy_from_slice(sql.as_bytes());
        self.push(&Request::ExecSql(Sql { db: 0, sql: text, schema, params }))?;
        self.send(true).await?;
        match self.response().await? {
            Response::Result(result) => Ok(result),
            other => Err(unexpected(&other)),
        }
    }

    /// Executes a step with the request that every server replicates, and returns the rows that are wanted.
    pub(crate) async fn run(&mut self, step: &Step<'_>) -> Result<Pages, CallError> {
        let Step { sql, outline, params, want, .. } = *step;
        let avoids_query = want == Want::Nothing && outline.may_lack_columns && !self.options.reports_state;
        if !outline.yields_rows || avoids_query {
            match step.is_piece {
                true => self.execute_text(sql).await?,
                false => self.execute(sql, params).await?,
            };
            return Ok(Pages::default());
        }
        let mut pages = Pages::from(Page::new(self.query(sql, params).await?));
        for frame in 0_usize.. {
            if want == Want::FirstFrame || pages.is_complete() {
                break;
            }
            if frame % FRAMES_IN_A_ROW_MAX == 0 {
                yield_now().await;
            }
            if pages.size() > COLLECTED_SIZE_MAX {
                return Err(CallError::Misuse(
                    "the result is too large for the memory: read it with `stream`".into(),
                ));
            }
            if want == Want::Nothing {
                pages = Pages::default();
            }
            pages.push(Page::new(self.more_rows().await?));
        }
        Ok(pages)
    }

    /// Executes a text of any number of statements until one fails, and drops their rows.
    pub(crate) async fn run_text(&mut self, sql: &str) -> Result<(), CallError> {
        for piece in pieces(sql) {
            self.run(&Step::piece(piece)).await?;
        }
        Ok(())
    }

    /// Ends a query whose rows were not all read. C servers send all rows before they notice the request.
    pub(crate) async fn interrupt(&mut self) -> Result<(), CallError> {
        self.push(&Request::Interrupt { db: 0 })?;
        self.is_interrupting = true;
        self.send(false).await?;
        loop {
            match self.response().await {
                Ok(Response::Empty) => {
                    self.is_interrupting = false;
                    return Ok(());
                }
                // An EMPTY follows in either case.
                Ok(Response::Rows(_)) | Err(CallError::Refused(_)) => self.is_busy = true,
                Ok(other) => return Err(unexpected(&other)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Asks for the files of a database. They must all be read with [`Connection::next_part`]. Returns their
    /// position unless the server runs C dqlite.
    pub(crate) async fn dump(
        &mut self,
        database: &str,
    ) -> Result<(Option<Position>, FilesDecoder), CallError> {
        let name = Bytes::copy_from_slice(database.as_bytes());
        // With a wait, the server confirms that it is the leader and has the newest state.
        let with_position = Request::Changes { after: Position::NONE, wait_ms: 1, name: name.clone() };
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

    /// Returns the changes of a database behind a position. If there are none, the server waits for the
    /// first.
    pub(crate) async fn changes(
        &mut self,
        database: &str,
        after: Position,
        wait: Duration,
    ) -> Result<Changes, CallError> {
        let name = Bytes::copy_from_slice(database.as_bytes());
        let wait_ms = wait.as_millis() as u64;
        match self.call(&Request::Changes { after, wait_ms, name }).await {
            Ok(Response::Changes(changes)) => Ok(changes),
            answer => {
                only_from_c(answer)?;
                let text = "changes need servers of this library, and the leader runs C dqlite";
                Err(CallError::Misuse(text.into()))
            }
        }
    }

    /// Sends a request whose response has files. Returns `None` if the server does not know it.
    async fn files(&mut self, request: &Request) -> Result<Option<FilesDecoder>, CallError> {
        self.push(request)?;
        self.send(false).await?;
        let header = self.header().await.map_err(|error| lost(&error))?;
        match FilesDecoder::new(header) {
            Some(files) => {
                self.received.advance(HEADER_SIZE);
                Ok(Some(files))
            }
            None => only_from_c(self.response().await).map(|()| None),
        }
    }

    /// Returns the next part of the files of a database.
    pub(crate) async fn next_part(&mut self, files: &mut FilesDecoder) -> Result<FilesPart, CallError> {
        loop {
            match files.next(&mut self.received).map_err(invalid)? {
                FilesPart::Incomplete => {
                    self.received.reserve(DUMP_RECEIVE_SIZE);
                    self.fill(1).await.map_err(|error| lost(&error))?;
                }
                FilesPart::End => {
                    self.is_busy = false;
                    return Ok(FilesPart::End);
                }
                part => return Ok(part),
            }
        }
    }

    /// Returns the number of parameters of a statement.
    pub(crate) async fn parameters(&mut self, sql: &str) -> Result<usize, CallError> {
        Ok(self.prepared(sql).await?.params as usize)
    }

    /// Returns a prepared statement, which it prepares if this is its first use.
    async fn prepared(&mut self, sql: &str) -> Result<Prepared, CallError> {
        match self.statements.iter().position(|(text, _)| **text == *sql) {
            Some(position) => {
                self.statements[..=position].rotate_right(1);
                Ok(self.statements[0].1)
            }
            None => match self.prepare_new(sql).await {
                // C dqlite 1.11 prepares statements before it has applied its log, so that a new leader may
                // not know a table yet (canonical/dqlite#210). It applies the log before it executes any
                // statement.
                Err(CallError::Refused(_)) if self.is_ready() && !self.has_applied_log => {
                    self.execute_text("SELECT 1 WHERE 0").await?;
                    self.prepare_new(sql).await
                }
                prepared => prepared,
            },
        }
    }

    async fn prepare_new(&mut self, sql: &str) -> Result<Prepared, CallError> {
        if sql.as_bytes().contains(&0) {
            return Err(CallError::Misuse("the SQL text contains a NUL".into()));
        }
        if self.statements.len() >= CACHED_STATEMENTS_MAX {
            self.unneeded.extend(self.statements.pop().map(|(_, statement)| statement.id));
        }
        let finalized = std::mem::take(&mut self.unneeded);
        for statement in &finalized {
            self.push(&Request::Finalize { db: 0, statement: *statement })?;
        }
        // Schema 0 refuses a text with several statements, and is known to all releases of dqlite.
        let text = Bytes::copy_from_slice(sql.as_bytes());
        let pushed = self.push(&Request::Prepare { db: 0, sql: text, schema: Schema::V0 });
        // The connection is lost if it cannot send the text, because other requests may be in the buffer.
        self.is_busy |= pushed.is_err();
        pushed?;
        self.send(false).await?;
        for _ in finalized {
            let finalized = self.response().await;
            // The response to PREPARE follows.
            self.is_busy = true;
            finalized?;
        }
        let Stmt { id, params, .. } = match self.response().await? {
            Response::Stmt(stmt) => stmt,
            other => return Err(unexpected(&other)),
        };
        let prepared = Prepared { id, params };
        if sql.len() <= CACHED_TEXT_MAX {
            self.statements.insert(0, (sql.into(), prepared));
        } else {
            self.unneeded.push(id);
        }
        Ok(prepared)
    }

    /// Adds a request to those that are sent next.
    fn push(&mut self, request: &Request) -> Result<(), CallError> {
        if let Request::Prepare { sql, .. } | Request::ExecSql(Sql { sql, .. }) = request {
            // Otherwise the NUL behind a long text would double the size of the buffer.
            self.out.reserve(sql.len() + 4 * HEADER_SIZE);
        }
        self.push_with(|out| request.encode(out))
    }

    /// Adds the request that a function encodes. Refuses one for which the server would close the connection,
    /// because that looks like a failure after which the request can be repeated.
    fn push_with(
        &mut self,
        encode: impl FnOnce(&mut BytesMut) -> Result<(), EncodeError>,
    ) -> Result<(), CallError> {
        let start = self.out.len();
        encode(&mut self.out).map_err(|error| CallError::Misuse(error.to_string()))?;
        let size = (self.out.len() - start - HEADER_SIZE) as u64;
        if size > REQUEST_SIZE_MAX {
            // Otherwise the buffer would keep the memory of the request.
            self.out = BytesMut::from(&self.out[..start]);
            let text = format!("the request has {size} bytes, and servers accept at most {REQUEST_SIZE_MAX}");
            return Err(CallError::Misuse(text));
        }
        self.tracker.count(&self.out[start..]);
        Ok(())
    }

    /// Sends the requests. `executes_sql` is about the last one.
    async fn send(&mut self, executes_sql: bool) -> Result<(), CallError> {
        self.is_busy = true;
        self.has_sent_statement = false;
        self.tracker.open = None;
        if executes_sql {
            self.has_failed = false;
            self.sent_at = Instant::now();
        }
        // Requests whose sending is cancelled must not be sent with the next one.
        let mut out = std::mem::take(&mut self.out);
        self.stream.write_all(&out).await.map_err(|error| match lost(&error) {
            // The last bytes are missing, so the server cannot execute the last request.
            CallError::Lost(cause) => CallError::NotSent(cause),
            other => other,
        })?;
        // The buffer does not keep the memory of a large request.
        if out.len() <= RECEIVE_SIZE {
            out.clear();
            self.out = out;
        }
        self.has_sent_statement = executes_sql;
        if executes_sql {
            self.has_applied_log = true;
            self.tracker.note_statement();
        }
        self.stream.flush().await.map_err(|error| lost(&error))
    }

    /// Sends a part of an encoded request that executes no SQL.
    pub(crate) async fn send_part(&mut self, part: BytesMut) -> Result<(), CallError> {
        self.out.unsplit(part);
        self.send(false).await
    }

    /// Reads the next response, and the state before it.
    pub(crate) async fn response(&mut self) -> Result<Response, CallError> {
        let response = loop {
            let (header, body) = self.frame().await.map_err(|error| lost(&error))?;
            if header.kind == ResponseType::Rows as u8 {
                break Response::Rows(self.rows(body)?);
            }
            match Response::decode(header, body, ClusterFormat::V1).map_err(invalid)? {
                Response::State(state) => self.state = state,
                Response::Seen(seen) => self.sight.note(seen),
                Response::Tracking(tracking) => self.tracker.tracking = Some(tracking),
                response => break response,
            }
        };
        if self.has_sent_statement && !self.options.reports_seen {
            self.sight.note_unknown();
        }
        self.is_sending_rows = matches!(&response, Response::Rows(rows) if rows.end() == Some(RowsEnd::Part));
        self.is_busy = self.is_sending_rows;
        if !self.is_busy {
            self.used_at = Instant::now();
        }
        let ticket = self.tracker.open.take_if(|_| !self.is_sending_rows);
        match response {
            Response::Failure { code, message } => {
                let error = SqlError::new(code, &message);
                self.tracker.open = ticket.filter(|_| error.is_ambiguous());
                self.is_busy |= error.ends_connection();
                self.has_failed = true;
                Err(CallError::Refused(error))
            }
            Response::Result(result) => {
                self.last_result = result;
                Ok(response)
            }
            response => Ok(response),
        }
    }

    /// Decodes a frame of rows. Keeps the names of its columns for the next one, which mostly has the same.
    fn rows(&mut self, body: Bytes) -> Result<Rows, CallError> {
        let mut rows = Rows::decode_after(Reader::new(body), &self.columns).map_err(invalid)?;
        if !Arc::ptr_eq(&rows.columns, &self.columns) {
            // Copies, because the names would keep the memory of the whole frame.
            self.columns = rows.columns.iter().map(|name| Bytes::copy_from_slice(name)).collect();
            rows.columns = self.columns.clone();
        }
        Ok(rows)
    }

    /// Returns the header of the next response, which stays in the buffer.
    async fn header(&mut self) -> io::Result<Header> {
        loop {
            match self.received.first_chunk() {
                Some(header) => return Ok(Header::decode(*header)),
                None => self.fill(HEADER_SIZE).await?,
            }
        }
    }

    async fn frame(&mut self) -> io::Result<(Header, Bytes)> {
        let header = self.header().await?;
        let size = usize::try_from(header.body_size()).ok().filter(|size| *size <= RESPONSE_SIZE_MAX);
        let size = size.ok_or_else(|| io::Error::other("a response is too large"))?;
        while self.received.len() < HEADER_SIZE + size {
            self.fill(HEADER_SIZE + size - self.received.len()).await?;
        }
        self.received.advance(HEADER_SIZE);
        let body = self.received.split_to(size).freeze();
        if size > RECEIVE_SIZE {
            // Otherwise the buffer would keep the memory of a large response.
            self.received = BytesMut::from(&self.received[..]);
        }
        Ok((header, body))
    }

    /// Reads some bytes. Memory grows with the bytes received, not with the size in a header.
    fn fill(&mut self, missing: usize) -> impl Future<Output = io::Result<()>> + Send {
        if self.received.capacity() - self.received.len() < missing.min(RECEIVE_SIZE) {
            self.received.reserve(missing.min(self.received.len()).max(RECEIVE_SIZE));
        }
        async {
            match self.stream.read_buf(&mut self.received).await? {
                0 if handshake::is_tls_alert(&self.received) => Err(io::Error::other(handshake::NEEDS_TLS)),
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(()),
            }
        }
    }
}
