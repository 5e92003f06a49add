//! Runs the thread `dqlite/disk`, which carries out Raft's appends, votes and log truncations on the disk, in
//! the order in which they were requested.
//!
//! Every commit waits for a sync on this thread, and a sync costs about the same for one entry as for many.
//! So the thread uses *group commit*: all appends that were queued during the previous sync are written and
//! synced together. A request is acknowledged only when it is durable.
//!
//! # One batch at a time
//!
//! The log is split into files called *segments*. A segment is a sequence of *batches*, and each batch holds
//! one or more entries together with checksums that cover them. A group commit normally writes one batch. If
//! its entries do not fit in the current segment, it writes several batches. The next batch is written only
//! when the previous batch is durable.
//!
//! This lets a restart tell a harmless torn write from real damage. Only the last batch can be torn by a
//! crash. So if batch 5 is invalid and batch 6 is valid, batch 5 was once durable and has been damaged since.
//! If the two batches could be in flight together, a power failure could also tear batch 5 and keep batch 6.
//! A restart could then not tell whether acknowledged entries were lost.
//!
//! # Direct I/O
//!
//! The log is written in whole blocks, bypassing the page cache (`O_DIRECT` and `RWF_DSYNC`), because that is
//! faster. File systems without direct I/O get ordinary writes of the same blocks.
//!
//! A batch usually ends in the middle of a block. The rest of that block is filled with zeros, because
//! readers expect zeros after the last batch. The next write starts with the same block, and so writes the
//! end of the previous batch a second time. A power failure during this write cannot damage the previous
//! batch: we rely on the disk to leave each byte with either its old or its new value, and here the two
//! values are equal. Writes through the page cache rewrite whole blocks in the same way.
//!
//! # Errors
//!
//! After a failed write or sync, the content of the disk is unknown. Nothing is retried or written from then
//! on, and all later requests are refused.
//!
//! Running out of disk space, file descriptors or memory is different, because the durable content is still
//! known. The thread overwrites the partly written batch with zeros, and sends [`StoreEvent::Full`]. Further
//! appends are dropped until the caller has handled that event and calls `Store::resume`.

use super::aligned_buffer::{AlignedBuffer, BLOCK_SIZE};
use super::directory::set_amnesia_mark;
use super::dropped_log::keep_aside;
use super::error::{Error, Shortages, describe, is_shortage, synced};
use super::file_names::{ClosedName, DataDirectoryListing};
use super::fs::{Fs, remove_if_present};
use super::metadata::RaftMetadata;
use super::queue::{DiskQueue, DiskRequest, ReturnedLog, Taken, queued_size};
use super::scrub::LogSurvey;
use super::segment::{
    BATCH_HEADER_SIZE, FORMAT, HEADER_SIZE, batch_size, entry_size, fill_batch, fill_start_of_batch,
};
use super::segment_pool::{ClosingSegment, PoolContext, SPARE_SEGMENTS, SegmentPool, SpareSegment};
use super::snapshot_writer::SnapshotJobs;
use super::truncate::truncate;
use super::{OnEvent, StoreEvent};
use crate::config::{
    BATCH_ENTRIES_MAX, DISK_FULL_RETRY_MS, HOUSEKEEPING_PERIOD_MS, HUGE_PAGE_SIZE, LARGE_ALLOCATION,
};
use crate::raft::{Entry, Index, Seq};
use parking_lot::Mutex;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

/// The segment that is being appended to. It contains entries, unless the write of its first batch failed
/// because of a shortage.
struct CurrentSegment {
    spare: SpareSegment,
    /// The number of durable bytes, including the format number.
    used: u64,
    /// Index of the segment's first entry.
    first_index: Index,
}

impl CurrentSegment {
    fn is_used(&self) -> bool {
        self.used > HEADER_SIZE as u64
    }
}

/// The appends that are collected for the next group commit.
#[derive(Default)]
struct AppendGroup {
    entries: Vec<Entry>,
    /// One element for each append request: the number of `entries` up to the end of that request, the
    /// request's sequence number, and its size in bytes.
    requests: Vec<(usize, Seq, usize)>,
}

