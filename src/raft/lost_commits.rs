//! Detects a leader that lacks committed entries, so that a follower does not silently overwrite the last
//! copy of those entries.
//!
//! # The problem
//!
//! Raft guarantees that a leader has all committed entries, but only while disks keep what they have
//! acknowledged. A leader without those entries can be elected if a voter was restored from a backup, or if
//! an operator's forced recovery has left out the newest log. A server that returns afterwards may hold the
//! only copy of acknowledged writes, and ordinary Raft would truncate them without notice.
//!
//! # The solution
//!
//! A server knows its own commit index. After a restart it also knows the last committed position that the
//! previous process recorded on disk ([`Recollection`]). The follower compares every index and term in a
//! leader's message with its own committed entries. On a contradiction it emits
//! [`Output::CommitsContradicted`] before any output that changes the log. The node then sets a copy of its
//! log and snapshot aside, and alerts the operator.
//!
//! What happens next depends on whether the contradicted entries can already be in the databases:
//!
//! * If only the previous process knew that the entries were committed, this process has not applied them.
//!   The log is truncated as usual.
//! * If this process has committed the entries, the server has *diverged*. It ignores that leader until the
//!   server restarts, or until a snapshot beyond its commit index replaces all its data.
//!
//! For example, S3 has committed entries up to 100 in term 4, and is then cut off. S1 and S2 are restored to
//! index 90, elect S1 in term 5, and write new entries from 91 on. When S3 returns, a message of S1 shows
//! that entry 95 has term 5, whereas the committed entry 95 of S3 has term 4. S3 reports the contradiction,
//! and has diverged.
//!
//! # Snapshots
//!
//! A snapshot does not show which entries it contains, so it could hide such a loss. A leader therefore
//! remembers the index at which each term started, and sends these positions as ordinary heartbeats before a
//! snapshot. In the example, S1 would send "entry 91 has term 5". If a term started within the receiver's
//! committed entries, and the receiver has another term there, the loss is proven. No new message type is
//! needed.
//!
//! # Losses that go unnoticed
//!
//! * A server that has crashed does not know the commits of its last second.
//! * A leader remembers the starts of only the last 32 terms, and knows nothing of the terms inside a
//!   snapshot that it has received from another server.
//! * Leaders that run release 0.1.0 or C dqlite (Canonical's original C implementation) send no term starts
//!   before a snapshot.
//! * A voter with a restored disk can vote twice in one term. The entries of the two leaders of that term
//!   then look equal, and only the checksums of the databases reveal the difference.

use super::Raft;
use super::input::Peer;
use super::message::AppendEntries;
use super::output::{Output, Outputs};
use super::types::{Index, Term};

/// Term that C dqlite gives to a configuration entry that a forced recovery appends. Only at such an entry
/// can the terms of a log decrease.
const FORCED_BY_C: Term = Term(1);

/// Positions of committed entries, each an index and a term, that an earlier process recorded on disk. The
/// positions may be outdated or missing.
#[derive(Debug, Clone, Default)]
pub struct Recollection {
    /// Newest entry that was known to be committed. Ignored unless the log still has this entry.
    pub committed: Option<(Index, Term)>,
    /// Newest committed entry at the time when the log was found to have lost that entry. A [roll
    /// call](super::roll_call) uses this position.
    pub lost_commit: Option<(Index, Term)>,
    /// Result of [`Raft::term_starts`] in the earlier process.
    pub term_starts: Vec<(Index, Term)>,
}

/// A server's state for detecting a leader that lacks committed entries.
#[derive(Debug, Clone, Default)]
pub struct LostCommits {
    /// Highest index that an earlier process knew to be committed.
    recalled: Index,
    /// Last committed entry that [`Output::CommitsContradicted`] has reported, so that the report is not
    /// repeated.
    reported: Option<(Index, Term)>,
    /// Whether the latest leader has contradicted entries that may already be in the databases.
    pub has_diverged: bool,
}

impl Raft {
    /// Restores what an earlier process knew about commits, as far as the log confirms that knowledge.
    pub(super) fn recall(&mut self, Recollection { committed, term_starts, .. }: Recollection) {
        let committed = committed.filter(|(index, term)| self.log.term_at(*index) == Some(*term));
        self.lost_commits.recalled = committed.map_or(Index(0), |(index, _)| index);
        self.log.recall_term_starts(term_starts);
    }

