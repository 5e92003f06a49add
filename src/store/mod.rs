//! Stores a node's Raft log, snapshots, term and vote in its data directory, so that they survive a crash.
//!
//! Raft is safe only if a server never forgets a vote or an entry that it has acknowledged. But the thread
//! that runs Raft must never wait for a disk. So [`Store`] only queues requests, background threads carry the
//! requests out, and a callback reports when they are durable.
//!
//! The files have the formats of [C dqlite] 1.11 to 1.18 (Canonical's original C implementation), and each
//! implementation can start from a directory of the other. Each format is described in the documentation of
//! the submodule that implements it.
//!
//! The log is split into files called *segments*. An *open* segment is being appended to, a *closed* segment
//! is complete, and a *spare* segment is an empty file whose disk space is reserved in advance.
//!
//! # Life cycle
//!
//! 1. Before the node runs, on the caller's thread: [`DataDirectory::open`] checks the directory,
//!    [`DataDirectory::lock`] locks it, [`LockedDirectory::bootstrap`] writes the first configuration of a
//!    new cluster, and [`LockedDirectory::load`] reads the snapshot and the log.
//! 2. While the node runs, [`Store`] accepts requests from any thread and reports the results as
//!    [`StoreEvent`]s. Four threads do the work: `dqlite/disk` writes the log, the term and the vote;
//!    `dqlite/segments` prepares and closes segments; `dqlite/snap` writes snapshots and checks files for
//!    damage; and `dqlite/read` reads old entries.
//!
//! # Guarantees
//!
//! * Requests become durable in the order in which they were made. Votes, appends and truncations carry a
//!   sequence number. `Persisted { seq }` covers all requests up to `seq`, and is sent only when those
//!   requests would survive a power failure.
//! * After [`StoreEvent::Failed`], nothing more is written, and the node must halt.
//! * A full disk does not halt the node, because a write that fails for lack of space leaves the data that is
//!   already stored intact. The store reports the first append that does not fit with [`StoreEvent::Full`].
//!   It discards that append and all later appends until the caller calls [`Store::resume`]. The discarded
//!   appends stay lost, even if a later `Persisted` has a higher sequence number. Votes and truncations are
//!   never discarded, but are retried until they succeed.
//! * [`StoreEvent::SpaceLow`] warns that the disk has no room for another spare segment.
//!
//! # Submodules
//!
//! | purpose | modules |
//! |---|---|
//! | opening and locking the directory | `directory`, `syscall_check` |
//! | file names and formats | `file_table`, `file_names`, `segment`, `snapshot`, `metadata`, `crc` |
//! | small auxiliary files | `position_files`, `id_file`, `lease_mark` |
//! | loading at startup | `load`, `load_closed`, `load_losses`, `placement`, `foreign_log`, `read_ahead` |
//! | restarting in disk mode without reading the data | `page_cache`, `outline` |
//! | keeping files that leave the log | `set_aside`, `aside_assessment` |
//! | writing the log | `queue`, `writer`, `segment_pool`, `write_rate`, `aligned_buffer` |
//! | removing entries | `truncate`, `dropped_log`, `recover_rejoin` |
//! | reading old entries | `read_back`, `segment_buffers`, `rereading` |
//! | writing and receiving snapshots | `snapshot_writer`, `spool`, `install` |
//! | finding and replacing damaged files at run time | `scrub`, `replacement` |
//! | `dqlite check`, `dqlite repair` and `dqlite recover` | `inspect`, `repair`, `repair_log`, `recover` |
//! | file operations, their errors and their test doubles | `fs`, `error`, `testing` |
//!
//! # Assumptions about disks and file systems
//!
//! The crash tests check the store against exactly these assumptions (see `testing::crash_fs`):
//!
//! * *Syncs.* `fdatasync` makes the bytes of a file and its growth durable. `fsync` also makes a truncation
//!   durable. `fsync` of a directory makes the creation, renaming and removal of its files durable. Nothing
//!   else is durable.
//! * *Order.* Any subset of the changes that are not durable may survive a power failure. Each sector of a
//!   write counts as a separate change, and so does each change of a file's size or name. Only changes that
//!   involve the same file name keep their order.
//! * *Atomicity.* Renaming is atomic, but writing is not. A sector may be torn at any byte, with old bytes or
//!   zeros in place of the new bytes. Bytes that are overwritten with the same value do not change.
//! * *Zeros.* Bytes of a file that were never written read as zeros.
//! * *Reserved blocks.* Suppose that blocks were reserved with `fallocate`, and are now written and synced
//!   for the first time. If ext4 fails to write its own journal, that sync may falsely report success. But
//!   the next write or `fallocate` on the file then fails. So the store trusts such a sync only after a
//!   further write or `fallocate` has succeeded (see `segment_pool`).
//! * *Failed syncs.* After a failed sync, the content of the disk is unknown, and a later successful sync
//!   proves nothing. So the node halts, and its next start rewrites the data that the failed sync may have
//!   covered (see `load`).
//! * *Full disks.* A write that fails for lack of space may have stored a part of its bytes, but has changed
//!   nothing else.
//! * *Damage.* Checksums detect damaged segments and snapshots. The files with the term and the vote have no
//!   checksum, and rely on atomic renaming.
//!
//! [C dqlite]: ../../docs/internals/glossary.md#c-dqlite

