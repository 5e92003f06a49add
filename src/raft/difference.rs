//! Decides how a follower that has fallen behind catches up: from the log, from the snapshot file, or by
//! receiving only the database pages that it lacks.
//!
//! # The problem
//!
//! Standard Raft sends a lagging follower all missing log entries, or the whole snapshot if those entries
//! were compacted. Both can be wasteful: the entries may rewrite the same pages many times, and the follower
//! already has most pages of the snapshot. *[Catch-up by difference]* is a third way. The two servers compare
//! page hashes, and the leader sends only the pages that differ, which we call a *difference*.
//! `db::replication::difference` implements that transfer, and this module decides when to use it.
//!
//! # The decision
//!
//! A follower announces in each reply whether it accepts differences. If a reply shows that the follower is
//! far behind, the Raft state machine records a [`LogGap`] and sends that follower nothing more. The state
//! machine does not know the databases, and so cannot tell how much a difference would save. Its caller
//! therefore chooses the method, and reports the choice at once with
//! [`Input::CloseGap`](super::Input::CloseGap).
//!
//! * If the leader's log no longer has the missing entries, the leader sends a difference instead of the
//!   snapshot file.
//! * If the log still has the entries, a difference is an option only under three conditions. The missing
//!   entries exceed a minimum size. The follower has just started to reply after a silence, as opposed to
//!   being continuously slow. And the other voters form a quorum without the follower, because the follower
//!   stores no entries while it receives a difference, and commits must not stall meanwhile.
//! * After [`ATTEMPTS_MAX`] differences in a row that were not installed, the follower gets the log or the
//!   snapshot file.
//!
//! # Example
//!
//! S1 leads S2 and S3, and has applied its log up to index 9000. S3 returns after an outage, and its first
//! reply shows that its log ends at 5000. The log of S1 still has entries 5001 to 9000, which take 40 MiB,
//! and S1 and S2 form a quorum. So S1 records `LogGap::InLog`. The caller finds that the databases take only
//! 10 MiB, of which these entries changed 2 MiB, and chooses a difference. S3 receives the changed pages,
//! installs the result as a snapshot at index 9000, and then receives ordinary entries from 9001 on. With
//! 4 GiB of databases the caller would choose the log, because a difference reads and rewrites all data.
//!
//! # Why this is safe
//!
//! To Raft, a difference is an ordinary snapshot, which the leader captures in memory instead of reading it
//! from a file. The leader captures its databases as of a log index that it has applied. So their content is
//! committed, and the leader's log continues from that index. That index is never in the middle of a
//! transaction that spans several entries ([`Raft::settled_index`]).
//!
//! [Catch-up by difference]: ../../docs/internals/glossary.md#catch-up-by-difference

use super::message::AppendEntriesResult;
use super::output::Outputs;
use super::progress::{FollowerProgress, ReplicationMode};
use super::types::{Index, ServerId, Term, Time};
use super::{Raft, StateData};

/// Number of unsuccessful differences in a row after which a follower gets the log or the snapshot file
/// instead.
const ATTEMPTS_MAX: u32 = 3;
/// Number of heartbeat intervals without a reply after which a follower counts as absent.
const ABSENCE_HEARTBEATS: u64 = 2;

/// Range of entries that a follower lacks, for which the caller must choose a way of catching up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogGap {
    /// The leader cannot send the entries from its log, so the follower needs a difference or the snapshot
    /// file.
    BeyondLog,
    /// The leader's log still has the entries, but a difference may be cheaper.
    InLog {
        /// Last entry that the follower has, or that has already been sent to the follower.
        after: Index,
        /// Size of the entries that a difference would replace, in bytes.
        log_bytes: u64,
    },
}

/// A leader's state of catch-up by difference for one follower.
#[derive(Debug, Clone, Default)]
pub struct Differences {
    is_supported: bool,
    /// Number of differences that were sent since the follower last installed one, or otherwise reached
    /// `sent`.
    attempts: u32,
    /// Last index of the newest difference that was sent.
    sent: Index,
    answered_at: Time,
    /// Gap for which the caller has not chosen yet. The follower is sent nothing meanwhile.
    pub gap: Option<LogGap>,
    /// Last index of the difference that the caller has chosen, until `Output::SendSnapshot` is emitted for
    /// it.
    pub chosen: Option<Index>,
}

impl Differences {
    /// Whether the follower gets a difference instead of the snapshot file: it accepts differences, and not
    /// too many attempts have failed.
    pub fn replace_snapshots(&self) -> bool {
        self.is_supported && self.attempts < ATTEMPTS_MAX
    }
}

