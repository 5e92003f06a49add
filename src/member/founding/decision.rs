//! Rules by which a waiting server founds its cluster, joins it or waits on. They depend on nothing but the
//! answers of one survey.

use std::collections::BTreeMap;

use sha1_smol::Sha1;

use super::answers::Waiting;
use super::default_voters;
use super::survey::Answer;
use crate::client::{Role, Server};
use crate::cluster_id::record::IdRecord;
use crate::cluster_id::{Kinship, lists_agree};
use crate::config::BOOTSTRAP_IDS;
use crate::net::addr::BindAddress;
use crate::node::generate_node_id;
use crate::node::membership::identity::Identity;

/// Place of a server in its cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Place {
    /// Id of the server.
    pub id: u64,
    /// Servers of the cluster. Without this one, the server must still ask to be added.
    pub servers: Vec<Server>,
    /// Id of the cluster, if its leader has told one. Without it, the leader of any cluster that lists this
    /// address could fill the empty directory.
    pub record: Option<IdRecord>,
}

impl Place {
    /// Whether the cluster has this server already.
    pub fn is_member(&self) -> bool {
        self.servers.iter().any(|server| server.id == self.id)
    }
}

/// Next step of a waiting server.
#[derive(Debug, PartialEq, Eq)]
pub enum FoundingStep {
    /// Store this plan.
    Prepare(Vec<Server>),
    /// Start with the stored plan as the first configuration.
    Found(Place),
    /// Start without a configuration, and get the log from the leader.
    Join(Place),
    /// Ask again. The text says what is missing.
    Wait(String),
}

/// Everything that a waiting server knows.
pub struct Locator<'a> {
    /// State of this server.
    pub own: &'a Waiting,
    /// Addresses of the servers, as the application has given them.
    pub listed: &'a [String],
    /// Number of voters, if the application has set it.
    pub voters: Option<u32>,
    /// Number of servers that a founding needs at least.
    pub servers_min: usize,
    /// Id with which an earlier start has tried to join.
    pub earlier_id: Option<u64>,
    /// Whether that start has got entries from a leader.
    pub has_log: bool,
    /// Answers, by the address that was asked.
    pub answers: BTreeMap<String, Answer>,
}

