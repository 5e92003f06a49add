//! Rules of role management: the next change of a role, and the successors of a server that is about to stop.
//! They are pure functions of the configuration, the targets, and the servers that are online.
//!
//! The rules, in this order:
//!
//! 1. An offline server becomes a spare. There is one exception: if the online voters are too few and their
//!    number is even, one offline voter keeps its role. Without it the cluster would survive no more
//!    failures, and with it the cluster works again as soon as either this server or another one returns.
//! 2. If there are too few voters, the best online server that is no voter becomes one.
//! 3. If there are too many voters, the worst one becomes a spare, or a stand-by if there are too few of
//!    these. The leader always remains a voter.
//! 4. The number of stand-bys is adjusted in the same way, by changes from and to spares.
//!
//! Servers are compared by these criteria, in this order:
//!
//! 1. fewer servers with the same role in the same failure domain,
//! 2. a lower weight,
//! 3. a higher current role, because stand-bys already have the log,
//! 4. an earlier position in the configuration.
//!
//! After each change, the online voters still have a majority. If they have none at the start, nothing is
//! changed: the leader is about to lose its leadership or is itself disconnected, and could otherwise demote
//! all other voters.

use crate::raft::{Role, ServerId};

/// Properties of a server, which it sends in response to DESCRIBE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Metadata {
    /// Number of the failure domain. Servers with the same number are likely to fail together.
    pub failure_domain: u64,
    /// Weight of the server. Lower weights are preferred.
    pub weight: u64,
}

/// Server of the configuration, and the result of its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Id of the server.
    pub id: ServerId,
    /// Current role.
    pub role: Role,
    /// Properties of the server; `None` if it is offline.
    pub online: Option<Metadata>,
}

/// Numbers of servers that should have a role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Targets {
    /// Number of voters. The leader remains a voter even if this is 0.
    pub voters: usize,
    /// Number of stand-bys.
    pub standbys: usize,
}

/// Change of the role of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleChange {
    /// Id of the server.
    pub id: ServerId,
    /// New role.
    pub role: Role,
}

/// Returns the next change that the leader should make; `None` if none is necessary or possible.
pub fn next_change(members: &[Member], targets: Targets, leader: ServerId) -> Option<RoleChange> {
    let is_voter = |member: &&Member| member.role == Role::Voter;
    let voters = members.iter().filter(is_voter).count();
    let online = members.iter().filter(is_voter).filter(|voter| voter.online.is_some()).count();
    let leader_votes = members.iter().any(|m| m.id == leader && m.role == Role::Voter && m.online.is_some());
    if !leader_votes || online < voters / 2 + 1 {
        return None;
    }
    let planned = plan(members, targets, leader);
    let changes = members.iter().zip(planned).filter(|(member, role)| member.role != *role);
    let (member, role) = changes.min_by_key(|(member, role)| urgency(member, *role))?;
    Some(RoleChange { id: member.id, role })
}

/// Returns the servers that can take over `role` from the server `leaving`, best first.
pub fn successors(members: &[Member], leaving: ServerId, role: Role) -> Vec<ServerId> {
    let mut plan = Plan::new(members);
    plan.roles.iter_mut().zip(members).filter(|(_, m)| m.id == leaving).for_each(|(r, _)| *r = Role::Spare);
    let mut successors: Vec<usize> =
        plan.candidates(role).filter(|&position| members[position].id != leaving).collect();
    successors.sort_by_key(|&position| plan.rank(position, role));
    successors.into_iter().map(|position| members[position].id).collect()
}

/// Returns the position of a change in the order of changes. New voters are promoted first: the online voters
/// have a majority, and still have it with one more. If an offline voter were demoted before its successor is
/// there, and another one failed meanwhile, the first could return without helping. Offline voters are
/// demoted next, because they weaken the quorum.
fn urgency(member: &Member, planned: Role) -> u8 {
    match (member.role, planned) {
        (_, Role::Voter) => 0,
        (Role::Voter, _) if member.online.is_none() => 1,
        (_, _) if member.online.is_none() => 2,
        (Role::Voter, _) => 3,
        _ => 4,
    }
}

/// Returns the roles that the members should have, in their order.
fn plan(members: &[Member], targets: Targets, leader: ServerId) -> Vec<Role> {
    let mut plan = Plan::new(members);
    for (role, target) in [(Role::Voter, targets.voters), (Role::Standby, targets.standbys)] {
        plan.grow(role, target);
        plan.shrink(role, target, leader);
    }
    plan.keep_odd(targets.voters);
    plan.roles
}

/// Planned roles of the members, in their order.
struct Plan<'a> {
    members: &'a [Member],
    roles: Vec<Role>,
}

impl Plan<'_> {
    /// Creates a plan in which offline servers are spares and all others keep their roles.
    fn new(members: &[Member]) -> Plan<'_> {
        let role = |member: &Member| member.online.map_or(Role::Spare, |_| member.role);
        Plan { members, roles: members.iter().map(role).collect() }
    }

    fn holders(&self, role: Role) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&position| self.roles[position] == role)
    }

    /// Returns the positions of online members that can be promoted to `role`.
    fn candidates(&self, role: Role) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&position| {
            let has_less = match role {
                Role::Voter => self.roles[position] != Role::Voter,
                Role::Standby => self.roles[position] == Role::Spare,
                Role::Spare => false,
            };
            has_less && self.members[position].online.is_some()
        })
    }

    /// Returns the rank of a member for `role`. Lower ranks are better.
    fn rank(&self, position: usize, role: Role) -> (usize, u64, u8, usize) {
        let metadata = |position: usize| self.members[position].online.unwrap_or_default();
        let Metadata { failure_domain, weight } = metadata(position);
        let near = self.holders(role).filter(|&other| metadata(other).failure_domain == failure_domain);
        (near.count(), weight, self.members[position].role.steps_below_voter(), position)
    }

    fn grow(&mut self, role: Role, target: usize) {
        while self.holders(role).count() < target {
            let best = self.candidates(role).min_by_key(|&position| self.rank(position, role));
            let Some(best) = best else { return };
            self.roles[best] = role;
        }
    }

    /// Keeps one offline voter if this makes the number of voters odd and there are fewer than `target`.
    fn keep_odd(&mut self, target: usize) {
        let voters = self.holders(Role::Voter).count();
        let mut offline = self.members.iter().map(|m| m.role == Role::Voter && m.online.is_none());
        if voters < target && voters % 2 == 0 {
            if let Some(position) = offline.position(|is_kept| is_kept) {
                self.roles[position] = Role::Voter;
            }
        }
    }

    fn shrink(&mut self, role: Role, target: usize, leader: ServerId) {
        while self.holders(role).count() > target {
            let others = self.holders(role).filter(|&position| self.members[position].id != leader);
            let Some(worst) = others.max_by_key(|&position| self.rank(position, role)) else { return };
            self.roles[worst] = Role::Spare;
        }
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