impl FollowerProgress {
    /// Records a reply of the follower, and returns whether the follower has just returned: it was silent for
    /// a while, or the leader is still probing its log. Must be called before the reply is handled.
    pub(super) fn returns_with(
        &mut self,
        result: &AppendEntriesResult,
        now: Time,
        heartbeat_ms: u64,
    ) -> bool {
        self.differences.is_supported = result.features.takes_differences();
        let before = std::mem::replace(&mut self.differences.answered_at, now);
        let was_silent = now.0 > before.0 + ABSENCE_HEARTBEATS * heartbeat_ms;
        (was_silent || matches!(self.mode, ReplicationMode::Probe { .. })) && !result.is_busy()
    }
}

impl Raft {
    /// Enables sending and accepting differences. A follower that lacks less than `log_bytes_min` bytes of
    /// available log always gets the log entries.
    pub fn with_differences(mut self, log_bytes_min: u64) -> Raft {
        self.difference_log_bytes_min = Some(log_bytes_min);
        self
    }

    /// Returns the gap of the follower `id`, if the caller must choose how that follower catches up. Any
    /// reply can reveal a gap, so the caller checks after each message.
    pub fn gap(&self, id: ServerId) -> Option<LogGap> {
        let StateData::Leader(leader) = &self.state else { return None };
        leader.progress.get(&id)?.differences.gap
    }

    /// Returns the index and term up to which this follower should commit and apply its own log before it
    /// accepts a difference that ends at `last`. After a restart, the databases do not yet contain the
    /// entries that the previous process knew to be committed, so the follower would receive all their pages
    /// again.
    pub fn commit_before_difference(&self, last: Index) -> Option<(Index, Term)> {
        let known = self.known_commit();
        let term = self.log.term_at(known)?;
        (self.commit_index < known && known < last && !self.has_amnesia()).then_some((known, term))
    }

    /// Records a gap for the follower `id` if a difference is possible. Called after a reply of that follower
    /// has been handled.
    pub(super) fn find_gap(&mut self, id: ServerId, has_returned: bool) {
        let Some(log_bytes_min) = self.difference_log_bytes_min else { return };
        let index = self.settled_index();
        let has_choice = has_returned && self.has_quorum_without(id);
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        let after = Index(progress.next_index.0 - 1);
        // Entries that were written while a snapshot or a difference was being sent follow as ordinary log.
        // Otherwise, under constant writes, one difference could follow another for ever.
        let has_new_snapshot = match progress.differences.attempts {
            0 => progress.log_needed_after(self.now).is_some(),
            _ => after >= progress.differences.sent,
        };
        if progress.match_index >= progress.differences.sent {
            progress.differences.attempts = 0;
        }
        let is_free = progress.may_send_snapshot(self.now) && !progress.is_sending_snapshot;
        if after >= index || !is_free || !progress.differences.replace_snapshots() {
            return;
        }
        if progress.prev_in(&self.log).is_none() {
            progress.differences.gap = Some(LogGap::BeyondLog);
        } else if has_choice && !has_new_snapshot {
            let log_bytes = self.log.size_between(after, index);
            progress.differences.gap =
                (log_bytes >= log_bytes_min).then_some(LogGap::InLog { after, log_bytes });
        }
    }

    /// Whether the leader and the voters that are currently replicating form a quorum without the server
    /// `absent`.
    fn has_quorum_without(&self, absent: ServerId) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        let replicates = |other: &FollowerProgress| {
            other.mode == ReplicationMode::Pipeline && other.checks_since_answer < 2
        };
        let counts = |id| id == self.options.id || leader.progress.get(&id).is_some_and(replicates);
        let configuration = self.configurations.current();
        let others = configuration.voters().filter(|voter| voter.id != absent && counts(voter.id));
        others.count() >= configuration.quorum()
    }

    /// Handles `Input::CloseGap`: resumes replication to the follower `id`, starting with a difference if the
    /// caller chose one.
    pub(super) fn close_gap(&mut self, id: ServerId, by_difference: bool, out: &mut Outputs) {
        let index = self.settled_index();
        let Some(differences) = self.differences_of(id) else { return };
        let Some(gap) = differences.gap.take() else { return };
        if gap == LogGap::BeyondLog && !by_difference {
            // The log cannot close this gap, so send the snapshot file, as after failed differences.
            differences.attempts = ATTEMPTS_MAX;
            differences.sent = index;
        }
        differences.chosen = by_difference.then_some(index);
        self.replicate_to(id, false, out);
        let Some(differences) = self.differences_of(id) else { return };
        // `replicate_to` consumes `chosen` if it sends the difference. It may send nothing, for example to a
        // spare. The choice must then be dropped, because the caller's databases will move past `index`.
        if by_difference && differences.chosen.take().is_none() {
            differences.attempts += 1;
            differences.sent = index;
        }
    }

    fn differences_of(&mut self, id: ServerId) -> Option<&mut Differences> {
        let StateData::Leader(leader) = &mut self.state else { return None };
        Some(&mut leader.progress.get_mut(&id)?.differences)
    }
}

#[cfg(test)]
#[path = "difference_test.rs"]
mod tests;
