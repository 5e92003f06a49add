//! Decides how the servers of a cluster agree on a single *[cluster id]*, the random number that identifies
//! their cluster.
//!
//! Servers and clients refuse a peer that has a different cluster id, so that a reused address or disk cannot
//! mix two clusters. Therefore all servers of one cluster must get the same id, despite crashes and
//! elections. The obvious place for the id is the Raft log. But a cluster may contain servers that run [C
//! dqlite] (Canonical's original implementation), and their snapshots would drop the id. So each server keeps
//! the id in a file of its own, and the servers agree on it outside the log.
//!
//! This module has the rules, as pure functions of the replies to one round of polling. [`super::id_task`]
//! polls the servers and writes the file.
//!
//! # The protocol
//!
//! The protocol is Paxos for a single value, with Raft terms as ballot numbers. Each server stores a *record*
//! that contains an id, a term, and one of two states: *proposed*, or *settled*, which means chosen.
//!
//! 1. A leader without a settled id asks the other servers for their records. If any record is settled, the
//!    leader adopts it.
//! 2. Otherwise the leader waits for replies from a majority of the voters. It takes the proposed id with the
//!    highest term, and draws a random id only if there is no proposal. It stores that id as a proposal of
//!    its own term.
//! 3. Followers poll their leader and copy its record.
//! 4. When a majority of the voters has stored the proposal, the leader confirms that it still leads, in the
//!    same way as for a linearizable read. Then it marks its record as settled, and the followers copy that
//!    too.
//!
//! # Example
//!
//! S1, S2 and S3 are voters without records.
//!
//! 1. S1 leads in term 5. It hears from S2 that S2 has no record, draws the id X, and stores (X, term 5,
//!    proposed).
//! 2. S2 copies that record. S1 sees that two of three voters have it, confirms its leadership, and settles
//!    X. Then S1 crashes, before another server learns that X is settled.
//! 3. S3, which has no record, is elected in term 6. It needs replies from a majority, so it must hear from
//!    S2, and finds X there. It proposes X again in term 6 and settles X.
//!
//! Had S3 drawn a new id instead, S1 would be refused by its own cluster when it returns.
//!
//! # Why a cluster never gets two ids
//!
//! Suppose that a leader settles the id X in term T.
//!
//! 1. That leader still led after a majority had stored X. So every later leader is elected after that
//!    majority had X.
//! 2. A later leader polls a majority before it proposes an id. Any two majorities overlap, so at least one
//!    reply contains a record of term T or later.
//! 3. The first later leader that makes a proposal finds no proposal with a higher term than T, and so
//!    proposes X. By induction, every later proposal is for X.
//!
//! The documentation of [`Agreement`] covers clusters that contain C dqlite servers, which do not know
//! cluster ids.
//!
//! [cluster id]: ../../../docs/internals/glossary.md#cluster-id
//! [C dqlite]: ../../../docs/internals/glossary.md#c-dqlite

use super::admissions::Decisions;
use super::identity::NodeIdentity;
use super::planted::IdentityDefect;
use super::probe::{ProbeResult, ProbeResults};
use crate::cluster_id::record::IdRecord;
use crate::cluster_id::{ClusterId, ClusterMatch};
use crate::raft::{Configuration, ConfiguredServer, PeerIdentity};

/// Whether a cluster is new, as far as this node has seen since its start. A new cluster cannot have had an
/// earlier cluster id.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ClusterOrigin {
    /// The cluster may have had a cluster id before.
    #[default]
    Existing,
    /// This node has just bootstrapped the cluster together with the other servers.
    Bootstrapped,
    /// This node has [bootstrapped alone](super::split_brain) and has written nothing since. It may still
    /// turn out to belong to an existing cluster, so it settles no id.
    Blank,
}

/// Action that a node must take on its record of the cluster id after a round of polling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdStep {
    /// Keep the current record.
    Keep,
    /// Store this record.
    Store(IdRecord),
    /// Store this settled record, but only after confirming that the node still leads in the record's term.
    Settle(IdRecord),
}