    /// Returns the first known index of each of the newest terms among the applied entries, oldest first. The
    /// caller stores the result for the next start.
    pub fn term_starts(&self) -> Vec<(Index, Term)> {
        self.log.term_starts(self.applied_index)
    }

    /// Returns the highest index that this process or an earlier process knew to be committed.
    pub(super) fn known_commit(&self) -> Index {
        self.commit_index.max(self.lost_commits.recalled)
    }

    /// Compares an AppendEntries with the committed entries, and reports a contradiction. Returns `false` if
    /// the message must be ignored, because this server has diverged from the leader.
    pub(super) fn check_commits(&mut self, from: &Peer, message: &AppendEntries, out: &mut Outputs) -> bool {
        let terms = std::iter::once(message.prev_term).chain(message.entries.iter().map(|entry| entry.term));
        let positions = (message.prev_index.0..).map(Index).zip(terms);
        let contradicts = |committed: Index| {
            // Positions beyond the committed entries can prove nothing that the earlier positions of the
            // message do not, so the comparison stops there.
            let last = committed.max(message.prev_index);
            let mut compared = positions.clone().take_while(|(index, _)| *index <= last);
            compared.any(|position| self.contradicts(committed, position))
        };
        if contradicts(self.commit_index) {
            self.diverge(from, out);
            return false;
        }
        if self.lost_commits.recalled > self.commit_index && contradicts(self.lost_commits.recalled) {
            self.give_up_commits(from, out);
        }
        true
    }

    /// Compares a snapshot that ends at `last` with the committed entries, and reports a contradiction.
    /// Returns `false` if the snapshot must be ignored. A snapshot beyond the commit index is always
    /// accepted.
    pub(super) fn check_snapshot(&mut self, from: &Peer, last: (Index, Term), out: &mut Outputs) -> bool {
        let is_ahead = last.0 > self.commit_index;
        if !is_ahead && self.contradicts(self.commit_index, last) {
            self.diverge(from, out);
            return false;
        }
        if is_ahead && (self.lost_commits.has_diverged || self.contradicts(self.known_commit(), last)) {
            self.give_up_commits(from, out);
        }
        true
    }

    /// Whether a leader's log that has an entry with this index and term cannot contain this server's entries
    /// up to `committed`.
    fn contradicts(&self, committed: Index, (index, term): (Index, Term)) -> bool {
        if index > committed {
            return term > FORCED_BY_C && self.log.term_at(committed).is_some_and(|own| term < own);
        }
        if let Some(own) = self.log.term_at(index) {
            return own != term;
        }
        // This server has the entry only in its snapshot, so it knows just an upper bound for the entry's
        // term.
        let snapshot_index = self.log.snapshot_index();
        let own = self.log.term_at(snapshot_index).unwrap_or_default();
        let is_change = |(position, _)| position == snapshot_index;
        let may_be_forced =
            own == FORCED_BY_C && self.configurations.at(snapshot_index).is_none_or(is_change);
        term > own && !may_be_forced
    }

    /// Records a contradiction of entries that this process has committed. Nothing in the log changes. Only
    /// the first such contradiction is reported, because the sender may belong to another cluster and keep
    /// sending for ever.
    fn diverge(&mut self, leader: &Peer, out: &mut Outputs) {
        self.lost_commits.has_diverged = true;
        if self.lost_commits.reported.is_none() {
            self.report_contradiction(leader, out);
        }
    }

    /// Reports a contradiction, and then allows the leader to replace the committed entries.
    fn give_up_commits(&mut self, leader: &Peer, out: &mut Outputs) {
        self.report_contradiction(leader, out);
        self.lost_commits.recalled = Index(0);
    }

    fn report_contradiction(&mut self, leader: &Peer, out: &mut Outputs) {
        let index = self.known_commit();
        let term = self.log.term_at(index).unwrap_or_default();
        if self.lost_commits.reported.replace((index, term)) != Some((index, term)) {
            out.push(Output::CommitsContradicted { leader: leader.id, index, term });
        }
    }

    /// Records that the log matches the leader's log up to `index`, possibly because a snapshot has replaced
    /// the log. If that covers all committed entries, the server is no longer diverged.
    pub(super) fn agree_up_to(&mut self, index: Index) {
        if index >= self.commit_index {
            self.lost_commits.has_diverged = false;
        }
    }
}
