//! Pool of spare segments that are prepared in advance, and closing of full segments. The thread
//! `dqlite/segments` does both, so that the disk thread does not wait for them.
//!
//! Before a spare segment is used, its space is reserved, and it is made durable under its final name
//! `open-N`.
//!
//! **Small batches in quick succession are written into zeros.** An append then changes neither the file's
//! size nor the state of its blocks, and its sync writes only data. On ext4 on a virtual disk, a synced
//! append of 4256 bytes takes 170 to 220 us into zeroed blocks, and 280 to 320 us into blocks that are only
//! reserved. So under such a load, spare segments are filled with zeros in advance. If that was not done, the
//! disk thread writes them ahead of its appends.
//!
//! **All other batches are written into blocks that are only reserved**, because zeros double the bytes that
//! reach the disk. [`Pace`] tells the two kinds of load apart.
//!
//! **The first sync of reserved blocks is not trusted by itself**, because it needs the journal of the file
//! system. When ext4 aborts its journal after an error, it may report success for one such sync although the
//! blocks read as zeros afterwards. This was seen on Linux 6.18 with `trigger_fs_error` in every fourth
//! attempt, but never with zeroed blocks. So a further operation must succeed before anything is
//! acknowledged. After zeros, this is the append. After a batch, it is a reservation of a block that
//! the file has already: ext4 opens its journal for it, which fails after an abort, and waits for no disk.
//!
//! The format number at the beginning is made durable as well. If it were written with the first batch, a
//! crash could leave a part of the batch without it, and such a segment could not be distinguished from a
//! damaged one.
//!
//! **A node that starts on a nearly full disk uses small segments**, until it has room for the usual ones and
//! for snapshots. C writes as long as one segment fits, so spare ones must not stop us there. A node that has
//! had the room keeps its large spare segments, in which every transaction in progress can end.
//!
//! Segments are handed out and closed in the order of their counters, which is the order of the log.

use super::blocks::{BLOCK_SIZE, Blocks};
use super::directory::LOCK_NAME;
use super::error::{Error, Shortages, is_shortage, synced};
use super::fs::{Existing, File, Fs};
use super::list::{ClosedName, Listing, OpenName};
use super::pace::Pace;
use super::queue::Queue;
use super::segment::{FORMAT, HEADER_SIZE};
use super::snapshot_writer::{SnapshotJob, SnapshotJobs};
use super::{Event, OnEvent};
use crate::config::{DISK_FULL_RETRY_MS, SNAPSHOT_SPACE_LEFT};
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of spare open segments that are kept ready, as in C.
pub(super) const SPARE_SEGMENTS: usize = 2;
/// Size of a segment on a nearly full disk, in bytes.
pub(super) const SMALL_SEGMENT_BYTES: usize = 512 << 10;
/// Number of segments for which a disk must have room to be not nearly full: the current one, the spare ones,
/// and [`SNAPSHOT_SPACE_LEFT`].
const AMPLE_SEGMENTS: usize = 1 + SPARE_SEGMENTS + 2;
/// Size of a write of zeros that gain no speed, in bytes. Only file systems that cannot reserve space need
/// them.
const SPARE_FILL_BYTES: usize = 1 << 20;
/// Size of a write of zeros between small batches, in bytes. One in a hundred writes of a single client waits
/// for such a write.
const FILL_AHEAD_BYTES: usize = 128 << 10;
/// Largest write of zeros ahead of an entry that is larger than a segment, in bytes. Each takes a sync.
const FILL_PIECE_BYTES: usize = 16 << 20;
/// Part of the log, and of the space to spare, by which the log may grow between two checks of the space.
const UNCHECKED_LOG_PART: u64 = 64;

/// Open segment without entries.
pub(super) struct SpareSegment {
    pub(super) name: OpenName,
    pub(super) file: Box<dyn File>,
    /// Number of bytes that are reserved.
    pub(super) size: usize,
    /// Number of bytes at the beginning that were written, not only reserved.
    pub(super) filled: u64,
}

