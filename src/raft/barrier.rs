//! Barriers: entries without effect, whose commit proves that all entries before them are committed
//! (dissertation 6.4). Part of the core.

use super::Raft;
use super::output::Outputs;
use super::types::{Entry, EntryKind};
use bytes::Bytes;

/// Payload of a barrier entry, as C writes it. Readers ignore it.
static BARRIER_PAYLOAD: [u8; 8] = [0; 8];

impl Raft {
    /// Appends a barrier entry and replicates it.
    pub(super) fn append_barrier(&mut self, out: &mut Outputs) {
        let payload = Bytes::from_static(&BARRIER_PAYLOAD);
        let appended =
            self.append_as_leader(vec![Entry { term: self.term, kind: EntryKind::Barrier, payload }]);
        out.push(appended.into_output());
        self.replicate(out);
    }
}
