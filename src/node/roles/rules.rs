//! Decides which server the leader should promote or demote next, so that the cluster keeps its fault
//! tolerance when servers fail.
//!
//! A dqlite server is a *voter* (replicates the log and votes), a *stand-by* (replicates without voting) or a
//! *spare* (does neither). The operator sets a target number of voters and of stand-bys. [`next_change`]
//! compares these targets with the current roles and with the result of a health check, and returns one
//! change at a time. [`next_step`] adds the moves that improve the placement when the targets are met.
//! [`successors`] and [`next_leaders`] choose who replaces a server that is about to stop, in a handover and
//! in `dqlite drain`. All are pure functions, and all rank the servers in the same way.
//!
//! A leader whose disk is full must refuse all writes. So it passes the leadership to a ready voter before it
//! does anything else, because a promotion can take hours.
//!
//! # Planning the roles
//!
//! The plan gives each server the role that it should finally have:
//!
//! 1. An offline server becomes a spare, unless the section "Keeping an offline voter" applies.
//! 2. If there are too few voters, the best online server that is not a voter becomes a voter. A drained
//!    server does not become the second voter, because the operator wants the first to go on alone.
//! 3. If there are too many voters, the worst voter becomes a spare, or a stand-by if there are too few
//!    stand-bys. The leader always remains a voter.
//! 4. The number of stand-bys is adjusted in the same way, by promoting spares and demoting to spares.
//!
//! The choice of the "best" or "worst" server uses two numbers that the operator gives to each server.
//! Servers that are likely to fail together get the same *failure domain*. Preferred servers get a lower
//! *weight*. Candidates for a role are compared by these criteria, in this order:
//!
//! 1. The server that can do the job sooner is better ([`Standing`]). A stand-by that is up to date comes
//!    before a spare, which must first receive all data. Servers that are loading come after both. A
//!    server with a full disk gets no vote, and is the first to lose one.
//! 2. The server whose failure domain has fewer other servers in that role is better.
//! 3. The server with the lower weight is better.
//! 4. The server with the higher current role (voter, then stand-by, then spare) is better.
//! 5. The server that comes earlier in the configuration is better.
//!
//! The plan is carried out one change at a time. Promotions to voter come first, and each is followed by the
//! demotion of the offline voter that it replaces.
//!
//! For example, the target is three voters. S1, S2 and S3 are voters in the failure domains 1, 2 and 3, and
//! S3 fails. S4 is an up-to-date stand-by in domain 1, and S5 is a stand-by in domain 3 that needs another
//! hour to load the data. S4 is promoted and S3 is demoted, so that the cluster survives a second failure
//! during that hour. When S5 is ready, rebalancing gives it the vote.
//!
//! # Rebalancing
//!
//! Meeting the targets is not enough. If the first three servers to join share a failure domain, they are
//! the voters, and the loss of that domain stops the cluster. So when the plan has nothing left to do,
//! [`next_step`] looks for one of these moves, in this order:
//!
//! 1. A server replaces a voter whose disk is full.
//! 2. A server replaces a voter whose domain has at least two voters more than the server's own domain.
//! 3. A server replaces a voter with a higher weight, if the voters are then spread as evenly as before.
//! 4. A spare replaces a stand-by whose domain has at least two stand-bys more than the spare's own domain.
//! 5. The leadership goes to the voter with the lowest weight, if that is lower than the leader's weight.
//!    If the weights are equal, a voter on the machine of the applications is preferred.
//! 6. Rule 3 applies to the leader itself, whose replacement gets both a vote and the leadership.
//!
//! A replacement is only a promotion. The cluster then has one voter or stand-by too many, and the plan
//! demotes the worst one. Every replacement thus leaves fewer voters with a full disk, or makes the spread
//! more even, or keeps the spread and lowers the sum of the weights, so the moves come to an end. At that
//! end, every domain that still has a ready server without a vote has at most one voter fewer than the
//! fullest domain. So no placement has fewer voters in its fullest domain, and if any placement survives the
//! loss of each domain, this placement does too.
//!
//! For example, S1, S2 and S3 are voters in domain 1, and S4 and S5 are stand-bys in the domains 2 and 3. S4
//! is promoted, and S3 demoted. Then S5 is promoted, and S2 demoted.
//!
//! These moves are optional, so they must not reduce the number of failures that the cluster tolerates. The
//! receiving server must have been ready for some time ([`Fitness`]). For a better spread or a lower
//! weight, a role moves only while all its holders are ready.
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