impl Locator<'_> {
    /// Returns the next step.
    pub fn decide(&self) -> FoundingStep {
        if self.has_double() {
            return FoundingStep::Wait(format!(
                "another server answers at {}, which is the address of this one: each server needs an \
                 address of its own",
                self.own.address
            ));
        }
        if self.clusters().next().is_some() { self.join() } else { self.found() }
    }

    /// Whether another running server has the address of this one, and must not lose its place to it.
    fn has_double(&self) -> bool {
        self.answers.iter().any(|(asked, answer)| match answer {
            Answer::Waits(other) => other.address == self.own.address && other.nonce != self.own.nonce,
            Answer::Runs { .. } => *asked == self.own.address,
            Answer::None(_) => false,
        })
    }

    /// Returns the servers that have a cluster: the address, the configuration, and whether the server leads.
    fn clusters(&self) -> impl Iterator<Item = (&String, &Vec<Server>, bool)> {
        self.answers.iter().filter_map(|(address, answer)| match answer {
            Answer::Runs { servers, leader, .. } if !servers.is_empty() => {
                Some((address, servers, leader.as_ref() == Some(address)))
            }
            _ => None,
        })
    }

    /// Whether this server itself has answered at an address that is another spelling of its own.
    fn is_own(&self, address: &str) -> bool {
        let is_own = |other: &Waiting| other.nonce == self.own.nonce && address != self.own.address;
        matches!(self.answers.get(address), Some(Answer::Waits(other)) if is_own(other))
    }

    fn id_in(&self, servers: &[Server]) -> Option<u64> {
        servers.iter().find(|server| server.address == self.own.address).map(|server| server.id)
    }

    fn identity(&self, address: &str) -> Option<&Identity> {
        match self.answers.get(address)? {
            Answer::Runs { identity, .. } => identity.as_deref(),
            _ => None,
        }
    }

    /// Whether the servers at two addresses, with these lists, belong to one cluster.
    fn are_related(&self, one: (&str, &[Server]), other: (&str, &[Server])) -> bool {
        fn pair(server: &Server) -> (u64, &str) {
            (server.id, &server.address)
        }
        let both = self.identity(one.0).zip(self.identity(other.0));
        let kinship = both.map_or(Kinship::Unknown, |(one, other)| one.kinship(other));
        kinship.is_same_or(|| lists_agree(one.1.iter().map(pair), other.1.iter().map(pair)))
    }

    fn join_as(&self, id: u64, leader: &str, servers: &[Server]) -> FoundingStep {
        let record = IdRecord::settled(self.identity(leader).and_then(|leader| leader.record.as_ref()));
        FoundingStep::Join(Place { id, servers: servers.to_vec(), record: record.cloned() })
    }

    /// Takes the place of the server `id` in the cluster of `leader`, unless that server runs elsewhere: it
    /// has moved, and the leader has not recorded it yet.
    fn replace(&self, id: u64, leader: &str, servers: &[Server]) -> FoundingStep {
        let is_elsewhere = |(address, theirs, _): &(&String, &Vec<Server>, bool)| {
            let has_id = self.identity(address).is_some_and(|node| node.own.id.0 == id);
            has_id && self.are_related((leader, servers), (address, theirs))
        };
        let Some((address, ..)) = self.clusters().find(is_elsewhere) else {
            return self.join_as(id, leader, servers);
        };
        FoundingStep::Wait(format!(
            "the cluster has server {id} at this address, but that server runs at {address}. This one joins \
             when the leader has recorded the move"
        ))
    }

    /// Decides when there is a cluster.
    fn join(&self) -> FoundingStep {
        let place = |id, servers: &[Server]| Place { id, servers: servers.to_vec(), record: None };
        // The cluster may need the vote of a server that has its id already, so that one waits for no leader.
        for (_, servers, _) in self.clusters() {
            match self.id_in(servers) {
                Some(id) if Some(id) == self.id_in(&self.own.plan) => {
                    return FoundingStep::Found(place(id, &self.own.plan));
                }
                Some(id) if Some(id) == self.earlier_id => return FoundingStep::Join(place(id, servers)),
                _ => {}
            }
        }
        // Only a leader knows the current id of this address.
        let leaders: Vec<_> = self.clusters().filter(|(_, _, leads)| *leads).collect();
        let mut own =
            leaders.iter().filter_map(|(at, servers, _)| Some((self.id_in(servers)?, *at, *servers)));
        if let Some((id, leader, servers)) = own.next() {
            if own.all(|(other, at, theirs)| other == id && self.are_related((leader, servers), (at, theirs)))
            {
                return self.replace(id, leader, servers);
            }
        }
        let Some((leader, servers, _)) = leaders.first() else {
            let running: Vec<&str> = self.clusters().map(|(address, ..)| address.as_str()).collect();
            let running = running.join(",");
            return FoundingStep::Wait(format!(
                "the cluster exists, but has no leader. Start its other servers; 'dqlite status -s \
                 {running}' says what is missing"
            ));
        };
        if let Some(former) = servers.iter().find(|server| self.is_own(&server.address)) {
            // Joining would leave the former self behind as a voter that never votes.
            return FoundingStep::Wait(format!(
                "the cluster knows this server as {0}, not as {1}: start it with the address {0}, or remove \
                 that server from the cluster first",
                former.address, self.own.address
            ));
        }
        match self.clusters().find(|(at, theirs, _)| !self.are_related((leader, servers), (at, theirs))) {
            Some((other, ..)) => FoundingStep::Wait(format!(
                "{leader} and {other} belong to two clusters: stop the server that is in the wrong one"
            )),
            None => {
                let id = self.earlier_id.unwrap_or_else(|| generate_node_id(self.own.address.as_bytes()));
                self.join_as(id, leader, servers)
            }
        }
    }

    /// Decides when no server has named a cluster.
    fn found(&self) -> FoundingStep {
        if self.has_log {
            let text = "its directory has entries of a cluster that it has begun to join, so it founds none. \
                        Start the servers of that cluster";
            return FoundingStep::Wait(text.into());
        }
        let mut others = Vec::new();
        let mut missing = Vec::new();
        for address in self.listed.iter().filter(|address| **address != self.own.address) {
            match self.answers.get(address) {
                Some(Answer::Waits(other)) if other.nonce == self.own.nonce => {}
                Some(Answer::Waits(other)) => others.push(other),
                // It may be a spare, to which its leader has never sent anything.
                Some(Answer::Runs { .. }) => missing.push(format!(
                    "{address} runs and waits to be added to a cluster (to found one, start it with a new \
                     directory and the same list)"
                )),
                Some(Answer::None(why)) => missing.push(format!("{address} does not answer ({why})")),
                None => missing.push(format!("{address} does not answer")),
            }
        }
        if !missing.is_empty() {
            let rule = "a cluster is founded only when every listed server answers that it has none";
            return FoundingStep::Wait(format!("{}; {rule}", missing.join(", ")));
        }
        let plan = self.plan(&others);
        if plan.len() < self.servers_min {
            return FoundingStep::Wait(format!(
                "the list has a name that may stand for more servers, and {} of {} answer so far. Start the \
                 others, or set a lower number of voters",
                plan.len(),
                self.servers_min
            ));
        }
        if plan != self.own.plan {
            return FoundingStep::Prepare(plan);
        }
        match (others.iter().find(|other| other.plan != plan), self.id_in(&plan)) {
            (Some(other), _) => FoundingStep::Wait(difference(other, &plan)),
            (None, id) => FoundingStep::Found(Place {
                id: id.expect("the plan has this server"),
                servers: plan,
                record: None,
            }),
        }
    }

    /// Returns the first configuration. Each id depends on all of it, so a cluster with such an id has begun
    /// with this configuration.
    fn plan(&self, others: &[&Waiting]) -> Vec<Server> {
        let mut addresses: Vec<_> = others.iter().chain([&self.own]).map(|one| one.address.clone()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let voters = self.voters.unwrap_or_else(|| default_voters(&self.own.address, &addresses));
        let voters = (voters as usize).clamp(1, addresses.len());
        let [_, founder] = BOOTSTRAP_IDS;
        let server = |(position, address): (usize, &String)| Server {
            // A server that is alone asks nobody, so it needs the protection of other founders.
            id: match addresses.len() {
                1 => founder,
                _ => id_of(&format!("{position} {voters} {}", addresses.join("\n"))),
            },
            address: address.clone(),
            role: if position < voters { Role::Voter } else { Role::Standby },
        };
        addresses.iter().enumerate().map(server).collect()
    }
}