/// The state of the disk thread.
///
/// The thread uses direct I/O for speed. On ext4, an append of two blocks into a part of the file that was
/// filled with zeros in advance takes 175 us, of which 66 us are processor time. With the page cache and
/// `fdatasync`, it takes 208 us and 86 us (medians of interleaved runs on a virtual disk).
pub(super) struct LogWriter {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    names: Arc<Mutex<()>>,
    cancelled: Arc<AtomicBool>,
    /// Size of the current segment in bytes.
    segment_size: usize,
    metadata: RaftMetadata,
    segments: SegmentPool,
    current: Option<CurrentSegment>,
    /// Index of the next entry to be written.
    next_index: Index,
    group: AppendGroup,
    /// The buffer for the next write. Between two writes, it holds the used part of the segment's last block,
    /// which the next write must repeat. That applies only while the segment has room for more entries.
    blocks: AlignedBuffer,
    queue: Arc<DiskQueue>,
    on_event: Arc<OnEvent>,
    /// The highest sequence number that was reported as durable.
    acknowledged: Seq,
    /// Whether appends are dropped because of a shortage. [`DiskRequest::Resume`] clears this.
    dropping: bool,
    /// The number of shortages since the last successful write, for rate-limiting log messages.
    shortages: Shortages,
}

/// The settings, the shared handles and the initial state of the disk thread.
pub(super) struct WriterContext {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    /// The lock that a thread must hold while it renames or removes segments or snapshots. An open segment
    /// gets its indexes from the files before it, so two threads must not change those files at the same
    /// time.
    pub(super) names: Arc<Mutex<()>>,
    pub(super) metadata: RaftMetadata,
    pub(super) next_index: Index,
    pub(super) segment_size: usize,
    /// Set when the node stops, or when a change to the log has failed halfway. From then on, no thread waits
    /// for disk space, no snapshot gets its final name, and no old segment is removed.
    pub(super) cancelled: Arc<AtomicBool>,
    pub(super) jobs: SnapshotJobs,
}

impl LogWriter {
    pub(super) fn new(
        context: WriterContext,
        queue: Arc<DiskQueue>,
        on_event: Arc<OnEvent>,
    ) -> Result<LogWriter, Error> {
        let WriterContext { fs, dir, names, metadata, next_index, segment_size, cancelled, jobs } = context;
        let worker = PoolContext {
            fs: Arc::clone(&fs),
            dir: dir.clone(),
            segment_size,
            queue: Arc::clone(&queue),
            on_event: Arc::clone(&on_event),
            cancelled: Arc::clone(&cancelled),
            jobs,
        };
        let segments = SegmentPool::start(worker)?;
        let mut writer = LogWriter {
            fs,
            dir,
            names,
            cancelled,
            segment_size,
            metadata,
            segments,
            current: None,
            next_index,
            group: AppendGroup::default(),
            blocks: AlignedBuffer::default(),
            queue,
            on_event,
            acknowledged: Seq(0),
            dropping: false,
            shortages: Shortages::default(),
        };
        writer.complete_metadata()?;
        Ok(writer)
    }

    /// Carries out requests until the queue is closed, and then closes the log. This is the only place that
    /// sends [`StoreEvent::Failed`].
    pub(super) fn run(mut self) -> Result<(), Error> {
        let served = catch_unwind(AssertUnwindSafe(|| self.serve_all()))
            .unwrap_or_else(|_| Err(Error::Disk("the disk thread panicked".into())));
        if let Err(error) = &served {
            self.queue.abandon();
            tracing::error!(%error, "writing to the data directory failed, nothing more is written");
            let failed = StoreEvent::Failed { seq: self.acknowledged.next(), error: error.clone() };
            // The callback itself may have caused the panic, so guard against a second panic.
            let _ = catch_unwind(AssertUnwindSafe(|| (self.on_event)(failed)));
        }
        served
    }

