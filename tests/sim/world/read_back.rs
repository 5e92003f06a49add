//! Entries that have left memory and are read back from the disk of their server.

use super::World;
use crate::settings::id_of;
use bytes::Bytes;
use dqlite::internals::node::replica;
use dqlite::internals::raft::{Entry, Index, ServerId, ServerState};

impl World {
    /// Returns entries to a server that has read them from its disk, to apply them or for a follower. The
    /// read may also fail or return wrong entries.
    pub(super) fn entries_read(&mut self, node: usize, to: ServerId, (first, last): (Index, Index)) {
        let count = self.random.between(1, last.0 - first.0 + 1);
        let disk = &self.nodes[node].disk;
        let mut entries: Vec<Entry> =
            (first.0..first.0 + count).map_while(|i| disk.entry(i).cloned()).collect();
        let leads = self.nodes[node].state == ServerState::Leader;
        if entries.is_empty() {
            self.count("read back what was dropped");
        } else if !self.recovering && self.random.permille(self.settings.bad_reads) {
            self.count("read back failed");
            entries.clear();
        } else if !self.recovering && self.random.permille(self.settings.bad_reads) {
            self.count("read back something else");
            let number = self.random.between(0, entries.len() as u64 - 1) as usize;
            entries[number].term = entries[number].term.next();
            entries[number].payload = Bytes::from_static(b"another ");
        } else if to == id_of(node) {
            self.count("read back to be applied");
        } else {
            self.count(if leads { "read back" } else { "read back for nobody" });
        }
        self.handle(node, replica::ReplicaEvent::EntriesRead { to, entries });
    }
}
