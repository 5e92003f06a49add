//! Decides whether a node's disk counts as full, for the column `dqlite_status.disk_full` and for the choice
//! of voters and leaders.
//!
//! A log that cannot grow is not the only sign of a full disk. There are four more:
//!
//! * A log entry does not fit, although the small segments that the node keeps in reserve do.
//! * In disk mode, the scratch file cannot grow. It stops earlier than the log, to leave the log some space.
//! * The leader's snapshot does not fit. The node deletes the part that it has received, so the disk has free
//!   space again, and the node would seem to be loading for ever.
//! * Another program has filled the disk. A spare writes nothing, and an idle stand-by has reserved its log
//!   space in advance, so both would seem healthy until they are needed.

use super::NodeRecords;
use crate::db::DiskSpace;
use crate::vfs::Vfs;
use std::time::{Duration, Instant};

/// A disk with less free space than this has no room for even the smallest log segment.
const FREE_BYTES_MIN: u64 = 512 << 10;
/// Time for which a snapshot that did not fit counts. A leader sends its snapshot again within 16 s.
const REFUSED_SNAPSHOT_TIME: Duration = Duration::from_secs(30);
/// Time for which a log entry that did not fit counts. A leader sends it again with its next heartbeat.
const REFUSED_ENTRY_TIME: Duration = Duration::from_secs(3);

impl NodeRecords {
    /// Records that the disk has had no room for log entries.
    pub(super) fn note_refused_entries(&self) {
        *self.entries_refused_at.lock() = Some(Instant::now());
    }

    /// Records whether the disk has had room for the snapshot that the leader has just sent.
    pub(super) fn note_snapshot_fit(&self, has_fitted: bool) {
        *self.snapshot_refused_at.lock() = (!has_fitted).then(Instant::now);
    }

    /// Whether this node's disk is full. Makes a system call, so the Raft thread must not use this function.
    pub fn is_disk_full(&self, log_space: &DiskSpace, vfs: &Vfs) -> bool {
        let snapshot_refused_at = *self.snapshot_refused_at.lock();
        let entries_refused_at = *self.entries_refused_at.lock();
        log_space.is_low()
            || entries_refused_at.is_some_and(|at| at.elapsed() < REFUSED_ENTRY_TIME)
            || snapshot_refused_at.is_some_and(|at| at.elapsed() < REFUSED_SNAPSHOT_TIME)
            || vfs.databases().iter().any(|database| database.has_full_disk())
            || vfs.transaction_limits().free_bytes().is_some_and(|free| free < FREE_BYTES_MIN)
    }
}
