//! Replaces failed voters automatically, by promoting and demoting servers while this node is the leader.
//!
//! A dqlite server is a *voter* (replicates the log and votes), a *stand-by* (replicates without voting) or a
//! *spare* (does neither). A cluster whose failed voter is not replaced tolerates one failure less. If *role
//! management* is enabled, the background task in this module therefore maintains a target number of voters
//! and of stand-bys.
//!
//! Every second, the task checks which servers are online ([`super::health`]), computes the next role change
//! ([`super::rules`]), and asks the Raft thread to commit that change. A promotion can take minutes while
//! the server catches up. So the task keeps checking the servers meanwhile, and makes a new plan if a server
//! fails or returns, if a disk fills, if a stand-by becomes ready or late, or if somebody else changes the
//! configuration.
//!
//! When the targets are met, the task *rebalances*: it moves votes to other failure domains and to servers
//! with a lower weight, and the leadership to the voter with the lowest weight. Among equal weights, the
//! leadership follows the applications ([`super::applications`]). The task also moves votes and leadership
//! away from a server whose disk is full. [`super::history`] limits how often all that happens. Unless a disk
//! is full, the leadership moves only while no write transaction is open.
//!
//! # Example
//!
//! The targets are three voters and one stand-by. S1 leads the voters S1, S2 and S3. S4 is a stand-by, and S5
//! is a spare. When S3 fails, the task makes three changes:
//!
//! 1. S4 becomes a voter. It is preferred to S5 because it already has the log.
//! 2. S3 becomes a spare.
//! 3. S5 becomes a stand-by.
//!
//! When S3 returns, it remains a spare, because both targets are met.

use super::applications::servers_beside;
use super::exchange::{RoleExchange, SelfReport};
use super::health::{ExaminedServer, HealthChecker};
use super::history::{EventTopic, ReadyTimes};
use super::rules::{self, CheckedServer, Fitness, RoleChange, RoleStep, Targets};
use crate::config::{ROLE_MANAGEMENT_PERIOD_MS, SERVER_ANSWER_TIMEOUT_MS};
use crate::db::{OpenWriters, clock_ms};
use crate::node::raft_thread::admin_requests::AdminRequestError;
use crate::node::replica::AdminAction;
use crate::node::shared::NodeHandles;
use crate::raft::{ConfiguredServer, MembershipChange, RaftRefusal, RaftRole, ServerId};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

const PERIOD: Duration = Duration::from_millis(ROLE_MANAGEMENT_PERIOD_MS);
/// Time between the first attempt to pause the writers that has failed, and the next attempt. Each attempt
/// delays all writers, so the time doubles with each further failure.
const PAUSE_RETRY: Duration = Duration::from_secs(2);
/// Longest time between two such attempts. If long transactions follow each other closely, only an attempt
/// near the end of one succeeds, so the attempts must not become rare.
const PAUSE_RETRY_MAX: Duration = Duration::from_secs(60);

/// The task's observations since this node became the leader.
#[derive(Default)]
struct LeaderObservations {
    /// The value of `Leadership::current_period` during these observations.
    period: u64,
    ready: ReadyTimes,
    /// The time for which servers have been on the machine of the applications.
    beside_applications: ReadyTimes,
    /// The write transactions that were open in the previous round, if that round wanted to transfer the
    /// leadership.
    writers: Option<OpenWriters>,
    /// The time of the latest failed pause, and how long the next attempt must wait.
    failed_pause: Option<(Instant, Duration)>,
}

/// Settings of role management, which the host application can change at any time.
pub struct RoleSettings {
    enabled: watch::Sender<bool>,
    target_voters: AtomicI32,
    target_standbys: AtomicI32,
    /// The recent moves of roles, and whether this node is about to stop.
    pub exchange: Arc<RoleExchange>,
}

impl Default for RoleSettings {
    fn default() -> RoleSettings {
        RoleSettings {
            enabled: watch::Sender::new(false),
            target_voters: AtomicI32::new(3),
            target_standbys: AtomicI32::new(0),
            exchange: Arc::default(),
        }
    }
}

