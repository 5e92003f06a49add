//! Encodes and decodes the messages with which a client finds out whether a write was committed after its
//! response was lost.
//!
//! If a connection breaks during a write, the client cannot simply retry, because the write might then be
//! applied twice. So each SQL request has an id, which the leader stores in the Raft log entry of the
//! request's commit. The entry also has a *receipt* with the request's result. After reconnecting, the client
//! sends the id to the current leader in the request OUTCOME, and the leader searches the committed entries
//! for that id.
//!
//! The ids are not sent with the requests, because both sides can compute them. The node chooses a random
//! *first id* for each connection. Both sides count the connection's SQL requests from 1, and request number
//! n has the first id plus n.
//!
//! When the client enables this feature on a connection, the node sends the first id in an extra response
//! frame, TRACKING. That frame also names a log index that is already committed. Every later request can only
//! commit after that index, so the search can start there.
//!
//! # Example
//!
//! 1. TRACKING gives a client the first id 5000 and the index 40.
//! 2. The client's third SQL request is an INSERT, and so has the id 5003. The connection breaks before the
//!    response arrives.
//! 3. The client reconnects, and sends OUTCOME with the first id 5000, the id 5003 and the index 40.
//! 4. If the leader still has the connection with the first id 5000, it closes that connection, so that the
//!    INSERT cannot commit after the search. Only the client of that connection knows the random first id, so
//!    no other client can close the connection in this way.
//! 5. The leader finds 5003 in entry 43, and returns the receipt. If no entry after 40 had the id, the leader
//!    would reply "not committed", and the client could safely retry.
//!
//! # Layouts
//!
//! The request OUTCOME has no message type of its own. It shares type 16 with the request CLUSTER, which
//! lists the servers. The constant [`OUTCOME_FORMAT`] in the first field distinguishes the two.
//!
//! ```text
//! response TRACKING (type 140)   u64 first id, u64 index
//! request OUTCOME (type 16)      u64 OUTCOME_FORMAT, u64 first id, u64 id, u64 index
//! response OUTCOME (type 141)    u64 result, followed by a receipt if the result is 1
//!     result:   0  not committed
//!               1  committed
//!               2  unknown, because the leader does not remember the ids of all entries after the index
//!     receipt:  i64 last insert id, u48 rows affected, u16 code for success or error
//! ```

use bytes::{BufMut, BytesMut};

use super::response::{self, ExecResult, ResponseType};
use crate::codec::{Reader, Truncated};

/// The `format` of CLUSTER that makes it the request OUTCOME: "outcome" in ASCII.
pub const OUTCOME_FORMAT: u64 = 0x6f75_7463_6f6d_6500;

const NOT_COMMITTED: u64 = 0;
const COMMITTED: u64 = 1;
const FORGOTTEN: u64 = 2;

/// Number of bits for the count of changed rows in a receipt. Even the largest SQLite database has fewer than
/// 2^48 rows.
const ROWS_BITS: u32 = 48;

/// The response TRACKING, which gives a client what it needs to ask for the outcome of its later requests.
///
/// The client enables the feature with
/// [`ProtocolOptions::tracks_commits`](super::options::ProtocolOptions::tracks_commits), and TRACKING
/// precedes the response to that OPTIONS request. The requests that are counted, and so have ids, are EXEC,
/// QUERY, EXEC_SQL and QUERY_SQL. Whenever the index has changed, TRACKING also precedes the last frame of
/// the response to a counted request, and the responses to LEADER and PREPARE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tracking {
    /// The id from which the connection's requests are counted, or 0 if the connection cannot write.
    pub first_id: u64,
    /// Index of a committed log entry. The entries of all later requests come after it.
    pub index: u64,
}

impl Tracking {
    /// Returns the body of OUTCOME for the connection's request with this `number`. Must be called before
    /// that request is sent, so that the index precedes the request's entries.
    pub fn ticket(self, number: u64) -> OutcomeRequest {
        OutcomeRequest { first_id: self.first_id, id: self.first_id.wrapping_add(number), index: self.index }
    }

    /// Appends the response TRACKING.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Tracking, 0, |out| {
            out.put_u64_le(self.first_id);
            out.put_u64_le(self.index);
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Tracking, Truncated> {
        Ok(Tracking { first_id: body.u64()?, index: body.u64()? })
    }
}

/// The body of the request OUTCOME, which identifies a request whose response was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OutcomeRequest {
    /// First id of the connection on which the request was sent.
    pub first_id: u64,
    /// Id of the request.
    pub id: u64,
    /// A committed log index that the client knew before it sent the request.
    pub index: u64,
}

impl OutcomeRequest {
    pub(super) fn encode(self, out: &mut BytesMut) {
        for word in [OUTCOME_FORMAT, self.first_id, self.id, self.index] {
            out.put_u64_le(word);
        }
    }

    pub(super) fn decode(body: &mut Reader) -> Result<OutcomeRequest, Truncated> {
        Ok(OutcomeRequest { first_id: body.u64()?, id: body.u64()?, index: body.u64()? })
    }
}

/// The result of a request at the moment of a commit. The log entry carries the receipt, so that any later
/// leader can give the client the response that was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    last_insert_id: i64,
    rows_and_code: u64,
}

