//! Runs the thread `dqlite/snap`, which writes snapshots and then removes the old snapshots and log files
//! that are no longer needed.
//!
//! Without snapshots, the Raft log would grow forever. Writing a snapshot can take a long time, so it must
//! not happen on the disk thread, which appends to the log. The snapshot thread executes its jobs one after
//! another. Besides writing snapshots, it opens them for transfer to followers, [installs](super::install)
//! snapshots from a leader, and [checks the files for damage](super::scrub).
//!
//! The two threads share the directory as follows. The snapshot thread owns the snapshot files and the
//! *segments* (the files of the log) that the newest snapshot covers; the disk thread never changes those.
//! The snapshot thread changes the rest of the log only during an installation, while the disk thread is
//! paused.
//!
//! # Writing a snapshot
//!
//! The steps are: close the current segment, write the content under a temporary name, write the `.meta` file
//! with the configuration, rename the content, remove old snapshots, and remove old segments. Each step is
//! durable before the next, so nothing is removed before the snapshot that replaces it is complete.
//!
//! A removed snapshot's file is kept open and truncated in small steps. Otherwise the file system would free
//! all its blocks at once, and writes to the log would stall meanwhile.
//!
//! # What is kept
//!
//! Normally two snapshots are kept, together with all of the log after the older snapshot. If the newest
//! snapshot is damaged, a repair can then rebuild the same state from the older snapshot and the log. For the
//! same reason, the whole log is kept while there is only one snapshot. For example, with snapshots at the
//! indexes 1000 and 2000, a new snapshot at 3000 removes the snapshot at 1000 and the segments that end at or
//! before 2000. More of the log is kept if the caller asks for it, or if a lagging follower still needs it.
//! After a bulk load, a [compaction](super::compaction) makes both snapshots equal, so that no old log stays.
//!
//! On a full disk, only the newest snapshot and the log after it are kept. Otherwise the old files could keep
//! the disk full forever: no entry could be written, so no further snapshot would become due, so nothing
//! would be removed. The same files are removed if a snapshot from the leader does not fit beside them.

use super::compaction::CompactionRequest;
use super::directory::DataDirectoryLock;
use super::error::{Error, Shortages, is_shortage};
use super::file_names::{DataDirectoryListing, SnapshotName};
use super::fs::{Fs, WritableFile, remove_if_present};
use super::install::Install;
use super::queue::{DiskQueue, ReturnedLog};
use super::recover_rejoin::GiveUpJob;
use super::replacement::PendingReplacement;
use super::scrub::{LogSurvey, Scrub};
use super::segment_pool::SMALL_SEGMENT_BYTES;
use super::snapshot::{self, Compression, SnapshotContent, StoredSnapshot};
use super::spool::FileToRemove;
use super::{OnEvent, StoreEvent};
use crate::config::{DISK_FULL_RETRY_MS, SNAPSHOT_SPACE_LEFT, SNAPSHOT_SYNC_BYTES, SNAPSHOTS_KEPT};
use crate::raft::{Index, SnapshotPoint};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Interval in milliseconds at which the free space is checked after a snapshot has failed for lack of space.
/// The interval is short so that space that an operator frees goes to the snapshot, which frees even more,
/// before new writes take that space.
const SNAPSHOT_SPACE_CHECK_MS: u64 = 20;
/// Interval in milliseconds at which a snapshot is requested again while the disk is full, or while file
/// descriptors or memory are short.
const SNAPSHOT_RETRY_MS: u64 = 1000;

/// On a full disk, this many bytes of closed segments are worth a snapshot of any size.
const FREED_BYTES_MIN: u64 = SMALL_SEGMENT_BYTES as u64 / 2;

/// The maximum number of steps in which a removed snapshot is shrunk. Each step costs a sync, and other jobs
/// wait meanwhile.
const FREE_STEPS_MAX: u64 = 128;

/// The argument of [`Store::store_snapshot`](super::Store::store_snapshot).
pub struct SnapshotRequest {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// The content of all databases at `point`.
    pub content: Box<dyn SnapshotContent>,
    /// The number of entries up to the snapshot's index that should stay in the log, for followers that lag
    /// behind.
    pub trailing: u64,
    /// The encoding in which the content is stored.
    pub compression: Compression,
}

/// Callback that receives an opened snapshot. The callback runs on the snapshot thread, so it must not wait
/// for the store.
pub type OnOpen = Box<dyn FnOnce(Result<StoredSnapshot, Error>) + Send>;

