//! Rules by which a node tells a server that has moved from a copy of its directory and from a server of
//! another cluster. They depend on nothing but the answers of one round of questions.

use crate::cluster_id::Kinship;
use crate::cluster_id::record::IdRecord;
use crate::config::FORCED_TERM_STEP;
use crate::net::advertised::is_wildcard;
use crate::node::membership::admissions::{AddressClaim, Decisions, Ground, is_placeholder};
use crate::node::membership::identity::Identity;
use crate::node::membership::probe::{Answer, Answers};
use crate::raft::{Configuration, Peer, Server, ServerId};

/// Decision about the claim of another server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressVerdict {
    /// The server is accepted at this address.
    Accept(Ground),
    /// The server runs at this other address, so the claim is that of a copy.
    Copy(String),
    /// The claim is that of a node of another cluster.
    Foreign,
    /// The claim is that of a node that has stayed behind, outside the configuration.
    LeftOut,
    /// A process at the old address does not say who it is.
    Occupied,
    /// So many voters cannot be reached that they may work on with the original.
    MajorityMissing,
    /// The node does not answer, checks itself, or must be accepted by the leader.
    Pending,
}

/// Result of a node's check of itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The cluster reaches this node.
    Reached,
    /// The node at this address is this server.
    Original(String),
    /// The process at this address may be this server.
    Doubt(String),
    /// The cluster runs at this address, and the list of this node names none of its running servers.
    Outside(String),
    /// No other node is this server.
    Alone,
}

/// Everything that a node knows after a round.
pub struct Round<'a> {
    /// The node itself.
    pub node: &'a Identity,
    /// Its configuration.
    pub configuration: &'a Configuration,
    /// Its decisions so far.
    pub decisions: &'a Decisions,
    /// Answers of the others.
    pub answers: &'a Answers,
}

