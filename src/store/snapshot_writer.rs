//! The snapshot thread `dqlite/snap`. It writes snapshots one after the other, opens them for other servers,
//! removes old ones, and [scrubs](super::scrub). It owns the snapshot files and the closed segments before
//! the newest snapshot, which the disk thread never changes. It may change the rest of the log only during an
//! [`installation`](super::install).
//!
//! The steps of writing a snapshot are: close the current segment; write the content under a temporary name;
//! write the `.meta` file; rename the content; remove old snapshots; remove old segments. Each step is
//! durable before the next, so nothing is removed before the snapshot that replaces it is complete.
//!
//! **The log reaches back to the older snapshot**, or to its beginning while there is only one. So a repair
//! loses nothing if the newest snapshot is damaged.
//!
//! **Space is freed in small steps.** A file system frees and discards the blocks of a removed file all at
//! once, and writes of the log wait meanwhile.
//!
//! **On a full disk only the newest snapshot and the log after it stay.** Usually more is kept, for servers
//! that are behind. If that filled a disk, no entries could be written, there would be no next snapshot, and
//! nothing would ever be removed. A disk that is only nearly full also keeps the log that a follower needs.

use super::directory::Lock;
use super::error::{Error, Shortages, is_shortage};
use super::fs::{File, Fs, remove_if_present};
use super::install::Install;
use super::list::{Listing, SnapshotName};
use super::queue::Queue;
use super::replacement::Replacement;
use super::scrub::{Scrub, Survey};
use super::segment_pool::SMALL_SEGMENT_BYTES;
use super::snapshot::{self, Compression, SnapshotContent, StoredSnapshot};
use super::spool::FileToRemove;
use super::{Event, OnEvent};
use crate::config::{DISK_FULL_RETRY_MS, SNAPSHOT_SPACE_LEFT, SNAPSHOT_SYNC_BYTES, SNAPSHOTS_KEPT};
use crate::raft::{Index, SnapshotPoint};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Interval at which free space is checked after a snapshot failed for lack of it, in milliseconds. It is
/// short, so that space that an operator frees goes to the snapshot, which frees more, before writes take it.
const SNAPSHOT_SPACE_CHECK_MS: u64 = 20;
/// Interval at which a snapshot is requested while the disk is full or descriptors lack, in milliseconds.
const SNAPSHOT_RETRY_MS: u64 = 1000;

/// Largest number of steps in which a snapshot is freed. Each takes a sync, and other jobs wait meanwhile.
const FREE_STEPS_MAX: u64 = 128;

/// Request to store a snapshot.
pub struct SnapshotRequest {
    /// Position and configuration of the snapshot.
    pub point: SnapshotPoint,
    /// Content of the databases.
    pub content: Box<dyn SnapshotContent>,
    /// Number of entries before the end of the snapshot that stay in the log.
    pub trailing: u64,
    /// Compression of the content.
    pub compression: Compression,
}

/// Callback for a snapshot that was opened. It runs on the snapshot thread and must not wait for the store.
pub type OnOpen = Box<dyn FnOnce(Result<StoredSnapshot, Error>) + Send>;

/// Job of the snapshot thread.
pub(super) enum SnapshotJob {
    Store {
        request: SnapshotRequest,
        /// Receives a message when the segments written before this request are closed.
        closed: Receiver<()>,
    },
    Install(Install),
    Open {
        index: Index,
        reply: OnOpen,
    },
    /// Removes a file, by dropping this.
    Remove(FileToRemove),
    /// Removes everything that a full disk need not have.
    FreeSpace,
    /// Watches the free space as after a snapshot for which so many bytes were too few.
    AwaitSpace {
        free: u64,
    },
    /// Replaces the log up to an entry by a snapshot.
    RemoveLog {
        index: Index,
        closed: Receiver<()>,
    },
    ScrubEvery(Duration),
    ScrubSoon,
    Surveyed(Survey),
}

/// Sender of jobs to the snapshot thread, for any thread.
#[derive(Clone)]
pub(super) struct SnapshotJobs(Arc<Mutex<Option<Sender<SnapshotJob>>>>);