impl Receipt {
    /// Size of a receipt in bytes.
    pub const SIZE: usize = 16;
    /// Code for a request that has finished successfully with this commit.
    pub const DONE: u16 = 0;
    /// Code for a request that has finished successfully with this commit, and may have returned rows.
    pub const ROWS: u16 = 100;
    /// Code for a request that continues after this commit, with further statements or commits.
    pub const PART: u16 = 101;
    /// Receipt for a commit about which nothing more is known.
    pub const NONE: Receipt =
        Receipt { last_insert_id: 0, rows_and_code: (Receipt::PART as u64) << ROWS_BITS };

    /// Builds a receipt. `code` is [`Receipt::DONE`], [`Receipt::ROWS`], [`Receipt::PART`], or the error code
    /// of a statement that has failed but kept some changes, as with `OR FAIL`.
    pub fn new(counters: ExecResult, code: u16) -> Receipt {
        let rows = counters.rows_affected.min((1 << ROWS_BITS) - 1);
        let rows_and_code = rows | u64::from(code) << ROWS_BITS;
        Receipt { last_insert_id: counters.last_insert_id, rows_and_code }
    }

    /// Returns the connection's last insert id and number of changed rows.
    pub fn counters(self) -> ExecResult {
        let rows_affected = self.rows_and_code & ((1 << ROWS_BITS) - 1);
        ExecResult { last_insert_id: self.last_insert_id, rows_affected }
    }

    /// Returns the code; see [`Receipt::new`].
    pub fn code(self) -> u16 {
        (self.rows_and_code >> ROWS_BITS) as u16
    }

    /// Returns the encoded receipt.
    pub fn to_bytes(self) -> [u8; Receipt::SIZE] {
        (u128::from(self.rows_and_code) << 64 | u128::from(self.last_insert_id as u64)).to_le_bytes()
    }

    /// Decodes a receipt.
    pub fn from_bytes(bytes: &[u8; Receipt::SIZE]) -> Receipt {
        let words = u128::from_le_bytes(*bytes);
        Receipt { last_insert_id: words as i64, rows_and_code: (words >> 64) as u64 }
    }
}

/// The response to OUTCOME.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutcomeResponse {
    /// Nothing of the request is committed, and nothing will be. The client can safely retry.
    NotCommitted,
    /// The request has committed something. The receipt belongs to its last commit.
    Committed(Receipt),
    /// The outcome is unknown, because the ids that the leader remembers do not reach back to the index in
    /// the request.
    Forgotten,
}

impl OutcomeResponse {
    /// Appends the response OUTCOME.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Outcome, 0, |out| match self {
            OutcomeResponse::NotCommitted => out.put_u64_le(NOT_COMMITTED),
            OutcomeResponse::Forgotten => out.put_u64_le(FORGOTTEN),
            OutcomeResponse::Committed(receipt) => {
                out.put_u64_le(COMMITTED);
                out.put_slice(&receipt.to_bytes());
            }
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<OutcomeResponse, Truncated> {
        Ok(match body.u64()? {
            NOT_COMMITTED => OutcomeResponse::NotCommitted,
            COMMITTED => OutcomeResponse::Committed(Receipt {
                last_insert_id: body.u64()? as i64,
                rows_and_code: body.u64()?,
            }),
            // A value that only a later release defines leaves the outcome unknown.
            _ => OutcomeResponse::Forgotten,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{FrameHeader, HEADER_SIZE};
    use crate::wire::request::Request;
    use crate::wire::response::{ClusterFormat, Response};
    use crate::wire::result_code::CONSTRAINT_UNIQUE;

    fn split(mut frame: BytesMut) -> (FrameHeader, bytes::Bytes) {
        let body = frame.split_off(HEADER_SIZE).freeze();
        (FrameHeader::decode(frame[..].try_into().unwrap()), body)
    }

    #[test]
    fn outcomes_are_decoded_as_they_were_encoded_and_no_part_of_one_is() {
        let counters = ExecResult { last_insert_id: i64::MIN, rows_affected: (1 << 48) - 1 };
        let receipt = Receipt::new(counters, CONSTRAINT_UNIQUE as u16);
        assert_eq!((receipt.counters(), receipt.code()), (counters, CONSTRAINT_UNIQUE as u16));
        for outcome in
            [OutcomeResponse::NotCommitted, OutcomeResponse::Forgotten, OutcomeResponse::Committed(receipt)]
        {
            let mut out = BytesMut::new();
            outcome.encode(&mut out);
            let (header, body) = split(out);
            let decode = |size| Response::decode(header, body.slice(..size), ClusterFormat::V1);
            assert!(matches!(decode(body.len()), Ok(Response::Outcome(decoded)) if decoded == outcome));
            assert!((0..body.len()).all(|size| decode(size).is_err()));
        }
    }

    #[test]
    fn a_ticket_is_decoded_as_it_was_encoded_and_no_part_of_it_is() {
        let ticket = Tracking { first_id: 70, index: 9 }.ticket(2);
        let mut out = BytesMut::new();
        assert_eq!(ticket, OutcomeRequest { first_id: 70, id: 72, index: 9 });
        Request::Outcome(ticket).encode(&mut out).unwrap();
        let (header, body) = split(out);
        let decode = |size| Request::decode(header, body.slice(..size));
        assert!(matches!(decode(body.len()), Ok(Request::Outcome(decoded)) if decoded == ticket));
        assert!((0..body.len()).all(|size| decode(size).is_err()));
    }
}
