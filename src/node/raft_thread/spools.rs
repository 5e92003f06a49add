//! Lets the network layer write an incoming Raft snapshot to a temporary file in the data directory.
//!
//! A snapshot can be too large to buffer in memory, so it is written to a file while it arrives. Such a file
//! is called a *spool*. The network layer (`net::receive`) only defines traits for spools, because it must
//! not depend on the storage layer (`store`), which creates the files. This module implements these traits
//! with the storage layer's types, and applies the node's current setting for snapshot compression to each
//! new file.

use crate::config::SHORT_ADDRESSES;
use crate::net::receive;
use crate::raft::SnapshotData;
use crate::store::{self, Compression};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Largest snapshot that a 32-bit process accepts without disk mode, in bytes. A larger snapshot could
/// exhaust the address space, which would abort the host application.
const SHORT_ADDRESSES_BYTES_MAX: u64 = 1 << 30;

/// Creates the temporary files for incoming snapshots, compressed or not as the node's setting says at that
/// moment.
pub struct NodeSpools {
    store: store::Spools,
    compression: Arc<AtomicBool>,
    has_disk_mode: bool,
}

impl NodeSpools {
    /// Wraps the store's spools. `compression` is shared with the node, which may change it at any time.
    pub fn new(store: store::Spools, compression: Arc<AtomicBool>, has_disk_mode: bool) -> NodeSpools {
        NodeSpools { store, compression, has_disk_mode }
    }
}

impl receive::SpoolSource for NodeSpools {
    fn begin(&self, size: u64) -> io::Result<Box<dyn receive::SnapshotSpool>> {
        if SHORT_ADDRESSES && !self.has_disk_mode && size > SHORT_ADDRESSES_BYTES_MAX {
            return Err(io::Error::other("a 32-bit node needs disk mode for more than 1 GiB of databases"));
        }
        Ok(Box::new(self.store.begin(size, Compression::when(self.compression.load(Ordering::Relaxed)))?))
    }
}

impl receive::SnapshotSpool for store::UnfinishedSpool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        store::UnfinishedSpool::write(self, bytes)
    }

    fn write_compressed(&mut self, bytes: &[u8], block: &[u8]) -> io::Result<()> {
        store::UnfinishedSpool::write_compressed(self, bytes, block)
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        store::UnfinishedSpool::finish(*self).map(SnapshotData::new)
    }
}
