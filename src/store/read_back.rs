//! Reads old Raft log entries back from the disk after they have been evicted from memory.
//!
//! A node keeps only its newest entries in memory. Older entries are needed again when a follower lags far
//! behind, when a client asks for the past changes of a database, and when a restarted node applies its log.
//! These reads have their own thread, `dqlite/read`, so that they neither delay writes to the log nor wait
//! for a snapshot to be written.
//!
//! # Finding an entry
//!
//! The log is split into files called *segments*. Only closed (completed) segments are read, because their
//! names tell which entries they contain. If the wanted entry is in the segment that is still being written,
//! that segment is closed first. This is rare, because evicted entries are usually older than the newest few
//! segments.
//!
//! A truncation of the log, a new snapshot or a snapshot from the leader may rename or remove a segment at
//! any time. If a file has disappeared, the directory is listed again. Callers request only durable entries.
//! But Raft may truncate the log and replace those entries while the read is in progress, so a caller must
//! compare the result with its current log.
//!
//! # Caching
//!
//! A segment is always read as a whole, because its checksums cover groups of entries. A follower receives
//! only one message's worth of entries at a time, and its next request probably continues in the same
//! segment, so the segment is cached. Followers at different positions each get their own cached segment. A
//! follower receives copies of the entries, so that a slow network transfer does not keep a whole segment in
//! memory.
//!
//! A node that applies its own log takes all remaining entries of a segment in one request, and drops them
//! soon. Such a read is therefore neither cached nor copied.

use super::configuration_file::PendingConfiguration;
use super::error::Error;
use super::file_names::{ClosedName, DataDirectoryListing};
use super::fs::Fs;
use super::position_files::{PendingCommitPosition, write_term_starts};
use super::queue::{DiskQueue, DiskRequest};
use super::segment::{FORMAT, Segment, entry_size};
use super::segment_buffers::SegmentBuffers;
use super::snapshot_writer::{FirstIndex, SnapshotJob, SnapshotJobs};
use crate::codec::Reader as Words;
use crate::config::{APPEND_BYTES_MAX, APPEND_ENTRIES_MAX};
use crate::raft::{Entry, Index, Term};
use bytes::Bytes;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

/// The cached segments, the buffers and the directory listing are dropped after this many milliseconds
/// without a read.
const READ_BACK_KEEP_MS: u64 = 1000;
/// The maximum number of cached segments: one for each follower in a cluster of five servers.
const READ_BACK_SEGMENTS_MAX: usize = 4;

/// Callback that receives the entries that were read. The callback runs on the read thread, so it must not
/// wait for the store.
pub type OnEntries = Box<dyn FnOnce(Result<Vec<Entry>, Error>) + Send>;

/// The number of searches for an entry before the entry counts as missing. The first search uses the cached
/// directory listing, and the second a fresh listing. The third follows the closing of the current segment.
/// The fourth covers a truncation or a snapshot that interfered.
const ATTEMPTS: usize = 4;

/// How many entries one read request returns at most.
#[derive(Clone, Copy)]
pub(super) enum Portion {
    /// The entries that fit in one message to a follower.
    Message,
    /// All entries up to the end of the segment.
    Segment,
}

/// A request to the read thread. Besides reading entries, that thread writes the small files whose
/// loss in a crash does no harm.
pub(super) enum ReadThreadRequest {
    /// Reads entries from `first` on, but none after `last`. All entries up to `last` must be durable.
    Entries { first: Index, last: Index, portion: Portion, reply: OnEntries },
    /// Drops the cache, because a truncation of the log was requested. This is early enough: new entries can
    /// replace the cached entries only after the truncation, and can be requested only after that.
    Forget,
    /// Writes the file `committed`. The read thread does this so that the disk thread is not delayed.
    Committed(Arc<PendingCommitPosition>),
    /// Writes the file `term-starts`, with the positions at which the terms in a snapshot started.
    TermStarts(Vec<(Index, Term)>),
    /// Writes the file `newest-configuration`.
    Configuration(Arc<PendingConfiguration>),
}

/// The durable entries of a segment that was read, starting at the index `first`.
struct CachedSegment {
    first: Index,
    entries: Vec<Entry>,
}

/// The state of the read thread.
pub(super) struct SegmentReader {
    fs: Arc<dyn Fs>,
    dir: PathBuf,
    queue: Arc<DiskQueue>,
    cancelled: Arc<AtomicBool>,
    first_index: FirstIndex,
    jobs: SnapshotJobs,
    /// The cached segments, least recently used first.
    cached: Vec<CachedSegment>,
    /// The closed segments at the time of the last directory listing. Listing the directory again for each
    /// segment of a long log would take quadratic time.
    listed: Vec<ClosedName>,
    buffers: SegmentBuffers,
}