mod aligned_buffer;
mod aside_assessment;
mod block_frame;
mod compaction;
mod configuration_file;
mod copy_detection;
mod crc;
mod directory;
mod dropped_log;
mod error;
mod file_names;
pub mod file_table;
mod foreign_log;
pub mod fs;
mod id_file;
mod inspect;
mod install;
mod lease_mark;
mod load;
mod load_closed;
mod load_losses;
mod metadata;
mod outline;
mod page_cache;
mod placement;
mod position_files;
mod queue;
mod read_ahead;
mod read_back;
mod recover;
mod recover_rejoin;
mod repair;
mod repair_log;
mod replacement;
mod rereading;
mod scrub;
mod segment;
mod segment_buffers;
mod segment_pool;
mod set_aside;
mod snapshot;
mod snapshot_writer;
mod spool;
mod syscall_check;
#[cfg(test)]
mod testing;
mod truncate;
mod write_rate;
mod writer;

pub use compaction::CompactionRequest;
pub use directory::{
    CLONE_MARK, DataDirectory, LOCK_NAME, LockedDirectory, OTHER_CLUSTER_MARK, has_log, read_mark, write_mark,
};
pub use dropped_log::{dropped_path, find_dropped};
pub use error::Error;
pub use file_table::FileKind;
pub use foreign_log::ForeignLog;
pub use id_file::{ID_FILE, IdFile, draw_cluster_id};
pub use inspect::{DirectoryContents, DirectoryInspection, FoundFile};
pub use install::InstallRequest;
pub use lease_mark::LeaseMark;
#[cfg(feature = "internals")]
pub use load::LoadedSnapshot;
pub use load::{AutoRecovery, LoadedState};
pub use load_closed::LoadShortcut;
pub use outline::LogOutline;
pub use page_cache::{PAGE_CACHE, PageCacheFile, PageIndex};
pub use position_files::CommitPosition;
pub use read_back::OnEntries;
pub use recover::ForcedEntry;
pub use recover_rejoin::GiveUpRequest;
pub use repair::{RepairPlan, RepairStep, give_to_owner};
pub use rereading::{reread_entries, reread_snapshot};
pub use snapshot::{Compression, SnapshotContent, StoredSnapshot};
pub use snapshot_writer::{OnOpen, SnapshotRequest};
pub use spool::{Spooled, Spools, UnfinishedSpool};

use crate::config::SEGMENT_SIZE;
use crate::histogram::Histogram;
use crate::raft::{Entry, Index, Seq, ServerId, Term};
use aligned_buffer::BLOCK_SIZE;
use install::Install;
use queue::{DiskQueue, DiskRequest};
use read_back::{Portion, ReadThreadRequest, SegmentReader};
use snapshot_writer::{FirstIndex, SnapshotJob, SnapshotJobs, SnapshotWriter};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;
use writer::{LogWriter, WriterContext};

