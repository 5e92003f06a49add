//! Identity of a running node, which it sends as the answer to IDENTIFY:
//!
//! ```text
//! u64 id, u64 term, u64 flags, text address, the servers as a configuration in the log
//! flags: 1 takes part in its cluster, 2 leads, 4 hears a leader
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use crate::codec::{Reader, Writer};
use crate::raft::{Configuration, Peer, Server, ServerId, Term};
use crate::wire::response::{self, FileEntry};

const FILE: &[u8] = b"identity";

/// Highest id that a program may have chosen by counting. Higher ones are hashes.
const COUNTED_ID_MAX: u64 = u32::MAX as u64;

/// Description that a node gives of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Id and address with which it runs. The id is 0 if it has found out that it is a copy.
    pub own: Peer,
    /// Its current term.
    pub term: Term,
    /// Whether it takes part in its cluster: it has not moved, or it has found no original.
    pub is_cleared: bool,
    /// Whether it leads.
    pub leads: bool,
    /// Whether it leads, or has heard a leader within an election timeout.
    pub hears_leader: bool,
    /// Servers of its cluster; empty if it knows none.
    pub cluster: Configuration,
}

impl Identity {
    /// Appends the response.
    pub fn encode(&self, out: &mut BytesMut) {
        let mut content = BytesMut::new();
        content.put_u64_le(self.own.id.0);
        content.put_u64_le(self.term.0);
        let flags = [self.is_cleared, self.leads, self.hears_leader].into_iter().zip([1, 2, 4]);
        content.put_u64_le(flags.map(|(is_set, bit)| u64::from(is_set) * bit).sum());
        content.put_text(self.own.address.as_bytes());
        content.put_slice(&self.cluster.encode());
        let file = FileEntry { name: FILE, size: content.len() as u64 };
        response::files_head(out, &[file]).expect("a configuration is smaller than the largest frame");
        response::file_head(out, file);
        out.put_slice(&content);
    }

    /// Decodes the content of the file.
    pub fn decode(content: Bytes) -> Option<Identity> {
        let mut reader = Reader::new(content);
        let (id, term, flags) = (reader.u64().ok()?, reader.u64().ok()?, reader.u64().ok()?);
        let address = String::from_utf8(reader.text().ok()?.to_vec()).ok()?;
        Some(Identity {
            own: Peer { id: ServerId(id), address },
            term: Term(term),
            is_cleared: flags & 1 != 0,
            leads: flags & 2 != 0,
            hears_leader: flags & 4 != 0,
            cluster: Configuration::decode(reader.take_all()).ok()?,
        })
    }

    /// Whether its cluster has this server at this address.
    pub fn lists(&self, server: &Peer) -> bool {
        self.cluster.get(server.id).is_some_and(|listed| listed.address == server.address)
    }

    /// Whether this node is the server `id` of `cluster`. A node that knows no cluster is believed.
    pub fn is_server(&self, id: ServerId, cluster: &Configuration) -> bool {
        self.own.id == id && (self.cluster.servers.is_empty() || is_same_cluster(&self.cluster, cluster))
    }
}

/// Whether two lists are those of one cluster, perhaps at different times. Clusters have no id, and many have
/// the same counted ids or a bootstrap id. So the lists must share another id, or two servers with their
/// addresses: one may have been left to another cluster.
pub fn is_same_cluster(one: &Configuration, other: &Configuration) -> bool {
    let is_unique = |id: ServerId| id.0 > COUNTED_ID_MAX && !crate::config::BOOTSTRAP_IDS.contains(&id.0);
    let is_shared = |own: &&Server| other.get(own.id).is_some_and(|server| server.address == own.address);
    let needed = one.servers.len().max(other.servers.len()).clamp(1, 2);
    one.servers.iter().any(|own| is_unique(own.id) && other.contains(own.id))
        || one.servers.iter().filter(is_shared).count() >= needed
}
