//! Defines how a running node describes itself to other servers.
//!
//! Raft's messages do not say enough to tell whether the node at some address is the expected member, a clone
//! that runs on a copy of that member's disk, or a server of another cluster. So a server can send the
//! request IDENTIFY to any address, and the node there replies with its [`NodeIdentity`]: its server id and
//! address, its Raft state, the servers of its cluster, and its *[cluster id]*, the random number that
//! identifies that cluster. This module builds, encodes, decodes and compares such identities.
//!
//! # Encoding
//!
//! The reply is a FILES response, the client protocol's list of named byte strings, with these entries:
//!
//! ```text
//! identity   u64 server id, u64 term, u64 flags, text address,
//!            then the servers, encoded like a configuration in the log
//! cluster    text: the cluster id and whether the servers have agreed on it yet, as an `IdRecord`
//!            (only if the node has stored an id)
//! room       u64 size in pages of the largest transaction that fits on the node's disk
//!            (only if the node knows its free disk space)
//! memory     u64 total size in pages of the databases that fits into the node's memory
//!            (only if the node knows it)
//! ```
//!
//! The entries `room` and `memory` are not part of the identity. They let the leader check that the other
//! servers have enough disk space and memory for a transaction.
//!
//! | flag | meaning |
//! |---|---|
//! | 1 | the node is not suspected of being a clone (see below) |
//! | 2 | the node is the leader |
//! | 4 | the node is the leader, or has recently heard from the leader |
//! | 8, 16, 64 | always set and never read here; see [`CAPABILITY_FLAGS`] |
//! | 32 | the node has *[amnesia]*: it may have forgotten votes or entries, and so does not vote |
//!
//! A node that starts at a new address may have moved, or may be a clone of a server that still runs at the
//! old address. Such a node leaves flag 1 clear until it has checked that it is not a clone.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [amnesia]: ../../../docs/internals/glossary.md#amnesia

use bytes::{BufMut, Bytes, BytesMut};

use super::Membership;
use super::admissions::Participation;
use crate::cluster_id::record::{IdRecord, ServerWithIdRecord, between_servers};
use crate::cluster_id::{ClusterMatch, lists_agree};
use crate::codec::{Reader, Writer};
use crate::db::clock_ms;
use crate::node::report::NodeRecords;
use crate::raft::{CampaignObstacle, Configuration, PeerIdentity, ServerId, ServerState, Term, Time};
use crate::wire::response::{self, FileEntry};

const IDENTITY_FILE: &[u8] = b"identity";
const CLUSTER_FILE: &[u8] = b"cluster";
const ROOM_FILE: &[u8] = b"room";
const MEMORY_FILE: &[u8] = b"memory";

/// Flags without which a node of release 0.4.0 assumes that the sender knows no cluster ids (8), does not
/// report amnesia (16) and takes no part in roll calls (64).
const CAPABILITY_FLAGS: u64 = 8 | 16 | 64;

/// Lower bound on the silence after which a node reports that it does not hear its leader, in milliseconds.
/// The bound allows for the age of the Raft thread's published view, from which the silence is computed.
const SILENCE_MIN_MS: u64 = 1000;

/// A node's description of itself, as sent in response to IDENTIFY.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeIdentity {
    /// Id and address with which the node runs. The id is 0 if the node has found out that it is a clone.
    pub own: PeerIdentity,
    /// The node's current Raft term.
    pub term: Term,
    /// Whether the node takes part in its cluster. Either it has not changed its address, or it has checked
    /// that it is not a clone.
    pub is_cleared: bool,
    /// Whether the node is the leader.
    pub leads: bool,
    /// Whether the node is the leader, or has heard from its leader within an election timeout.
    pub hears_leader: bool,
    /// Servers of the node's cluster. Empty if the node knows none.
    pub cluster: Configuration,
    /// Whether the node has amnesia.
    pub has_amnesia: bool,
    /// The node's record of its cluster id.
    pub record: Option<IdRecord>,
}

