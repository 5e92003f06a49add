//! Encodes and decodes the messages for follower reads, with which a client reads from any node that
//! replicates the data, not only from the leader.
//!
//! A follower's data may be out of date, so the client sets two bounds. The *maximum staleness* says how old
//! the data may be; 0 demands a linearizable read. The *seen index* is the highest Raft log index that the
//! client has observed on any node. The follower must have applied that index, so that the client's reads
//! never go back in time.
//!
//! For example, a client writes on the leader S1, and learns that its write has the index 50. It then reads
//! from the follower S2 with the seen index 50. S2 has applied only 48, so it waits until it has applied
//! entry 50, and the client sees its own write.
//!
//! # Requests
//!
//! * A client sends LOCAL, with both bounds, before it opens or downloads a database. LOCAL asks the node to
//!   answer this connection's later reads from the node's own copy of the data. If the node can meet the
//!   bounds, it confirms with an empty response.
//! * A client sends AGE to replace the two bounds for later requests. There is no response.
//! * A follower sends INDEX to its leader, as in Raft's ReadIndex protocol. The response is a [`ReadIndex`].
//!
//! These three requests have no type numbers of their own. They share the type number of CLUSTER, the request
//! that lists the servers. The first field of CLUSTER is a `u64` named `format`, and a special value in that
//! field identifies each request:
//!
//! ```text
//! LOCAL   u64 LOCAL_FORMAT, u64 maximum staleness in ms, u64 seen index, text database name
//! AGE     u64 AGE_FORMAT,   u64 maximum staleness in ms, u64 seen index
//! INDEX   u64 INDEX_FORMAT, u64 id of the follower, u64 id of its leader
//! ```
//!
//! # Responses
//!
//! * A [`SeenResponse`] tells the client its new seen index. A node sends it in addition to the normal
//!   response to a request, if the client has enabled
//!   [`ProtocolOptions::reports_seen`](super::options::ProtocolOptions::reports_seen).
//! * A [`ReadIndex`] names the log entry that the follower must apply before its data is fresh enough.
//!
//! ```text
//! SeenResponse (type 150)   u64 index, u64 flags
//! ReadIndex    (type 151)   u64 index, u64 term, u64 flags
//! ```
//!
//! The flags are documented at the fields of the two types.

use bytes::{BufMut, Bytes, BytesMut};

use super::changes::Position;
use super::response::{self, ResponseType};
use crate::codec::{Reader, Truncated, Writer};

/// The `format` of CLUSTER that makes it the request LOCAL: "local" in ASCII.
pub const LOCAL_FORMAT: u64 = 0x6c6f_6361_6c00_0000;
/// The `format` of CLUSTER that makes it the request AGE: "maxage" in ASCII.
pub const AGE_FORMAT: u64 = 0x6d61_7861_6765_0000;
/// The `format` of CLUSTER that makes it the request INDEX: "index" in ASCII.
pub const INDEX_FORMAT: u64 = 0x696e_6465_7800_0000;

/// The maximum staleness with which a reader accepts any committed state, however old.
pub const ANY_AGE: u64 = u64::MAX;

/// The two bounds on how old the state of a follower read may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// The state must include every commit that was acknowledged at least this many milliseconds before the
    /// request. With 0, the read is linearizable.
    pub max_age_ms: u64,
    /// The state must include the log entry with this index, unless the leader says that no such entry
    /// exists.
    pub seen: u64,
}

/// A request that belongs to follower reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadRequest {
    /// LOCAL, which switches the connection to reading this node's own data.
    ///
    /// LOCAL precedes the request OPEN, DUMP or CHANGES.
    Local {
        /// Bounds on the age of the state that the client reads.
        freshness: Freshness,
        /// Name of the database.
        name: Bytes,
    },
    /// AGE, which replaces the bounds for later requests.
    Age(Freshness),
    /// INDEX, with which a follower asks its leader for the position that a fresh read must include.
    Index {
        /// Id of the server that asks.
        asker: u64,
        /// Id of the server that the follower believes to be its leader. Any other server refuses the
        /// request.
        leader: u64,
    },
}

impl ReadRequest {
    pub(super) fn encode_body(&self, out: &mut BytesMut) {
        let words = match *self {
            ReadRequest::Local { freshness: Freshness { max_age_ms, seen }, .. } => {
                [LOCAL_FORMAT, max_age_ms, seen]
            }
            ReadRequest::Age(Freshness { max_age_ms, seen }) => [AGE_FORMAT, max_age_ms, seen],
            ReadRequest::Index { asker, leader } => [INDEX_FORMAT, asker, leader],
        };
        for word in words {
            out.put_u64_le(word);
        }
        if let ReadRequest::Local { name, .. } = self {
            out.put_text(name);
        }
    }

    /// Decodes the body of a CLUSTER request whose `format` is that of LOCAL, AGE or INDEX.
    pub(super) fn decode(format: u64, body: &mut Reader) -> Result<ReadRequest, Truncated> {
        let first = body.u64()?;
        let second = body.u64()?;
        let freshness = Freshness { max_age_ms: first, seen: second };
        Ok(match format {
            LOCAL_FORMAT => ReadRequest::Local { freshness, name: body.text()? },
            AGE_FORMAT => ReadRequest::Age(freshness),
            _ => ReadRequest::Index { asker: first, leader: second },
        })
    }
}

/// The response SEEN, which tells a client how new the state is that it has been shown.
///
/// SEEN precedes any frame that shows a newer state of the database than the connection has shown before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SeenResponse {
    /// Index of a committed entry. The database states that the connection has shown contain no change after
    /// this entry.
    pub index: u64,
    /// Whether a leader has said, since the last LOCAL or AGE, that the client's seen index is beyond the end
    /// of the log. Encoded as bit 0 of the flags.
    pub is_lowered: bool,
}

impl SeenResponse {
    /// Appends the response SEEN.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Seen, 0, |out| {
            out.put_u64_le(self.index);
            out.put_u64_le(self.is_lowered.into());
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<SeenResponse, Truncated> {
        Ok(SeenResponse { index: body.u64()?, is_lowered: body.u64()? & 1 != 0 })
    }
}

/// The leader's response to INDEX.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadIndex {
    /// A committed position that includes every commit that was acknowledged before the request.
    pub position: Position,
    /// Whether the leader holds a lease, and so can answer further INDEX requests without a round of
    /// heartbeats. Encoded as bit 0 of the flags.
    pub has_lease: bool,
}

impl ReadIndex {
    /// Appends the response INDEX.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Index, 0, |out| {
            self.position.encode(out);
            out.put_u64_le(self.has_lease.into());
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<ReadIndex, Truncated> {
        Ok(ReadIndex { position: Position::decode(body)?, has_lease: body.u64()? & 1 != 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_request_is_read_back_and_no_prefix_of_it_is_accepted() {
        let freshness = Freshness { max_age_ms: 250, seen: 7 };
        for request in [
            ReadRequest::Local { freshness, name: "app".into() },
            ReadRequest::Age(freshness),
            ReadRequest::Index { asker: 2, leader: 1 },
        ] {
            let mut out = BytesMut::new();
            request.encode_body(&mut out);
            let decode = |size: usize| {
                let mut body = Reader::new(Bytes::copy_from_slice(&out[..size]));
                ReadRequest::decode(body.u64()?, &mut body)
            };
            assert_eq!(decode(out.len()), Ok(request));
            assert!((0..out.len()).step_by(8).all(|size| decode(size).is_err()));
        }
    }
}
