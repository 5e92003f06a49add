//! Keeps a server running when its disk has no space for new log entries.
//!
//! A failed write normally halts the node, because the state of the disk is unknown afterwards. A full disk
//! is different: the condition is common and temporary, and the storage layer knows exactly which entries
//! were written. Halting would also stop reads, and would prevent the snapshot after which old log files can
//! be deleted. So the server drops the entries that did not fit, and tries the disk again after
//! [`DISK_FULL_RETRY_MS`].
//!
//! Dropping these entries breaks no promise. An entry counts as stored on this server only once it is
//! durable, and acknowledgements wait for that moment. So the entries can be removed from the log in memory,
//! as in an ordinary truncation. The exception is an entry that is already committed, because a quorum of
//! other servers stored it first. Such an entry stays in memory, and is written when there is space again.
//!
//! # When the log itself fills the disk
//!
//! Only a snapshot can then free space, and a snapshot contains all applied entries, including those that
//! did not fit. For example, the log on disk ends at 100, and the server has applied 105. If the snapshot
//! waited for the entries 101 to 105 to be written, the disk would stay full for ever. So the snapshot at 105
//! replaces the whole log on disk, as a snapshot from the leader does, and the log continues with entry 106.
//!
//! # On a leader
//!
//! A leader that drops entries steps down. Its log must not become shorter within a term, because followers
//! may hold the dropped entries. For example, if S1 dropped entry 50 of term 3 and then appended a different
//! entry 50 in the same term, a follower with the first entry could not tell the two apart. The servers with
//! space then elect a new leader.
//!
//! # On a follower
//!
//! A follower appends no entries until it tries the disk again. Meanwhile it replies to each AppendEntries as
//! if to a heartbeat, so that the leader still regards the follower as alive.
//!
//! A follower that is catching up pauses in the same way before its disk is full, while it takes a snapshot
//! that the storage layer has declared urgent. Old entries arrive much faster than a snapshot is written, so
//! they would take the snapshot's space, and the disk would then stay full for ever. For example, a follower
//! with 14 MB of data and 50 MB free has missed 125 MB of log. It stores some 16 MB of that log, replaces
//! them by a snapshot, and repeats this until it has caught up. A follower that is up to date does not pause,
//! because commits may be waiting for it.
//!
//! # Elections
//!
//! A server with a full disk can still vote. It stores the vote by overwriting an existing file, which needs
//! no new space. But a server campaigns only when its whole log is on disk, so a server that holds committed
//! entries only in memory does not campaign.
//!
//! While the disks of a majority are full, nothing can be committed. If the leader changes during that time,
//! reads wait as well as writes, because a new leader may answer reads only after it has committed an entry
//! of its own term.

use super::error::StepError;
use super::output::{Output, Outputs};
use super::progress::FollowerProgress;
use super::types::{Index, Seq, Time};
use super::{Raft, StateData};
use crate::config::DISK_FULL_RETRY_MS;

impl Raft {
    /// Handles `Input::DiskFull`: the appends from request `seq` on were dropped, and the log on disk ends at
    /// `stored`.
    ///
    /// A leader normally steps down here. A sole voter cannot be replaced, so it is elected again, in a new
    /// term, as soon as possible. A server without any peers has sent its entries to nobody, so it normally
    /// fails the affected writes and remains the leader.
    ///
    /// A leader does not step down in advance, when its space merely runs low. Disks often fill up together,
    /// and the leadership would keep moving from server to server.
    pub(super) fn disk_full(&mut self, seq: Seq, stored: Index, out: &mut Outputs) -> Result<(), StepError> {
        let before = self.persistence.persisted_index();
        self.persistence.drop_appends(seq, stored)?;
        self.disk_retry_at = Some(Time(self.now.0 + DISK_FULL_RETRY_MS));
        // A snapshot may have been waiting for the dropped entries.
        self.take_snapshot_if_due(out);
        // A part of the dropped append may have been stored, and that part counts towards a commit.
        self.commit_by_counting(out);
        let kept = self.persistence.persisted_index().max(self.commit_index);
        // If a proposal is stored in part, its outcome is unknown, so it cannot be refused with `DiskFull`.
        // The leader must step down instead.
        let partly = self.persistence.persisted_index() > before;
        // The same applies if stored entries are still held back from their commit. Refusing a proposal
        // discards all uncommitted transactions of its database, which may include such an entry.
        let is_held = kept > self.commit_index;
        if partly || is_held || !self.is_alone() {
            let led = matches!(self.state, StateData::Leader(_));
            self.step_down(out);
            self.abort_transfer(out);
            if led && self.configurations.current().is_sole_voter(self.options.id) {
                self.campaign_as_soon_as_allowed();
            }
        } else if let StateData::Leader(leader) = &mut self.state {
            leader.fail_pending_after(kept, out);
        }
        if kept < self.log.last_index() {
            self.truncate_from(kept.next(), out);
        }
        Ok(())
    }

    /// Ends the pause after a full disk when its time is over, and requests again the write of the entries
    /// that are in memory but not on disk.
    pub(super) fn disk_full_tick(&mut self, out: &mut Outputs) {
        if self.disk_retry_at.is_none_or(|until| self.now < until) {
            return;
        }
        // Keep waiting while a snapshot is about to replace the log. If that snapshot fails, the entries must
        // still be written.
        let wait = self.installation.is_some() || self.snapshot_replaces_log();
        self.disk_retry_at = wait.then_some(Time(self.now.0 + DISK_FULL_RETRY_MS));
        let first_index = self.persistence.last_index().next();
        if wait || self.persistence.has_failed() || first_index > self.log.last_index() {
            return;
        }
        let entries = self.log.entries_from(first_index).cloned().collect();
        let seq = self.persistence.append(first_index, self.log.last_index());
        out.push(Output::Append { first_index, entries, seq });
    }

    /// Whether this follower appends no entries for now, because its disk is full, or because it lacks
    /// committed entries and an urgent snapshot needs the space first.
    pub(super) fn pauses_appends(&self, leader_commit: Index) -> bool {
        self.disk_retry_at.is_some() || leader_commit > self.log.last_index() && self.has_urgent_snapshot()
    }

    /// Whether this server is the leader, and so many voters are short of disk space or silent that the rest
    /// is no quorum. At least one of them must be short of space. The caller then refuses new transactions.
    ///
    /// A server normally keeps a reserve of preallocated log space, and a follower reports to its leader when
    /// only that reserve is left. If no quorum has more space, the leader refuses new transactions. The
    /// reserve then remains available for the entries that are needed before a snapshot can free space.
    pub fn lacks_quorum_with_space(&self) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        if !leader.progress.values().any(|progress| progress.is_space_low) {
            return false;
        }
        let configuration = self.configurations.current();
        let followers = || configuration.voters().filter_map(|voter| leader.progress.get(&voter.id));
        let is_silent =
            |one: &FollowerProgress| self.now.0 >= one.last_contact.0 + self.options.election_timeout_ms;
        let unable = followers().filter(|one| one.is_space_low || is_silent(one)).count();
        followers().any(|one| one.is_space_low)
            && configuration.voters().count() - unable < configuration.quorum()
    }

    /// Whether this server is the only member of its cluster, so that no other server can have received its
    /// uncommitted entries.
    fn is_alone(&self) -> bool {
        let current = self.configurations.current();
        let previous = self.configurations.previous();
        let alone = current.servers.len() == 1 && current.is_voter(self.options.id);
        let committed = self.configurations.current_index() <= self.commit_index;
        alone && (committed || previous.servers.len() == 1)
    }
}
