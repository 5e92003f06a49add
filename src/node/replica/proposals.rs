//! Tracks the transactions that the leader has executed but Raft has not committed yet.
//!
//! The leader executes a transaction first, and then proposes the changed pages as a log entry. It does not
//! wait for the commit before it executes the next transaction. So each such *proposal* builds on the
//! uncommitted results of earlier proposals for the same database, and the proposals must be committed or
//! refused in the order of their execution.
//!
//! [`Proposals`] gathers new proposals so that Raft can append them as one batch, and then remembers the
//! index and term of each. When an entry with that index and term is committed, `Proposals` returns the
//! proposal to its caller, which *publishes* it, that is, makes its changes visible to readers. If Raft
//! refuses a proposal, every proposal that builds on it is refused too.
//!
//! For example, T1, T2 and T3 write to one database. T1 and T2 are appended as entries 10 and 11, and entry
//! 10 is committed, so T1 is published. Then entry 11 is dropped because the disk is full, so T2 is refused.
//! T3 was executed on top of T2, but is still on its way from the client's task to the Raft thread. When T3
//! reaches `Proposals`, it is refused with the same "disk full" error.

use super::StateMachine;
use crate::config::IDLE_PROPOSALS_CAPACITY;
use crate::db::RequestRefusal;
use crate::raft::{Entry, Index, RaftRefusal, Term, Token};
use bytes::Bytes;
use std::collections::VecDeque;

/// Proposal whose entry is in the log, but not applied yet.
#[derive(Clone)]
struct PendingProposal<P> {
    /// Identifies the batch in which the proposal was passed to the Raft core.
    token: Token,
    index: Index,
    term: Term,
    proposal: P,
}

/// The proposals that are neither published nor refused yet.
#[derive(Clone)]
pub(super) struct Proposals<P> {
    /// Batch that will be passed to the Raft core next. [`Proposals::accept`] moves it to `pending`.
    gathered: Vec<P>,
    pending: VecDeque<PendingProposal<P>>,
    /// Reason for the latest refusal. Proposals that build on a refused proposal are refused for the same
    /// reason.
    voided_by: RequestRefusal,
}

impl<P> Default for Proposals<P> {
    fn default() -> Proposals<P> {
        Proposals { gathered: Vec::new(), pending: VecDeque::new(), voided_by: RequestRefusal::NotLeader }
    }
}

impl<P> Proposals<P> {
    /// Adds a proposal to the next batch. Refuses the proposal instead if it builds on a refused proposal.
    pub(super) fn gather<M: StateMachine<Proposal = P>>(&mut self, proposal: P, machine: &mut M) {
        match machine.is_void(&proposal) {
            true => machine.refuse(proposal, self.voided_by),
            false => self.gathered.push(proposal),
        }
    }

    /// Returns the commands of the gathered proposals, or `None` if there are none.
    pub(super) fn commands<M: StateMachine<Proposal = P>>(&self) -> Option<Vec<Bytes>> {
        (!self.gathered.is_empty()).then(|| self.gathered.iter().map(M::command).collect())
    }

    /// Moves the gathered proposals to `pending`, after the Raft core has appended them to the log starting
    /// at `first_index`.
    pub(super) fn accept(&mut self, token: Token, first_index: Index, term: Term) {
        let accepted = (first_index.0..).map(Index).zip(self.gathered.drain(..));
        self.pending.extend(accepted.map(|(index, proposal)| PendingProposal {
            token,
            index,
            term,
            proposal,
        }));
    }

    /// Refuses the proposals that are still gathered after the batch was passed to the Raft core, which means
    /// that the core has not accepted them. The proposals that build on them become void.
    pub(super) fn refuse_rest<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        for refused in self.gathered.drain(..) {
            machine.void(&refused);
            machine.refuse(refused, RequestRefusal::NotLeader);
        }
    }

    /// Returns the index of the first pending proposal at or after `first` that must not be committed yet,
    /// according to [`StateMachine::must_hold`]. A quorum has stored the entries up to `stored`.
    pub(super) fn first_held<M: StateMachine<Proposal = P>>(
        &self,
        first: Index,
        stored: Index,
        machine: &M,
    ) -> Option<Index> {
        let mut later = self.pending.range(self.pending.partition_point(|own| own.index < first)..);
        later.find(|own| machine.must_hold(&own.proposal, own.index <= stored)).map(|own| own.index)
    }

    /// Removes and returns the oldest pending proposal, if `entry` at `index` is that proposal's entry.
    pub(super) fn take_own(&mut self, index: Index, entry: &Entry) -> Option<P> {
        let is_own = self.pending.front().is_some_and(|own| own.index == index && own.term == entry.term);
        let own = if is_own { self.pending.pop_front()? } else { return None };
        if self.pending.is_empty() {
            self.pending.shrink_to(IDLE_PROPOSALS_CAPACITY);
            self.gathered.shrink_to(IDLE_PROPOSALS_CAPACITY);
        }
        Some(own.proposal)
    }

    /// Handles the Raft core's result for the batch `token`. After a failure, refuses the pending proposals
    /// of that batch. A success needs no action, because each proposal is published when its entry is
    /// applied.
    pub(super) fn end<M: StateMachine<Proposal = P>>(
        &mut self,
        token: Token,
        result: Result<Index, RaftRefusal>,
        machine: &mut M,
    ) {
        let Err(refusal) = result else { return };
        // Leave the proposals of older batches alone. They may be committed, and only waiting to be applied.
        let first = self.pending.partition_point(|own| own.token < token);
        let end = self.pending.partition_point(|own| own.token <= token);
        for own in self.pending.drain(first..end) {
            self.voided_by = refused(refusal);
            machine.void(&own.proposal);
            machine.refuse(own.proposal, self.voided_by);
        }
    }

    /// Calls the hook [`StateMachine::appended`], which only deliberate bugs use, for each gathered proposal.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn appended<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        for proposal in &mut self.gathered {
            machine.appended(proposal);
        }
    }

    /// Calls the hook [`StateMachine::durable_here`], which only deliberate bugs use, for each pending
    /// proposal up to `up_to`. Correct code must wait for the commit instead.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn durable_here<M: StateMachine<Proposal = P>>(&mut self, up_to: Index, machine: &mut M) {
        for own in &mut self.pending {
            if own.index <= up_to {
                machine.durable_here(&mut own.proposal);
            }
        }
    }

    /// Hands all pending proposals back to the state machine, because this server has stopped leading.
    pub(super) fn end_leading<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        self.voided_by = RequestRefusal::NotLeader;
        machine.end_leading(self.pending.drain(..).map(|own| own.proposal));
    }
}

/// Converts a refusal of the Raft core to the error that a session gets. Any reason but "not the leader" and
/// "disk full" is reported as an unknown outcome.
pub fn refused(refusal: RaftRefusal) -> RequestRefusal {
    match refusal {
        RaftRefusal::NotLeader => RequestRefusal::NotLeader,
        RaftRefusal::DiskFull => RequestRefusal::DiskFull,
        _ => RequestRefusal::LeadershipLost,
    }
}
