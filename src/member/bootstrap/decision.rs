//! Decides from one poll of the other servers whether a new server bootstraps a cluster, joins one, or keeps
//! waiting.
//!
//! A server with an empty data directory cannot tell by itself whether its cluster does not exist yet, or
//! whether it has lost its disk. Bootstrapping in the second case would create a second cluster. So the
//! server polls all servers in its configured list, and [`BootstrapInputs::decide`] applies these rules to
//! the replies:
//!
//! * If any server is already a member of a cluster, join that cluster.
//! * If every listed server replies that it is waiting too, compute the first Raft configuration (the
//!   *plan*). Store the plan if the bootstrap is permitted, for example by `dqlite init`. Once every other
//!   server reports the same plan, start the Raft node with that configuration.
//! * Otherwise wait, and give the operator the reason. For example, a listed server is down, the servers were
//!   given different lists, or the replies come from two different clusters.
//!
//! A joining server may have been a member before it lost its disk, and must then reuse its old server id. To
//! find that id, it looks up its own address in the leader's configuration. It waits for the leader's reply,
//! because a follower's configuration could be out of date.
//!
//! The rules do no I/O, so they can be tested without a network. The parent module has an example and the
//! argument for safety.

use std::collections::BTreeMap;

use sha1_smol::Sha1;

use super::default_voters;
use super::responder::WaitingServer;
use super::survey::SurveyReply;
use crate::client::{Role, Server};
use crate::cluster_id::record::IdRecord;
use crate::cluster_id::{ClusterMatch, lists_agree};
use crate::config::BOOTSTRAP_IDS;
use crate::net::addr::BindAddress;
use crate::node::generate_node_id;
use crate::node::membership::identity::NodeIdentity;

/// The outcome for a server that may start: its id, and the cluster that it belongs to or will join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterPlacement {
    /// The id that the server must use.
    pub id: u64,
    /// The servers of the cluster. If this server is not among them, it must still ask the leader to add it.
    pub servers: Vec<Server>,
    /// The cluster id, if the cluster's leader has reported one. Without a cluster id, the leader of any
    /// cluster that lists this address could fill the empty directory with its log.
    pub record: Option<IdRecord>,
}

impl ClusterPlacement {
    /// Whether the cluster's configuration already contains this server.
    pub fn is_member(&self) -> bool {
        self.servers.iter().any(|server| server.id == self.id)
    }
}

/// The next step for a waiting server.
#[derive(Debug, PartialEq, Eq)]
pub enum BootstrapStep {
    /// Write this plan to disk, and poll again.
    Prepare(Vec<Server>),
    /// Start the node with the stored plan as its first configuration.
    Bootstrap(ClusterPlacement),
    /// Start the node without a configuration, and receive the log from the leader.
    Join(ClusterPlacement),
    /// Poll again later. The text tells the operator what the server is waiting for.
    Wait(String),
}

/// The inputs of the decision: this server's own state and the replies to one poll.
pub struct BootstrapInputs<'a> {
    /// The state of this server.
    pub own: &'a WaitingServer,
    /// Addresses of the servers as the application has listed them, with each host name for several servers
    /// replaced by their addresses.
    pub listed: &'a [String],
    /// The desired number of voters. `None` selects the default for the number of servers.
    pub voters: Option<u32>,
    /// The minimum number of servers that is required to bootstrap.
    pub servers_min: usize,
    /// The id that an earlier, unfinished start has stored and with which it has tried to join, if any.
    pub earlier_id: Option<u64>,
    /// Whether that earlier start has received log entries from a leader.
    pub has_log: bool,
    /// Whether the server may store a new plan.
    pub is_permitted: bool,
    /// The replies, keyed by the address that was polled.
    pub answers: BTreeMap<String, SurveyReply>,
}

