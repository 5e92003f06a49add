//! Encodes and decodes the request OPTIONS, with which a client enables optional protocol features on its
//! connection. The module also has the messages of two such features: the response STATE reports the state of
//! a connection, and the request PATIENCE limits waits for the write lock.
//!
//! Our clients must also work with servers that lack these features. So after it has opened a database, a
//! client sends the flags of the features that it wants, and the server replies with the flags that are in
//! force.
//!
//! The requests OPTIONS and PATIENCE have no message type of their own. They share type 16 with the request
//! CLUSTER, which lists the servers, and are recognised by a special value in the first field, `format`. A
//! server that does not know OPTIONS, such as [C dqlite] (Canonical's original implementation), replies with
//! a failure or with the list of servers. The client then knows that no feature is available.
//!
//! ```text
//! message           type  body
//! request OPTIONS   16    u64 format = "options\0", u64 wanted flags, i64 last insert id, fencing token
//! request PATIENCE  16    u64 format = "patience", u64 milliseconds
//! response OPTIONS  129   u64 flags that are in force
//! response STATE    130   i64 last insert id, u64 rows affected, u64 flags (bit 0: a transaction is open)
//! ```
//!
//! The server runs one SQLite connection for each client. STATE is an extra response frame that reports the
//! state of that SQLite connection after a statement. From STATE, the client learns whether a transaction is
//! open, and the row id of its last INSERT.
//!
//! A client that reconnects gets a new SQLite connection. The client therefore sends its last insert id in
//! OPTIONS, so that `last_insert_rowid()` keeps its value. Only a client that runs under `dqlite run --lock`
//! sends a [fencing token](super::token).
//!
//! PATIENCE limits how long each later request may wait for other writers to release the write lock. A client
//! that times out cannot know whether its write was executed. So the client sets the limit below its own
//! timeout. It then gets an error from the server first, and knows that nothing was written. PATIENCE has no
//! response, so it can precede a statement without costing a round trip. A client may send it only if
//! [`ProtocolOptions::limits_waits`] is in force.
//!
//! Receivers ignore unknown flags and extra fields at the end of a message, so that a later release can add
//! both.
//!
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use bytes::{BufMut, BytesMut};

use super::response::{self, ExecResult, ResponseType};
use crate::codec::{Reader, Truncated};

/// The `format` of CLUSTER that makes it the request OPTIONS: "options" in ASCII. C dqlite does not know this
/// format.
pub const OPTIONS_FORMAT: u64 = 0x6f70_7469_6f6e_7300;
/// The `format` of CLUSTER that makes it the request PATIENCE: "patience" in ASCII.
pub const PATIENCE_FORMAT: u64 = 0x7061_7469_656e_6365;

const EXACT_VALUES: u64 = 1;
const REPORTS_STATE: u64 = 2;
const LIMITS_WAITS: u64 = 4;
const TRACKS_COMMITS: u64 = 8;
const REPORTS_SEEN: u64 = 16;
const RUNS_BATCHES: u64 = 32;
const IN_TRANSACTION: u64 = 1;

/// The optional protocol features of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProtocolOptions {
    /// Whether rows and parameters may use two additional types, without which some values would be altered;
    /// see [`super::tuple`].
    pub exact_values: bool,
    /// Whether the server sends STATE when the connection's state has changed. STATE precedes the last frame
    /// of the response to EXEC, QUERY, EXEC_SQL or QUERY_SQL, even if that frame is a failure. The initial
    /// state has the last insert id from OPTIONS, and zeros.
    pub reports_state: bool,
    /// Whether the server supports the request PATIENCE.
    pub limits_waits: bool,
    /// Whether requests have ids, by which the client can ask for their outcome after a lost connection; see
    /// [`super::outcome`].
    pub tracks_commits: bool,
    /// Whether responses report the log index of the state that they show; see [`super::reads`].
    pub reports_seen: bool,
    /// Whether the server supports EXEC_SQL with a list of statements; see [`super::batch`].
    pub runs_batches: bool,
}

impl ProtocolOptions {
    /// Encodes the options as a word of flags.
    pub fn bits(self) -> u64 {
        u64::from(self.exact_values) * EXACT_VALUES
            + u64::from(self.reports_state) * REPORTS_STATE
            + u64::from(self.limits_waits) * LIMITS_WAITS
            + u64::from(self.tracks_commits) * TRACKS_COMMITS
            + u64::from(self.reports_seen) * REPORTS_SEEN
            + u64::from(self.runs_batches) * RUNS_BATCHES
    }

    /// Decodes a word of flags. Unknown flags are ignored.
    pub fn from_bits(flags: u64) -> ProtocolOptions {
        ProtocolOptions {
            exact_values: flags & EXACT_VALUES != 0,
            reports_state: flags & REPORTS_STATE != 0,
            limits_waits: flags & LIMITS_WAITS != 0,
            tracks_commits: flags & TRACKS_COMMITS != 0,
            reports_seen: flags & REPORTS_SEEN != 0,
            runs_batches: flags & RUNS_BATCHES != 0,
        }
    }

    /// Appends the response to OPTIONS.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Options, 0, |out| out.put_u64_le(self.bits()));
    }
}

/// The state of a SQLite connection between two statements, as the response STATE reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionState {
    /// Row id of the last INSERT, and number of rows that the last INSERT, UPDATE or DELETE changed.
    pub counters: ExecResult,
    /// Whether a transaction is open.
    pub is_in_transaction: bool,
}

impl ConnectionState {
    /// Returns the state that both sides assume after an OPTIONS request with this `last_insert_id`.
    pub fn initial(last_insert_id: i64) -> ConnectionState {
        ConnectionState {
            counters: ExecResult { last_insert_id, rows_affected: 0 },
            is_in_transaction: false,
        }
    }

    /// Appends the response STATE.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::State, 0, |out| {
            out.put_i64_le(self.counters.last_insert_id);
            out.put_u64_le(self.counters.rows_affected);
            out.put_u64_le(u64::from(self.is_in_transaction) * IN_TRANSACTION);
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<ConnectionState, Truncated> {
        let counters = ExecResult { last_insert_id: body.u64()? as i64, rows_affected: body.u64()? };
        Ok(ConnectionState { counters, is_in_transaction: body.u64()? & IN_TRANSACTION != 0 })
    }
}
