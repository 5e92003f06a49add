//! Lets the network layer write an incoming Raft snapshot to a temporary file in the data directory.
//!
//! A snapshot can be too large to buffer in memory, so it is written to a file while it arrives. Such a file
//! is called a *spool*. The network layer (`net::receive`) only defines traits for spools, because it must
//! not depend on the storage layer (`store`), which creates the files. This module implements these traits
//! with the storage layer's types, and applies the node's current setting for snapshot compression to each
//! new file.

use crate::net::receive;
use crate::raft::SnapshotData;
use crate::store::{self, Compression};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Creates the temporary files for incoming snapshots, compressed or not as the node's setting says at that
/// moment.
pub struct NodeSpools {
    store: store::Spools,
    compression: Arc<AtomicBool>,
}

impl NodeSpools {
    /// Wraps the store's spools. `compression` is shared with the node, which may change it at any time.
    pub fn new(store: store::Spools, compression: Arc<AtomicBool>) -> NodeSpools {
        NodeSpools { store, compression }
    }
}

impl receive::SpoolSource for NodeSpools {
    fn begin(&self, size: u64) -> io::Result<Box<dyn receive::SnapshotSpool>> {
        Ok(Box::new(self.store.begin(size, Compression::when(self.compression.load(Ordering::Relaxed)))?))
    }
}

impl receive::SnapshotSpool for store::UnfinishedSpool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        store::UnfinishedSpool::write(self, bytes)
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        store::UnfinishedSpool::finish(*self).map(SnapshotData::new)
    }
}
