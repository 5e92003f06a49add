//! Tracks which cluster a node belongs to, which servers that cluster has, and at which addresses they run.
//!
//! Raft assumes that each server id stands for exactly one data directory in exactly one cluster. Operators
//! break this assumption: they reuse addresses for another cluster, clone disks, replace disks with empty
//! ones, and move servers to new addresses. Unnoticed, such mistakes could merge two logs or let one server
//! vote twice. This module detects them before a message reaches the Raft state machine.
//!
//! These checks query other servers outside the Raft protocol. Two unrelated jobs, `leader_polling` and
//! `space`, send such queries too, and so are also in this module. The submodules are:
//!
//! | module | job |
//! |---|---|
//! | [`agreement`], [`id_task`] | agree on the *cluster id*, a random number that identifies the cluster |
//! | [`admissions`] | decides whether the messages of a connecting server may be read |
//! | [`address_changes`] | decides whether a node at a new address has moved or runs on a cloned disk |
//! | [`split_brain`] | detects a second cluster that a server has bootstrapped after losing its disk |
//! | [`left_out`] | stops a server that a forced recovery has left out from serving |
//! | [`rejoin`] | lets such a server return when it is added again |
//! | [`leader_polling`] | finds the leader for a server that gets no Raft messages |
//! | [`space`] | asks the voters whether their disks have room for a large transaction |
//! | [`probe`], [`identity`] | ask the node at an address who it is, for all of the modules above |
//! | [`planted`] | has deliberate bugs which simulation tests must find |
//!
//! The rules in `agreement`, `admissions` and `address_changes::rules` are pure functions, so simulation
//! tests run the same code as a real node.
//!
//! This file defines [`Membership`], the state that the submodules share. The thread that runs Raft publishes
//! the current configuration and leader there, and the tasks that serve clients read both.

pub mod address_changes;
pub mod admissions;
pub mod agreement;
pub mod id_task;
pub mod identity;
pub mod leader_polling;
pub mod left_out;
pub mod planted;
pub mod probe;
pub mod rejoin;
pub mod space;
pub mod split_brain;

use super::Warning;
use crate::cluster_id::Lineage;
use crate::cluster_id::record::IdRecord;
use crate::config::SERVERS_NAMED_MAX;
use crate::raft::{Configuration, ConfiguredServer, PeerIdentity, RaftRole, ServerId, Term};
use admissions::{
    AdmissionReason, Admissions, CLAIM_LIFETIME, ConnectingServer, ConnectionVerdict, Decisions,
    Participation, is_placeholder,
};
use agreement::ClusterOrigin;
use leader_polling::Hints;
use rejoin::RecoveredServers;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// Time within which a leader is expected to contact a server that has announced its new address.
const ARRIVAL: Duration = Duration::from_secs(3);

/// A node's knowledge of its cluster. The Raft thread and the tasks of this module update it, and all
/// sessions read it.
pub struct Membership {
    own: PeerIdentity,
    view: watch::Sender<MembershipView>,
    /// Whether the startup grace period of a bootstrap node is running. Clients then wait, because this
    /// server may belong to another cluster: see [`split_brain`].
    is_in_grace_period: watch::Sender<bool>,
    hints: Hints,
    /// Decisions on which servers are accepted at which addresses, and on whether this node may take part
    /// itself.
    pub admissions: Admissions,
    /// Wakes the [`id_task`], so that it polls the other servers.
    id_news: Notify,
    /// Notified whenever no question of [`left_out`] is under way.
    members_asked: Notify,
    /// Servers of a recovered cluster that have connected, and that the [`id_task`] has yet to ask.
    recovered_servers: RecoveredServers,
    /// Latest term in which this node became the leader.
    leading_term: AtomicU64,
}

/// Subscription to the changes of a [`Membership`]: of its [`MembershipView`], of the server list in its
/// [`Hints`], and of its [`Decisions`].
pub struct MembershipUpdates {
    view: watch::Receiver<MembershipView>,
    known: watch::Receiver<Configuration>,
    decisions: watch::Receiver<Decisions>,
}

impl MembershipUpdates {
    /// Waits until something has changed since the last call. The [`Membership`] must outlive the call.
    pub async fn next(&mut self) {
        let _ = tokio::select! {
            changed = self.view.changed() => changed,
            changed = self.known.changed() => changed,
            changed = self.decisions.changed() => changed,
        };
    }
}

