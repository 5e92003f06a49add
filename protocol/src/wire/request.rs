//! Encodes and decodes the requests that clients send to a node.
//!
//! A request consists of a frame header, which contains the request's type, and a body. The types and the
//! layouts of their bodies are those of [C dqlite], Canonical's original implementation. The table shows the
//! number, name and body of each type, and [`RequestType`] says what each request does. Brackets mark
//! optional fields, and a `tuple` is a list of SQL parameters (see [`super::tuple`]).
//!
//! ```text
//!  0 LEADER     u64 unused                       10 INTERRUPT  u64 db
//!  1 CLIENT     u64 client id                    11 CONNECT    u64 server id, text address
//!  2 HEARTBEAT  (obsolete)                       12 ADD        u64 server id, text address
//!  3 OPEN       text name, u64 flags, text vfs   13 ASSIGN     u64 server id [, u64 role]
//!  4 PREPARE    u64 db, text sql                 14 REMOVE     u64 server id
//!  5 EXEC       u32 db, u32 statement [, tuple]  15 DUMP       text name
//!  6 QUERY      u32 db, u32 statement [, tuple]  16 CLUSTER    u64 format
//!  7 FINALIZE   u32 db, u32 statement            17 TRANSFER   u64 server id
//!  8 EXEC_SQL   u64 db, text sql [, tuple]       18 DESCRIBE   u64 format
//!  9 QUERY_SQL  u64 db, text sql [, tuple]       19 WEIGHT     u64 weight
//! ```
//!
//! Any bytes after these fields are ignored. HEARTBEAT was removed before C dqlite 1.18, so the decoder
//! rejects it as an unknown type.
//!
//! The frame header also has a *schema*, the version of the body's layout. Every request exists in schema 0,
//! and requests 4, 5, 6, 8 and 9 also exist in schema 1. The schema of CONNECT is not checked.
//!
//! # Extensions
//!
//! CLUSTER with format 0 or 1 lists the servers. This implementation sends its additional requests as CLUSTER
//! with other values of `format`. They do not get types of their own, because C dqlite 1.11 never replies to
//! an unknown type, and its later releases could assign the same numbers.
//!
//! * The format [`STATUS_FORMAT`] + `n` returns table `n` of the [`STATUS_TABLES`], which describe the node
//!   for monitoring.
//! * [`super::changes`], [`super::options`], [`super::outcome`], [`super::reads`], [`super::pages`],
//!   [`super::keep`] and [`super::address_change`] describe most other formats.
//!
//! Three standard requests are extended too:
//!
//! * EXEC_SQL with schema 128 carries a list of SQL statements ([`super::batch`]).
//! * CLUSTER with format 1 can also ask for the *[cluster id]*, the random number that identifies a cluster
//!   ([`super::members`]).
//! * CONNECT, which opens a Raft connection, can state the sender's cluster id. Two fields then follow the
//!   address: the u64 constant `CLUSTER_ID_WORD`, and an [`IdRecord`] as text.
//!
//! # Order of checks
//!
//! A request with several defects gets the same error as from C dqlite, because the decoder checks in the
//! same order: the type, the schema, the fields of the body, and the count and types of the SQL parameters.
//! Checks that need the node's state, such as whether it is the leader, come later, in
//! `src/node/session/gateway/mod.rs`.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use bytes::{BufMut, Bytes, BytesMut};

use super::address_change::MoveAction;
use super::batch::{BATCH_SCHEMA, BatchRequest};
use super::changes::{ChangesFlags, Position};
use super::failure::{self, Failure};
use super::frame::{self, FrameHeader, TooLarge};
use super::keep::{KEEP_FORMAT, Keep};
use super::members::MEMBERS_WORD;
use super::options::{OPTIONS_FORMAT, PATIENCE_FORMAT, ProtocolOptions};
use super::outcome::{OUTCOME_FORMAT, OutcomeRequest};
use super::pages::{PageRequest, is_damaged_commit};
use super::reads::{AGE_FORMAT, INDEX_FORMAT, LOCAL_FORMAT, ReadRequest};
use super::token::FencingToken;
use super::tuple::{self, Schema, TooManyParams, WireParams, WireValue};
use crate::cluster_id::record::IdRecord;
use crate::codec::{Reader, Truncated, Writer};