/// A result or a warning that the store passes to the [`OnEvent`] callback.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoreEvent {
    /// All requests up to `seq` are durable, except for appends that were discarded after a
    /// [`StoreEvent::Full`].
    Persisted {
        /// Sequence number of the latest durable request.
        seq: Seq,
    },
    /// A write or a sync has failed, and the node must halt. No request from `seq` on is durable or will
    /// become durable. This event is sent at most once, and no `Persisted` follows it.
    Failed {
        /// Sequence number of the first request that is lost.
        seq: Seq,
        /// The operation that failed.
        error: Error,
    },
    /// The append request `seq` failed because the disk was full, or because file descriptors or memory ran
    /// out. All earlier requests are durable. Appends from `seq` on are dropped until [`Store::resume`] is
    /// called, but votes and truncations are still carried out.
    Full {
        /// Sequence number of the first append that is dropped.
        seq: Seq,
        /// Index of the last entry on disk. This may be an entry of the request `seq`, because a part of that
        /// request may have been stored.
        stored: Index,
        /// The file operation that failed.
        error: Error,
    },
    /// The disk has no room for another spare segment. The caller should refuse new transactions, so that the
    /// remaining spare segments are left for transactions in progress, barrier entries and configuration
    /// changes.
    SpaceLow {
        /// The file operation that failed.
        error: Error,
    },
    /// The shortage that `SpaceLow` reported is over: all spare segments are ready again, besides the
    /// segment for the next append.
    SpaceBack,
    /// A snapshot that was requested with [`Store::store_snapshot`] is durable.
    SnapshotStored {
        /// Index of the last entry that the snapshot contains.
        index: Index,
        /// Uncompressed size of the content in bytes.
        size_bytes: u64,
        /// Size of the snapshot file in bytes. The next snapshot will cost about as much to write, so Raft
        /// uses this size to decide how much log makes that snapshot worthwhile.
        log_bytes_due: u64,
    },
    /// A snapshot could not be stored. The log is unchanged.
    SnapshotFailed {
        /// Index of the last entry that the snapshot would have contained.
        index: Index,
        /// The operation that failed.
        error: Error,
    },
    /// A snapshot should be taken at once. If the log grows further, the disk may have no room for the
    /// snapshot, and without a snapshot no segment can be removed.
    SnapshotUrgent,
    /// The last snapshot failed for lack of space, and more space has become available since. The snapshot
    /// can be retried.
    SnapshotSpaceBack,
    /// A snapshot from the leader has durably replaced the whole log. The next entry to append is
    /// `index + 1`.
    SnapshotInstalled {
        /// Index of the last entry that the snapshot contains.
        index: Index,
    },
    /// A snapshot from the leader could not be installed, and the log and the snapshots on disk are
    /// unchanged. If a failed installation has changed them, [`Failed`](StoreEvent::Failed) is sent instead.
    SnapshotInstallFailed {
        /// Index of the last entry that the snapshot would have contained.
        index: Index,
        /// The operation that failed.
        error: Error,
    },
    /// The scrub, which rereads the files in the background, has found a damaged or missing file.
    Damaged {
        /// The name of the file and a description of the damage.
        reason: String,
        /// Whether the file has already been rewritten. If not, [`Replaced`](StoreEvent::Replaced) follows
        /// once a snapshot has replaced the file.
        is_replaced: bool,
    },
    /// The store needs a new snapshot in order to replace files, even if the databases have not changed. This
    /// event is repeated until a sufficient snapshot is stored.
    SnapshotNeeded {
        /// The snapshot must contain all entries up to this index.
        through: Index,
    },
    /// The snapshot that `SnapshotNeeded` asked for has replaced all older snapshots and the beginning of the
    /// log.
    Replaced {
        /// Index of the last entry that was removed from the log.
        through: Index,
    },
    /// The scrub has finished one pass over all files.
    Scrubbed,
}