/// Configuration and leader as the Raft thread last published them, and facts about the node's start.
#[derive(Debug, Clone, Default)]
pub struct MembershipView {
    /// Current configuration.
    pub configuration: Configuration,
    /// Leader with its current address, if this server knows one.
    pub leader: Option<PeerIdentity>,
    /// Whether, when the node started, its cluster had never had any server but this one.
    pub has_started_alone: bool,
    /// Whether the cluster is new, or may have had a cluster id before.
    pub origin: ClusterOrigin,
    /// Whether `origin` has been anything but [`ClusterOrigin::Existing`] since the start, that is, whether
    /// the node started in a new cluster.
    has_started_new: bool,
    /// Time at which this server began to take part in its cluster at a new address.
    pub arrived_at: Option<Instant>,
}

impl MembershipView {
    /// Gives the server `current.id` in `servers` the address `current.address`. Does nothing if the
    /// configuration already contains that address, because clients expect each address only once.
    fn correct(&self, current: &PeerIdentity, servers: &mut [ConfiguredServer]) {
        if self.configuration.by_address(&current.address).is_some() {
            return;
        }
        if let Some(server) = servers.iter_mut().find(|server| server.id == current.id) {
            server.address.clone_from(&current.address);
        }
    }
}

impl Membership {
    /// Creates the state for the server that was started as `own`. The configuration is empty at first.
    pub fn new(own: PeerIdentity) -> Membership {
        Membership {
            own,
            view: watch::Sender::default(),
            is_in_grace_period: watch::Sender::default(),
            hints: Hints::default(),
            admissions: Admissions::default(),
            id_news: Notify::new(),
            members_asked: Notify::new(),
            recovered_servers: RecoveredServers::default(),
            leading_term: AtomicU64::new(0),
        }
    }

    /// Returns this node's record of the cluster id, whether the id is only proposed or already agreed.
    pub fn record(&self) -> Option<IdRecord> {
        self.admissions.decisions().record.clone()
    }

    /// Returns the cluster id with the cluster's former ids, or `None` until the servers have agreed on the
    /// id.
    pub fn lineage(&self) -> Option<Lineage> {
        IdRecord::settled(self.admissions.decisions().record.as_ref()).map(|record| record.lineage.clone())
    }

    /// Publishes the record of the cluster id. The record must already be on disk.
    pub fn set_record(&self, record: Option<IdRecord>) {
        self.admissions.decide(|decisions| decisions.record = record);
    }

    /// Publishes whether the cluster is new, or may have had a cluster id before.
    pub fn set_origin(&self, origin: ClusterOrigin) {
        self.view.send_modify(|view| {
            view.origin = origin;
            view.has_started_new |= origin != ClusterOrigin::Existing;
        });
    }

    /// Whether this node leads a cluster that cannot have had a cluster id before this node started.
    ///
    /// A node that bootstrapped alone counts only while it is still alone, because it may since have rejoined
    /// an older cluster.
    pub fn leads_new_cluster(&self) -> bool {
        let view = self.view.borrow();
        let is_alone = view.configuration.servers.len() == 1;
        view.leader.as_ref().is_some_and(|leader| leader.id == self.own.id)
            && (view.origin == ClusterOrigin::Bootstrapped || view.has_started_new && is_alone)
    }

    /// Wakes the [`id_task`], because another server may know more about the cluster id.
    pub fn note_id_news(&self) {
        self.id_news.notify_one();
    }

    /// Publishes that this node has become the leader of `term`. Must be called before the node answers any
    /// request in that term.
    pub fn set_leading_term(&self, term: Term) {
        self.leading_term.store(term.0, Ordering::SeqCst);
    }

    /// Attaches the handle through which the code that runs the node supplies server addresses.
    pub fn with_hints(self, hints: Hints) -> Membership {
        Membership { hints, ..self }
    }

    /// Returns the server addresses that are known from outside the Raft log.
    pub fn hints(&self) -> &Hints {
        &self.hints
    }

    /// Returns the id and the address with which this server was started.
    pub fn own(&self) -> &PeerIdentity {
        &self.own
    }

    /// Returns the current configuration.
    pub fn configuration(&self) -> Configuration {
        self.view.borrow().configuration.clone()
    }

