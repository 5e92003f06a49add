//! Encodes and decodes the responses that a node sends to clients.
//!
//! Each response is a frame whose header has a type number. [`ResponseType`] says which request each type
//! answers. Types 0 to 10 are those of [C dqlite], Canonical's original implementation. Their bodies are:
//!
//! ```text
//! 0  FAILURE   u64 code, text message
//! 1  SERVER    [u64 id,] text address
//! 2  WELCOME   u64 heartbeat timeout in milliseconds
//! 3  SERVERS   u64 n, n x { u64 id, text address [, u64 role, such as voter] }
//! 4  DB        u32 database id, u32 zero
//! 5  STMT      u32 database id, u32 statement id, u64 parameter count [, u64 offset of the remaining SQL]
//! 6  RESULT    u64 last insert id, u64 rows affected
//! 7  ROWS      see module rows
//! 8  EMPTY     u64 zero
//! 9  FILES     u64 n, n x { text name, u64 size, bytes }
//! 10 METADATA  u64 failure domain, u64 weight (both guide the choice of voters)
//! ```
//!
//! The fields in brackets are left out if the client uses an older version of the protocol or of the request.
//!
//! Types from 128 on belong to our extensions, and are sent only to clients that ask for them:
//!
//! ```text
//! 128 CHANGES                              see module changes
//! 129 OPTIONS, 130 STATE                   see module options
//! 131 VERSION, 132 PAGES, 133 COMMITTED    see module pages
//! 140 TRACKING, 141 OUTCOME                see module outcome
//! 150 SEEN, 151 INDEX                      see module reads
//! 160 MEMBERS                              see module members
//! 170 RESULTS, 171 FAILED_AT               see module batch
//! ```
//!
//! A node encodes with the free functions of this module. Each appends a complete frame to a buffer, except
//! those for FILES, whose content the caller appends. A client decodes with [`Response::decode`].
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use bytes::{BufMut, Bytes, BytesMut};

use super::batch::{self, StatementResult};
use super::changes::{self, ChangesResponse};
use super::frame::{self, FrameHeader, TooLarge};
use super::members;
use super::options::{ConnectionState, ProtocolOptions};
use super::outcome::{OutcomeResponse, Tracking};
use super::pages::{self, CommittedResponse, VersionResponse};
use super::reads::{ReadIndex, SeenResponse};
use super::rows::ReceivedRows;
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
    /// Response to CHANGES, except to a request for a first copy, which gets FILES.
    Changes = 128,
    /// Response to OPTIONS.
    Options = 129,
    /// State of the SQLite connection. This extra frame precedes another response.
    State = 130,
    /// Response to VERSION, WATCH and LOCK.
    Version = 131,
    /// Response to READ.
    Pages = 132,
    /// Response to COMMIT.
    Committed = 133,
    /// Request ids and a log index, with which the client can later ask for an outcome. This extra frame
    /// precedes another response.
    Tracking = 140,
    /// Response to OUTCOME.
    Outcome = 141,
    /// Log index of the newest state that the connection has shown. This extra frame precedes another
    /// response.
    Seen = 150,
    /// Response to INDEX.
    Index = 151,
    /// Response to MEMBERS. A server without a cluster id sends SERVERS instead.
    Members = 160,
    /// Results of the statements of a batch.
    Results = 170,
    /// Position of the failed statement in a batch. This extra frame precedes the FAILURE.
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

/// Says which fields each server has in the response to CLUSTER.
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

/// One server in the response to CLUSTER.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServerEntry<B> {
    /// Server id.
    pub id: u64,
    /// Address of the server.
    pub address: B,
    /// The server's role: 0 voter, 1 stand-by, 2 spare.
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
    /// Byte offset in the SQL text at which the text after this statement begins. Schema 0 does not send this
    /// field.
    pub tail_offset: u64,
}

/// Response to EXEC and EXEC_SQL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ExecResult {
    /// Row id of the connection's last INSERT.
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

/// Appends FAILURE. `code` is a result code of SQLite, or one of the codes in [`super::failure`].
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