impl NodeIdentity {
    /// Returns the current identity of this running node.
    pub fn of(membership: &Membership, records: &NodeRecords) -> NodeIdentity {
        let view = records.view();
        let participation = membership.admissions.decisions().participation.clone();
        let mut own = membership.own().clone();
        if matches!(participation, Participation::Cloned(_)) {
            own.id = ServerId(0);
        }
        NodeIdentity {
            own,
            term: view.term,
            is_cleared: participation == Participation::Cleared,
            leads: view.state == ServerState::Leader,
            hears_leader: view.hears_leader(Time(clock_ms()), view.election_timeout_ms.max(SILENCE_MIN_MS)),
            cluster: membership.last_known(),
            has_amnesia: view.campaign_obstacle == Some(CampaignObstacle::Amnesia),
            record: membership.record(),
        }
    }

    /// Returns the identity of a node that has not started yet, and so has no Raft state.
    pub fn at_rest(own: PeerIdentity, cluster: Configuration, record: Option<IdRecord>) -> NodeIdentity {
        NodeIdentity {
            own,
            term: Term(0),
            is_cleared: false,
            leads: false,
            hears_leader: false,
            cluster,
            has_amnesia: false,
            record,
        }
    }

    /// Appends the response to IDENTIFY to `out`. `room_pages` is the size of the largest transaction that
    /// fits on the node's disk, and `pages_max` is the total size of the databases that fits into its memory.
    pub fn encode(&self, out: &mut BytesMut, room_pages: Option<u64>, pages_max: Option<u64>) {
        let mut identity = BytesMut::new();
        identity.put_u64_le(self.own.id.0);
        identity.put_u64_le(self.term.0);
        let flags = u64::from(self.is_cleared)
            + u64::from(self.leads) * 2
            + u64::from(self.hears_leader) * 4
            + u64::from(self.has_amnesia) * 32;
        identity.put_u64_le(flags | CAPABILITY_FLAGS);
        identity.put_text(self.own.address.as_bytes());
        identity.put_slice(&self.cluster.encode());
        let mut files = vec![(IDENTITY_FILE, identity)];
        if let Some(record) = &self.record {
            let mut text = BytesMut::new();
            text.put_text(record.to_string().as_bytes());
            files.push((CLUSTER_FILE, text));
        }
        files.extend(room_pages.map(|pages| (ROOM_FILE, BytesMut::from(&pages.to_le_bytes()[..]))));
        files.extend(pages_max.map(|pages| (MEMORY_FILE, BytesMut::from(&pages.to_le_bytes()[..]))));
        let entries: Vec<_> =
            files.iter().map(|(name, content)| FileEntry { name, size: content.len() as u64 }).collect();
        response::files_head(out, &entries).expect("a configuration is smaller than the largest frame");
        for (entry, (_, content)) in entries.iter().zip(&files) {
            response::file_head(out, *entry);
            out.put_slice(content);
        }
    }

    /// Decodes the named entries of a response to IDENTIFY. Returns `None` if they are malformed.
    pub fn decode(files: &[(Bytes, Bytes)]) -> Option<NodeIdentity> {
        let open = |name| files.iter().find(|file| file.0 == name).map(|file| Reader::new(file.1.clone()));
        let mut reader = open(IDENTITY_FILE)?;
        let id = ServerId(reader.u64().ok()?);
        let term = Term(reader.u64().ok()?);
        let flags = reader.u64().ok()?;
        let address = String::from_utf8(reader.text().ok()?.to_vec()).ok()?;
        let record = match open(CLUSTER_FILE) {
            Some(mut file) => Some(IdRecord::parse(&file.text().ok()?)?),
            None => None,
        };
        Some(NodeIdentity {
            own: PeerIdentity { id, address },
            term,
            is_cleared: flags & 1 != 0,
            leads: flags & 2 != 0,
            hears_leader: flags & 4 != 0,
            cluster: Configuration::decode(reader.take_all()).ok()?,
            has_amnesia: flags & 32 != 0,
            record,
        })
    }

