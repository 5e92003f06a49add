//! Keeps the entry of a forced recovery from winning an election against newer logs of C servers. These are
//! servers that run C dqlite, or its fork cowsql.
//!
//! A recovery appends its configuration with a term that is [`FORCED_TERM_STEP`] above the rest of the log
//! (see `src/store/recover.rs`). That preserves the order of the logs if this library recovers all voters.
//! But a host application such as LXD recovers each member with the library that the member has. C dqlite
//! gives the entry the term 1, and cowsql the term of the entry before. A C server then votes for any log
//! that we have recovered, and would lose the writes which that log lacks.
//!
//! So while its log ends with a forced entry, a candidate counts the pre-vote of a C server only after it has
//! compared the two logs as that server's own recovery would have left them. A reply does not show the
//! voter's log, so the candidate waits for the voter's own request for votes. If the voter's log is no newer,
//! the candidate campaigns at once, before a majority with older logs can elect a leader.
//!
//! For example, S1 has 480 entries of term 7, and our recovery appends entry 481 of term 1,000,007. S2 and S3
//! have 500 entries, and cowsql appends entry 501 of term 7. Both grant their pre-votes to S1, which does not
//! count them, because 501 is above 481. S2 and S3 then elect a leader, which replaces the last entry of S1.
//!
//! If S3 is down, there is no leader, because S1 does not vote for a log that may lack the forced
//! configuration. The node's status then says how to go on.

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

    /// Decides from a C server's request for votes whether its own pre-vote may count.
    pub(super) fn compare_with_recovered_log(&mut self, request: &RequestVote) {
        // Only C servers lack the support for leases.
        let is_c_voter = !request.supports_lease && self.configurations.current().is_voter(request.candidate);
        if !is_c_voter || !self.ends_with_forced_entry() {
            return;
        }
        let (real_term, last_index) =
            (Term(self.log.last_term().0 - FORCED_TERM_STEP), self.log.last_index());
        let counts = if request.last_term == FORCED_BY_C {
            // That entry hides the real term, so only the length decides, as it does among C servers.
            request.last_index <= last_index
        } else {
            // If we have recovered the voter's log too, the voter compares the logs correctly by itself.
            let is_recovered_by_us = request.last_term.0 > real_term.0 + FORCED_TERM_STEP / 2;
            is_recovered_by_us || (request.last_term, request.last_index) <= (real_term, last_index)
        };
        self.counted_c_voters.insert(request.candidate, counts);
        if counts {
            self.campaign_soon();
        }
    }

    /// Whether the pre-vote that `voter` has granted in `result` counts. Remembers a voter whose pre-vote
    /// does not count.
    pub(super) fn counts_pre_vote(&mut self, voter: ServerId, result: &RequestVoteResult) -> bool {
        result.supports_lease
            || !self.ends_with_forced_entry()
            || *self.counted_c_voters.entry(voter).or_insert(false)
    }

    /// Returns a voter whose pre-vote does not count, because it may have entries that the recovered log
    /// lacks.
    pub fn uncounted_voter(&self) -> Option<ServerId> {
        let voter = self.counted_c_voters.iter().find(|(_, counts)| !**counts);
        voter.map(|(id, _)| *id).filter(|_| self.ends_with_forced_entry())
    }
}