/// Appends SERVER with the leader's id and address, or with 0 and "" if no leader is known.
pub fn server(out: &mut BytesMut, id: u64, address: &[u8]) {
    put(out, ResponseType::Server, 0, |out| {
        out.put_u64_le(id);
        out.put_text(address);
    });
}

/// Appends SERVER for a connection with the legacy protocol, in which the response has no id.
pub fn legacy_server(out: &mut BytesMut, address: &[u8]) {
    put(out, ResponseType::Server, 0, |out| out.put_text(address));
}

/// Appends WELCOME, the response to CLIENT.
pub fn welcome(out: &mut BytesMut, heartbeat_timeout_ms: u64) {
    put(out, ResponseType::Welcome, 0, |out| out.put_u64_le(heartbeat_timeout_ms));
}

/// Appends SERVERS, the list of servers in the response to CLUSTER. Only format 1 includes the roles.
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

/// Appends DB, the response to OPEN, with the id of the opened database.
pub fn db(out: &mut BytesMut, id: u32) {
    put(out, ResponseType::Db, 0, |out| {
        out.put_u32_le(id);
        out.put_u32_le(0);
    });
}

/// Appends STMT, the response to PREPARE. `schema` must be the schema of that request.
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

/// Appends RESULT, the response to EXEC and EXEC_SQL.
pub fn result(out: &mut BytesMut, result: ExecResult) {
    put(out, ResponseType::Result, 0, |out| {
        out.put_i64_le(result.last_insert_id);
        out.put_u64_le(result.rows_affected);
    });
}

/// Appends EMPTY, the response to a request that succeeds without a value.
pub fn empty(out: &mut BytesMut) {
    put(out, ResponseType::Empty, 0, |out| out.put_u64_le(0));
}

/// Appends METADATA, the response to DESCRIBE.
pub fn metadata(out: &mut BytesMut, failure_domain: u64, weight: u64) {
    put(out, ResponseType::Metadata, 0, |out| {
        out.put_u64_le(failure_domain);
        out.put_u64_le(weight);
    });
}

