//! Settings of a server, passed to the core when it is created.

use super::types::ServerId;
use crate::config::LEASE_MS_MAX;
use std::ops::RangeInclusive;

/// Largest number of log entries between two snapshots, as a multiple of the number that is kept before one.
const SNAPSHOT_DISTANCE_FACTOR: u64 = 4;

/// Rule for the number of entries that stay in the log before the index of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrailingStrategy {
    /// Keeps [`Options::snapshot_trailing`] entries.
    #[default]
    Static,
    /// Keeps as many of the newest entries as fit in the size of the snapshot: at least the threshold, at
    /// most [`Options::snapshot_trailing`].
    Dynamic,
    /// Keeps [`Options::snapshot_trailing`] entries unless they are large, and more for readers at work. The
    /// size of the data also decides when a snapshot is due, in place of [`Options::snapshot_log_bytes`] and
    /// [`Options::snapshot_distance_max`]. It is the rule of a host that sets no parameters.
    Proportional,
}

/// Settings of one server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// Id of this server in the configuration.
    pub id: ServerId,
    /// Address at which other servers reach this one. It is announced to them.
    pub address: String,
    /// Shortest time without a message from a leader after which a voter campaigns, in milliseconds. The
    /// actual timeouts are random, up to twice this.
    pub election_timeout_ms: u64,
    /// Interval of heartbeats to a follower, in milliseconds.
    pub heartbeat_timeout_ms: u64,
    /// Shortest silence after which a leader counts as vanished, in milliseconds; `None` leaves that to the
    /// election timeout. All servers that have it must have the same. See [`suspicion`](super::suspicion).
    pub quick_timeout_ms: Option<u64>,
    /// Smallest number of applied entries between two snapshots. 0 acts like 1.
    pub snapshot_threshold: u64,
    /// Smallest and largest size of the log between two snapshots, in bytes. Within these limits, it is the
    /// size of the last snapshot. The threshold must be reached in any case.
    pub snapshot_log_bytes: RangeInclusive<u64>,
    /// Number of entries kept in the log before the index of a snapshot.
    pub snapshot_trailing: u64,
    /// Rule that may reduce that number.
    pub trailing_strategy: TrailingStrategy,
    /// Memory for entries that are applied and durable, in bytes. When it is exceeded, the payloads of the
    /// oldest entries are dropped and read back from the disk when a follower needs them.
    pub log_memory_bytes: usize,
}

impl Options {
    /// Returns the number of applied entries since the last snapshot at which the next one is taken whatever
    /// it costs.
    pub fn snapshot_distance_max(&self) -> u64 {
        self.snapshot_trailing.saturating_mul(SNAPSHOT_DISTANCE_FACTOR).max(self.snapshot_threshold)
    }

    /// Returns the longest lease in milliseconds that this server takes as a leader, and promises as a voter.
    /// See [`lease`](super::lease).
    pub fn lease_ms(&self) -> u64 {
        LEASE_MS_MAX.min(self.election_timeout_ms / 4)
    }

    /// Returns the time in milliseconds for which a server gives no vote to keep that promise.
    pub fn vote_window_ms(&self) -> u64 {
        vote_window_ms(self.lease_ms())
    }
}

/// Returns the time in milliseconds without a vote that protects a lease. It is longer by the drift of two
/// clocks (at most an eighth) and their rounding to milliseconds.
pub fn vote_window_ms(lease_ms: u64) -> u64 {
    lease_ms + lease_ms / 8 + 2
}
