//! Whose messages this node reads: the id of its cluster, the addresses from which it accepts other servers
//! beside those of the configuration, and whether it may take part itself. The Raft thread applies these
//! decisions, and the tasks of [`super::id_task`] and [`super::moves`] make them.
//!
//! A server tells the id of its cluster when it connects, and a connection with another id is closed unread.
//! If either side has none, as C, the lists of servers decide.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::identity::holder;
use super::planted::IdentityDefect;
use crate::cluster_id::Kinship;
use crate::cluster_id::record::{IdRecord, between_servers};
use crate::config::INBOUND_CONNECTIONS_MAX;
use crate::raft::{Configuration, Peer, ServerId};

/// Time for which a claim is checked, and for which its connection waits for the result.
pub const CLAIM_LIFETIME: Duration = Duration::from_secs(5);
/// Number of claims that are checked at a time. Anybody can make them.
const CLAIMS_MAX: usize = 32;

/// Right of this node to take part in its cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Standing {
    /// The node takes part.
    #[default]
    Cleared,
    /// The node has a new address, and neither reads messages nor campaigns while it looks for an original.
    Held,
    /// Another node is this server. The text is for the operator.
    Copy(String),
}

/// Reason why a server is accepted at an address that the configuration does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ground {
    /// The server has moved there. Messages go there, and no other address is accepted for it.
    Moved,
    /// Both addresses lead to the same node.
    Alias,
    /// Nothing speaks against it, but it does not say who it is. Lasts until its connection ends.
    Unverified,
}

/// Server at an address that the configuration does not have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// Id, and the accepted address.
    pub server: Peer,
    /// Address in the configuration, if that has the server. The admission ends when it changes.
    pub listed: Option<String>,
    /// Reason for the admission.
    pub ground: Ground,
}

/// All decisions of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Decisions {
    /// Right of the node itself.
    pub standing: Standing,
    /// Whether this node is held, and its list may be that of another cluster. It then names no servers to
    /// its clients, which would go on to the cluster from which it was copied.
    pub may_be_outside: bool,
    /// Address at which this held node has last seen its cluster run outside of its list.
    pub seen_outside_at: Option<String>,
    /// Whether this node has started as the only voter that is left of a cluster, as after a recovery.
    pub has_started_as_last_voter: bool,
    /// Other servers, the oldest admission first.
    pub admitted: Vec<Admission>,
    /// Voters that must not help to commit their own new addresses.
    pub barred: Vec<Peer>,
    /// Record of the id of the cluster, as it is on the disk.
    pub record: Option<IdRecord>,
    /// Defect that the simulator has planted.
    pub defect: Option<IdentityDefect>,
}

/// Server that has opened a connection, with the id of its cluster if it has told one.
#[derive(Debug, Clone, Copy)]
pub struct Visitor<'a> {
    /// Id and address.
    pub server: &'a Peer,
    /// Its record.
    pub record: Option<&'a IdRecord>,
}

/// Decision about a connection, before any of its messages is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Gate {
    /// Its messages are read.
    Read,
    /// The connection waits while [`super::moves`] checks its server.
    Check,
    /// The connection is closed, because its server belongs to another cluster.
    Refuse,
}

/// Statement that a server runs at an address.
#[derive(Debug, Clone)]
pub struct AddressClaim {
    /// Id and address.
    pub server: Peer,
    /// Whether a connection with this id and address waits.
    pub has_connection: bool,
}

/// Decisions, and the claims that wait for one, with the times at which they were made.
#[derive(Default)]
pub struct Admissions {
    decisions: watch::Sender<Decisions>,
    claims: Mutex<Vec<(AddressClaim, Instant)>>,
    new_claim: Notify,
}

/// Whether an address is a placeholder such as the "1" of LXD, which its connect function translates.
pub fn is_placeholder(address: &str) -> bool {
    !address.starts_with('@') && !address.contains([':', '.'])
}

impl Decisions {
    /// Returns the servers that have moved.
    pub fn moved(&self) -> impl Iterator<Item = &Admission> {
        self.admitted.iter().filter(|admission| admission.ground == Ground::Moved)
    }

    /// Returns the address to which messages for a server go.
    pub fn address_of<'a>(&'a self, id: ServerId, configuration: &'a Configuration) -> Option<&'a str> {
        let listed = &configuration.get(id)?.address;
        let is_current = |one: &&Admission| one.server.id == id && one.listed.as_ref() == Some(listed);
        Some(self.moved().find(is_current).map_or(listed, |moved| &moved.server.address))
    }