    /// Returns the most up-to-date list of servers that this node has.
    ///
    /// A voter or stand-by receives the log, so its configuration is current. Any other server uses the list
    /// in its [`Hints`] instead, if that list contains this server.
    pub fn last_known(&self) -> Configuration {
        let configuration = self.configuration();
        let known = self.hints.known().borrow().clone();
        let is_informed = configuration.get(self.own.id).is_some_and(|own| own.role != RaftRole::Spare);
        if is_informed || !known.contains(self.own.id) { configuration } else { known }
    }

    /// Returns the addresses, other than its current one, under which this server appears in its own server
    /// lists. The address from [`Membership::last_known`] comes first. A non-empty result means that the
    /// server has changed its address, or is a clone.
    ///
    /// The result is empty for the only server of a cluster, because no other server depends on its address.
    pub fn former_addresses(&self) -> Vec<String> {
        let newest = self.last_known();
        let own = &self.own;
        if newest.servers.len() < 2 || is_placeholder(&own.address) {
            return Vec::new();
        }
        let lists = [newest, self.hints.known().borrow().clone()];
        let listed = lists.iter().filter_map(|list| Some(list.get(own.id)?.address.clone()));
        listed.filter(|address| *address != own.address && !is_placeholder(address)).collect()
    }

    /// Puts this node on hold ([`Participation::OnHold`]) if it runs at another address than its cluster has
    /// for it. The node then takes no part in Raft until [`address_changes`] has found that it is not a
    /// clone.
    pub fn hold_if_address_changed(&self) {
        let is_listed = self.last_known().get(self.own.id).is_some_and(|own| own.address == self.own.address);
        if !is_listed && !self.former_addresses().is_empty() {
            let has_list = !self.hints.named().cluster.is_empty();
            self.admissions.decide(|decisions| {
                decisions.participation = Participation::OnHold;
                decisions.may_be_outside = has_list;
            });
        }
    }

    /// Records that this server has been cleared to take part at its new address.
    pub fn set_arrived(&self) {
        self.view.send_modify(|view| view.arrived_at = Some(Instant::now()));
    }

    /// Whether this server has a new address and either is still on hold, or was cleared so recently that the
    /// leader has had no time to reach it. Such a server should not serve reads, because its data may be
    /// seconds older than that of the other servers.
    pub fn is_arriving(&self) -> bool {
        let is_held = self.admissions.decisions().participation == Participation::OnHold;
        let view = self.view.borrow();
        is_held || view.leader.is_none() && view.arrived_at.is_some_and(|at| at.elapsed() < ARRIVAL)
    }

    /// Whether a message from the server `from` may be passed to the Raft core.
    pub fn admits(&self, from: &PeerIdentity) -> bool {
        self.admissions.decisions().admit(from, &self.view.borrow().configuration, false)
    }

    /// Applies [`Decisions::gate`] to a new connection, with the current configuration and leader.
    fn gate(&self, connecting: ConnectingServer) -> ConnectionVerdict {
        let decisions = self.admissions.decisions();
        let view = self.view.borrow();
        decisions.gate(&self.own, connecting, &view.configuration, view.leader.is_some())
    }

    /// Returns the reason to refuse a connection if the connecting server has a different cluster id. If the
    /// ids differ but the server may just have an outdated id, wakes the [`id_task`] instead.
    pub fn refusal(&self, connecting: ConnectingServer) -> Option<String> {
        let theirs = connecting.record?.lineage.id;
        let ours = self.lineage()?.id;
        if self.gate(connecting) == ConnectionVerdict::Refuse {
            return Some(format!("it belongs to the cluster {theirs}, and this node to the cluster {ours}"));
        }
        if theirs != ours {
            self.note_id_news();
        }
        None
    }

    /// Returns whether `connecting` belongs to a cluster that a recovery has made from this node's cluster,
    /// and that this node is not part of. If so, has the [`id_task`] check whether this node must [`rejoin`].
    pub fn note_if_recovered(&self, connecting: ConnectingServer) -> bool {
        let is_recovered = rejoin::is_left_out(&self.own, self.record().as_ref(), connecting);
        if is_recovered {
            self.recovered_servers.add(&connecting.server.address);
            self.note_id_news();
        }
        is_recovered
    }

