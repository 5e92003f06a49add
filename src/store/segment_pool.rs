//! Prepares empty log files in advance and closes full log files, so that appends to the Raft log wait for
//! neither.
//!
//! The log is split into files called *segments*. Creating a segment, reserving its disk space with
//! `fallocate` and later renaming it each take syncs. These syncs would stall commits if the *disk thread*,
//! which appends the entries, had to perform them.
//!
//! So a second thread, `dqlite/segments`, keeps two empty *spare* segments ready. A spare segment has its
//! space reserved, and is durable under the name `open-N`, where N is a counter. When a segment is full, the
//! second thread *closes* it: it cuts off the unused space, and gives the file a name made of its first and
//! last log index. Segments are used and closed in the order of N, which is the order of the log.
//!
//! Every segment starts with a number that identifies the file format. In a spare segment, that number is
//! made durable in advance too. If it were written with the first entries, a crash could leave a part of
//! those entries without the format number, and such a segment would be indistinguishable from a damaged
//! segment.
//!
//! # Filling segments with zeros
//!
//! The file system marks reserved blocks as unwritten. The first write into such a block clears that mark, so
//! its sync must write file system metadata as well as data. If the block was filled with zeros beforehand,
//! the sync writes only data. On ext4 on a virtual disk, a synced append of 4256 bytes takes 170 to 220 us
//! into zeroed blocks, and 280 to 320 us into unwritten blocks. But the zeros double the bytes that reach the
//! disk.
//!
//! So zeros are used only while small appends follow each other closely, which [`WriteRate`] detects. Under
//! such a load, spare segments are filled with zeros in advance. The segment in use may have been prepared
//! before that load began. The disk thread then fills it with zeros in steps of 128 KiB, and each step serves
//! many appends. Under any other load, entries are written directly into unwritten blocks.
//!
//! # The first sync of unwritten blocks is not trusted
//!
//! A write into unwritten blocks changes metadata, and so needs the journal of the file system. If ext4
//! aborts its journal after an error, it may still report success for one such sync, although the blocks read
//! as zeros afterwards. Acknowledged entries would then be lost. We saw this in every fourth attempt when we
//! injected errors with ext4's `trigger_fs_error` on Linux 6.18. We never saw it with zeroed blocks.
//!
//! After such an abort, the next operation on the file does fail. So after a write into unwritten blocks, a
//! second operation must succeed before any entry is acknowledged:
//!
//! * If we wrote zeros, the second operation is the append that later overwrites those zeros with entries.
//! * If we wrote entries, the second operation is an extra `fallocate` for a block that the file already has.
//!   This call changes nothing and does not wait for the disk, but it uses the journal and so fails after an
//!   abort.

use super::aligned_buffer::{AlignedBuffer, BLOCK_SIZE};
use super::directory::LOCK_NAME;
use super::error::{Error, Shortages, is_shortage, synced};
use super::file_names::{ClosedName, DataDirectoryListing, OpenName, SnapshotName};
use super::fs::{Fs, IfFileExists, WritableFile};
use super::queue::DiskQueue;
use super::segment::{FORMAT, HEADER_SIZE};
use super::snapshot_writer::{SnapshotJob, SnapshotJobs, snapshot_and_log_bytes};
use super::write_rate::WriteRate;
use super::{OnEvent, StoreEvent};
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

