//! Finds the leader for a server that receives no Raft messages, by polling the other servers every second.
//!
//! A *spare* is a member of the cluster that neither votes nor replicates the log, so the leader sends it
//! nothing. By itself, a spare knows neither whether its cluster works nor which servers the cluster has. And
//! a voter that was demoted while it was down does not even know that it is a spare. Such a server could not
//! answer a readiness check, or tell a client where the leader is.
//!
//! So whenever a server hears from no leader, its background task [`LeaderPolling`] connects to the other
//! servers as a client, and asks them for the leader. It looks for a leader whose configuration contains this
//! server. The result never affects Raft. It is used only for the readiness check, and for the *status
//! tables*: read-only SQL tables in which a server describes its state, and from which clients can learn the
//! leader.

use super::identity::NodeIdentity;
use super::probe::Probe;
use crate::cluster_id::ClusterMatch;
use crate::config::POLLED_SERVERS_MAX;
use crate::db::clock_ms;
use crate::net::connect::Connect;
use crate::node::report::PolledCluster;
use crate::node::shared::NodeHandles;
use crate::raft::{Configuration, ConfiguredServer, PeerIdentity, RaftRole, Time};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Interval between two polls. It equals the interval of the leader's health checks.
const PERIOD: Duration = Duration::from_secs(1);
/// Silence of the leader after which a server starts to poll, in milliseconds. If the election timeout is
/// longer, the election timeout applies.
const SILENCE_MS: u64 = 2000;

/// Addresses that the host application has supplied. A server that has changed its address looks for its
/// cluster there.
#[derive(Debug, Clone, Default)]
pub struct SuppliedAddresses {
    /// Addresses of all servers of the cluster, as given with `--cluster`. Empty if the host application has
    /// no such list.
    pub cluster: Vec<String>,
    /// Further addresses, whose servers may have left the cluster long ago.
    pub others: Vec<String>,
}

/// Server addresses that are known from outside the Raft log, for example from joining the cluster. The
/// `member` layer writes them, and the node reads them. Clones share their content.
#[derive(Clone, Default)]
pub struct Hints {
    /// Addresses in the list that a leader has last sent during this run.
    addresses: watch::Sender<Vec<String>>,
    /// Latest known list of servers, which may have been stored by an earlier run.
    known: watch::Sender<Configuration>,
    named: watch::Sender<SuppliedAddresses>,
}

impl Hints {
    /// Returns the addresses from all sources. The result may contain duplicates.
    pub fn all_addresses(&self) -> Vec<String> {
        let SuppliedAddresses { cluster, others } = self.named.borrow().clone();
        let known = self.known.borrow().servers.iter().map(|server| server.address.clone()).collect();
        [self.addresses.borrow().clone(), known, cluster, others].concat()
    }

    /// Replaces the known servers by a list that a leader has just sent.
    pub fn set(&self, servers: &[ConfiguredServer]) {
        self.addresses.send_replace(servers.iter().map(|server| server.address.clone()).collect());
        self.remember(servers);
    }

    /// Replaces the known servers by a list from the disk. Omits servers without an id, and entries that
    /// would make a configuration invalid: duplicates, and addresses with a NUL byte.
    pub fn remember(&self, servers: &[ConfiguredServer]) {
        let mut known = Configuration::default();
        for server in servers.iter().filter(|server| server.id.0 != 0 && !server.address.contains('\0')) {
            if !known.contains(server.id) && known.by_address(&server.address).is_none() {
                known.servers.push(server.clone());
            }
        }
        self.known.send_replace(known);
    }

    /// Sets the addresses that the host application has supplied.
    pub fn set_named(&self, named: SuppliedAddresses) {
        self.named.send_replace(named);
    }

    /// Returns the addresses that the host application has supplied.
    pub fn named(&self) -> SuppliedAddresses {
        self.named.borrow().clone()
    }

    /// Returns a receiver that holds the latest known list of servers, and is notified of later lists.
    pub fn known(&self) -> watch::Receiver<Configuration> {
        self.known.subscribe()
    }
}

/// Background task that polls the other servers for the leader.
///
/// Its result does not affect the replies to the protocol requests LEADER and CLUSTER, which must stay as in
/// C dqlite, Canonical's original implementation.
pub struct LeaderPolling {
    /// Handles to the rest of the node.
    pub shared: NodeHandles,
}