/// A job for the snapshot thread.
pub(super) enum SnapshotJob {
    Store {
        request: SnapshotRequest,
        /// Receives a message when all segments that were written before this request are closed.
        closed: Receiver<()>,
    },
    /// Stores a snapshot that is ahead of the log. The channels are those of [`Install`].
    StoreInPlaceOfLog {
        request: SnapshotRequest,
        granted: Receiver<()>,
        returned: Sender<Result<ReturnedLog, Error>>,
    },
    Install(Install),
    GiveUp(Box<GiveUpJob>),
    Open {
        index: Index,
        reply: OnOpen,
    },
    /// Removes a temporary file. Dropping the `FileToRemove` does the removal.
    Remove(FileToRemove),
    /// The disk is full: removes everything but the newest snapshot and the log after it.
    FreeSpace,
    /// A snapshot from the leader has not fitted: frees space as on a full disk.
    MakeRoom,
    /// A snapshot would not fit in `free` bytes. Watches the free space as if a snapshot had just failed, and
    /// reports when more is available.
    AwaitSpace {
        free: u64,
    },
    /// Replaces the log up to the entry `index` by a snapshot (see `replacement`).
    RemoveLog {
        index: Index,
        closed: Receiver<()>,
    },
    Compact {
        request: CompactionRequest,
        closed: Receiver<()>,
    },
    ScrubEvery(Duration),
    ScrubEarly,
    ScrubSoon,
    Surveyed(LogSurvey),
}

/// A handle through which any thread can send jobs to the snapshot thread.
#[derive(Clone)]
pub(super) struct SnapshotJobs(Arc<Mutex<Option<Sender<SnapshotJob>>>>);

impl SnapshotJobs {
    pub(super) fn new() -> (SnapshotJobs, Receiver<SnapshotJob>) {
        let (sender, receiver) = channel();
        (SnapshotJobs(Arc::new(Mutex::new(Some(sender)))), receiver)
    }

    /// Sends a job. If the store has stopped, the job is dropped.
    pub(super) fn send(&self, job: SnapshotJob) {
        self.send_after(|| {}, job);
    }

    /// Calls `queue_elsewhere` and sends `job`, both under one lock. If `queue_elsewhere` queues a matching
    /// request for the disk thread, the two threads see all such pairs in the same order.
    pub(super) fn send_after(&self, queue_elsewhere: impl FnOnce(), job: SnapshotJob) {
        let sender = self.0.lock();
        queue_elsewhere();
        if let Some(sender) = &*sender {
            // The snapshot thread runs as long as this sender exists, so sending cannot fail.
            let _ = sender.send(job);
        }
    }

    /// Stops accepting jobs. The snapshot thread exits after the jobs that are already queued.
    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}

/// The index of the oldest entry on disk, shared between threads. The snapshot thread raises it when it
/// removes segments.
#[derive(Clone)]
pub(super) struct FirstIndex(Arc<AtomicU64>);

impl FirstIndex {
    pub(super) fn new(index: Index) -> FirstIndex {
        FirstIndex(Arc::new(index.0.into()))
    }

    pub(super) fn get(&self) -> Index {
        Index(self.0.load(Ordering::Relaxed))
    }

    /// Sets the index to 1, because the log starts again from its beginning.
    pub(super) fn reset(&self) {
        self.0.store(1, Ordering::Relaxed);
    }

    /// Raises the index to `index`. Does nothing if the index is already higher.
    pub(super) fn raise(&self, index: Index) {
        self.0.fetch_max(index.0, Ordering::Relaxed);
    }
}

/// The state of the snapshot thread.
pub(super) struct SnapshotWriter {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) names: Arc<Mutex<()>>,
    pub(super) on_event: Arc<OnEvent>,
    /// When this is set, the writing of a snapshot and the removal of old segments are aborted.
    pub(super) cancelled: Arc<AtomicBool>,
    /// If the last snapshot failed for lack of space, the number of bytes that were free when it started.
    /// `Some(0)` if it failed for lack of file descriptors or memory.
    pub(super) space_at_failure: Option<u64>,
    /// The index after which a follower still needs the log, or `u64::MAX` if no follower does.
    pub(super) needed_after: Arc<AtomicU64>,
    /// Whether the disk is full: true from [`StoreEvent::SpaceLow`] until [`StoreEvent::SpaceBack`].
    pub(super) is_full: Arc<AtomicBool>,
    /// The request queue of the disk thread.
    pub(super) queue: Arc<DiskQueue>,
    pub(super) jobs: SnapshotJobs,
    pub(super) lock: Arc<DataDirectoryLock>,
    /// The snapshots that should exist in the directory, each with the size of its content file in bytes. The
    /// scrub compares the directory with this map.
    pub(super) snapshots: BTreeMap<SnapshotName, u64>,
    pub(super) first_index: FirstIndex,
    pub(super) scrub: Scrub,
    pub(super) replacement: Option<PendingReplacement>,
    /// The compaction that is waiting for its snapshot.
    pub(super) compaction: Option<CompactionRequest>,
}