    /// Waits until the server behind an open connection turns out to belong to another cluster, and returns
    /// the reason. That can happen later than at connection time, because this node may learn its own cluster
    /// id only afterwards.
    pub async fn await_refusal(&self, connecting: ConnectingServer<'_>) -> String {
        let mut decisions = self.admissions.subscribe();
        loop {
            if let Some(reason) = self.refusal(connecting) {
                return reason;
            }
            // `self` owns the sender, so waiting cannot fail.
            let _ = decisions.changed().await;
        }
    }

    /// Waits until the messages of a new connection may be read. Returns false if that is not decided within
    /// [`CLAIM_LIFETIME`].
    pub async fn await_admission(&self, connecting: ConnectingServer<'_>) -> bool {
        let mut changes = self.changes();
        let admitted = async {
            while !self.admits_or_claims(connecting) {
                changes.next().await;
            }
        };
        tokio::time::timeout(CLAIM_LIFETIME, admitted).await.is_ok()
    }

    /// Whether the connection may be read now. If its server must be checked first, queues an address claim
    /// for [`address_changes`].
    fn admits_or_claims(&self, connecting: ConnectingServer) -> bool {
        let from = connecting.server;
        match self.gate(connecting) {
            ConnectionVerdict::Refuse => false,
            // The connection has this server's own id. Let it pass, so that its first message is refused with
            // an explanation.
            ConnectionVerdict::Check if from.id == self.own.id => true,
            ConnectionVerdict::Check => {
                let is_member = self.role_of(from.id).is_some();
                !self.admissions.claim(from.clone(), true, is_member) && self.admits(from)
            }
            ConnectionVerdict::Read => true,
        }
    }

    /// Records that a server is said to run at a certain address. If that address is news, queues an address
    /// claim, so that [`address_changes`] checks it.
    pub fn note_reported_address(&self, server: PeerIdentity) {
        let decisions = self.admissions.decisions();
        let view = self.view.borrow();
        let Some(current) = decisions.address_of(server.id, &view.configuration) else { return };
        let is_alias =
            decisions.admitted.iter().any(|one| one.server == server && one.reason == AdmissionReason::Alias);
        let is_news = if server.id == self.own.id { server != self.own } else { current != server.address };
        if is_news && !is_alias && !is_placeholder(current) && !is_placeholder(&server.address) {
            self.admissions.claim(server, false, true);
        }
    }

    /// Subscribes to all changes that can affect the addresses or the admission of servers.
    pub fn changes(&self) -> MembershipUpdates {
        MembershipUpdates {
            view: self.subscribe(),
            known: self.hints.known(),
            decisions: self.admissions.subscribe(),
        }
    }

    /// Returns the id of this server.
    pub fn own_id(&self) -> ServerId {
        self.own.id
    }

    /// Returns the servers of the current configuration, in its order, with their current addresses as far as
    /// this server knows them. Returns no servers while this node may be a clone that was made for another
    /// cluster: see [`Decisions::may_be_outside`].
    ///
    /// After a server has changed its address, the configuration has the old address until a leader commits
    /// the change, but clients need the new address. A node knows two addresses to be current: its own, and
    /// the leader's, which the leader sends when it connects.
    pub fn servers(&self) -> Vec<ConfiguredServer> {
        if self.admissions.decisions().may_be_outside {
            return Vec::new();
        }
        let view = self.view.borrow();
        let mut servers = view.configuration.servers.clone();
        for current in view.leader.iter().chain([&self.own]) {
            view.correct(current, &mut servers);
        }
        servers
    }

    /// Returns the leader to name to clients, with its current address. As in C dqlite, only a voter names a
    /// leader; stand-bys and spares return `None`.
    pub fn leader(&self) -> Option<PeerIdentity> {
        let view = self.view.borrow();
        view.configuration.get(self.own.id).filter(|own| own.role == RaftRole::Voter)?;
        view.leader.clone()
    }

    /// Returns the role of a server in the current configuration.
    pub fn role_of(&self, id: ServerId) -> Option<RaftRole> {
        self.view.borrow().configuration.get(id).map(|server| server.role)
    }

    /// Returns the leader if this server knows it, whatever this server's role. A spare usually knows none,
    /// because leaders do not contact spares.
    pub fn known_leader(&self) -> Option<PeerIdentity> {
        self.view.borrow().leader.clone()
    }