    fn serve_all(&mut self) -> Result<(), Error> {
        let mut requests = Vec::new();
        loop {
            let idle = Duration::from_millis(HOUSEKEEPING_PERIOD_MS);
            if self.blocks.capacity() > LARGE_ALLOCATION && self.queue.stays_empty(idle) {
                self.blocks.shrink();
            }
            match self.queue.take(&mut requests) {
                Taken::Requests => {}
                Taken::End => return self.finish(),
                Taken::Abandoned => return Ok(()),
            }
            for request in requests.drain(..) {
                let was_lent = matches!(request, DiskRequest::Lend { .. });
                match self.serve(request) {
                    // A shortage gets here only if the node stopped while `retry` was waiting. Neither this
                    // request nor any later request was acknowledged, so they can be dropped.
                    Err(error) if error.is_shortage() => return self.finish(),
                    served => served?,
                }
                // If the store was dropped meanwhile, the installation of the snapshot may have been aborted.
                // The later requests assume that it succeeded, so they must not be written.
                if was_lent && self.queue.is_abandoned() {
                    return Ok(());
                }
            }
            self.flush()?;
            if let Some(error) = self.segments.failure() {
                return Err(error);
            }
        }
    }

    fn serve(&mut self, request: DiskRequest) -> Result<(), Error> {
        match request {
            DiskRequest::Append { first_index, entries, seq } => self.collect(first_index, entries, seq),
            DiskRequest::Vote { term, voted_for, seq } => {
                self.flush()?;
                let write =
                    |writer: &mut LogWriter| writer.metadata.write(&*writer.fs, &writer.dir, term, voted_for);
                self.retry(write)?;
                self.acknowledge(seq);
                self.complete_metadata()
            }
            DiskRequest::Amnesia { has_amnesia, seq } => {
                self.flush()?;
                self.retry(|writer| set_amnesia_mark(&*writer.fs, &writer.dir, has_amnesia))?;
                self.acknowledge(seq);
                Ok(())
            }
            DiskRequest::Truncate { from, seq } => {
                self.flush()?;
                self.retry(|writer| writer.truncate(from))?;
                self.acknowledge(seq);
                Ok(())
            }
            DiskRequest::KeepAside { path } => {
                self.flush()?;
                self.retry(|writer| writer.keep_aside(&path))
            }
            DiskRequest::Resume => {
                self.flush()?;
                self.dropping = false;
                Ok(())
            }
            DiskRequest::CloseSegment { done } => {
                self.flush()?;
                self.close_current();
                self.segments.notify(done);
                Ok(())
            }
            DiskRequest::Survey { reply } => {
                self.flush()?;
                reply(self.survey()?);
                Ok(())
            }
            DiskRequest::Lend { granted, returned } => {
                self.flush()?;
                self.lend(&granted, &returned)
            }
        }
    }

    fn survey(&mut self) -> Result<LogSurvey, Error> {
        if let Some(reason) = self.metadata.find_damage(&*self.fs, &self.dir) {
            let RaftMetadata { term, voted_for, .. } = self.metadata;
            for _ in super::metadata::NAMES {
                self.retry(|writer| writer.metadata.write(&*writer.fs, &writer.dir, term, voted_for))?;
            }
            (self.on_event)(StoreEvent::Damaged { reason, is_replaced: true });
        }
        self.close_current();
        self.segments.wait_until_closed()?;
        let closed = DataDirectoryListing::scan(&*self.fs, &self.dir).ok().map(|listing| listing.closed);
        Ok(LogSurvey { closed, next_index: self.next_index })
    }

    /// Makes sure that both metadata files exist, so that a vote on a full disk can overwrite the older file.
    fn complete_metadata(&mut self) -> Result<(), Error> {
        match self.metadata.complete(&*self.fs, &self.dir) {
            Err(error) if error.is_shortage() => {
                tracing::warn!(%error, "cannot reserve disk space for recording this node's next vote");
                Ok(())
            }
            completed => completed,
        }
    }

