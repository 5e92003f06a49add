//! Schedules snapshots, and limits the log that is kept, in proportion to the size of the databases.
//!
//! A snapshot writes all databases, however little has changed. Taking one after a fixed number of entries
//! would rewrite a large database far too often, while taking too few would let the log fill the disk and
//! slow down the next start. So these rules compare sizes in bytes. They apply unless the application that
//! embeds the library has set its own snapshot parameters.
//!
//! # When a snapshot is due
//!
//! **A snapshot is due when it would free twice as many bytes as it writes.** So at any size of the data,
//! snapshots add at most 50% to the bytes that are written for the log. And the snapshot and log that a start
//! must read are only a few times as large as the data.
//!
//! The bytes that a snapshot frees are called *garbage*, and have two sources:
//!
//! * The log since the last snapshot can be deleted. But if the databases have grown, the new snapshot is
//!   larger than the last one, which uses up some of the freed space. So the garbage is the size of that log
//!   minus the growth of the databases.
//! * The last snapshot may contain data that has since been deleted. If the databases have shrunk by 10%, for
//!   example, then 10% of the last snapshot's file counts as garbage.
//!
//! For example, the databases and their last snapshot file both take 100 MiB, and clients only update
//! existing rows. The next snapshot is due after 200 MiB of log. If the databases have instead grown by 20
//! MiB, the snapshot writes 120 MiB and so must free 240 MiB. It is then due after 240 + 20 = 260 MiB of log.
//!
//! **Quickly growing data also gets a snapshot whenever its size has doubled.** A bulk load produces little
//! garbage, but a snapshot is compressed and loads faster than the log. Each of these snapshots is at least
//! twice as large as the one before, so together they write less than twice the size of the last one.
//!
//! # How much log is kept
//!
//! After a snapshot, every server keeps some of the entries that the snapshot contains, so that as leader it
//! can send them to followers that are slightly behind. **These trailing entries take at most as much space
//! as the databases**, or [`TRAILING_BYTES_MIN`] if that is more. For a follower that is further behind, a
//! snapshot is cheaper than the log. The trailing entries are also limited in number, to
//! `RaftOptions::snapshot_trailing`, but only once they take half as much space as the databases. Otherwise a
//! follower that has missed some megabytes of small commits would need a snapshot of gigabytes.
//!
//! More of the log is kept while an *active reader* still needs it: a follower that is replying, or a client,
//! such as a continuous backup, that keeps asking for new transactions. The entries that such a reader has
//! not received yet may take up to [`READER_FACTOR`] times the limit above.

use super::types::{Index, Time};
use crate::config::{LOG_FOLLOWED_MS, PAGE_SIZE, SEGMENT_SIZE};

/// Amount of garbage that justifies a snapshot, as a multiple of the bytes that the snapshot would write.
const GARBAGE_FACTOR: u64 = 2;
/// Smallest amount of garbage or growth that justifies a snapshot, in bytes. Less would free nothing, because
/// the log is removed in whole segment files.
const GARBAGE_BYTES_MIN: u64 = SEGMENT_SIZE as u64;
/// Replaces [`GARBAGE_FACTOR`] until `RaftOptions::snapshot_threshold` entries have been applied since the
/// last snapshot.
///
/// C dqlite, Canonical's original C implementation, takes no snapshot before that threshold. The higher
/// factor keeps the amounts that the two implementations write similar.
const EARLY_GARBAGE_FACTOR: u64 = 4;
/// Replaces [`GARBAGE_BYTES_MIN`] until `RaftOptions::snapshot_threshold` entries have been applied since the
/// last snapshot.
const EARLY_GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// Size that the trailing entries may reach even if the databases are smaller, in bytes. This allows for 8192
/// transactions of 32 KiB.
const TRAILING_BYTES_MIN: u64 = 256 << 20;
/// Amount of log that is kept for active readers, as a multiple of the limit for trailing entries.
const READER_FACTOR: u64 = 4;
/// Growth of the log, in bytes, after which [`ClientPositions`] starts a new window.
const READER_WINDOW_BYTES: u64 = 64 << 20;
/// Growth of the log, in bytes, after which the size of the databases is measured again. A measurement visits
/// every database, so it is not made for each entry.
const MEASURE_BYTES: u64 = 4 << 20;
/// Time in milliseconds after which any growth of the log causes a new measurement, because even a small
/// entry can delete much data.
const MEASURE_PERIOD_MS: u64 = 1000;

/// Sizes of the databases and of the log since the last snapshot, which decide when the next snapshot is due.
#[derive(Debug, Clone, Default)]
pub struct SnapshotSizes {
    /// Size of all databases in bytes, at the last measurement.
    data_bytes: u64,
    /// Time of the last measurement.
    measured_at: Time,
    /// Value of `data_bytes` at the last snapshot; `None` before the first measurement.
    snapshot_data_bytes: Option<u64>,
    /// Size of the log from the last snapshot to the last measurement, in bytes.
    log_bytes: u64,
    /// Size of the log since the last measurement, in bytes.
    unmeasured_bytes: u64,
    /// Whether the databases grew quickly between the last two measurements. The snapshot for doubled data is
    /// taken only during such a bulk load, so that its cost does not fall on the small commits that follow
    /// the load.
    is_growing: bool,
}

