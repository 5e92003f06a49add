//! Volume of a server, and the node that runs with it.

use std::collections::BTreeSet;

use dqlite::internals::cluster_id::record::IdRecord;
use dqlite::internals::node::membership::admissions::{Decisions, Participation};
use dqlite::internals::node::membership::agreement::ClusterOrigin;
use dqlite::internals::node::membership::identity::NodeIdentity;
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, Input, Message, Output, PeerIdentity, Raft,
    RaftOptions, RaftRole, ServerId, ServerState, Start, StoredLog, Term, Time, Token, TrailingStrategy,
};

use super::rounds::IdRound;

/// Token of the read by which a leader confirms that it may settle an id.
pub const CONFIRMATION: Token = Token(1);
/// Token of all other requests.
pub const UNWATCHED: Token = Token(2);

/// Data directory. Everything is durable as soon as it is written.
#[derive(Clone)]
pub struct Volume {
    /// Number of the cluster to which it really belongs. No node knows it.
    pub cluster: usize,
    pub id: ServerId,
    pub record: Option<IdRecord>,
    pub log: Vec<Entry>,
    term: Term,
    voted_for: Option<ServerId>,
    has_amnesia: bool,
}

impl Volume {
    /// Returns the directory of a server that takes the place of a lost one.
    pub fn empty(cluster: usize, id: ServerId, record: Option<IdRecord>) -> Volume {
        Volume { cluster, id, record, log: Vec::new(), term: Term(0), voted_for: None, has_amnesia: false }
    }

    /// Returns the directory of a server that has bootstrapped its cluster.
    pub fn bootstrapped(cluster: usize, id: ServerId, addresses: &[String]) -> Volume {
        let voter = |(id, address): (u64, &String)| ConfiguredServer {
            id: ServerId(id),
            address: address.clone(),
            role: RaftRole::Voter,
        };
        let payload = Configuration { servers: (1..).zip(addresses).map(voter).collect() }.encode();
        let log = vec![Entry { term: Term(1), kind: EntryKind::Change, payload }];
        Volume { log, term: Term(1), ..Volume::empty(cluster, id, None) }
    }
}

/// Way in which a node is started.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Server of its cluster, with the list of that cluster.
    Member,
    /// Such a server that runs C dqlite, which knows neither ids nor changes of addresses.
    CDqlite,
    /// Copy for staging, with a list of its own.
    Copy,
}

/// Running node.
pub struct Node {
    pub own: PeerIdentity,
    pub kind: Kind,
    pub volume: Volume,
    pub core: Raft,
    pub decisions: Decisions,
    pub origin: ClusterOrigin,
    pub leader: Option<PeerIdentity>,
    pub heard_leader_at: u64,
    /// Servers that are said to run at other addresses, and whether they have connected from there.
    pub claims: Vec<(PeerIdentity, bool)>,
    /// Addresses that other nodes of the cluster have named.
    pub learned: BTreeSet<String>,
    /// Last time at which an original may have been running.
    pub doubted_at: u64,
    pub id_round: IdRound,
    /// Messages that have not left yet, with their addresses.
    pub outbox: Vec<(String, Message)>,
}

impl Node {
    pub fn start(volume: Volume, address: &str, kind: Kind, timeout_ms: u64, now: u64, seed: u64) -> Node {
        let options = RaftOptions {
            id: volume.id,
            address: address.into(),
            election_timeout_ms: timeout_ms,
            heartbeat_timeout_ms: timeout_ms / 5,
            quick_timeout_ms: None,
            snapshot_threshold: 1 << 30,
            snapshot_log_bytes: 0..=0,
            snapshot_trailing: 0,
            trailing_strategy: TrailingStrategy::Static,
            log_memory_bytes: 1 << 30,
            gives_up_commits: false,
        };
        let start = Start {
            term: volume.term,
            voted_for: volume.voted_for,
            snapshot: None,
            snapshot_bytes: 0,
            log: StoredLog::new(Index(1), volume.log.clone()),
            has_amnesia: volume.has_amnesia,
            has_losses: false,
            has_lease_mark: false,
            recorded_commits: Default::default(),
        };
        let record = if kind == Kind::CDqlite { None } else { volume.record.clone() };
        let mut node = Node {
            own: PeerIdentity { id: volume.id, address: address.into() },
            kind,
            volume,
            core: Raft::new(options, seed),
            decisions: Decisions { record, ..Decisions::default() },
            origin: ClusterOrigin::Existing,
            leader: None,
            heard_leader_at: 0,
            claims: Vec::new(),
            learned: BTreeSet::new(),
            doubted_at: now,
            id_round: IdRound::Idle,
            outbox: Vec::new(),
        };
        node.step(now, Input::Start(start));
        if node.former_address().is_some() {
            node.decisions.participation = Participation::OnHold;
        }
        node
    }