impl SpareSegment {
    /// Writes blocks at `start` that may be only reserved, and checks that their sync was real.
    fn write_reserved(&mut self, blocks: &[u8], start: u64) -> io::Result<()> {
        self.file.write_durably(blocks, start)?;
        match self.file.allocate(BLOCK_SIZE as u64) {
            // Some file systems refuse every reservation while they are full. A second write is a check, too.
            Err(e) if is_shortage(&e) || e.kind() == io::ErrorKind::Unsupported => {
                self.file.write_durably(blocks, start)?;
            }
            checked => checked?,
        }
        self.filled = start + blocks.len() as u64;
        Ok(())
    }

    /// Ensures that the segment is filled with zeros at least up to `end`.
    fn fill_ahead(&mut self, end: u64) -> io::Result<()> {
        if end <= self.filled {
            return Ok(());
        }
        let to = end.next_multiple_of(FILL_AHEAD_BYTES as u64).min(self.size as u64).max(end);
        // The zeros are written in pieces, because there may be no memory for a large entry and equally many
        // zeros.
        let zeros = Blocks::zeros(((to - self.filled) as usize).min(FILL_PIECE_BYTES))?;
        while self.filled < to {
            let size = ((to - self.filled) as usize).next_multiple_of(BLOCK_SIZE).min(zeros.len());
            self.file.write_durably(&zeros.as_slice()[..size], self.filled)?;
            self.filled = to.min(self.filled + size as u64);
        }
        Ok(())
    }
}

/// Segment to be closed: it is truncated to its durable content and renamed after its entries. Without
/// entries it is removed.
pub(super) struct ClosingSegment {
    pub(super) spare: SpareSegment,
    pub(super) used: u64,
    pub(super) closed: Option<ClosedName>,
}

enum PoolJob {
    Close(ClosingSegment),
    /// Sends when all earlier jobs are done.
    Notify(Sender<()>),
}

#[derive(Default)]
struct PoolState {
    ready: VecDeque<SpareSegment>,
    jobs: VecDeque<PoolJob>,
    /// Whether a segment was ever requested. An idle node prepares none.
    in_use: bool,
    /// Error of the last attempt to prepare a segment. It matters only if a segment is needed.
    no_spare: Option<Error>,
    /// Time of the next attempt after a shortage.
    retry_at: Option<Instant>,
    /// Whether the last attempt failed.
    has_failed: bool,
    /// Whether a lack of space was reported that has not ended yet.
    space_is_low: bool,
    /// Error of closing a segment, after which the store has failed.
    failure: Option<Error>,
    /// Whether the disk thread waits until segments are closed.
    closing_is_awaited: bool,
    stopping: bool,
}

struct SharedPool {
    state: Mutex<PoolState>,
    /// Signals the thread that there is work.
    work: Condvar,
    /// Signals the disk thread that work is done.
    done: Condvar,
    /// Whether the disk thread waits for a segment.
    wanted: AtomicBool,
    /// Whether the current load gains from zeros.
    wants_zeros: AtomicBool,
}

impl SharedPool {
    /// Whether the disk thread waits for a spare, for closed segments, or for the end of the pool.
    fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        self.wanted.load(Ordering::Relaxed) || state.closing_is_awaited || state.stopping
    }
}

/// Environment of the thread.
pub(super) struct PoolContext {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) segment_size: usize,
    /// Queue of the disk thread, which is woken after a failure.
    pub(super) queue: Arc<Queue>,
    pub(super) on_event: Arc<OnEvent>,
    /// Set when the node stops, so that closing a segment does not wait for space.
    pub(super) cancelled: Arc<AtomicBool>,
    pub(super) jobs: SnapshotJobs,
}

/// Handle of the pool for the disk thread.
pub(super) struct SegmentPool {
    shared: Arc<SharedPool>,
    pace: Pace,
    thread: Option<JoinHandle<()>>,
}

impl SegmentPool {
    /// Starts the thread. It creates no file before the first [`take`](SegmentPool::take).
    pub(super) fn start(context: PoolContext) -> Result<SegmentPool, Error> {
        let shared = Arc::new(SharedPool {
            state: Mutex::default(),
            work: Condvar::new(),
            done: Condvar::new(),
            wanted: AtomicBool::new(false),
            wants_zeros: AtomicBool::new(false),
        });
        let shared_too = Arc::clone(&shared);
        let mut worker = Worker::new(context, shared_too);
        let thread = std::thread::Builder::new()
            .name("dqlite/segments".into())
            .spawn(move || worker.run_guarded())
            .map_err(|e| Error::Disk(format!("start the segment thread: {e}")))?;
        Ok(SegmentPool { shared, pace: Pace::default(), thread: Some(thread) })
    }