/// The number of spare segments that are kept ready. C dqlite keeps the same number.
pub(super) const SPARE_SEGMENTS: usize = 2;
/// Size of a segment on a nearly full disk, in bytes.
pub(super) const SMALL_SEGMENT_BYTES: usize = 512 << 10;
/// A disk counts as nearly full unless it has room for this many segments of the usual size: the current
/// segment, the spare segments, and two more for [`SNAPSHOT_SPACE_LEFT`].
const AMPLE_SEGMENTS: usize = 1 + SPARE_SEGMENTS + 2;
/// Size in bytes of one write of zeros whose purpose is to allocate space, not to speed up appends. Only file
/// systems without `fallocate` need such zeros.
const SPARE_FILL_BYTES: usize = 1 << 20;
/// Size in bytes of one write of zeros while small appends are going on. With a single client, one in a
/// hundred appends waits for such a write.
const FILL_AHEAD_BYTES: usize = 128 << 10;
/// Maximum size in bytes of one write of zeros ahead of an entry that is larger than a segment. Each such
/// write costs a sync.
const FILL_PIECE_BYTES: usize = 16 << 20;
/// Sets how often the free space is checked: whenever the log has grown by 1/64 of its size, or by 1/64 of
/// the space that a snapshot would not need, whichever is less.
const UNCHECKED_LOG_PART: u64 = 64;
/// An urgent snapshot that has not succeeded is requested again when the free space has changed by 1/8.
const URGE_AGAIN_PART: u64 = 8;

/// An open segment as the pool hands it out. It has no entries at that point, and the disk thread then
/// appends to it.
pub(super) struct SpareSegment {
    pub(super) name: OpenName,
    pub(super) file: Box<dyn WritableFile>,
    /// The number of bytes that are reserved for the file.
    pub(super) size: usize,
    /// The number of bytes at the start of the file that have been written, with entries or zeros, and are
    /// not merely reserved.
    pub(super) filled: u64,
}

impl SpareSegment {
    /// Durably writes `blocks` at the offset `start`, where the file may have only reserved blocks. Then
    /// verifies that the sync was real, as the module's header explains.
    fn write_reserved(&mut self, blocks: &[u8], start: u64) -> io::Result<()> {
        self.file.write_durably(blocks, start)?;
        match self.file.allocate(BLOCK_SIZE as u64) {
            // Some file systems do not support `fallocate`, or refuse it while they are full. A second write
            // serves as the check instead.
            Err(e) if is_shortage(&e) || e.kind() == io::ErrorKind::Unsupported => {
                self.file.write_durably(blocks, start)?;
            }
            checked => checked?,
        }
        self.filled = start + blocks.len() as u64;
        Ok(())
    }

    /// Writes zeros until the segment is filled at least up to the offset `end`.
    fn fill_ahead(&mut self, end: u64) -> io::Result<()> {
        if end <= self.filled {
            return Ok(());
        }
        let to = end.next_multiple_of(FILL_AHEAD_BYTES as u64).min(self.size as u64).max(end);
        // Write the zeros in pieces, because there may not be enough memory for a large entry and an equally
        // large buffer of zeros.
        let zeros = AlignedBuffer::zeros(((to - self.filled) as usize).min(FILL_PIECE_BYTES))?;
        while self.filled < to {
            let size = ((to - self.filled) as usize).next_multiple_of(BLOCK_SIZE).min(zeros.len());
            self.file.write_durably(&zeros.as_slice()[..size], self.filled)?;
            self.filled = to.min(self.filled + size as u64);
        }
        Ok(())
    }
}

/// A segment that is to be closed. The file is truncated to its `used` durable bytes, and renamed to
/// `closed`. If the segment has no entries, `closed` is `None` and the file is removed.
pub(super) struct ClosingSegment {
    pub(super) spare: SpareSegment,
    pub(super) used: u64,
    pub(super) closed: Option<ClosedName>,
}

enum PoolJob {
    Close(ClosingSegment),
    /// Sends a message when all earlier jobs are done.
    Notify(Sender<()>),
}

#[derive(Default)]
struct PoolState {
    ready: VecDeque<SpareSegment>,
    jobs: VecDeque<PoolJob>,
    /// Whether a segment was ever requested. A node that never writes prepares no segments.
    in_use: bool,
    /// The error of the last attempt to prepare a segment. It is returned only if the disk thread needs a
    /// segment and none is ready.
    no_spare: Option<Error>,
    /// The time of the next attempt to prepare a segment after a shortage.
    retry_at: Option<Instant>,
    /// Whether the last attempt to prepare a segment failed.
    has_failed: bool,
    /// Whether `StoreEvent::SpaceLow` was sent, and `StoreEvent::SpaceBack` has not followed yet.
    space_is_low: bool,
    /// Whether the disk thread has closed its segment, and has not taken another one yet.
    lacks_current: bool,
    /// A fatal error of the segment thread, such as a failure to close a segment. The store fails with this
    /// error.
    failure: Option<Error>,
    /// Whether the disk thread is waiting until all segments are closed.
    closing_is_awaited: bool,
    stopping: bool,
}