/// The duties that the leader may give to a server that is online. The default allows nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Fitness {
    /// Whether the server is up to date and could take over at this moment.
    pub is_ready: bool,
    /// Whether the server is expected to stop, for example because an operator has run `dqlite drain` on it.
    pub is_withdrawn: bool,
    /// Whether the server is passing its duties on at this moment.
    pub is_leaving: bool,
    /// Whether the server is reading or receiving a large amount of data.
    pub is_loading: bool,
    /// Whether the server's disk is full.
    pub has_full_disk: bool,
    /// Whether the server may replace a stand-by.
    pub may_stand_by: bool,
    /// Whether the server may replace a voter in order to spread the voters, or a voter with a full disk.
    pub may_vote_for_spread: bool,
    /// Whether the server may replace a voter that has a higher weight.
    pub may_vote_for_weight: bool,
    /// Whether the server may replace a leader that has a higher weight.
    pub may_lead: bool,
    /// Whether the server may replace such a leader even if another voter is lighter still. This requires a
    /// longer wait than `may_lead`. For example, S2 has the weight 5 and S3 the weight 0. If S3 became ready
    /// a second after S2, the leadership should go straight to S3, and not to S2 first.
    pub may_lead_as_second_choice: bool,
    /// Whether an operator has recently made the server the leader, so that its weight does not matter.
    pub is_chosen_leader: bool,
    /// Whether the server has been on the machine of the applications for long enough to get the leadership
    /// for that reason. Never set for a server on the leader's machine.
    pub is_beside_applications: bool,
}

/// The state of an online server, as the first criterion for a vote or the leadership. The best comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Standing {
    /// The server has the data and could take over at once.
    Ready,
    /// The server is a spare, and must first receive the data. A spare keeps this standing while it loads.
    /// Otherwise the leader would turn to the next spare, and would end up sending the data to all of them.
    Spare,
    /// The server is expected to stop.
    Withdrawn,
    /// The server is loading its data, or is behind the leader's log.
    Late,
    /// The server's disk is full.
    Full,
    /// The server is passing its duties on.
    Leaving,
}

impl Standing {
    /// Returns the standing of a server that has `role` now.
    pub fn of(role: RaftRole, fitness: Fitness) -> Standing {
        if fitness.is_leaving {
            Standing::Leaving
        } else if fitness.has_full_disk {
            Standing::Full
        } else if !fitness.is_ready && role != RaftRole::Spare {
            Standing::Late
        } else if fitness.is_withdrawn {
            Standing::Withdrawn
        } else if role == RaftRole::Spare {
            Standing::Spare
        } else {
            Standing::Ready
        }
    }
}

/// The next action of role management.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RoleStep {
    /// Makes a change that the targets require.
    Required(RoleChange),
    /// Promotes a server beyond the target, so that a worse server is demoted next.
    Rebalance(RoleChange),
    /// Transfers the leadership to this voter.
    Transfer(ServerId),
    /// Makes this server a voter, and transfers the leadership to it.
    ReplaceLeader(ServerId),
}

/// Returns the next action of `leader`, or `None` if no action is needed or safe. `fitness[i]` belongs to
/// `members[i]`.
pub fn next_step(
    members: &[CheckedServer],
    fitness: &[Fitness],
    targets: Targets,
    leader: ServerId,
) -> Option<RoleStep> {
    let placement = Placement { members, fitness, leader: position_with_quorum(members, leader)? };
    if let Some(position) = placement.leader_with_space() {
        return Some(RoleStep::Transfer(members[position].id));
    }
    if let Some(change) = required_change(RolePlan::new(members, fitness), targets, leader)
        && !placement.drops_needed_standby(change)
    {
        return Some(RoleStep::Required(change));
    }
    let promote = |position: usize, role| RoleStep::Rebalance(RoleChange { id: members[position].id, role });
    if let Some(position) = placement.voter_with_space().or_else(|| placement.better_voter()) {
        return Some(promote(position, RaftRole::Voter));
    }
    if let Some(position) = placement.better_standby() {
        return Some(promote(position, RaftRole::Standby));
    }
    placement.better_leader()
}

/// Returns the online voters that can take over from the leader `leaving`, by their standing and then by
/// their weight. Returns each voter with that rank, so that the caller can tell which voters are equally
/// good.
pub fn next_leaders(
    members: &[CheckedServer],
    fitness: &[Fitness],
    leaving: ServerId,
) -> Vec<(ServerId, (Standing, u64))> {
    let mut voters = Vec::new();
    for (member, fitness) in members.iter().zip(fitness) {
        if let Some(metadata) = member.online
            && member.role == RaftRole::Voter
            && member.id != leaving
        {
            voters.push((member.id, (Standing::of(member.role, *fitness), metadata.weight)));
        }
    }
    voters.sort_by_key(|(_, rank)| *rank);
    voters
}

