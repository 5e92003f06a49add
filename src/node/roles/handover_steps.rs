//! Decides the steps by which other servers take over from a server that is about to be stopped on purpose.
//!
//! Each server has one of three *roles*. A *voter* replicates the log and votes, a *stand-by* replicates
//! without voting, and a *spare* does neither. If a leader simply stops, writes pause until an election is
//! over. If any voter simply stops, the cluster tolerates one failure less until that voter is replaced.
//!
//! A *handover* avoids both problems. The leaving server transfers its leadership, if it is the leader.
//! Another server, the *successor*, is promoted to the role of the leaving server. The leaving server is then
//! demoted.
//!
//! ```text
//! follower:                  promote a successor ─▶ demote
//! leader with other voters:  transfer the leadership ─▶ promote a successor ─▶ demote
//! leader and only voter:     promote a successor ─▶ transfer the leadership ─▶ demote
//! ```
//!
//! For example, S1, S2 and S3 are voters, S1 is the leader, and S4 is a stand-by. S1 transfers the leadership
//! to S2. Then S4 becomes a voter, and finally S1 loses its vote. When S1 stops, the cluster still has three
//! running voters. The leadership is transferred first, so that clients need not wait for the other steps.
//!
//! Without a successor, a server that stops keeps its role. If one of two voters gave up its vote, the other
//! would acknowledge commits that are on a single disk. So the other voter waits, unless an operator has
//! chosen otherwise with `dqlite drain`.
//!
//! # A stop and a drain
//!
//! A node that stops hands over by itself (`handover.rs`), and `dqlite drain` does it from the outside. Both
//! keep a [`HandoverState`], carry out its [next step](HandoverState::next_step), and record the result,
//! until the step is a final one. This module has no sockets and no clock. The two purposes differ as
//! follows:
//!
//! | | a stop | a drain |
//! |---|---|---|
//! | roles that are passed on | voter and stand-by | voter |
//! | role after a successor has taken over | spare | stand-by, because the server keeps running |
//! | who gives up a vote without a successor | nobody | one of 2n voters |

use super::rules::{CheckedServer, Fitness, successors};
use crate::raft::{RaftRole, ServerId};

/// The reason for a handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandoverPurpose {
    /// The node is stopping.
    Stop,
    /// An operator runs `dqlite drain`.
    Drain,
}

/// Progress of the search for a successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Succession {
    /// No promotion has been tried yet.
    Untried,
    /// This server has been promoted.
    Promoted(ServerId),
    /// No server could be promoted.
    Failed,
}

/// The leaving server's place in its cluster, and the progress of its handover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HandoverState {
    /// The reason for the handover.
    pub purpose: HandoverPurpose,
    /// Current role of the leaving server.
    pub role: RaftRole,
    /// Whether the leaving server is the leader.
    pub leads: bool,
    /// Number of voters besides the leaving server.
    pub other_voters: usize,
    /// Number of those voters that are not known to be offline.
    pub other_voters_online: usize,
    /// Progress of the search for a successor.
    pub succession: Succession,
}

/// The next action of a handover. All but the first two are final.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HandoverStep {
    /// Makes another voter the leader.
    TransferLeadership,
    /// Promotes the first of the [`candidates`] that can take this role.
    PromoteSuccessor(RaftRole),
    /// Gives the leaving server this lower role.
    Demote(RaftRole),
    /// The leaving server has no duties to pass on.
    Done,
    /// The leaving server does not lead, but must keep its role.
    KeepRole,
    /// The leaving server must keep its role and the leadership, because no other voter could lead.
    KeepLeadership,
}

impl HandoverState {
    /// Returns what to do next.
    pub fn next_step(&self) -> HandoverStep {
        let has_duties = match self.purpose {
            HandoverPurpose::Stop => self.role != RaftRole::Spare,
            HandoverPurpose::Drain => self.role == RaftRole::Voter,
        };
        let has_successor = matches!(self.succession, Succession::Promoted(_));
        if !has_duties {
            HandoverStep::Done
        } else if self.leads && (self.other_voters_online > 0 || has_successor) {
            HandoverStep::TransferLeadership
        } else if self.succession == Succession::Untried {
            HandoverStep::PromoteSuccessor(self.role)
        } else if self.leads {
            HandoverStep::KeepLeadership
        } else if has_successor && self.purpose != HandoverPurpose::Drain {
            HandoverStep::Demote(RaftRole::Spare)
        } else if (has_successor || self.may_leave_unreplaced()) && self.have_others_quorum() {
            HandoverStep::Demote(RaftRole::Standby)
        } else {
            HandoverStep::KeepRole
        }
    }

    /// Whether the leaving server is a drained voter that gives up its vote even without a successor.
    ///
    /// That helps only if the number of voters is even. One of four voters lowers the quorum from three to
    /// two, and one of two voters lets the other continue alone. With three voters, the quorum would stay at
    /// two.
    fn may_leave_unreplaced(&self) -> bool {
        self.purpose == HandoverPurpose::Drain && self.other_voters % 2 == 1
    }