    /// Writes the blocks of a batch at byte `start` of a segment, durably.
    pub(super) fn write(&mut self, segment: &mut SpareSegment, blocks: &[u8], start: u64) -> io::Result<()> {
        self.pace.write_begins(Instant::now(), blocks.len());
        self.set_wants_zeros(self.pace.gains_from_zeros());
        let written = self.write_blocks(segment, blocks, start);
        self.pace.write_ended(Instant::now());
        written
    }

    fn set_wants_zeros(&self, wants_zeros: bool) {
        self.shared.wants_zeros.store(wants_zeros, Ordering::Relaxed);
    }

    /// Writes blocks for which the segment has space, durably.
    fn write_blocks(&self, segment: &mut SpareSegment, blocks: &[u8], start: u64) -> io::Result<()> {
        let end = start + blocks.len() as u64;
        let wants_zeros = self.shared.wants_zeros.load(Ordering::Relaxed) && blocks.len() < FILL_AHEAD_BYTES;
        if segment.filled < end && !wants_zeros {
            return segment.write_reserved(blocks, start);
        }
        segment.fill_ahead(end)?;
        segment.file.write_durably(blocks, start)
    }

    /// Writes a segment with one entry that is larger than segments, durably. `first_blocks` are its
    /// beginning, and `rest` follows in pieces of their size, so that no buffer has all of the entry.
    pub(super) fn write_in_pieces(
        &mut self,
        segment: &mut SpareSegment,
        first_blocks: &[u8],
        rest: &[u8],
    ) -> io::Result<()> {
        // Space for the whole entry comes first, so that a lack of it shows before anything is written.
        let size = (first_blocks.len() + rest.len()).next_multiple_of(BLOCK_SIZE);
        match segment.file.allocate(size as u64) {
            Ok(()) => synced(segment.file.sync())?,
            Err(e) if e.kind() == io::ErrorKind::Unsupported => segment.fill_ahead(size as u64)?,
            Err(e) => return Err(e),
        }
        self.write(segment, first_blocks, 0)?;
        let mut start = first_blocks.len() as u64;
        let mut blocks = Blocks::default();
        for piece in rest.chunks(first_blocks.len()) {
            blocks.keep(0..0);
            blocks.extend(piece.len())?.copy_from_slice(piece);
            blocks.pad();
            self.write(segment, blocks.as_slice(), start)?;
            start += piece.len() as u64;
        }
        Ok(())
    }

    /// Returns the next open segment. Waits until one is ready.
    pub(super) fn take(&self) -> Result<SpareSegment, Error> {
        let mut state = self.shared.state.lock();
        state.in_use = true;
        state.no_spare = None;
        loop {
            if let Some(failure) = &state.failure {
                return Err(failure.clone());
            }
            if let Some(spare) = state.ready.pop_front() {
                self.shared.wanted.store(false, Ordering::Relaxed);
                self.shared.work.notify_one();
                return Ok(spare);
            }
            if let Some(error) = state.no_spare.take() {
                self.shared.wanted.store(false, Ordering::Relaxed);
                return Err(error);
            }
            self.shared.wanted.store(true, Ordering::Relaxed);
            self.shared.work.notify_one();
            self.shared.done.wait(&mut state);
        }
    }

    /// Closes a segment in the background.
    pub(super) fn close(&self, close: ClosingSegment) {
        self.push(PoolJob::Close(close));
    }

    /// Sends to `done` when all earlier jobs are done. If closing a segment has failed, `done` is dropped
    /// instead.
    pub(super) fn notify(&self, done: Sender<()>) {
        self.push(PoolJob::Notify(done));
    }

    fn push(&self, job: PoolJob) {
        let mut state = self.shared.state.lock();
        // After a failure the thread has ended. Dropping the job tells the waiting thread.
        if state.failure.is_none() {
            state.jobs.push_back(job);
        }
        self.shared.work.notify_one();
    }