impl PoolState {
    /// Whether fewer segments are ready than there should be.
    ///
    /// A shortage of space is over only if it does not return with the next append. So the segment that this
    /// append will take must be ready too. For example, a snapshot on a full disk closes a segment that is
    /// nearly empty. The freed space is enough for the missing spare, although the disk has gained nothing.
    fn lacks_spares(&self) -> bool {
        self.ready.len() < SPARE_SEGMENTS + usize::from(self.space_is_low && self.lacks_current)
    }
}

struct SharedPool {
    state: Mutex<PoolState>,
    /// Wakes the segment thread when there is work.
    work: Condvar,
    /// Wakes the disk thread when the segment thread has finished a task.
    done: Condvar,
    /// Whether the disk thread is waiting for a spare segment.
    wanted: AtomicBool,
    /// Whether the current load benefits from zeros, according to [`WriteRate`].
    wants_zeros: AtomicBool,
}

impl SharedPool {
    /// Returns whether the disk thread is waiting for the segment thread: for a spare segment, for the
    /// closing of segments, or for the thread to exit.
    fn is_awaited(&self) -> bool {
        let state = self.state.lock();
        self.wanted.load(Ordering::Relaxed) || state.closing_is_awaited || state.stopping
    }
}

/// The settings and the shared handles that the segment thread needs.
pub(super) struct PoolContext {
    pub(super) fs: Arc<dyn Fs>,
    pub(super) dir: PathBuf,
    pub(super) segment_size: usize,
    /// The queue of the disk thread, through which that thread is woken after a fatal error.
    pub(super) queue: Arc<DiskQueue>,
    pub(super) on_event: Arc<OnEvent>,
    /// Set when the node stops, so that the closing of a segment does not keep waiting for disk space.
    pub(super) cancelled: Arc<AtomicBool>,
    pub(super) jobs: SnapshotJobs,
}

/// The disk thread's handle to the segment thread and its spare segments.
pub(super) struct SegmentPool {
    shared: Arc<SharedPool>,
    pace: WriteRate,
    thread: Option<JoinHandle<()>>,
}

impl SegmentPool {
    /// Starts the segment thread. That thread creates no file before the first [`take`](SegmentPool::take).
    pub(super) fn start(context: PoolContext) -> Result<SegmentPool, Error> {
        let shared = Arc::new(SharedPool {
            state: Mutex::default(),
            work: Condvar::new(),
            done: Condvar::new(),
            wanted: AtomicBool::new(false),
            wants_zeros: AtomicBool::new(false),
        });
        let shared_too = Arc::clone(&shared);
        let mut worker = SegmentWorker::new(context, shared_too);
        let thread = std::thread::Builder::new()
            .name("dqlite/segments".into())
            .spawn(move || worker.run_guarded())
            .map_err(|e| Error::Disk(format!("start the segment thread: {e}")))?;
        Ok(SegmentPool { shared, pace: WriteRate::default(), thread: Some(thread) })
    }

    /// Durably writes `blocks` at the offset `start` of `segment`, and updates the measurement of the load.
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

    /// Durably writes `blocks`, for which `segment` must have space. Depending on the load, zeros are written
    /// ahead first.
    fn write_blocks(&self, segment: &mut SpareSegment, blocks: &[u8], start: u64) -> io::Result<()> {
        let end = start + blocks.len() as u64;
        let wants_zeros = self.shared.wants_zeros.load(Ordering::Relaxed) && blocks.len() < FILL_AHEAD_BYTES;
        if segment.filled < end && !wants_zeros {
            return segment.write_reserved(blocks, start);
        }
        segment.fill_ahead(end)?;
        segment.file.write_durably(blocks, start)
    }