impl RoleSettings {
    /// Enables role management until [`RoleSettings::disable`].
    pub fn enable(&self) {
        self.exchange.set_handing_over(false);
        self.enabled.send_replace(true);
    }

    /// Disables role management, because this server is about to stop. Returns whether role management was
    /// enabled.
    pub fn disable(&self) -> bool {
        self.exchange.set_handing_over(true);
        self.enabled.send_replace(false)
    }

    /// Sets the number of voters to maintain.
    pub fn set_target_voters(&self, count: i32) {
        self.target_voters.store(count, Ordering::Relaxed);
    }

    /// Sets the number of stand-bys to maintain.
    pub fn set_target_standbys(&self, count: i32) {
        self.target_standbys.store(count, Ordering::Relaxed);
    }

    /// Returns the targets. Negative numbers count as zero.
    fn targets(&self) -> Targets {
        let count = |target: &AtomicI32| usize::try_from(target.load(Ordering::Relaxed)).unwrap_or(0);
        Targets { voters: count(&self.target_voters), standbys: count(&self.target_standbys) }
    }
}

/// Background task that promotes and demotes servers while this node leads.
pub struct RoleManagement {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
    /// Whether role management is enabled, and its targets.
    pub settings: Arc<RoleSettings>,
    /// Checks which other servers are online.
    pub poller: Arc<HealthChecker>,
}

impl RoleManagement {
    /// Assigns roles whenever this server is the leader and role management is enabled. Runs until the node
    /// stops.
    pub async fn run(self) {
        self.settings.exchange.note_start();
        let mut enabled = self.settings.enabled.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        while enabled.wait_for(|enabled| *enabled).await.is_ok() {
            tokio::select! {
                biased;
                _ = enabled.wait_for(|enabled| !*enabled) => {}
                () = self.keep_roles() => {}
            }
        }
    }

    async fn keep_roles(&self) {
        let leadership = &self.shared.resources.leadership;
        let mut seen = LeaderObservations::default();
        loop {
            let has_news = tokio::select! {
                () = sleep(PERIOD) => false,
                () = self.settings.exchange.news() => true,
            };
            if seen.period != leadership.current_period() {
                seen = LeaderObservations { period: leadership.current_period(), ..Default::default() };
            }
            if leadership.is_leading() {
                self.adjust(&mut seen).await;
            } else if has_news {
                // This node has given up the leadership or was drained, and may be stopped before the
                // leader's next health check. So it tells the other servers at once.
                self.examine(&self.shared.membership.servers(), PERIOD).await;
            }
        }
    }

    /// Checks `servers`, and exchanges the history with them. Returns `None` if this node cannot do that.
    async fn examine(
        &self,
        servers: &[ConfiguredServer],
        time_limit: Duration,
    ) -> Option<Vec<ExaminedServer>> {
        let examined = self.poller.examine(servers, Some(&self.settings.exchange), time_limit).await;
        let mut examined = examined
            .inspect_err(|error| tracing::warn!(%error, "role management cannot check the nodes"))
            .ok()?;
        // This server does not send itself a report.
        let own_id = self.shared.membership.own_id();
        if let Some(own) = examined.iter_mut().find(|server| server.checked.id == own_id) {
            own.report.has_full_disk = self.has_full_disk();
            own.report.is_usable = !own.report.has_full_disk;
        }
        Some(examined)
    }

    fn has_full_disk(&self) -> bool {
        let resources = &self.shared.resources;
        self.shared.records.is_disk_full(&resources.disk_space, resources.registry.vfs())
    }

