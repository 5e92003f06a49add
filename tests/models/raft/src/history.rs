//! Facts that an observer of all servers remembers, and the promises that it checks after each step.

use crate::raft::{ServerId, Term, Time};
use crate::server::Id;
use crate::tables::{Known, Number, Outcome};

/// Promise that was broken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Violation {
    TwoLeadersInOneTerm,
    CommittedEntriesDiffer,
    /// An entry is committed before a majority of the voters has had it on disk.
    CommitWithoutMajority,
    LeaderLacksCommittedEntry,
    /// A server has a lease, although a later leader was elected or it does not know all commits.
    StaleLease,
    /// A read misses an entry that was committed before it began.
    StaleRead,
    /// Another server or process has committed during a read lease.
    CommitDuringReadLease,
    /// The core has panicked, refused an input, reported lost commits, or ended its amnesia too early.
    Complaint,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// Leaders, by ascending term.
    pub leaders: Vec<(Term, Id)>,
    /// Committed entries, each with the term of the server that knew it first.
    pub committed: Vec<(Number, Term)>,
    /// Number of entries that were committed when the read began. A scenario has at most one.
    read_needs: usize,
    /// End of the last read lease, on the true clock.
    read_lease_end_ms: u64,
    /// Server whose current process has granted it.
    grantor: Option<Id>,
}

impl History {
    pub fn begin_read(&mut self) {
        self.read_needs = self.committed.len();
    }

    pub fn end_process(&mut self, id: Id) {
        self.grantor.take_if(|grantor| *grantor == id);
    }

    /// Notes a step, after which server `id` is in the state `known`.
    pub fn note(&mut self, id: Id, known: &Known, outcome: &Outcome, now_ms: u64) -> Result<(), Violation> {
        demand(outcome.complaint.is_none(), Violation::Complaint)?;
        let commits = &known.log[..known.commit_index];
        let agrees = commits.iter().zip(&self.committed).all(|(own, (entry, _))| own == entry);
        demand(agrees, Violation::CommittedEntriesDiffer)?;
        if commits.len() > self.committed.len() {
            let is_free = now_ms >= self.read_lease_end_ms || self.grantor == Some(id);
            demand(is_free, Violation::CommitDuringReadLease)?;
            let term = known.server.core.status().term;
            let new = &commits[self.committed.len()..];
            self.committed.extend(new.iter().map(|entry| (*entry, term)));
        }
        if let Some(term) = known.leads {
            match self.leaders.binary_search_by_key(&term, |(term, _)| *term) {
                Ok(place) => demand(self.leaders[place].1 == id, Violation::TwoLeadersInOneTerm)?,
                Err(place) => self.leaders.insert(place, (term, id)),
            }
        }
        if outcome.read_lease_ms > 0 {
            self.read_lease_end_ms = self.read_lease_end_ms.max(now_ms + outcome.read_lease_ms);
            self.grantor = Some(id);
        }
        demand(outcome.read_at.is_none_or(|index| index.0 as usize >= self.read_needs), Violation::StaleRead)
    }

    /// Checks a server whose clock shows `now`. A step of another one can make it wrong.
    pub fn check(&self, known: &Known, now: Time) -> Result<(), Violation> {
        let Some(term) = known.leads else { return Ok(()) };
        let mut earlier = self.committed.iter().enumerate().filter(|(_, (_, since))| *since < term);
        let has_all = earlier.all(|(place, (entry, _))| known.log.get(place) == Some(entry));
        demand(has_all, Violation::LeaderLacksCommittedEntry)?;
        let is_newest = self.leaders.last().is_some_and(|(newest, _)| *newest == term);
        let is_fresh = is_newest && known.commit_index == self.committed.len();
        demand(is_fresh || known.lease_until.is_none_or(|until| until <= now), Violation::StaleLease)
    }
}

/// Checks the disks of all servers, when one of them has committed a new entry.
pub fn check_majority(known: &Known, all: [&Known; 3]) -> Result<(), Violation> {
    let status = known.server.core.status();
    let entry = known.server.core.entry(status.commit_index);
    let has_stored = |id: ServerId| {
        let disk = &all[id.0 as usize - 1].server.disk;
        disk.was_damaged || disk.log.get(known.commit_index - 1) == entry
    };
    let stored = status.configuration.voters().filter(|voter| has_stored(voter.id)).count();
    demand(2 * stored > status.configuration.voters().count(), Violation::CommitWithoutMajority)
}

fn demand(holds: bool, otherwise: Violation) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(otherwise) }
}