/// The tables that describe a node. CLUSTER returns table `n` for the format [`STATUS_FORMAT`] plus `n`.
/// These formats are our extension. C dqlite replies to them with a failure, or up to 1.11 with the list of
/// servers.
pub const STATUS_TABLES: [&str; 11] = [
    "dqlite_status",
    "dqlite_servers",
    "dqlite_connections",
    "dqlite_databases",
    "dqlite_events",
    "dqlite_statements",
    "dqlite_latency",
    "dqlite_digests",
    "dqlite_blockers",
    "dqlite_totals",
    "dqlite_backups",
];

/// The `format` of CLUSTER for the first of the [`STATUS_TABLES`]. It is "status" in ASCII, with the number
/// of the table in the low 16 bits. The response is ROWS.
pub const STATUS_FORMAT: u64 = 0x7374_6174_7573_0000;

/// The `format` of CLUSTER that makes it the request CHANGES: "changes" in ASCII. See [`super::changes`].
pub const CHANGES_FORMAT: u64 = 0x6368_616e_6765_7300;

/// The `format` of CLUSTER that makes it the request DIGEST: "digest" in ASCII. See [`super::changes`].
pub const DIGEST_FORMAT: u64 = 0x6469_6765_7374_0000;

/// The `format` of CLUSTER that makes it the request END_TRANSACTION. A u64 transaction id follows, and the
/// response is EMPTY.
const END_TRANSACTION_FORMAT: u64 = u64::from_be_bytes(*b"rollback");

/// The `format` of CLUSTER that makes it the request BACKUP_STORED. A u64 age in milliseconds and the name of
/// a database follow, and the response is EMPTY. A continuous backup appends its location as a text, and a
/// u64 that is 1 in the last request of a report. Release 0.4.0 ignores these two fields.
const BACKUP_STORED_FORMAT: u64 = u64::from_be_bytes(*b"backedup");

/// The `format` of CLUSTER that makes it the request RETIRE_BACKUP. The location of a backup follows as a
/// text, and the response is EMPTY.
const RETIRE_BACKUP_FORMAT: u64 = u64::from_be_bytes(*b"retire\0\0");

/// The `format` of CLUSTER that makes it the request ROLES. A blob follows, and the response is FILES.
/// `src/node/roles/exchange.rs` describes both.
const ROLES_FORMAT: u64 = u64::from_be_bytes(*b"roles\0\0\0");

/// The word after the fields of CONNECT which announces that a cluster id follows: "cluster" in ASCII.
const CLUSTER_ID_WORD: u64 = u64::from_be_bytes(*b"cluster\0");

/// Returns the position in [`STATUS_TABLES`] of the table that a `format` of CLUSTER asks for, or `None` for
/// any other format.
pub fn status_table(format: u64) -> Option<usize> {
    let number = usize::try_from(format.checked_sub(STATUS_FORMAT)?).ok()?;
    (number < STATUS_TABLES.len()).then_some(number)
}

/// Type of a request, with its number in the frame header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum RequestType {
    /// Returns the id and address of the leader.
    Leader = 0,
    /// Registers a client.
    Client = 1,
    /// Opens a database.
    Open = 3,
    /// Prepares a statement.
    Prepare = 4,
    /// Executes a prepared statement that returns no rows.
    Exec = 5,
    /// Executes a prepared statement and returns its rows.
    Query = 6,
    /// Finalizes a prepared statement.
    Finalize = 7,
    /// Executes SQL text that returns no rows.
    ExecSql = 8,
    /// Executes SQL text and returns its rows.
    QuerySql = 9,
    /// Interrupts the running query.
    Interrupt = 10,
    /// Turns this connection into a connection for Raft messages between servers.
    Connect = 11,
    /// Adds a server to the Raft configuration as a spare, which neither votes nor replicates.
    Add = 12,
    /// Assigns a role to a server.
    Assign = 13,
    /// Removes a server from the configuration.
    Remove = 14,
    /// Returns the files of a database.
    Dump = 15,
    /// Returns the list of servers. Our extensions use this type too.
    Cluster = 16,
    /// Transfers the leadership.
    Transfer = 17,
    /// Returns the failure domain and the weight of this node, which guide the assignment of roles.
    Describe = 18,
    /// Sets the weight of this node.
    Weight = 19,
}