impl SnapshotWriter {
    /// Executes jobs until [`SnapshotJobs::close`] is called and the queue is empty.
    pub(super) fn run(mut self, jobs: &Receiver<SnapshotJob>) {
        while let Some(job) = self.next_job(jobs) {
            match job {
                SnapshotJob::Store { request, closed } => {
                    self.store_guarded(&request, &closed);
                }
                SnapshotJob::StoreInPlaceOfLog { request, granted, returned } => {
                    self.compaction = None;
                    // Sending fails only if the disk thread has failed and exited.
                    let _ = returned.send(self.store_in_place_of_log(&request, &granted));
                }
                SnapshotJob::Install(install) => {
                    self.compaction = None;
                    self.install(install);
                }
                SnapshotJob::GiveUp(job) => {
                    self.compaction = None;
                    self.give_up_log(*job);
                }
                SnapshotJob::Compact { request, closed } => {
                    if closed.recv().is_ok() {
                        self.compact(request);
                    }
                }
                SnapshotJob::Open { index, reply } => reply(self.open_guarded(index)),
                SnapshotJob::Remove(file) => drop(file),
                SnapshotJob::FreeSpace => {
                    if self.is_full.load(Ordering::Relaxed) {
                        self.free_space();
                    }
                }
                SnapshotJob::MakeRoom => {
                    self.free_space();
                    self.check_space();
                }
                SnapshotJob::AwaitSpace { free } => {
                    self.space_at_failure.get_or_insert(free.max(1));
                }
                SnapshotJob::RemoveLog { index, closed } => self.replace_log_through(index, &closed),
                SnapshotJob::ScrubEvery(period) => self.scrub.set_period(period),
                SnapshotJob::ScrubEarly => self.scrub.begin_early(),
                SnapshotJob::ScrubSoon => self.scrub.hurry(),
                SnapshotJob::Surveyed(survey) => self.begin_reading(survey),
            }
        }
    }

