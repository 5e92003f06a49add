//! Decides whether a node's disk counts as full, for the column `dqlite_status.disk_full` and for the choice
//! of voters and leaders.
//!
//! A log that cannot grow is not the only sign of a full disk. There are four more:
//!
//! * A log entry does not fit, although the small segments that the node keeps in reserve do.
//! * In disk mode, the scratch file cannot grow. It stops earlier than the log, to leave the log some space.
//! * The leader's snapshot does not fit, or in disk mode its pages do not. The node deletes the part that it
//!   has received, so the disk has free space again, and the node would seem to be loading for ever.
//! * Another program has filled the disk. A spare writes nothing, and an idle stand-by has reserved its log
//!   space in advance, so both would seem healthy until they are needed.

use super::NodeRecords;
use crate::db::DiskSpace;
use crate::vfs::Vfs;
use std::time::{Duration, Instant};

/// A disk with less free space than this has no room for even the smallest log segment.
const FREE_BYTES_MIN: u64 = 512 << 10;
/// Least time for which a snapshot that did not fit counts. A leader sends a small snapshot again within
/// 16 s.
const REFUSED_SNAPSHOT_TIME: Duration = Duration::from_secs(30);
/// Time for which a log entry that did not fit counts. A leader sends it again with its next heartbeat.
const REFUSED_ENTRY_TIME: Duration = Duration::from_secs(3);

impl NodeRecords {
    /// Records that the disk has had no room for log entries.
    pub(super) fn note_refused_entries(&self) {
        *self.entries_refused_at.lock() = Some(Instant::now());
    }

    /// Records that a snapshot from the leader begins to arrive.
    pub(super) fn note_snapshot_began(&self) {
        *self.snapshot_began_at.lock() = Some(Instant::now());
    }

    /// Records whether the disk has had room for the snapshot that the leader has just sent.
    ///
    /// A failure must count until the next attempt has ended. With a large snapshot, that attempt may take
    /// hours, so it is given twice the time of the failed attempt.
    pub fn note_snapshot_fit(&self, has_fitted: bool) {
        let took = self.snapshot_began_at.lock().take().map_or(Duration::ZERO, |at| at.elapsed());
        let until = Instant::now() + REFUSED_SNAPSHOT_TIME + 2 * took;
        *self.snapshot_refused_until.lock() = (!has_fitted).then_some(until);
    }

    /// Whether the leader's snapshot has recently failed to fit, and no later one has fitted.
    pub(super) fn lacks_room_for_snapshot(&self) -> bool {
        self.snapshot_refused_until.lock().is_some_and(|until| Instant::now() < until)
    }

    /// Whether this node's disk is full. Makes a system call, so the Raft thread must not use this function.
    pub fn is_disk_full(&self, log_space: &DiskSpace, vfs: &Vfs) -> bool {
        let entries_refused_at = *self.entries_refused_at.lock();
        log_space.is_low()
            || entries_refused_at.is_some_and(|at| at.elapsed() < REFUSED_ENTRY_TIME)
            || self.lacks_room_for_snapshot()
            || vfs.page_store().has_full_disk()
            || vfs.transaction_limits().free_bytes().is_some_and(|free| free < FREE_BYTES_MIN)
    }
}
