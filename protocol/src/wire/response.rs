//! Responses to clients. Each function that encodes one appends a complete frame to a buffer.
//!
//! ```text
//! 0 FAILURE   u64 code, text message            6 RESULT    u64 last insert id, u64 rows affected
//! 1 SERVER    u64 id, text address              7 ROWS      see [`super::rows`]
//!             (legacy: text address)            8 EMPTY     u64 zero
//! 2 WELCOME   u64 heartbeat timeout ms          9 FILES     u64 n, n x { text name, u64 size, bytes }
//! 3 SERVERS   u64 n, n x { u64 id, text         10 METADATA u64 failure domain, u64 weight
//!             address [, u64 role] }
//! 4 DB        u32 id, u32 zero
//! 5 STMT      u32 db, u32 id, u64 parameters [, u64 offset of the tail: schema 1]
//! 128 CHANGES see [`super::changes`]
//! 129 OPTIONS, 130 STATE see [`super::options`]
//! 131 VERSION, 132 PAGES, 133 COMMITTED see [`super::pages`]
//! 140 TRACKING, 141 OUTCOME see [`super::outcome`]
//! 150 SEEN, 151 INDEX see [`super::reads`]
//! 160 MEMBERS see [`super::members`]
//! 170 RESULTS, 171 FAILED_AT see [`super::batch`]
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use super::batch::{self, StatementResult};
use super::changes::{self, Changes};
use super::frame::{self, Header, TooLarge};
use super::members;
use super::options::{ConnectionState, Options};
use super::outcome::{Outcome, Tracking};
use super::pages::{self, Committed, Current};
use super::reads::{ReadIndex, Seen};
use super::rows::Rows;
use super::tuple::{self, Schema};
use crate::cluster_id::Lineage;
use crate::codec::{Reader, Truncated, Writer, pad8};

/// Type of a response, with its number in the frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ResponseType {
    /// Failure of any request.
    Failure = 0,
    /// Response to LEADER.
    Server = 1,
    /// Response to CLIENT.
    Welcome = 2,
    /// Response to CLUSTER.
    Servers = 3,
    /// Response to OPEN.
    Db = 4,
    /// Response to PREPARE.
    Stmt = 5,
    /// Response to EXEC and EXEC_SQL.
    Result = 6,
    /// Response to QUERY and QUERY_SQL.
    Rows = 7,
    /// Success of a request that returns no value.
    Empty = 8,
    /// Response to DUMP.
    Files = 9,
    /// Response to DESCRIBE.
    Metadata = 10,
    /// Response to CHANGES, unless that is FILES.
    Changes = 128,
    /// Response to OPTIONS.
    Options = 129,
    /// State of the connection, before a response.
    State = 130,
    /// Response to VERSION, WATCH and LOCK.
    Version = 131,
    /// Response to READ.
    Pages = 132,
    /// Response to COMMIT.
    Committed = 133,
    /// Ids of the connection's requests and an index, before a response.
    Tracking = 140,
    /// Response to OUTCOME.
    Outcome = 141,
    /// Index of what a connection has shown, before a response.
    Seen = 150,
    /// Response to INDEX.
    Index = 151,
    /// Response to MEMBERS, unless that is SERVERS.
    Members = 160,
    /// Results of the statements of a batch.
    Results = 170,
    /// Position of the statement of a batch that has failed.
    FailedAt = 171,
}

impl ResponseType {
    /// Returns the type with this number, or `None` if it is unknown.
    pub fn from_u8(kind: u8) -> Option<ResponseType> {
        use ResponseType::*;
        [Failure, Server, Welcome, Servers, Db, Stmt, Result, Rows, Empty, Files, Metadata, Changes]
            .into_iter()
            .chain([Options, State, Version, Pages, Committed, Tracking, Outcome, Seen, Index, Members])
            .chain([Results, FailedAt])
            .find(|known| *known as u8 == kind)
    }
}

/// Format of the servers in the response to CLUSTER.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClusterFormat {
    /// Id and address.
    V0,
    /// Id, address and role.
    V1,
}

impl ClusterFormat {
    /// Returns the format with this number, or `None` if it is unknown.
    pub fn from_u64(format: u64) -> Option<ClusterFormat> {
        match format {
            0 => Some(ClusterFormat::V0),
            1 => Some(ClusterFormat::V1),
            _ => None,
        }
    }
}

