//! Advances a server's log entries from durable to committed to applied (sections 3.5 and 3.6.2 of the Raft
//! dissertation).
//!
//! The Raft state machine does no I/O, so its caller reports when a disk write has finished or failed, and
//! when entries have been applied to the databases. This module handles these reports, and contains the
//! leader's commit rule: an entry of the current term is committed once a quorum of the voters has stored it
//! durably.
//!
//! The leader writes to its own disk in parallel with the followers, and counts its own copy only after that
//! write is durable. Otherwise a crash of the leader could leave a committed entry on less than a quorum. For
//! example, the leader S1 has entries up to 10 on its disk, S2 has acknowledged 12, and S3 has
//! acknowledged 9. Two of the three voters store entry 10, so the commit index is 10. When the disk of S1
//! reports entry 12, the commit index moves to 12.
//!
//! The caller can also make the leader delay commits from a given index on. This serves clients that cache
//! database pages: the leader promises such a client that a database will not change for a short time, so a
//! write to that database must not be committed until the promise has ended (see
//! [`read_leases`](super::read_leases)).

use super::configuration::ConfiguredServer;
use super::error::StepError;
use super::output::{Output, Outputs};
use super::planted::RaftDefect;
use super::types::{Index, RaftRole, Seq, ServerId};
use super::{Raft, StateData};

impl Raft {
    /// Handles `Input::Persisted`: all disk requests up to `seq` are durable. Continues everything that
    /// waited for the disk.
    pub(super) fn persisted(&mut self, seq: Seq, out: &mut Outputs) -> Result<(), StepError> {
        self.persistence.acknowledge(seq)?;
        // A snapshot must be requested before further entries are committed. The caller carries out outputs
        // in order, so the databases would otherwise be ahead of the snapshot's index.
        if !self.has(RaftDefect::SnapshotAfterCommit) {
            self.take_snapshot_if_due(out);
        }
        self.count_votes(out);
        self.end_amnesia_as_leader(out);
        self.commit_by_counting(out);
        self.confirm_reads(out);
        self.send_timeout_now(out);
        self.campaign_on_handover(out);
        if self.has(RaftDefect::SnapshotAfterCommit) {
            self.take_snapshot_if_due(out);
        }
        Ok(())
    }

    /// Handles a disk failure: no request from `seq` on is durable or ever will be.
    ///
    /// Entries that are neither durable nor committed are removed from the log in memory, because a restart
    /// would not find them. A leader steps down, and all requests that wait for a commit fail with
    /// "leadership lost", even if their entries may still be reported as durable. The caller must halt the
    /// node, because the state of the disk is unknown after a failed sync.
    pub(super) fn disk_failed(&mut self, seq: Seq, out: &mut Outputs) -> Result<(), StepError> {
        let lost = self.persistence.fail(seq)?;
        self.step_down(out);
        self.abort_transfer(out);
        if let Some(lost) = lost {
            // Committed entries stay in the log: a quorum of other servers may store them although this disk
            // does not (dissertation 10.2.1).
            self.truncate_from(lost.max(self.commit_index.next()), out);
        }
        Ok(())
    }

    /// Removes the entries from `index` on from the log in memory. If a removed entry is a configuration, the
    /// previous configuration takes effect again.
    pub(super) fn truncate_from(&mut self, index: Index, out: &mut Outputs) {
        assert!(index > self.commit_index, "truncation at {index}, committed {}", self.commit_index);
        self.log.truncate_from(self.wrong_truncation_start(index));
        if self.has(RaftDefect::ConfigurationNotRolledBack) {
            return;
        }
        if self.configurations.truncate_from(index) {
            let configuration = self.configurations.current().clone();
            out.push(Output::ConfigurationChanged { configuration });
        }
    }