/// Callback that receives the store's events. The callback runs on one of the store's threads, so it must not
/// wait for the store.
pub type OnEvent = Box<dyn Fn(StoreEvent) + Send + Sync>;

/// Settings for [`Store::start`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoreOptions {
    /// Size of an open segment in bytes, which is rounded up to a multiple of 4096. The default is 8 MiB, as
    /// in C dqlite. Tests use smaller segments.
    pub segment_size: usize,
}

impl Default for StoreOptions {
    fn default() -> StoreOptions {
        StoreOptions { segment_size: SEGMENT_SIZE }
    }
}

/// The storage of a running node: a handle that passes requests to the store's threads without waiting.
///
/// Dropping a `Store` without calling [`stop`](Store::stop) discards the queued requests, as a crash would.
pub struct Store {
    queue: Arc<DiskQueue>,
    snapshots: SnapshotJobs,
    first_index: FirstIndex,
    /// Channel to the read thread. Dropping the sender makes that thread exit.
    reads: Option<Sender<ReadThreadRequest>>,
    cancelled: Arc<AtomicBool>,
    /// The index after which a follower still needs the log, or `u64::MAX` if no follower does.
    needed_after: Arc<AtomicU64>,
    spools: Spools,
    committed: Arc<position_files::PendingCommitPosition>,
    configuration: Arc<configuration_file::PendingConfiguration>,
    /// The headers of the log, after [`Store::begin_outline`].
    outline: Option<parking_lot::Mutex<LogOutline>>,
    disk: Option<JoinHandle<Result<(), Error>>>,
    snap: Option<JoinHandle<()>>,
    read: Option<JoinHandle<()>>,
    /// Must be the last field, so that the directory stays locked until the threads have exited.
    directory: LockedDirectory,
}

impl Store {
    /// Starts the store's threads. `loaded` must be the result of [`LockedDirectory::load`] for `directory`.
    pub fn start<T>(
        directory: LockedDirectory,
        loaded: &LoadedState<T>,
        options: StoreOptions,
        on_event: OnEvent,
    ) -> Result<Store, Error> {
        let queue = Arc::new(DiskQueue::default());
        let (snapshots, jobs) = SnapshotJobs::new();
        let first_index = FirstIndex::new(loaded.log.first_index);
        let is_full = Arc::new(AtomicBool::new(false));
        let on_event = Arc::new(freeing_space(on_event, Arc::clone(&is_full), snapshots.clone()));
        let cancelled = Arc::new(AtomicBool::new(false));
        let names = Arc::default();
        let needed_after = Arc::new(AtomicU64::new(u64::MAX));
        let context = WriterContext {
            fs: Arc::clone(&directory.fs),
            dir: directory.path.clone(),
            names: Arc::clone(&names),
            metadata: directory.metadata,
            next_index: loaded.log.next_index(),
            segment_size: options.segment_size.next_multiple_of(BLOCK_SIZE),
            cancelled: Arc::clone(&cancelled),
            jobs: snapshots.clone(),
        };
        let writer = LogWriter::new(context, Arc::clone(&queue), Arc::clone(&on_event))?;
        let snapshot_writer = SnapshotWriter {
            fs: Arc::clone(&directory.fs),
            dir: directory.path.clone(),
            names,
            on_event,
            cancelled: Arc::clone(&cancelled),
            space_at_failure: None,
            needed_after: Arc::clone(&needed_after),
            is_full,
            queue: Arc::clone(&queue),
            jobs: snapshots.clone(),
            lock: Arc::clone(&directory.lock),
            snapshots: loaded.snapshot_sizes.clone(),
            first_index: first_index.clone(),
            scrub: Default::default(),
            replacement: None,
            compaction: None,
        };
        let reader = SegmentReader::new(
            Arc::clone(&directory.fs),
            directory.path.clone(),
            Arc::clone(&queue),
            Arc::clone(&cancelled),
            first_index.clone(),
            snapshots.clone(),
        );
        let (reads, to_read) = channel();
        let fs = Arc::clone(&directory.fs);
        let dir = directory.path.clone();
        let mut store = Store {
            queue,
            spools: Spools::new(fs, dir, Arc::clone(&cancelled), snapshots.clone()),
            snapshots,
            first_index,
            reads: Some(reads),
            cancelled,
            needed_after,
            outline: None,
            disk: None,
            snap: None,
            read: None,
            committed: Arc::default(),
            configuration: Arc::default(),
            directory,
        };
        let failed = |e: io::Error| Error::Disk(format!("start a disk thread: {e}"));
        let builder = |name: &str| std::thread::Builder::new().name(name.into());
        store.disk = Some(builder("dqlite/disk").spawn(move || writer.run()).map_err(failed)?);
        let snap = builder("dqlite/snap").spawn(move || snapshot_writer.run(&jobs)).map_err(failed)?;
        store.snap = Some(snap);
        store.read = Some(builder("dqlite/read").spawn(move || reader.run(&to_read)).map_err(failed)?);
        Ok(store)
    }

