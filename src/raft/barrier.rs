//! Appends barriers, which is dqlite's name for Raft's no-op log entries.
//!
//! A leader sometimes needs to commit an entry although no client is writing. A new leader does not know
//! which entries of earlier terms are committed until it has committed an entry of its own term, and cannot
//! serve reads before that (section 6.4 of the Raft dissertation). Likewise, a server that has lost data must
//! not vote until the other servers have committed a new entry, which proves that its forgotten votes cannot
//! decide an election any more (see [`amnesia`](super::amnesia)). In both cases the leader appends a barrier.
//! The barrier changes no database, but its commit proves that all entries before it are committed.

use super::Raft;
use super::output::Outputs;
use super::types::{Entry, EntryKind};
use bytes::Bytes;

/// Payload of a barrier entry: eight zero bytes, the same as C dqlite writes. No reader interprets the
/// payload.
static BARRIER_PAYLOAD: [u8; 8] = [0; 8];

impl Raft {
    /// Appends a barrier to the leader's log, requests the disk write, and sends the entry to the followers.
    pub(super) fn append_barrier(&mut self, out: &mut Outputs) {
        let payload = Bytes::from_static(&BARRIER_PAYLOAD);
        let appended =
            self.append_as_leader(vec![Entry { term: self.term, kind: EntryKind::Barrier, payload }]);
        out.push(appended.into_output());
        self.replicate(out);
    }
}