    /// Applies the leader's commit rule: an entry of the current term is committed when a quorum stores it,
    /// and all earlier entries are committed with it (dissertation 3.6.2, figure 3.7). Stops before the first
    /// entry that `Input::HoldCommits` holds back.
    pub(super) fn commit_by_counting(&mut self, out: &mut Outputs) {
        let StateData::Leader(leader) = &self.state else { return };
        let Some(stored) = self.quorum_index(self.match_index(self.options.id)) else { return };
        let index = leader.held_from.map_or(stored, |held| stored.min(Index(held.0.saturating_sub(1))));
        if index > self.commit_index
            && (self.log.term_at(index) == Some(self.term) || self.has(RaftDefect::CommitOlderTerm))
        {
            self.advance_commit(index, out);
        }
    }

    /// Handles `Input::HoldCommits`: sets the first entry that this leader must not commit yet, and commits
    /// the entries that are no longer held back.
    pub(super) fn hold_commits(&mut self, from: Option<Index>, out: &mut Outputs) {
        let StateData::Leader(leader) = &mut self.state else { return };
        leader.held_from = from;
        self.commit_by_counting(out);
        self.confirm_reads(out);
    }

    /// Returns the first entry whose commit [`Input::HoldCommits`](super::Input::HoldCommits) holds back, if
    /// any.
    pub fn held_from(&self) -> Option<Index> {
        let StateData::Leader(leader) = &self.state else { return None };
        leader.held_from
    }

    /// Returns the last entry that a quorum stores, if that entry would be committed but for
    /// [`Input::HoldCommits`](super::Input::HoldCommits).
    pub fn delayed_commit(&self) -> Option<Index> {
        let held = self.held_from()?;
        self.quorum_index(self.match_index(self.options.id)).filter(|stored| *stored >= held)
    }

    /// Whether the commit index would advance if the leader's own disk had stored the whole log.
    pub(super) fn commits_with_disk(&self) -> bool {
        self.quorum_index(self.log.last_index()).is_some_and(|index| index > self.commit_index)
    }

    /// Returns the highest index that a quorum of the voters stores, assuming that this server stores its log
    /// up to `own`. A leader that is not a voter does not count itself (dissertation 4.2.2).
    fn quorum_index(&self, own: Index) -> Option<Index> {
        let configuration = self.configurations.current();
        let counts =
            |server: &&ConfiguredServer| server.role == RaftRole::Voter || self.wrongly_counts(server);
        let stored = |server: &ConfiguredServer| {
            if server.id == self.options.id { own } else { self.match_index(server.id) }
        };
        let mut stored: Vec<Index> = configuration.servers.iter().filter(counts).map(stored).collect();
        stored.sort_unstable_by(|a, b| b.cmp(a));
        let quorum = configuration.quorum() - self.servers_missing_from_quorum();
        stored.get(quorum - 1).copied()
    }

    /// Returns the index up to which the server `id` is known to store the same log as this server
    /// (matchIndex in dissertation figure 3.1). For this server itself, that is the last durable index. Only
    /// a leader knows the value for other servers; a follower returns 0.
    pub fn match_index(&self, id: ServerId) -> Index {
        match &self.state {
            _ if id == self.options.id && self.has(RaftDefect::LeaderCountsUnpersisted) => {
                self.log.last_index()
            }
            _ if id == self.options.id => self.persistence.persisted_index(),
            StateData::Leader(leader) => leader.progress.get(&id).map_or(Index(0), |other| other.match_index),
            _ => Index(0),
        }
    }

    /// Commits all entries up to `index`, and completes the requests that were waiting for these entries.
    pub(super) fn advance_commit(&mut self, index: Index, out: &mut Outputs) {
        assert!(index > self.commit_index, "commit index went from {} to {index}", self.commit_index);
        assert!(index <= self.log.last_index(), "committed {index}, which is not in the log");
        let before = std::mem::replace(&mut self.commit_index, index);
        out.push(Output::Commit { up_to: index });
        self.wrongly_adopt_committed(before, out);
        if let StateData::Leader(leader) = &mut self.state {
            leader.complete_through(index, out);
            // Report the commit of a staged transaction to the followers at once. A follower that stops must
            // know of that commit, so that it can replace the entry by a snapshot and leave a directory that
            // C dqlite can start from.
            if (before.next()..=index).contains(&self.log.last_staged_commit()) {
                self.heartbeat(out);
            }
            self.leave_if_removed(out);
        }
    }