impl BootstrapInputs<'_> {
    /// Applies the rules and returns the next step.
    pub fn decide(&self) -> BootstrapStep {
        if self.is_address_taken() {
            return BootstrapStep::Wait(format!(
                "another node answers at {}, which is the address of this one: each node needs an \
                 address of its own",
                self.own.address
            ));
        }
        if self.has_cluster() { self.join() } else { self.bootstrap() }
    }

    /// Whether a polled server has a cluster.
    pub fn has_cluster(&self) -> bool {
        self.clusters().next().is_some()
    }

    /// Returns the plan that this server would store if it were permitted to.
    pub fn proposal(&self) -> Option<Vec<Server>> {
        if self.is_address_taken() || self.has_cluster() {
            return None;
        }
        self.founders().ok().map(|others| self.plan(&others))
    }

    /// Whether another running server uses this server's address. This server must not take over that
    /// server's id.
    fn is_address_taken(&self) -> bool {
        self.answers.iter().any(|(asked, answer)| match answer {
            SurveyReply::Waits(other) => other.address == self.own.address && other.nonce != self.own.nonce,
            SurveyReply::Runs { .. } => *asked == self.own.address,
            SurveyReply::None(_) => false,
        })
    }

    /// Returns the servers that have a cluster. Each item is the server's address, its configuration, and
    /// whether it is the leader.
    fn clusters(&self) -> impl Iterator<Item = (&String, &Vec<Server>, bool)> {
        self.answers.iter().filter_map(|(address, answer)| match answer {
            SurveyReply::Runs { servers, leader, .. } if !servers.is_empty() => {
                Some((address, servers, leader.as_ref() == Some(address)))
            }
            _ => None,
        })
    }

    /// Whether `address` is another spelling of this server's own address, which shows because this server
    /// itself has replied there.
    fn is_own(&self, address: &str) -> bool {
        let is_own = |other: &WaitingServer| other.nonce == self.own.nonce && address != self.own.address;
        matches!(self.answers.get(address), Some(SurveyReply::Waits(other)) if is_own(other))
    }

    /// Returns the id that the configuration `servers` has for this server's address.
    fn id_in(&self, servers: &[Server]) -> Option<u64> {
        servers.iter().find(|server| server.address == self.own.address).map(|server| server.id)
    }

    fn identity(&self, address: &str) -> Option<&NodeIdentity> {
        match self.answers.get(address)? {
            SurveyReply::Runs { identity, .. } => identity.as_deref(),
            _ => None,
        }
    }

    /// Whether two running servers, each given by its address and its configuration, belong to the same
    /// cluster. Cluster ids decide if possible, and otherwise the configurations are compared.
    fn are_related(&self, one: (&str, &[Server]), other: (&str, &[Server])) -> bool {
        fn pair(server: &Server) -> (u64, &str) {
            (server.id, &server.address)
        }
        let both = self.identity(one.0).zip(self.identity(other.0));
        let cluster_match = both.map_or(ClusterMatch::Unknown, |(one, other)| one.compare_clusters(other));
        cluster_match.is_same_or(|| lists_agree(one.1.iter().map(pair), other.1.iter().map(pair)))
    }

    fn join_as(&self, id: u64, leader: &str, servers: &[Server]) -> BootstrapStep {
        let record = IdRecord::settled(self.identity(leader).and_then(|leader| leader.record.as_ref()));
        BootstrapStep::Join(ClusterPlacement { id, servers: servers.to_vec(), record: record.cloned() })
    }

    /// Takes over the id `id` in the cluster of `leader`. Waits instead if the server with that id is running
    /// at another address: it has changed its address, and the leader has not recorded the change yet.
    fn replace(&self, id: u64, leader: &str, servers: &[Server]) -> BootstrapStep {
        let is_elsewhere = |(address, theirs, _): &(&String, &Vec<Server>, bool)| {
            let has_id = self.identity(address).is_some_and(|node| node.own.id.0 == id);
            has_id && self.are_related((leader, servers), (address, theirs))
        };
        let Some((address, ..)) = self.clusters().find(is_elsewhere) else {
            return self.join_as(id, leader, servers);
        };
        BootstrapStep::Wait(format!(
            "the cluster has node {id} at this address, but that node runs at {address}. This one joins \
             when the leader has recorded the move"
        ))
    }

    /// Decides for the case that at least one polled server has a cluster. Waits for a leader's reply, unless
    /// a polled server confirms an id that this server has stored, either in its plan or during an earlier
    /// attempt to join.
    fn join(&self) -> BootstrapStep {
        let place = |id, servers: &[Server]| ClusterPlacement { id, servers: servers.to_vec(), record: None };
        // If this server already has its id, from the plan or from an earlier start, do not wait for a
        // leader. The cluster may need this server's vote to elect one.
        for (_, servers, _) in self.clusters() {
            match self.id_in(servers) {
                Some(id) if Some(id) == self.id_in(&self.own.plan) => {
                    return BootstrapStep::Bootstrap(place(id, &self.own.plan));
                }
                Some(id) if Some(id) == self.earlier_id => return BootstrapStep::Join(place(id, servers)),
                _ => {}
            }
        }
        // Otherwise rely only on leaders, because only a leader is sure to know the current id for this
        // address.
        let leaders: Vec<_> = self.clusters().filter(|(_, _, leads)| *leads).collect();
        let mut own =
            leaders.iter().filter_map(|(at, servers, _)| Some((self.id_in(servers)?, *at, *servers)));
        if let Some((id, leader, servers)) = own.next()
            && own.all(|(other, at, theirs)| other == id && self.are_related((leader, servers), (at, theirs)))
        {
            return self.replace(id, leader, servers);
        }
        let Some((leader, servers, _)) = leaders.first() else {
            let running: Vec<&str> = self.clusters().map(|(address, ..)| address.as_str()).collect();
            let running = running.join(",");
            return BootstrapStep::Wait(format!(
                "the cluster exists, but has no leader. Start its other nodes; 'dqlite status -s \
                 {running}' says what is missing"
            ));
        };
        if let Some(former) = servers.iter().find(|server| self.is_own(&server.address)) {
            // The cluster has this server under another spelling of its address. Joining as a new server
            // would leave that entry behind, as a voter that never votes.
            return BootstrapStep::Wait(format!(
                "the cluster knows this node as {0}, not as {1}: start it with the address {0}, or remove \
                 that node from the cluster first",
                former.address, self.own.address
            ));
        }
        match self.clusters().find(|(at, theirs, _)| !self.are_related((leader, servers), (at, theirs))) {
            Some((other, ..)) => BootstrapStep::Wait(format!(
                "{leader} and {other} belong to two clusters: stop the node that is in the wrong one"
            )),
            None => {
                let id = self.earlier_id.unwrap_or_else(|| generate_node_id(self.own.address.as_bytes()));
                self.join_as(id, leader, servers)
            }
        }
    }

    /// Returns the other servers of a new cluster, or the reason why no cluster may be bootstrapped.
    fn founders(&self) -> Result<Vec<&WaitingServer>, String> {
        if self.has_log {
            let text = "its directory has entries of a cluster that it has begun to join, so it will not \
                        bootstrap a new cluster. Start the nodes of that cluster";
            return Err(text.into());
        }
        let mut others = Vec::new();
        let mut missing = Vec::new();
        for address in self.listed.iter().filter(|address| **address != self.own.address) {
            match self.answers.get(address) {
                Some(SurveyReply::Waits(other)) if other.nonce == self.own.nonce => {}
                Some(SurveyReply::Waits(other)) => others.push(other),
                // A running node without a configuration may be a spare of an existing cluster, because a
                // leader sends nothing to spares. So it does not count as waiting.
                Some(SurveyReply::Runs { .. }) => missing.push(format!(
                    "{address} runs and waits to be added to a cluster (to bootstrap a new cluster, start \
                     that node with an empty data directory and the same list of nodes)"
                )),
                Some(SurveyReply::None(why)) => missing.push(format!("{address} does not answer ({why})")),
                None => missing.push(format!("{address} does not answer")),
            }
        }
        if !missing.is_empty() {
            let rule = "a cluster is founded only when every listed node answers that it has none";
            return Err(format!("{}; {rule}", missing.join(", ")));
        }
        let count = self.plan(&others).len();
        if count < self.servers_min {
            return Err(format!(
                "the list has a name that may stand for more nodes, and {count} of {} answer so far. Start \
                 the others, or set a lower number of voters",
                self.servers_min
            ));
        }
        Ok(others)
    }

    /// Decides for the case that no polled server has reported a cluster.
    fn bootstrap(&self) -> BootstrapStep {
        let others = match self.founders() {
            Ok(others) => others,
            Err(reason) => return BootstrapStep::Wait(reason),
        };
        let plan = self.plan(&others);
        if plan != self.own.plan {
            return if self.is_permitted { BootstrapStep::Prepare(plan) } else { needs_permission(&plan) };
        }
        match (others.iter().find(|other| other.plan != plan), self.id_in(&plan)) {
            (Some(other), _) => BootstrapStep::Wait(difference(other, &plan)),
            (None, id) => BootstrapStep::Bootstrap(ClusterPlacement {
                id: id.expect("the plan has this node"),
                servers: plan,
                record: None,
            }),
        }
    }

    /// Computes the plan for this server and `others`. The addresses are sorted, the first servers become
    /// voters, and the rest become stand-bys.
    ///
    /// Each id is a hash of the server's position, the number of voters and all addresses. So if a running
    /// cluster contains such an id, the cluster was bootstrapped with exactly this plan.
    fn plan(&self, others: &[&WaitingServer]) -> Vec<Server> {
        let mut addresses: Vec<_> = others.iter().chain([&self.own]).map(|one| one.address.clone()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let voters = self.voters.unwrap_or_else(|| default_voters(&self.own.address, &addresses));
        let voters = (voters as usize).clamp(1, addresses.len());
        let [_, bootstrap_id] = BOOTSTRAP_IDS;
        let server = |(position, address): (usize, &String)| Server {
            // A server that is alone polls nobody. It gets the well-known bootstrap id, so that the
            // protection against a second bootstrap in `node::membership::split_brain` covers it.
            id: match addresses.len() {
                1 => bootstrap_id,
                _ => id_of(&format!("{position} {voters} {}", addresses.join("\n"))),
            },
            address: address.clone(),
            role: if position < voters { Role::Voter } else { Role::Standby },
        };
        addresses.iter().enumerate().map(server).collect()
    }
}