    /// Whether the other voters could commit by themselves after the leaving server has lost its vote.
    fn have_others_quorum(&self) -> bool {
        self.other_voters_online > self.other_voters / 2
    }
}

/// Says whether a server can become the successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CandidateCondition {
    /// The server can be promoted.
    Fit,
    /// The server is loading its data, so its promotion may take long. A drain waits for that. A stop passes
    /// the server over, because a host application that stops slowly may be killed.
    Loading,
    /// The server must be passed over, because its disk is full. The leaving server would seem to be replaced
    /// although the cluster tolerates no further failure.
    FullDisk,
}

/// Returns the servers that might take over `role` from the server `leaving`, in the order in which role
/// management would choose them. `fitness[i]` belongs to `members[i]`.
pub fn candidates(
    members: &[CheckedServer],
    fitness: &[Fitness],
    leaving: ServerId,
    role: RaftRole,
) -> Vec<(ServerId, CandidateCondition)> {
    let judge = |id: ServerId| {
        let (_, fitness) = members.iter().zip(fitness).find(|(member, _)| member.id == id)?;
        let condition = if fitness.has_full_disk {
            CandidateCondition::FullDisk
        } else if fitness.is_loading {
            CandidateCondition::Loading
        } else {
            CandidateCondition::Fit
        };
        Some((id, condition))
    };
    successors(members, fitness, leaving, role).into_iter().filter_map(judge).collect()
}

#[cfg(test)]
mod tests {
    use super::HandoverPurpose::{Drain, Stop};
    use super::HandoverStep::{Demote, Done, KeepLeadership, KeepRole, PromoteSuccessor, TransferLeadership};
    use super::Succession::{Failed, Promoted, Untried};
    use super::*;
    use crate::node::roles::rules::RoleMetadata;
    use RaftRole::{Spare, Standby, Voter};

    const LEADS: bool = true;
    const FOLLOWS: bool = false;
    const REPLACED: Succession = Promoted(ServerId(9));

    #[test]
    fn each_state_has_its_next_step() {
        let purposes = [Stop, Drain];
        // The numbers are those of the other voters that are online, and of all other voters.
        for (role, leads, (other_voters_online, other_voters), succession, expected) in [
            (Spare, FOLLOWS, (3, 3), Untried, [Done; 2]),
            (Spare, FOLLOWS, (3, 3), REPLACED, [Done; 2]),
            (Standby, FOLLOWS, (3, 3), Untried, [PromoteSuccessor(Standby), Done]),
            (Standby, FOLLOWS, (3, 3), REPLACED, [Demote(Spare), Done]),
            (Standby, FOLLOWS, (1, 1), Failed, [KeepRole, Done]),
            // The leadership moves as soon as there is a voter to take it.
            (Voter, LEADS, (2, 2), Untried, [TransferLeadership; 2]),
            (Voter, LEADS, (0, 0), Untried, [PromoteSuccessor(Voter); 2]),
            (Voter, LEADS, (0, 1), Untried, [PromoteSuccessor(Voter); 2]),
            (Voter, LEADS, (0, 0), REPLACED, [TransferLeadership; 2]),
            (Voter, LEADS, (2, 2), Failed, [TransferLeadership; 2]),
            (Voter, LEADS, (0, 0), Failed, [KeepLeadership; 2]),
            // A follower is replaced.
            (Voter, FOLLOWS, (2, 2), Untried, [PromoteSuccessor(Voter); 2]),
            (Voter, FOLLOWS, (3, 3), REPLACED, [Demote(Spare), Demote(Standby)]),
            (Voter, FOLLOWS, (1, 2), REPLACED, [Demote(Spare), KeepRole]),
            // One of two, three and four voters has no successor.
            (Voter, FOLLOWS, (1, 1), Failed, [KeepRole, Demote(Standby)]),
            (Voter, FOLLOWS, (2, 2), Failed, [KeepRole; 2]),
            (Voter, FOLLOWS, (2, 3), Failed, [KeepRole, Demote(Standby)]),
            (Voter, FOLLOWS, (1, 3), Failed, [KeepRole; 2]),
        ] {
            for (purpose, expected) in purposes.into_iter().zip(expected) {
                let state =
                    HandoverState { purpose, role, leads, other_voters, other_voters_online, succession };
                assert_eq!(state.next_step(), expected, "{state:?}");
            }
        }
    }

    #[test]
    fn candidates_come_in_the_order_of_role_management_and_with_their_obstacles() {
        let ready = Fitness { is_ready: true, ..Fitness::default() };
        let full = Fitness { has_full_disk: true, is_loading: true, ..Fitness::default() };
        let loading = Fitness { is_loading: true, ..Fitness::default() };
        let member =
            |(id, role)| CheckedServer { id: ServerId(id), role, online: Some(RoleMetadata::default()) };
        let members = [(1, Voter), (2, Standby), (3, Standby), (4, Standby)].map(member);
        assert_eq!(
            candidates(&members, &[ready, full, loading, ready], ServerId(1), Voter),
            [
                (ServerId(4), CandidateCondition::Fit),
                (ServerId(3), CandidateCondition::Loading),
                (ServerId(2), CandidateCondition::FullDisk),
            ]
        );
    }
}
