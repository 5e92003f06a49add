//! Choice of the way in which a follower catches up: by the log, by the difference between its databases and
//! the leader's, or by the snapshot file. Part of the core.
//!
//! For Raft, a difference is a snapshot that the leader has captured in memory (`db::difference` has the
//! argument for its content). It ends at the settled index, so it is committed, divides no staged
//! transaction, and the log goes on from it.
//!
//! A follower says in each answer whether it takes differences. If an answer shows a [`Gap`], the core sends
//! that follower nothing until the owner has chosen with [`Input::CloseGap`](super::Input::CloseGap), which
//! it does at once. Only the owner knows what a difference would save.
//!
//! A follower stores no entries while it builds a snapshot. So if the log reaches back far enough, there is a
//! choice only when a follower returns, and only while the others form a quorum. After
//! [`ATTEMPTS_MAX`] differences that were not installed, a follower gets the log or the snapshot file.

use super::message::AppendEntriesResult;
use super::output::Outputs;
use super::progress::{Mode, Progress};
use super::types::{Index, ServerId, Term, Time};
use super::{Raft, StateData};

/// Number of differences that a follower gets in a row without success.
const ATTEMPTS_MAX: u32 = 3;
/// Number of heartbeat intervals without an answer after which a follower was away.
const ABSENCE_HEARTBEATS: u64 = 2;

/// Entries that a follower lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gap {
    /// The log does not have them any more.
    BeyondLog,
    /// The log has them.
    InLog {
        /// Last entry that the follower has, or that is on its way.
        after: Index,
        /// Size of the entries that a difference would replace, in bytes.
        log_bytes: u64,
    },
}

/// A leader's record of the differences for one follower.
#[derive(Debug, Clone, Default)]
pub struct Differences {
    is_supported: bool,
    /// Number of differences since the follower last had all that they contain.
    attempts: u32,
    /// Last index of the newest of them.
    sent: Index,
    answered_at: Time,
    /// Gap for which the owner must choose.
    pub gap: Option<Gap>,
    /// Last index of the difference that the owner has chosen, until it is put out.
    pub chosen: Option<Index>,
}

impl Differences {
    /// Whether the follower gets a difference instead of the snapshot file.
    pub fn replace_snapshots(&self) -> bool {
        self.is_supported && self.attempts < ATTEMPTS_MAX
    }
}

impl Progress {
    /// Must be called before an answer is handled. Returns whether the server has returned with it.
    pub(super) fn returns_with(
        &mut self,
        result: &AppendEntriesResult,
        now: Time,
        heartbeat_ms: u64,
    ) -> bool {
        self.differences.is_supported = result.features.takes_differences();
        let before = std::mem::replace(&mut self.differences.answered_at, now);
        let was_silent = now.0 > before.0 + ABSENCE_HEARTBEATS * heartbeat_ms;
        // This is the answer of a server that installs a snapshot or has a full disk.
        let is_busy = result.rejected == Index(0) && result.last_index == Index(0);
        (was_silent || matches!(self.mode, Mode::Probe { .. })) && !is_busy
    }
}

impl Raft {
    /// Lets this server send and take differences. Less log than `log_bytes_min` is always sent as it is.
    pub fn with_differences(mut self, log_bytes_min: u64) -> Raft {
        self.difference_log_bytes_min = Some(log_bytes_min);
        self
    }

    /// Returns the gap of a server for which the owner must choose. It may arise with each answer.
    pub fn gap(&self, id: ServerId) -> Option<Gap> {
        let StateData::Leader(leader) = &self.state else { return None };
        leader.progress.get(&id)?.differences.gap
    }

    /// Returns the entry up to which a follower should commit its log before it takes a difference that ends
    /// at `last`. After a start its databases lack that log, all of which it would receive again.
    pub fn commit_before_difference(&self, last: Index) -> Option<(Index, Term)> {
        let known = self.known_commit();
        let term = self.log.term_at(known)?;
        (self.commit_index < known && known < last && !self.has_amnesia()).then_some((known, term))
    }

    /// Looks for a gap after the answer of a server was handled.
    pub(super) fn find_gap(&mut self, id: ServerId, has_returned: bool) {
        let Some(log_bytes_min) = self.difference_log_bytes_min else { return };
        let index = self.settled_index();
        let has_choice = has_returned && self.has_quorum_without(id);
        let StateData::Leader(leader) = &mut self.state else { return };
        let Some(progress) = leader.progress.get_mut(&id) else { return };
        let after = Index(progress.next_index.0 - 1);
        // What was written during a snapshot follows as log. Otherwise differences might never end.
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
            progress.differences.gap = Some(Gap::BeyondLog);
        } else if has_choice && !has_new_snapshot {
            let log_bytes = self.log.size_between(after, index);
            progress.differences.gap =
                (log_bytes >= log_bytes_min).then_some(Gap::InLog { after, log_bytes });
        }
    }

    /// Whether the other voters that get entries form a quorum.
    fn has_quorum_without(&self, absent: ServerId) -> bool {
        let StateData::Leader(leader) = &self.state else { return false };
        let replicates = |other: &Progress| other.mode == Mode::Pipeline && other.checks_since_answer < 2;
        let counts = |id| id == self.options.id || leader.progress.get(&id).is_some_and(replicates);
        let configuration = self.configurations.current();
        let others = configuration.voters().filter(|voter| voter.id != absent && counts(voter.id));
        others.count() >= configuration.quorum()
    }

    pub(super) fn close_gap(&mut self, id: ServerId, by_difference: bool, out: &mut Outputs) {
        let index = self.settled_index();
        let Some(differences) = self.differences_of(id) else { return };
        if differences.gap.take().is_none() {
            return;
        }
        differences.chosen = by_difference.then_some(index);
        self.replicate_to(id, false, out);
        let Some(differences) = self.differences_of(id) else { return };
        // A spare gets nothing, for example. The choice must not stay, because the owner's state moves on.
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
