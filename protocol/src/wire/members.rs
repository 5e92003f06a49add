//! Encodes and decodes MEMBERS, the response that gives a client the list of servers and the cluster's id.
//!
//! The [cluster id] is a random number by which a client notices that a reused address has led it to another
//! cluster. The client asks for the id with CLUSTER, the ordinary request for the list of servers, to which
//! it appends an 8-byte marker. Without the marker, the response is SERVERS, which has only the list.
//!
//! ```text
//! request    CLUSTER: u64 format = 1 (list the servers with their roles), u64 marker = MEMBERS_WORD
//! response   MEMBERS: the list of servers, as in SERVERS,
//!            then u64 n, n x u128 id: first the current cluster id, then former ids
//! ```
//!
//! A cluster gets a new id when an operator forces it to continue after the loss of a quorum. The former ids
//! let a client from before that recovery recognise its cluster.
//!
//! A server that cannot send an id responds in one of two ways:
//!
//! * The leader of a newly created cluster knows that no id has been chosen yet. It sends MEMBERS with n = 0.
//!   Suppose that a client remembers an id from an earlier connection, and now gets n = 0. The client then
//!   knows that it has reached a different cluster.
//! * Any other server that does not know the id sends SERVERS. So does [C dqlite] (Canonical's original
//!   implementation), which ignores the marker. The client still gets the list, so asking for the id never
//!   costs an extra round trip.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use bytes::{BufMut, BytesMut};

use super::response::{self, ClusterFormat, ResponseType, ServerEntry, decode_count};
use crate::cluster_id::{ClusterId, FORMER_IDS_MAX, Lineage};
use crate::codec::{Reader, Truncated};

/// The word after format 1 of CLUSTER that asks for the cluster id: "members" in ASCII.
pub const MEMBERS_WORD: u64 = u64::from_be_bytes(*b"members\0");

/// Appends a MEMBERS response. `lineage` is `None` for a new cluster that has no id yet.
pub fn encode<B: AsRef<[u8]>>(
    out: &mut BytesMut,
    servers: impl ExactSizeIterator<Item = ServerEntry<B>>,
    lineage: Option<&Lineage>,
) {
    response::put(out, ResponseType::Members, 0, |out| {
        response::put_servers(out, ClusterFormat::V1, servers);
        let ids = lineage.into_iter().flat_map(|lineage| [&lineage.id].into_iter().chain(&lineage.former));
        out.put_u64_le(ids.clone().count() as u64);
        for id in ids {
            out.put_u128_le(id.number());
        }
    });
}

/// Decodes the cluster ids that follow the list of servers.
pub(super) fn decode_lineage(body: &mut Reader) -> Result<Option<Lineage>, Truncated> {
    let offset = body.offset();
    let mut ids = Vec::new();
    for _ in 0..decode_count(16, body)?.min(1 + FORMER_IDS_MAX) {
        let low = u128::from(body.u64()?);
        let high = u128::from(body.u64()?);
        ids.push(ClusterId::new(high << 64 | low).ok_or(Truncated { offset })?);
    }
    Ok(ids.split_first().map(|(id, former)| Lineage { id: *id, former: former.to_vec() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::frame::FrameHeader;
    use crate::wire::request::Request;
    use crate::wire::response::Response;

    fn split(mut frame: BytesMut) -> (FrameHeader, bytes::Bytes) {
        let header = FrameHeader::decode(frame.split_to(8)[..].try_into().unwrap());
        (header, frame.freeze())
    }

    #[test]
    fn the_request_is_cluster_with_roles_for_those_who_ignore_its_last_word() {
        let mut out = BytesMut::new();
        Request::Members.encode(&mut out).unwrap();
        let (header, body) = split(out);
        assert!(matches!(Request::decode(header, body.clone()), Ok(Request::Members)));
        assert!(matches!(Request::decode(header, body.slice(..8)), Ok(Request::Cluster { format: 1 })));
    }

    #[test]
    fn the_response_has_servers_and_ids_and_no_part_of_it_is_valid() {
        let [id, former] = [u128::MAX - 1, 7].map(|number| ClusterId::new(number).unwrap());
        let sent = Lineage { id, former: vec![former] };
        let mut out = BytesMut::new();
        encode(&mut out, [ServerEntry { id: 3, address: "a:1", role: 2 }].into_iter(), Some(&sent));
        let (header, body) = split(out);
        let decode = |size| Response::decode(header, body.slice(..size), ClusterFormat::V1);
        let Ok(Response::Members(servers, lineage)) = decode(body.len()) else { panic!("not MEMBERS") };
        assert_eq!(servers, [ServerEntry { id: 3, address: "a:1".into(), role: 2 }]);
        assert_eq!(lineage, Some(sent));
        assert!((0..body.len()).all(|size| decode(size).is_err()));
    }
}
