//! Adapter that stores the snapshots from connections of other servers.

use crate::net::receive;
use crate::raft::SnapshotData;
use crate::store::{self, Compression};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Spools of the store, with the compression setting of the node.
pub struct NodeSpools {
    store: store::Spools,
    compression: Arc<AtomicBool>,
}

impl NodeSpools {
    pub fn new(store: store::Spools, compression: Arc<AtomicBool>) -> NodeSpools {
        NodeSpools { store, compression }
    }
}

impl receive::SpoolSource for NodeSpools {
    fn begin(&self, size: u64) -> io::Result<Box<dyn receive::Spool>> {
        Ok(Box::new(self.store.begin(size, Compression::when(self.compression.load(Ordering::Relaxed)))?))
    }
}

impl receive::Spool for store::Spool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        store::Spool::write(self, bytes)
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        store::Spool::finish(*self).map(SnapshotData::new)
    }
}