    /// Waits for the next job. While waiting, runs the timed work: checks of the free space, requests for a
    /// replacement snapshot, and steps of the scrub.
    fn next_job(&mut self, jobs: &Receiver<SnapshotJob>) -> Option<SnapshotJob> {
        let mut space_checked_at = None;
        loop {
            let lacks_space = self.space_at_failure.is_some() || self.is_full.load(Ordering::Relaxed);
            let space_interval = Duration::from_millis(match self.space_at_failure {
                Some(1..) => SNAPSHOT_SPACE_CHECK_MS,
                _ => SNAPSHOT_RETRY_MS,
            });
            let space_due = if lacks_space {
                let checked_at = *space_checked_at.get_or_insert_with(Instant::now);
                Some(checked_at + space_interval)
            } else {
                None
            };
            let replacement_due = self.replacement.as_ref().map(|replacement| replacement.due_at);
            let due = [space_due, replacement_due, self.scrub.due_at].into_iter().flatten().min();
            let Some(due) = due else { return jobs.recv().ok() };
            match jobs.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Err(RecvTimeoutError::Timeout) => {}
                job => return job.ok(),
            }
            if space_due == Some(due) {
                space_checked_at = None;
                self.check_space();
            } else if replacement_due == Some(due) {
                self.request_replacement();
            } else {
                self.scrub_step();
            }
        }
    }

    /// Sends [`StoreEvent::SnapshotSpaceBack`] if enough space has been freed since a snapshot failed. If no
    /// snapshot has failed but the disk is full, sends [`StoreEvent::SnapshotUrgent`] instead, because a
    /// snapshot allows the log since the last snapshot to be removed.
    fn check_space(&mut self) {
        let Some(space_at_failure) = self.space_at_failure else {
            if self.would_snapshot_free_space() {
                (self.on_event)(StoreEvent::SnapshotUrgent);
            }
            return;
        };
        // Require a gain in proportion to the space that was free. A small disk may never gain as much as a
        // large disk, and new spare segments take a part of any gain.
        let gain = (space_at_failure / 8).clamp(SMALL_SEGMENT_BYTES as u64, SNAPSHOT_SPACE_LEFT);
        let more = space_at_failure.saturating_add(gain);
        if self.fs.free_space(&self.dir).is_none_or(|free| free >= more) {
            self.space_at_failure = None;
            (self.on_event)(StoreEvent::SnapshotSpaceBack);
        }
    }

    /// Whether enough log follows the newest snapshot to be worth another one. A follower with a full disk
    /// still stores entries in its spare segments, and must not rewrite its data for each of them.
    fn would_snapshot_free_space(&self) -> bool {
        let Ok(listing) = DataDirectoryListing::scan(&*self.fs, &self.dir) else { return true };
        let (snapshot_bytes, log_bytes) = snapshot_and_log_bytes(&*self.fs, &self.dir, &listing);
        log_bytes >= snapshot_bytes.min(FREED_BYTES_MIN)
    }

    /// Stores a snapshot, and reports the result as an event. Returns whether the snapshot was stored.
    pub(super) fn store_guarded(&mut self, request: &SnapshotRequest, closed: &Receiver<()>) -> bool {
        let index = request.point.index;
        let space = self.fs.free_space(&self.dir);
        let begin = Instant::now();
        let stored = catch_unwind(AssertUnwindSafe(|| self.store(request, closed)))
            .unwrap_or_else(|_| Err(Error::Disk("the snapshot thread panicked".into())));
        self.delay_replacement(begin.elapsed());
        self.space_at_failure = match &stored {
            Err(Error::NoSpace(_)) => space.map(|bytes| bytes.max(1)),
            // A shortage of file descriptors or memory may be over by the next check.
            Err(Error::Shortage(_)) => Some(0),
            _ => None,
        };
        let compaction = self.compaction.take();
        match stored {
            Ok((log_bytes_due, replaced)) => {
                let size_bytes = request.content.size();
                (self.on_event)(StoreEvent::SnapshotStored { index, size_bytes, log_bytes_due });
                if let Some(through) = replaced {
                    (self.on_event)(StoreEvent::Replaced { through });
                }
                if let Some(compaction) = compaction {
                    self.compact(compaction);
                }
                true
            }
            Err(error) => {
                tracing::warn!(%index, %error, "writing a snapshot failed");
                (self.on_event)(StoreEvent::SnapshotFailed { index, error });
                false
            }
        }
    }

    /// Writes a snapshot and removes old files. Returns the size of the snapshot's file in bytes. If the
    /// snapshot has completed a [replacement](super::replacement), also returns the last index that the
    /// replacement has removed from the log.
    fn store(
        &mut self,
        request: &SnapshotRequest,
        closed: &Receiver<()>,
    ) -> Result<(u64, Option<Index>), Error> {
        closed.recv().map_err(|_| Error::Closed)?;
        let size = match self.write(request) {
            Err(_) if self.cancelled.load(Ordering::Relaxed) => Err(Error::Closed),
            written => written,
        }?;
        // The snapshot is complete, so errors from here on do not fail the request. The removal of old files
        // is tried again after the next snapshot.
        let replaced = self.complete_replacement(request).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot remove the files that a snapshot has replaced");
            None
        });
        match self.is_nearly_full(size) {
            true => self.remove_old_files(request.point.index, 1, 0),
            false => self.remove_old_files(request.point.index, SNAPSHOTS_KEPT, request.trailing),
        }
        Ok((size, replaced))
    }

    /// Writes the two files of a snapshot, and returns the size of the content file in bytes.
    pub(super) fn write(&mut self, request: &SnapshotRequest) -> Result<u64, Error> {
        let SnapshotRequest { point, content, compression, .. } = request;
        let name = self.name(point)?;
        self.target(name).write(point, &**content, *compression)?;
        Ok(self.note_snapshot(name).unwrap_or(content.size()))
    }

    /// Adds a new snapshot to `snapshots`, and returns the size of its content file in bytes.
    pub(super) fn note_snapshot(&mut self, name: SnapshotName) -> Option<u64> {
        let size = self.fs.size(&self.dir.join(name.to_string())).ok();
        self.snapshots.insert(name, size.unwrap_or(0));
        size
    }

    /// Returns whether the disk may lack room for another snapshot of `snapshot_size` bytes plus the log that
    /// is written until then.
    ///
    /// On such a disk, only the newest snapshot is kept, as on a full disk. But the log that a follower needs
    /// still stays.
    pub(super) fn is_nearly_full(&self, snapshot_size: u64) -> bool {
        let needed = snapshot_size.saturating_add(2 * SNAPSHOT_SPACE_LEFT);
        self.is_full.load(Ordering::Relaxed)
            || self.fs.free_space(&self.dir).is_some_and(|free| free < needed)
    }

    /// Removes everything but the newest snapshot and the log after it. That snapshot is verified first: if
    /// it is damaged, the older files are the last good copy and must stay.
    fn free_space(&mut self) {
        let Ok(listing) = DataDirectoryListing::scan(&*self.fs, &self.dir) else { return };
        let Some(newest) = listing.snapshots.last().copied() else { return };
        let has_older =
            listing.snapshots.len() > 1 || listing.closed.iter().any(|it| it.last <= newest.index);
        if has_older && self.is_intact(newest, &listing) {
            self.remove_old_files(newest.index, 1, 0);
        }
    }

    /// Removes old snapshots and segments, given that the newest snapshot includes `index`. The newest
    /// `snapshots` snapshots stay. Unless the disk is full, so do the `trailing` entries up to `index`, the
    /// log after the oldest remaining snapshot, and the log that a follower needs.
    pub(super) fn remove_old_files(&mut self, index: Index, snapshots: usize, trailing: u64) {
        let old_snapshots = self.remove_old_snapshots(snapshots);
        let fallback = match self.snapshots.keys().nth_back(snapshots - 1) {
            Some(oldest) => oldest.index,
            None => Index(0),
        };
        let needed = self.needed_after.load(Ordering::Relaxed).min(fallback.0);
        let last_removed = match self.is_full.load(Ordering::Relaxed) {
            true => index,
            false => Index(index.0.saturating_sub(trailing).min(needed)),
        };
        let segments = self.remove_segments_before(last_removed.next());
        let freed = old_snapshots.and_then(|files| match snapshots {
            SNAPSHOTS_KEPT => files.iter().try_for_each(|file| self.free_in_steps(&**file)),
            // Space is short, so free the files at once by dropping them.
            _ => Ok(()),
        });
        for error in [freed, segments].into_iter().filter_map(Result::err) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove old snapshots or segments");
        }
    }

    /// Returns the destination for writing the snapshot `name` into this directory.
    pub(super) fn target(&self, name: SnapshotName) -> snapshot::SnapshotTarget<'_> {
        let SnapshotWriter { fs, dir, names, cancelled, .. } = self;
        snapshot::SnapshotTarget { fs, dir, name, names, cancelled }
    }

    /// Returns the name for a new snapshot at `point`. The name must sort after all existing snapshots,
    /// because a start loads the last snapshot in that order.
    ///
    /// The timestamp in the name comes from a clock that restarts at each boot. So if a snapshot with the
    /// same term and index exists, the new timestamp may have to be ahead of the clock.
    pub(super) fn name(&self, point: &SnapshotPoint) -> Result<SnapshotName, Error> {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let now_ms = now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000;
        let listing = DataDirectoryListing::scan(&*self.fs, &self.dir)
            .map_err(|e| Error::disk("list", &self.dir, &e))?;
        let mut name = SnapshotName { term: point.term, index: point.index, timestamp_ms: now_ms };
        match listing.snapshots.last().max(self.snapshots.keys().next_back()) {
            Some(last) if (last.term, last.index) == (name.term, name.index) => {
                name.timestamp_ms = now_ms.max(last.timestamp_ms.saturating_add(1));
            }
            // This can happen only if terms decrease along the log, which a forced configuration can cause.
            Some(last) if *last > name => {
                return Err(Error::Disk(format!(
                    "snapshot {last} would sort behind the new snapshot {name}"
                )));
            }
            _ => {}
        }
        Ok(name)
    }

    /// Lists the directory, and retries for as long as that fails because of a shortage. For callers that
    /// have passed a point of no return and cannot do without the result.
    pub(super) fn scan_with_retry(&self) -> io::Result<DataDirectoryListing> {
        let mut shortages = Shortages::default();
        loop {
            let scanned = DataDirectoryListing::scan(&*self.fs, &self.dir);
            let error = match scanned {
                Err(error) if is_shortage(&error) && !self.cancelled.load(Ordering::Relaxed) => error,
                scanned => return scanned,
            };
            if shortages.count() {
                let dir = self.dir.display();
                tracing::warn!(%error, %dir, "cannot list the data directory, trying again");
            }
            std::thread::sleep(Duration::from_millis(DISK_FULL_RETRY_MS));
        }
    }

    /// Durably removes all snapshots but the newest `kept`. Returns open handles to the removed content
    /// files, whose disk space is freed only when the handles are dropped.
    pub(super) fn remove_old_snapshots(&mut self, kept: usize) -> io::Result<Vec<Box<dyn WritableFile>>> {
        let names = Arc::clone(&self.names);
        let _names = names.lock();
        let listing = DataDirectoryListing::scan(&*self.fs, &self.dir)?;
        let (old, new) = listing.snapshots.split_at(listing.snapshots.len().saturating_sub(kept));
        let lost = self.snapshots.keys().filter(|name| !listing.snapshots.contains(name));
        let removed: Vec<SnapshotName> = old.iter().chain(lost).copied().collect();
        self.snapshots.retain(|name, _| new.contains(name));
        self.close_removed_snapshots();
        let mut files = Vec::new();
        for name in removed {
            let path = self.dir.join(name.to_string());
            files.extend(self.fs.open(&path).ok());
            remove_if_present(&*self.fs, &self.dir.join(name.meta()))?;
            remove_if_present(&*self.fs, &path)?;
        }
        self.fs.sync_dir(&self.dir)?;
        Ok(files)
    }

    /// Frees the space of a removed file by truncating it step by step. The file is left whole if it is still
    /// being sent to another server, or if it has another hard link, for example from a backup.
    fn free_in_steps(&self, file: &dyn WritableFile) -> io::Result<()> {
        let mut size = file.size_if_unused().unwrap_or(0);
        let step = (size / FREE_STEPS_MAX).max(SNAPSHOT_SYNC_BYTES as u64);
        while size > step && !self.cancelled.load(Ordering::Relaxed) {
            size -= step;
            file.set_len(size)?;
            file.sync()?;
        }
        Ok(())
    }

    /// Durably removes the closed segments that end before the index `first_kept`, oldest first.
    pub(super) fn remove_segments_before(&self, first_kept: Index) -> io::Result<()> {
        let names = self.names.lock();
        let listing = DataDirectoryListing::scan(&*self.fs, &self.dir)?;
        drop(names);
        for name in listing.closed.iter().take_while(|name| name.last < first_kept) {
            let _names = self.names.lock();
            // Give up if cancelled. Removing thousands of segments would delay a stop. And after a failure,
            // the next start may need these segments to determine the indexes of later segments. The next
            // snapshot removes the rest.
            if self.cancelled.load(Ordering::Relaxed) {
                break;
            }
            self.fs.remove(&self.dir.join(name.to_string()))?;
            self.first_index.raise(name.last.next());
            self.fs.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn open_guarded(&mut self, index: Index) -> Result<StoredSnapshot, Error> {
        let opened = catch_unwind(AssertUnwindSafe(|| self.open(index)))
            .unwrap_or_else(|_| Err(Error::Disk("the snapshot thread panicked".into())));
        if opened.is_err() && self.snapshots.keys().any(|name| name.index == index) {
            self.scrub.hurry();
        }
        opened
    }

    fn open(&self, index: Index) -> Result<StoredSnapshot, Error> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Error::Closed);
        }
        let listing = DataDirectoryListing::scan(&*self.fs, &self.dir)
            .map_err(|e| Error::disk("list", &self.dir, &e))?;
        let name = listing.snapshots.iter().rfind(|name| name.index == index);
        let name = name.ok_or_else(|| Error::Disk(format!("there is no snapshot at {index} any more")))?;
        snapshot::open(&*self.fs, &self.dir, *name).map_err(|error| Error::Disk(error.to_string()))
    }
}

/// Returns the size in bytes of the newest snapshot in `listing`, and that of the closed segments which this
/// snapshot does not cover.
pub(super) fn snapshot_and_log_bytes(fs: &dyn Fs, dir: &Path, listing: &DataDirectoryListing) -> (u64, u64) {
    let size = |name: String| fs.size(&dir.join(name)).unwrap_or(0);
    let newest = listing.snapshots.last();
    let uncovered = listing.closed.iter().filter(|it| newest.is_none_or(|newest| it.last > newest.index));
    (newest.map_or(0, |newest| size(newest.to_string())), uncovered.map(|it| size(it.to_string())).sum())
}

#[cfg(test)]
#[path = "snapshot_writer_test.rs"]
pub(super) mod tests;