    /// Queues a write of the current term and vote. [`StoreEvent::Persisted`] reports when they are durable.
    pub fn persist_vote(&self, term: Term, voted_for: Option<ServerId>, seq: Seq) {
        self.request(DiskRequest::Vote { term, voted_for, seq });
    }

    /// Queues the durable creation or removal of the file that marks [`amnesia`](crate::raft::amnesia), the
    /// state in which a server may have forgotten votes or acknowledged entries and so must not vote.
    pub fn persist_amnesia(&self, has_amnesia: bool, seq: Seq) {
        self.request(DiskRequest::Amnesia { has_amnesia, seq });
    }

    /// Queues an append. `first_index` must directly follow the last entry that the log will have once all
    /// earlier requests are carried out; otherwise the store fails.
    pub fn append(&self, first_index: Index, entries: Vec<Entry>, seq: Seq) {
        if let Some(outline) = &self.outline {
            let mut outline = outline.lock();
            outline.forget_before(self.first_index());
            outline.append(first_index, &entries);
        }
        self.request(DiskRequest::Append { first_index, entries, seq });
    }

    /// Queues the removal of the entry `from` and of all later entries.
    pub fn truncate(&self, from: Index, seq: Seq) {
        self.request(DiskRequest::Truncate { from, seq });
        self.read(ReadThreadRequest::Forget);
    }

    /// Queues a request to preserve the snapshot and the log, as they are after all earlier requests, in the
    /// directory [`dropped_path`]. The caller does this before it lets a leader overwrite committed entries.
    pub fn keep_aside(&self, index: Index, term: Term) {
        self.request(DiskRequest::KeepAside { path: dropped_path(&self.directory.path, index, term) });
    }

    /// Makes the store accept appends again after [`StoreEvent::Full`].
    pub fn resume(&self) {
        self.request(DiskRequest::Resume);
    }

    /// Keeps the entries after `index` on disk because a follower still needs them, even if a snapshot would
    /// allow their removal (see [`SnapshotRequest::trailing`]). `None` lifts this restriction.
    pub fn keep_log_after(&self, index: Option<Index>) {
        self.needed_after.store(index.map_or(u64::MAX, |index| index.0), Ordering::Relaxed);
    }

    /// Queues the writing of a snapshot, after all snapshots that were requested earlier. The result is
    /// [`StoreEvent::SnapshotStored`] or [`StoreEvent::SnapshotFailed`].
    pub fn store_snapshot(&self, request: SnapshotRequest) {
        let (done, closed) = channel();
        self.snapshot_job(Some(DiskRequest::CloseSegment { done }), SnapshotJob::Store { request, closed });
    }

    /// Like [`Store::store_snapshot`], but for a snapshot that is ahead of the log on disk. After a success,
    /// the log is empty and continues after the snapshot. After a failure, the log is unchanged.
    pub fn store_snapshot_in_place_of_log(&self, request: SnapshotRequest) {
        let (grant, granted) = channel();
        let (give_back, returned) = channel();
        let lend = DiskRequest::Lend { granted: grant, returned };
        let job = SnapshotJob::StoreInPlaceOfLog { request, granted, returned: give_back };
        self.snapshot_job(Some(lend), job);
    }