impl RequestType {
    /// Returns the type with this number, or `None` if it is unknown.
    pub fn from_u8(kind: u8) -> Option<RequestType> {
        use RequestType::*;
        Some(match kind {
            0 => Leader,
            1 => Client,
            3 => Open,
            4 => Prepare,
            5 => Exec,
            6 => Query,
            7 => Finalize,
            8 => ExecSql,
            9 => QuerySql,
            10 => Interrupt,
            11 => Connect,
            12 => Add,
            13 => Assign,
            14 => Remove,
            15 => Dump,
            16 => Cluster,
            17 => Transfer,
            18 => Describe,
            19 => Weight,
            _ => return None,
        })
    }

    /// Returns whether this request exists in schema 1 as well as in schema 0.
    fn has_schemas(self) -> bool {
        use RequestType::*;
        matches!(self, Prepare | Exec | Query | ExecSql | QuerySql)
    }
}

/// A decoded request. Ids and other values are as the client has sent them, and have not been checked against
/// any state.
#[derive(Debug, Clone)]
pub enum Request {
    /// LEADER, which asks who the leader is.
    Leader,
    /// CLIENT, which registers the client.
    Client {
        /// A number that C dqlite stores and never uses.
        id: u64,
    },
    /// OPEN, which opens a database for this connection.
    Open {
        /// Name of the database. Any bytes are valid.
        name: Bytes,
        /// Ignored.
        flags: u64,
        /// Ignored.
        vfs: Bytes,
    },
    /// PREPARE, which compiles a statement.
    Prepare {
        /// Database id.
        db: u64,
        /// SQL text.
        sql: Bytes,
        /// Schema of the request and of the response. Schema 0 refuses a text with several statements. Schema
        /// 1 returns the offset of the second statement.
        schema: Schema,
    },
    /// EXEC, which executes a prepared statement that returns no rows.
    Exec(PreparedStatementBody),
    /// QUERY, which executes a prepared statement and returns its rows.
    Query(PreparedStatementBody),
    /// FINALIZE, which frees a prepared statement.
    Finalize {
        /// Database id.
        db: u32,
        /// Statement id.
        statement: u32,
    },
    /// EXEC_SQL, which executes SQL text that returns no rows.
    ExecSql(Sql),
    /// EXEC_SQL with [`BATCH_SCHEMA`], which executes a list of statements.
    Batch(BatchRequest),
    /// QUERY_SQL, which executes SQL text and returns its rows.
    QuerySql(Sql),
    /// INTERRUPT, which cancels the running query.
    Interrupt {
        /// Database id, ignored.
        db: u64,
    },
    /// CONNECT, with which another server opens a Raft connection. All bytes after this request belong to the
    /// Raft protocol.
    Connect(ServerIdAndAddress),
    /// CONNECT from a server that also sends its record of the cluster id.
    ConnectWithId(ServerIdAndAddress, Box<IdRecord>),
    /// ADD, which adds a server to the cluster.
    Add(ServerIdAndAddress),
    /// ASSIGN, which changes the role of a server. Its older form without a role is called PROMOTE.
    Assign {
        /// Server id.
        id: u64,
        /// The new role: 0 voter, 1 stand-by, 2 spare. Other values are invalid. `None` (PROMOTE) means
        /// voter.
        role: Option<u64>,
    },
    /// REMOVE, which removes a server from the cluster.
    Remove {
        /// Server id.
        id: u64,
    },
    /// DUMP, which returns the files of a database.
    Dump {
        /// Name of the database.
        name: Bytes,
    },
    /// CLUSTER, which lists the servers or returns a status table.
    Cluster {
        /// 0 for the servers without roles, 1 for the servers with roles, or a format of [`status_table`].
        /// Other values are invalid.
        format: u64,
    },
    /// CLUSTER with roles that also asks for the cluster id. The response is MEMBERS or SERVERS.
    Members,
    /// TRANSFER, which moves the leadership to another server.
    Transfer {
        /// Server id, or 0 for any voter that is up to date.
        id: u64,
    },
    /// DESCRIBE, which returns the node's failure domain and weight.
    Describe {
        /// Must be 0.
        format: u64,
    },
    /// WEIGHT, which sets the node's weight for the assignment of roles.
    Weight {
        /// New weight, which DESCRIBE returns.
        weight: u64,
    },
    /// DIGEST, which returns the checksum that a database had at a log index; see [`super::changes`].
    Digest {
        /// Index of the log entry after which the database had the wanted digest.
        index: u64,
        /// Name of the database.
        name: Bytes,
    },
    /// END_TRANSACTION, with which an operator rolls back a transaction that blocks other writers.
    EndTransaction {
        /// Id of the transaction in the table `dqlite_blockers`.
        id: u64,
    },
    /// KEEP, which asks the server to retain old versions of a database; see [`super::keep`].
    Keep(Keep),
    /// BACKUP_STORED, with which a backup reports its progress for the node's metrics.
    BackupStored {
        /// Age of the newest state that a backup has stored, in milliseconds.
        age_ms: u64,
        /// Name of the database.
        name: Bytes,
        /// Location of a continuous backup. Empty for any other copy.
        location: Bytes,
        /// Whether this request ends a report about several databases, which the leader may then save.
        is_last: bool,
    },
    /// RETIRE_BACKUP, which makes a node forget the unsaved reports of a continuous backup.
    RetireBackup {
        /// Location of the backup.
        location: Bytes,
    },
    /// ROLES, with which two servers exchange what automatic role management needs to know.
    Roles {
        /// The sender's record of recent moves of votes and of the leadership.
        history: Bytes,
    },
    /// CHANGES, which returns the transactions after a position; see [`super::changes`].
    Changes {
        /// Position up to which the client has everything.
        after: Position,
        /// Time to wait for the first change, in milliseconds.
        wait_ms: u64,
        /// Name of the database.
        name: Bytes,
        /// The flags. None is set if the request ends after the name.
        extras: ChangesFlags,
    },
    /// OPTIONS, which enables optional features; see [`super::options`].
    Options {
        /// The features that the client wants.
        options: ProtocolOptions,
        /// Row id of the client's last INSERT on an earlier connection, or 0.
        last_insert_id: i64,
        /// The fencing token, if the client runs under `dqlite run --lock`.
        token: Option<FencingToken>,
    },
    /// PATIENCE, which sets the lock timeout for later requests; see [`super::options`].
    Patience {
        /// Maximum time for which a request may wait for other writers, in milliseconds.
        wait_ms: u32,
    },
    /// OUTCOME, which asks whether an unanswered request was committed; see [`super::outcome`].
    Outcome(OutcomeRequest),
    /// A request of a page client, which runs its own SQLite; see [`super::pages`].
    Pages(PageRequest),
    /// A request for follower reads; see [`super::reads`].
    Reads(ReadRequest),
    /// A request about the address change of a server; see [`super::address_change`].
    Moves(MoveAction, ServerIdAndAddress),
}

