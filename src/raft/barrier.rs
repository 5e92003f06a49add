//! Appends barriers, which is dqlite's name for Raft's no-op log entries.
//!
//! A barrier changes no database. A leader appends a barrier when it needs to commit a new entry even if no
//! client is writing. There are two such cases:
//!
//! * **The leader has just been elected.** It cannot serve reads until it knows which entries of earlier
//!   terms are committed (section 6.4 of the Raft dissertation). Committing a barrier settles that question,
//!   because all entries before a committed entry are committed too.
//! * **A follower has restarted after losing its data.** The follower has forgotten its votes, so it could
//!   vote twice in one term and help to elect two leaders. It therefore does not vote until the other servers
//!   have committed an entry that was appended after its restart ([`amnesia`](super::amnesia) proves that
//!   this is enough). Without a barrier, an idle cluster would never commit such an entry.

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
