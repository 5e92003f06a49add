//! Decides which server the leader should promote or demote next, so that the cluster keeps its fault
//! tolerance when servers fail.
//!
//! A dqlite server is a *voter* (replicates the log and votes), a *stand-by* (replicates without voting) or a
//! *spare* (does neither). The operator sets a target number of voters and of stand-bys. [`next_change`]
//! compares these targets with the current roles and with the result of a health check, and returns one
//! change at a time. [`successors`] ranks the servers that could replace a server that is about to stop. Both
//! are pure functions.
//!
//! # Planning the roles
//!
//! The plan gives each server the role that it should finally have:
//!
//! 1. An offline server becomes a spare, unless the section "Keeping an offline voter" applies.
//! 2. If there are too few voters, the best online server that is not a voter becomes a voter.
//! 3. If there are too many voters, the worst voter becomes a spare, or a stand-by if there are too few
//!    stand-bys. The leader always remains a voter.
//! 4. The number of stand-bys is adjusted in the same way, by promoting spares and demoting to spares.
//!
//! The choice of the "best" or "worst" server uses two numbers that the operator gives to each server.
//! Servers that are likely to fail together get the same *failure domain*. Preferred servers get a lower
//! *weight*. Candidates for a role are compared by these criteria, in this order:
//!
//! 1. The server whose failure domain has fewer other servers in that role is better.
//! 2. The server with the lower weight is better.
//! 3. The server with the higher current role (voter, then stand-by, then spare) is better, because a spare
//!    must first receive the log.
//! 4. The server that comes earlier in the configuration is better.
//!
//! The plan is carried out one change at a time. Promotions to voter come first, and demotions of offline
//! voters next.
//!
//! For example, the target is three voters. S1, S2 and S3 are voters in the failure domains 1, 2 and 3, and
//! S3 fails. S4 is a stand-by in domain 1, and S5 is a spare in domain 3. S5 is promoted although it lacks
//! the log, because no online voter shares its domain. After that, S3 is demoted.
//!
//! # Keeping an offline voter
//!
//! Sometimes too few servers are online to reach the target number of voters. Demoting all offline voters may
//! then leave an even number of voters. In that case one offline voter keeps its role, because the extra
//! voter does not enlarge the quorum: two voters need a quorum of two, and so do three voters.
//!
//! For example, a cluster has only the voters S1, S2 and S3, and S3 fails. Suppose that S2 fails later too.
//! The cluster then loses its quorum, whether or not S3 was demoted. If S3 was demoted, the cluster must wait
//! for S2. If S3 is still a voter, the cluster works again as soon as either S2 or S3 returns.
//!
//! # Why the quorum is safe
//!
//! After each change, the online voters are still a majority of all voters. If the health check finds no
//! majority of the voters online, nothing is changed. In that case the fault may be the leader's own network
//! connection, and the leader must not demote voters that are in fact running.

use crate::raft::{RaftRole, ServerId};

/// Properties by which a server is ranked for a role. The server sends them in response to DESCRIBE.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct RoleMetadata {
    /// Number of the failure domain. Servers with the same number are likely to fail together.
    pub failure_domain: u64,
    /// Preference for this server. A lower weight is preferred.
    pub weight: u64,
}

/// A server of the configuration, with the result of its health check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedServer {
    /// Id of the server.
    pub id: ServerId,
    /// Current role.
    pub role: RaftRole,
    /// Properties that the server has reported, or `None` if the server is offline.
    pub online: Option<RoleMetadata>,
}

/// Numbers of voters and stand-bys that the cluster should have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Targets {
    /// Number of voters. The leader remains a voter even if this is 0.
    pub voters: usize,
    /// Number of stand-bys.
    pub standbys: usize,
}

/// Assignment of a new role to one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleChange {
    /// Id of the server.
    pub id: ServerId,
    /// New role.
    pub role: RaftRole,
}

/// Returns the next change that `leader` should make, or `None` if no change is needed or safe.
pub fn next_change(members: &[CheckedServer], targets: Targets, leader: ServerId) -> Option<RoleChange> {
    let is_voter = |member: &&CheckedServer| member.role == RaftRole::Voter;
    let voters = members.iter().filter(is_voter).count();
    let online = members.iter().filter(is_voter).filter(|voter| voter.online.is_some()).count();
    let leader_votes =
        members.iter().any(|m| m.id == leader && m.role == RaftRole::Voter && m.online.is_some());
    if !leader_votes || online < voters / 2 + 1 {
        return None;
    }
    let planned = plan(members, targets, leader);
    let changes = members.iter().zip(planned).filter(|(member, role)| member.role != *role);
    let (member, role) = changes.min_by_key(|(member, role)| urgency(member, *role))?;
    Some(RoleChange { id: member.id, role })
}

