//! Keeps the entry of a forced recovery from winning an election against the newer log of a voter that
//! another library has recovered.
//!
//! A recovery appends its configuration with a term that is [`FORCED_TERM_STEP`] above the rest of the log
//! (see `src/store/recover.rs`). That preserves the order of the logs if this library recovers all voters.
//! But a host application such as LXD recovers each member with the library that the member has. C dqlite
//! gives the entry the term 1, and its fork cowsql the term of the entry before. By Raft's rule, such a voter
//! would elect any log that we have recovered, and lose the writes which that log lacks.
//!
//! So while a candidate's log ends with a forced entry, the two logs are also compared without the added
//! terms. A voter that runs this library does that itself. A *C server*, which runs C dqlite or cowsql, does
//! not, so the candidate counts its pre-vote only after making the comparison. A reply does not show the
//! voter's log, so the candidate waits for the voter's own request for votes. If the voter's log is no newer,
//! the candidate campaigns soon, so that a majority with older logs has little time to elect a leader. Real
//! votes need no check, because the pre-vote comes first.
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

/// Whether the log that ends at `other` is newer than the log that ends with our entry at `forced`, apart
/// from the terms that the recovery has added. Both indexes include a forced entry, so equal logs tie.
fn is_newer(other: (Term, Index), forced: (Term, Index)) -> bool {
    if other.0 == FORCED_BY_C {
        // C dqlite's forced entry hides the real term, so only the length decides, as among C servers.
        return other.1 > forced.1;
    }
    let real_term = Term(forced.0.0.saturating_sub(FORCED_TERM_STEP));
    // Elections cannot have raised a term that far. If we have recovered both logs, Raft's rule is right.
    let is_recovered_by_us = other.0.0.saturating_sub(real_term.0) > FORCED_TERM_STEP / 2;
    !is_recovered_by_us && other > (real_term, forced.1)
}

impl Raft {
    /// Whether the log ends with a configuration that a recovery by this library has forced onto it.
    pub(super) fn ends_with_forced_entry(&self) -> bool {
        let last_index = self.log.last_index();
        let term_before = self.log.term_at(Index(last_index.0.saturating_sub(1)));
        self.configurations.current_index() == last_index
            && term_before.is_some_and(|before| self.log.last_term().0 >= before.0 + FORCED_TERM_STEP)
    }

    /// Whether this server's log is newer than that of a candidate which a recovery has made look newer.
    pub(super) fn is_newer_than_recovered(&self, request: &RequestVote) -> bool {
        let own_end = (self.log.last_term(), self.log.last_index());
        request.is_forced
            && !self.ends_with_forced_entry()
            && is_newer(own_end, (request.last_term, request.last_index))
    }

    /// Decides from a voter's request for votes whether that voter's own pre-vote may count.
    pub(super) fn compare_with_recovered_log(&mut self, request: &RequestVote) {
        if !self.ends_with_forced_entry() || !self.configurations.current().is_voter(request.candidate) {
            return;
        }
        let own_end = (self.log.last_term(), self.log.last_index());
        if !request.is_forced && is_newer((request.last_term, request.last_index), own_end) {
            self.counted_voters.insert(request.candidate, false);
        } else if !request.supports_lease {
            // Only C servers lack the support for leases.
            self.counted_voters.insert(request.candidate, true);
            self.campaign_soon();
        }
    }

    /// Whether the pre-vote that `voter` has granted in `result` counts. Remembers a voter whose pre-vote
    /// does not count.
    pub(super) fn counts_pre_vote(&mut self, voter: ServerId, result: &RequestVoteResult) -> bool {
        result.supports_lease
            || !self.ends_with_forced_entry()
            || *self.counted_voters.entry(voter).or_insert(false)
    }

    /// Returns a voter whose pre-vote does not count, because it may have entries that the recovered log
    /// lacks.
    pub fn uncounted_voter(&self) -> Option<ServerId> {
        let voter = self.counted_voters.iter().find(|(_, counts)| !**counts);
        voter.map(|(id, _)| *id).filter(|_| self.ends_with_forced_entry())
    }
}
