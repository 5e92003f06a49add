//! Frees disk space after a bulk load, by replacing the log with two copies of a compressed snapshot.
//!
//! After an import, the log holds all data uncompressed. An ordinary snapshot frees none of that space: the
//! log since the previous snapshot must stay, as the fallback in case the newest snapshot gets damaged. A
//! *compaction* uses a second copy of the snapshot as the fallback instead, so that the log can go. For
//! example, 3 GB of data that compress to a third take 3 GB as log, 4 GB as log and snapshot, and 2 GB as two
//! snapshots.
//!
//! The node requests a compaction when a bulk load has ended. The thread that writes snapshots then takes
//! these steps:
//!
//! 1. Unless the newest snapshot already contains the load, the thread compresses samples of the log to
//!    estimate the size of a snapshot. If two such snapshots would save space, the thread asks the node for a
//!    snapshot. Data that compresses badly thus stays in the log, and costs no further writes.
//! 2. The thread copies the snapshot's file under a later timestamp, and verifies the checksum meanwhile.
//! 3. Once the copy is durable, the thread removes the older snapshots and the log of the load.
//!
//! Nothing is removed before step 3, so the directory has a fallback at every moment. A compaction only saves
//! space, and is therefore not repeated after a failure or a restart.

use super::StoreEvent;
use super::file_names::{ClosedName, DataDirectoryListing, SnapshotName};
use super::snapshot;
use super::snapshot_writer::SnapshotWriter;
use crate::config::SNAPSHOTS_KEPT;
use crate::raft::Index;
use std::io;
use std::sync::atomic::Ordering;

/// Number of places at which the log is sampled.
const SAMPLES: u64 = 64;
/// Size of one sample in bytes, which is as far as LZ4 looks back for repetitions.
const SAMPLE_BYTES: usize = 64 << 10;
/// A compaction must free at least 1/8 of the space that the snapshots and the log take.
const SAVED_PART_MIN: u64 = 8;
/// An existing snapshot serves for a compaction if it lacks less log than 1/16 of the databases' size.
const UNCOVERED_PART_MAX: u64 = 16;

/// The argument of [`Store::compact`](super::Store::compact).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CompactionRequest {
    /// The last entry that may be removed from the log. The entry must be applied.
    pub through: Index,
    /// The uncompressed size of all databases in bytes.
    pub data_bytes: u64,
}

impl SnapshotWriter {
    /// Carries out a compaction if it saves space. If a snapshot is needed first, leaves the request in
    /// `self.compaction`, and must be called again after the next snapshot.
    pub(super) fn compact(&mut self, request: CompactionRequest) {
        self.compaction = None;
        // While files are damaged, their replacement decides what is removed.
        if self.replacement.is_some() {
            return;
        }
        if let Err(error) = self.try_compact(request)
            && !self.cancelled.load(Ordering::Relaxed)
        {
            tracing::warn!(%error, "cannot replace the log of a bulk load with a snapshot, so that log \
                    uses disk space until later snapshots replace it");
            self.scrub.hurry();
        }
    }

    fn try_compact(&mut self, request: CompactionRequest) -> io::Result<()> {
        let CompactionRequest { through, data_bytes } = request;
        let newest = self.snapshots.last_key_value().map(|(name, size)| (*name, *size));
        let mut used_bytes: u64 = self.snapshots.values().sum();
        let mut uncovered = Vec::new();
        // Without the lock, a listing could miss a segment that is being renamed.
        let names = self.names.lock();
        let closed = DataDirectoryListing::scan(&*self.fs, &self.dir)?.closed;
        drop(names);
        for segment in closed.into_iter().take_while(|segment| segment.last <= through) {
            let size = self.fs.size(&self.dir.join(segment.to_string()))?;
            used_bytes += size;
            if newest.is_none_or(|(name, _)| name.index < segment.last) {
                uncovered.push((segment, size));
            }
        }
        let uncovered_bytes: u64 = uncovered.iter().map(|(_, size)| size).sum();
        let recent = newest.filter(|_| uncovered_bytes <= data_bytes / UNCOVERED_PART_MAX);
        let snapshot_bytes = match recent {
            Some((_, size)) => size,
            None => data_bytes / 100 * self.compressed_percent(&uncovered, uncovered_bytes)?,
        };
        let saves_space = 2 * snapshot_bytes <= used_bytes - used_bytes / SAVED_PART_MIN;
        if !saves_space || self.is_nearly_full(snapshot_bytes) {
            return Ok(());
        }
        if let Some((name, _)) = recent {
            return self.replace_log_by_copy(name, through.min(name.index));
        }
        self.compaction = Some(request);
        (self.on_event)(StoreEvent::SnapshotNeeded { through });
        Ok(())
    }

