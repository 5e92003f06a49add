//! Decides whether a node may read the Raft messages of a server that connects to it.
//!
//! Raft trusts every message. But the sender may belong to another cluster that reuses an address, or may be
//! a clone: a second node that runs on a copy of a member's data directory. Reading its messages could mix
//! two logs or count one vote twice.
//!
//! A connecting server first sends its server id, its address and its *[cluster id]*, the random number that
//! identifies its cluster. From these, [`Decisions::gate`] chooses one of three actions:
//!
//! * **Refuse.** If the cluster id differs from this node's, the connection is closed unread.
//! * **Read.** If the Raft configuration lists that server id with that address, the connection is read at
//!   once.
//! * **Check.** An unknown server id or an unexpected address normally makes the connection wait while a
//!   background task ([`super::address_changes`]) checks the sender. For example, the sender claims to be S3
//!   at 10.0.0.9, but the configuration lists S3 at 10.0.0.3. The task asks the nodes at both addresses who
//!   they are. If a different node still runs as S3 at 10.0.0.3, the sender is a clone, and the check fails.
//!
//! A successful check grants an *admission*: the permission for that server to use that address. Later
//! connections of an admitted server are read at once.
//!
//! [`Decisions`] stores the admissions. It also stores whether this node itself may take part in Raft,
//! because this node may be a clone too.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::identity::holder;
use super::planted::IdentityDefect;
use super::rejoin::RecoveredLeader;
use crate::cluster_id::ClusterMatch;
use crate::cluster_id::record::{IdRecord, between_servers};
use crate::config::INBOUND_CONNECTIONS_MAX;
use crate::raft::{Configuration, PeerIdentity, ServerId};

/// Time for which an address claim is checked, and for which its connection waits for the result.
pub const CLAIM_LIFETIME: Duration = Duration::from_secs(5);
/// Largest number of pending address claims. The limit is needed because anybody who can connect can make a
/// claim.
const CLAIMS_MAX: usize = 32;

/// Whether this node may take part in its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Participation {
    /// The node takes part normally.
    #[default]
    Cleared,
    /// The node is on hold: it has a new address and may be a clone. It neither reads messages nor campaigns
    /// while it checks whether its original still runs.
    OnHold,
    /// The node is a clone, because another node runs as this server. The text explains that to the operator.
    Cloned(String),
}

/// Reason why a server is accepted at an address that the configuration does not list for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionReason {
    /// The server has changed its address. Messages are sent to the new address, and no other address is
    /// accepted for the server.
    AddressChanged,
    /// The listed address and the new address lead to the same node.
    Alias,
    /// No evidence speaks against the server, but its identity is not confirmed, for example because it runs
    /// C dqlite. The admission lasts until the server's connection closes.
    Unverified,
}

/// Permission for a server to use an address that the configuration does not list for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressAdmission {
    /// Id of the server, and the accepted address.
    pub server: PeerIdentity,
    /// Address that the configuration lists for the server, or `None` if the configuration lacks the server.
    /// The admission ends when this changes.
    pub listed: Option<String>,
    /// Reason for the admission.
    pub reason: AdmissionReason,
}

/// Everything that determines whose messages a node reads.
///
/// The tasks of [`super::id_task`] and [`super::address_changes`] make the decisions, and the Raft thread
/// applies them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decisions {
    /// Whether this node may take part itself.
    pub participation: Participation,
    /// Whether this node is on hold and may be a clone that was made for a separate cluster. The node then
    /// names no servers to its clients, which would otherwise go on to the cluster from which it was cloned.
    pub may_be_outside: bool,
    /// Address at which this node, while on hold, last saw its cluster running although none of the running
    /// servers is on the list that the host application has supplied.
    pub seen_outside_at: Option<String>,
    /// Whether this node started as the only voter of a cluster that has had other servers, for example after
    /// a forced recovery.
    pub has_started_as_last_voter: bool,
    /// Admissions of other servers, oldest first.
    pub admitted: Vec<AddressAdmission>,
    /// Voters at new addresses whose messages are ignored while the leader commits their address change. Each
    /// may be an outdated clone, so it must not help to commit its own change.
    pub barred: Vec<PeerIdentity>,
    /// This node's record of the cluster id, as stored on disk.
    pub record: Option<IdRecord>,
    /// Leader of a recovered cluster that has added this server, while the Raft thread gives up the old log
    /// in order to [rejoin](super::rejoin).
    pub rejoins: Option<RecoveredLeader>,
    /// Explanation for the operator, while this node serves nobody because a recovery has
    /// [left it out](super::left_out).
    pub left_out: Option<String>,
    /// Deliberate bug that the simulator has switched on.
    pub defect: Option<IdentityDefect>,
}