    /// Waits until all segments passed to [`close`](SegmentPool::close) are closed.
    pub(super) fn wait_until_closed(&self) -> Result<(), Error> {
        let (sender, receiver) = std::sync::mpsc::channel();
        self.shared.state.lock().closing_is_awaited = true;
        self.notify(sender);
        let closed = receiver.recv();
        self.shared.state.lock().closing_is_awaited = false;
        closed.map_err(|_| self.failure().unwrap_or(Error::Closed))
    }

    /// Returns the error of closing a segment, if any.
    pub(super) fn failure(&self) -> Option<Error> {
        self.shared.state.lock().failure.clone()
    }

    /// Ends the thread after its queued jobs, and returns the spare segments.
    pub(super) fn stop(&mut self) -> Vec<SpareSegment> {
        self.shared.state.lock().stopping = true;
        self.shared.work.notify_one();
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics and records them as failures.
            let _ = thread.join();
        }
        self.shared.state.lock().ready.drain(..).collect()
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        self.stop();
    }
}

enum Task {
    Prepare,
    Run(PoolJob),
    End,
}

struct Worker {
    context: PoolContext,
    next_counter: u64,
    /// Size of the log that may be closed before the free space is checked again, in bytes.
    unchecked_bytes_left: u64,
    /// Whether the disk has had room for segments of the usual size.
    has_had_room: bool,
    shared: Arc<SharedPool>,
}

impl Worker {
    fn new(context: PoolContext, shared: Arc<SharedPool>) -> Worker {
        Worker { context, next_counter: 1, unchecked_bytes_left: 0, has_had_room: false, shared }
    }

    fn run_guarded(&mut self) {
        let caught = catch_unwind(AssertUnwindSafe(|| self.run()));
        let mut state = self.shared.state.lock();
        if caught.is_err() {
            state.failure = Some(Error::Disk("the segment thread panicked".into()));
        }
        // Threads that wait for these jobs learn that they will not be done.
        state.jobs.clear();
        let has_failed = state.failure.is_some();
        drop(state);
        self.shared.done.notify_all();
        if has_failed {
            self.context.queue.wake();
        }
    }

    fn run(&mut self) {
        loop {
            let result = match self.next_task() {
                Task::End => return,
                Task::Prepare => {
                    let prepared = self.prepare();
                    self.note_prepared(prepared);
                    // The start has closed segments, too. Their check waits until the spare ones have their
                    // space.
                    if self.next_counter == SPARE_SEGMENTS as u64 + 2 {
                        self.check_space_for_snapshot();
                    }
                    Ok(())
                }
                Task::Run(PoolJob::Close(close)) => {
                    self.unchecked_bytes_left = self.unchecked_bytes_left.saturating_sub(close.used);
                    let closed = self.close(close);
                    if self.unchecked_bytes_left == 0 {
                        self.check_space_for_snapshot();
                    }
                    closed
                }
                Task::Run(PoolJob::Notify(done)) => {
                    // The waiting thread may have ended.
                    let _ = done.send(());
                    Ok(())
                }
            };
            if let Err(error) = result {
                self.shared.state.lock().failure = Some(error);
                return;
            }
            self.shared.done.notify_all();
        }
    }

    /// Stores a prepared segment, or handles the failure. A lack of space is reported once, and so is its
    /// end, when all spare segments are ready. Other shortages matter only when all segments are full, and
    /// may have passed by then.
    fn note_prepared(&self, prepared: Result<SpareSegment, Error>) {
        let mut state = self.shared.state.lock();
        let was_low = state.space_is_low;
        let had_failed = std::mem::replace(&mut state.has_failed, prepared.is_err());
        state.retry_at = None;
        let event = match prepared {
            Ok(spare) => {
                state.ready.push_back(spare);
                state.space_is_low &= state.ready.len() < SPARE_SEGMENTS;
                (was_low && !state.space_is_low).then_some(Event::SpaceBack)
            }
            Err(error) => {
                if error.is_shortage() {
                    state.retry_at = Some(Instant::now() + Duration::from_millis(DISK_FULL_RETRY_MS));
                }
                state.space_is_low |= matches!(error, Error::NoSpace(_));
                if !had_failed {
                    tracing::warn!(%error, "cannot prepare a spare segment");
                }
                state.no_spare = Some(error.clone());
                (state.space_is_low && !was_low).then_some(Event::SpaceLow { error })
            }
        };
        drop(state);
        if let Some(event) = event {
            (self.context.on_event)(event);
        }
    }

