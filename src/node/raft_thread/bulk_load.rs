//! Notices the end of a bulk load in disk mode, and asks the store to compact the log of that load.
//!
//! After an import, a node in disk mode has the data twice on its disk, both times uncompressed: in the file
//! with its pages, and in the log. The ordinary snapshots remove that log only after many further writes,
//! which may never come. A [compaction](crate::store::Store::compact) removes the log at once. But it costs a
//! pass over all data, and leaves no old entries for followers or backups that are away. So a compaction
//! follows only a *bulk load*, which is one of these:
//!
//! * Quick growth that makes up at least a third of the data, such as an import into a new database. The
//!   data must grow by half between two such compactions, so their total cost is in proportion to the data.
//! * A rewrite of at least three quarters of the data at once, such as a restore or a VACUUM.
//!
//! [`BulkLoadWatch`] measures the databases a few times per second while entries are applied. The load has
//! ended with the first measurement that shows no quick growth. A leader then still waits until its active
//! followers and backups have read the load. Entries that were in the log at the start of the node do not
//! count, so a restart causes no compaction.

use super::applier::Applier;
use super::ports::NodePorts;
use crate::node::replica::{Replica, StateMachine};
use crate::raft::{Index, Time};
use crate::store::CompactionRequest;
use std::sync::atomic::Ordering;

/// Shortest interval between two measurements, in milliseconds.
const MEASURE_PERIOD_MS: u64 = 400;
/// Smallest growth between two measurements that counts as quick, in bytes.
const QUICK_GROWTH_BYTES: u64 = 256 << 10;
/// Smallest bulk load in bytes. The log of a smaller load is not worth removing early.
const LOAD_BYTES_MIN: u64 = 64 << 20;
/// Longest pause within one load, in milliseconds. Earlier growth is forgotten, so that the ordinary growth
/// of weeks does not add up to a bulk load.
const PAUSE_MS_MAX: u64 = 60_000;

/// Follows the size of the databases to find bulk loads.
#[derive(Default)]
pub(super) struct BulkLoadWatch {
    /// The last index that the log had when the node started.
    inherited: Option<Index>,
    /// The settled index at the last measurement, which is the highest index that a snapshot could have.
    measured_index: Index,
    measured_at: Time,
    load: LoadSize,
    /// The compaction that waits for readers of the log.
    postponed: Option<CompactionRequest>,
}

/// The size of the load that may be in progress.
#[derive(Default)]
struct LoadSize {
    /// The size of all databases at the last measurement.
    data_bytes: u64,
    loaded_bytes: u64,
    /// The time at which the load last made progress.
    advanced_at: Time,
}

impl LoadSize {
    /// Records the size of the databases, and the size of the log that was applied since the last call.
    /// Returns whether a bulk load has ended. `is_staging` says that a large transaction is still arriving.
    fn measured(&mut self, now: Time, data_bytes: u64, log_bytes: u64, is_staging: bool) -> bool {
        if now.0 > self.advanced_at.0 + PAUSE_MS_MAX {
            self.loaded_bytes = 0;
        }
        // Growth without log comes from a leader's snapshot.
        let growth = data_bytes.saturating_sub(self.data_bytes).min(log_bytes);
        self.data_bytes = data_bytes;
        if log_bytes >= data_bytes / 4 * 3 {
            self.loaded_bytes = data_bytes;
        } else if growth >= QUICK_GROWTH_BYTES || is_staging {
            self.loaded_bytes = data_bytes.min(self.loaded_bytes + growth);
        } else {
            let has_ended = self.is_bulk();
            if has_ended {
                self.loaded_bytes = 0;
            }
            return has_ended;
        }
        self.advanced_at = now;
        false
    }

    fn is_bulk(&self) -> bool {
        self.loaded_bytes >= LOAD_BYTES_MIN.max(self.data_bytes / 3)
    }
}

impl BulkLoadWatch {
    /// Requests a compaction if one is due. Must be called after each event. Returns whether the Raft thread
    /// must call again soon, even without an event.
    pub(super) fn review(&mut self, replica: &Replica<Applier>, ports: &NodePorts, now: Time) -> bool {
        let core = replica.core();
        if !ports.pages.is_on_disk() || !core.is_proportional() {
            return false;
        }
        let inherited = *self.inherited.get_or_insert_with(|| core.status().last_index);
        let index = core.settled_index();
        if now.0 >= self.measured_at.0 + MEASURE_PERIOD_MS {
            let data_bytes = replica.machine().size_bytes();
            let log_bytes = core.settled_bytes_after(self.measured_index.max(inherited));
            let has_ended = self.load.measured(now, data_bytes, log_bytes, core.staging_after().is_some());
            if has_ended && ports.compression.load(Ordering::Relaxed) {
                self.postponed = Some(CompactionRequest { through: index, data_bytes });
            }
            self.measured_index = index;
            self.measured_at = now;
            let is_read = |through| core.slowest_reader().is_none_or(|after| after >= through);
            if let Some(request) = self.postponed.take_if(|request| is_read(request.through)) {
                ports.store.keep_log_after(core.log_needed_after());
                ports.store.compact(request);
            }
        }
        index != self.measured_index || self.load.is_bulk() || self.postponed.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts with 300 MiB of data, and repeats a step `count` times, each followed by `pause_ms` without
    /// writes. Returns the number of bulk loads.
    fn bulk_loads(count: u64, growth_mb: u64, log_mb: u64, pause_ms: u64) -> u64 {
        let mut load = LoadSize { data_bytes: 300 << 20, ..LoadSize::default() };
        let mut found = 0;
        for step in 0..count {
            let now = Time(step * pause_ms);
            let data_bytes = load.data_bytes + (growth_mb << 20);
            assert!(!load.measured(now, data_bytes, log_mb << 20, false), "the load may go on");
            found += u64::from(load.measured(now, data_bytes, 0, false));
        }
        found
    }

    #[test]
    fn only_quick_growth_or_a_rewrite_of_most_data_is_a_bulk_load() {
        assert_eq!(bulk_loads(1, 200, 200, 1000), 1, "an import");
        assert_eq!(bulk_loads(1, 0, 300, 1000), 1, "a restore over the same data");
        assert_eq!(bulk_loads(100, 10, 10, 1000), 3, "a load with pauses, at 450, 680 and 1020 MiB");
        assert_eq!(bulk_loads(1, 100, 100, 1000), 0, "a small import");
        assert_eq!(bulk_loads(100, 0, 50, 1000), 0, "updates");
        assert_eq!(bulk_loads(100, 10, 10, 2 * PAUSE_MS_MAX), 0, "slow growth");
        assert_eq!(bulk_loads(1, 900, 0, 1000), 0, "a restart, or a snapshot of the leader");
    }
}
