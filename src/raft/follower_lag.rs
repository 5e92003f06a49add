//! Reports whether a follower is up to date and able to vote, for the readiness check of a node.
//!
//! During a rolling restart, an operator or orchestrator waits until one node is ready before stopping the
//! next. A follower that is merely connected is not enough: if it still lacks committed entries or is barred
//! from voting because it has lost data, stopping another voter could leave the cluster without a working
//! quorum. [`Raft::follower_lag`] therefore returns the reason, if any, why the cluster cannot rely on this
//! follower yet. The result is only reported, and no decision of the Raft algorithm depends on it.
//!
//! A follower judges its lag from the leader's messages, which show whether further entries are committed.
//! While clients write, the slowest follower is often slightly behind. So a follower counts as up to date if
//! it had all committed entries at some moment in the last two seconds.
//!
//! Having the entries is not enough either. After a restart, a server may need minutes to read its log from
//! the disk and apply it, and can answer no query meanwhile. [`Raft::is_loading`] detects that state, also on
//! a leader. A server that is merely busy applies its entries from memory, and so never counts as loading.

use super::message::AppendEntries;
use super::types::{Index, Time};
use super::{Raft, StateData};
use crate::config::LOADING_BYTES_MIN;

/// Number of unapplied entries whose sizes are added up to compare them with [`LOADING_BYTES_MIN`]. A
/// transaction has at least one page, so this many transactions exceed that limit.
const LOADING_ENTRIES_MAX: u64 = 1024;

/// Time for which a follower that had all committed entries may lag before it is reported as behind, in
/// milliseconds. While clients write, the slowest follower often lags briefly.
const BEHIND_MS_MAX: u64 = 2000;

/// Reason why the cluster cannot yet rely on a follower to stand in for another voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerLag {
    /// The leader lacks entries that this server has applied; see [`lost_commits`](super::lost_commits).
    Diverged,
    /// The server lacks committed entries, or is installing a snapshot.
    Behind,
    /// The server may have lost data and therefore grants no votes; see [`amnesia`](super::amnesia).
    Amnesia,
    /// The server has the entries, but has not applied them yet; see [`Raft::is_loading`].
    Loading,
}

/// Record of when a follower last had all committed entries, as far as the messages of its leaders show.
#[derive(Debug, Clone, Default)]
pub struct Completeness {
    /// Whether this server had all committed entries after the latest message.
    is_complete: bool,
    /// Last time at which this server had all committed entries.
    complete_at: Option<Time>,
}

impl Completeness {
    /// Records whether this server has all committed entries at the time `now`.
    pub fn note(&mut self, is_complete: bool, now: Time) {
        self.is_complete = is_complete;
        if is_complete {
            self.complete_at = Some(now);
        }
    }
}

/// Whether the leader may have committed entries beyond the end of this message.
///
/// A leader of this library says so with a bit in the stamp. A C dqlite leader sends its real commit index.
pub fn is_partial(message: &AppendEntries) -> bool {
    if message.stamp.is_marked() {
        return message.stamp.is_partial();
    }
    message.leader_commit > Index(message.prev_index.0 + message.entries.len() as u64)
}

impl Raft {
    /// Whether this server must read much data from its disk before its databases are up to date: a snapshot
    /// that it has received, or a backlog of entries. Such a server is not given the leadership.
    pub fn is_loading(&self) -> bool {
        if let Some(installation) = &self.installation {
            return installation.size_bytes >= LOADING_BYTES_MIN;
        }
        let last = self.log.last_index().min(Index(self.applied_index.0 + LOADING_ENTRIES_MAX));
        self.is_catching_up() && self.log.size_between(self.applied_index, last) >= LOADING_BYTES_MIN
    }

    /// Returns why the cluster cannot rely on this server yet, or `None` if the cluster can. On the leader,
    /// the only possible reason is [`FollowerLag::Loading`].
    pub fn follower_lag(&self) -> Option<FollowerLag> {
        let Completeness { is_complete, complete_at } = self.completeness;
        let was_complete = complete_at.is_some_and(|time| self.now.0 <= time.0 + BEHIND_MS_MAX);
        if matches!(self.state, StateData::Leader(_)) {
            self.is_loading().then_some(FollowerLag::Loading)
        } else if self.lost_commits.has_diverged {
            Some(FollowerLag::Diverged)
        } else if self.installation.is_some() || !(is_complete || was_complete) {
            Some(FollowerLag::Behind)
        } else if self.has_amnesia() {
            Some(FollowerLag::Amnesia)
        } else {
            self.is_loading().then_some(FollowerLag::Loading)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::tests::{change, start_of, started, step, voters};
    use crate::raft::{Entry, EntryKind, Input, Term};

    #[test]
    fn a_leader_is_loading_until_it_has_applied_the_large_entries_on_its_disk() {
        let payload = vec![0; LOADING_BYTES_MIN as usize].into();
        let large = Entry { term: Term(1), kind: EntryKind::Command, payload };
        let mut raft = started(start_of(1, vec![change(1, &voters(&[1])), large.clone(), large]));
        assert_eq!(raft.follower_lag(), None, "entries in memory are applied at once");
        raft.log.evict(Index(3), 0);
        for index in 1..=3 {
            assert_eq!(raft.follower_lag(), Some(FollowerLag::Loading));
            step(&mut raft, Input::Applied { index: Index(index) });
        }
        assert_eq!(raft.follower_lag(), None);
    }
}