    /// Waits for work. A segment that the disk thread waits for has priority; further spares come last.
    fn next_task(&self) -> Task {
        let mut state = self.shared.state.lock();
        loop {
            if self.shared.wanted.load(Ordering::Relaxed)
                && state.ready.is_empty()
                && state.no_spare.is_none()
            {
                return Task::Prepare;
            }
            if let Some(job) = state.jobs.pop_front() {
                return Task::Run(job);
            }
            if state.stopping {
                return Task::End;
            }
            if state.in_use && state.ready.len() < SPARE_SEGMENTS && state.no_spare.is_none() {
                return Task::Prepare;
            }
            match state.retry_at {
                None => self.shared.work.wait(&mut state),
                Some(retry_at) => {
                    if self.shared.work.wait_until(&mut state, retry_at).timed_out() {
                        state.no_spare = None;
                        state.retry_at = None;
                    }
                }
            }
        }
    }

    /// Reports when the next snapshot still fits on the disk, but might not after another segment: it
    /// contains at most the last one and the log since. Without a snapshot no old segments can be removed, so
    /// a disk that has no room for one stays full.
    fn check_space_for_snapshot(&mut self) {
        let PoolContext { fs, dir, segment_size, on_event, jobs, .. } = &self.context;
        let Some(free) = fs.free_space(dir) else { return };
        let Ok(listing) = Listing::scan(&**fs, dir) else { return };
        let size = |name: String| fs.size(&dir.join(name)).unwrap_or(0);
        let last = listing.snapshots.last();
        let is_after = |closed: &&ClosedName| last.is_none_or(|last| closed.last > last.index);
        let log: u64 = listing.closed.iter().filter(is_after).map(|closed| size(closed.to_string())).sum();
        let least = last.map_or(0, |last| size(last.to_string())) + SNAPSHOT_SPACE_LEFT;
        let usual = *segment_size as u64;
        let last = least - SNAPSHOT_SPACE_LEFT;
        if self.next_size() == *segment_size {
            if (least..least + log + 2 * usual).contains(&free) {
                on_event(Event::SnapshotUrgent);
            }
        } else if free < last {
            jobs.send(SnapshotJob::AwaitSpace { free });
        } else if free < last + log + usual && log >= SMALL_SEGMENT_BYTES as u64 {
            // Small segments leave no reserve, so the largest entry must find free space.
            on_event(Event::SnapshotUrgent);
        }
        // A check for each segment of a long log would take quadratic time.
        self.unchecked_bytes_left = log.min(free.saturating_sub(least + log)) / UNCHECKED_LOG_PART;
    }

    /// Returns the size of the next spare segment in bytes.
    fn next_size(&self) -> usize {
        let usual = self.context.segment_size;
        if self.has_had_room { usual } else { usual.min(SMALL_SEGMENT_BYTES) }
    }

