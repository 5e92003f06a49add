//! Rules by which the servers of a cluster agree on its id. They depend on nothing but the answers of one
//! round of questions; [`super::id_task`] asks and stores.
//!
//! ```text
//! none ──▶ proposed in term T ──a majority has stored it, and the leader still leads in T──▶ settled
//! ```
//!
//! The id is not in the log, because a snapshot of C or of 0.1.0 would drop it there. Each
//! server has it in a file, and copies it from its leader.
//!
//! **No crash or election gives a cluster two ids.** This is Paxos for one value, with terms as its ballots.
//! A leader proposes only after a majority of the voters has told it their records. It takes a settled id if
//! it hears of one, else the proposal of the highest term, and draws only if there is neither. It settles
//! when a majority has its proposal on disk, and a read has confirmed afterwards that it still leads. So
//! every later leader is elected after that majority had the id, hears of it from one of them, and proposes
//! no other. A server of C or of 0.1.0 is never counted: it may have a file that it does not
//! read. Until most voters run 0.1.1 or later, the leader only has a proposal of term 0, which any other
//! replaces.
//!
//! **No server is refused by its own cluster.** The argument needs majorities that overlap. They need not, if
//! servers are replaced under 0.1.0, which passes no id on. A majority may then settle a second
//! id while all holders of the first are down or still run that release. So a settled id lists the servers
//! that were not seen with it as *unheard*. For these, an older id counts as unknown, and they take the newer
//! one when they meet it. A recovery does the same for its survivors. The list only shrinks, and is empty
//! from the start in a cluster that has just been founded.

use super::admissions::Decisions;
use super::identity::Identity;
use super::planted::IdentityDefect;
use super::probe::{Answer, Answers};
use crate::cluster_id::record::IdRecord;
use crate::cluster_id::{ClusterId, Kinship};
use crate::raft::{Configuration, Peer, Server};

/// Age of a cluster, as far as this node has seen it since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Origin {
    /// The cluster may have had an id before.
    #[default]
    Existing,
    /// This node has founded the cluster together with the others.
    Founded,
    /// This node is a [founder](super::founder) that has written nothing, and may yet rejoin another cluster.
    Blank,
}

/// Change of the record of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdStep {
    /// Nothing changes.
    Keep,
    /// Store this record.
    Store(IdRecord),
    /// Store this record if a read confirms that the node still leads in the term of the record.
    Settle(IdRecord),
}

/// Everything that a node knows about the id of its cluster.
pub struct Agreement<'a> {
    /// The node itself, before it has asked the others.
    pub node: &'a Identity,
    /// Its leader.
    pub leader: Option<&'a Peer>,
    /// Its decisions about addresses.
    pub decisions: &'a Decisions,
    /// Age of its cluster.
    pub origin: Origin,
}