impl SnapshotJobs {
    pub(super) fn new() -> (SnapshotJobs, Receiver<SnapshotJob>) {
        let (sender, receiver) = channel();
        (SnapshotJobs(Arc::new(Mutex::new(Some(sender)))), receiver)
    }

    /// Sends a job, or drops it if the store has stopped.
    pub(super) fn send(&self, job: SnapshotJob) {
        self.send_after(|| {}, job);
    }

    /// Sends a job right after `queue_elsewhere`, so that two threads get all jobs in the same order.
    pub(super) fn send_after(&self, queue_elsewhere: impl FnOnce(), job: SnapshotJob) {
        let sender = self.0.lock();
        queue_elsewhere();
        if let Some(sender) = &*sender {
            // The thread runs as long as this sender exists, so sending cannot fail.
            let _ = sender.send(job);
        }
    }

    /// Lets the thread end after its jobs.
    pub(super) fn close(&self) {
        *self.0.lock() = None;
    }
}

/// Index of the oldest entry on disk, which the snapshot thread raises.
#[derive(Clone)]
pub(super) struct FirstIndex(Arc<AtomicU64>);

impl FirstIndex {
    pub(super) fn new(index: Index) -> FirstIndex {
        FirstIndex(Arc::new(index.0.into()))
    }

    pub(super) fn get(&self) -> Index {
        Index(self.0.load(Ordering::Relaxed))
    }

    pub(super) fn raise(&self, index: Index) {
        self.0.fetch_max(index.0, Ordering::Relaxed);
    }
}

/// State of the snapshot thread.
pub(super) struct SnapshotWriter {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) names: Arc<Mutex<()>>,
    pub(super) on_event: Arc<OnEvent>,
    /// Set to abort a snapshot that is being written, and the removal of old segments.
    pub(super) cancelled: Arc<AtomicBool>,
    /// Free space in bytes when the last snapshot failed for lack of space; 0 if it failed for lack of
    /// descriptors or memory.
    pub(super) space_at_failure: Option<u64>,
    /// Index after which a follower needs the log; `u64::MAX` if none does.
    pub(super) needed_after: Arc<AtomicU64>,
    /// Whether the disk is full, from [`Event::SpaceLow`] to [`Event::SpaceBack`].
    pub(super) is_full: Arc<AtomicBool>,
    /// Queue of the disk thread.
    pub(super) queue: Arc<Queue>,
    pub(super) jobs: SnapshotJobs,
    pub(super) lock: Arc<Lock>,
    /// Snapshots that the directory should have, with the sizes of their files in bytes.
    pub(super) snapshots: BTreeMap<SnapshotName, u64>,
    pub(super) first_index: FirstIndex,
    pub(super) scrub: Scrub,
    pub(super) replacement: Option<Replacement>,
}

impl SnapshotWriter {
    /// Executes jobs until the sender is closed.
    pub(super) fn run(mut self, jobs: &Receiver<SnapshotJob>) {
        while let Some(job) = self.next_job(jobs) {
            match job {
                SnapshotJob::Store { request, closed } => self.store_guarded(&request, &closed),
                SnapshotJob::Install(install) => self.install(install),
                SnapshotJob::Open { index, reply } => reply(self.open_guarded(index)),
                SnapshotJob::Remove(file) => drop(file),
                SnapshotJob::FreeSpace => self.free_space(),
                SnapshotJob::AwaitSpace { free } => {
                    self.space_at_failure.get_or_insert(free.max(1));
                }
                SnapshotJob::RemoveLog { index, closed } => self.replace_log_through(index, &closed),
                SnapshotJob::ScrubEvery(period) => self.scrub.set_period(period),
                SnapshotJob::ScrubSoon => self.scrub.hurry(),
                SnapshotJob::Surveyed(survey) => self.begin_reading(survey),
            }
        }
    }

