//! The snapshot thread `dqlite/snap`. It writes snapshots one after the other, opens them for other servers,
//! and removes old ones. It owns the snapshot files and the closed segments before the newest snapshot, which
//! the disk thread never changes. It may change the rest of the log only during an
//! [`installation`](super::install).
//!
//! The steps of writing a snapshot are: close the current segment; write the `.meta` file; write the content;
//! remove old snapshots; remove old segments. Each step is durable before the next, so nothing is removed
//! before the snapshot that replaces it is complete.
//!
//! **Space is freed in small steps.** A file system frees and discards the blocks of a removed file all at
//! once, and writes of the log wait meanwhile.
//!
//! **On a full disk only the newest snapshot and the log after it stay.** Usually more is kept, for servers
//! that are behind. If that filled a disk, no entries could be written, there would be no next snapshot, and
//! nothing would ever be removed. A disk that is only nearly full also keeps the log that a follower needs.

use super::error::{Error, Shortages, is_shortage};
use super::fs::{File, Fs};
use super::install::Install;
use super::list::{Listing, SnapshotName};
use super::snapshot::{self, Compression, SnapshotContent, StoredSnapshot};
use super::spool::FileToRemove;
use super::{Event, OnEvent};
use crate::config::{DISK_FULL_RETRY_MS, SNAPSHOT_SPACE_LEFT, SNAPSHOT_SYNC_BYTES, SNAPSHOTS_KEPT};
use crate::raft::{Index, SnapshotPoint};
use parking_lot::Mutex;
use std::cell::Cell;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

/// Interval at which free space is checked after a snapshot failed for lack of it, in milliseconds.
const SNAPSHOT_SPACE_CHECK_MS: u64 = 1000;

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
}

/// State of the snapshot thread.
pub(super) struct SnapshotWriter {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) names: Arc<Mutex<()>>,
    pub(super) on_event: Arc<OnEvent>,
    /// Set to abort a snapshot that is being written.
    pub(super) cancelled: Arc<AtomicBool>,
    /// Free space in bytes when the last snapshot failed for lack of space; 0 if it failed for lack of
    /// descriptors or memory.
    pub(super) space_at_failure: Cell<Option<u64>>,
    /// Index after which a follower needs the log; `u64::MAX` if none does.
    pub(super) needed_after: Arc<AtomicU64>,
    /// Whether the disk is full, from [`Event::SpaceLow`] to [`Event::SpaceBack`].
    pub(super) is_full: Arc<AtomicBool>,
}

impl SnapshotWriter {
    /// Executes jobs until all senders are dropped.
    pub(super) fn run(&self, jobs: &Receiver<SnapshotJob>) {
        while let Some(job) = self.next_job(jobs) {
            match job {
                SnapshotJob::Store { request, closed } => self.store_guarded(&request, &closed),
                SnapshotJob::Install(install) => self.install(install),
                SnapshotJob::Open { index, reply } => reply(self.open_guarded(index)),
                SnapshotJob::Remove(file) => drop(file),
                SnapshotJob::FreeSpace => self.free_space(),
            }
        }
    }

    /// Waits for the next job. Meanwhile it checks whether there is enough space again after a failure. While
    /// the disk is full, it asks for a snapshot of what was written since the last one.
    fn next_job(&self, jobs: &Receiver<SnapshotJob>) -> Option<SnapshotJob> {
        while self.space_at_failure.get().is_some() || self.is_full.load(Ordering::Relaxed) {
            match jobs.recv_timeout(Duration::from_millis(SNAPSHOT_SPACE_CHECK_MS)) {
                Err(RecvTimeoutError::Timeout) => {}
                job => return job.ok(),
            }
            let Some(space_at_failure) = self.space_at_failure.get() else {
                (self.on_event)(Event::SnapshotUrgent);
                continue;
            };
            let more = space_at_failure.saturating_add(SNAPSHOT_SPACE_LEFT);
            if self.fs.free_space(&self.dir).is_none_or(|free| free >= more) {
                self.space_at_failure.set(None);
                (self.on_event)(Event::SnapshotSpaceBack);
            }
        }
        jobs.recv().ok()
    }

    fn store_guarded(&self, request: &SnapshotRequest, closed: &Receiver<()>) {
        let index = request.point.index;
        let space = self.fs.free_space(&self.dir);
        let stored = catch_unwind(AssertUnwindSafe(|| self.store(request, closed)))
            .unwrap_or_else(|_| Err(Error::Disk("the snapshot thread panicked".into())));
        self.space_at_failure.set(match &stored {
            Err(Error::NoSpace(_)) => space,
            // Such a shortage may be over at the next check.
            Err(Error::Shortage(_)) => Some(0),
            _ => None,
        });
        (self.on_event)(match stored {
            Ok(log_bytes_due) => {
                Event::SnapshotStored { index, size_bytes: request.content.size(), log_bytes_due }
            }
            Err(error) => {
                tracing::warn!(%index, %error, "writing a snapshot failed");
                Event::SnapshotFailed { index, error }
            }
        });
    }

