//! OUTCOME, with which a client asks the leader whether a request that got no answer is committed, and
//! TRACKING, which gives the client what it needs for that question.
//!
//! ```text
//! 140 TRACKING   u64 first id, u64 index
//! request 16     u64 "outcome\0", u64 first id, u64 id, u64 index
//! 141 OUTCOME    u64 0 not committed, 1 committed, 2 forgotten; if committed, a receipt
//! receipt        i64 last insert id, u48 rows affected, u16 code
//! ```
//!
//! With [`Options::tracks_commits`](super::options::Options::tracks_commits), TRACKING precedes the response
//! to OPTIONS. Whenever the index has changed, it also precedes the responses to LEADER and PREPARE, and the
//! last frame of a response to EXEC, QUERY, EXEC_SQL or QUERY_SQL. Both ends count the requests of the last
//! four types from 1, and request number n has the first id plus n.
//!
//! The node draws the first id. So it is also a secret, with which only this client can end its connection.

use bytes::{BufMut, BytesMut};

use super::response::{self, ExecResult, ResponseType};
use crate::codec::{Reader, Truncated};

/// Format of CLUSTER that makes it the request OUTCOME: "outcome" in ASCII.
pub const OUTCOME_FORMAT: u64 = 0x6f75_7463_6f6d_6500;

const NOT_COMMITTED: u64 = 0;
const COMMITTED: u64 = 1;
const FORGOTTEN: u64 = 2;

/// Number of bits for the changed rows in a receipt. The largest database of SQLite has fewer rows.
const ROWS_BITS: u32 = 48;

/// Response TRACKING.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Tracking {
    /// Id from which the requests of the connection are counted, or 0 if the connection cannot write.
    pub first_id: u64,
    /// Index of a committed entry. The entries of later requests are after it.
    pub index: u64,
}

impl Tracking {
    /// Returns the ticket of the request with this number, which must not have been sent yet.
    pub fn ticket(self, number: u64) -> Ticket {
        Ticket { first_id: self.first_id, id: self.first_id.wrapping_add(number), index: self.index }
    }

    /// Appends the response.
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

/// Body of the request OUTCOME.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    /// First id of the connection on which the request was sent.
    pub first_id: u64,
    /// Id of the request.
    pub id: u64,
    /// Index that the client knew before it sent the request.
    pub index: u64,
}

impl Ticket {
    pub(super) fn encode(self, out: &mut BytesMut) {
        for word in [OUTCOME_FORMAT, self.first_id, self.id, self.index] {
            out.put_u64_le(word);
        }
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Ticket, Truncated> {
        Ok(Ticket { first_id: body.u64()?, id: body.u64()?, index: body.u64()? })
    }
}

/// Result of a request at the moment of a commit. The log entry carries it, so that every later leader can
/// give the client the answer that was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    last_insert_id: i64,
    rows_and_code: u64,
}

impl Receipt {
    /// Size of a receipt in bytes.
    pub const SIZE: usize = 16;
    /// Code of a request that has succeeded with this commit.
    pub const DONE: u16 = 0;
    /// Code of a request that has succeeded with this commit, and may have returned rows.
    pub const ROWS: u16 = 100;
    /// Code of a request that goes on after this commit, with further statements or commits.
    pub const PART: u16 = 101;
    /// Receipt of a commit about which nothing more is known.
    pub const NONE: Receipt =
        Receipt { last_insert_id: 0, rows_and_code: (Receipt::PART as u64) << ROWS_BITS };

    /// Returns a receipt. Other codes than the three above are the error of a statement that has kept some
    /// changes, as with `OR FAIL`.
    pub fn new(counters: ExecResult, code: u16) -> Receipt {
        let rows = counters.rows_affected.min((1 << ROWS_BITS) - 1);
        let rows_and_code = rows | u64::from(code) << ROWS_BITS;
        Receipt { last_insert_id: counters.last_insert_id, rows_and_code }
    }

    /// Returns the counters of the connection.
    pub fn counters(self) -> ExecResult {
        let rows_affected = self.rows_and_code & ((1 << ROWS_BITS) - 1);
        ExecResult { last_insert_id: self.last_insert_id, rows_affected }
    }

    /// Returns the code: see [`Receipt::new`].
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

/// Response OUTCOME.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing of the request is committed, and nothing will be.
    NotCommitted,
    /// The request has committed something. The receipt is that of its last commit.
    Committed(Receipt),
    /// The ids that the leader knows do not reach back to the index of the ticket.
    Forgotten,
}

impl Outcome {
    /// Appends the response.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Outcome, 0, |out| match self {
            Outcome::NotCommitted => out.put_u64_le(NOT_COMMITTED),
            Outcome::Forgotten => out.put_u64_le(FORGOTTEN),
            Outcome::Committed(receipt) => {
                out.put_u64_le(COMMITTED);
                out.put_slice(&receipt.to_bytes());
            }
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Outcome, Truncated> {
        Ok(match body.u64()? {
            NOT_COMMITTED => Outcome::NotCommitted,
            COMMITTED => {
                Outcome::Committed(Receipt { last_insert_id: body.u64()? as i64, rows_and_code: body.u64()? })
            }
            // An answer that only a later release knows decides nothing.
            _ => Outcome::Forgotten,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::{HEADER_SIZE, Header};
    use crate::wire::request::Request;
    use crate::wire::response::{ClusterFormat, Response};

    fn split(mut frame: BytesMut) -> (Header, bytes::Bytes) {
        let body = frame.split_off(HEADER_SIZE).freeze();
        (Header::decode(frame[..].try_into().unwrap()), body)
    }

    #[test]
    fn outcomes_are_decoded_as_they_were_encoded_and_no_part_of_one_is() {
        let counters = ExecResult { last_insert_id: i64::MIN, rows_affected: (1 << 48) - 1 };
        let receipt = Receipt::new(counters, 2067);
        assert_eq!((receipt.counters(), receipt.code()), (counters, 2067));
        for outcome in [Outcome::NotCommitted, Outcome::Forgotten, Outcome::Committed(receipt)] {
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
        assert_eq!(ticket, Ticket { first_id: 70, id: 72, index: 9 });
        Request::Outcome(ticket).encode(&mut out).unwrap();
        let (header, body) = split(out);
        let decode = |size| Request::decode(header, body.slice(..size));
        assert!(matches!(decode(body.len()), Ok(Request::Outcome(decoded)) if decoded == ticket));
        assert!((0..body.len()).all(|size| decode(size).is_err()));
    }
}