/// Returns the online servers that can take over `role` from the server `leaving`, best first.
pub fn successors(members: &[CheckedServer], leaving: ServerId, role: RaftRole) -> Vec<ServerId> {
    let mut plan = RolePlan::new(members);
    for (planned, member) in plan.roles.iter_mut().zip(members) {
        if member.id == leaving {
            *planned = RaftRole::Spare;
        }
    }
    let mut successors: Vec<usize> =
        plan.candidates(role).filter(|&position| members[position].id != leaving).collect();
    successors.sort_by_key(|&position| plan.rank(position, role));
    successors.into_iter().map(|position| members[position].id).collect()
}

/// Returns the priority of giving `member` the role `planned`. The change with the lowest number is made
/// first.
///
/// Promotions to voter come first. They are safe, because the online voters are a majority and remain one
/// with an additional online voter. If an offline voter were demoted before its successor is promoted, and a
/// second voter failed in between, the return of the first voter would not restore the quorum. Offline voters
/// are demoted next, because they raise the size of the quorum without contributing to it.
fn urgency(member: &CheckedServer, planned: RaftRole) -> u8 {
    match (member.role, planned) {
        (_, RaftRole::Voter) => 0,
        (RaftRole::Voter, _) if member.online.is_none() => 1,
        (_, _) if member.online.is_none() => 2,
        (RaftRole::Voter, _) => 3,
        _ => 4,
    }
}

/// Returns the role that each server should finally have, in the order of `members`.
fn plan(members: &[CheckedServer], targets: Targets, leader: ServerId) -> Vec<RaftRole> {
    let mut plan = RolePlan::new(members);
    for (role, target) in [(RaftRole::Voter, targets.voters), (RaftRole::Standby, targets.standbys)] {
        plan.grow(role, target);
        plan.shrink(role, target, leader);
    }
    plan.keep_odd(targets.voters);
    plan.roles
}

/// Role plan under construction. `roles[i]` is the planned role of `members[i]`.
struct RolePlan<'a> {
    members: &'a [CheckedServer],
    roles: Vec<RaftRole>,
}

impl RolePlan<'_> {
    /// Creates a plan in which offline servers are spares, and online servers keep their roles.
    fn new(members: &[CheckedServer]) -> RolePlan<'_> {
        let role = |member: &CheckedServer| member.online.map_or(RaftRole::Spare, |_| member.role);
        RolePlan { members, roles: members.iter().map(role).collect() }
    }

    fn holders(&self, role: RaftRole) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&position| self.roles[position] == role)
    }

    /// Returns the positions of the online members whose planned role is lower than `role`.
    fn candidates(&self, role: RaftRole) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&position| {
            let has_less = match role {
                RaftRole::Voter => self.roles[position] != RaftRole::Voter,
                RaftRole::Standby => self.roles[position] == RaftRole::Spare,
                RaftRole::Spare => false,
            };
            has_less && self.members[position].online.is_some()
        })
    }

    /// Returns the rank for `role` of the member at `position`, by the criteria in the module documentation.
    /// A lower rank is better.
    fn rank(&self, position: usize, role: RaftRole) -> (usize, u64, u8, usize) {
        let metadata = |position: usize| self.members[position].online.unwrap_or_default();
        let RoleMetadata { failure_domain, weight } = metadata(position);
        let near = self.holders(role).filter(|&other| metadata(other).failure_domain == failure_domain);
        (near.count(), weight, self.members[position].role.steps_below_voter(), position)
    }

    fn grow(&mut self, role: RaftRole, target: usize) {
        while self.holders(role).count() < target {
            let best = self.candidates(role).min_by_key(|&position| self.rank(position, role));
            let Some(best) = best else { return };
            self.roles[best] = role;
        }
    }

    /// Keeps one offline voter if the planned voters are fewer than `target` and an even number.
    fn keep_odd(&mut self, target: usize) {
        let voters = self.holders(RaftRole::Voter).count();
        let mut offline = self.members.iter().map(|m| m.role == RaftRole::Voter && m.online.is_none());
        if voters < target && voters % 2 == 0 {
            if let Some(position) = offline.position(|is_kept| is_kept) {
                self.roles[position] = RaftRole::Voter;
            }
        }
    }

    fn shrink(&mut self, role: RaftRole, target: usize, leader: ServerId) {
        while self.holders(role).count() > target {
            let others = self.holders(role).filter(|&position| self.members[position].id != leader);
            let Some(worst) = others.max_by_key(|&position| self.rank(position, role)) else { return };
            self.roles[worst] = RaftRole::Spare;
        }
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