    /// Returns a warning if the configuration that was loaded from the data directory has this server at
    /// another address, or does not have it at all. Neither is an error, because the server may have changed
    /// its address or been removed.
    pub fn warning(&self, Configuration { servers }: &Configuration) -> Option<Warning> {
        let PeerIdentity { id, address } = &self.own;
        match servers.iter().find(|server| server.id == *id) {
            _ if servers.is_empty() => None,
            Some(own) if own.address == *address => None,
            Some(own) => {
                let text = format!(
                    "this node was started with the address {address:?}, but its cluster has it at {:?}: \
                     it announces the new address to the other nodes, unless it is a copy of a node that \
                     still runs at the old address",
                    own.address
                );
                Some(Warning { text, is_urgent: false })
            }
            None => {
                let named = servers.iter().take(SERVERS_NAMED_MAX);
                let named: Vec<_> = named.map(|s| format!("{} at {:?}", s.id, s.address)).collect();
                let more = if servers.len() > named.len() { ", ..." } else { "" };
                let text = format!(
                    "this node was started with the id {id}, but its directory belongs to a cluster \
                     without it (nodes {}{more}): it cannot serve clients until a cluster adds it; if \
                     it is one of these nodes, start it with the id of that node",
                    named.join(", ")
                );
                Some(Warning { text, is_urgent: true })
            }
        }
    }

    /// Checks that a snapshot from the server `from`, whose configuration is `theirs`, comes from this node's
    /// cluster.
    ///
    /// A snapshot replaces all data, and its sender may not have sent a cluster id. The snapshot is accepted
    /// if this node's configuration contains the sender, or if `theirs` contains this server. A server
    /// without a configuration accepts any valid snapshot, because it is about to join a cluster.
    pub fn check_snapshot(&self, from: ServerId, theirs: &Configuration) -> Result<(), String> {
        let ours = &self.view.borrow().configuration;
        theirs.check()?;
        if ours.servers.is_empty() || ours.contains(from) || theirs.contains(self.own.id) {
            return Ok(());
        }
        let own = self.own.id;
        Err(format!("a snapshot of another cluster: it has no node {own}, and ours has no node {from}"))
    }

    /// Publishes a new configuration, and drops the admissions that it makes obsolete.
    pub fn set_configuration(&self, configuration: Configuration) {
        self.view.send_modify(|view| view.configuration = configuration.clone());
        self.admissions.decide(|decisions| decisions.follow(&configuration));
    }

    /// Publishes a new leader, or that there is none.
    pub fn set_leader(&self, leader: Option<PeerIdentity>) {
        self.view.send_modify(|view| view.leader = leader);
    }

    /// Publishes that, when the node started, its cluster had never had any other server.
    pub fn set_started_alone(&self) {
        self.view.send_modify(|view| view.has_started_alone = true);
    }

    /// Starts or ends the startup grace period of a bootstrap node, during which clients wait. See
    /// [`split_brain`].
    pub fn set_grace_period(&self, is_in_grace_period: bool) {
        self.is_in_grace_period.send_replace(is_in_grace_period);
    }

    /// Waits for the end of the startup grace period of a bootstrap node, which has a time limit. Returns at
    /// once on all other servers.
    pub async fn grace_period_ended(&self) {
        // Waiting fails only if the sender was dropped, and `self` owns the sender.
        let _ = self.is_in_grace_period.subscribe().wait_for(|is_in_grace_period| !is_in_grace_period).await;
    }