/// A node's own state, from which the rules decide whom it polls and what it stores.
///
/// # Servers that do not know cluster ids
///
/// A server that runs C dqlite never counts towards a majority. It may have run this library before, and so
/// may have a record on disk that it does not report. Until a majority of the voters runs this library, the
/// leader has only a proposal of term 0, which any other proposal replaces.
///
/// # Why no server is refused by its own cluster
///
/// The proof in the module documentation needs majorities that overlap. They may not overlap if the cluster
/// is downgraded to C dqlite and servers are then replaced, because C dqlite does not pass the id on to new
/// servers. After an upgrade, a majority may then settle a second id while all servers with the first id are
/// down or still run C dqlite. These servers must not be refused when they return.
///
/// So a settled record also lists the servers that have not yet been seen with its id
/// (`IdRecord::unconfirmed_servers`). If a listed server has an older id, it is not refused but treated like
/// a server without an id, and it adopts the newer id when it learns of it. A forced recovery from a lost
/// quorum gives the cluster a new id, and lists the surviving servers in the same way. The list only shrinks.
/// In a cluster that has just been bootstrapped, it is empty from the start.
pub struct Agreement<'a> {
    /// Identity of the node, including its record, taken before the round of polling.
    pub node: &'a NodeIdentity,
    /// The node's leader, if it knows one.
    pub leader: Option<&'a PeerIdentity>,
    /// The node's admissions, which give the current addresses of the other servers.
    pub decisions: &'a Decisions,
    /// Whether the node's cluster is new.
    pub origin: ClusterOrigin,
}