/// Appends the start of FILES: the frame header, whose size includes all files, and the number of files. For
/// each file, the caller then appends [`file_head`] and the content.
pub fn files_head(out: &mut BytesMut, files: &[FileEntry<'_>]) -> Result<(), TooLarge> {
    files_head_with(out, files, false)
}

/// Works like [`files_head`]. With `any_size`, files that exceed an ordinary frame get the long header that
/// [`super::files`] describes.
pub fn files_head_with(out: &mut BytesMut, files: &[FileEntry<'_>], any_size: bool) -> Result<(), TooLarge> {
    let mut body = 8u64;
    for file in files {
        assert!(file.size % 8 == 0, "a file of {} bytes is not a whole number of words", file.size);
        let head = (pad8(file.name.len() + 1) + 8) as u64;
        body = body.saturating_add(head).saturating_add(file.size);
    }
    // The sum saturates when it overflows. `header` then refuses it, but requires a multiple of 8.
    let header = match frame::header(ResponseType::Files as u8, 0, body & !7) {
        Err(error) if any_size => super::files::long_header(body).ok_or(error)?,
        header => header?,
    };
    out.put_slice(&header.encode());
    out.put_u64_le(files.len() as u64);
    Ok(())
}

/// Appends the name and size of one file of FILES. The content follows without padding.
pub fn file_head(out: &mut BytesMut, file: FileEntry<'_>) {
    out.put_text(file.name);
    out.put_u64_le(file.size);
}

/// A decoded response, as clients and tests use it.
#[derive(Debug, Clone)]
pub enum Response {
    /// FAILURE: the request has failed.
    Failure {
        /// A result code of SQLite, or one of the codes in [`super::failure`].
        code: u64,
        /// Text of the failure.
        message: Bytes,
    },
    /// SERVER: the current leader.
    Server {
        /// Id of the leader, or 0 if no leader is known.
        id: u64,
        /// Address of the leader, or "" if no leader is known.
        address: Bytes,
    },
    /// WELCOME: the client is registered.
    Welcome {
        /// Heartbeat timeout, in milliseconds.
        heartbeat_timeout_ms: u64,
    },
    /// SERVERS: the list of servers. The roles are 0 if the requested format has no roles.
    Servers(Vec<ServerEntry<Bytes>>),
    /// MEMBERS: the servers with their roles, and the cluster's current and former ids. A new cluster has no
    /// id yet.
    Members(Vec<ServerEntry<Bytes>>, Option<Lineage>),
    /// DB: the database is open.
    Db {
        /// Database id.
        id: u32,
    },
    /// STMT: the statement is prepared. `tail_offset` is 0 in schema 0.
    Stmt(Stmt),
    /// RESULT: the statement was executed.
    Result(ExecResult),
    /// ROWS: one frame of a query's result.
    Rows(ReceivedRows),
    /// EMPTY: the request has succeeded.
    Empty,
    /// FILES: name and content of each file.
    Files(Vec<(Bytes, Bytes)>),
    /// METADATA: the values that guide the assignment of roles.
    Metadata {
        /// Failure domain of the node.
        failure_domain: u64,
        /// Weight of the node.
        weight: u64,
    },
    /// CHANGES: committed transactions with their pages.
    Changes(ChangesResponse),
    /// OPTIONS: the optional features that are in force.
    Options(ProtocolOptions),
    /// STATE: the state of the SQLite connection.
    State(ConnectionState),
    /// VERSION: the newest version of a database, for a page client.
    Version(VersionResponse),
    /// PAGES: the concatenated contents of the requested pages.
    Pages(Bytes),
    /// SEEN: the log index of the newest state that the connection has shown.
    Seen(SeenResponse),
    /// INDEX: the leader's position, for a follower read.
    Index(ReadIndex),
    /// COMMITTED: a page client's transaction is committed.
    Committed(CommittedResponse),
    /// TRACKING: the values with which the client can ask for the outcome of later requests.
    Tracking(Tracking),
    /// OUTCOME: whether an unanswered request was committed.
    Outcome(OutcomeResponse),
    /// RESULTS: the result of each statement of a batch.
    Results(Vec<StatementResult>),
    /// FAILED_AT: the position of the failed statement in a batch, counted from 0.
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
    /// The body ends before its last field, or a text has no terminating NUL.
    #[error("malformed response body: {0}")]
    Malformed(#[from] Truncated),
}

impl Response {
    /// Decodes the response in a frame. For SERVERS, `format` must be the format that the request has asked
    /// for. Other responses ignore `format`.
    pub fn decode(
        header: FrameHeader,
        body: Bytes,
        format: ClusterFormat,
    ) -> Result<Response, ResponseError> {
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
            ResponseType::Rows => Response::Rows(ReceivedRows::decode(body)?),
            ResponseType::Empty => body.u64().map(|_| Response::Empty)?,
            ResponseType::Files => Response::Files(decode_files(&mut body)?),
            ResponseType::Metadata => Response::Metadata { failure_domain: body.u64()?, weight: body.u64()? },
            ResponseType::Changes => Response::Changes(changes::decode(&mut body)?),
            ResponseType::Options => Response::Options(ProtocolOptions::from_bits(body.u64()?)),
            ResponseType::State => Response::State(ConnectionState::decode(&mut body)?),
            ResponseType::Tracking => Response::Tracking(Tracking::decode(&mut body)?),
            ResponseType::Outcome => Response::Outcome(OutcomeResponse::decode(&mut body)?),
            ResponseType::Results => Response::Results(batch::decode_results(&mut body)?),
            ResponseType::FailedAt => Response::FailedAt(body.u64()?),
            ResponseType::Seen => Response::Seen(SeenResponse::decode(&mut body)?),
            ResponseType::Index => Response::Index(ReadIndex::decode(&mut body)?),
            ResponseType::Version => Response::Version(VersionResponse::decode(&mut body)?),
            ResponseType::Pages => Response::Pages(pages::decode_pages(&mut body)?),
            ResponseType::Committed => Response::Committed(CommittedResponse::decode(&mut body)?),
        })
    }
}

/// Decodes the number of items in a list. Each item takes at least `size` bytes, so a number that cannot fit
/// into the rest of the body is an error.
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

/// Decodes a FAILURE that C dqlite sends in the middle of a query's result. The body of such a frame begins
/// with the column names and rows of the unfinished ROWS frame, and the code and message follow.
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
