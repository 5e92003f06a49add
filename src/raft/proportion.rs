//! Rules that keep log and snapshots in proportion to the data, in bytes. They apply unless the host has set
//! snapshot parameters. Part of the core.
//!
//! **A snapshot is due when it frees twice what it writes.** It writes all databases, however little has
//! changed. It frees the *garbage*: the log since the last snapshot, less the growth of the data, and the
//! part of that snapshot which is not data any more. So snapshots add at most half to the bytes of the log,
//! at any size, and a start reads a small multiple of the data. Before the threshold of entries is reached,
//! a snapshot must free more: C would take none, and the two should write about the same.
//!
//! **Data that grows quickly gets a snapshot whenever it has doubled**, because a snapshot is compressed and
//! loads faster. Together these write less than twice the last one.
//!
//! **The trailing log is at most as large as the data**, or [`TRAILING_BYTES_MIN`]. For a reader that is
//! further behind, a new copy is cheaper. But readers that are at work keep their part of the log, up to
//! [`READER_FACTOR`] times as much: followers that answer, and clients that ask for changes.

use super::types::{Index, Time};
use crate::config::{LOG_FOLLOWED_MS, PAGE_SIZE, SEGMENT_SIZE};

/// Garbage that is worth a snapshot, as a multiple of its file.
const GARBAGE_FACTOR: u64 = 2;
/// Least garbage or growth that is worth a snapshot, in bytes. The log is removed in whole segments.
const GARBAGE_BYTES_MIN: u64 = SEGMENT_SIZE as u64;
/// Value of [`GARBAGE_FACTOR`] before the threshold of entries.
const EARLY_GARBAGE_FACTOR: u64 = 4;
/// Value of [`GARBAGE_BYTES_MIN`] before the threshold of entries.
const EARLY_GARBAGE_BYTES_MIN: u64 = 64 << 20;
/// Size that the trailing log may have beside little data, in bytes: 8192 transactions of 32 KiB.
const TRAILING_BYTES_MIN: u64 = 256 << 20;
/// Log that is kept for readers at work, as a multiple of the limit of the trailing log.
const READER_FACTOR: u64 = 4;
/// Growth of the log after which the positions of clients are noted anew, in bytes.
const READER_WINDOW_BYTES: u64 = 64 << 20;
/// Growth of the log after which the data is measured again, in bytes. That visits every database.
const MEASURE_BYTES: u64 = 4 << 20;
/// Time after which any growth of the log is enough for that, in milliseconds. A small entry can remove much
/// data.
const MEASURE_PERIOD_MS: u64 = 1000;

/// Sizes of the data, of the last snapshot and of the log since.
#[derive(Debug, Clone, Default)]
pub struct Sizes {
    /// Size of all databases in bytes, when they were last measured.
    data_bytes: u64,
    /// Time of that measurement.
    measured_at: Time,
    /// Value of `data_bytes` at the last snapshot; `None` before the first measurement.
    snapshot_data_bytes: Option<u64>,
    /// Log from the last snapshot to the last measurement, in bytes.
    log_bytes: u64,
    /// Log since the last measurement, in bytes.
    unmeasured_bytes: u64,
    /// Whether the data grew quickly between the last two measurements. Only such a load pays for the
    /// snapshot of doubled data, and not small commits that follow it.
    is_growing: bool,
}

impl Sizes {
    /// Notes applied entries. Each counts as a page at least, which bounds the memory for their headers.
    pub fn log_grew(&mut self, entries: u64, size_bytes: u64) {
        self.unmeasured_bytes += size_bytes.max(entries * PAGE_SIZE as u64);
    }

    /// Whether the data should be measured.
    pub fn is_outdated(&self, now: Time) -> bool {
        let is_old = self.unmeasured_bytes > 0 && now.0 >= self.measured_at.0 + MEASURE_PERIOD_MS;
        is_old || self.snapshot_data_bytes.is_none() || self.unmeasured_bytes >= MEASURE_BYTES
    }

    /// Notes the size of all databases.
    pub fn measured(&mut self, now: Time, data_bytes: u64) {
        self.measured_at = now;
        self.is_growing = data_bytes > self.data_bytes + self.unmeasured_bytes.max(MEASURE_BYTES) / 4;
        self.data_bytes = data_bytes;
        self.snapshot_data_bytes.get_or_insert(data_bytes.saturating_sub(self.unmeasured_bytes));
        self.log_bytes += std::mem::take(&mut self.unmeasured_bytes);
    }

    /// Notes that a snapshot begins.
    pub fn snapshot_began(&mut self) {
        self.snapshot_data_bytes = self.snapshot_data_bytes.and(Some(self.data_bytes));
        self.log_bytes = 0;
    }

    /// Whether the next snapshot is worth its bytes, if the file of the last one has `file_bytes`.
    pub fn is_snapshot_due(&self, file_bytes: u64, is_before_threshold: bool) -> bool {
        let Some(old_bytes) = self.snapshot_data_bytes else { return false };
        let growth = self.data_bytes.saturating_sub(old_bytes);
        let lost = u128::from(old_bytes.saturating_sub(self.data_bytes));
        let obsolete = (u128::from(file_bytes) * lost / u128::from(old_bytes.max(1))) as u64;
        let garbage = self.log_bytes.saturating_sub(growth) + obsolete;
        // Nobody knows yet how well the new data compresses.
        let cost = (file_bytes - obsolete).saturating_add(growth);
        if is_before_threshold {
            return garbage >= cost.saturating_mul(EARLY_GARBAGE_FACTOR).max(EARLY_GARBAGE_BYTES_MIN);
        }
        let has_doubled = self.is_growing && growth >= old_bytes.max(GARBAGE_BYTES_MIN);
        has_doubled || garbage >= cost.saturating_mul(GARBAGE_FACTOR).max(GARBAGE_BYTES_MIN)
    }

    /// Returns the largest size of the trailing log in bytes.
    pub fn trailing_bytes_max(&self) -> u64 {
        self.data_bytes.max(TRAILING_BYTES_MIN)
    }

    /// Returns the largest size of the log that is kept for readers at work, in bytes.
    pub fn reader_bytes_max(&self) -> u64 {
        self.trailing_bytes_max().saturating_mul(READER_FACTOR)
    }
}

/// Oldest positions from which clients have recently read the log. The core cannot tell clients apart, so it
/// has one position for all, in each of two windows. A window ends after [`READER_WINDOW_BYTES`], or after
/// [`LOG_FOLLOWED_MS`], in which each client that is at work asks again.
#[derive(Debug, Clone, Default)]
pub struct ClientPositions {
    current: Option<Index>,
    previous: Option<Index>,
    /// Growth of the log since the current window began, in bytes.
    window_bytes: u64,
    window_began_at: Time,
}

impl ClientPositions {
    /// Notes that entries of this size were applied.
    pub fn log_grew(&mut self, size_bytes: u64) {
        self.window_bytes += size_bytes;
    }

    /// Notes that a client reads the entries after an index.
    pub fn note(&mut self, now: Time, after: Index) {
        if self.window_bytes >= READER_WINDOW_BYTES || now.0 >= self.window_began_at.0 + LOG_FOLLOWED_MS {
            self.window_bytes = 0;
            self.window_began_at = now;
            self.previous = self.current.take();
        }
        self.current = Some(self.current.map_or(after, |oldest| oldest.min(after)));
    }

    /// Returns the index after which clients may still need the log.
    pub fn oldest(&self) -> Option<Index> {
        self.current.into_iter().chain(self.previous).min()
    }
}

#[cfg(test)]
#[path = "proportion_test.rs"]
mod tests;