/// Server in the response to CLUSTER.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerEntry<B> {
    /// Server id.
    pub id: u64,
    /// Address of the server.
    pub address: B,
    /// 0 voter, 1 stand-by, 2 spare.
    pub role: u64,
}

/// Response to PREPARE.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stmt {
    /// Database id.
    pub db: u32,
    /// Statement id.
    pub id: u32,
    /// Number of parameters.
    pub params: u64,
    /// Offset of the text after the statement, in bytes of the SQL text. Schema 0 does not send it.
    pub tail_offset: u64,
}

/// Response to EXEC and EXEC_SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExecResult {
    /// Last insert id of the connection.
    pub last_insert_id: i64,
    /// Number of rows that the last statement of the connection changed.
    pub rows_affected: u64,
}

/// Name and size of a file in the response to DUMP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileEntry<'a> {
    /// Name of the file.
    pub name: &'a [u8],
    /// Size in bytes, a multiple of 8.
    pub size: u64,
}

pub(super) fn put(out: &mut BytesMut, kind: ResponseType, schema: u8, body: impl FnOnce(&mut BytesMut)) {
    let start = frame::begin(out);
    body(out);
    frame::end(out, start, kind as u8, schema).expect("only ROWS and FILES can outgrow a header");
}

/// Appends FAILURE. `code` is a code of SQLite or of [`super::failure`].
pub fn failure(out: &mut BytesMut, code: u64, text: &[u8]) {
    put(out, ResponseType::Failure, 0, |out| {
        out.put_u64_le(code);
        out.put_text(text);
    });
}

impl super::failure::Failure {
    /// Appends the FAILURE frame.
    pub fn encode(&self, out: &mut BytesMut) {
        failure(out, self.code, self.text.as_bytes());
    }
}

/// Appends SERVER with the leader, or with 0 and "" if none is known.
pub fn server(out: &mut BytesMut, id: u64, address: &[u8]) {
    put(out, ResponseType::Server, 0, |out| {
        out.put_u64_le(id);
        out.put_text(address);
    });
}

/// Appends SERVER for a connection with the legacy protocol.
pub fn legacy_server(out: &mut BytesMut, address: &[u8]) {
    put(out, ResponseType::Server, 0, |out| out.put_text(address));
}

/// Appends WELCOME.
pub fn welcome(out: &mut BytesMut, heartbeat_timeout_ms: u64) {
    put(out, ResponseType::Welcome, 0, |out| out.put_u64_le(heartbeat_timeout_ms));
}

/// Appends SERVERS.
pub fn servers<I, B>(out: &mut BytesMut, format: ClusterFormat, servers: I)
where
    I: IntoIterator<Item = ServerEntry<B>, IntoIter: ExactSizeIterator>,
    B: AsRef<[u8]>,
{
    put(out, ResponseType::Servers, 0, |out| put_servers(out, format, servers.into_iter()));
}

pub(super) fn put_servers<B: AsRef<[u8]>>(
    out: &mut BytesMut,
    format: ClusterFormat,
    servers: impl ExactSizeIterator<Item = ServerEntry<B>>,
) {
    out.put_u64_le(servers.len() as u64);
    for server in servers {
        out.put_u64_le(server.id);
        out.put_text(server.address.as_ref());
        if format == ClusterFormat::V1 {
            out.put_u64_le(server.role);
        }
    }
}

/// Appends DB.
pub fn db(out: &mut BytesMut, id: u32) {
    put(out, ResponseType::Db, 0, |out| {
        out.put_u32_le(id);
        out.put_u32_le(0);
    });
}

/// Appends STMT, in the schema of its PREPARE.
pub fn stmt(out: &mut BytesMut, schema: Schema, stmt: Stmt) {
    put(out, ResponseType::Stmt, schema as u8, |out| {
        out.put_u32_le(stmt.db);
        out.put_u32_le(stmt.id);
        out.put_u64_le(stmt.params);
        if schema == Schema::V1 {
            out.put_u64_le(stmt.tail_offset);
        }
    });
}

/// Appends RESULT.
pub fn result(out: &mut BytesMut, result: ExecResult) {
    put(out, ResponseType::Result, 0, |out| {
        out.put_i64_le(result.last_insert_id);
        out.put_u64_le(result.rows_affected);
    });
}

/// Appends EMPTY.
pub fn empty(out: &mut BytesMut) {
    put(out, ResponseType::Empty, 0, |out| out.put_u64_le(0));
}