/// Returns the next change that `leader` should make to meet the targets, or `None` if no change is needed or
/// safe. This is for `dqlite reconfigure`. No rebalancing follows that command, so it waits for a spare's
/// data if the spare is better placed than a stand-by.
pub fn next_change(
    members: &[CheckedServer],
    fitness: &[Fitness],
    targets: Targets,
    leader: ServerId,
) -> Option<RoleChange> {
    position_with_quorum(members, leader)?;
    required_change(RolePlan { waits_for_spares: true, ..RolePlan::new(members, fitness) }, targets, leader)
}

/// Returns the position of `leader` if it is a voter, and a majority of the voters is online.
fn position_with_quorum(members: &[CheckedServer], leader: ServerId) -> Option<usize> {
    let is_online_voter = |member: &CheckedServer| member.role == RaftRole::Voter && member.online.is_some();
    let online = members.iter().filter(|member| is_online_voter(member)).count();
    let position = members.iter().position(|member| member.id == leader && is_online_voter(member))?;
    (online > count_voters(members) / 2).then_some(position)
}

fn count_voters(members: &[CheckedServer]) -> usize {
    members.iter().filter(|member| member.role == RaftRole::Voter).count()
}

fn required_change(plan: RolePlan<'_>, targets: Targets, leader: ServerId) -> Option<RoleChange> {
    let RolePlan { members, fitness, .. } = plan;
    let planned = plan.complete(targets, leader);
    let has_surplus = count_voters(members) > targets.voters;
    let changes = (0..members.len()).filter(|&position| members[position].role != planned[position]);
    // The promotion of a server that lacks data takes long, and must not delay another promotion.
    let next = changes.min_by_key(|&position| {
        let member = &members[position];
        let standing = Standing::of(member.role, fitness[position]);
        (urgency(member, planned[position], has_surplus), standing, fitness[position].is_loading)
    })?;
    Some(RoleChange { id: members[next].id, role: planned[next] })
}

/// Returns the online servers that can take over `role` from the server `leaving`, best first.
pub fn successors(
    members: &[CheckedServer],
    fitness: &[Fitness],
    leaving: ServerId,
    role: RaftRole,
) -> Vec<ServerId> {
    let mut plan = RolePlan::new(members, fitness);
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
///
/// `has_surplus` says that there are more voters than the target. An offline voter has then been replaced
/// already, and its demotion does not wait for the replacement of a second offline voter.
fn urgency(member: &CheckedServer, planned: RaftRole, has_surplus: bool) -> u8 {
    match (member.role, planned) {
        (RaftRole::Voter, _) if member.online.is_none() && has_surplus => 0,
        (_, RaftRole::Voter) => 1,
        (RaftRole::Voter, _) if member.online.is_none() => 2,
        (_, _) if member.online.is_none() => 3,
        (RaftRole::Voter, _) => 4,
        _ => 5,
    }
}

/// Role plan under construction. `roles[i]` is the planned role of `members[i]`.
struct RolePlan<'a> {
    members: &'a [CheckedServer],
    fitness: &'a [Fitness],
    /// Whether a spare is as good a candidate for a vote as a stand-by that is ready.
    waits_for_spares: bool,
    roles: Vec<RaftRole>,
}

