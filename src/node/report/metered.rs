//! Wraps the readers and writers through which a snapshot passes, in order to count its bytes.
//!
//! The layers that move snapshots know nothing about [progress reports](super::progress). The wrappers here
//! forward every call unchanged, and add the number of bytes to the counter of a [`ByteMeter`].

use super::NodeRecords;
use super::progress::{ByteMeter, LoadPhase};
use crate::net::receive::{SnapshotSpool, SpoolSource};
use crate::raft::{SnapshotData, SnapshotSource};
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A reader that counts the bytes which it returns.
pub struct MeteredReader {
    /// The source of the bytes.
    pub inner: Box<dyn Read + Send>,
    /// The counter.
    pub done: Arc<AtomicU64>,
}

impl Read for MeteredReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let size = self.inner.read(out)?;
        self.done.fetch_add(size as u64, Ordering::Relaxed);
        Ok(size)
    }
}

/// A snapshot that counts the bytes which are read from it in order to send them.
pub struct MeteredSnapshot {
    /// The content.
    pub inner: SnapshotData,
    /// The counter.
    pub done: Arc<AtomicU64>,
}

impl SnapshotSource for MeteredSnapshot {
    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(MeteredReader { inner: self.inner.open()?, done: self.done.clone() }))
    }
}

/// Storage for incoming snapshots that reports each of them as [`LoadPhase::ReceivingSnapshot`].
pub struct MeteredSpools {
    /// The node's storage.
    pub inner: Arc<dyn SpoolSource>,
    /// The records in which the progress is reported.
    pub records: Arc<NodeRecords>,
}

impl SpoolSource for MeteredSpools {
    fn begin(&self, size: u64) -> io::Result<Box<dyn SnapshotSpool>> {
        let inner = self.inner.begin(size)?;
        self.records.note_snapshot_began();
        let meter = self.records.begin_loading(LoadPhase::ReceivingSnapshot, Arc::default(), size);
        Ok(Box::new(MeteredSpool { inner, meter }))
    }
}

struct MeteredSpool {
    inner: Box<dyn SnapshotSpool>,
    meter: Arc<ByteMeter>,
}

impl SnapshotSpool for MeteredSpool {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.inner.write(bytes)?;
        self.meter.done.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn write_compressed(&mut self, bytes: &[u8], block: &[u8]) -> io::Result<()> {
        self.inner.write_compressed(bytes, block)?;
        self.meter.done.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotData> {
        self.inner.finish()
    }
}