    /// Whether this node's configuration contains `server`, with the same id and address.
    pub fn lists(&self, server: &PeerIdentity) -> bool {
        self.cluster.get(server.id).is_some_and(|listed| listed.address == server.address)
    }

    /// Returns this node's id, address and cluster id record, in the form that [`between_servers`] takes.
    pub fn holder(&self) -> ServerWithIdRecord<'_> {
        holder(&self.own, self.record.as_ref())
    }

    /// Compares the cluster ids of this node and `other`.
    pub fn compare_clusters(&self, other: &NodeIdentity) -> ClusterMatch {
        between_servers(self.holder(), other.holder())
    }

    /// Whether `other` belongs to this node's cluster. The cluster ids decide if they can, and otherwise the
    /// server lists do.
    pub fn is_related(&self, other: &NodeIdentity) -> bool {
        self.compare_clusters(other).is_same_or(|| self.agrees_with(&other.cluster))
    }

    /// Whether `other` has an outdated id of this node's cluster, and should adopt this node's id.
    pub fn supersedes(&self, other: &NodeIdentity) -> bool {
        let both = IdRecord::settled(self.record.as_ref()).zip(IdRecord::settled(other.record.as_ref()));
        self.compare_clusters(other) == ClusterMatch::Unknown
            && both.is_some_and(|(ours, theirs)| ours.is_newer_than(theirs))
    }

    /// Guesses whether `list` describes this node's cluster, from the servers that both lists share.
    pub fn agrees_with(&self, list: &Configuration) -> bool {
        lists_agree(self.cluster.ids_and_addresses(), list.ids_and_addresses())
    }

    /// Whether this node is the server `id` of the cluster to which `asker` belongs. If this node knows no
    /// cluster at all, a matching server id is enough.
    pub fn is_server(&self, id: ServerId, asker: &NodeIdentity) -> bool {
        let guess = || self.cluster.servers.is_empty() || asker.agrees_with(&self.cluster);
        self.own.id == id && self.compare_clusters(asker).is_same_or(guess)
    }
}

/// Returns the entry `room` of a response to IDENTIFY: the number of pages of the largest transaction that
/// fits on the node's disk.
pub fn decode_room_pages(files: &[(Bytes, Bytes)]) -> Option<u64> {
    Reader::new(files.iter().find(|file| file.0 == ROOM_FILE)?.1.clone()).u64().ok()
}

/// Returns the entry `memory` of a response to IDENTIFY: the number of pages that all databases together may
/// have.
pub fn decode_pages_max(files: &[(Bytes, Bytes)]) -> Option<u64> {
    Reader::new(files.iter().find(|file| file.0 == MEMORY_FILE)?.1.clone()).u64().ok()
}

/// Combines a server and its cluster id record into the form that [`between_servers`] takes.
pub fn holder<'a>(server: &'a PeerIdentity, record: Option<&'a IdRecord>) -> ServerWithIdRecord<'a> {
    ((server.id.0, &server.address), record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_has_the_flags_that_the_last_release_reads() {
        let own = PeerIdentity { id: ServerId(7), address: "a:1".into() };
        let at_rest = NodeIdentity::at_rest(own, Configuration::default(), None);
        for (node, flags) in [
            (NodeIdentity { is_cleared: true, leads: true, ..at_rest.clone() }, 0b101_1011),
            (NodeIdentity { hears_leader: true, has_amnesia: true, ..at_rest }, 0b111_1100),
        ] {
            let mut response = BytesMut::new();
            node.encode(&mut response, None, None);
            // The server id, the term and the flags.
            let start = [7, 0, flags].map(u64::to_le_bytes).concat();
            let position = response.windows(start.len()).position(|bytes| bytes == start).unwrap();
            let files = [(Bytes::from_static(IDENTITY_FILE), response.split_off(position).freeze())];
            assert_eq!(NodeIdentity::decode(&files), Some(node));
        }
    }
}