    /// Decides about a connection to the node `own`. A server outside the configuration may lead a later one,
    /// or another cluster. So it is checked while there is a leader, and if only one side has an id. The last
    /// voter always checks: the servers that it has left behind may return.
    pub fn gate(
        &self,
        own: &Peer,
        visitor: Visitor,
        configuration: &Configuration,
        has_leader: bool,
    ) -> Gate {
        let ours = IdRecord::settled(self.record.as_ref());
        let doubts_strangers =
            match between_servers(holder(own, ours), holder(visitor.server, visitor.record)) {
                _ if !has_leader && self.has(IdentityDefect::NoCheckWithoutLeader) => false,
                Kinship::Different => return Gate::Refuse,
                Kinship::Same => has_leader,
                Kinship::Unknown => has_leader || ours.is_some() || visitor.record.is_some(),
            };
        let is_last_voter = self.has_started_as_last_voter && configuration.is_sole_voter(own.id);
        let doubts_strangers = is_last_voter || doubts_strangers && configuration.servers.len() > 1;
        if self.admit(visitor.server, configuration, doubts_strangers) { Gate::Read } else { Gate::Check }
    }

    /// Whether the messages of a server may be read. Those of a server outside the configuration may, unless
    /// the node `doubts_strangers` that it has not checked.
    pub fn admit(&self, from: &Peer, configuration: &Configuration, doubts_strangers: bool) -> bool {
        if self.standing != Standing::Cleared || self.barred.contains(from) {
            return false;
        }
        let is_admitted = || self.admitted.iter().any(|admission| admission.server == *from);
        match self.address_of(from.id, configuration) {
            Some(address) if address == from.address => true,
            Some(address) => is_placeholder(address) || is_placeholder(&from.address) || is_admitted(),
            None => !doubts_strangers || is_admitted(),
        }
    }

    /// Accepts a server. If it has moved, this ends its other admissions.
    pub fn accept(&mut self, server: Peer, ground: Ground, configuration: &Configuration) {
        let listed = configuration.get(server.id).map(|listed| listed.address.clone());
        let is_replaced = |old: &Peer| *old == server || ground == Ground::Moved && old.id == server.id;
        self.admitted.retain(|old| !is_replaced(&old.server));
        if self.admitted.len() >= INBOUND_CONNECTIONS_MAX {
            let oldest = self.admitted.iter().position(|old| old.ground != Ground::Moved);
            self.admitted.remove(oldest.unwrap_or(0));
        }
        if listed.as_ref() != Some(&server.address) {
            self.admitted.push(Admission { server, listed, ground });
        }
    }

    /// Ends the admission of a server that has never said who it is.
    pub fn revoke_unverified(&mut self, server: &Peer) {
        self.admitted.retain(|old| old.server != *server || old.ground != Ground::Unverified);
    }

    /// Ends the admissions of the servers that have another address in a new configuration.
    pub fn follow(&mut self, configuration: &Configuration) {
        let listed = |id| configuration.get(id).map(|server| &server.address);
        self.admitted.retain(|admission| admission.listed.as_ref() == listed(admission.server.id));
    }
}

impl Admissions {
    /// Returns the decisions, which cannot change while the result exists.
    pub fn decisions(&self) -> watch::Ref<'_, Decisions> {
        self.decisions.borrow()
    }

    /// Returns a receiver that is notified of every change.
    pub fn subscribe(&self) -> watch::Receiver<Decisions> {
        self.decisions.subscribe()
    }

    /// Changes the decisions.
    pub fn decide(&self, change: impl FnOnce(&mut Decisions)) {
        self.decisions.send_if_modified(|decisions| {
            let before = decisions.clone();
            change(decisions);
            *decisions != before
        });
    }

    /// Lets this node take part, unless it is known to be a copy.
    pub fn clear(&self) {
        self.decide(|decisions| {
            if decisions.standing == Standing::Held {
                decisions.standing = Standing::Cleared;
                decisions.may_be_outside = false;
            }
        });
    }

    /// Notes a claim. If there are too many, that of a member replaces the oldest one, and that of another
    /// server is not noted. Returns whether it was.
    pub fn claim(&self, server: Peer, has_connection: bool, is_member: bool) -> bool {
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

    /// Returns the claims that wait.
    pub fn claims(&self) -> Vec<AddressClaim> {
        let mut claims = self.claims.lock();
        claims.retain(|(_, made_at)| made_at.elapsed() < CLAIM_LIFETIME);
        claims.iter().map(|(claim, _)| claim.clone()).collect()
    }

    /// Removes a claim that needs no further check.
    pub fn settle(&self, server: &Peer) {
        self.claims.lock().retain(|(claim, _)| claim.server != *server);
    }

    /// Waits for a new claim. May be cancelled.
    pub async fn claimed(&self) {
        self.new_claim.notified().await;
    }
}