    pub fn configuration(&self) -> &Configuration {
        self.core.status().configuration
    }

    pub fn leads(&self) -> bool {
        self.core.status().state == ServerState::Leader
    }

    /// Returns the address that the configuration has for this server, if it is another one.
    pub fn former_address(&self) -> Option<String> {
        let listed = &self.configuration().get(self.own.id)?.address;
        (*listed != self.own.address).then(|| listed.clone())
    }

    /// Returns the answer to IDENTIFY.
    pub fn identity(&self, now: u64) -> NodeIdentity {
        let is_heard = self.leader.is_some() && now <= self.heard_leader_at + self.core.election_timeout_ms();
        NodeIdentity {
            own: self.own.clone(),
            term: self.core.status().term,
            is_cleared: self.decisions.participation == Participation::Cleared,
            leads: self.leads(),
            hears_leader: self.leads() || is_heard,
            cluster: self.configuration().clone(),
            has_amnesia: self.core.has_amnesia(),
            record: self.decisions.record.clone(),
        }
    }

    /// Notes that a server is said to run at an address.
    pub fn claim(&mut self, server: PeerIdentity, has_connection: bool) {
        match self.claims.iter_mut().find(|(known, _)| *known == server) {
            Some((_, known)) => *known |= has_connection,
            None => self.claims.push((server, has_connection)),
        }
    }

    /// Passes an input to the core, and carries out all that follows.
    pub fn step(&mut self, now: u64, input: Input) {
        let mut inputs = vec![input];
        while !inputs.is_empty() {
            let mut outputs = Vec::new();
            self.core.step(Time(now), inputs.remove(0), &mut outputs).unwrap();
            inputs.extend(outputs.into_iter().filter_map(|output| self.carry_out(output)));
        }
    }

    fn carry_out(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::PersistVote { term, voted_for, seq } => {
                self.volume.term = term;
                self.volume.voted_for = voted_for;
                return Some(Input::Persisted { seq });
            }
            Output::PersistAmnesia { has_amnesia, seq } => {
                self.volume.has_amnesia = has_amnesia;
                return Some(Input::Persisted { seq });
            }
            Output::Append { entries, seq, .. } => {
                self.volume.log.extend(entries);
                return Some(Input::Persisted { seq });
            }
            Output::Truncate { from, seq } => {
                self.volume.log.truncate(from.0 as usize - 1);
                return Some(Input::Persisted { seq });
            }
            Output::Commit { up_to } => return Some(Input::Applied { index: up_to }),
            Output::Send { to, address, message, .. } => {
                let is_rerouted = |listed: &Option<String>| listed.as_ref() == Some(&address);
                let moved =
                    self.decisions.moved().find(|one| one.server.id == to && is_rerouted(&one.listed));
                let address = moved.map_or(&address, |moved| &moved.server.address).clone();
                self.outbox.push((address, message));
            }
            Output::RoleChanged { leader, .. } => self.leader = leader,
            Output::ConfigurationChanged { configuration } => self.decisions.follow(&configuration),
            Output::Complete { token: CONFIRMATION, result } => {
                self.id_round.confirm(result.is_ok(), self.core.status().term);
            }
            _ => {}
        }
        None
    }
}