impl LeaderPolling {
    /// Polls whenever this node hears no leader. Runs until the node stops.
    ///
    /// `has_monitor` says that the node has an HTTP endpoint for readiness checks. Without such an endpoint,
    /// polling starts only after the first call of [`Hints::set`]. So a host application that manages its
    /// cluster by itself sees no connections for which it has no use.
    pub async fn run(self, has_monitor: bool) {
        let mut hints = self.shared.membership.hints.addresses.subscribe();
        // `self` owns the sender, so waiting cannot fail.
        let _ = hints.wait_for(|hints| has_monitor || !hints.is_empty()).await;
        loop {
            let may_be_outside = self.shared.membership.admissions.decisions().may_be_outside;
            let polled_cluster = if may_be_outside || self.hears_leader() { None } else { self.look().await };
            self.shared.records.set_polled_cluster(polled_cluster);
            let _ = timeout(PERIOD, hints.changed()).await;
        }
    }

    fn hears_leader(&self) -> bool {
        let view = self.shared.records.view();
        view.configuration.get(view.own).is_some_and(|own| own.role != RaftRole::Spare)
            && view.hears_leader(Time(clock_ms()), SILENCE_MS.max(view.election_timeout_ms))
    }

    /// Asks the previous leader, and then all known servers, for the leader and its configuration.
    ///
    /// Returns `None` if the leader does not list this server as a spare. If no leader is found, returns the
    /// previous result without its leader.
    async fn look(&self) -> Option<PolledCluster> {
        let own = self.shared.membership.own_id();
        let last = self.shared.records.polled_cluster();
        let node = self.shared.identity();
        let mut found = match last.as_ref().and_then(|last| last.leader.as_ref()) {
            Some(leader) => {
                find_leader(self.shared.connect.clone(), leader.address.clone(), node.clone()).await
            }
            None => None,
        };
        if found.is_none() {
            let listed =
                last.iter().flat_map(|last| last.servers.clone()).chain(self.shared.membership.servers());
            let mut addresses = self.shared.membership.hints.addresses.borrow().clone();
            addresses.extend(listed.filter(|server| server.id != own).map(|server| server.address));
            addresses.sort();
            addresses.dedup();
            found = self.ask_all(addresses, &node).await;
        }
        match found {
            Some((leader, servers)) => {
                let is_spare =
                    servers.iter().any(|server| server.id == own && server.role == RaftRole::Spare);
                is_spare.then(|| PolledCluster { leader: Some(leader), servers, at: Time(clock_ms()) })
            }
            None => last.map(|last| PolledCluster { leader: None, ..PolledCluster::clone(&last) }),
        }
    }

    async fn ask_all(
        &self,
        mut addresses: Vec<String>,
        own: &NodeIdentity,
    ) -> Option<(PeerIdentity, Vec<ConfiguredServer>)> {
        let mut asked = JoinSet::new();
        loop {
            while asked.len() < POLLED_SERVERS_MAX {
                let Some(address) = addresses.pop() else { break };
                asked.spawn(find_leader(self.shared.connect.clone(), address, own.clone()));
            }
            if let Ok(Some(found)) = asked.join_next().await? {
                return Some(found);
            }
        }
    }
}

/// Asks the server at `address` for the leader, and follows one redirection. Returns the leader and its
/// servers if the leader names itself, lists the server `own`, and does not have a different cluster id.
async fn find_leader(
    connect: Connect,
    mut address: String,
    own: NodeIdentity,
) -> Option<(PeerIdentity, Vec<ConfiguredServer>)> {
    for _ in 0..2 {
        let mut probe = Probe::open(&connect, &address).await.ok()?;
        let leader = probe.leader().await.ok()??;
        if leader.address != address {
            address = leader.address;
            continue;
        }
        let list = probe.servers().await.ok()?;
        let identity = probe.identity(None).await.ok()?;
        let is_foreign =
            identity.is_some_and(|leader| own.compare_clusters(&leader) == ClusterMatch::Different);
        return (list.contains(own.own.id) && !is_foreign).then_some((leader, list.servers));
    }
    None
}