    /// Returns a receiver that is notified whenever the [`MembershipView`] changes.
    pub fn subscribe(&self) -> watch::Receiver<MembershipView> {
        self.view.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(id: u64, address: &str) -> PeerIdentity {
        PeerIdentity { id: ServerId(id), address: address.into() }
    }

    fn server(id: u64, address: &str, role: RaftRole) -> ConfiguredServer {
        ConfiguredServer { id: ServerId(id), address: address.into(), role }
    }

    /// Server 1, started at "one", in a cluster with another voter at "b" and a spare at "c".
    fn membership(configured: &str, role: RaftRole) -> Membership {
        let membership = Membership::new(peer(1, "one"));
        let others = [server(2, "b", RaftRole::Voter), server(3, "c", RaftRole::Spare)];
        let servers = [server(1, configured, role)].into_iter().chain(others).collect();
        membership.set_configuration(Configuration { servers });
        membership
    }

    fn addresses(membership: &Membership) -> Vec<String> {
        membership.servers().into_iter().map(|server| server.address).collect()
    }

    #[test]
    fn this_server_and_the_leader_are_named_where_they_run() {
        let membership = membership("a", RaftRole::Voter);
        assert_eq!((membership.leader(), addresses(&membership)), (None, strings(["one", "b", "c"])));
        membership.set_leader(Some(peer(2, "two")));
        assert_eq!(membership.leader(), Some(peer(2, "two")));
        assert_eq!(addresses(&membership), strings(["one", "two", "c"]));
        // The leader has returned to its old address.
        membership.set_leader(Some(peer(2, "b")));
        assert_eq!(
            (membership.leader(), addresses(&membership)),
            (Some(peer(2, "b")), strings(["one", "b", "c"]))
        );
    }

    #[test]
    fn no_address_is_told_twice() {
        let membership = membership("a", RaftRole::Voter);
        membership.set_leader(Some(peer(2, "c")));
        assert_eq!(
            (membership.leader(), addresses(&membership)),
            (Some(peer(2, "c")), strings(["one", "b", "c"]))
        );
        let swapped = Membership::new(peer(1, "b"));
        swapped.set_configuration(membership.view.borrow().configuration.clone());
        assert_eq!(addresses(&swapped), strings(["a", "b", "c"]));
    }

    #[test]
    fn a_leader_that_the_configuration_does_not_have_yet_is_named() {
        let membership = membership("one", RaftRole::Voter);
        membership.set_leader(Some(peer(9, "nine")));
        assert_eq!(
            (membership.leader(), addresses(&membership)),
            (Some(peer(9, "nine")), strings(["one", "b", "c"]))
        );
    }

    #[test]
    fn a_server_that_is_no_voter_names_nobody() {
        for role in [RaftRole::Standby, RaftRole::Spare] {
            let membership = membership("a", role);
            membership.set_leader(Some(peer(2, "b")));
            assert_eq!((membership.leader(), membership.known_leader()), (None, Some(peer(2, "b"))));
        }
        let removed = Membership::new(peer(7, "seven"));
        removed.set_configuration(membership("a", RaftRole::Voter).view.borrow().configuration.clone());
        removed.set_leader(Some(peer(2, "b")));
        assert_eq!(removed.leader(), None);
    }

    fn configuration(ids: &[u64]) -> Configuration {
        let servers = ids.iter().map(|id| server(*id, &format!("s{id}"), RaftRole::Voter)).collect();
        Configuration { servers }
    }

    #[test]
    fn a_start_with_another_id_or_address_than_the_directory_has_is_told() {
        let warning =
            |own: PeerIdentity, configured: &[u64]| Membership::new(own).warning(&configuration(configured));
        assert_eq!(warning(peer(1, "s1"), &[1, 2]), None);
        assert_eq!(warning(peer(7, "s1"), &[]), None);
        let Warning { text, is_urgent } = warning(peer(1, "new"), &[1, 2]).unwrap();
        assert!(!is_urgent && text.contains("\"new\"") && text.contains("\"s1\""), "{text}");
        let Warning { text, is_urgent } = warning(peer(7, "s1"), &[1, 2]).unwrap();
        assert!(is_urgent && text.contains("id 7") && text.contains("nodes 1 at \"s1\", 2 at"), "{text}");
        let Warning { text, .. } = warning(peer(7, "s1"), &(10..100).collect::<Vec<_>>()).unwrap();
        assert!(text.len() < 500 && text.contains(", ..."), "{text}");
    }

    #[test]
    fn a_snapshot_must_have_to_do_with_this_server() {
        let membership = membership("a", RaftRole::Voter);
        let check = |from, theirs: &[u64]| membership.check_snapshot(ServerId(from), &configuration(theirs));
        // The leader is in our configuration, or this server is in that of the snapshot.
        assert_eq!(check(2, &[7, 8]), Ok(()));
        assert_eq!(check(9, &[1, 8, 9]), Ok(()));
        // The snapshot belongs to another cluster, or its configuration is empty.
        assert!(check(9, &[8, 9]).unwrap_err().contains("another cluster"));
        assert!(check(2, &[]).unwrap_err().contains("without voters"));
        let fresh = Membership::new(peer(1, "one"));
        assert_eq!(fresh.check_snapshot(ServerId(9), &configuration(&[8, 9])), Ok(()));
        assert!(fresh.check_snapshot(ServerId(9), &configuration(&[])).is_err());
    }

    fn strings<const N: usize>(all: [&str; N]) -> Vec<String> {
        all.map(str::to_owned).to_vec()
    }
}