impl SegmentReader {
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        dir: PathBuf,
        queue: Arc<DiskQueue>,
        cancelled: Arc<AtomicBool>,
        first_index: FirstIndex,
        jobs: SnapshotJobs,
    ) -> SegmentReader {
        SegmentReader {
            fs,
            dir,
            queue,
            cancelled,
            first_index,
            jobs,
            cached: Vec::new(),
            listed: Vec::new(),
            buffers: SegmentBuffers::default(),
        }
    }

    /// Serves requests until all senders are dropped.
    pub(super) fn run(mut self, requests: &Receiver<ReadThreadRequest>) {
        let keep_time = Duration::from_millis(READ_BACK_KEEP_MS);
        let mut read_at = Instant::now();
        loop {
            let request = match self.cached.is_empty() && self.listed.is_empty() {
                true => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
                false => requests.recv_timeout(keep_time.saturating_sub(read_at.elapsed())),
            };
            match request {
                Ok(ReadThreadRequest::Entries { first, last, portion, reply }) => {
                    let read = self.read_guarded(first, last, portion);
                    if matches!(read, Err(Error::Disk(_))) && first >= self.first_index.get() {
                        self.jobs.send(SnapshotJob::ScrubSoon);
                    }
                    reply(read);
                    read_at = Instant::now();
                }
                Ok(ReadThreadRequest::TermStarts(starts)) => write_term_starts(&*self.fs, &self.dir, &starts),
                Ok(ReadThreadRequest::Committed(position)) => position.write(&*self.fs, &self.dir),
                Ok(ReadThreadRequest::Configuration(newest)) => newest.write(&*self.fs, &self.dir),
                Ok(ReadThreadRequest::Forget) | Err(RecvTimeoutError::Timeout) => {
                    self.cached = Vec::new();
                    self.listed = Vec::new();
                    self.buffers = SegmentBuffers::default();
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn read_guarded(&mut self, first: Index, last: Index, portion: Portion) -> Result<Vec<Entry>, Error> {
        let read = || match portion {
            Portion::Message => self.read(first, last),
            Portion::Segment => {
                let mut segment = self.load(first, last)?;
                segment.entries.drain(..(first.0 - segment.first.0) as usize);
                Ok(segment.entries)
            }
        };
        catch_unwind(AssertUnwindSafe(read))
            .unwrap_or_else(|_| Err(Error::Disk("the read thread panicked".into())))
    }

    /// Returns entries from `first` up to at most `last`, through the cache. The result fits in one message,
    /// and does not extend beyond the segment that contains `first`.
    fn read(&mut self, first: Index, last: Index) -> Result<Vec<Entry>, Error> {
        let has_it = |cached: &CachedSegment| cached.first <= first && first < cached.next_index();
        let cached = match self.cached.iter().position(has_it) {
            Some(place) => self.cached.remove(place),
            None => {
                // A cached segment that ends just before `first` has been read to its end, and is not needed
                // any more.
                self.cached.retain(|cached| cached.next_index() != first);
                if self.cached.len() == READ_BACK_SEGMENTS_MAX {
                    self.cached.remove(0);
                }
                self.load(first, last)?
            }
        };
        let position = (first.0 - cached.first.0) as usize;
        let wanted =
            &cached.entries[position..cached.entries.len().min((last.0 - cached.first.0 + 1) as usize)];
        let wanted = &wanted[..count_for_a_message(wanted)];
        if cached.entries.len() == 1 {
            // An entry that has a segment of its own may be huge, so it is neither copied nor cached.
            return Ok(cached.entries);
        }
        let copy = |entry: &Entry| Entry { payload: Bytes::copy_from_slice(&entry.payload), ..entry.clone() };
        let entries = wanted.iter().map(copy).collect();
        self.cached.push(cached);
        Ok(entries)
    }

    /// Finds and reads the segment that contains `first`. Returns that segment's entries, except for those
    /// after `last`.
    fn load(&mut self, first: Index, last: Index) -> Result<CachedSegment, Error> {
        for attempt in 0..ATTEMPTS {
            if self.cancelled.load(Ordering::Relaxed) {
                return Err(Error::Closed);
            }
            if attempt > 1 {
                self.close_segment()?;
            }
            if attempt > 0 {
                let listing = DataDirectoryListing::scan(&*self.fs, &self.dir);
                let closed = listing.map_err(|e| Error::disk("list", &self.dir, &e))?.closed;
                if closed.first().is_some_and(|oldest| first < oldest.first) {
                    break;
                }
                self.listed = closed;
            }
            let holds_it = |name: &&ClosedName| name.first <= first && first <= name.last;
            let Some(name) = self.listed.iter().find(holds_it) else { continue };
            let path = self.dir.join(name.to_string());
            match self.buffers.read(&*self.fs, &path) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
                Err(e) => return Err(Error::disk("read", &path, &e)),
                Ok(bytes) => return self.parse(*name, bytes, first, last),
            }
        }
        Err(Error::Disk(format!("there is no entry {first} in {} any more", self.dir.display())))
    }

    fn parse(
        &self,
        name: ClosedName,
        bytes: Bytes,
        first: Index,
        last: Index,
    ) -> Result<CachedSegment, Error> {
        let damaged = |at: usize| Error::Disk(format!("read {name}: damaged at byte {at}"));
        if Words::new(bytes.clone()).u64() != Ok(FORMAT) {
            return Err(damaged(0));
        }
        let segment = Segment::parse(bytes);
        // A file with more entries than its name says has the content of another segment.
        let is_overlong = segment.count() > name.last.0 - name.first.0 + 1;
        if is_overlong || segment.count() <= first.0 - name.first.0 {
            return Err(damaged(segment.used));
        }
        let durable = (last.0 - name.first.0 + 1) as usize;
        Ok(CachedSegment { first: name.first, entries: segment.into_entries().take(durable).collect() })
    }

    /// Asks the disk thread to close the current segment, and waits until all segments are closed.
    fn close_segment(&self) -> Result<(), Error> {
        let (done, closed) = channel();
        self.queue.push(DiskRequest::CloseSegment { done })?;
        closed.recv().map_err(|_| Error::Closed)
    }
}

impl CachedSegment {
    fn next_index(&self) -> Index {
        Index(self.first.0 + self.entries.len() as u64)
    }
}

/// Returns how many of the first `entries` fit in one message to a follower. The result is at least 1.
fn count_for_a_message(entries: &[Entry]) -> usize {
    let mut size = 0;
    let fits = |entry: &&Entry| {
        size += entry_size(entry);
        size <= APPEND_BYTES_MAX
    };
    entries.iter().take(APPEND_ENTRIES_MAX).take_while(fits).count().max(1)
}

#[cfg(test)]
#[path = "read_back_test.rs"]
mod tests;