/// Whether a list is a single name that leads to this server and is not its address. It may be another name
/// of a server that is alone, or one for several servers that has only the first so far.
pub fn is_alias(listed: &[String], own: &Waiting, answers: &BTreeMap<String, Answer>) -> bool {
    let [only] = listed else { return false };
    let is_name = only.parse::<BindAddress>().is_err() && !only.starts_with("localhost:");
    let is_own = matches!(answers.get(only), Some(Answer::Waits(other)) if other.nonce == own.nonce);
    is_name && is_own && *only != own.address
}

/// Whether a cluster runs that has the server at `address` with the id of this plan.
pub fn is_running(plan: &[Server], address: &str, answers: &BTreeMap<String, Answer>) -> bool {
    let Some(own) = plan.iter().find(|server| server.address == address) else { return false };
    let has_id = |servers: &[Server]| servers.iter().any(|one| one.id == own.id && one.address == address);
    answers.values().any(|answer| matches!(answer, Answer::Runs { servers, .. } if has_id(servers)))
}

/// Returns the first 8 bytes of the SHA-1 hash of a text, as a big-endian number.
fn id_of(text: &str) -> u64 {
    Sha1::from(text).digest().bytes()[..8].iter().fold(0, |id, byte| id << 8 | u64::from(*byte))
}

/// Says why another server is not prepared for `plan`.
fn difference(other: &Waiting, plan: &[Server]) -> String {
    let describe = |plan: &[Server]| {
        let addresses: Vec<&str> = plan.iter().map(|server| server.address.as_str()).collect();
        let voters = plan.iter().filter(|server| server.role == Role::Voter).count();
        format!("{} with {voters} voters", addresses.join(","))
    };
    match other.plan.as_slice() {
        [] => format!("{} does not reach all servers of its list yet; its log says which", other.address),
        theirs => format!(
            "the lists differ: {} would found {}, and this server {}. Give all the same list and the same \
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