    /// Estimates to how many percent of their size `segments` compress, from evenly spread samples. Each
    /// segment comes with its size, and `total_bytes` is the sum of these sizes.
    fn compressed_percent(&self, segments: &[(ClosedName, u64)], total_bytes: u64) -> io::Result<u64> {
        let mut sample = vec![0; SAMPLE_BYTES];
        let mut sampled_bytes = 0;
        let mut compressed_bytes = 0;
        let mut offset = 0;
        for (segment, size) in segments {
            while offset < *size {
                let file = self.fs.open_read(&self.dir.join(segment.to_string()))?;
                let length = file.read_at(&mut sample, offset)?;
                sampled_bytes += length as u64;
                compressed_bytes += lz4_flex::block::compress(&sample[..length]).len() as u64;
                offset += total_bytes.div_ceil(SAMPLES);
            }
            offset -= size;
        }
        Ok((100 * compressed_bytes).checked_div(sampled_bytes).unwrap_or(100))
    }

    /// Copies the snapshot `original`, and then removes all other snapshots and the log up to `through`.
    fn replace_log_by_copy(&mut self, original: SnapshotName, through: Index) -> io::Result<()> {
        let stored = snapshot::open(&*self.fs, &self.dir, original)?;
        let copy = self.name(&stored.point).map_err(io::Error::other)?;
        self.target(copy).copy_compressed(&stored).map_err(io::Error::other)?;
        self.note_snapshot(copy);
        self.remove_old_files(through, SNAPSHOTS_KEPT, 0);
        (self.on_event)(StoreEvent::Replaced { through: Index(self.first_index.get().0 - 1) });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::fs::Disk;
    use crate::store::snapshot_writer::tests::{Running, directory, listing, load, start};
    use std::sync::Arc;

    const REQUEST: CompactionRequest = CompactionRequest { through: Index(30), data_bytes: 30_000 };

    fn loaded() -> (tempfile::TempDir, Running) {
        let dir = directory();
        let mut running = start(Arc::new(Disk), dir.path());
        running.append_to(30);
        (dir, running)
    }

    #[test]
    fn two_equal_snapshots_replace_the_log_and_an_existing_snapshot_is_reused() {
        for has_snapshot in [false, true] {
            let (dir, mut running) = loaded();
            if has_snapshot {
                running.snapshot(30, 100);
            }
            running.store.compact(REQUEST);
            if !has_snapshot {
                assert_eq!(running.wait(), StoreEvent::SnapshotNeeded { through: Index(30) });
                running.snapshot(30, 100);
            }
            assert_eq!(running.wait(), StoreEvent::Replaced { through: Index(30) });
            let found = listing(dir.path());
            let content = |n: usize| std::fs::read(dir.path().join(found.snapshots[n].to_string())).unwrap();
            assert!(found.closed.is_empty() && content(0) == content(1));
            running.append_to(31);
            running.store.stop().unwrap();
            assert_eq!(load(dir.path()).next_index(), Index(32));
        }
    }

    #[test]
    fn a_damaged_snapshot_is_not_copied_and_the_log_stays() {
        let (dir, running) = loaded();
        running.snapshot(30, 100);
        let path = dir.path().join(listing(dir.path()).snapshots[0].to_string());
        let mut content = std::fs::read(&path).unwrap();
        *content.last_mut().unwrap() ^= 1;
        std::fs::write(path, content).unwrap();
        running.store.compact(REQUEST);
        assert!(matches!(running.wait(), StoreEvent::Damaged { .. }));
        let found = listing(dir.path());
        assert_eq!((found.snapshots.len(), found.closed[0].first), (1, Index(1)));
    }

    #[test]
    fn no_snapshot_is_requested_if_two_would_be_larger_than_the_log() {
        let (_dir, running) = loaded();
        running.store.compact(CompactionRequest { data_bytes: 30_000_000, ..REQUEST });
        running.store.scrub_soon();
        assert_eq!(running.wait(), StoreEvent::Scrubbed);
    }
}