    fn prepare(&mut self) -> Result<SpareSegment, Error> {
        let PoolContext { fs, dir, segment_size, .. } = &self.context;
        let is_ample = |free| free >= (AMPLE_SEGMENTS * segment_size) as u64;
        self.has_had_room = self.has_had_room || fs.free_space(dir).is_none_or(is_ample);
        let size = self.next_size();
        loop {
            let name = OpenName(self.next_counter);
            let path = self.context.dir.join(name.to_string());
            let prepared = self.context.fs.create(&path, Existing::Refuse).and_then(|file| {
                let filled = self.fill(&*file, size).inspect_err(|_| {
                    // If this fails, the next start removes the empty segment.
                    let _ = self.context.fs.remove(&path);
                })?;
                Ok(SpareSegment { name, file, size, filled: filled as u64 })
            });
            match prepared {
                // The file was not created.
                Err(e) if is_shortage(&e) => return Err(Error::disk("prepare", &path, &e)),
                prepared => {
                    self.next_counter += 1;
                    if !prepared.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::AlreadyExists) {
                        return prepared.map_err(|e| Error::disk("prepare", &path, &e));
                    }
                }
            }
        }
    }

    /// Writes the initial content of a segment. Returns the number of bytes that are filled, not only
    /// reserved.
    fn fill(&self, file: &dyn File, segment_size: usize) -> io::Result<usize> {
        let reserved = match file.allocate(segment_size as u64) {
            Ok(()) => true,
            Err(e) if e.kind() == io::ErrorKind::Unsupported => false,
            Err(e) => return Err(e),
        };
        file.set_direct();
        let mut blocks = Blocks::zeros(SPARE_FILL_BYTES.min(segment_size))?;
        blocks.as_mut_slice()[..HEADER_SIZE].copy_from_slice(&FORMAT.to_le_bytes());
        let mut filled = 0;
        while filled < segment_size && (!reserved || filled == 0 || self.zeros_pay()) {
            let size = self.piece_size(reserved).min(segment_size - filled);
            // The zeros are written in pieces, so that the sync of an append waits for at most one of them.
            file.write_durably(&blocks.as_slice()[..size], filled as u64)?;
            blocks.as_mut_slice()[..HEADER_SIZE].fill(0);
            filled += size;
        }
        file.sync()?;
        self.context.fs.sync_dir(&self.context.dir)?;
        Ok(filled)
    }

    /// Returns the number of bytes that the next write of zeros has.
    fn piece_size(&self, is_reserved: bool) -> usize {
        match (self.shared.wants_zeros.load(Ordering::Relaxed), is_reserved) {
            // All zeros must be written, and each piece is a sync for which the disk thread waits.
            (_, false) if self.shared.is_awaited() => SPARE_FILL_BYTES,
            // A single client may wait for a piece with each of its writes.
            (true, _) => FILL_AHEAD_BYTES,
            // Only the format number is needed.
            (false, true) => BLOCK_SIZE,
            (false, false) => SPARE_FILL_BYTES,
        }
    }

    /// Whether a reserved segment is filled further: if the load gains from it, and the disk thread does not
    /// wait. The zeros of a whole segment take 64 syncs, which is many seconds on a slow disk.
    fn zeros_pay(&self) -> bool {
        self.shared.wants_zeros.load(Ordering::Relaxed) && !self.shared.is_awaited()
    }

    /// Leaves a segment that was deleted to the scrub, unless the whole directory is gone or emptied.
    fn excuse_deletion(&self, error: io::Error) -> io::Result<()> {
        let PoolContext { fs, dir, jobs, .. } = &self.context;
        if error.kind() != io::ErrorKind::NotFound || fs.size(&dir.join(LOCK_NAME)).is_err() {
            return Err(error);
        }
        jobs.send(SnapshotJob::ScrubSoon);
        Ok(())
    }

    fn close(&self, close: ClosingSegment) -> Result<(), Error> {
        let ClosingSegment { spare: SpareSegment { name, file, .. }, used, closed } = close;
        let path = self.context.dir.join(name.to_string());
        let done = || {
            let Some(closed) = &closed else { return self.context.fs.remove(&path) };
            file.set_len(used)?;
            synced(file.sync())?;
            self.context.fs.rename(&path, &self.context.dir.join(closed.to_string()))?;
            synced(self.context.fs.sync_dir(&self.context.dir))
        };
        let mut shortages = Shortages::default();
        loop {
            let result =
                done().or_else(|e| self.excuse_deletion(e)).map_err(|e| Error::disk("close", &path, &e));
            // Truncating and renaming may need space, too.
            let Some(error) = result.as_ref().err().filter(|error| error.is_shortage()) else {
                return result;
            };
            if shortages.count() {
                tracing::warn!(%error, "cannot close a segment, trying again");
            }
            let mut state = self.shared.state.lock();
            if state.stopping || self.context.cancelled.load(Ordering::Relaxed) {
                return result;
            }
            self.shared.work.wait_for(&mut state, Duration::from_millis(DISK_FULL_RETRY_MS));
        }
    }
}

#[cfg(test)]
#[path = "segment_pool_test.rs"]
mod tests;
