//! Carries out the *handover* of a node that is about to stop, in which other servers take over its
//! leadership and its role. [`handover_steps`](super::handover_steps) explains the steps and decides on them.
//!
//! The leadership goes to a voter that is up to date and has disk space. If roles are managed, the lowest
//! weight decides among such voters.
//!
//! A handover has a fixed time limit, because a host application that stops slowly may be killed. So a server
//! that is still loading its data gets neither the leadership nor the role.

use super::handover_steps::{
    CandidateCondition, HandoverPurpose, HandoverState, HandoverStep, Succession, candidates,
};
use super::health::{ExaminedServer, HealthChecker, server};
use super::manager::RoleSettings;
use super::rules::{self, CheckedServer, Fitness, Standing};
use crate::config::{
    CHANGE_RETRY_MS, HANDOVER_TIMEOUT_MS, LEADER_ANSWER_TIMEOUT_MS, SERVER_ANSWER_TIMEOUT_MS,
};
use crate::db::clock_ms;
use crate::net::caller::ServerCallError;
use crate::node::raft_thread::admin_requests::AdminRequestError;
use crate::node::replica::AdminAction;
use crate::node::shared::NodeHandles;
use crate::raft::{ConfiguredServer, MembershipChange, RaftRefusal, RaftRole, ServerId};
use crate::wire::failure::{BAD_SERVER_ROLE, CHANGE_IN_PROGRESS, CODE_LEADERSHIP_LOST, CODE_NOT_LEADER};
use crate::wire::request::Request;
use crate::wire::response::Response;
use crate::wire::role::Role as WireRole;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The part of a handover's time in which it does not wait for another server's data. This time is left for
/// the remaining steps.
const LAST_STEPS: Duration = Duration::from_secs(3);
/// Interval at which the other voters are checked while all of them are loading.
const LOADING_CHECK_PERIOD: Duration = Duration::from_millis(250);
/// A handover does not reduce the number of voters below this one. Voters that stop at the same time all
/// choose the same successor. If each of them then gave up its vote, the successor would commit alone.
const VOTERS_KEPT: usize = 3;

/// Everything that a server needs to hand over its leadership and role.
///
/// The handover runs as an async task. While this server leads, the task sends its role changes to the local
/// Raft thread. Afterwards it sends them to the new leader, as a client does.
pub struct Handover {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
    /// Id of this server.
    pub id: ServerId,
    /// Settings of role management. A handover disables role management on this server.
    pub settings: Arc<RoleSettings>,
    /// Checks which other servers are online.
    pub poller: Arc<HealthChecker>,
    /// Held while a handover runs, so that a second handover fails at once.
    pub running: Mutex<()>,
}

/// Failure of one step of the handover, with a text for the host application.
enum AttemptError {
    /// Another attempt may succeed.
    Temporary(String),
    Permanent(String),
}

use AttemptError::{Permanent, Temporary};

impl Handover {
    /// Runs the handover, for at most [`HANDOVER_TIMEOUT_MS`]. An error says what this server has kept: its
    /// leadership or its role.
    pub async fn run(&self) -> Result<(), String> {
        let Ok(_guard) = self.running.try_lock() else {
            return Err("a handover is already running".into());
        };
        if !self.shared.membership.admissions.decisions().takes_part() {
            // If this node is a clone, the leadership and the role belong to its original, and must not be
            // given away. If a recovery has left this node out, it has neither.
            return Ok(());
        }
        let is_managed = self.settings.disable();
        let deadline = Instant::now() + Duration::from_millis(HANDOVER_TIMEOUT_MS);
        let leadership = &self.shared.resources.leadership;
        // A client may have requested a leadership transfer just before. Wait for its outcome.
        let _ = timeout_at(deadline, leadership.transfer_ended()).await;
        let servers = self.shared.membership.servers();
        match servers.iter().find(|server| server.id == self.id) {
            None => return Err("this node is not in the configuration of its cluster".into()),
            Some(own) if own.role == RaftRole::Spare => return Ok(()),
            Some(_) => {}
        }
        let state = self.state(&servers, leadership.is_leading());
        let mut has_transferred = false;
        let result = self.take_steps(state, servers, is_managed, &mut has_transferred, deadline).await;
        result.map_err(|e| if has_transferred { format!("leadership was given up, but {e}") } else { e })
    }