    /// Steps down once a configuration is committed in which this leader is not a voter (dissertation 4.2.2).
    /// A last heartbeat reports the commit to the followers, because none of them can be elected before it
    /// knows of that commit.
    fn leave_if_removed(&mut self, out: &mut Outputs) {
        let committed = self.configurations.current_index() <= self.commit_index;
        if self.has(RaftDefect::RemovedLeaderStays) {
            return;
        }
        if committed && !self.configurations.current().is_voter(self.options.id) {
            self.heartbeat(out);
            self.step_down(out);
        }
    }

    /// Handles `Input::Applied`: the caller has applied all entries up to `index`. This may complete reads,
    /// and may make a snapshot due.
    pub(super) fn applied(&mut self, index: Index, out: &mut Outputs) -> Result<(), StepError> {
        let applied = self.applied_index;
        let committed = self.commit_index;
        if index < applied || index > committed {
            return Err(StepError::AppliedOutOfOrder { index, applied, committed });
        }
        self.applied_index = index;
        let before = self.settled_index();
        let settled = self.staging_after.unwrap_or(index);
        self.snapshots.log_grew(settled.0 - before.0, self.log.size_between(before, settled));
        self.settled_index = settled;
        self.configurations.forget_before(settled);
        self.take_snapshot_if_due(out);
        self.confirm_reads(out);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::{answer, change, force_leader, propose, start_of, started, step, voters};
    use crate::raft::{Input, RaftRefusal};

    #[test]
    fn a_leader_awaits_its_disk_only_while_that_would_complete_a_quorum() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2, 3]))]));
        force_leader(&mut raft);
        step(&mut raft, propose(7, &[1]));
        assert!(!raft.awaits_disk(), "no follower has the entry");
        step(&mut raft, answer(2, 0, 2));
        assert!(raft.awaits_disk());
        step(&mut raft, Input::Persisted { seq: Seq(1) });
        assert!(!raft.awaits_disk(), "the entry is committed");
    }

    #[test]
    fn a_held_entry_and_those_after_it_are_committed_only_when_the_hold_ends() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1, 2, 3]))]));
        force_leader(&mut raft);
        step(&mut raft, propose(7, &[1, 2, 3]));
        step(&mut raft, Input::HoldCommits { from: Some(Index(3)) });
        step(&mut raft, Input::Persisted { seq: Seq(1) });
        assert_eq!(raft.delayed_commit(), None, "no follower has the entries");
        step(&mut raft, answer(2, 0, 4));
        assert_eq!((raft.commit_index, raft.delayed_commit()), (Index(2), Some(Index(4))));
        step(&mut raft, Input::HoldCommits { from: None });
        assert_eq!((raft.commit_index, raft.delayed_commit()), (Index(4), None));
    }

    #[test]
    fn a_lone_leader_refuses_nothing_for_lack_of_space_while_an_earlier_entry_is_held() {
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1]))]));
        step(&mut raft, propose(7, &[1]));
        step(&mut raft, Input::HoldCommits { from: Some(Index(2)) });
        step(&mut raft, Input::Persisted { seq: Seq(1) });
        step(&mut raft, propose(8, &[2]));
        let outputs = step(&mut raft, Input::DiskFull { seq: Seq(2), stored: Index(2) });
        let is_lost = |output: &&Output| {
            matches!(output, Output::Complete { result: Err(RaftRefusal::LeadershipLost), .. })
        };
        assert_eq!(outputs.iter().filter(is_lost).count(), 2, "{outputs:?}");
    }
}