    /// Checks the servers, and makes the necessary role changes one after the other. Returns early if
    /// somebody else changes the configuration.
    ///
    /// The changes use the same health check as long as they are quick. Another check would wait 5 s for a
    /// silent voter, and the demotion of that voter would be delayed by those 5 s. A promotion can take
    /// minutes, however. After a slow change, the servers that were online are therefore checked again.
    async fn adjust(&self, seen: &mut LeaderObservations) {
        let time_limit = Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS);
        let earlier_writers = seen.writers.take();
        let Some(mut servers) = self.examine(&self.shared.membership.servers(), time_limit).await else {
            return;
        };
        self.locate_applications(&servers, seen, clock_ms()).await;
        let mut checked_at = Instant::now();
        // Servers that pass the health check, but could not catch up with the log. They are left out for the
        // rest of this call.
        let mut unfit = Vec::new();
        let mut has_changed = false;
        let mut promoted = Vec::new();
        for _ in 0..2 * servers.len() {
            if checked_at.elapsed() > PERIOD {
                if self.examine_again(&mut servers, time_limit).await.is_none() {
                    return;
                }
                checked_at = Instant::now();
            }
            let configured = self.shared.membership.servers();
            let roles = servers.iter().map(|server| (server.checked.id, server.checked.role));
            let is_leading = self.shared.resources.leadership.current_period() == seen.period;
            if !is_leading || !configured.iter().map(|server| (server.id, server.role)).eq(roles) {
                return;
            }
            let (members, mut fitness) = self.assess(&servers, &unfit, seen, clock_ms());
            // Raft completes a promotion only when the server has the log, but the health check is older. A
            // new voter that seemed late would be demoted in place of the voter that it should replace.
            for (member, fitness) in members.iter().zip(&mut fitness) {
                fitness.is_ready |= promoted.contains(&member.id);
            }
            let own = self.shared.membership.own_id();
            let change = match rules::next_step(&members, &fitness, self.settings.targets(), own) {
                Some(RoleStep::Required(change)) => change,
                None => return,
                // The health check is older than the last change, and so does not show who is ready in the
                // new roles. Rebalancing is never urgent, and waits for the next check.
                Some(_) if has_changed => return,
                Some(RoleStep::Rebalance(change)) => {
                    let is_vote = change.role == RaftRole::Voter;
                    self.note_move(change.id, if is_vote { EventTopic::Vote } else { EventTopic::Standby });
                    change
                }
                Some(RoleStep::Transfer(id) | RoleStep::ReplaceLeader(id)) => {
                    let outdated = self.until_outdated(&configured, &servers);
                    let reason = transfer_reason(&members, own, id);
                    return self.move_leadership(id, reason, earlier_writers, seen, outdated).await;
                }
            };
            has_changed = true;
            let assigned = tokio::select! {
                biased;
                assigned = self.assign(change) => assigned,
                // A promotion continues without this task, and the next round can wait for it again.
                () = self.until_outdated(&configured, &servers) => return,
            };
            match assigned {
                Ok(()) => {
                    if change.role == RaftRole::Voter {
                        promoted.push(change.id);
                    }
                    for server in servers.iter_mut().filter(|server| server.checked.id == change.id) {
                        // A spare that has become a stand-by does not have the log yet.
                        server.report.is_up_to_date &= server.checked.role != RaftRole::Spare;
                        server.checked.role = change.role;
                    }
                }
                Err(AdminRequestError::Refused(RaftRefusal::NoConnection)) => unfit.push(change.id),
                Err(_) => return,
            }
        }
    }

    /// Waits until the configuration differs from `configured`, or a health check finds other servers online,
    /// other disks full or other successors ready than `examined` has. The successors are the stand-bys, and
    /// also the voters while this leader's disk is full.
    async fn until_outdated(&self, configured: &[ConfiguredServer], examined: &[ExaminedServer]) {
        let states = |servers: &[ExaminedServer]| -> Vec<(bool, bool, bool)> {
            let view = self.shared.records.view();
            let own = self.shared.membership.own_id();
            let is_full = servers.iter().any(|one| one.checked.id == own && one.report.has_full_disk);
            let state = |one: &ExaminedServer| {
                let role = one.checked.role;
                let is_successor = role == RaftRole::Standby || role == RaftRole::Voter && is_full;
                let is_ready = is_successor && one.is_ready(&view, clock_ms());
                (one.checked.online.is_some(), one.report.has_full_disk, is_ready)
            };
            servers.iter().map(state).collect()
        };
        let before = states(examined);
        loop {
            sleep(PERIOD).await;
            if self.shared.membership.servers() != configured {
                return;
            }
            let fresh = self.examine(configured, Duration::from_millis(SERVER_ANSWER_TIMEOUT_MS)).await;
            if fresh.is_some_and(|fresh| states(&fresh) != before) {
                return;
            }
        }
    }

    /// Repeats the health check of those `servers` that were online.
    async fn examine_again(&self, servers: &mut [ExaminedServer], time_limit: Duration) -> Option<()> {
        let mut online = self.shared.membership.servers();
        online.retain(|one| servers.iter().any(|s| s.checked.id == one.id && s.checked.online.is_some()));
        for fresh in self.examine(&online, time_limit).await? {
            let server = servers.iter_mut().find(|server| server.checked.id == fresh.checked.id)?;
            server.checked.online = fresh.checked.online;
            server.report = fresh.report;
        }
        Some(())
    }

    /// Records which servers are on the machine of the applications. Leaves out servers that run C dqlite,
    /// because an application's link file or mount does not work with such a leader.
    async fn locate_applications(
        &self,
        servers: &[ExaminedServer],
        seen: &mut LeaderObservations,
        now_ms: u64,
    ) {
        let NodeHandles { records, membership, .. } = &self.shared;
        let holders = records.sessions.lock_holders();
        let beside = servers_beside(&holders, &membership.servers(), membership.own_id()).await;
        let able = servers.iter().filter(|server| server.report != SelfReport::ASSUMED);
        let ids = able.map(|server| server.checked.id).filter(|id| beside.contains(id));
        seen.beside_applications.observe(ids, now_ms);
    }

    /// Converts the result of a health check to the input of the rules, without the servers in `unfit`.
    fn assess(
        &self,
        servers: &[ExaminedServer],
        unfit: &[ServerId],
        seen: &mut LeaderObservations,
        now_ms: u64,
    ) -> (Vec<CheckedServer>, Vec<Fitness>) {
        let LeaderObservations { ready, beside_applications, .. } = seen;
        let view = self.shared.records.view();
        let history = self.settings.exchange.history();
        let servers = servers.iter().filter(|server| !unfit.contains(&server.checked.id));
        let ready_now = servers.clone().filter(|server| server.is_ready(&view, now_ms));
        ready.observe(ready_now.map(|server| server.checked.id), now_ms);
        let assess = |server: &ExaminedServer| {
            let ExaminedServer { checked, report } = server;
            let ready_ms = ready.ready_ms(checked.id, now_ms).map(|seen_ms| seen_ms.min(report.uptime_ms));
            let beside_ms = ready_ms.min(beside_applications.ready_ms(checked.id, now_ms));
            let allowed = Fitness {
                is_beside_applications: history.fitness(checked.id, beside_ms, now_ms).may_lead,
                ..history.fitness(checked.id, ready_ms, now_ms)
            };
            (checked.clone(), server.fitness(&view, now_ms, allowed))
        };
        servers.map(assess).unzip()
    }

    /// Counts a move for the backoff. Called before the move, so that a move that fails counts too.
    fn note_move(&self, id: ServerId, topic: EventTopic) {
        self.settings.exchange.record(|history, now_ms| history.note_move(id, topic, now_ms));
    }

    async fn assign(&self, RoleChange { id, role }: RoleChange) -> Result<(), AdminRequestError> {
        let change = AdminAction::Change(MembershipChange::Assign { id, role });
        let result = self.shared.orders.execute(change).await;
        match &result {
            Ok(()) => tracing::info!(%id, role = role.name(), "role changed by role management"),
            Err(refusal) => tracing::info!(%id, role = role.name(), %refusal, "role not changed"),
        }
        result
    }

    /// Transfers the leadership to the server `id` at a moment without open write transactions, and promotes
    /// the server first if it is no voter. Leaves the transfer to a later round if there is no such moment,
    /// or if `outdated` completes during the promotion.
    ///
    /// Creating that moment delays all writers until the open transactions have ended. So nothing is tried
    /// while one of `earlier_writers`, the transactions of the previous round, is still open.
    async fn move_leadership(
        &self,
        id: ServerId,
        reason: &str,
        earlier_writers: Option<OpenWriters>,
        seen: &mut LeaderObservations,
        outdated: impl Future<Output = ()>,
    ) {
        let resources = &self.shared.resources;
        if self.has_full_disk() {
            // This move is no optimisation, so an open transaction cannot postpone it.
            let _pause = resources.pause_writers().await;
            return self.transfer(id, "because the disk of this node is full").await;
        }
        let writers = seen.writers.insert(resources.open_writers());
        if earlier_writers.is_none_or(|earlier| earlier.overlaps(writers))
            || seen.failed_pause.is_some_and(|(at, wait)| at.elapsed() < wait)
        {
            return;
        }
        let servers = self.shared.membership.servers();
        if !servers.iter().any(|server| server.id == id && server.role == RaftRole::Voter) {
            // If the transfer does not follow, the next round demotes the surplus voter again.
            self.note_move(id, EventTopic::Vote);
            let is_promoted = tokio::select! {
                biased;
                assigned = self.assign(RoleChange { id, role: RaftRole::Voter }) => assigned.is_ok(),
                () = outdated => false,
            };
            if !is_promoted {
                return;
            }
        }
        let Some(_pause) = resources.pause_writers().await else {
            tracing::info!(%id, "leadership not transferred yet: a write transaction is still open");
            let wait = seen.failed_pause.map_or(PAUSE_RETRY, |(_, earlier)| 2 * earlier);
            seen.failed_pause = Some((Instant::now(), wait.min(PAUSE_RETRY_MAX)));
            return;
        };
        self.transfer(id, reason).await;
    }

    async fn transfer(&self, id: ServerId, reason: &str) {
        self.note_move(id, EventTopic::Leadership);
        match self.shared.orders.execute(AdminAction::Transfer(Some(id))).await {
            Ok(()) => {
                let text = format!("the leadership was transferred to node {id}, {reason}");
                self.shared.records.journal.info(text);
            }
            Err(refusal) => tracing::info!(%id, %refusal, "leadership not transferred"),
        }
    }
}