    /// Waits for the next job, and does the work that becomes due meanwhile.
    fn next_job(&mut self, jobs: &Receiver<SnapshotJob>) -> Option<SnapshotJob> {
        let mut space_checked_at = None;
        loop {
            let lacks_space = self.space_at_failure.is_some() || self.is_full.load(Ordering::Relaxed);
            let space_interval = Duration::from_millis(match self.space_at_failure {
                Some(1..) => SNAPSHOT_SPACE_CHECK_MS,
                _ => SNAPSHOT_RETRY_MS,
            });
            let space_due =
                lacks_space.then(|| *space_checked_at.get_or_insert_with(Instant::now) + space_interval);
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

    /// Checks whether there is enough space again after a failure. While the disk is full, it asks for a
    /// snapshot of what was written since the last one.
    fn check_space(&mut self) {
        let Some(space_at_failure) = self.space_at_failure else {
            return (self.on_event)(Event::SnapshotUrgent);
        };
        // A small disk may never gain as much as a large one, and spare segments take a part of the gain.
        let gain = (space_at_failure / 8).clamp(SMALL_SEGMENT_BYTES as u64, SNAPSHOT_SPACE_LEFT);
        let more = space_at_failure.saturating_add(gain);
        if self.fs.free_space(&self.dir).is_none_or(|free| free >= more) {
            self.space_at_failure = None;
            (self.on_event)(Event::SnapshotSpaceBack);
        }
    }

    fn store_guarded(&mut self, request: &SnapshotRequest, closed: &Receiver<()>) {
        let index = request.point.index;
        let space = self.fs.free_space(&self.dir);
        let begin = Instant::now();
        let stored = catch_unwind(AssertUnwindSafe(|| self.store(request, closed)))
            .unwrap_or_else(|_| Err(Error::Disk("the snapshot thread panicked".into())));
        self.delay_replacement(begin.elapsed());
        self.space_at_failure = match &stored {
            Err(Error::NoSpace(_)) => space.map(|bytes| bytes.max(1)),
            // Such a shortage may be over at the next check.
            Err(Error::Shortage(_)) => Some(0),
            _ => None,
        };
        match stored {
            Ok((log_bytes_due, replaced)) => {
                let size_bytes = request.content.size();
                (self.on_event)(Event::SnapshotStored { index, size_bytes, log_bytes_due });
                replaced.into_iter().for_each(|through| (self.on_event)(Event::Replaced { through }));
            }
            Err(error) => {
                tracing::warn!(%index, %error, "writing a snapshot failed");
                (self.on_event)(Event::SnapshotFailed { index, error });
            }
        }
    }

    /// Writes a snapshot. Returns the size of the log that is worth the next one, and the end of the log that
    /// a [replacement](super::replacement) has removed.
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
        // The snapshot is complete. Old files that cannot be removed now are tried again after the next
        // snapshot.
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

    /// Writes the files of a snapshot. Returns the size of the content on disk in bytes.
    pub(super) fn write(&mut self, request: &SnapshotRequest) -> Result<u64, Error> {
        let SnapshotRequest { point, content, compression, .. } = request;
        let name = self.name(point)?;
        self.target(name).write(point, &**content, *compression)?;
        Ok(self.note_snapshot(name).unwrap_or(content.size()))
    }

    /// Notes a new snapshot. Returns the size of its file in bytes.
    pub(super) fn note_snapshot(&mut self, name: SnapshotName) -> Option<u64> {
        let size = self.fs.size(&self.dir.join(name.to_string())).ok();
        self.snapshots.insert(name, size.unwrap_or(0));
        size
    }

    /// Whether there may be no room for the next snapshot, if it has this size, and the log before it.
    pub(super) fn is_nearly_full(&self, snapshot_size: u64) -> bool {
        let needed = snapshot_size.saturating_add(2 * SNAPSHOT_SPACE_LEFT);
        self.is_full.load(Ordering::Relaxed)
            || self.fs.free_space(&self.dir).is_some_and(|free| free < needed)
    }

    /// Removes everything but the newest snapshot and the log after it, if the disk is still full. If that
    /// snapshot is damaged, the older files are the last good copy, and stay.
    fn free_space(&mut self) {
        let Ok(listing) = Listing::scan(&*self.fs, &self.dir) else { return };
        let Some(newest) = listing.snapshots.last().copied() else { return };
        let has_older =
            listing.snapshots.len() > 1 || listing.closed.iter().any(|it| it.last <= newest.index);
        if self.is_full.load(Ordering::Relaxed) && has_older && self.is_intact(newest, &listing) {
            self.remove_old_files(newest.index, 1, 0);
        }
    }

    /// Removes what is not needed any more after the newest snapshot, which ends at `index`. This number of
    /// snapshots stays, and `trailing` entries before the end of the newest one.
    fn remove_old_files(&mut self, index: Index, snapshots: usize, trailing: u64) {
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
            // Space is short, so it is needed at once.
            _ => Ok(()),
        });
        for error in [freed, segments].into_iter().filter_map(Result::err) {
            tracing::warn!(%error, dir = %self.dir.display(), "cannot remove old snapshots or segments");
        }
    }