    /// Durably writes a segment that holds a single entry larger than a usual segment. `first_blocks` is the
    /// start of the file. `rest` is the remaining payload, which is written in pieces of the same size, so
    /// that no buffer has to hold a copy of the whole entry.
    pub(super) fn write_in_pieces(
        &mut self,
        segment: &mut SpareSegment,
        first_blocks: &[u8],
        rest: &[u8],
    ) -> io::Result<()> {
        // Reserve space for the whole entry first, so that a full disk is noticed before anything is written.
        let size = (first_blocks.len() + rest.len()).next_multiple_of(BLOCK_SIZE);
        match segment.file.allocate(size as u64) {
            Ok(()) => synced(segment.file.sync())?,
            Err(e) if e.kind() == io::ErrorKind::Unsupported => segment.fill_ahead(size as u64)?,
            Err(e) => return Err(e),
        }
        self.write(segment, first_blocks, 0)?;
        let mut start = first_blocks.len() as u64;
        let mut blocks = AlignedBuffer::default();
        for piece in rest.chunks(first_blocks.len()) {
            blocks.keep(0..0);
            blocks.extend(piece.len())?.copy_from_slice(piece);
            blocks.pad();
            self.write(segment, blocks.as_slice(), start)?;
            start += piece.len() as u64;
        }
        Ok(())
    }

