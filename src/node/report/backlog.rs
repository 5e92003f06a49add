//! Measures, on the Raft thread, how many bytes this server and its followers still need to be up to date.
//!
//! Raft knows only log indexes, and one entry may have 4 KB or 400 MB. So [`Backlogs`] converts the indexes
//! to bytes for the [progress reports](super::progress). For example, a follower returns with its log at
//! index 100, while the leader's log ends at 900. When the follower has reached index 300, its progress is
//! the size of the entries 101 to 300, out of the size of the entries 101 to 900. New writes raise the total.
//!
//! A backlog can have millions of entries, and the Raft thread updates its view ten times a second. So the
//! sums are kept, and each update adds only the entries that are new since the previous update.

use super::RaftView;
use super::progress::{ByteMeter, LoadAmount, LoadPhase, LoadProgress};
use crate::raft::{CatchUp, FollowerLag, Index, Raft, ServerId, Time};
use std::collections::BTreeMap;

/// Age of the oldest entry that a follower lacks from which the follower counts as catching up, in
/// milliseconds. A follower that merely trails a busy leader stays below this age.
const CATCH_UP_LAG_MS_MIN: u64 = 2000;

/// The sizes of the entries between the start of a backlog and two indexes that move forward.
struct BacklogSums {
    done_index: Index,
    done_bytes: u64,
    last_index: Index,
    total_bytes: u64,
}

impl BacklogSums {
    /// Returns the sums up to `done_index` and up to the end of the log. Continues from `earlier`, unless an
    /// index has moved backwards.
    fn advance(earlier: Option<BacklogSums>, core: &Raft, done_index: Index) -> BacklogSums {
        let last_index = core.status().last_index;
        let earlier = earlier.filter(|sums| sums.done_index <= done_index && sums.last_index <= last_index);
        let earlier = earlier.unwrap_or(BacklogSums {
            done_index,
            done_bytes: 0,
            last_index: done_index,
            total_bytes: 0,
        });
        BacklogSums {
            done_index,
            done_bytes: earlier.done_bytes + core.log_size(earlier.done_index, done_index),
            last_index,
            total_bytes: earlier.total_bytes + core.log_size(earlier.last_index, last_index),
        }
    }

    fn amount(&self) -> LoadAmount {
        LoadAmount { done: self.done_bytes, total: Some(self.total_bytes) }
    }
}

/// The measurements that are in progress.
#[derive(Default)]
pub struct Backlogs {
    applying: Option<BacklogSums>,
    receiving: Option<BacklogSums>,
    followers: BTreeMap<ServerId, BacklogSums>,
    /// The meter of the snapshot that this leader is sending to each follower.
    pub snapshots: BTreeMap<ServerId, ByteMeter>,
}

impl Backlogs {
    /// Returns the progress of this server. `view` must be current.
    pub fn of_this_server(&mut self, core: &Raft, view: &RaftView) -> Option<LoadProgress> {
        let applying = self.applying.take();
        let receiving = self.receiving.take();
        if let Some(size) = core.installation_size() {
            // A meter covers the reading of the snapshot. This value is shown for the steps after that.
            let amount = LoadAmount { done: size, total: Some(size) };
            return Some(LoadProgress { phase: LoadPhase::InstallingSnapshot, amount });
        }
        if core.is_loading() && (view.leader.is_some() || view.is_applying) {
            let sums = self.applying.insert(BacklogSums::advance(applying, core, view.applied_index));
            return Some(LoadProgress { phase: LoadPhase::ApplyingLog, amount: sums.amount() });
        }
        if view.lag == Some(FollowerLag::Behind) {
            let sums = self.receiving.insert(BacklogSums::advance(receiving, core, view.last_index));
            let amount = LoadAmount { total: None, ..sums.amount() };
            return Some(LoadProgress { phase: LoadPhase::ReceivingLog, amount });
        }
        None
    }

    /// Returns the progress of each follower that is catching up with this leader. `view` must be current.
    pub fn of_followers(
        &mut self,
        core: &Raft,
        view: &RaftView,
        now: Time,
    ) -> BTreeMap<ServerId, LoadProgress> {
        let mut earlier = std::mem::take(&mut self.followers);
        let mut snapshots = std::mem::take(&mut self.snapshots);
        let mut transfers = BTreeMap::new();
        for follower in &view.replication {
            let id = follower.id;
            if follower.transfer == Some(CatchUp::Snapshot) {
                if let Some(meter) = snapshots.remove(&id) {
                    transfers.insert(id, meter.read());
                    self.snapshots.insert(id, meter);
                }
                continue;
            }
            let is_behind =
                view.behind_since.get(&id).is_some_and(|since| now.0 > since.0 + CATCH_UP_LAG_MS_MIN);
            let Some(position) = core.receives_log_after(id).filter(|_| is_behind) else { continue };
            let sums = BacklogSums::advance(earlier.remove(&id), core, position);
            if sums.amount().is_large() {
                transfers.insert(id, LoadProgress { phase: LoadPhase::ReceivingLog, amount: sums.amount() });
            }
            self.followers.insert(id, sums);
        }
        transfers
    }
}