    /// Queues the replacement of the whole log by a snapshot from the leader. The replacement happens after
    /// all earlier requests and before all later requests. [`StoreEvent::SnapshotInstalled`] reports its
    /// success.
    pub fn install_snapshot(&self, request: InstallRequest) {
        let (grant, granted) = channel();
        let (give_back, returned) = channel();
        let lend = DiskRequest::Lend { granted: grant, returned };
        self.snapshot_job(
            Some(lend),
            SnapshotJob::Install(Install { request, granted, returned: give_back }),
        );
    }

    /// Opens the newest snapshot whose last entry is `index`, so that it can be sent to a follower. The
    /// snapshot thread calls `reply` after its earlier jobs, with an error if newer snapshots have replaced
    /// that snapshot.
    pub fn open_snapshot(&self, index: Index, reply: OnOpen) {
        self.snapshot_job(None, SnapshotJob::Open { index, reply });
    }

    /// Schedules the scrub, which rereads all files in the background, so that it finds damage within
    /// `period`. Zero, which is the default, turns the regular passes off.
    pub fn scrub_every(&self, period: Duration) {
        self.snapshots.send(SnapshotJob::ScrubEvery(period));
    }

    /// Returns a closure that has the effect of [`scrub_every`](Store::scrub_every) when it is called.
    pub fn scrub_later(&self, period: Duration) -> impl FnOnce() + use<> {
        let jobs = self.snapshots.clone();
        move || {
            jobs.send(SnapshotJob::ScrubEvery(period));
        }
    }

    /// Brings the first pass of the scrub forward, because the start has not read all files.
    pub fn scrub_early(&self) {
        self.snapshots.send(SnapshotJob::ScrubEarly);
    }

    /// Returns the path of the data directory.
    pub fn path(&self) -> &std::path::Path {
        self.directory.path()
    }

    /// Starts a pass of the scrub as soon as possible, because a file seems to be damaged.
    pub fn scrub_soon(&self) {
        self.snapshots.send(SnapshotJob::ScrubSoon);
    }

    /// Queues the replacement of the log of a bulk load by two compressed snapshots, if that saves space.
    /// [`StoreEvent::Replaced`] then reports when the entries are gone.
    pub fn compact(&self, request: CompactionRequest) {
        let (done, closed) = channel();
        self.snapshot_job(Some(DiskRequest::CloseSegment { done }), SnapshotJob::Compact { request, closed });
    }

    /// Queues the replacement of the log up to the entry `index` by a snapshot. That entry must be committed.
    /// [`StoreEvent::Replaced`] reports when the entries are gone.
    pub fn remove_log_through(&self, index: Index) {
        let (done, closed) = channel();
        self.snapshot_job(Some(DiskRequest::CloseSegment { done }), SnapshotJob::RemoveLog { index, closed });
    }

    /// Returns the index of the oldest entry on disk.
    pub fn first_index(&self) -> Index {
        self.first_index.get()
    }

    /// Returns a handle for receiving a leader's snapshot into a temporary file, which can then be passed to
    /// [`Store::install_snapshot`].
    pub fn spools(&self) -> Spools {
        self.spools.clone()
    }

    /// Reads entries from the disk, from `first` up to at most `last`, but only as many as fit in one message
    /// to a follower. All entries up to `last` must be durable.
    pub fn read_entries(&self, first: Index, last: Index, reply: OnEntries) {
        self.read(ReadThreadRequest::Entries { first, last, portion: Portion::Message, reply });
    }

    /// Reads entries from the disk, from `first` up to at most `last`, but only to the end of the segment
    /// that contains `first`. All entries up to `last` must be durable.
    ///
    /// The returned entries keep the whole segment in memory, so the caller should drop them soon.
    pub fn read_segment(&self, first: Index, last: Index, reply: OnEntries) {
        self.read(ReadThreadRequest::Entries { first, last, portion: Portion::Segment, reply });
    }