    /// Carries out steps until one is final. Sets `has_transferred` when the leadership has gone to a server
    /// that was a voter from the start.
    async fn take_steps(
        &self,
        mut state: HandoverState,
        mut servers: Vec<ConfiguredServer>,
        is_managed: bool,
        has_transferred: &mut bool,
        deadline: Instant,
    ) -> Result<(), String> {
        let mut no_successor = String::new();
        loop {
            if !state.leads && state.succession == Succession::Untried {
                // Get the configuration from the leader. The local configuration may be outdated, because a
                // server receives no log entries once it is a spare.
                let soon = deadline.min(Instant::now() + Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS));
                let fetched = retry(soon, || self.servers(soon)).await;
                servers = fetched.map_err(|e| format!("this node keeps its role: {e}"))?;
                state = self.state(&servers, false);
            }
            match (state.next_step(), state.succession) {
                (HandoverStep::TransferLeadership, Succession::Promoted(successor)) => {
                    // The only voter refuses health checks from now on, so that its successor does not
                    // promote it again before it has stopped.
                    self.shared.records.begin_leaving();
                    self.transfer(Some(successor), deadline).await?;
                    state.leads = false;
                }
                (HandoverStep::TransferLeadership, _) => {
                    self.transfer_to_best_voter(&servers, is_managed, deadline).await?;
                    state.leads = false;
                    *has_transferred = true;
                }
                (HandoverStep::PromoteSuccessor(role), _) => {
                    match self.promote_successor(&servers, role, deadline).await {
                        Ok(successor) => state.succession = Succession::Promoted(successor),
                        Err(why) => {
                            state.succession = Succession::Failed;
                            no_successor = why;
                        }
                    }
                }
                (HandoverStep::Demote(role), Succession::Promoted(successor)) => {
                    let voters_min = match state.role {
                        RaftRole::Voter => VOTERS_KEPT.min(state.other_voters + 1),
                        _ => 0,
                    };
                    return self.assign(self.id, role, voters_min, deadline).await.map_err(|e| {
                        format!(
                            "node {successor} has taken over, but this one is no {} yet: {e}",
                            role.name()
                        )
                    });
                }
                (HandoverStep::Demote(_) | HandoverStep::KeepRole | HandoverStep::KeepLeadership, _) => {
                    return Err(no_successor);
                }
                (HandoverStep::Done, _) => return Ok(()),
            }
        }
    }

    /// Returns the state of a handover in the configuration `servers`, before any promotion. The other voters
    /// count as online, because each step checks the servers that it needs.
    fn state(&self, servers: &[ConfiguredServer], leads: bool) -> HandoverState {
        let own = servers.iter().find(|server| server.id == self.id);
        let other_voters = self.other_voters(servers).count();
        HandoverState {
            purpose: HandoverPurpose::Stop,
            role: own.map_or(RaftRole::Spare, |own| own.role),
            leads,
            other_voters,
            other_voters_online: other_voters,
            succession: Succession::Untried,
        }
    }

    fn other_voters<'a>(
        &self,
        servers: &'a [ConfiguredServer],
    ) -> impl Iterator<Item = &'a ConfiguredServer> {
        servers.iter().filter(|server| server.id != self.id && server.role == RaftRole::Voter)
    }

    /// Transfers the leadership to the best of the other voters, or else to any. Waits while all are loading.
    async fn transfer_to_best_voter(
        &self,
        servers: &[ConfiguredServer],
        is_managed: bool,
        deadline: Instant,
    ) -> Result<(), String> {
        let mut voters = self.check_quorum(servers).await?;
        while self.are_others_loading(&voters) {
            if Instant::now() + LAST_STEPS >= deadline {
                return Err("this node still leads: the other voters are loading their data".into());
            }
            sleep(LOADING_CHECK_PERIOD).await;
            voters = self.check_quorum(servers).await?;
        }
        let preferred = self.next_leader(&voters, is_managed);
        if preferred.is_none() || self.transfer(preferred, deadline).await.is_err() {
            self.transfer(None, deadline).await?;
        }
        Ok(())
    }

    /// Checks the voters, and returns the result. Fails if too few voters are online to elect another leader,
    /// so that a transfer cannot succeed.
    ///
    /// This happens when a whole cluster is stopped, and the last server should not wait in vain for the
    /// other servers. If a voter does not reply in time, its state is unknown and the transfer is tried.
    async fn check_quorum(&self, servers: &[ConfiguredServer]) -> Result<Vec<ExaminedServer>, String> {
        let voters: Vec<_> =
            servers.iter().filter(|server| server.role == RaftRole::Voter).cloned().collect();
        let soon = Duration::from_millis(LEADER_ANSWER_TIMEOUT_MS);
        let begin = Instant::now();
        let checking = self.poller.examine(&voters, Some(&self.settings.exchange), soon);
        // The limit of each check does not include the lookup of a host name.
        let Ok(Ok(voters)) = timeout(soon + soon / 4, checking).await else { return Ok(Vec::new()) };
        let online = voters.iter().filter(|voter| voter.checked.online.is_some()).count();
        let all = voters.len();
        if online > all / 2 || begin.elapsed() >= soon {
            return Ok(voters);
        }
        Err(format!(
            "this node still leads: only {online} of {all} voters are online, too few for an election"
        ))
    }

    /// Whether other `voters` are online, and all of those are loading their data.
    fn are_others_loading(&self, voters: &[ExaminedServer]) -> bool {
        let others =
            || voters.iter().filter(|voter| voter.checked.id != self.id && voter.checked.online.is_some());
        others().next().is_some() && others().all(|voter| voter.report.is_loading)
    }

    /// Converts the result of a health check to the input of the rules.
    fn assess(&self, servers: &[ExaminedServer]) -> (Vec<CheckedServer>, Vec<Fitness>) {
        let view = self.shared.records.view();
        let now_ms = clock_ms();
        let fitness = |server: &ExaminedServer| server.fitness(&view, now_ms, Fitness::default());
        servers.iter().map(|server| (server.checked.clone(), fitness(server))).unzip()
    }

    /// Returns which of the `voters` should lead next. Weights count only if roles are managed. Returns
    /// `None` if all voters are equally good or none is up to date. Raft then chooses the most complete log.
    fn next_leader(&self, voters: &[ExaminedServer], is_managed: bool) -> Option<ServerId> {
        let (members, fitness) = self.assess(voters);
        let ranked = rules::next_leaders(&members, &fitness, self.id);
        let &(id, best) = ranked.first()?;
        let &(_, worst) = ranked.last()?;
        let is_better = if is_managed { best < worst } else { best.0 < worst.0 };
        (is_better && best.0 < Standing::Late).then_some(id)
    }

    /// Waits until page clients have finished their write transactions, and then transfers the leadership to
    /// the server `to`, or to any voter for `None`.
    async fn transfer(&self, to: Option<ServerId>, deadline: Instant) -> Result<(), String> {
        let _pause = self.shared.resources.leadership.page_locks.drain().await;
        match self.order(AdminAction::Transfer(to), deadline).await {
            Ok(()) => Ok(()),
            // The transfer has failed, but this server has lost the leadership anyway, which is all that was
            // needed.
            Err(_) if !self.shared.resources.leadership.is_leading() => Ok(()),
            Err(Temporary(why) | Permanent(why)) => Err(format!("this node still leads: {why}")),
        }
    }

    /// Promotes another server to `role`, and returns its id. Tries the [`candidates`] in turn.
    async fn promote_successor(
        &self,
        servers: &[ConfiguredServer],
        role: RaftRole,
        deadline: Instant,
    ) -> Result<ServerId, String> {
        let keeps = |why| format!("this node keeps its role of a {}: {why}", role.name());
        let exchange = Some(&self.settings.exchange);
        let polling = self.poller.examine(servers, exchange, Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS));
        let Ok(polled) = timeout_at(deadline, polling).await else {
            return Err(keeps("the other nodes did not answer in time".into()));
        };
        let examined = polled.map_err(|shortage| keeps(shortage.to_string()))?;
        let (members, fitness) = self.assess(&examined);
        let mut why = match servers.len() {
            1 => "it is the only node of its cluster".to_owned(),
            _ => "no other node is online and has a lower role".to_owned(),
        };
        for (id, condition) in candidates(&members, &fitness, self.id, role) {
            why = match condition {
                CandidateCondition::FullDisk => format!("the disk of node {id} is full"),
                CandidateCondition::Loading => format!("node {id} is still loading its data"),
                CandidateCondition::Fit => match self.assign(id, role, 0, deadline - LAST_STEPS).await {
                    Ok(()) => return Ok(id),
                    Err(error) => format!("node {id} could not take it: {error}"),
                },
            };
            if condition == CandidateCondition::Fit && Instant::now() + LAST_STEPS >= deadline {
                break;
            }
        }
        Err(keeps(why))
    }

    /// Assigns a role through the current leader. Retries this after temporary errors until `deadline`.
    /// Fails if the cluster has fewer than `voters_min` voters besides this server.
    async fn assign(
        &self,
        id: ServerId,
        role: RaftRole,
        voters_min: usize,
        deadline: Instant,
    ) -> Result<(), String> {
        retry(deadline, || async move {
            // An earlier attempt may have succeeded although its response was lost.
            let servers = self.servers(deadline).await?;
            match servers.iter().find(|server| server.id == id) {
                None => return Err(Permanent("it was removed".into())),
                Some(server) if server.role == role => return Ok(()),
                Some(_) => {}
            }
            if self.other_voters(&servers).count() < voters_min {
                return Err(Permanent("another voter has left too, so the cluster needs this vote".into()));
            }
            if self.shared.resources.leadership.is_leading() {
                return self
                    .order(AdminAction::Change(MembershipChange::Assign { id, role }), deadline)
                    .await;
            }
            self.ask_leader(&Request::Assign { id: id.0, role: Some(WireRole::from(role) as u64) }, deadline)
                .await
                .map(drop)
        })
        .await
    }

    /// Returns the servers of the leader's configuration.
    async fn servers(&self, deadline: Instant) -> Result<Vec<ConfiguredServer>, AttemptError> {
        if self.shared.resources.leadership.is_leading() {
            return Ok(self.shared.membership.servers());
        }
        let soon = Instant::now() + Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS);
        match self.ask_leader(&Request::Cluster { format: 1 }, deadline.min(soon)).await? {
            Response::Servers(entries) => Ok(entries.into_iter().filter_map(server).collect()),
            _ => Err(Permanent("the leader has sent an unexpected response".into())),
        }
    }

    async fn ask_leader(&self, request: &Request, deadline: Instant) -> Result<Response, AttemptError> {
        let leader = self.shared.membership.known_leader().filter(|leader| leader.id != self.id);
        let leader = leader.ok_or_else(|| Temporary("no leader is known".into()))?;
        let answer = async { self.shared.call(&leader.address, deadline).await?.call(request).await };
        answer.await.map_err(|error| {
            let text = format!("the leader, node {}: {error}", leader.id);
            match error {
                ServerCallError::Refused { code, message } if !is_temporary(code, &message) => {
                    Permanent(text)
                }
                _ => Temporary(text),
            }
        })
    }

    /// Sends a request to the local Raft thread, which carries it out if this server is the leader.
    async fn order(&self, kind: AdminAction, deadline: Instant) -> Result<(), AttemptError> {
        match timeout_at(deadline, self.shared.orders.execute(kind)).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(AdminRequestError::Refused(
                refusal @ (RaftRefusal::CantChange
                | RaftRefusal::AlreadyInRole(_)
                | RaftRefusal::NotLeader
                | RaftRefusal::LeadershipLost),
            ))) => Err(Temporary(refusal.to_string())),
            Ok(Err(error)) => Err(Permanent(error.to_string())),
            Err(_) => Err(Permanent("the time limit was reached".into())),
        }
    }
}