    /// Returns the next spare segment, and waits for one if none is ready. Fails if no segment can be
    /// prepared.
    pub(super) fn take(&self) -> Result<SpareSegment, Error> {
        let mut state = self.shared.state.lock();
        state.in_use = true;
        state.no_spare = None;
        loop {
            if let Some(failure) = &state.failure {
                return Err(failure.clone());
            }
            if let Some(spare) = state.ready.pop_front() {
                state.lacks_current = false;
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

    /// Queues the closing of a segment, without waiting.
    pub(super) fn close(&self, close: ClosingSegment) {
        self.shared.state.lock().lacks_current = true;
        self.push(PoolJob::Close(close));
    }

    /// Sends a message to `done` when all earlier jobs are finished. If closing a segment has failed, `done`
    /// is dropped instead.
    pub(super) fn notify(&self, done: Sender<()>) {
        self.push(PoolJob::Notify(done));
    }

    fn push(&self, job: PoolJob) {
        let mut state = self.shared.state.lock();
        // After a failure the segment thread has exited. Dropping the job disconnects its channel, which
        // wakes the thread that waits for the job.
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

    /// Returns the fatal error of the segment thread, if there was one.
    pub(super) fn failure(&self) -> Option<Error> {
        self.shared.state.lock().failure.clone()
    }

    /// Lets the segment thread finish its queued jobs, joins the thread, and returns the unused spare
    /// segments.
    pub(super) fn stop(&mut self) -> Vec<SpareSegment> {
        self.shared.state.lock().stopping = true;
        self.shared.work.notify_one();
        if let Some(thread) = self.thread.take() {
            // The thread catches its own panics and records them in `failure`.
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

enum PoolTask {
    Prepare,
    /// Checks whether the small spare segments can grow to the usual size.
    Enlarge,
    Run(PoolJob),
    End,
}

/// The state of the segment thread.
struct SegmentWorker {
    context: PoolContext,
    next_counter: u64,
    /// The number of log bytes that may still be closed before the free space is checked again.
    unchecked_bytes_left: u64,
    /// Whether the disk has had room for segments of the usual size at any time since the node started.
    has_had_room: bool,
    /// The newest snapshot and the free bytes at the time of the last `StoreEvent::SnapshotUrgent`.
    urged_at: Option<(Option<SnapshotName>, u64)>,
    shared: Arc<SharedPool>,
}

impl SegmentWorker {
    fn new(context: PoolContext, shared: Arc<SharedPool>) -> SegmentWorker {
        SegmentWorker {
            context,
            next_counter: 1,
            unchecked_bytes_left: 0,
            has_had_room: false,
            urged_at: None,
            shared,
        }
    }

    fn run_guarded(&mut self) {
        let caught = catch_unwind(AssertUnwindSafe(|| self.run()));
        let mut state = self.shared.state.lock();
        if caught.is_err() {
            state.failure = Some(Error::Disk("the segment thread panicked".into()));
        }
        // Drop the remaining jobs, so that the threads that wait for them wake up.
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
                PoolTask::End => return,
                PoolTask::Prepare => {
                    let prepared = self.prepare();
                    self.note_prepared(prepared);
                    // Loading the directory has closed segments too, without a check of the free space. Make
                    // that check once the first segment and all spare segments have their space.
                    if self.next_counter == SPARE_SEGMENTS as u64 + 2 {
                        self.check_space_for_snapshot();
                    }
                    Ok(())
                }
                PoolTask::Enlarge => self.enlarge_spares(),
                PoolTask::Run(PoolJob::Close(close)) => {
                    self.unchecked_bytes_left = self.unchecked_bytes_left.saturating_sub(close.used);
                    let closed = self.close(close);
                    if self.unchecked_bytes_left == 0 {
                        self.check_space_for_snapshot();
                    }
                    closed
                }
                PoolTask::Run(PoolJob::Notify(done)) => {
                    // The waiting thread may have exited.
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

    /// Adds a prepared segment to the pool, or records the failure to prepare it.
    ///
    /// A full disk is reported once, with `StoreEvent::SpaceLow`. `StoreEvent::SpaceBack` follows when all
    /// spare segments are ready again. Other shortages are not reported, because they matter only when all
    /// segments are full, and may be over by then.
    fn note_prepared(&self, prepared: Result<SpareSegment, Error>) {
        let mut state = self.shared.state.lock();
        let was_low = state.space_is_low;
        let had_failed = std::mem::replace(&mut state.has_failed, prepared.is_err());
        state.retry_at = None;
        let event = match prepared {
            Ok(spare) => {
                state.ready.push_back(spare);
                state.space_is_low &= state.lacks_spares();
                (was_low && !state.space_is_low).then_some(StoreEvent::SpaceBack)
            }
            Err(error) => {
                if error.is_shortage() {
                    state.retry_at = Some(Instant::now() + Duration::from_millis(DISK_FULL_RETRY_MS));
                }
                state.space_is_low |= matches!(error, Error::NoSpace(_));
                if !had_failed {
                    tracing::warn!(%error, "cannot prepare a spare segment file for future log entries");
                }
                state.no_spare = Some(error.clone());
                (state.space_is_low && !was_low).then_some(StoreEvent::SpaceLow { error })
            }
        };
        drop(state);
        if let Some(event) = event {
            (self.context.on_event)(event);
        }
    }

    /// Waits for the next task. A segment for which the disk thread is waiting comes first, then the queued
    /// jobs, and then further spare segments.
    fn next_task(&self) -> PoolTask {
        let mut state = self.shared.state.lock();
        loop {
            if self.shared.wanted.load(Ordering::Relaxed)
                && state.ready.is_empty()
                && state.no_spare.is_none()
            {
                return PoolTask::Prepare;
            }
            if let Some(job) = state.jobs.pop_front() {
                return PoolTask::Run(job);
            }
            if state.stopping {
                return PoolTask::End;
            }
            if state.in_use && state.lacks_spares() && state.no_spare.is_none() {
                return PoolTask::Prepare;
            }
            match state.retry_at {
                None if state.ready.iter().any(|spare| spare.size < self.context.segment_size) => {
                    let pause = Duration::from_millis(DISK_FULL_RETRY_MS);
                    if self.shared.work.wait_for(&mut state, pause).timed_out() {
                        return PoolTask::Enlarge;
                    }
                }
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

    /// Sends `StoreEvent::SnapshotUrgent` if the next snapshot still fits on the disk, but might not fit
    /// after another segment. The next snapshot is at most as large as the last snapshot plus the log since
    /// then.
    ///
    /// This prevents a dead end: old segments can be removed only after a snapshot, so a disk that has no
    /// room for a snapshot stays full. A snapshot that turns out not to fit is not requested again after
    /// every segment, because each attempt writes as many bytes as are free.
    fn check_space_for_snapshot(&mut self) {
        let PoolContext { fs, dir, segment_size, on_event, jobs, .. } = &self.context;
        let Some(free) = fs.free_space(dir) else { return };
        let Ok(listing) = DataDirectoryListing::scan(&**fs, dir) else { return };
        let (last, log) = snapshot_and_log_bytes(&**fs, dir, &listing);
        let least = last + SNAPSHOT_SPACE_LEFT;
        let usual = *segment_size as u64;
        let is_urgent = if self.next_size() == *segment_size {
            (least..least + log + 2 * usual).contains(&free)
        } else if free < last {
            jobs.send(SnapshotJob::AwaitSpace { free });
            false
        } else {
            // Small segments hold no reserve of space, so even the largest entry must fit in the free space.
            free < last + log + usual && log >= SMALL_SEGMENT_BYTES as u64
        };
        let newest = listing.snapshots.last().copied();
        let is_repetition = self.urged_at.is_some_and(|(newest_then, free_then)| {
            newest_then == newest && free_then.abs_diff(free) < free_then / URGE_AGAIN_PART
        });
        if is_urgent && !is_repetition {
            self.urged_at = Some((newest, free));
            on_event(StoreEvent::SnapshotUrgent);
        }
        // Each check lists the directory, so a check after every segment of a long log would take quadratic
        // time.
        self.unchecked_bytes_left = log.min(free.saturating_sub(least + log)) / UNCHECKED_LOG_PART;
    }

    /// Returns the size of the next spare segment in bytes, which is small as long as the disk is nearly
    /// full.
    ///
    /// # Nearly full disks
    ///
    /// C dqlite (Canonical's original C implementation) keeps writing as long as a single segment fits, so
    /// the space for our spare segments must not stop a node where C dqlite would run. A node that starts
    /// with less than 40 MiB free therefore uses segments of 512 KiB instead of 8 MiB, until there is room
    /// for the usual segments and for snapshots. A node that has once had that room keeps its large spare
    /// segments, in which every transaction in progress can finish when the disk fills up.
    fn next_size(&self) -> usize {
        let usual = self.context.segment_size;
        if self.has_had_room { usual } else { usual.min(SMALL_SEGMENT_BYTES) }
    }

    /// Whether the disk has room for segments of the usual size now.
    fn has_room(&self) -> bool {
        let PoolContext { fs, dir, segment_size, .. } = &self.context;
        fs.free_space(dir).is_none_or(|free| free >= (AMPLE_SEGMENTS * segment_size) as u64)
    }

    /// Gives the small spare segments the usual size, if the disk has room again.
    ///
    /// Otherwise a node that was started on a full disk would lack its reserve until it has used these
    /// segments up. If the disk filled again meanwhile, a transaction that the leader has accepted would not
    /// fit, and its client would have to wait for space.
    fn enlarge_spares(&mut self) -> Result<(), Error> {
        if !self.has_room() {
            return Ok(());
        }
        self.has_had_room = true;
        let usual = self.context.segment_size;
        // The syncs must not hold the mutex. The disk thread waits if it needs a segment meanwhile.
        let mut spares = std::mem::take(&mut self.shared.state.lock().ready);
        // All space is reserved before the first sync, which may be slow. A segment that cannot grow is still
        // usable.
        let has_grown = |spare: &&mut SpareSegment| spare.file.allocate(usual as u64).is_ok();
        let grown: Vec<_> = spares.iter_mut().filter(has_grown).collect();
        for spare in grown {
            let path = self.context.dir.join(spare.name.to_string());
            synced(spare.file.sync()).map_err(|e| Error::disk("enlarge", &path, &e))?;
            spare.size = usual;
        }
        self.shared.state.lock().ready = spares;
        Ok(())
    }

    fn prepare(&mut self) -> Result<SpareSegment, Error> {
        self.has_had_room = self.has_had_room || self.has_room();
        let size = self.next_size();
        loop {
            let name = OpenName(self.next_counter);
            let path = self.context.dir.join(name.to_string());
            let prepared = self.context.fs.create(&path, IfFileExists::Refuse).and_then(|file| {
                let filled = self.fill(&*file, size).inspect_err(|_| {
                    // If this removal fails, the next start removes the empty segment.
                    let _ = self.context.fs.remove(&path);
                })?;
                Ok(SpareSegment { name, file, size, filled: filled as u64 })
            });
            match prepared {
                // No file with this name is left, so the next attempt can use the same counter.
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

    /// Reserves the space of a new segment, writes its format number and possibly zeros, and makes the file
    /// and its name durable. Returns the number of bytes that were written, as opposed to merely reserved.
    fn fill(&self, file: &dyn WritableFile, segment_size: usize) -> io::Result<usize> {
        let reserved = match file.allocate(segment_size as u64) {
            Ok(()) => true,
            Err(e) if e.kind() == io::ErrorKind::Unsupported => false,
            Err(e) => return Err(e),
        };
        file.set_direct();
        let mut blocks = AlignedBuffer::zeros(SPARE_FILL_BYTES.min(segment_size))?;
        blocks.as_mut_slice()[..HEADER_SIZE].copy_from_slice(&FORMAT.to_le_bytes());
        let mut filled = 0;
        while filled < segment_size && (!reserved || filled == 0 || self.zeros_pay()) {
            let size = self.piece_size(reserved).min(segment_size - filled);
            // Write the zeros in pieces, so that the sync of a concurrent append waits for at most one piece.
            file.write_durably(&blocks.as_slice()[..size], filled as u64)?;
            blocks.as_mut_slice()[..HEADER_SIZE].fill(0);
            filled += size;
        }
        file.sync()?;
        self.context.fs.sync_dir(&self.context.dir)?;
        Ok(filled)
    }

    /// Returns the size in bytes of the next write of zeros. `is_reserved` says whether `fallocate` has
    /// succeeded.
    fn piece_size(&self, is_reserved: bool) -> usize {
        match (self.shared.wants_zeros.load(Ordering::Relaxed), is_reserved) {
            // Without `fallocate`, the whole segment must be filled. The disk thread is waiting and each
            // piece costs a sync, so use large pieces.
            (_, false) if self.shared.is_awaited() => SPARE_FILL_BYTES,
            // Use small pieces, because a single client may have to wait for one piece with each of its
            // writes.
            (true, _) => FILL_AHEAD_BYTES,
            // Only the block with the format number must be written.
            (false, true) => BLOCK_SIZE,
            (false, false) => SPARE_FILL_BYTES,
        }
    }

    /// Returns whether to keep filling a reserved segment with zeros: only if the load benefits and the disk
    /// thread is not waiting. Filling a whole segment takes 64 syncs, which is many seconds on a slow disk.
    fn zeros_pay(&self) -> bool {
        self.shared.wants_zeros.load(Ordering::Relaxed) && !self.shared.is_awaited()
    }

    /// Tolerates the `error` of closing a segment that somebody has deleted, and asks the scrub to find and
    /// replace the missing file. The error stays fatal if the lock file is gone too, because then the whole
    /// directory was removed or emptied.
    fn tolerate_deletion(&self, error: io::Error) -> io::Result<()> {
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
                done().or_else(|e| self.tolerate_deletion(e)).map_err(|e| Error::disk("close", &path, &e));
            // Even truncating and renaming can need disk space, so retry after a shortage.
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