    /// Runs `action` for a request that must not be dropped, and retries it during a shortage of space, file
    /// descriptors or memory. Returns the shortage as an error only if the node stops.
    fn retry(&mut self, mut action: impl FnMut(&mut LogWriter) -> Result<(), Error>) -> Result<(), Error> {
        let delay = Duration::from_millis(DISK_FULL_RETRY_MS);
        let mut shortages = Shortages::default();
        loop {
            match action(self) {
                Err(error) if error.is_shortage() => {
                    if shortages.count() {
                        tracing::warn!(%error, "cannot write to the data directory, trying again");
                    }
                    if !self.queue.wait_to_retry(delay) {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Adds an append request to the group, or drops the request while `dropping` is set. Fails if
    /// `first_index` does not continue the log.
    fn collect(&mut self, first_index: Index, mut entries: Vec<Entry>, seq: Seq) -> Result<(), Error> {
        if self.dropping {
            self.queue.release(queued_size(&entries));
            return Ok(());
        }
        let expected = Index(self.next_index.0 + self.group.entries.len() as u64);
        if first_index != expected {
            return Err(Error::Disk(format!(
                "append at index {first_index}, but the log ends before {expected}"
            )));
        }
        let bytes = queued_size(&entries);
        self.group.entries.append(&mut entries);
        self.group.requests.push((self.group.entries.len(), seq, bytes));
        Ok(())
    }

    /// Writes the group durably, and acknowledges each request as soon as all its entries are durable.
    fn flush(&mut self) -> Result<(), Error> {
        let group = std::mem::take(&mut self.group);
        let mut written = 0;
        let mut reported = 0;
        while reported < group.requests.len() {
            if written < group.entries.len() {
                let begin = Instant::now();
                let batch = self.write_batch(&group.entries[written..]);
                self.queue.note_write(begin.elapsed());
                match batch {
                    Ok(count) => written += count,
                    Err(error) if error.is_shortage() => {
                        self.drop_appends(&group.requests[reported..], error);
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
            let durable = group.requests[reported..].iter().take_while(|(end, ..)| *end <= written);
            let mut last = None;
            let mut bytes = 0;
            for (_, seq, size) in durable {
                last = Some(*seq);
                bytes += size;
                reported += 1;
            }
            self.queue.release(bytes);
            if let Some(seq) = last {
                self.acknowledge(seq);
            }
        }
        // Put the vectors back to reuse their memory.
        self.group = group;
        self.group.entries.clear();
        self.group.requests.clear();
        Ok(())
    }

    /// Drops `requests` after a shortage has prevented the first of them from being written, and sends
    /// [`StoreEvent::Full`].
    fn drop_appends(&mut self, requests: &[(usize, Seq, usize)], error: Error) {
        self.dropping = true;
        self.queue.release(requests.iter().map(|(.., size)| size).sum());
        if let Some((_, seq, _)) = requests.first() {
            if self.shortages.count() {
                tracing::warn!(%error, "cannot append to the log, so this node neither stores nor \
                    acknowledges new entries until there is space");
            }
            let stored = Index(self.next_index.0 - 1);
            (self.on_event)(StoreEvent::Full { seq: *seq, stored, error });
        }
    }

    /// Durably writes one batch with as many of `entries` as fit in a segment, and returns their number.
    ///
    /// An entry that is larger than a segment gets a batch and a segment of its own, and is copied and
    /// written piece by piece. A crash between two pieces leaves a torn batch, just as a crash within one
    /// write does.
    fn write_batch(&mut self, entries: &[Entry]) -> Result<usize, Error> {
        let (mut current, count) = self.make_room(entries)?;
        let entries = &entries[..count];
        let rest = match self.buffer_batch(entries) {
            Ok(rest) => rest,
            Err(e) => {
                let error = Error::disk("write", &self.path_of(&current.spare), &e);
                self.current = Some(current);
                return Err(error);
            }
        };
        let size = self.blocks.len();
        self.blocks.pad();
        let start = first_block(current.used);
        let written = match rest {
            [] => self.segments.write(&mut current.spare, self.blocks.as_slice(), start),
            rest => self.segments.write_in_pieces(&mut current.spare, self.blocks.as_slice(), rest),
        };
        if let Err(e) = written {
            let error = Error::disk("write", &self.path_of(&current.spare), &e);
            if error.is_shortage() {
                self.undo_write(current)?;
            }
            return Err(error);
        }
        self.shortages = Shortages::default();
        current.used = start + (size + rest.len()) as u64;
        self.blocks.keep(first_block(size as u64) as usize..size);
        self.next_index = Index(self.next_index.0 + count as u64);
        self.current = Some(current);
        if self.blocks.capacity() > (2 * self.segment_size).max(HUGE_PAGE_SIZE) {
            self.blocks.shrink();
        }
        Ok(count)
    }

    /// Encodes a batch into `blocks`, but buffers no more than the size of a segment. Returns the payload
    /// bytes that did not fit, which is empty unless a single entry is larger than a segment.
    fn buffer_batch<'a>(&mut self, entries: &'a [Entry]) -> io::Result<&'a [u8]> {
        let size = batch_size(entries);
        let room = self.segment_size.next_multiple_of(BLOCK_SIZE) - self.blocks.len();
        if size > room {
            return Ok(fill_start_of_batch(self.blocks.extend(room)?, &entries[0], self.next_index));
        }
        fill_batch(self.blocks.extend(size)?, entries, Some(self.next_index));
        Ok(&[])
    }

    /// Removes the traces of a write that failed because of a shortage, so that the segment contains only its
    /// durable entries.
    ///
    /// Overwriting the traces with zeros normally needs no space, because the blocks exist. On a
    /// copy-on-write file system, it may fail. The segment is then closed, or removed if it has no entries,
    /// before another segment is written, because only the last segment may have a torn end.
    fn undo_write(&mut self, mut current: CurrentSegment) -> Result<(), Error> {
        current.spare.filled = current.spare.filled.min(self.segment_size as u64);
        let CurrentSegment { spare, used, .. } = &current;
        let size = self.segment_size as u64;
        let start = first_block(*used);
        let durable = (used - start) as usize;
        self.blocks.as_mut_slice()[durable..].fill(0);
        let dirty = (self.blocks.len() as u64).min(size.saturating_sub(start)) as usize;
        let cleaned = (spare.file.set_len(size))
            .and_then(|()| spare.file.write_at(&self.blocks.as_slice()[..dirty], start))
            .and_then(|()| synced(spare.file.sync()));
        self.blocks.keep(0..durable);
        let path = self.path_of(spare);
        match cleaned {
            Ok(()) => {
                self.current = Some(current);
                Ok(())
            }
            Err(e) if !is_shortage(&e) => Err(Error::disk("clean", &path, &e)),
            Err(_) if current.is_used() => {
                self.current = Some(current);
                self.close_current();
                self.segments.wait_until_closed()
            }
            Err(_) => {
                let removed = self.fs.remove(&path).and_then(|()| synced(self.fs.sync_dir(&self.dir)));
                removed.map_err(|e| Error::Disk(describe("remove", &path, &e)))
            }
        }
    }

    fn path_of(&self, spare: &SpareSegment) -> PathBuf {
        self.dir.join(spare.name.to_string())
    }

    /// Returns a segment with room for at least the first of `entries`, and the number of entries that fit.
    /// An entry that is larger than a segment gets a fresh segment, which then grows beyond its usual size.
    fn make_room(&mut self, entries: &[Entry]) -> Result<(CurrentSegment, usize), Error> {
        if let Some(current) = &self.current {
            let count = self.count_that_fits(current.used, entries);
            if count == 0 && current.is_used() {
                self.close_current();
            } else if let Some(current) = self.current.take() {
                return Ok((current, count.max(1)));
            }
        }
        self.blocks.keep(0..0);
        let header = self.blocks.extend(HEADER_SIZE).map_err(|e| Error::disk("write", &self.dir, &e))?;
        header.copy_from_slice(&FORMAT.to_le_bytes());
        let mut spare = self.segments.take()?;
        // Skip spare segments that somebody has deleted. Only those that were already prepared can be
        // affected, and there are at most `SPARE_SEGMENTS + 1` of them.
        for _ in 0..=SPARE_SEGMENTS {
            if self.fs.size(&self.path_of(&spare)).is_err_and(|e| e.kind() == io::ErrorKind::NotFound) {
                spare = self.segments.take()?;
            }
        }
        self.segment_size = spare.size;
        let used = HEADER_SIZE as u64;
        // The name `open-N` gives no index. Record the first index, so that a restart notices if the file
        // before this segment is missing.
        spare.file.note_first_index(self.next_index);
        let current = CurrentSegment { spare, used, first_index: self.next_index };
        let count = self.count_that_fits(used, entries);
        Ok((current, count.max(1)))
    }

    fn count_that_fits(&self, used: u64, entries: &[Entry]) -> usize {
        let used = used as usize + BATCH_HEADER_SIZE;
        let Some(mut room) = self.segment_size.checked_sub(used) else { return 0 };
        let fits = |entry: &&Entry| match room.checked_sub(entry_size(entry)) {
            Some(rest) => {
                room = rest;
                true
            }
            None => false,
        };
        entries.iter().take(BATCH_ENTRIES_MAX as usize).take_while(fits).count()
    }

    /// Passes the current segment, if any, to the segment thread to be closed. Does not wait.
    fn close_current(&mut self) {
        if let Some(current) = self.current.take() {
            let closed = ClosedName::new(current.first_index, Index(self.next_index.0 - 1));
            let closed = current.is_used().then_some(closed);
            self.segments.close(ClosingSegment { spare: current.spare, used: current.used, closed });
        }
    }

    fn truncate(&mut self, from: Index) -> Result<(), Error> {
        if from >= self.next_index {
            return Ok(());
        }
        self.close_current();
        self.segments.wait_until_closed()?;
        let _names = self.names.lock();
        if let Err(error) = truncate(&*self.fs, &self.dir, from, &self.segments) {
            if !error.is_shortage() {
                // The failure may have left a segment under the name `open-N`. Allow no further snapshot,
                // because a restart would take that segment for the continuation of the newer snapshot.
                self.cancelled.store(true, Ordering::Relaxed);
            }
            return Err(error);
        }
        self.next_index = from;
        Ok(())
    }

    fn keep_aside(&mut self, path: &Path) -> Result<(), Error> {
        self.close_current();
        self.segments.wait_until_closed()?;
        let _names = self.names.lock();
        keep_aside(&*self.fs, &self.dir, path, self.metadata.term)
    }

    /// Closes all segments, lends the log to the snapshot thread for an installation, and waits until the log
    /// is handed back.
    fn lend(
        &mut self,
        granted: &Sender<()>,
        returned: &Receiver<Result<ReturnedLog, Error>>,
    ) -> Result<(), Error> {
        self.close_current();
        self.segments.wait_until_closed()?;
        // If the snapshot thread has exited, the following `recv` fails.
        let _ = granted.send(());
        let lost = |_| Error::Disk("the snapshot thread ended while it was changing the log".into());
        match returned.recv().map_err(lost)?? {
            ReturnedLog::Unchanged => {}
            ReturnedLog::Emptied { next_index } => self.next_index = next_index,
        }
        Ok(())
    }

    fn acknowledge(&mut self, seq: Seq) {
        self.acknowledged = self.acknowledged.max(seq);
        (self.on_event)(StoreEvent::Persisted { seq });
    }

    /// Closes the log at a clean stop, and removes the spare segments, so that no open segment is left.
    fn finish(&mut self) -> Result<(), Error> {
        self.close_current();
        let spares = self.segments.stop();
        if let Some(error) = self.segments.failure() {
            return Err(error);
        }
        for spare in spares {
            let path = self.dir.join(spare.name.to_string());
            remove_if_present(&*self.fs, &path).map_err(|e| Error::disk("remove", &path, &e))?;
        }
        self.fs.sync_dir(&self.dir).map_err(|e| Error::disk("sync", &self.dir, &e))
    }
}

/// Returns the offset of the block in which the next write starts, given the `used` bytes of the segment.
fn first_block(used: u64) -> u64 {
    used - used % BLOCK_SIZE as u64
}

#[cfg(test)]
#[path = "writer_test.rs"]
mod tests;