    fn read(&self, request: ReadThreadRequest) {
        if let Some(reads) = &self.reads {
            // The read thread runs as long as this sender exists, so sending cannot fail.
            let _ = reads.send(request);
        }
    }

    /// Sends `job` to the snapshot thread, and the accompanying `request`, if any, to the disk thread.
    fn snapshot_job(&self, request: Option<DiskRequest>, job: SnapshotJob) {
        let queue_request = || {
            if let Some(request) = request {
                self.request(request);
            }
        };
        self.snapshots.send_after(queue_request, job);
    }

    /// Returns the size in bytes of the queued entries that are not durable yet. Callers should stop
    /// appending while this size exceeds [`DISK_QUEUE_BYTES_MAX`](crate::config::DISK_QUEUE_BYTES_MAX).
    pub fn queued_bytes(&self) -> usize {
        self.queue.bytes()
    }

    /// Returns the duration in milliseconds of the slowest write to the log since the last call. Returns
    /// `None` if every write took less than [`SLOW_DISK_MS`](crate::config::SLOW_DISK_MS).
    pub fn take_slow_write_ms(&self) -> Option<u64> {
        self.queue.take_slow_write_ms()
    }

    /// Returns the histogram of the durations of all writes to the log.
    pub fn write_times(&self) -> Arc<Histogram> {
        self.queue.write_times()
    }

    fn request(&self, request: DiskRequest) {
        // The queue refuses a request only after a failure. `StoreEvent::Failed` covers the refused request
        // too.
        let _ = self.queue.push(request);
    }

    /// Carries out the queued requests, closes the log and joins the threads. Snapshots that are being
    /// written, and requests that wait for disk space, are abandoned.
    ///
    /// Returns an error if writing the log has failed earlier, or if closing the log fails. A disk operation
    /// in progress cannot be interrupted, so this function blocks for as long as the disk does not respond.
    pub fn stop(mut self) -> Result<(), Error> {
        self.cancelled.store(true, Ordering::Relaxed);
        self.queue.close();
        let closed = self.disk.take().map(JoinHandle::join);
        self.end_snapshots();
        self.end_reads();
        match closed {
            Some(Ok(result)) => result,
            // Neither case should occur: the disk thread catches its panics, and no earlier call can have
            // taken the handle.
            Some(Err(_)) | None => Err(Error::Closed),
        }
    }

    /// Stops and joins the read thread. The disk thread must have exited already, because the read thread may
    /// be waiting for the disk thread.
    fn end_reads(&mut self) {
        self.reads = None;
        if let Some(read) = self.read.take() {
            // A panic can only come from a callback, and there is nobody to report it to.
            let _ = read.join();
        }
    }

    /// Stops and joins the snapshot thread. The disk thread must have exited already, because the snapshot
    /// thread may be waiting for the disk thread.
    fn end_snapshots(&mut self) {
        self.snapshots.close();
        if let Some(snap) = self.snap.take() {
            // A panic can only come from the event callback, so that callback cannot be used to report it.
            let _ = snap.join();
        }
    }
}

/// Wraps `on_event` so that the snapshot thread learns about a full disk. [`StoreEvent::SpaceLow`] sets
/// `is_full` and makes that thread remove the files that are not essential. [`StoreEvent::SpaceBack`] clears
/// `is_full`.
fn freeing_space(on_event: OnEvent, is_full: Arc<AtomicBool>, snapshots: SnapshotJobs) -> OnEvent {
    Box::new(move |event| {
        match &event {
            StoreEvent::SpaceLow { .. } => {
                is_full.store(true, Ordering::Relaxed);
                snapshots.send(SnapshotJob::FreeSpace);
            }
            StoreEvent::SpaceBack => is_full.store(false, Ordering::Relaxed),
            _ => {}
        }
        on_event(event);
    })
}

impl Drop for Store {
    fn drop(&mut self) {
        self.cancelled.store(true, Ordering::Relaxed);
        self.queue.abandon();
        if let Some(disk) = self.disk.take() {
            let _ = disk.join();
        }
        self.end_snapshots();
        self.end_reads();
    }
}