/// Appends METADATA.
pub fn metadata(out: &mut BytesMut, failure_domain: u64, weight: u64) {
    put(out, ResponseType::Metadata, 0, |out| {
        out.put_u64_le(failure_domain);
        out.put_u64_le(weight);
    });
}

/// Appends the beginning of FILES: the header, whose size includes all files, and the number of files. For
/// each file, the caller then appends [`file_head`] and the content.
pub fn files_head(out: &mut BytesMut, files: &[FileEntry<'_>]) -> Result<(), TooLarge> {
    let mut body = 8u64;
    for file in files {
        assert!(file.size % 8 == 0, "a file of {} bytes is not a whole number of words", file.size);
        let head = (pad8(file.name.len() + 1) + 8) as u64;
        body = body.saturating_add(head).saturating_add(file.size);
    }
    // The sum saturates when it overflows. `header` then refuses it, but requires a multiple of 8.
    let header = frame::header(ResponseType::Files as u8, 0, body & !7)?;
    out.put_slice(&header.encode());
    out.put_u64_le(files.len() as u64);
    Ok(())
}

/// Appends name and size of one file of FILES. The content follows without padding.
pub fn file_head(out: &mut BytesMut, file: FileEntry<'_>) {
    out.put_text(file.name);
    out.put_u64_le(file.size);
}

/// Decoded response, for clients and tests.
#[derive(Debug, Clone)]
pub enum Response {
    /// FAILURE.
    Failure {
        /// Code of SQLite or of [`super::failure`].
        code: u64,
        /// Text of the failure.
        message: Bytes,
    },
    /// SERVER.
    Server {
        /// Id of the leader, 0 if it is unknown.
        id: u64,
        /// Address of the leader, "" if it is unknown.
        address: Bytes,
    },
    /// WELCOME.
    Welcome {
        /// Heartbeat timeout, in milliseconds.
        heartbeat_timeout_ms: u64,
    },
    /// SERVERS. The roles are 0 if the format has none.
    Servers(Vec<ServerEntry<Bytes>>),
    /// MEMBERS: the servers with their roles, and the ids of the cluster. A new cluster has none yet.
    Members(Vec<ServerEntry<Bytes>>, Option<Lineage>),
    /// DB.
    Db {
        /// Database id.
        id: u32,
    },
    /// STMT. The tail offset is 0 in schema 0.
    Stmt(Stmt),
    /// RESULT.
    Result(ExecResult),
    /// One frame of ROWS.
    Rows(Rows),
    /// EMPTY.
    Empty,
    /// FILES: name and content of each file.
    Files(Vec<(Bytes, Bytes)>),
    /// METADATA.
    Metadata {
        /// Failure domain.
        failure_domain: u64,
        /// Weight.
        weight: u64,
    },
    /// CHANGES.
    Changes(Changes),
    /// OPTIONS.
    Options(Options),
    /// STATE.
    State(ConnectionState),
    /// VERSION.
    Version(Current),
    /// PAGES: the images, one after the other.
    Pages(Bytes),
    /// SEEN.
    Seen(Seen),
    /// INDEX.
    Index(ReadIndex),
    /// COMMITTED.
    Committed(Committed),
    /// TRACKING.
    Tracking(Tracking),
    /// OUTCOME.
    Outcome(Outcome),
    /// RESULTS.
    Results(Vec<StatementResult>),
    /// FAILED_AT.
    FailedAt(u64),
}

/// Reason why a response cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ResponseError {
    /// Unknown response type.
    #[error("unrecognized response type {kind}")]
    UnknownType {
        /// Number of the type.
        kind: u8,
    },
    /// Body that ends before its last field, or text without an end.
    #[error("malformed response body: {0}")]
    Malformed(#[from] Truncated),
}

impl Response {
    /// Decodes the response in a frame. `format` is the format of the request if this is the response to
    /// CLUSTER; other responses ignore it.
    pub fn decode(header: Header, body: Bytes, format: ClusterFormat) -> Result<Response, ResponseError> {
        let kind =
            ResponseType::from_u8(header.kind).ok_or(ResponseError::UnknownType { kind: header.kind })?;
        let mut body = Reader::new(body);
        Ok(match kind {
            ResponseType::Failure => {
                let (code, message) = decode_failure(&mut body)?;
                Response::Failure { code, message }
            }
            ResponseType::Server => Response::Server { id: body.u64()?, address: body.text()? },
            ResponseType::Welcome => Response::Welcome { heartbeat_timeout_ms: body.u64()? },
            ResponseType::Servers => Response::Servers(decode_servers(format, &mut body)?),
            ResponseType::Members => {
                let servers = decode_servers(ClusterFormat::V1, &mut body)?;
                Response::Members(servers, members::decode_lineage(&mut body)?)
            }
            ResponseType::Db => {
                let id = body.u32()?;
                body.u32()?;
                Response::Db { id }
            }
            ResponseType::Stmt => Response::Stmt(Stmt {
                db: body.u32()?,
                id: body.u32()?,
                params: body.u64()?,
                tail_offset: if header.schema == Schema::V1 as u8 { body.u64()? } else { 0 },
            }),
            ResponseType::Result => Response::Result(ExecResult {
                last_insert_id: body.u64()? as i64,
                rows_affected: body.u64()?,
            }),
            ResponseType::Rows => Response::Rows(Rows::decode(body)?),
            ResponseType::Empty => body.u64().map(|_| Response::Empty)?,
            ResponseType::Files => Response::Files(decode_files(&mut body)?),
            ResponseType::Metadata => Response::Metadata { failure_domain: body.u64()?, weight: body.u64()? },
            ResponseType::Changes => Response::Changes(changes::decode(&mut body)?),
            ResponseType::Options => Response::Options(Options::from_bits(body.u64()?)),
            ResponseType::State => Response::State(ConnectionState::decode(&mut body)?),
            ResponseType::Tracking => Response::Tracking(Tracking::decode(&mut body)?),
            ResponseType::Outcome => Response::Outcome(Outcome::decode(&mut body)?),
            ResponseType::Results => Response::Results(batch::decode_results(&mut body)?),
            ResponseType::FailedAt => Response::FailedAt(body.u64()?),
            ResponseType::Seen => Response::Seen(Seen::decode(&mut body)?),
            ResponseType::Index => Response::Index(ReadIndex::decode(&mut body)?),
            ResponseType::Version => Response::Version(Current::decode(&mut body)?),
            ResponseType::Pages => Response::Pages(pages::decode_pages(&mut body)?),
            ResponseType::Committed => Response::Committed(Committed::decode(&mut body)?),
        })
    }
}

/// Decodes the number of items in a list. Each item takes at least `size` bytes, so a number that does not
/// fit into the body is an error.
pub(super) fn decode_count(size: usize, body: &mut Reader) -> Result<usize, Truncated> {
    let offset = body.offset();
    usize::try_from(body.u64()?)
        .ok()
        .filter(|count| *count <= body.remaining() / size)
        .ok_or(Truncated { offset })
}

fn decode_failure(body: &mut Reader) -> Result<(u64, Bytes), Truncated> {
    let whole = body.clone();
    let failure = (body.u64()?, body.text()?);
    let is_clean = body.remaining() == 0;
    Ok(if is_clean { failure } else { decode_failure_after_rows(whole).unwrap_or(failure) })
}

/// Decodes a FAILURE in the middle of a result of C dqlite. Its body begins with the column names and rows of
/// the frame that was not completed.
fn decode_failure_after_rows(mut body: Reader) -> Option<(u64, Bytes)> {
    let columns = decode_count(8, &mut body).ok()?;
    for _ in 0..columns {
        body.text().ok()?;
    }
    let mut row = Vec::new();
    loop {
        let mut ahead = body.clone();
        if let (Ok(code), Ok(message), 0) = (ahead.u64(), ahead.text(), ahead.remaining()) {
            return Some((code, message));
        }
        if columns == 0 {
            return None;
        }
        tuple::decode_row(columns, &mut body, &mut row).ok()?;
    }
}

fn decode_servers(format: ClusterFormat, body: &mut Reader) -> Result<Vec<ServerEntry<Bytes>>, Truncated> {
    (0..decode_count(16, body)?)
        .map(|_| {
            let id = body.u64()?;
            let address = body.text()?;
            let role = if format == ClusterFormat::V1 { body.u64()? } else { 0 };
            Ok(ServerEntry { id, address, role })
        })
        .collect()
}

fn decode_files(body: &mut Reader) -> Result<Vec<(Bytes, Bytes)>, Truncated> {
    (0..decode_count(16, body)?)
        .map(|_| {
            let name = body.text()?;
            let offset = body.offset();
            let size = usize::try_from(body.u64()?).map_err(|_| Truncated { offset })?;
            Ok((name, body.take(size)?))
        })
        .collect()
}

#[cfg(test)]
#[path = "response_test.rs"]
mod tests;
