//! Decides whether a node at an unexpected address is a server that has changed its address, a clone of a
//! server, or a member of another cluster.
//!
//! A *server* is a member of the Raft configuration, and a *node* is a running process that acts as a server.
//! A *clone* is a node that runs on a copy of a server's data directory, and so has the same server id as its
//! *original*. Accepting both would count one vote twice, while refusing every new address would make address
//! changes impossible. The parent module therefore asks the nodes at the old address, at the new address and
//! at the voters' addresses who they are. The rules here are pure functions of the replies to one such round
//! of requests (a [`Round`]), so that simulation tests can run them too.
//!
//! * [`Round::check_self`] decides whether this node is a clone itself.
//! * [`Round::judge`] decides whether another server is accepted at a new address.
//! * [`Round::unrecorded`] lists the accepted addresses that a leader has yet to write into the Raft
//!   configuration.
//! * [`Round::feasible`] makes sure that no two servers have the same address after that change.
//!
//! For example, the leader lists S3 at 10.0.0.3, and gets a connection from a node that claims to be S3 at
//! 10.0.0.9. The leader then asks the node at 10.0.0.3 for its id and its address:
//!
//! | result at 10.0.0.3 | verdict |
//! |---|---|
//! | the reply is "S3 at 10.0.0.9" | accept: both addresses lead to the same node |
//! | the reply is "S3 at 10.0.0.3" | refuse: the node at 10.0.0.9 is a clone |
//! | a process accepts the connection, but is silent | wait: the process may be the paused original |
//! | nothing runs, or the address is unreachable | accept the address change |
//!
//! In the last case, the original might still be running behind a network partition. So the leader accepts
//! the change only under two further conditions:
//!
//! * The node at 10.0.0.9 has run [`Round::check_self`], and has found no other running S3.
//! * The leader also asks all other voters in this round, and counts those that it cannot reach, including S3
//!   at its old address. These voters must not be a majority, because a majority could have elected its own
//!   leader on the other side of the partition.

use crate::cluster_id::ClusterMatch;
use crate::cluster_id::record::IdRecord;
use crate::config::FORCED_TERM_STEP;
use crate::net::advertised::is_wildcard;
use crate::node::membership::admissions::{AddressClaim, AdmissionReason, Decisions, is_placeholder};
use crate::node::membership::identity::NodeIdentity;
use crate::node::membership::probe::{ProbeResult, ProbeResults};
use crate::raft::{Configuration, ConfiguredServer, PeerIdentity, ServerId};

/// Decision about another server's claim to run at a certain address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressVerdict {
    /// The server is accepted at the claimed address, for this reason.
    Accept(AdmissionReason),
    /// The claim comes from a clone, because the server still runs at the given address.
    Cloned(String),
    /// The claim comes from a node of another cluster.
    Foreign,
    /// The claim comes from a former member that the configuration does not have, for example because a
    /// forced recovery has left it out.
    LeftOut,
    /// A process at the server's old address does not identify itself, and may be the original.
    Occupied,
    /// A majority of the voters is unreachable, and may still be working with the original.
    MajorityMissing,
    /// No decision is possible yet: the node does not reply, is still checking itself, or must be accepted by
    /// the leader.
    Pending,
}

/// Result of a node's check whether it is a clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SelfCheck {
    /// The cluster reaches this node at its current address, so no further check is needed.
    Reached,
    /// This node is a clone, and its original runs at the given address.
    Original(String),
    /// The process at the given address may be the original.
    Doubt(String),
    /// The cluster runs at the given address, but none of its running servers is on the list that the host
    /// application has supplied. This node may be a clone that is meant for another cluster.
    Outside(String),
    /// No other node was found that runs as this server.
    Alone,
}

/// The replies to one round of polling, together with the polling node's own state.
pub struct Round<'a> {
    /// Identity of the polling node.
    pub node: &'a NodeIdentity,
    /// The polling node's Raft configuration.
    pub configuration: &'a Configuration,
    /// The polling node's admissions before this round.
    pub decisions: &'a Decisions,
    /// Reply from each polled address.
    pub answers: &'a ProbeResults,
}

