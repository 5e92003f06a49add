//! Detection of a leader that lacks committed entries. Part of the core.
//!
//! Raft excludes such a leader while disks keep what they have acknowledged. It can be elected if a voter is
//! put back to an old copy of its disk, or if a recovery has left out the newest log. The servers that return
//! then have the only copies of these entries, and must not drop them silently.
//!
//! **Knowledge.** A server knows its commit index, and after a start also the position that its disk has
//! noted ([`Recollection`]). Each position in a message of a leader is compared with the log up to there. On
//! a contradiction the core puts out [`Output::CommitsContradicted`], before anything that changes the log.
//!
//! **Consequence.** If the entries are not committed in this process, they are not in the databases, and the
//! log is truncated as usual. Otherwise the server has *diverged*: it ignores the leader until it starts
//! again, or until a snapshot after its commit index replaces everything.
//!
//! **Snapshots** do not tell which entries they contain. So a leader remembers where each term began, and
//! sends these positions as heartbeats before a snapshot. A term that began within the committed entries of
//! the receiver, and is not theirs, proves the loss. This needs no new message. C and 0.1.0 send
//! no such heartbeats, and a server knows nothing of the terms in a snapshot that it has received.
//!
//! **Losses that go unnoticed.** A server that has crashed does not know the commits of its last second. A
//! leader remembers only the last 32 terms. A voter with an old disk can vote twice in one term; the entries
//! of the two leaders then look equal, and only the digests of the databases differ.

use super::Raft;
use super::input::Peer;
use super::message::AppendEntries;
use super::output::{Output, Outputs};
use super::types::{Index, Term};

/// Term of a configuration that C forces upon a log. Only there can the terms of a log decrease.
const FORCED_BY_C: Term = Term(1);

/// Positions of committed entries that an earlier process has noted. They may be old or missing.
#[derive(Debug, Clone, Default)]
pub struct Recollection {
    /// Newest committed entry. It counts only if the log has it.
    pub committed: Option<(Index, Term)>,
    /// Newest committed entry when the log lost it, for a [roll call](super::roll_call).
    pub lost_commit: Option<(Index, Term)>,
    /// Earlier result of [`Raft::term_starts`].
    pub term_starts: Vec<(Index, Term)>,
}

/// State of the detection.
#[derive(Debug, Clone, Default)]
pub struct LostCommits {
    /// Highest index that an earlier process knew as committed.
    recalled: Index,
    /// Last committed entry when a contradiction was last put out.
    reported: Option<(Index, Term)>,
    /// Whether the last leader has contradicted entries that may be in the databases.
    pub has_diverged: bool,
}

impl Raft {
    /// Takes over what an earlier process knew, as far as the log confirms it.
    pub(super) fn recall(&mut self, Recollection { committed, term_starts, .. }: Recollection) {
        let committed = committed.filter(|(index, term)| self.log.term_at(*index) == Some(*term));
        self.lost_commits.recalled = committed.map_or(Index(0), |(index, _)| index);
        self.log.recall_term_starts(term_starts);
    }

    /// Returns the first known entry of each of the newest terms among the applied entries, oldest first.
    pub fn term_starts(&self) -> Vec<(Index, Term)> {
        self.log.term_starts(self.applied_index)
    }

    /// Returns the highest index that this process or an earlier one knew as committed.
    pub(super) fn known_commit(&self) -> Index {
        self.commit_index.max(self.lost_commits.recalled)
    }

    /// Compares a message with the committed entries. Returns whether it may be handled.
    pub(super) fn check_commits(&mut self, from: &Peer, message: &AppendEntries, out: &mut Outputs) -> bool {
        let terms = std::iter::once(message.prev_term).chain(message.entries.iter().map(|entry| entry.term));
        let positions = (message.prev_index.0..).map(Index).zip(terms);
        let contradicts = |committed: Index| {
            // Entries after the committed ones prove nothing that the ones before them do not.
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

    /// Does the same for a snapshot that ends at `last`.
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

    /// Whether a log with an entry at this position cannot contain the entries up to `committed`.
    fn contradicts(&self, committed: Index, (index, term): (Index, Term)) -> bool {
        if index > committed {
            return term > FORCED_BY_C && self.log.term_at(committed).is_some_and(|own| term < own);
        }
        if let Some(own) = self.log.term_at(index) {
            return own != term;
        }
        // The entry is only in the snapshot.
        let snapshot_index = self.log.snapshot_index();
        let own = self.log.term_at(snapshot_index).unwrap_or_default();
        let is_change = |(position, _)| position == snapshot_index;
        let may_be_forced =
            own == FORCED_BY_C && self.configurations.at(snapshot_index).is_none_or(is_change);
        term > own && !may_be_forced
    }

    /// Notes a contradiction that changes nothing here. Only the first one is put out, because the sender may
    /// be a stranger that goes on for ever.
    fn diverge(&mut self, leader: &Peer, out: &mut Outputs) {
        self.lost_commits.has_diverged = true;
        if self.lost_commits.reported.is_none() {
            self.report_contradiction(leader, out);
        }
    }

    /// Allows the leader to replace the committed entries.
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

    /// Notes that the log is the leader's up to `index`, where it may have been replaced.
    pub(super) fn agree_up_to(&mut self, index: Index) {
        if index >= self.commit_index {
            self.lost_commits.has_diverged = false;
        }
    }
}
