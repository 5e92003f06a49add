//! Proposals of this server: commands that were executed here before they are committed. They are gathered,
//! passed to the core together, and published or refused in the order of their execution.

use super::StateMachine;
use crate::config::IDLE_PROPOSALS_CAPACITY;
use crate::db::Refused;
use crate::raft::{Entry, Index, Refusal, Term, Token};
use bytes::Bytes;
use std::collections::VecDeque;

/// Proposal whose entry is in the log but not applied.
#[derive(Clone)]
struct Pending<P> {
    /// Identifies the proposals that were passed to the core together.
    token: Token,
    index: Index,
    term: Term,
    proposal: P,
}

/// Proposals that are neither published nor refused.
#[derive(Clone)]
pub(super) struct Proposals<P> {
    /// Proposals that are passed to the core next. [`Proposals::accept`] moves them to `pending`.
    gathered: Vec<P>,
    pending: VecDeque<Pending<P>>,
    /// Reason of the last refusal. Proposals that were built on refused ones are refused for the same reason.
    voided_by: Refused,
}

impl<P> Default for Proposals<P> {
    fn default() -> Proposals<P> {
        Proposals { gathered: Vec::new(), pending: VecDeque::new(), voided_by: Refused::NotLeader }
    }
}

impl<P> Proposals<P> {
    /// Adds a proposal for the core, or refuses it if it is void.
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

    /// Moves the gathered proposals to the pending ones, after the core has appended them to the log.
    pub(super) fn accept(&mut self, token: Token, first_index: Index, term: Term) {
        let accepted = (first_index.0..).map(Index).zip(self.gathered.drain(..));
        self.pending.extend(accepted.map(|(index, proposal)| Pending { token, index, term, proposal }));
    }

    /// Refuses the gathered proposals that are left after they were passed to the core: it has not accepted
    /// them. Proposals that were built on them are void.
    pub(super) fn refuse_rest<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        for refused in self.gathered.drain(..) {
            machine.void(&refused);
            machine.refuse(refused, Refused::NotLeader);
        }
    }

    /// Returns the first pending proposal from `first` on that must not be committed yet. A quorum stores the
    /// entries up to `stored`.
    pub(super) fn first_held<M: StateMachine<Proposal = P>>(
        &self,
        first: Index,
        stored: Index,
        machine: &M,
    ) -> Option<Index> {
        let mut later = self.pending.range(self.pending.partition_point(|own| own.index < first)..);
        later.find(|own| machine.must_hold(&own.proposal, own.index <= stored)).map(|own| own.index)
    }

    /// Removes and returns the oldest pending proposal if `entry` is its entry.
    pub(super) fn take_own(&mut self, index: Index, entry: &Entry) -> Option<P> {
        let is_own = self.pending.front().is_some_and(|own| own.index == index && own.term == entry.term);
        let own = if is_own { self.pending.pop_front()? } else { return None };
        if self.pending.is_empty() {
            self.pending.shrink_to(IDLE_PROPOSALS_CAPACITY);
            self.gathered.shrink_to(IDLE_PROPOSALS_CAPACITY);
        }
        Some(own.proposal)
    }

    /// Handles the result of proposals that were passed to the core together. After a failure, refuses those
    /// that are pending. A success needs no action, because proposals are published when their entries are
    /// applied.
    pub(super) fn end<M: StateMachine<Proposal = P>>(
        &mut self,
        token: Token,
        result: Result<Index, Refusal>,
        machine: &mut M,
    ) {
        let Err(refusal) = result else { return };
        // Older proposals may be committed, and wait until their entries are applied.
        let first = self.pending.partition_point(|own| own.token < token);
        let end = self.pending.partition_point(|own| own.token <= token);
        for own in self.pending.drain(first..end) {
            self.voided_by = refused(refusal);
            machine.void(&own.proposal);
            machine.refuse(own.proposal, self.voided_by);
        }
    }

    /// Passes the gathered proposals to planted defects, when the core has appended them to the log.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn appended<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        self.gathered.iter_mut().for_each(|proposal| machine.appended(proposal));
    }

    /// Passes the pending proposals up to an index to planted defects, when they are durable on this server.
    /// Correct code must wait for the commit instead.
    #[cfg(feature = "planted-bugs")]
    pub(super) fn durable_here<M: StateMachine<Proposal = P>>(&mut self, up_to: Index, machine: &mut M) {
        let durable = self.pending.iter_mut().filter(|own| own.index <= up_to);
        durable.for_each(|own| machine.durable_here(&mut own.proposal));
    }

    /// Passes the pending proposals to the state machine, because this server is not the leader.
    pub(super) fn end_leading<M: StateMachine<Proposal = P>>(&mut self, machine: &mut M) {
        self.voided_by = Refused::NotLeader;
        machine.end_leading(self.pending.drain(..).map(|own| own.proposal));
    }
}

/// Converts a refusal of the core to one for sessions.
pub fn refused(refusal: Refusal) -> Refused {
    match refusal {
        Refusal::NotLeader => Refused::NotLeader,
        Refusal::DiskFull => Refused::DiskFull,
        _ => Refused::LeadershipLost,
    }
}
