//! Replaces failed voters automatically, by promoting and demoting servers while this node is the leader.
//!
//! A dqlite server is a *voter* (replicates the log and votes), a *stand-by* (replicates without voting) or a
//! *spare* (does neither). A cluster whose failed voter is not replaced tolerates one failure less. If *role
//! management* is enabled, the background task in this module therefore maintains a target number of voters
//! and of stand-bys.
//!
//! Every second, the task checks which servers are online ([`super::health`]), computes the next role change
//! ([`super::rules`]), and asks the Raft thread to commit that change. Raft allows only one configuration
//! change at a time, and a promotion can take minutes while the server catches up. So the task checks the
//! servers again before each further change.
//!
//! # Example
//!
//! The targets are three voters and one stand-by. S1 leads the voters S1, S2 and S3. S4 is a stand-by, and S5
//! is a spare. When S3 fails, the task makes three changes, each after a new health check:
//!
//! 1. S4 becomes a voter. It is preferred to S5 because it already has the log.
//! 2. S3 becomes a spare.
//! 3. S5 becomes a stand-by.
//!
//! When S3 returns, it remains a spare, because both targets are met.

use super::health::HealthChecker;
use super::rules::{self, RoleChange, Targets};
use crate::config::ROLE_MANAGEMENT_PERIOD_MS;
use crate::node::raft_thread::admin_requests::AdminRequestError;
use crate::node::replica::AdminAction;
use crate::node::shared::NodeHandles;
use crate::raft::{MembershipChange, RaftRefusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// Settings of role management, which the host application can change at any time.
pub struct RoleSettings {
    enabled: watch::Sender<bool>,
    target_voters: AtomicI32,
    target_standbys: AtomicI32,
}

impl Default for RoleSettings {
    fn default() -> RoleSettings {
        RoleSettings {
            enabled: watch::Sender::new(false),
            target_voters: AtomicI32::new(3),
            target_standbys: AtomicI32::new(0),
        }
    }
}

impl RoleSettings {
    /// Enables role management until [`RoleSettings::disable`].
    pub fn enable(&self) {
        self.enabled.send_replace(true);
    }

    /// Disables role management, because this server is about to stop. Returns whether role management was
    /// enabled.
    pub fn disable(&self) -> bool {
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
        loop {
            tokio::time::sleep(Duration::from_millis(ROLE_MANAGEMENT_PERIOD_MS)).await;
            if self.shared.resources.leadership.is_leading() {
                self.adjust().await;
            }
        }
    }

    /// Makes the necessary role changes, one after the other.
    ///
    /// A new health check precedes each change, because the previous change may have taken minutes while a
    /// promoted server caught up. Returns early if somebody else changes the configuration during a check.
    async fn adjust(&self) {
        // Servers that pass the health check, but could not catch up with the log. They are left out for the
        // rest of this call.
        let mut unfit = Vec::new();
        for _ in 0..self.shared.membership.servers().len() {
            let mut members = match self.poller.poll(&self.shared.membership.servers()).await {
                Ok(members) => members,
                Err(error) => {
                    tracing::warn!(%error, "role management cannot check the servers");
                    return;
                }
            };
            let now = self.shared.membership.servers();
            let unchanged = now.iter().map(|s| (s.id, s.role)).eq(members.iter().map(|m| (m.id, m.role)));
            if !unchanged {
                return;
            }
            members.retain(|member| !unfit.contains(&member.id));
            let change =
                rules::next_change(&members, self.settings.targets(), self.shared.membership.own_id());
            let Some(RoleChange { id, role }) = change else { return };
            let kind = AdminAction::Change(MembershipChange::Assign { id, role });
            match self.shared.orders.execute(kind).await {
                Ok(()) => tracing::info!(%id, role = role.name(), "role changed by role management"),
                Err(AdminRequestError::Refused(refusal)) => {
                    tracing::info!(%id, role = role.name(), %refusal, "role not changed");
                    if refusal != RaftRefusal::NoConnection {
                        return;
                    }
                    unfit.push(id);
                }
                Err(AdminRequestError::Stopping) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::testing::{FakeCluster, pass, set_leader};
    use crate::raft::RaftRole::{Spare, Voter};
    use crate::raft::ServerId;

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
    async fn a_successor_that_cannot_catch_up_does_not_keep_others_from_their_roles() {
        // Server 4 cannot be promoted, and server 3 is offline.
        let cluster = FakeCluster::new(&[Voter, Voter, Voter, Spare, Spare], 1, 3, 4);
        manage(&cluster).enable();
        assert_eq!(cluster.next_step().await, "server 5: voter");
        assert_eq!(cluster.next_step().await, "server 3: spare");
    }

    #[tokio::test]
    async fn the_servers_are_checked_again_after_each_change() {
        // While server 4 takes the place of server 3, this one returns, and server 2 fails.
        let cluster = FakeCluster::new(&[Voter, Voter, Voter, Spare], 1, 3, 0);
        cluster.fail_with_next_change(2);
        manage(&cluster).enable();
        assert_eq!(cluster.next_step().await, "server 4: voter");
        assert_eq!(cluster.next_step().await, "server 2: spare");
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
        assert_eq!(cluster.next_step().await, "server 3: voter");
        assert_eq!(cluster.next_step().await, "server 4: voter");
    }
}
