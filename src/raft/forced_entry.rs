//! Keeps the entry of a forced recovery from winning an election against newer logs of C dqlite.
//!
//! A recovery appends its configuration with a term that is [`FORCED_TERM_STEP`] above the rest of the log
//! (see `src/store/recover.rs`). That preserves the order of the logs if this library recovers all voters.
//! But LXD and Incus recover each member with the library that it has. C dqlite gives the entry the term 1,
//! and cowsql the term of the entry before. Their servers therefore vote for any log that we have recovered,
//! and would lose the writes that it lacks.
//!
//! So while its log ends with a forced entry, a candidate counts the vote of such a server only after it has
//! compared the two logs without the step. A reply does not show the voter's log, but the voter's own request
//! for votes does. That request must have a term above the forced one, because the voter could otherwise
//! still get entries from a leader in a lower term. Our refusals tell the voter that term.
//!
//! For example, S1 has 480 entries of term 7, and our recovery appends entry 481 of term 1,000,007. S2 and S3
//! have 500 entries, and cowsql appends entry 501 of term 7. Both grant their pre-votes to S1, which does not
//! count them, because 501 is above 481. S2 and S3 then elect a leader, which replaces the last entry of S1.
//!
//! Ignoring a vote is always safe. If S3 is down, there is no leader, because S1 does not vote for a log that
//! may lack the forced configuration. The node's status then says how to go on.

use super::Raft;
use super::lost_commits::FORCED_BY_C;
use super::message::{RequestVote, RequestVoteResult};
use super::types::{Index, ServerId, Term};
use crate::config::FORCED_TERM_STEP;

impl Raft {
    /// Whether the log ends with a configuration that a recovery by this library has forced onto it.
    pub(super) fn ends_with_forced_entry(&self) -> bool {
        let last_index = self.log.last_index();
        let term_before = self.log.term_at(Index(last_index.0.saturating_sub(1)));
        self.configurations.current_index() == last_index
            && term_before.is_some_and(|before| self.log.last_term().0 >= before.0 + FORCED_TERM_STEP)
    }

    /// Records whether the recovered log is at least as new as that of the C dqlite voter that has sent
    /// `request`.
    pub(super) fn compare_with_recovered_log(&mut self, request: &RequestVote) {
        let (forced_term, forced_index) = (self.log.last_term(), self.log.last_index());
        let is_c_voter = !request.supports_lease && self.configurations.current().is_voter(request.candidate);
        if !is_c_voter || !self.ends_with_forced_entry() || request.term <= forced_term {
            return;
        }
        let kept_term = Term(forced_term.0 - FORCED_TERM_STEP);
        let is_covered = if request.last_term == FORCED_BY_C {
            // The real term of the log is hidden, so only its length counts, as it does among C servers.
            request.last_index <= forced_index
        } else {
            // A log that we have recovered has the step too, so its server compares the logs correctly.
            let has_step = request.last_term.0 > kept_term.0 + FORCED_TERM_STEP / 2;
            has_step || (request.last_term, request.last_index) <= (kept_term, forced_index)
        };
        self.covered_voters.insert(request.candidate, is_covered);
    }

    /// Whether the vote or pre-vote that `voter` has granted in `result` counts. Remembers a voter whose vote
    /// does not count.
    pub(super) fn trusts_vote(&mut self, voter: ServerId, result: &RequestVoteResult) -> bool {
        result.supports_lease
            || !self.ends_with_forced_entry()
            || *self.covered_voters.entry(voter).or_insert(false)
    }

    /// Returns a voter whose vote does not count, because it may have entries that the recovered log lacks.
    pub fn voter_beyond_recovery(&self) -> Option<ServerId> {
        let voter = self.covered_voters.iter().find(|(_, is_covered)| !**is_covered);
        voter.map(|(id, _)| *id).filter(|_| self.ends_with_forced_entry())
    }
}