impl Agreement<'_> {
    /// Whether the node can stop polling until another server prompts it. That is so if its id is settled and
    /// every server has been seen with that id, or if the node is [`ClusterOrigin::Blank`] and has its
    /// provisional record.
    pub fn is_complete(&self) -> bool {
        let Some(record) = &self.node.record else { return false };
        self.origin == ClusterOrigin::Blank || record.is_settled && record.unconfirmed_servers.is_empty()
    }

    /// Returns the addresses to poll in this round.
    ///
    /// A leader polls all other servers, and a follower polls its leader. A voter without a leader waits for
    /// the election. Any other server without a leader, such as a spare, polls all servers to find the
    /// leader. Every node also polls the servers that have not yet been seen with its id.
    pub fn addresses(&self) -> Vec<String> {
        let own = &self.node.own;
        let mut addresses: Vec<&str> = match self.leader {
            Some(leader) if !self.node.leads => vec![&leader.address],
            None if self.node.cluster.is_voter(own.id) => Vec::new(),
            _ => self.others().map(|server| self.address_of(server)).collect(),
        };
        let unheard = self.node.record.iter().flat_map(|record| &record.unconfirmed_servers);
        addresses.extend(unheard.map(|(_, address)| address.as_str()));
        addresses.into_iter().filter(|address| *address != own.address).map(String::from).collect()
    }

    /// Decides what to store, given the replies to a round. `fresh` is a random id, which is used only if the
    /// node must draw one.
    pub fn decide(&self, answers: &ProbeResults, fresh: ClusterId) -> IdStep {
        let own = self.node.record.as_ref();
        let offered: Vec<&IdRecord> = self.sources(answers).filter_map(|node| node.record.as_ref()).collect();
        let settled = offered.iter().copied().filter(|record| record.is_settled);
        let newest = settled.chain(IdRecord::settled(own)).max_by_key(|record| record.ordering_key());
        let record = match newest {
            Some(newest) => self.completed(newest, answers),
            None if self.node.leads => return self.lead(&offered, answers, fresh),
            None => match offered.into_iter().max_by_key(|record| record.term) {
                Some(proposal) if own.is_none_or(|own| own.term <= proposal.term) => proposal.clone(),
                _ => return IdStep::Keep,
            },
        };
        if own == Some(&record) { IdStep::Keep } else { IdStep::Store(record) }
    }

    /// Decides for a leader that knows no settled id: makes a proposal, waits, or settles its proposal.
    /// `offered` holds the records of the other servers.
    fn lead(&self, offered: &[&IdRecord], answers: &ProbeResults, fresh: ClusterId) -> IdStep {
        let own = self.node.record.as_ref();
        let term = self.node.term.0;
        if let Some(proposal) = own.filter(|own| own.term >= term) {
            if proposal.term > term || !self.has_majority(answers, |node| node.record.as_ref() == own) {
                return IdStep::Keep;
            }
            let is_unheard = |server: &&ConfiguredServer| {
                let is_heard =
                    self.member(server, answers).is_some_and(|node| lacks_other_id(node, proposal));
                self.origin == ClusterOrigin::Existing && !is_heard
            };
            let mut record = proposal.clone();
            record.settle(self.others().filter(is_unheard).map(|one| (one.id.0, self.address_of(one))));
            return IdStep::Settle(record);
        }
        let highest = offered.iter().copied().chain(own).max_by_key(|record| record.term);
        let id = match highest {
            Some(highest) if !self.decisions.has(IdentityDefect::IdDrawnTwice) => highest.lineage.id,
            _ => fresh,
        };
        // A server without a configuration may have lost its data directory, and with it a record that it had
        // stored. So its reply does not count.
        let is_informed = self.has_majority(answers, |node| !node.cluster.servers.is_empty());
        if is_informed && self.origin != ClusterOrigin::Blank {
            IdStep::Store(IdRecord::proposed(id, term))
        } else if own.is_none() {
            IdStep::Store(IdRecord::proposed(id, 0))
        } else {
            IdStep::Keep
        }
    }

    /// Returns the settled record `newest`, merged with what this node and the polled servers know. The merge
    /// adds their former cluster ids, and removes from `unheard` each server that is known to have no earlier
    /// id.
    fn completed(&self, newest: &IdRecord, answers: &ProbeResults) -> IdRecord {
        let mut record = newest.clone();
        if let Some(own) = IdRecord::settled(self.node.record.as_ref()) {
            // Start from the node's own record, which keeps the order of the former ids. So the file is not
            // rewritten if nothing was learned.
            if own.lineage.id == newest.lineage.id {
                record = own.clone();
            }
            record.inherit(own);
        }
        let is = |node: &NodeIdentity, server: &(u64, String)| node.holder().0 == (server.0, &server.1);
        record.unconfirmed_servers.retain(|server| !is(self.node, server));
        for node in nodes(answers).filter(|node| lacks_other_id(node, newest)) {
            record.unconfirmed_servers.retain(|server| !is(node, server));
            if let Some(theirs) = IdRecord::settled(node.record.as_ref()) {
                record.unconfirmed_servers.retain(|server| theirs.unconfirmed_servers.contains(server));
                record.inherit(theirs);
            }
        }
        if self.node.leads {
            record.unconfirmed_servers.retain(|(id, _)| self.others().any(|server| server.id.0 == *id));
        }
        record
    }

    /// Returns the polled nodes whose records this node may adopt. For a leader, these are the servers of its
    /// configuration. For any other node, only its leader counts.
    fn sources<'a>(&'a self, answers: &'a ProbeResults) -> impl Iterator<Item = &'a NodeIdentity> {
        nodes(answers).filter(move |node| match self.leader {
            _ if self.node.compare_clusters(node) == ClusterMatch::Different => false,
            _ if self.node.leads && self.is_left_out_by(node) => false,
            _ if self.node.leads => self.others().any(|server| self.member(server, answers) == Some(node)),
            Some(leader) => node.leads && node.own == *leader && node.term == self.node.term,
            None => node.leads && node.lists(&self.node.own) && self.node.is_related(node),
        })
    }

    /// Whether `other` has an id that was settled in a later term than this node's current term, and a
    /// configuration without this node. That is the case after a forced recovery that has left this node out.
    fn is_left_out_by(&self, other: &NodeIdentity) -> bool {
        let is_later = IdRecord::settled(other.record.as_ref()).is_some_and(|id| id.term > self.node.term.0);
        is_later && !other.cluster.contains(self.node.own.id)
    }

    fn cluster(&self) -> &Configuration {
        &self.node.cluster
    }

    fn others(&self) -> impl Iterator<Item = &ConfiguredServer> {
        self.cluster().servers.iter().filter(|server| server.id != self.node.own.id)
    }

    fn address_of<'a>(&'a self, server: &'a ConfiguredServer) -> &'a str {
        self.decisions.address_of(server.id, self.cluster()).unwrap_or(&server.address)
    }

    /// Returns the identity of `server`, if the right node has identified itself at its address.
    fn member<'a>(&self, server: &ConfiguredServer, answers: &'a ProbeResults) -> Option<&'a NodeIdentity> {
        match answers.get(self.address_of(server))? {
            ProbeResult::Node(node) if node.is_server(server.id, self.node) => Some(node),
            _ => None,
        }
    }

    /// Whether a majority of the voters satisfies `counts`. This node itself always counts.
    fn has_majority(&self, answers: &ProbeResults, counts: impl Fn(&NodeIdentity) -> bool) -> bool {
        let is_counted = |voter: &&ConfiguredServer| {
            voter.id == self.node.own.id || self.member(voter, answers).is_some_and(&counts)
        };
        self.cluster().voters().filter(is_counted).count() >= self.cluster().quorum()
    }
}

fn nodes(answers: &ProbeResults) -> impl Iterator<Item = &NodeIdentity> {
    answers.values().filter_map(ProbeResult::node)
}

/// Whether `node` is known to have no other id than that of `record`, and cannot get an earlier id from its
/// directory. Either the node has the same id, or it has neither a record nor a configuration and so is new.
fn lacks_other_id(node: &NodeIdentity, record: &IdRecord) -> bool {
    match &node.record {
        Some(theirs) => theirs.lineage.id == record.lineage.id,
        None => node.cluster.servers.is_empty(),
    }
}

#[cfg(test)]
#[path = "agreement_test.rs"]
mod tests;