impl Agreement<'_> {
    /// Whether no round is needed, unless another server says so.
    pub fn is_complete(&self) -> bool {
        let Some(record) = &self.node.record else { return false };
        self.origin == Origin::Blank || record.is_settled && record.unheard.is_empty()
    }

    /// Returns the addresses to ask. A spare knows no leader, and looks for one.
    pub fn addresses(&self) -> Vec<String> {
        let own = &self.node.own;
        let mut addresses: Vec<&str> = match self.leader {
            Some(leader) if !self.node.leads => vec![&leader.address],
            None if self.node.cluster.is_voter(own.id) => Vec::new(),
            _ => self.others().map(|server| self.address_of(server)).collect(),
        };
        let unheard = self.node.record.iter().flat_map(|record| &record.unheard);
        addresses.extend(unheard.map(|(_, address)| address.as_str()));
        addresses.into_iter().filter(|address| *address != own.address).map(String::from).collect()
    }

    /// Decides after a round. `fresh` is a random id, in case one is needed.
    pub fn decide(&self, answers: &Answers, fresh: ClusterId) -> IdStep {
        let own = self.node.record.as_ref();
        let offered: Vec<&IdRecord> = self.sources(answers).filter_map(|node| node.record.as_ref()).collect();
        let settled = offered.iter().copied().filter(|record| record.is_settled);
        let newest = settled.chain(IdRecord::settled(own)).max_by_key(|record| record.age());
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

    /// Decides on a leader that knows no settled id.
    fn lead(&self, offered: &[&IdRecord], answers: &Answers, fresh: ClusterId) -> IdStep {
        let own = self.node.record.as_ref();
        let term = self.node.term.0;
        if let Some(proposal) = own.filter(|own| own.term >= term) {
            if proposal.term > term || !self.has_majority(answers, |node| node.record.as_ref() == own) {
                return IdStep::Keep;
            }
            let is_unheard = |server: &&Server| {
                let is_heard =
                    self.member(server, answers).is_some_and(|node| lacks_other_id(node, proposal));
                self.origin == Origin::Existing && !is_heard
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
        // A server without a list has lost its directory, and with it what it had stored.
        let is_informed = self.has_majority(answers, |node| !node.cluster.servers.is_empty());
        if is_informed && self.origin != Origin::Blank {
            IdStep::Store(IdRecord::proposed(id, term))
        } else if own.is_none() {
            IdStep::Store(IdRecord::proposed(id, 0))
        } else {
            IdStep::Keep
        }
    }

    /// Returns the `newest` settled record with all that this node and the others add to it.
    fn completed(&self, newest: &IdRecord, answers: &Answers) -> IdRecord {
        let mut record = newest.clone();
        if let Some(own) = IdRecord::settled(self.node.record.as_ref()) {
            // Keeps the order of the former ids, so that equal knowledge causes no write.
            if own.lineage.id == newest.lineage.id {
                record = own.clone();
            }
            record.inherit(&own.lineage);
        }
        let is = |node: &Identity, server: &(u64, String)| node.holder().0 == (server.0, &server.1);
        record.unheard.retain(|server| !is(self.node, server));
        for node in nodes(answers).filter(|node| lacks_other_id(node, newest)) {
            record.unheard.retain(|server| !is(node, server));
            if let Some(theirs) = IdRecord::settled(node.record.as_ref()) {
                record.unheard.retain(|server| theirs.unheard.contains(server));
                record.inherit(&theirs.lineage);
            }
        }
        if self.node.leads {
            record.unheard.retain(|(id, _)| self.others().any(|server| server.id.0 == *id));
        }
        record
    }

    /// Returns the nodes whose records count: for a leader its servers, and for the others their leader.
    fn sources<'a>(&'a self, answers: &'a Answers) -> impl Iterator<Item = &'a Identity> {
        nodes(answers).filter(move |node| match self.leader {
            _ if self.node.kinship(node) == Kinship::Different => false,
            _ if self.node.leads && self.is_left_out_by(node) => false,
            _ if self.node.leads => self.others().any(|server| self.member(server, answers) == Some(node)),
            Some(leader) => node.leads && node.own == *leader && node.term == self.node.term,
            None => node.leads && node.lists(&self.node.own) && self.node.is_related(node),
        })
    }

    /// Whether a node has an id of a later term, and a list without this one, as after a recovery.
    fn is_left_out_by(&self, other: &Identity) -> bool {
        let is_later = IdRecord::settled(other.record.as_ref()).is_some_and(|id| id.term > self.node.term.0);
        is_later && !other.cluster.contains(self.node.own.id)
    }

    fn cluster(&self) -> &Configuration {
        &self.node.cluster
    }

    fn others(&self) -> impl Iterator<Item = &Server> {
        self.cluster().servers.iter().filter(|server| server.id != self.node.own.id)
    }

    fn address_of<'a>(&'a self, server: &'a Server) -> &'a str {
        self.decisions.address_of(server.id, self.cluster()).unwrap_or(&server.address)
    }

    /// Returns the node of a server, if it has answered and its release knows ids of clusters.
    fn member<'a>(&self, server: &Server, answers: &'a Answers) -> Option<&'a Identity> {
        match answers.get(self.address_of(server))? {
            Answer::Node(node) if node.knows_ids && node.is_server(server.id, self.node) => Some(node),
            _ => None,
        }
    }

    fn has_majority(&self, answers: &Answers, counts: impl Fn(&Identity) -> bool) -> bool {
        let is_counted = |voter: &&Server| {
            voter.id == self.node.own.id || self.member(voter, answers).is_some_and(&counts)
        };
        self.cluster().voters().filter(is_counted).count() >= self.cluster().quorum()
    }
}

fn nodes(answers: &Answers) -> impl Iterator<Item = &Identity> {
    answers.values().filter_map(Answer::node)
}

/// Whether a node is known to have no other id than that of `record`, and to get none from an earlier time.
fn lacks_other_id(node: &Identity, record: &IdRecord) -> bool {
    match &node.record {
        Some(theirs) => theirs.lineage.id == record.lineage.id,
        None => node.knows_ids && node.cluster.servers.is_empty(),
    }
}

#[cfg(test)]
#[path = "agreement_test.rs"]
mod tests;