impl SnapshotSizes {
    /// Records newly applied entries. Each entry counts as at least one page, so that tiny entries also lead
    /// to a snapshot, which bounds the memory for their headers.
    pub fn log_grew(&mut self, entries: u64, size_bytes: u64) {
        self.unmeasured_bytes += size_bytes.max(entries * PAGE_SIZE as u64);
    }

    /// Whether the size of the databases should be measured again.
    pub fn is_outdated(&self, now: Time) -> bool {
        let is_old = self.unmeasured_bytes > 0 && now.0 >= self.measured_at.0 + MEASURE_PERIOD_MS;
        is_old || self.snapshot_data_bytes.is_none() || self.unmeasured_bytes >= MEASURE_BYTES
    }

    /// Records a new measurement of the size of all databases.
    pub fn measured(&mut self, now: Time, data_bytes: u64) {
        self.measured_at = now;
        self.is_growing = data_bytes > self.data_bytes + self.unmeasured_bytes.max(MEASURE_BYTES) / 4;
        self.data_bytes = data_bytes;
        self.snapshot_data_bytes.get_or_insert(data_bytes.saturating_sub(self.unmeasured_bytes));
        self.log_bytes += std::mem::take(&mut self.unmeasured_bytes);
    }

    /// Records that a snapshot has started. Growth and garbage are counted from here on.
    pub fn snapshot_began(&mut self) {
        self.snapshot_data_bytes = self.snapshot_data_bytes.and(Some(self.data_bytes));
        self.log_bytes = 0;
    }

    /// Whether the rules in the module documentation call for a snapshot. `file_bytes` is the size of the
    /// last snapshot's file. `is_before_threshold` says that fewer than `RaftOptions::snapshot_threshold`
    /// entries have been applied since.
    pub fn is_snapshot_due(&self, file_bytes: u64, is_before_threshold: bool) -> bool {
        let Some(old_bytes) = self.snapshot_data_bytes else { return false };
        let growth = self.data_bytes.saturating_sub(old_bytes);
        let lost = u128::from(old_bytes.saturating_sub(self.data_bytes));
        let obsolete = (u128::from(file_bytes) * lost / u128::from(old_bytes.max(1))) as u64;
        let garbage = self.log_bytes.saturating_sub(growth) + obsolete;
        // New data counts with its full size, because it is not known yet how well that data compresses.
        let cost = (file_bytes - obsolete).saturating_add(growth);
        if is_before_threshold {
            return garbage >= cost.saturating_mul(EARLY_GARBAGE_FACTOR).max(EARLY_GARBAGE_BYTES_MIN);
        }
        let has_doubled = self.is_growing && growth >= old_bytes.max(GARBAGE_BYTES_MIN);
        has_doubled || garbage >= cost.saturating_mul(GARBAGE_FACTOR).max(GARBAGE_BYTES_MIN)
    }

    /// Returns the largest total size of the trailing entries, in bytes.
    pub fn trailing_bytes_max(&self) -> u64 {
        self.data_bytes.max(TRAILING_BYTES_MIN)
    }

    /// Returns the size in bytes up to which the log is always cheaper for a follower than a snapshot or a
    /// difference, which both take a pass over all data.
    pub fn cheap_log_bytes(&self) -> u64 {
        self.data_bytes / 2
    }

    /// Returns the largest size of the log that is kept for active readers, in bytes.
    pub fn reader_bytes_max(&self) -> u64 {
        self.trailing_bytes_max().saturating_mul(READER_FACTOR)
    }
}

/// Oldest log position from which any client has read recently, so that a snapshot does not remove entries
/// that such a client needs next.
///
/// The Raft core cannot tell clients apart. So it keeps the minimum over all clients for the current window
/// and for the previous window. A window ends when the log has grown by [`READER_WINDOW_BYTES`], or after
/// [`LOG_FOLLOWED_MS`], within which every active client asks again.
#[derive(Debug, Clone, Default)]
pub struct ClientPositions {
    current: Option<Index>,
    previous: Option<Index>,
    /// Growth of the log since the current window started, in bytes.
    window_bytes: u64,
    window_began_at: Time,
}

impl ClientPositions {
    /// Records that entries with a total of `size_bytes` have been applied.
    pub fn log_grew(&mut self, size_bytes: u64) {
        self.window_bytes += size_bytes;
    }

    /// Records that a client is reading the entries after the index `after`.
    pub fn note(&mut self, now: Time, after: Index) {
        if self.window_bytes >= READER_WINDOW_BYTES || now.0 >= self.window_began_at.0 + LOG_FOLLOWED_MS {
            self.window_bytes = 0;
            self.window_began_at = now;
            self.previous = self.current.take();
        }
        self.current = Some(self.current.map_or(after, |oldest| oldest.min(after)));
    }

    /// Returns the index after which clients may still need the log; `None` if no client has read.
    pub fn oldest(&self) -> Option<Index> {
        self.current.into_iter().chain(self.previous).min()
    }
}

#[cfg(test)]
#[path = "snapshot_sizing_test.rs"]
mod tests;