impl Round<'_> {
    /// Returns the reply from `address`. An address that was not polled counts as [`ProbeResult::Stalled`],
    /// because it must not be taken for vacant.
    pub fn answer(&self, address: &str) -> &ProbeResult {
        self.answers.get(address).unwrap_or(&ProbeResult::Stalled)
    }

    /// Returns the nodes that have identified themselves.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeIdentity> {
        self.answers.values().filter_map(ProbeResult::node)
    }

    /// Whether `other` belongs to the polling node's cluster.
    pub fn is_related(&self, other: &NodeIdentity) -> bool {
        self.node.is_related(other)
    }

    /// Returns the node at `address`, if that node is the server `id` of this cluster.
    pub fn server_at(&self, id: ServerId, address: &str) -> Option<&NodeIdentity> {
        match self.answer(address) {
            ProbeResult::Node(node) if node.is_server(id, self.node) => Some(node),
            _ => None,
        }
    }

    /// Whether `address` has a process that does not identify itself, but may be a server of this cluster.
    /// Either the process does not reply, or it has no IDENTIFY request and lists this cluster's servers.
    pub fn is_occupied(&self, address: &str) -> bool {
        match self.answer(address) {
            ProbeResult::Anonymous(theirs) => self.node.agrees_with(theirs),
            answer => *answer == ProbeResult::Stalled,
        }
    }

    /// Checks whether the polling node is a clone. `listed` is the address that its cluster has for it.
    /// `list` is the host application's list of all servers, and may be empty.
    pub fn check_self(&self, listed: &str, list: &[String]) -> SelfCheck {
        let own = &self.node.own;
        let mut related = self.nodes().filter(|other| self.is_related(other)).chain([self.node]);
        if related.any(|node| node.leads && node.lists(own) && node.term >= self.node.term) {
            return SelfCheck::Reached;
        }
        if listed != own.address && matches!(self.answer(listed), ProbeResult::Node(node) if node.own == *own)
        {
            return SelfCheck::Reached;
        }
        let duplicates = self.answers.keys().filter_map(|at| Some((at, self.server_at(own.id, at)?)));
        // Another node with this server's id that knows no cluster counts as the original only if it runs at
        // the listed address.
        let duplicates = duplicates
            .filter(|(at, duplicate)| duplicate.own != *own && (*at == listed || self.is_related(duplicate)));
        let mut doubt = self.is_occupied(listed).then(|| listed.to_owned());
        for (address, duplicate) in duplicates {
            // If this node already takes part, it may have acknowledged entries. It then yields only if the
            // other node hears a leader and this node does not.
            let must_yield =
                duplicate.hears_leader && !self.node.hears_leader && duplicate.term >= self.node.term;
            if duplicate.is_cleared && (!self.node.is_cleared || must_yield) {
                return SelfCheck::Original(address.clone());
            }
            doubt = Some(address.clone());
        }
        let outside = || self.runs_outside(list).map(|address| SelfCheck::Outside(address.clone()));
        doubt.map(SelfCheck::Doubt).or_else(outside).unwrap_or(SelfCheck::Alone)
    }

    /// Returns an address at which this node's cluster is running, if `list` names none of that cluster's
    /// running servers. Returns `None` for an empty `list`.
    ///
    /// `list` may name clones of other servers, which have the same cluster id. So it is not enough that some
    /// listed server runs: every leader that was found must be on `list`, or have a running server from
    /// `list` in its configuration.
    pub fn runs_outside(&self, list: &[String]) -> Option<&String> {
        let runs = |address: &&String| match self.answer(address) {
            ProbeResult::Node(node) => {
                node.is_cleared && node.own.id != self.node.own.id && self.is_related(node)
            }
            ProbeResult::Anonymous(_) => self.is_occupied(address),
            _ => false,
        };
        let listed: Vec<&ProbeResult> =
            list.iter().filter(runs).map(|address| self.answer(address)).collect();
        let is_shared = |leader: &NodeIdentity, answer: &ProbeResult| {
            answer.node().is_none_or(|node| node.own == leader.own || leader.lists(&node.own))
        };
        let is_outside = |address: &&String| match self.answer(address) {
            _ if listed.is_empty() => !list.is_empty(),
            ProbeResult::Node(node) if node.leads => !listed.iter().any(|answer| is_shared(node, answer)),
            _ => false,
        };
        // An address at which the cluster was seen before still counts while it is silent. Silence does not
        // prove that the cluster has stopped, and a network partition must not let a clone in.
        let is_cut_off =
            |address: &&String| matches!(self.answer(address), ProbeResult::Silent | ProbeResult::Stalled);
        let cut_off = self.decisions.seen_outside_at.iter().filter(is_cut_off);
        self.answers.keys().filter(runs).chain(cut_off).find(is_outside)
    }

    /// Decides whether the server in `claim` is accepted at the claimed address.
    pub fn judge(&self, claim: &AddressClaim) -> AddressVerdict {
        let server = &claim.server;
        let old = self.decisions.address_of(server.id, self.configuration);
        if let Some(old) = old {
            if matches!(self.answer(old), ProbeResult::Node(node) if node.own == *server) {
                return AddressVerdict::Accept(AdmissionReason::Alias);
            }
            if self.server_at(server.id, old).is_some() {
                return AddressVerdict::Cloned(old.to_owned());
            }
        }
        let new = match self.answer(&server.address) {
            ProbeResult::Node(new) if new.own == *server => new,
            ProbeResult::Node(_) | ProbeResult::Stalled if old.is_some() => return AddressVerdict::Pending,
            // A server that runs C dqlite may use any spelling of its address, and cannot be asked who it is.
            _ if claim.has_connection && self.decisions.moved().all(|one| one.server.id != server.id) => {
                return AddressVerdict::Accept(AdmissionReason::Unverified);
            }
            _ => return AddressVerdict::Pending,
        };
        // If this node was away for long, it may be the only server that its old configuration and the
        // current configuration have in common. So a leader that lists this node is believed, as long as this
        // node hears no other leader.
        let is_recalled = new.leads && new.lists(&self.node.own) && !self.node.hears_leader;
        match old {
            _ if self.node.compare_clusters(new) == ClusterMatch::Different => AddressVerdict::Foreign,
            None if new.cluster.servers.is_empty() => AddressVerdict::Accept(AdmissionReason::Unverified),
            _ if !self.is_related(new) && !is_recalled => AddressVerdict::Foreign,
            // Two clusters that have grown from clones of one directory have the same cluster id, so compare
            // the server lists too.
            None if self.node.hears_leader && !self.node.agrees_with(&new.cluster) => AddressVerdict::Foreign,
            None if self.is_left_out(new) => AddressVerdict::LeftOut,
            None => AddressVerdict::Accept(AdmissionReason::Unverified),
            Some(old) => self.judge_member(new, old),
        }
    }

    /// Whether `stranger`, a server outside the configuration, is a former member that must be ignored. That
    /// is so if it cannot be the leader of a newer configuration, or of none that this node currently needs.
    ///
    /// Any Raft reply would tell such a server the term of a forced recovery. Together with other servers
    /// that were left out, it could then elect a leader in a higher term, whose log would replace the log of
    /// the survivors.
    fn is_left_out(&self, stranger: &NodeIdentity) -> bool {
        let settled = IdRecord::settled(self.node.record.as_ref());
        let is_before_id = settled.is_some_and(|record| stranger.term.0 < record.term);
        let lacks_id = settled.is_some() && self.node.compare_clusters(stranger) != ClusterMatch::Same;
        // A data directory that release 0.1.0 has recovered has no new cluster id, so that recovery can be
        // recognised only by the jump of the term.
        let is_before_recovery = self.node.term.0.saturating_sub(stranger.term.0) > FORCED_TERM_STEP / 2;
        let is_led = self.node.hears_leader || self.configuration.is_sole_voter(self.node.own.id);
        is_before_id || is_led && (lacks_id || is_before_recovery)
    }

    /// Decides about a member of this cluster that has identified itself as `new` at a new address, and not
    /// at its `old` address.
    fn judge_member(&self, new: &NodeIdentity, old: &str) -> AddressVerdict {
        let is_duplicate = |other: &NodeIdentity| other.own.id == new.own.id && other.own != new.own;
        if new.leads && new.term >= self.node.term {
            // The server was elected at its new address, so a majority has already accepted that address.
            AddressVerdict::Accept(AdmissionReason::AddressChanged)
        } else if self.is_occupied(old) {
            AddressVerdict::Occupied
        } else if !new.is_cleared
            || self.node.hears_leader && !self.node.leads
            || self.nodes().any(|other| is_duplicate(other) && other.is_cleared && self.is_related(other))
        {
            AddressVerdict::Pending
        } else if self.may_hide_majority() {
            AddressVerdict::MajorityMissing
        } else {
            AddressVerdict::Accept(AdmissionReason::AddressChanged)
        }
    }

    /// Whether a majority of the voters may be running where this node cannot reach them.
    ///
    /// The answer is no if every unreachable voter was found at another address. All of these nodes would
    /// then have to be clones, and the rules assume that this does not happen.
    fn may_hide_majority(&self) -> bool {
        let own = &self.node.own;
        let is_silent = |voter: &&ConfiguredServer| {
            let address = self.decisions.address_of(voter.id, self.configuration).unwrap_or(&voter.address);
            address != own.address
                && matches!(self.answer(address), ProbeResult::Silent | ProbeResult::Stalled)
        };
        let is_found = |voter: &&ConfiguredServer| {
            voter.id == own.id || self.nodes().any(|node| node.own.id == voter.id && self.is_related(node))
        };
        let silent: Vec<&ConfiguredServer> = self.configuration.voters().filter(is_silent).collect();
        silent.len() >= self.configuration.quorum() && !silent.iter().all(is_found)
    }

    /// Whether a majority of the voters replies at the addresses to which this node currently sends.
    pub fn has_quorum(&self) -> bool {
        let answers = |voter: &&ConfiguredServer| {
            let address = self.decisions.address_of(voter.id, self.configuration).unwrap_or(&voter.address);
            voter.id == self.node.own.id
                || self.server_at(voter.id, address).is_some()
                || matches!(self.answer(address), ProbeResult::Anonymous(_)) && self.is_occupied(address)
        };
        self.configuration.voters().filter(answers).count() >= self.configuration.quorum()
    }

    /// Returns the servers whose addresses the leader should change in the configuration, each with its new
    /// address. `moved` holds the address changes that were accepted in this round.
    ///
    /// An alias of a listed address is included only if the node replies at the alias, and [`may_replace`]
    /// allows it.
    pub fn unrecorded(&self, moved: &[PeerIdentity]) -> Vec<PeerIdentity> {
        let own = &self.node.own;
        let is_new_name = |server: &PeerIdentity| {
            let old = self.configuration.get(server.id);
            old.is_some_and(|old| may_replace(&old.address, &server.address))
                && self.answers_at(server, &server.address)
        };
        let earlier = self.decisions.admitted.iter().filter(|admission| match admission.reason {
            AdmissionReason::AddressChanged => true,
            AdmissionReason::Alias => is_new_name(&admission.server),
            AdmissionReason::Unverified => false,
        });
        let earlier = earlier.map(|admission| &admission.server);
        let earlier = earlier.filter(|one| moved.iter().all(|newer| newer.id != one.id));
        let has_moved = self.configuration.get(own.id).is_some_and(|listed| {
            if self.answers_at(own, &listed.address) {
                return is_new_name(own);
            }
            !is_placeholder(&listed.address)
                && !is_placeholder(&own.address)
                && !self.is_occupied(&listed.address)
        });
        let all = moved.iter().chain(earlier).chain(has_moved.then_some(own));
        all.filter(|one| !self.node.lists(one)).cloned().collect()
    }

    /// Returns the address changes from `moves` that fit into one valid configuration, in which each address
    /// may appear only once.
    ///
    /// A server may have taken the listed address of a server that is not in `moves`. If the first server
    /// really replies there, the second server cannot be there any more. The result then gives the second
    /// server one of the addresses that become free. For example, if S2 has moved from address b to address
    /// c, and S3 is listed at c but is down, the result lists S2 at c and S3 at b.
    pub fn feasible(&self, mut moves: Vec<PeerIdentity>) -> Vec<PeerIdentity> {
        let displaced = |one: &PeerIdentity, moves: &[PeerIdentity]| {
            let listed = self.configuration.by_address(&one.address);
            listed.map(|other| other.id).filter(|id| moves.iter().all(|moved| moved.id != *id))
        };
        let is_blocked = |one: &PeerIdentity, moves: &[PeerIdentity]| {
            let is_there = *one == self.node.own || self.answers_at(one, &one.address);
            displaced(one, moves).is_some_and(|id| !is_there || id == self.node.own.id)
                || moves.iter().any(|other| other.address == one.address && other.id != one.id)
        };
        while let Some(blocked) = moves.iter().position(|one| is_blocked(one, &moves)) {
            moves.remove(blocked);
        }
        let left = moves.iter().filter_map(|one| Some(&self.configuration.get(one.id)?.address));
        let free = left.filter(|address| moves.iter().all(|one| one.address != **address));
        let displaced = moves.iter().filter_map(|one| displaced(one, &moves));
        let exchanged: Vec<PeerIdentity> =
            displaced.zip(free.cloned()).map(|(id, address)| PeerIdentity { id, address }).collect();
        [moves, exchanged].concat()
    }

    /// Whether the node at `address` runs with exactly the id and the address of `server`.
    fn answers_at(&self, server: &PeerIdentity, address: &str) -> bool {
        self.answer(address).node().is_some_and(|node| node.own == *server)
    }
}

/// Whether the alias `new` may replace the address `old` in the configuration. The alias must lead to the
/// same machine from every server, not only from the leader. That rules out placeholders and wildcard
/// addresses, and a loopback address unless `old` is local too.
pub fn may_replace(old: &str, new: &str) -> bool {
    let is_local =
        |address: &str| ["127.", "localhost:", "[::1]", "@"].iter().any(|it| address.starts_with(it));
    let is_usable = !is_placeholder(old) && !is_placeholder(new) && !is_wildcard(new);
    old != new && is_usable && (is_local(old) || !is_local(new))
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