/// A server that has opened a connection to this node, as it describes itself.
#[derive(Debug, Clone, Copy)]
pub struct ConnectingServer<'a> {
    /// Id and address that the server has sent.
    pub server: &'a PeerIdentity,
    /// The server's record of its cluster id, if it has sent one.
    pub record: Option<&'a IdRecord>,
}

/// Decision about a new connection, made before any of its messages is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionVerdict {
    /// The connection's messages are read.
    Read,
    /// The connection waits while [`super::address_changes`] checks its server.
    Check,
    /// The connection is closed, because its server belongs to another cluster.
    Refuse,
}

/// An *address claim*: an unconfirmed statement that a server runs at a certain address.
#[derive(Debug, Clone)]
pub struct AddressClaim {
    /// Id of the server, and the claimed address.
    pub server: PeerIdentity,
    /// Whether a connection with this id and address waits for the result. Otherwise the claim is only
    /// hearsay.
    pub has_connection: bool,
}

/// Shared state that holds a node's [`Decisions`] and its pending address claims, each with the time at which
/// it was last made.
#[derive(Default)]
pub struct Admissions {
    decisions: watch::Sender<Decisions>,
    claims: Mutex<Vec<(AddressClaim, Instant)>>,
    new_claim: Notify,
}

/// Whether `address` is no network address but a placeholder, which the host application's connect function
/// translates. LXD uses the placeholder "1".
pub fn is_placeholder(address: &str) -> bool {
    !address.starts_with('@') && !address.contains([':', '.'])
}

impl Decisions {
    /// Whether this node may read Raft messages and campaign.
    pub fn takes_part(&self) -> bool {
        self.participation == Participation::Cleared && self.left_out.is_none()
    }

    /// Returns the admissions of the servers that have changed their address.
    pub fn moved(&self) -> impl Iterator<Item = &AddressAdmission> {
        self.admitted.iter().filter(|admission| admission.reason == AdmissionReason::AddressChanged)
    }

    /// Returns the address to which messages for the server `id` are sent: its admitted new address, or else
    /// the address in `configuration`. Returns `None` if `configuration` lacks the server.
    pub fn address_of<'a>(&'a self, id: ServerId, configuration: &'a Configuration) -> Option<&'a str> {
        let listed = &configuration.get(id)?.address;
        let is_current = |one: &&AddressAdmission| one.server.id == id && one.listed.as_ref() == Some(listed);
        Some(self.moved().find(is_current).map_or(listed, |moved| &moved.server.address))
    }

    /// Decides about a new connection from `connecting` to this node, `own`.
    ///
    /// A server outside the configuration may be the leader of a newer configuration, or may belong to
    /// another cluster. Such a server is checked if this node has a leader, or if at least one side has a
    /// cluster id but the ids do not show that the cluster is the same. A node whose configuration has at
    /// most one server skips this check, unless the node started as the last voter of its cluster. The last
    /// voter always checks, because the servers that a recovery has left out may return.
    ///
    /// So a node without a leader usually reads the messages of such a server unchecked, because the server
    /// may be a leader whose addition this node has missed. If either side has no cluster id, a check
    /// compares the two servers' member lists instead. C dqlite never has a cluster id.
    pub fn gate(
        &self,
        own: &PeerIdentity,
        connecting: ConnectingServer,
        configuration: &Configuration,
        has_leader: bool,
    ) -> ConnectionVerdict {
        let ours = IdRecord::settled(self.record.as_ref());
        let doubts_strangers =
            match between_servers(holder(own, ours), holder(connecting.server, connecting.record)) {
                _ if !has_leader && self.has(IdentityDefect::NoCheckWithoutLeader) => false,
                ClusterMatch::Different => return ConnectionVerdict::Refuse,
                ClusterMatch::Same => has_leader,
                ClusterMatch::Unknown => has_leader || ours.is_some() || connecting.record.is_some(),
            };
        let is_last_voter = self.has_started_as_last_voter && configuration.is_sole_voter(own.id);
        let doubts_strangers = is_last_voter || doubts_strangers && configuration.servers.len() > 1;
        if self.admit(connecting.server, configuration, doubts_strangers) {
            ConnectionVerdict::Read
        } else {
            ConnectionVerdict::Check
        }
    }

