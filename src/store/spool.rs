//! Writes a snapshot that is arriving from the leader to a temporary file in the data directory.
//!
//! A snapshot may be too large to buffer in memory, and the transfer may break off, so the existing log must
//! stay untouched until all of the snapshot is durable. [`Spools::begin`] creates an [`UnfinishedSpool`], to
//! which the receiver appends the content. [`UnfinishedSpool::finish`] syncs the file and yields a
//! [`Spooled`]. The file already has the encoding of a stored snapshot, so [installing](super::install) it
//! only takes a rename. Only one snapshot is received or installed at a time.
//!
//! The threads that receive the content may block on the disk. But the last owner of an unwanted file may be
//! the thread that runs Raft, which must never block. So dropping an `UnfinishedSpool` or a `Spooled` only
//! asks a background thread to remove the file. If the process crashes first, the next start removes the
//! file.

use super::fs::{Fs, temporary_path};
use super::snapshot::{Compression, ContentWriter, StoredContent, SyncingWriter};
use super::snapshot_writer::{SnapshotJob, SnapshotJobs};
use crate::raft::SnapshotSource;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// A counter that makes the names of the temporary files unique within the process.
static COUNT: AtomicU64 = AtomicU64::new(0);

/// A handle for receiving snapshots into one data directory. All clones share the limit of one snapshot at a
/// time.
#[derive(Clone)]
pub struct Spools(Arc<SpoolContext>);

struct SpoolContext {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    cancelled: Arc<AtomicBool>,
    /// Whether a snapshot is being received or installed. Cleared only when its temporary file has been
    /// renamed or removed.
    is_taken: AtomicBool,
    jobs: SnapshotJobs,
}

impl Spools {
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        cancelled: Arc<AtomicBool>,
        jobs: SnapshotJobs,
    ) -> Spools {
        Spools(Arc::new(SpoolContext { fs, dir, cancelled, is_taken: AtomicBool::new(false), jobs }))
    }

    /// Starts to receive a snapshot whose uncompressed content has `size` bytes. Fails with
    /// [`io::ErrorKind::WouldBlock`] while another snapshot is being received or installed.
    pub fn begin(&self, size: u64, compression: Compression) -> io::Result<UnfinishedSpool> {
        if self.0.is_taken.swap(true, Ordering::AcqRel) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = temporary_path(&self.0.dir, &format!("received-{number}"));
        let file = TemporaryFile { shared: Arc::clone(&self.0), path, is_there: AtomicBool::new(true) };
        let sink =
            SyncingWriter::create(&self.0.fs, &file.path, &self.0.cancelled).map_err(|e| file.failed(&e))?;
        let writer = ContentWriter::for_received(sink, compression, size).map_err(|e| file.failed(&e))?;
        Ok(UnfinishedSpool { writer, file })
    }

    /// Frees as much space as possible for the leader's next attempt, after a snapshot has not fitted. Does
    /// not wait.
    pub fn make_room(&self) {
        self.0.jobs.send(SnapshotJob::MakeRoom);
    }
}

/// The temporary file of a snapshot that is still being received.
pub struct UnfinishedSpool {
    writer: ContentWriter,
    file: TemporaryFile,
}

impl UnfinishedSpool {
    /// Appends the next part of the uncompressed content.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.writer.write_all(bytes).map_err(|e| self.file.failed(&e))
    }

    /// Like [`UnfinishedSpool::write`], for `bytes` that have arrived compressed as the LZ4 `block`.
    pub fn write_compressed(&mut self, bytes: &[u8], block: &[u8]) -> io::Result<()> {
        self.writer.write_compressed(bytes, block).map_err(|e| self.file.failed(&e))
    }

    /// Completes the file and makes it durable. Fails unless exactly the announced number of bytes was
    /// written.
    pub fn finish(self) -> io::Result<Spooled> {
        let UnfinishedSpool { writer, file } = self;
        let checksum = writer.finish().map_err(|e| file.failed(&e))?;
        let content = StoredContent::open(&*file.shared.fs, &file.path)?;
        Ok(Spooled { content, checksum, file })
    }
}

/// A completely received snapshot in a durable temporary file, ready to be installed.
pub struct Spooled {
    content: StoredContent,
    /// The checksum of the content, or `None` if the content is compressed and so has its own checksum.
    pub(super) checksum: Option<u64>,
    file: TemporaryFile,
}

impl Spooled {
    pub(super) fn path(&self) -> &Path {
        &self.file.path
    }

    /// Records that the temporary file was renamed or removed, so that dropping `self` does not try to remove
    /// it.
    pub(super) fn note_moved(&self) {
        self.file.is_there.store(false, Ordering::Release);
    }
}

impl SnapshotSource for Spooled {
    fn size(&self) -> u64 {
        self.content.size()
    }

    fn open(&self) -> io::Result<Box<dyn Read + Send>> {
        self.content.open()
    }
}

struct TemporaryFile {
    shared: Arc<SpoolContext>,
    path: PathBuf,
    is_there: AtomicBool,
}

impl TemporaryFile {
    fn failed(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("write {}: {error}", self.path.display()))
    }
}

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if !self.is_there.load(Ordering::Acquire) {
            self.shared.is_taken.store(false, Ordering::Release);
            return;
        }
        let file = FileToRemove { shared: Arc::clone(&self.shared), path: self.path.clone() };
        self.shared.jobs.send(SnapshotJob::Remove(file));
    }
}

/// Removes a temporary file when it is dropped, and then allows the next snapshot to be received.
pub(super) struct FileToRemove {
    shared: Arc<SpoolContext>,
    path: PathBuf,
}

impl Drop for FileToRemove {
    fn drop(&mut self) {
        let failure = self.shared.fs.remove(&self.path).err();
        if let Some(error) = failure.filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(path = %self.path.display(), %error, "cannot remove an unfinished file");
        }
        self.shared.is_taken.store(false, Ordering::Release);
    }
}

#[cfg(test)]
#[path = "spool_test.rs"]
mod tests;