impl Round<'_> {
    /// Returns the answer at an address. One that was not asked must not count as vacant.
    pub fn answer(&self, address: &str) -> &Answer {
        self.answers.get(address).unwrap_or(&Answer::Stalled)
    }

    /// Returns the nodes that have said who they are.
    pub fn nodes(&self) -> impl Iterator<Item = &Identity> {
        self.answers.values().filter_map(Answer::node)
    }

    /// Whether a node belongs to the cluster of this one.
    pub fn is_related(&self, other: &Identity) -> bool {
        self.node.is_related(other)
    }

    /// Returns the node at an address if it is the server `id` of this cluster.
    pub fn server_at(&self, id: ServerId, address: &str) -> Option<&Identity> {
        match self.answer(address) {
            Answer::Node(node) if node.is_server(id, self.node) => Some(node),
            _ => None,
        }
    }

    /// Whether the process at an address may be any server of this cluster.
    pub fn is_occupied(&self, address: &str) -> bool {
        match self.answer(address) {
            Answer::Anonymous(theirs) => self.node.agrees_with(theirs),
            answer => *answer == Answer::Stalled,
        }
    }

    /// Checks whether this node is a copy. `listed` is the address that its cluster has for it, and
    /// `list` has all servers as the application has named them, if it has.
    pub fn check_self(&self, listed: &str, list: &[String]) -> Finding {
        let own = &self.node.own;
        let mut related = self.nodes().filter(|other| self.is_related(other)).chain([self.node]);
        if related.any(|node| node.leads && node.lists(own) && node.term >= self.node.term) {
            return Finding::Reached;
        }
        if listed != own.address && matches!(self.answer(listed), Answer::Node(node) if node.own == *own) {
            return Finding::Reached;
        }
        let twins = self.answers.keys().filter_map(|at| Some((at, self.server_at(own.id, at)?)));
        // A node without a cluster is the original only where the cluster has this server.
        let twins = twins.filter(|(at, twin)| twin.own != *own && (*at == listed || self.is_related(twin)));
        let mut doubt = self.is_occupied(listed).then(|| listed.to_owned());
        for (address, twin) in twins {
            // A node that takes part may have acknowledged entries, so it yields only to one that has a
            // leader.
            let is_outdone = twin.hears_leader && !self.node.hears_leader && twin.term >= self.node.term;
            if twin.is_cleared && (!self.node.is_cleared || is_outdone) {
                return Finding::Original(address.clone());
            }
            doubt = Some(address.clone());
        }
        let outside = || self.runs_outside(list).map(|address| Finding::Outside(address.clone()));
        doubt.map(Finding::Doubt).or_else(outside).unwrap_or(Finding::Alone)
    }

    /// Returns an address at which the cluster runs, if `list` names none of its running servers. Copies of
    /// other servers may be on the list and have the same id, so each leader must have a listed server.
    pub fn runs_outside(&self, list: &[String]) -> Option<&String> {
        let runs = |address: &&String| match self.answer(address) {
            Answer::Node(node) => node.is_cleared && node.own.id != self.node.own.id && self.is_related(node),
            Answer::Anonymous(_) => self.is_occupied(address),
            _ => false,
        };
        let listed: Vec<&Answer> = list.iter().filter(runs).map(|address| self.answer(address)).collect();
        let is_shared = |leader: &Identity, answer: &Answer| {
            answer.node().is_none_or(|node| node.own == leader.own || leader.lists(&node.own))
        };
        let is_outside = |address: &&String| match self.answer(address) {
            _ if listed.is_empty() => !list.is_empty(),
            Answer::Node(node) if node.leads => !listed.iter().any(|answer| is_shared(node, answer)),
            _ => false,
        };
        // Silence does not show that a cluster has stopped: a cut of the network must not let a copy in.
        let is_cut_off = |address: &&String| matches!(self.answer(address), Answer::Silent | Answer::Stalled);
        let cut_off = self.decisions.seen_outside_at.iter().filter(is_cut_off);
        self.answers.keys().filter(runs).chain(cut_off).find(is_outside)
    }

    /// Decides about a claim.
    pub fn judge(&self, claim: &AddressClaim) -> AddressVerdict {
        let server = &claim.server;
        let old = self.decisions.address_of(server.id, self.configuration);
        if let Some(old) = old {
            if matches!(self.answer(old), Answer::Node(node) if node.own == *server) {
                return AddressVerdict::Accept(Ground::Alias);
            }
            if self.server_at(server.id, old).is_some() {
                return AddressVerdict::Copy(old.to_owned());
            }
        }
        let new = match self.answer(&server.address) {
            Answer::Node(new) if new.own == *server => new,
            Answer::Node(_) | Answer::Stalled if old.is_some() => return AddressVerdict::Pending,
            // Servers of C may use any spelling of their address, and cannot be checked.
            _ if claim.has_connection && self.decisions.moved().all(|one| one.server.id != server.id) => {
                return AddressVerdict::Accept(Ground::Unverified);
            }
            _ => return AddressVerdict::Pending,
        };
        // A server that was away for long may share nothing with its cluster but itself.
        let is_recalled = new.leads && new.lists(&self.node.own) && !self.node.hears_leader;
        match old {
            _ if self.node.kinship(new) == Kinship::Different => AddressVerdict::Foreign,
            None if new.cluster.servers.is_empty() => AddressVerdict::Accept(Ground::Unverified),
            _ if !self.is_related(new) && !is_recalled => AddressVerdict::Foreign,
            // Clusters that have grown from copies of one directory have the same id.
            None if self.node.hears_leader && !self.node.agrees_with(&new.cluster) => AddressVerdict::Foreign,
            None if self.is_left_out(new) => AddressVerdict::LeftOut,
            None => AddressVerdict::Accept(Ground::Unverified),
            Some(old) => self.judge_member(new, old),
        }
    }

    /// Whether a server outside the configuration cannot lead a later one, or none that this node needs now.
    /// Any answer would tell it the term of a recovery. With other such servers it could then elect a leader
    /// in a higher term, whose log replaces that of the survivors.
    fn is_left_out(&self, stranger: &Identity) -> bool {
        let settled = IdRecord::settled(self.node.record.as_ref());
        let is_before_id = settled.is_some_and(|record| stranger.term.0 < record.term);
        let lacks_id =
            settled.is_some() && stranger.knows_ids && self.node.kinship(stranger) != Kinship::Same;
        // A recovery by 0.1.0 keeps the id, and shows only in the term.
        let is_before_recovery = self.node.term.0.saturating_sub(stranger.term.0) > FORCED_TERM_STEP / 2;
        let is_led = self.node.hears_leader || self.configuration.is_sole_voter(self.node.own.id);
        is_before_id || is_led && (lacks_id || is_before_recovery)
    }

    /// Decides about a server of this cluster that does not answer at its `old` address.
    fn judge_member(&self, new: &Identity, old: &str) -> AddressVerdict {
        let is_twin = |other: &Identity| other.own.id == new.own.id && other.own != new.own;
        if new.leads && new.term >= self.node.term {
            // A majority has accepted it.
            AddressVerdict::Accept(Ground::Moved)
        } else if self.is_occupied(old) {
            AddressVerdict::Occupied
        } else if !new.is_cleared
            || self.node.hears_leader && !self.node.leads
            || self.nodes().any(|other| is_twin(other) && other.is_cleared && self.is_related(other))
        {
            AddressVerdict::Pending
        } else if self.may_hide_majority() {
            AddressVerdict::MajorityMissing
        } else {
            AddressVerdict::Accept(Ground::Moved)
        }
    }

    /// Whether a majority of the voters may run where this node cannot reach it. If every one of them is
    /// found at another address, all of those nodes would have to be copies, which is not assumed.
    fn may_hide_majority(&self) -> bool {
        let own = &self.node.own;
        let is_silent = |voter: &&Server| {
            let address = self.decisions.address_of(voter.id, self.configuration).unwrap_or(&voter.address);
            address != own.address && matches!(self.answer(address), Answer::Silent | Answer::Stalled)
        };
        let is_found = |voter: &&Server| {
            voter.id == own.id || self.nodes().any(|node| node.own.id == voter.id && self.is_related(node))
        };
        let silent: Vec<&Server> = self.configuration.voters().filter(is_silent).collect();
        silent.len() >= self.configuration.quorum() && !silent.iter().all(is_found)
    }

    /// Whether the voters that answer where this node sends to them are a majority.
    pub fn has_quorum(&self) -> bool {
        let answers = |voter: &&Server| {
            let address = self.decisions.address_of(voter.id, self.configuration).unwrap_or(&voter.address);
            voter.id == self.node.own.id
                || self.server_at(voter.id, address).is_some()
                || matches!(self.answer(address), Answer::Anonymous(_)) && self.is_occupied(address)
        };
        self.configuration.voters().filter(answers).count() >= self.configuration.quorum()
    }

    /// Returns the servers that run at another address than the configuration says, with those that have just
    /// `moved`. Another name of the same machine counts if the node answers there.
    pub fn unrecorded(&self, moved: &[Peer]) -> Vec<Peer> {
        let own = &self.node.own;
        let is_new_name = |server: &Peer| {
            let old = self.configuration.get(server.id);
            old.is_some_and(|old| may_replace(&old.address, &server.address))
                && self.answers_at(server, &server.address)
        };
        let earlier = self.decisions.admitted.iter().filter(|admission| match admission.ground {
            Ground::Moved => true,
            Ground::Alias => is_new_name(&admission.server),
            Ground::Unverified => false,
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

    /// Returns the moves that one change can make. If a server answers at the address of one that stays, that
    /// one is not there any more, and gets an address that becomes free: each may be listed only once.
    pub fn feasible(&self, mut moves: Vec<Peer>) -> Vec<Peer> {
        let displaced = |one: &Peer, moves: &[Peer]| {
            let listed = self.configuration.by_address(&one.address);
            listed.map(|other| other.id).filter(|id| moves.iter().all(|moved| moved.id != *id))
        };
        let is_blocked = |one: &Peer, moves: &[Peer]| {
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
        let exchanged: Vec<Peer> =
            displaced.zip(free.cloned()).map(|(id, address)| Peer { id, address }).collect();
        [moves, exchanged].concat()
    }

    /// Whether the node at an address runs as this server.
    fn answers_at(&self, server: &Peer, address: &str) -> bool {
        self.answer(address).node().is_some_and(|node| node.own == *server)
    }
}

/// Whether a `new` name of a machine may replace the `old` one in the configuration. It must mean the same
/// machine to all servers, not only to the leader.
pub fn may_replace(old: &str, new: &str) -> bool {
    let is_local =
        |address: &str| ["127.", "localhost:", "[::1]", "@"].iter().any(|it| address.starts_with(it));
    let is_usable = !is_placeholder(old) && !is_placeholder(new) && !is_wildcard(new);
    old != new && is_usable && (is_local(old) || !is_local(new))
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
