//! Defines the settings of one Raft server: its identity, its timeouts, when it takes snapshots, and how much
//! log it keeps.
//!
//! A node fills in [`RaftOptions`] from its own settings and passes them to `Raft::new`. They do not change
//! afterwards. The module also derives two durations from the election timeout: the lease, during which a
//! leader may answer reads without contacting other servers, and the slightly longer time for which a
//! follower refuses to vote in order to protect that lease.

use super::types::ServerId;
use crate::config::LEASE_MS_MAX;
use std::ops::RangeInclusive;

/// Largest number of log entries between two snapshots, as a multiple of [`RaftOptions::snapshot_trailing`].
const SNAPSHOT_DISTANCE_FACTOR: u64 = 4;

/// Rule for the number of trailing entries: entries that stay in the log although a snapshot contains them,
/// so that a slow follower does not need the snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum TrailingStrategy {
    /// Keeps [`RaftOptions::snapshot_trailing`] entries.
    #[default]
    Static,
    /// Keeps as many of the newest entries as together fit into the size of the snapshot, but at least
    /// [`RaftOptions::snapshot_threshold`] and at most [`RaftOptions::snapshot_trailing`] entries.
    Dynamic,
    /// Keeps [`RaftOptions::snapshot_trailing`] entries unless they are large, and more entries while
    /// followers or clients are still reading them. The size of the data also decides when a snapshot is due,
    /// instead of [`RaftOptions::snapshot_log_bytes`] and [`RaftOptions::snapshot_distance_max`]. This
    /// strategy applies if the host application sets no snapshot parameters.
    Proportional,
}

/// Settings of one Raft server, fixed when the Raft core is created.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftOptions {
    /// Id of this server in the configuration.
    pub id: ServerId,
    /// Address at which other servers reach this server. The server announces this address to them.
    pub address: String,
    /// Shortest time without a message from a leader after which a voter campaigns, in milliseconds. Each
    /// actual timeout is drawn at random between this value and twice this value.
    pub election_timeout_ms: u64,
    /// Interval between heartbeats to a follower, in milliseconds.
    pub heartbeat_timeout_ms: u64,
    /// Shortest silence after which quick failover replaces a leader, in milliseconds. `None` turns quick
    /// failover off, so that only the election timeout applies. All servers that set this option must use the
    /// same value. See [`quick_failover`](super::quick_failover).
    pub quick_timeout_ms: Option<u64>,
    /// Smallest number of applied entries between two snapshots. 0 acts like 1.
    pub snapshot_threshold: u64,
    /// Bounds for the amount of log, in bytes, after which the next snapshot is due. Within these bounds, the
    /// amount equals the size of the last snapshot. `snapshot_threshold` must be reached in any case.
    pub snapshot_log_bytes: RangeInclusive<u64>,
    /// Number of entries that stay in the log although a snapshot contains them.
    pub snapshot_trailing: u64,
    /// Rule that adjusts `snapshot_trailing` to the size of the entries.
    pub trailing_strategy: TrailingStrategy,
    /// Memory for entries that are applied and durable, in bytes. Above this limit, the payloads of the
    /// oldest entries are dropped from memory, and are read from disk if a follower needs them.
    pub log_memory_bytes: usize,
    /// Whether a [roll call](super::roll_call) may continue with a log that lacks an entry which a server
    /// knows to be committed.
    pub gives_up_commits: bool,
}

impl RaftOptions {
    /// Returns the number of applied entries after which the next snapshot is taken, however small these
    /// entries are compared with the snapshot.
    pub fn snapshot_distance_max(&self) -> u64 {
        self.snapshot_trailing.saturating_mul(SNAPSHOT_DISTANCE_FACTOR).max(self.snapshot_threshold)
    }

    /// Returns the longest lease, in milliseconds, that this server takes as a leader and promises as a
    /// follower. See [`lease`](super::lease).
    pub fn lease_ms(&self) -> u64 {
        LEASE_MS_MAX.min(self.election_timeout_ms / 4)
    }

    /// Returns the time, in milliseconds, for which this server refuses votes after a message from a leader,
    /// in order to keep the promise of [`RaftOptions::lease_ms`].
    pub fn vote_window_ms(&self) -> u64 {
        vote_window_ms(self.lease_ms())
    }
}

/// Returns how long a follower must refuse votes in order to protect a lease of `lease_ms`, in milliseconds.
/// The result exceeds the lease by an eighth, for the drift between two clocks, and by 2 ms, for the rounding
/// of both clocks.
pub fn vote_window_ms(lease_ms: u64) -> u64 {
    lease_ms + lease_ms / 8 + 2
}
