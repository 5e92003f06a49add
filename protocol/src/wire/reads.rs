//! Requests for follower reads, with which a client reads the copy of any node, and with which that node asks
//! its leader. All are formats of CLUSTER.
//!
//! ```text
//! LOCAL        u64 "local", u64 max staleness ms, u64 seen index, text name    response EMPTY
//! AGE          u64 "maxage", u64 max staleness ms, u64 seen index              no response
//! INDEX        u64 "index", u64 id of the asker, u64 id of its leader
//! 150 SEEN     u64 index, u64 flags: 1 the seen index of the client is beyond the end of the log
//! 151 INDEX    u64 index, u64 term, u64 flags: 1 the leader has a lease
//! ```
//!
//! LOCAL precedes OPEN, DUMP or CHANGES. It succeeds if the node can read the database as the client asks.
//! AGE replaces the two values for later requests.
//!
//! With [`Options::reports_seen`](super::options::Options::reports_seen), SEEN precedes a frame of a response
//! that shows a newer state of the database than the connection has shown before.

use bytes::{BufMut, Bytes, BytesMut};

use super::changes::Position;
use super::response::{self, ResponseType};
use crate::codec::{Reader, Truncated, Writer};

/// Format of CLUSTER that makes it the request LOCAL: "local" in ASCII.
pub const LOCAL_FORMAT: u64 = 0x6c6f_6361_6c00_0000;
/// Format of CLUSTER that makes it the request AGE: "maxage" in ASCII.
pub const AGE_FORMAT: u64 = 0x6d61_7861_6765_0000;
/// Format of CLUSTER that makes it the request INDEX: "index" in ASCII.
pub const INDEX_FORMAT: u64 = 0x696e_6465_7800_0000;

/// Maximum staleness of a reader that accepts every committed state.
pub const ANY_AGE: u64 = u64::MAX;

/// Oldest state that a reader accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Freshness {
    /// The state has every commit that was acknowledged this long before the request. 0 is linearizable.
    pub max_age_ms: u64,
    /// The state includes this entry of the log, unless the leader says that there is no such entry.
    pub seen: u64,
}

/// Request about the copy of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReadRequest {
    /// LOCAL.
    Local {
        /// Oldest state that the client accepts.
        freshness: Freshness,
        /// Name of the database.
        name: Bytes,
    },
    /// AGE.
    Age(Freshness),
    /// INDEX.
    Index {
        /// Id of the server that asks.
        asker: u64,
        /// Id of the server that it takes for its leader.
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
        words.into_iter().for_each(|word| out.put_u64_le(word));
        if let ReadRequest::Local { name, .. } = self {
            out.put_text(name);
        }
    }

    /// Decodes the body after one of the three formats.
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

/// Response SEEN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Seen {
    /// Committed entry after which the database has not changed, as far as the connection has shown it.
    pub index: u64,
    /// Whether a leader has said, since the last LOCAL or AGE, that its seen index does not exist.
    pub is_lowered: bool,
}

impl Seen {
    /// Appends the response.
    pub fn encode(self, out: &mut BytesMut) {
        response::put(out, ResponseType::Seen, 0, |out| {
            out.put_u64_le(self.index);
            out.put_u64_le(self.is_lowered.into());
        });
    }

    pub(super) fn decode(body: &mut Reader) -> Result<Seen, Truncated> {
        Ok(Seen { index: body.u64()?, is_lowered: body.u64()? & 1 != 0 })
    }
}

/// Response INDEX.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadIndex {
    /// Committed entry that includes every commit that was acknowledged before the request.
    pub position: Position,
    /// Whether the leader has a lease, so that it answers further requests at once.
    pub has_lease: bool,
}

impl ReadIndex {
    /// Appends the response.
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