/// Body of EXEC and QUERY.
#[derive(Debug, Clone)]
pub struct PreparedStatementBody {
    /// Database id.
    pub db: u32,
    /// Statement id.
    pub statement: u32,
    /// Schema in which the parameters are encoded.
    pub schema: Schema,
    /// Values of the parameters.
    pub params: WireParams,
}

/// Body of EXEC_SQL and QUERY_SQL.
#[derive(Debug, Clone)]
pub struct Sql {
    /// Database id.
    pub db: u64,
    /// SQL text. In a decoded EXEC_SQL, the text includes its final NUL, because SQLite would otherwise copy
    /// the text.
    pub sql: Bytes,
    /// Schema in which the parameters are encoded.
    pub schema: Schema,
    /// Values of the parameters.
    pub params: WireParams,
}

/// Body of CONNECT, ADD, and the requests about address changes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerIdAndAddress {
    /// Server id.
    pub id: u64,
    /// Address of the server.
    pub address: Bytes,
}

/// Reason why a request cannot be decoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The request has a header but no body.
    #[error("request body is empty")]
    EmptyBody,
    /// Unknown request type.
    #[error("unrecognized request type {kind}")]
    UnknownType {
        /// Number of the type.
        kind: u8,
    },
    /// The request type does not exist in this schema.
    #[error("unrecognized schema version {schema} of request type {kind:?}")]
    UnknownSchema {
        /// Request type.
        kind: RequestType,
        /// Schema in the header.
        schema: u8,
    },
    /// The body ends before its last field, or a text has no terminating NUL.
    #[error("malformed request body: {0}")]
    Malformed(#[from] Truncated),
    /// A page client's COMMIT or PART has a wrong checksum. The bytes that follow it may not be the start of
    /// a request.
    #[error("the checksum of a commit is wrong")]
    DamagedCommit,
}

