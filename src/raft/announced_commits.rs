//! Advances a follower's commit index when the follower learns of a commit outside of AppendEntries.
//!
//! A follower normally learns of a commit from the leader's next message, which may take a whole heartbeat
//! interval. A read on the follower would have to wait that long. But the follower often knows earlier: it
//! asks the leader for the committed position on behalf of its readers, and after a restart it finds the last
//! committed position on its own disk. The caller passes such a position, an index and a term, as
//! `Input::Committed`.
//!
//! If the follower's log has an entry with that index and term, the follower commits up to that entry. This
//! is safe because of Raft's Log Matching Property: two logs that have an entry with the same index and term
//! are identical up to that entry.
//!
//! The position may also lie beyond the end of the follower's log. For example, the leader of term 7
//! announces entry 105 of term 7, and the follower's log ends with entry 103 of term 7. The leader of term 7
//! created both entries, so the follower's entry 103 is also in that leader's log, before the committed
//! entry 105. The follower therefore commits up to 103 at once. The follower also remembers 105, and commits
//! entries 104 and 105 as soon as they arrive.

use super::output::Outputs;
use super::types::{Index, Term};
use super::{Raft, StateData};

impl Raft {
    /// Handles `Input::Committed`: the entry with this index and term is known to be committed.
    pub(super) fn commit_announced(&mut self, index: Index, term: Term, out: &mut Outputs) {
        if matches!(self.state, StateData::Leader(_)) || self.installation.is_some() {
            return;
        }
        if term == self.term {
            // Remember the position, because the entry may still be on its way, in a message with an older
            // commit index.
            self.announced = self.announced.max((term, index));
        }
        let known = index.min(self.log.last_index());
        // If the log ends before `index` with an entry of the current term, that entry is committed too: the
        // leader of this term has every entry of this term, so the entry precedes `index` in the leader's
        // log.
        if self.log.term_at(known) == Some(term) && (known == index || term == self.term) {
            self.commit_as_follower(known, known, out);
        }
    }

    /// Returns the highest index that the leader of the current term has announced as committed; 0 if there
    /// is none.
    pub(super) fn announced_commit(&self) -> Index {
        let (term, index) = self.announced;
        if term == self.term { index } else { Index(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::message::AppendEntries;
    use crate::raft::tests::{change, start_of, started, step, voters};
    use crate::raft::types::Stamp;
    use crate::raft::{Entry, EntryKind, Input, Message, PeerIdentity, ServerId};

    fn entry(term: u64) -> Entry {
        Entry { term: Term(term), kind: EntryKind::Command, payload: vec![0; 8].into() }
    }

    /// Starts a follower in term 3 whose log has the terms 1, 2, 2.
    fn follower() -> Raft {
        started(start_of(3, vec![change(1, &voters(&[1, 2, 3])), entry(2), entry(2)]))
    }

    fn announce(raft: &mut Raft, index: u64, term: u64) -> u64 {
        step(raft, Input::Committed { index: Index(index), term: Term(term) });
        raft.commit_index.0
    }

    #[test]
    fn a_position_commits_only_a_log_that_has_it() {
        let mut raft = follower();
        assert_eq!(announce(&mut raft, 3, 3), 1, "the leader has replaced these entries");
        assert_eq!(announce(&mut raft, 4, 2), 1);
        assert_eq!(announce(&mut raft, 2, 2), 2);
    }

    #[test]
    fn entries_that_arrive_after_their_announcement_are_committed_at_once() {
        let mut raft = follower();
        assert_eq!(announce(&mut raft, 4, 3), 1);
        let message = Message::AppendEntries(AppendEntries {
            term: Term(3),
            prev_index: Index(3),
            prev_term: Term(2),
            leader_commit: Index(1),
            entries: vec![entry(3), entry(3)],
            stamp: Stamp(1),
        });
        step(
            &mut raft,
            Input::Receive { from: PeerIdentity { id: ServerId(2), address: "two".into() }, message },
        );
        assert_eq!(raft.commit_index, Index(4));
        assert_eq!(announce(&mut raft, 9, 3), 5);
    }
}