impl RolePlan<'_> {
    /// Creates a plan in which offline servers are spares, and online servers keep their roles.
    fn new<'a>(members: &'a [CheckedServer], fitness: &'a [Fitness]) -> RolePlan<'a> {
        let role = |member: &CheckedServer| member.online.map_or(RaftRole::Spare, |_| member.role);
        RolePlan { members, fitness, waits_for_spares: false, roles: members.iter().map(role).collect() }
    }

    /// Returns the role that each server should finally have, in the order of the members.
    fn complete(mut self, targets: Targets, leader: ServerId) -> Vec<RaftRole> {
        for (role, target) in [(RaftRole::Voter, targets.voters), (RaftRole::Standby, targets.standbys)] {
            self.grow(role, target);
            self.shrink(role, target, leader);
        }
        self.keep_odd(targets.voters);
        self.roles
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
    fn rank(&self, position: usize, role: RaftRole) -> (Standing, usize, u64, u8, bool, usize) {
        let metadata = |position: usize| self.members[position].online.unwrap_or_default();
        let RoleMetadata { failure_domain, weight } = metadata(position);
        let near = self.holders(role).filter(|&other| metadata(other).failure_domain == failure_domain);
        let current = self.members[position].role;
        // A drained server is a voter again only if the operator or a failure required that, so the server
        // may keep that vote.
        let mut fitness = self.fitness[position];
        fitness.is_withdrawn &= current != RaftRole::Voter;
        // Every new stand-by must load the data. If that counted against it, a spare that was promoted for a
        // better spread would be demoted again at once.
        fitness.is_ready |= role == RaftRole::Standby;
        let standing = match Standing::of(current, fitness) {
            Standing::Spare if role == RaftRole::Standby || self.waits_for_spares => Standing::Ready,
            standing => standing,
        };
        let is_late = current == RaftRole::Standby && fitness.is_loading;
        (standing, near.count(), weight, current.steps_below_voter(), is_late, position)
    }

    fn grow(&mut self, role: RaftRole, target: usize) {
        let has_sole_voter = count_voters(self.members) == 1;
        while self.holders(role).count() < target {
            // A voter with a full disk would enlarge the quorum without storing any entry. Beside a failed
            // voter, that would stop all writes. So would a second voter that is about to be stopped.
            let may_hold = |position: &usize| {
                let Fitness { has_full_disk, is_withdrawn, .. } = self.fitness[*position];
                role != RaftRole::Voter || !(has_full_disk || is_withdrawn && has_sole_voter)
            };
            let best =
                self.candidates(role).filter(may_hold).min_by_key(|&position| self.rank(position, role));
            let Some(best) = best else { return };
            self.roles[best] = role;
        }
    }

    /// Keeps one offline voter if the planned voters are fewer than `target` and an even number.
    fn keep_odd(&mut self, target: usize) {
        let voters = self.holders(RaftRole::Voter).count();
        let mut offline = self.members.iter().map(|m| m.role == RaftRole::Voter && m.online.is_none());
        if voters < target
            && voters.is_multiple_of(2)
            && let Some(position) = offline.position(|is_kept| is_kept)
        {
            self.roles[position] = RaftRole::Voter;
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

/// The current roles, in which [`next_step`] looks for improvements. Servers are named by their positions.
struct Placement<'a> {
    members: &'a [CheckedServer],
    fitness: &'a [Fitness],
    leader: usize,
}

impl Placement<'_> {
    fn metadata(&self, position: usize) -> RoleMetadata {
        self.members[position].online.unwrap_or_default()
    }

    fn holders(&self, role: RaftRole) -> impl Iterator<Item = usize> {
        (0..self.members.len()).filter(move |&position| self.members[position].role == role)
    }

    fn is_ready(&self, position: usize) -> bool {
        self.members[position].online.is_some() && self.fitness[position].is_ready
    }

    fn are_ready(&self, role: RaftRole) -> bool {
        self.holders(role).all(|position| self.is_ready(position))
    }

    /// Returns the servers that are ready, and are not expected to stop.
    fn available(&self) -> impl Iterator<Item = usize> {
        (0..self.members.len())
            .filter(|&position| self.is_ready(position) && !self.fitness[position].is_withdrawn)
    }

    /// Returns the number of servers with `role` in the failure domain of the server at `position`.
    fn in_domain(&self, position: usize, role: RaftRole) -> usize {
        let domain = self.metadata(position).failure_domain;
        self.holders(role).filter(|&other| self.metadata(other).failure_domain == domain).count()
    }

    /// Whether `role` is spread more evenly if `candidate` replaces `holder`.
    fn spreads(&self, candidate: usize, holder: usize, role: RaftRole) -> bool {
        self.in_domain(holder, role) >= self.in_domain(candidate, role) + 2
    }

    /// Whether `candidate` may replace `voter` because of its lower weight. The spread must not suffer.
    fn is_lighter(&self, candidate: usize, voter: usize) -> bool {
        let keeps_spread = self.metadata(candidate).failure_domain == self.metadata(voter).failure_domain
            || self.in_domain(voter, RaftRole::Voter) > self.in_domain(candidate, RaftRole::Voter);
        keeps_spread
            && self.metadata(candidate).weight < self.metadata(voter).weight
            && self.fitness[candidate].may_vote_for_weight
    }

    /// Returns the best available server with a lower role than `role` that satisfies `improves`. Returns
    /// `None` unless all holders of `role` are ready, because the demotion that follows could otherwise hit a
    /// server on which the cluster depends.
    fn best_candidate(&self, role: RaftRole, improves: impl Fn(usize) -> bool) -> Option<usize> {
        if !self.are_ready(role) {
            return None;
        }
        let steps = |position: usize| self.members[position].role.steps_below_voter();
        let candidates = self.available().filter(|&position| steps(position) > role.steps_below_voter());
        candidates.filter(|&position| improves(position)).min_by_key(|&position| {
            (self.in_domain(position, role), self.metadata(position).weight, steps(position))
        })
    }

    /// Returns the voter that should lead because the leader's disk is full. All writes fail meanwhile, so
    /// the backoff delays nothing here, and only makes the next attempt go to another voter.
    fn leader_with_space(&self) -> Option<usize> {
        if !self.fitness[self.leader].has_full_disk {
            return None;
        }
        let voters = self.available().filter(|&position| self.members[position].role == RaftRole::Voter);
        voters.min_by_key(|&voter| (!self.fitness[voter].may_lead, self.metadata(voter).weight))
    }

    /// Returns a server that should replace a voter whose disk is full, other than the leader. The demotion
    /// that follows hits that voter, because of its standing.
    fn voter_with_space(&self) -> Option<usize> {
        let is_full = |voter: usize| voter != self.leader && self.fitness[voter].has_full_disk;
        let full = self.holders(RaftRole::Voter).find(|&voter| is_full(voter))?;
        let ranked = successors(self.members, self.fitness, self.members[full].id, RaftRole::Voter);
        let may_vote = |position: &usize| self.fitness[*position].may_vote_for_spread;
        ranked
            .into_iter()
            .find_map(|id| self.available().filter(may_vote).find(|&one| self.members[one].id == id))
    }

    /// Returns a server that should replace a voter other than the leader.
    fn better_voter(&self) -> Option<usize> {
        let followers = || self.holders(RaftRole::Voter).filter(|&voter| voter != self.leader);
        let spreads = |candidate: usize| {
            self.fitness[candidate].may_vote_for_spread
                && followers().any(|voter| self.spreads(candidate, voter, RaftRole::Voter))
        };
        let is_lighter = |candidate| followers().any(|voter| self.is_lighter(candidate, voter));
        self.best_candidate(RaftRole::Voter, spreads)
            .or_else(|| self.best_candidate(RaftRole::Voter, is_lighter))
    }

    /// Returns a spare that should replace a stand-by. Weights are no reason for that: the spare would need a
    /// copy of all data, and a light spare can become a voter without being a stand-by first.
    fn better_standby(&self) -> Option<usize> {
        self.best_candidate(RaftRole::Standby, |spare| {
            let mut standbys = self.holders(RaftRole::Standby);
            self.fitness[spare].may_stand_by
                && standbys.any(|standby| self.spreads(spare, standby, RaftRole::Standby))
        })
    }

    /// Returns the step that gives the leadership to a server with a lower weight, or to a voter with the
    /// same weight that is beside the applications.
    fn better_leader(&self) -> Option<RoleStep> {
        if self.fitness[self.leader].is_chosen_leader {
            return None;
        }
        let weight = |position: usize| {
            (self.metadata(position).weight, !self.fitness[position].is_beside_applications)
        };
        let may_lead =
            |position: usize| self.fitness[position].may_lead && weight(position) < weight(self.leader);
        let voters = || self.available().filter(|&position| self.members[position].role == RaftRole::Voter);
        let lowest = voters().map(weight).min();
        let is_due =
            |voter: usize| Some(weight(voter)) == lowest || self.fitness[voter].may_lead_as_second_choice;
        let due = voters().filter(|&voter| may_lead(voter) && is_due(voter));
        if let Some(voter) = due.min_by_key(|&voter| weight(voter)) {
            return Some(RoleStep::Transfer(self.members[voter].id));
        }
        let replaces = |candidate| may_lead(candidate) && self.is_lighter(candidate, self.leader);
        let candidate = self.best_candidate(RaftRole::Voter, replaces)?;
        Some(RoleStep::ReplaceLeader(self.members[candidate].id))
    }

    /// Whether `change` demotes a ready stand-by while another stand-by is still catching up. That would
    /// leave the cluster with one complete copy of its data less.
    fn drops_needed_standby(&self, change: RoleChange) -> bool {
        let is_demoted = |position: usize| self.members[position].id == change.id && self.is_ready(position);
        change.role == RaftRole::Spare
            && self.holders(RaftRole::Standby).any(is_demoted)
            && !self.are_ready(RaftRole::Standby)
    }
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;

#[cfg(test)]
#[path = "rebalancing_test.rs"]
mod rebalancing_tests;