/// Returns the step of a server that only lacks the permission to bootstrap with `plan`.
fn needs_permission(plan: &[Server]) -> BootstrapStep {
    let addresses: Vec<&str> = plan.iter().map(|server| server.address.as_str()).collect();
    let empty = match plan {
        [_] => "its data directory is empty",
        _ => "the data directories of all nodes are empty",
    };
    BootstrapStep::Wait(format!(
        "{empty}. If there has been data before, check that the volumes are mounted. To create a new \
         cluster, run 'dqlite init -s {}'",
        addresses.join(",")
    ))
}

/// Whether `listed` is a single host name that leads to this server but is not this server's own address.
/// Such a name is ambiguous. It may be an alias of a server that is meant to run alone, or a name for several
/// servers of which only the first exists so far.
pub fn is_alias(listed: &[String], own: &WaitingServer, answers: &BTreeMap<String, SurveyReply>) -> bool {
    let [only] = listed else { return false };
    let is_name = only.parse::<BindAddress>().is_err() && !only.starts_with("localhost:");
    let is_own = matches!(answers.get(only), Some(SurveyReply::Waits(other)) if other.nonce == own.nonce);
    is_name && is_own && *only != own.address
}

/// Whether one of the `answers` comes from a cluster that was bootstrapped with `plan`. That shows in a
/// configuration that has the plan's id for `address`.
pub fn is_running(plan: &[Server], address: &str, answers: &BTreeMap<String, SurveyReply>) -> bool {
    let Some(own) = plan.iter().find(|server| server.address == address) else { return false };
    let has_id = |servers: &[Server]| servers.iter().any(|one| one.id == own.id && one.address == address);
    answers.values().any(|answer| matches!(answer, SurveyReply::Runs { servers, .. } if has_id(servers)))
}

/// Returns the first 8 bytes of the SHA-1 hash of a text, as a big-endian number.
fn id_of(text: &str) -> u64 {
    Sha1::from(text).digest().bytes()[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Returns the addresses and the number of voters of a plan, for a message.
pub fn describe(plan: &[Server]) -> String {
    let addresses: Vec<&str> = plan.iter().map(|server| server.address.as_str()).collect();
    let voters = plan.iter().filter(|server| server.role == Role::Voter).count();
    format!("{} with {voters} voters", addresses.join(","))
}

/// Returns a message for the operator that explains why the server `other` is not prepared with `plan`.
fn difference(other: &WaitingServer, plan: &[Server]) -> String {
    match other.plan.as_slice() {
        [] => format!(
            "{} does not reach all nodes of its list yet, or waits for 'dqlite init'; its log says which",
            other.address
        ),
        theirs => format!(
            "the lists differ: {} would found {}, and this node {}. Give all the same list and the same \
             number of voters",
            other.address,
            describe(theirs),
            describe(plan)
        ),
    }
}

#[cfg(test)]
#[path = "decision_test.rs"]
mod tests;