    /// Whether messages from the server `from` may be read. With `doubts_strangers`, a server outside
    /// `configuration` needs an admission; otherwise it needs none.
    pub fn admit(&self, from: &PeerIdentity, configuration: &Configuration, doubts_strangers: bool) -> bool {
        if !self.takes_part() || self.barred.contains(from) {
            return false;
        }
        let is_admitted = || self.admitted.iter().any(|admission| admission.server == *from);
        match self.address_of(from.id, configuration) {
            Some(address) if address == from.address => true,
            Some(address) => is_placeholder(address) || is_placeholder(&from.address) || is_admitted(),
            None => !doubts_strangers || is_admitted(),
        }
    }

    /// Adds an admission. An address change ([`AdmissionReason::AddressChanged`]) replaces all other
    /// admissions of that server. If the list is full, the oldest admission is dropped, preferably one that
    /// is not an address change.
    pub fn accept(&mut self, server: PeerIdentity, reason: AdmissionReason, configuration: &Configuration) {
        let listed = configuration.get(server.id).map(|listed| listed.address.clone());
        let is_replaced = |old: &PeerIdentity| {
            *old == server || reason == AdmissionReason::AddressChanged && old.id == server.id
        };
        self.admitted.retain(|old| !is_replaced(&old.server));
        if self.admitted.len() >= INBOUND_CONNECTIONS_MAX {
            let oldest = self.admitted.iter().position(|old| old.reason != AdmissionReason::AddressChanged);
            self.admitted.remove(oldest.unwrap_or(0));
        }
        if listed.as_ref() != Some(&server.address) {
            self.admitted.push(AddressAdmission { server, listed, reason });
        }
    }

    /// Removes the admission of `server` if its reason is [`AdmissionReason::Unverified`].
    pub fn revoke_unverified(&mut self, server: &PeerIdentity) {
        self.admitted.retain(|old| old.server != *server || old.reason != AdmissionReason::Unverified);
    }

    /// Removes the admissions of the servers whose listed address has changed in the new `configuration`.
    pub fn follow(&mut self, configuration: &Configuration) {
        let listed = |id| configuration.get(id).map(|server| &server.address);
        self.admitted.retain(|admission| admission.listed.as_ref() == listed(admission.server.id));
    }
}

impl Admissions {
    /// Returns the current decisions. The result holds a read lock, which blocks all changes.
    pub fn decisions(&self) -> watch::Ref<'_, Decisions> {
        self.decisions.borrow()
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<Decisions> {
        self.decisions.subscribe()
    }

    /// Applies `change` to the decisions, and notifies the subscribers if that has changed anything.
    pub fn decide(&self, change: impl FnOnce(&mut Decisions)) {
        self.decisions.send_if_modified(|decisions| {
            let before = decisions.clone();
            change(decisions);
            *decisions != before
        });
    }

    /// Ends the hold on this node, so that it takes part in its cluster. Has no effect on a node that is
    /// known to be a clone.
    pub fn clear(&self) {
        self.decide(|decisions| {
            if decisions.participation == Participation::OnHold {
                decisions.participation = Participation::Cleared;
                decisions.may_be_outside = false;
            }
        });
    }

    /// Queues an address claim, or renews an equal claim. Returns whether the claim is queued.
    ///
    /// If the queue is full, the claim of a server in the configuration (`is_member`) replaces the oldest
    /// claim, and any other claim is dropped.
    pub fn claim(&self, server: PeerIdentity, has_connection: bool, is_member: bool) -> bool {
        let mut claims = self.claims.lock();
        claims.retain(|(_, made_at)| made_at.elapsed() < CLAIM_LIFETIME);
        if let Some((known, made_at)) = claims.iter_mut().find(|(claim, _)| claim.server == server) {
            *made_at = Instant::now();
            known.has_connection |= has_connection;
            return true;
        }
        if claims.len() >= CLAIMS_MAX {
            if !is_member {
                return false;
            }
            claims.remove(0);
        }
        claims.push((AddressClaim { server, has_connection }, Instant::now()));
        self.new_claim.notify_one();
        true
    }

    /// Returns the pending claims, after removing the expired ones.
    pub fn claims(&self) -> Vec<AddressClaim> {
        let mut claims = self.claims.lock();
        claims.retain(|(_, made_at)| made_at.elapsed() < CLAIM_LIFETIME);
        claims.iter().map(|(claim, _)| claim.clone()).collect()
    }

    /// Removes a claim that needs no further check.
    pub fn remove_claim(&self, server: &PeerIdentity) {
        self.claims.lock().retain(|(claim, _)| claim.server != *server);
    }

    /// Waits until a new claim is queued. This method is cancel safe.
    pub async fn claimed(&self) {
        self.new_claim.notified().await;
    }
}