/// Retries `attempt` until it succeeds or fails permanently, or until `deadline`.
async fn retry<T, F>(deadline: Instant, attempt: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, AttemptError>>,
{
    let pause = Duration::from_millis(CHANGE_RETRY_MS);
    loop {
        match attempt().await {
            Ok(done) => return Ok(done),
            Err(Permanent(why)) => return Err(why),
            Err(Temporary(why)) if Instant::now() + pause >= deadline => return Err(why),
            Err(Temporary(why)) => tracing::debug!(why, "a step of the handover has failed, trying again"),
        }
        sleep(pause).await;
    }
}

/// Whether a refusal by the leader is worth another attempt. Either the same or the next leader may accept
/// the request later, or somebody else has already given the server its new role, which the next attempt will
/// notice.
fn is_temporary(code: u64, message: &str) -> bool {
    [CHANGE_IN_PROGRESS.code, CODE_NOT_LEADER, CODE_LEADERSHIP_LOST].contains(&code)
        || message == BAD_SERVER_ROLE.text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::FakeCluster;
    use RaftRole::{Spare, Standby, Voter};

    /// Runs [`hand_over_with`] for a server without role management.
    async fn hand_over(
        roles: &[RaftRole],
        leader: u64,
        offline: u64,
        refused: u64,
    ) -> (Result<(), String>, Vec<String>) {
        hand_over_with(Arc::default(), roles, leader, offline, refused).await
    }

    /// Runs the handover of server 1, with the parameters of [`FakeCluster::new`]. Returns the result and the
    /// changes of the cluster.
    async fn hand_over_with(
        settings: Arc<RoleSettings>,
        roles: &[RaftRole],
        leader: u64,
        offline: u64,
        refused: u64,
    ) -> (Result<(), String>, Vec<String>) {
        let cluster = FakeCluster::new(roles, leader, offline, refused);
        (handover_of(&cluster, settings).run().await, cluster.take_steps())
    }

    fn handover_of(cluster: &Arc<FakeCluster>, settings: Arc<RoleSettings>) -> Handover {
        Handover {
            id: ServerId(1),
            settings,
            shared: cluster.shared(),
            poller: Arc::new(HealthChecker::new(ServerId(1), cluster.connect(), Arc::default())),
            running: Mutex::default(),
        }
    }

    #[tokio::test]
    async fn a_leader_transfers_its_leadership_before_its_role() {
        let (outcome, steps) = hand_over(&[Voter, Voter, Standby, Spare], 1, 0, 0).await;
        assert_eq!(outcome, Ok(()));
        assert_eq!(steps, ["node 2 leads", "node 3: voter", "node 1: spare"]);
    }

    #[tokio::test]
    async fn the_only_voter_promotes_its_successor_before_it_stops_to_lead() {
        let (outcome, steps) = hand_over(&[Voter, Spare], 1, 0, 0).await;
        assert_eq!(outcome, Ok(()));
        assert_eq!(steps, ["node 2: voter", "node 2 leads", "node 1: spare"]);
    }

    #[tokio::test]
    async fn a_follower_gives_its_role_to_the_best_successor_that_can_take_it() {
        let roles = [Voter, Voter, Standby, Standby, Spare];
        for (offline, refused, successor) in [(0, 0, 3), (3, 0, 4), (0, 3, 4), (3, 4, 5)] {
            let (outcome, steps) = hand_over(&roles, 2, offline, refused).await;
            assert_eq!(outcome, Ok(()));
            assert_eq!(steps, [format!("node {successor}: voter"), "node 1: spare".into()]);
        }
        let (outcome, steps) = hand_over(&[Standby, Voter, Spare], 2, 0, 0).await;
        assert_eq!((outcome, &steps[0][..]), (Ok(()), "node 3: stand-by"));
    }

    #[tokio::test]
    async fn a_server_without_a_successor_keeps_its_role_and_says_why() {
        for (roles, leader, reason) in [
            (&[Voter][..], 1, "it is the only node of its cluster"),
            (&[Voter, Voter, Voter], 2, "no other node is online and has a lower role"),
        ] {
            let (outcome, steps) = hand_over(roles, leader, 0, 0).await;
            assert_eq!(outcome, Err(format!("this node keeps its role of a voter: {reason}")));
            assert!(steps.is_empty(), "{steps:?}");
        }
        let (outcome, steps) = hand_over(&[Voter, Voter, Voter, Spare], 1, 0, 4).await;
        let error = outcome.unwrap_err();
        assert!(error.starts_with("leadership was given up, but this node keeps its role"), "{error}");
        assert_eq!(steps, ["node 2 leads"]);
    }

    #[tokio::test]
    async fn a_voter_keeps_its_vote_if_another_has_left_with_the_same_successor() {
        let cluster = FakeCluster::new(&[Voter, Voter, Spare, Voter], 2, 0, 0);
        let handover = handover_of(&cluster, Arc::default());
        // Servers 1 and 3 have both promoted server 4, and server 3 has given up its vote first.
        let before = crate::node::testing::configuration(&[Voter, Voter, Voter, Standby]).servers;
        let succession = Succession::Promoted(ServerId(4));
        let state = HandoverState { succession, ..handover.state(&before, false) };
        let deadline = Instant::now() + crate::node::testing::max_wait();
        let outcome = handover.take_steps(state, before, true, &mut false, deadline).await;
        assert!(outcome.unwrap_err().contains("another voter has left too"));
        assert!(cluster.take_steps().is_empty());
    }

    #[tokio::test]
    async fn one_of_two_voters_keeps_its_vote_also_with_role_management() {
        for (roles, leader, offline, expected) in [
            (&[Voter, Voter][..], 1, 0, &["node 2 leads"][..]),
            (&[Voter, Voter], 2, 0, &[]),
            (&[Voter, Voter, Spare], 2, 3, &[]),
        ] {
            let settings = Arc::<RoleSettings>::default();
            settings.enable();
            let (outcome, steps) = hand_over_with(settings, roles, leader, offline, 0).await;
            assert!(outcome.unwrap_err().contains("keeps its role of a voter"));
            assert_eq!(steps, expected);
        }
    }
}