/// Returns the words for the journal on why the server `to` is a better leader than the server `from`.
fn transfer_reason(members: &[CheckedServer], from: ServerId, to: ServerId) -> &'static str {
    let weight = |id| Some(members.iter().find(|member| member.id == id)?.online?.weight);
    if weight(to) < weight(from) {
        "which has a lower weight"
    } else {
        "which is on the application's machine"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::LEADER_STEADY_MS;
    use crate::db::{ClientState, DatabaseConnection};
    use crate::node::testing::{FakeCluster, configuration, pass, set_leader};
    use crate::raft::RaftRole::{Spare, Voter};
    use dqlite_protocol::lock_database::{RENEW, lock_database_of};

    /// Starts role management on server 1.
    fn manage(cluster: &Arc<FakeCluster>) -> Arc<RoleSettings> {
        let settings = Arc::<RoleSettings>::default();
        let poller = Arc::new(HealthChecker::new(ServerId(1), cluster.connect(), Arc::default()));
        let management = RoleManagement { shared: cluster.shared(), settings: settings.clone(), poller };
        tokio::spawn(management.run());
        settings
    }

    /// Lets the time of several health checks pass.
    async fn pass_rounds() {
        for _ in 0..3 {
            pass(Duration::from_millis(ROLE_MANAGEMENT_PERIOD_MS)).await;
        }
    }

    #[tokio::test]
    async fn the_leadership_follows_the_newest_holder_of_a_lock_after_a_while_but_not_to_c_dqlite() {
        let cluster = FakeCluster::new(&[Voter; 4], 1, 0, 0);
        let shared = cluster.shared();
        let mut numeric = configuration(&[Voter; 4]);
        numeric.servers.iter_mut().for_each(|server| server.address = format!("10.0.0.{}:1", server.id));
        let examine = |&ConfiguredServer { id, role, .. }| ExaminedServer {
            checked: CheckedServer { id, role, online: Some(rules::RoleMetadata::default()) },
            report: match id.0 {
                4 => SelfReport::ASSUMED,
                _ => SelfReport { uptime_ms: 1 << 40, ..SelfReport::ASSUMED },
            },
        };
        let servers: Vec<_> = numeric.servers.iter().map(examine).collect();
        shared.membership.set_configuration(numeric);
        let poller = Arc::new(HealthChecker::new(ServerId(1), cluster.connect(), Arc::default()));
        let management = RoleManagement { shared: shared.clone(), settings: Arc::default(), poller };
        let connect = |address: &str, sql: &str| {
            let name = lock_database_of("shop").into();
            let client = Arc::new(|| ClientState::Waiting);
            let connection = DatabaseConnection::open(&shared.resources, &name, client).unwrap();
            let session = shared.records.begin_session(address, None);
            session.open_sql(&name, connection.progress(), connection.transaction());
            session.note_prepared(sql.as_bytes());
            session
        };
        let mut seen = LeaderObservations::default();
        let mut now_ms = 0;
        let mut steps_before_and_after_the_wait = async || {
            let mut steps = Vec::new();
            for pause_ms in [1, LEADER_STEADY_MS - 1, 1] {
                now_ms += pause_ms;
                management.locate_applications(&servers, &mut seen, now_ms).await;
                let (members, fitness) = management.assess(&servers, &[], &mut seen, now_ms);
                let targets = Targets { voters: 4, standbys: 0 };
                steps.push(rules::next_step(&members, &fitness, targets, ServerId(1)));
            }
            steps
        };
        let transfer = |id| Some(RoleStep::Transfer(ServerId(id)));
        let _waiter = connect("10.0.0.3:7", "SELECT token FROM holder");
        assert_eq!(steps_before_and_after_the_wait().await, [None; 3]);
        let mut holders = Vec::new();
        for (machine, step) in [(2, transfer(2)), (3, transfer(3)), (4, None), (1, None)] {
            holders.push(connect(&format!("10.0.0.{machine}:8"), RENEW));
            assert_eq!(steps_before_and_after_the_wait().await, [None, None, step], "{machine}");
        }
    }

    #[tokio::test]
    async fn a_successor_that_cannot_catch_up_does_not_keep_others_from_their_roles() {
        // Server 4 cannot be promoted, and server 3 is offline.
        let cluster = FakeCluster::new(&[Voter, Voter, Voter, Spare, Spare], 1, 3, 4);
        manage(&cluster).enable();
        assert_eq!(cluster.next_step().await, "node 5: voter");
        assert_eq!(cluster.next_step().await, "node 3: spare");
    }

    #[tokio::test]
    async fn the_servers_are_checked_again_after_a_slow_change() {
        // While server 4 takes the place of server 3, this one returns, and server 2 fails.
        let cluster = FakeCluster::new(&[Voter, Voter, Voter, Spare], 1, 3, 0);
        cluster.fail_with_next_change(2);
        manage(&cluster).enable();
        assert_eq!(cluster.next_step().await, "node 4: voter");
        assert_eq!(cluster.next_step().await, "node 2: spare");
    }

    #[tokio::test]
    async fn only_the_leader_assigns_roles_and_only_while_this_is_enabled() {
        let cluster = FakeCluster::new(&[Voter, Spare, Spare, Spare, Spare], 3, 2, 0);
        let settings = manage(&cluster);
        settings.set_target_voters(1);
        settings.set_target_standbys(1);
        settings.enable();
        pass_rounds().await;
        settings.disable();
        set_leader(&cluster.gateway, 1);
        pass_rounds().await;
        settings.set_target_voters(3);
        settings.set_target_standbys(0);
        settings.enable();
        pass_rounds().await;
        // Server 2 is offline. An earlier round would have made server 3 a stand-by.
        assert_eq!(cluster.next_step().await, "node 3: voter");
        assert_eq!(cluster.next_step().await, "node 4: voter");
    }
}
