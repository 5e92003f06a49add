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
//! Each AppendEntries shows the terms that the leader's log has at certain indexes. The follower compares
//! these terms with its own committed entries. If they differ, the leader lacks a committed entry, and the
//! follower emits [`Output::CommitsContradicted`] before it changes its log. The node then saves a copy of
//! its log and snapshot in a subdirectory, and alerts the operator.
//!
//! Raft keeps the commit index only in memory, and must learn it again from a leader after a restart. So that
//! the check also works right after a restart, a running node saves a copy of its commit index on disk about
//! once a second ([`RecordedCommits`]). The check uses that copy without raising the commit index.
//!
//! What the follower does after the alert depends on whether it may have applied the contradicted entries:
//!
//! * If the commit index in memory has not reached these entries, the follower has not applied them since it
//!   restarted. Its databases are rebuilt at each start, so they do not contain these entries. The follower
//!   truncates its log as usual, and follows the leader.
//! * If the commit index in memory has reached these entries, they may already be in the databases, and
//!   applied entries cannot be undone. The follower has *diverged*, and ignores the leader's entries. That
//!   state ends when the follower restarts, or when the leader sends a snapshot that ends after the
//!   follower's commit index.
//!
//! For example, S3 has committed and applied the entries up to 100 in term 4, and is then cut off. S1 and S2
//! are restored from backups that end at index 90. They elect S1 in term 5, and write new entries from 91 on.
//! When S3 returns, a message of S1 shows that entry 95 has term 5, whereas the committed entry 95 of S3 has
//! term 4. S3 reports the contradiction, and has diverged.
//!
//! # If the leader sends a snapshot
//!
//! A snapshot shows only the index and the term of its last entry, so it could hide the loss. Suppose that S1
//! has meanwhile replaced its log by a snapshot that ends with entry 200 of term 5. To S3, that snapshot
//! looks like a normal continuation of its own entry 100 of term 4.
//!
//! A leader therefore remembers the first index of each recent term. Before a snapshot, it sends one empty
//! AppendEntries for each of these terms, with that index and term as the "previous entry". So S3 learns that
//! entry 91 of S1 has term 5, and the usual comparison finds the contradiction.
//!
//! # If this server has lost the entries too
//!
//! A server whose log has lost its end still knows the position of its last recorded commit, and expects a
//! leader to send that entry again. If the leader's log cannot contain the entry, the loss is permanent.
//! Nothing is left to save then, but the server emits [`Output::CommitsMayBeLost`] to alert the operator.

use super::input::PeerIdentity;
use super::message::AppendEntries;
use super::output::{Output, Outputs};
use super::types::{Index, Term};
use super::{LoggedConfiguration, Raft};

/// Term that C dqlite gives to a configuration entry that a forced recovery appends. Only at such an entry
/// can the terms of a log decrease.
pub(super) const FORCED_BY_C: Term = Term(1);

/// Positions of committed entries, each an index and a term, that an earlier process recorded on disk. The
/// positions may be outdated or missing.
#[derive(Debug, Clone, Default)]
pub struct RecordedCommits {
    /// Newest entry that was known to be committed. Ignored unless the log still has this entry.
    pub committed: Option<(Index, Term)>,
    /// Newest committed entry at the time when the log was found to have lost that entry.
    pub lost_commit: Option<(Index, Term)>,
    /// Result of [`Raft::term_starts`] in the earlier process.
    pub term_starts: Vec<(Index, Term)>,
    /// Result of [`Raft::newest_configuration`] in the earlier process.
    pub configuration: LoggedConfiguration,
}

/// A server's state for detecting a leader that lacks committed entries.
///
/// The detection is not complete. A loss goes unnoticed in these cases:
///
/// * The follower has crashed, and the lost entries were committed in its last second, after it last recorded
///   its commit index.
/// * The leader sends a snapshot, and does not know the start of the term that would reveal the loss. A
///   leader remembers the starts of only the last 32 terms, and knows nothing of the terms inside a snapshot
///   that it has received from another server.
/// * The leader sends a snapshot, and runs C dqlite (Canonical's original C implementation), which sends no
///   term starts.
/// * A voter with a restored disk has voted twice in one term, so that the term had two leaders. Their
///   entries then have equal indexes and terms, and only the checksums of the databases reveal the
///   difference.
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
    pub(super) fn recall(&mut self, recorded: RecordedCommits) {
        let RecordedCommits { committed, term_starts, configuration, .. } = recorded;
        self.saved_configuration = configuration;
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
    pub(super) fn check_commits(
        &mut self,
        from: &PeerIdentity,
        message: &AppendEntries,
        out: &mut Outputs,
    ) -> bool {
        let terms = std::iter::once(message.prev_term).chain(message.entries.iter().map(|entry| entry.term));
        let positions = (message.prev_index.0..).map(Index).zip(terms);
        if self.has_amnesia() && positions.clone().any(|position| self.excludes_lost_commit(position)) {
            self.warn_of_lost_commits(out);
        }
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
    pub(super) fn check_snapshot(
        &mut self,
        from: &PeerIdentity,
        last: (Index, Term),
        out: &mut Outputs,
    ) -> bool {
        if self.excludes_lost_commit(last) {
            self.warn_of_lost_commits(out);
        }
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

    /// Whether a leader's log that has an entry with this index and term cannot contain the commit that the
    /// log of this server has lost. The terms of a log never decrease, except at [`FORCED_BY_C`].
    fn excludes_lost_commit(&self, (index, term): (Index, Term)) -> bool {
        let Some((lost_index, lost_term)) = self.lost_commit() else { return false };
        // A server that has also forgotten its term may follow a late message of an earlier leader.
        if self.term < lost_term {
            return false;
        }
        let is_too_new = index <= lost_index && term > lost_term && lost_term > FORCED_BY_C;
        let is_too_old = index >= lost_index && term < lost_term && term > FORCED_BY_C;
        is_too_new || is_too_old || index == lost_index && term != lost_term
    }

    /// Alerts the operator if the amnesia is about to end although the log still lacks the lost commit.
    pub(super) fn check_lost_commit_is_back(&mut self, out: &mut Outputs) {
        let Some((index, term)) = self.lost_commit() else { return };
        if index > self.log.last_index() || self.log.term_at(index).is_some_and(|own| own != term) {
            self.warn_of_lost_commits(out);
        }
    }

    /// Returns the index and the term of the commit that the log of this server has lost, if it knows one.
    pub(super) fn lost_commit(&self) -> Option<(Index, Term)> {
        self.amnesia.as_ref()?.lost_commit
    }

    /// Records a contradiction of entries that this process has committed. Nothing in the log changes. Only
    /// the first such contradiction is reported, because the sender may belong to another cluster and keep
    /// sending for ever.
    fn diverge(&mut self, leader: &PeerIdentity, out: &mut Outputs) {
        self.lost_commits.has_diverged = true;
        if self.lost_commits.reported.is_none() {
            self.report_contradiction(leader, out);
        }
    }

    /// Reports a contradiction, and then allows the leader to replace the committed entries.
    fn give_up_commits(&mut self, leader: &PeerIdentity, out: &mut Outputs) {
        self.report_contradiction(leader, out);
        self.lost_commits.recalled = Index(0);
    }

    fn report_contradiction(&mut self, leader: &PeerIdentity, out: &mut Outputs) {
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