    /// Writes a snapshot. Returns the size of the log that is worth the next one.
    fn store(&self, request: &SnapshotRequest, closed: &Receiver<()>) -> Result<u64, Error> {
        let SnapshotRequest { point, content, trailing, compression } = request;
        closed.recv().map_err(|_| Error::Closed)?;
        let name = self.name(point)?;
        self.target(name).write(point, &**content, *compression)?;
        // The snapshot is complete. Old files that cannot be removed now are tried again after the next
        // snapshot.
        let size = self.fs.size(&self.dir.join(name.to_string())).unwrap_or(content.size());
        match self.is_nearly_full(size) {
            true => self.remove_old_files(point.index, 1, 0),
            false => self.remove_old_files(point.index, SNAPSHOTS_KEPT, *trailing),
        }
        Ok(size)
    }

    /// Whether there may be no room for the next snapshot, if it has this size, and the log before it.
    fn is_nearly_full(&self, snapshot_size: u64) -> bool {
        let needed = snapshot_size.saturating_add(2 * SNAPSHOT_SPACE_LEFT);
        self.is_full.load(Ordering::Relaxed)
            || self.fs.free_space(&self.dir).is_some_and(|free| free < needed)
    }

    /// Removes everything but the newest snapshot and the log after it, if the disk is still full.
    fn free_space(&self) {
        let newest =
            Listing::scan(&*self.fs, &self.dir).ok().and_then(|found| found.snapshots.last().copied());
        let Some(newest) = newest else { return };
        if self.is_full.load(Ordering::Relaxed) {
            self.remove_old_files(newest.index, 1, 0);
        }
    }

    /// Removes what is not needed any more after the newest snapshot, which ends at `index`. This number of
    /// snapshots stays, and `trailing` entries before the end of the newest one.
    fn remove_old_files(&self, index: Index, snapshots: usize, trailing: u64) {
        let names = self.names.lock();
        let old_snapshots = self.remove_old_snapshots(snapshots);
        drop(names);
        let segments = self.remove_segments(index, trailing);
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
        match listing.snapshots.last() {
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
    pub(super) fn remove_old_snapshots(&self, kept: usize) -> io::Result<Vec<Box<dyn File>>> {
        let listing = Listing::scan(&*self.fs, &self.dir)?;
        let old = listing.snapshots.len().saturating_sub(kept);
        let mut files = Vec::new();
        for name in &listing.snapshots[..old] {
            let path = self.dir.join(name.to_string());
            files.extend(self.fs.open(&path).ok());
            self.fs.remove(&self.dir.join(name.meta()))?;
            self.fs.remove(&path)?;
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

    /// Removes the segments with only entries that need not be kept before the snapshot.
    fn remove_segments(&self, index: Index, trailing: u64) -> io::Result<()> {
        let needed = self.needed_after.load(Ordering::Relaxed).saturating_add(1);
        let first_kept = match self.is_full.load(Ordering::Relaxed) {
            true => index.next(),
            false => Index((index.0 + 1).saturating_sub(trailing).min(needed)),
        };
        let names = self.names.lock();
        let listing = Listing::scan(&*self.fs, &self.dir)?;
        drop(names);
        for name in listing.closed.iter().take_while(|name| name.last < first_kept) {
            // Thousands of segments would delay a stop. The next snapshot removes the rest.
            if self.cancelled.load(Ordering::Relaxed) {
                break;
            }
            let _names = self.names.lock();
            self.fs.remove(&self.dir.join(name.to_string()))?;
            self.fs.sync_dir(&self.dir)?;
        }
        Ok(())
    }

    fn open_guarded(&self, index: Index) -> Result<StoredSnapshot, Error> {
        catch_unwind(AssertUnwindSafe(|| self.open(index)))
            .unwrap_or_else(|_| Err(Error::Disk("the snapshot thread panicked".into())))
    }

    fn open(&self, index: Index) -> Result<StoredSnapshot, Error> {
        if self.cancelled.load(Ordering::Relaxed) {
            return Err(Error::Closed);
        }
        let listing = Listing::scan(&*self.fs, &self.dir).map_err(|e| Error::disk("list", &self.dir, &e))?;
        let name = listing.snapshots.iter().rfind(|name| name.index == index);
        let name = name.ok_or_else(|| Error::Disk(format!("there is no snapshot at {index} any more")))?;
        snapshot::open(&*self.fs, &self.dir, *name).map_err(Error::Disk)
    }
}

#[cfg(test)]
#[path = "snapshot_writer_test.rs"]
mod tests;