    pub(super) fn target(&self, name: SnapshotName) -> snapshot::Target<'_> {
        let SnapshotWriter { fs, dir, names, cancelled, .. } = self;
        snapshot::Target { fs, dir, name, names, cancelled }
    }

    /// Returns a name that is greater than those of all other snapshots, because start-up reads the last one.
    /// The clock restarts with the machine, so for the same index the timestamp may have to be ahead of it.
    pub(super) fn name(&self, point: &SnapshotPoint) -> Result<SnapshotName, Error> {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        let now_ms = now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000;
        let listing = Listing::scan(&*self.fs, &self.dir).map_err(|e| Error::disk("list", &self.dir, &e))?;
        let mut name = SnapshotName { term: point.term, index: point.index, timestamp_ms: now_ms };
        match listing.snapshots.last().max(self.snapshots.keys().next_back()) {
            Some(last) if (last.term, last.index) == (name.term, name.index) => {
                name.timestamp_ms = now_ms.max(last.timestamp_ms.saturating_add(1));
            }
            // Terms decrease only in a log with a forced configuration.
            Some(last) if *last > name => {
                return Err(Error::Disk(format!(
                    "snapshot {last} would sort behind the new snapshot {name}"
                )));
            }
            _ => {}
        }
        Ok(name)
    }

    /// Lists the directory, and retries this during a shortage. It is used where the result is needed because
    /// there is no way back.
    pub(super) fn scan_with_retry(&self) -> io::Result<Listing> {
        let mut shortages = Shortages::default();
        loop {
            let scanned = Listing::scan(&*self.fs, &self.dir);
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

    /// Removes all snapshots but the newest `kept` ones, durably. Returns their files, which keep their space
    /// until they are dropped.
    pub(super) fn remove_old_snapshots(&mut self, kept: usize) -> io::Result<Vec<Box<dyn File>>> {
        let names = Arc::clone(&self.names);
        let _names = names.lock();
        let listing = Listing::scan(&*self.fs, &self.dir)?;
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

    /// Shortens a removed file step by step. The file stays whole if it is being sent to another server, or
    /// has a hard link, as in a backup.
    fn free_in_steps(&self, file: &dyn File) -> io::Result<()> {
        let mut size = file.size_if_unused().unwrap_or(0);
        let step = (size / FREE_STEPS_MAX).max(SNAPSHOT_SYNC_BYTES as u64);
        while size > step && !self.cancelled.load(Ordering::Relaxed) {
            size -= step;
            file.set_len(size)?;
            file.sync()?;
        }
        Ok(())
    }

    /// Removes the segments that end before `first_kept`.
    pub(super) fn remove_segments_before(&self, first_kept: Index) -> io::Result<()> {
        let names = self.names.lock();
        let listing = Listing::scan(&*self.fs, &self.dir)?;
        drop(names);
        for name in listing.closed.iter().take_while(|name| name.last < first_kept) {
            let _names = self.names.lock();
            // Thousands of segments would delay a stop, and after a failure a start needs them to place the
            // later ones. The next snapshot removes the rest.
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
        let listing = Listing::scan(&*self.fs, &self.dir).map_err(|e| Error::disk("list", &self.dir, &e))?;
        let name = listing.snapshots.iter().rfind(|name| name.index == index);
        let name = name.ok_or_else(|| Error::Disk(format!("there is no snapshot at {index} any more")))?;
        snapshot::open(&*self.fs, &self.dir, *name).map_err(|error| Error::Disk(error.to_string()))
    }
}

#[cfg(test)]
#[path = "snapshot_writer_test.rs"]
pub(super) mod tests;