impl DecodeError {
    /// Returns the failure to send to the client, or `None` if the connection must be closed without a
    /// response.
    pub fn failure(&self) -> Option<Failure> {
        match self {
            DecodeError::EmptyBody => Some(failure::EMPTY_BODY),
            DecodeError::UnknownType { .. } => Some(failure::UNKNOWN_TYPE),
            DecodeError::UnknownSchema { kind, .. } if kind.has_schemas() => {
                Some(failure::UNKNOWN_SQL_SCHEMA)
            }
            DecodeError::UnknownSchema { .. } => Some(failure::UNKNOWN_SCHEMA),
            DecodeError::Malformed(_) => None,
            DecodeError::DamagedCommit => Some(failure::COMMIT_DAMAGED),
        }
    }
}

/// Reason why a request cannot be encoded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum EncodeError {
    /// The request is too large for a frame.
    #[error(transparent)]
    TooLarge(#[from] TooLarge),
    /// The request has more parameters than its schema allows.
    #[error(transparent)]
    TooManyParams(#[from] TooManyParams),
}

fn schema_of(kind: RequestType, schema: u8) -> Result<Schema, DecodeError> {
    match schema {
        _ if kind == RequestType::Connect => Ok(Schema::V0),
        0 => Ok(Schema::V0),
        1 if kind.has_schemas() => Ok(Schema::V1),
        _ => Err(DecodeError::UnknownSchema { kind, schema }),
    }
}

impl Request {
    /// Decodes the request in a frame, given the frame's header and body.
    pub fn decode(header: FrameHeader, body: Bytes) -> Result<Request, DecodeError> {
        if body.is_empty() {
            return Err(DecodeError::EmptyBody);
        }
        let kind = RequestType::from_u8(header.kind).ok_or(DecodeError::UnknownType { kind: header.kind })?;
        if kind == RequestType::ExecSql && header.schema == BATCH_SCHEMA {
            return Ok(Request::Batch(BatchRequest::decode(&mut Reader::new(body))?));
        }
        let schema = schema_of(kind, header.schema)?;
        if is_damaged_commit(header, &body) {
            return Err(DecodeError::DamagedCommit);
        }
        let mut body = Reader::new(body);
        Ok(decode_body(kind, schema, &mut body)?)
    }

    /// Returns the type that the request has in its frame header.
    pub fn kind(&self) -> RequestType {
        match self {
            Request::Leader => RequestType::Leader,
            Request::Client { .. } => RequestType::Client,
            Request::Open { .. } => RequestType::Open,
            Request::Prepare { .. } => RequestType::Prepare,
            Request::Exec(_) => RequestType::Exec,
            Request::Query(_) => RequestType::Query,
            Request::Finalize { .. } => RequestType::Finalize,
            Request::ExecSql(_) | Request::Batch(_) => RequestType::ExecSql,
            Request::QuerySql(_) => RequestType::QuerySql,
            Request::Interrupt { .. } => RequestType::Interrupt,
            Request::Connect(_) | Request::ConnectWithId(..) => RequestType::Connect,
            Request::Add(_) => RequestType::Add,
            Request::Assign { .. } => RequestType::Assign,
            Request::Remove { .. } => RequestType::Remove,
            Request::Dump { .. } => RequestType::Dump,
            Request::Cluster { .. }
            | Request::Members
            | Request::Changes { .. }
            | Request::Digest { .. }
            | Request::EndTransaction { .. }
            | Request::BackupStored { .. }
            | Request::RetireBackup { .. }
            | Request::Roles { .. }
            | Request::Keep(_)
            | Request::Outcome(_)
            | Request::Pages(_)
            | Request::Reads(_)
            | Request::Moves(..)
            | Request::Patience { .. }
            | Request::Options { .. } => RequestType::Cluster,
            Request::Transfer { .. } => RequestType::Transfer,
            Request::Describe { .. } => RequestType::Describe,
            Request::Weight { .. } => RequestType::Weight,
        }
    }

    /// Returns the parameters if this request executes SQL.
    pub fn params_mut(&mut self) -> Option<&mut WireParams> {
        match self {
            Request::Exec(statement) | Request::Query(statement) => Some(&mut statement.params),
            Request::ExecSql(sql) | Request::QuerySql(sql) => Some(&mut sql.params),
            _ => None,
        }
    }

    fn schema(&self) -> u8 {
        match self {
            Request::Prepare { schema, .. } => *schema as u8,
            Request::Exec(statement) | Request::Query(statement) => statement.schema as u8,
            Request::ExecSql(sql) | Request::QuerySql(sql) => sql.schema as u8,
            Request::Batch(_) => BATCH_SCHEMA,
            _ => 0,
        }
    }

    /// Appends the request's frame to `out`. Leaves `out` unchanged after an error.
    pub fn encode(&self, out: &mut BytesMut) -> Result<(), EncodeError> {
        encode(self.kind(), self.schema(), out, |out| self.encode_body(out))
    }

    fn encode_body(&self, out: &mut BytesMut) -> Result<(), TooManyParams> {
        match self {
            Request::Leader => out.put_u64_le(0),
            Request::Client { id } | Request::Remove { id } | Request::Transfer { id } => out.put_u64_le(*id),
            Request::Open { name, flags, vfs } => {
                out.put_text(name);
                out.put_u64_le(*flags);
                out.put_text(vfs);
            }
            Request::Prepare { db, sql, schema: _ } => {
                out.put_u64_le(*db);
                out.put_text(sql);
            }
            Request::Exec(body) | Request::Query(body) => {
                out.put_u32_le(body.db);
                out.put_u32_le(body.statement);
                body.params.encode(body.schema, out)?;
            }
            Request::Finalize { db, statement } => {
                out.put_u32_le(*db);
                out.put_u32_le(*statement);
            }
            Request::ExecSql(body) | Request::QuerySql(body) => {
                out.put_u64_le(body.db);
                out.put_text(&body.sql);
                body.params.encode(body.schema, out)?;
            }
            Request::Batch(batch) => batch.encode_body(out),
            Request::Interrupt { db } => out.put_u64_le(*db),
            Request::Connect(server) | Request::Add(server) => encode_server(server, out),
            Request::ConnectWithId(server, record) => encode_connect(server, record, out),
            Request::Assign { id, role } => {
                out.put_u64_le(*id);
                if let Some(role) = role {
                    out.put_u64_le(*role);
                }
            }
            Request::Dump { name } => out.put_text(name),
            Request::Cluster { format } | Request::Describe { format } => out.put_u64_le(*format),
            Request::Members => encode_members(out),
            Request::Weight { weight } => out.put_u64_le(*weight),
            Request::Digest { index, name } => {
                out.put_u64_le(DIGEST_FORMAT);
                out.put_u64_le(*index);
                out.put_text(name);
            }
            Request::EndTransaction { id } => {
                out.put_u64_le(END_TRANSACTION_FORMAT);
                out.put_u64_le(*id);
            }
            Request::Keep(keep) => keep.encode(out),
            Request::Roles { history } => encode_roles(history, out),
            Request::BackupStored { age_ms, name, location, is_last } => {
                encode_backup_stored(*age_ms, name, location, *is_last, out);
            }
            Request::RetireBackup { location } => encode_retire_backup(location, out),
            Request::Changes { after, wait_ms, name, extras } => {
                out.put_u64_le(CHANGES_FORMAT);
                after.encode(out);
                out.put_u64_le(*wait_ms);
                out.put_text(name);
                out.put_u64_le(extras.bits());
            }
            Request::Outcome(ticket) => ticket.encode(out),
            Request::Pages(request) => request.encode_body(out),
            Request::Reads(request) => request.encode_body(out),
            Request::Moves(action, server) => {
                out.put_u64_le(*action as u64);
                encode_server(server, out);
            }
            Request::Patience { wait_ms } => {
                out.put_u64_le(PATIENCE_FORMAT);
                out.put_u64_le((*wait_ms).into());
            }
            Request::Options { options, last_insert_id, token } => {
                out.put_u64_le(OPTIONS_FORMAT);
                out.put_u64_le(options.bits());
                out.put_i64_le(*last_insert_id);
                FencingToken::encode(token.as_ref(), out);
            }
        }
        Ok(())
    }
}

/// Appends a request frame whose body the function `body` writes. Leaves `out` unchanged after an error.
pub(super) fn encode(
    kind: RequestType,
    schema: u8,
    out: &mut BytesMut,
    body: impl FnOnce(&mut BytesMut) -> Result<(), TooManyParams>,
) -> Result<(), EncodeError> {
    let start = frame::begin(out);
    let encoded =
        body(out).map_err(EncodeError::from).and_then(|()| Ok(frame::end(out, start, kind as u8, schema)?));
    if encoded.is_err() {
        out.truncate(start);
    }
    encoded
}

/// Appends EXEC or QUERY for a prepared statement of the database with id 0. Uses schema 1 only if there are
/// too many parameters for schema 0. Leaves `out` unchanged after an error.
pub fn encode_execution<B: AsRef<[u8]>>(
    kind: RequestType,
    statement: u32,
    params: impl ExactSizeIterator<Item = WireValue<B>> + Clone,
    out: &mut BytesMut,
) -> Result<(), EncodeError> {
    let schema = if params.len() <= Schema::V0.params_max() { Schema::V0 } else { Schema::V1 };
    encode(kind, schema as u8, out, |out| {
        out.put_u32_le(0);
        out.put_u32_le(statement);
        tuple::encode_params(schema, params, out)
    })
}

fn decode_body(kind: RequestType, schema: Schema, body: &mut Reader) -> Result<Request, Truncated> {
    Ok(match kind {
        RequestType::Leader => body.u64().map(|_| Request::Leader)?,
        RequestType::Client => Request::Client { id: body.u64()? },
        RequestType::Open => Request::Open { name: body.text()?, flags: body.u64()?, vfs: body.text()? },
        RequestType::Prepare => Request::Prepare { db: body.u64()?, sql: body.text()?, schema },
        RequestType::Exec => Request::Exec(decode_statement(schema, body)?),
        RequestType::Query => Request::Query(decode_statement(schema, body)?),
        RequestType::Finalize => Request::Finalize { db: body.u32()?, statement: body.u32()? },
        RequestType::ExecSql => Request::ExecSql(decode_sql(schema, body, Reader::terminated_text)?),
        RequestType::QuerySql => Request::QuerySql(decode_sql(schema, body, Reader::text)?),
        RequestType::Interrupt => Request::Interrupt { db: body.u64()? },
        RequestType::Connect => decode_connect(body)?,
        RequestType::Add => Request::Add(decode_server(body)?),
        RequestType::Assign => {
            let id = body.u64()?;
            let role = if body.remaining() > 0 { Some(body.u64()?) } else { None };
            Request::Assign { id, role }
        }
        RequestType::Remove => Request::Remove { id: body.u64()? },
        RequestType::Dump => Request::Dump { name: body.text()? },
        RequestType::Cluster => match body.u64()? {
            1 if body.u64().is_ok_and(|word| word == MEMBERS_WORD) => Request::Members,
            CHANGES_FORMAT => decode_changes(body)?,
            DIGEST_FORMAT => Request::Digest { index: body.u64()?, name: body.text()? },
            END_TRANSACTION_FORMAT => Request::EndTransaction { id: body.u64()? },
            KEEP_FORMAT => Request::Keep(Keep::decode(body)?),
            BACKUP_STORED_FORMAT => decode_backup_stored(body)?,
            RETIRE_BACKUP_FORMAT => Request::RetireBackup { location: body.text()? },
            ROLES_FORMAT => Request::Roles { history: body.blob()? },
            PATIENCE_FORMAT => Request::Patience { wait_ms: body.u64()?.try_into().unwrap_or(u32::MAX) },
            OPTIONS_FORMAT => Request::Options {
                options: ProtocolOptions::from_bits(body.u64()?),
                last_insert_id: body.u64()? as i64,
                token: FencingToken::decode(body)?,
            },
            OUTCOME_FORMAT => Request::Outcome(OutcomeRequest::decode(body)?),
            format @ (LOCAL_FORMAT | AGE_FORMAT | INDEX_FORMAT) => {
                Request::Reads(ReadRequest::decode(format, body)?)
            }
            format => match MoveAction::from_format(format) {
                Some(action) => Request::Moves(action, decode_server(body)?),
                None => {
                    PageRequest::decode(format, body)?.map_or(Request::Cluster { format }, Request::Pages)
                }
            },
        },
        RequestType::Transfer => Request::Transfer { id: body.u64()? },
        RequestType::Describe => Request::Describe { format: body.u64()? },
        RequestType::Weight => Request::Weight { weight: body.u64()? },
    })
}

fn encode_backup_stored(age_ms: u64, name: &[u8], location: &[u8], is_last: bool, out: &mut BytesMut) {
    out.put_u64_le(BACKUP_STORED_FORMAT);
    out.put_u64_le(age_ms);
    out.put_text(name);
    if !location.is_empty() {
        out.put_text(location);
        out.put_u64_le(is_last.into());
    }
}

fn encode_retire_backup(location: &[u8], out: &mut BytesMut) {
    out.put_u64_le(RETIRE_BACKUP_FORMAT);
    out.put_text(location);
}

fn decode_backup_stored(body: &mut Reader) -> Result<Request, Truncated> {
    let age_ms = body.u64()?;
    let name = body.text()?;
    // As after any request, further bytes that mean nothing are ignored.
    let (location, is_last) = match (body.text(), body.u64()) {
        (Ok(location), Ok(is_last)) => (location, is_last != 0),
        _ => (Bytes::new(), false),
    };
    Ok(Request::BackupStored { age_ms, name, location, is_last })
}

fn decode_statement(schema: Schema, body: &mut Reader) -> Result<PreparedStatementBody, Truncated> {
    let db = body.u32()?;
    let statement = body.u32()?;
    Ok(PreparedStatementBody { db, statement, schema, params: WireParams::decode(schema, body)? })
}

fn decode_sql(
    schema: Schema,
    body: &mut Reader,
    text: impl Fn(&mut Reader) -> Result<Bytes, Truncated>,
) -> Result<Sql, Truncated> {
    let db = body.u64()?;
    let sql = text(body)?;
    Ok(Sql { db, sql, schema, params: WireParams::decode(schema, body)? })
}

fn encode_members(out: &mut BytesMut) {
    out.put_u64_le(1);
    out.put_u64_le(MEMBERS_WORD);
}

fn encode_roles(history: &[u8], out: &mut BytesMut) {
    out.put_u64_le(ROLES_FORMAT);
    out.put_blob(history);
}

fn encode_connect(server: &ServerIdAndAddress, record: &IdRecord, out: &mut BytesMut) {
    encode_server(server, out);
    out.put_u64_le(CLUSTER_ID_WORD);
    out.put_text(record.to_string().as_bytes());
}

fn decode_connect(body: &mut Reader) -> Result<Request, Truncated> {
    let server = decode_server(body)?;
    if !body.u64().is_ok_and(|word| word == CLUSTER_ID_WORD) {
        return Ok(Request::Connect(server));
    }
    let offset = body.offset();
    let record = IdRecord::parse(&body.text()?).ok_or(Truncated { offset })?;
    Ok(Request::ConnectWithId(server, Box::new(record)))
}

fn encode_server(server: &ServerIdAndAddress, out: &mut BytesMut) {
    out.put_u64_le(server.id);
    out.put_text(&server.address);
}

fn decode_server(body: &mut Reader) -> Result<ServerIdAndAddress, Truncated> {
    Ok(ServerIdAndAddress { id: body.u64()?, address: body.text()? })
}

fn decode_changes(body: &mut Reader) -> Result<Request, Truncated> {
    let after = Position::decode(body)?;
    let wait_ms = body.u64()?;
    let name = body.text()?;
    let extras = ChangesFlags::from_bits(body.u64().unwrap_or(0));
    Ok(Request::Changes { after, wait_ms, name, extras })
}

#[cfg(test)]
#[path = "request_test.rs"]
mod tests;
