//! Rounds of questions, which a real node asks in the tasks `IdTask` and `AddressChangeTask`.

use dqlite::internals::cluster_id::ClusterId;
use dqlite::internals::cluster_id::record::IdRecord;
use dqlite::internals::node::membership::address_changes::rules::{AddressVerdict, Round, SelfCheck};
use dqlite::internals::node::membership::admissions::{AddressClaim, Participation};
use dqlite::internals::node::membership::agreement::{Agreement, IdStep};
use dqlite::internals::node::membership::identity::NodeIdentity;
use dqlite::internals::node::membership::probe::{ProbeResult, ProbeResults};
use dqlite::internals::raft::{Input, MembershipChange, PeerIdentity, Term};

use super::node::{CONFIRMATION, Kind, Node, UNWATCHED};
use super::world::World;

/// Time for which no original must answer before a node takes part at a new address, in milliseconds.
const GRACE_MS: u64 = 1000;

/// Progress of a round about the id. Anything may happen between two of its steps.
pub enum IdRound {
    Idle,
    Asking {
        node: Box<NodeIdentity>,
        leader: Option<PeerIdentity>,
        unasked: Vec<String>,
        answers: ProbeResults,
    },
    Confirming(IdRecord),
    Storing(IdRecord),
}

impl IdRound {
    /// Takes the result of the read that confirms the leadership.
    pub fn confirm(&mut self, is_confirmed: bool, term: Term) {
        *self = match std::mem::replace(self, IdRound::Idle) {
            IdRound::Confirming(record) if is_confirmed && record.term == term.0 => IdRound::Storing(record),
            _ => IdRound::Idle,
        }
    }
}

fn agreement<'a>(of: &'a Node, node: &'a NodeIdentity, leader: &'a Option<PeerIdentity>) -> Agreement<'a> {
    Agreement { node, leader: leader.as_ref(), decisions: &of.decisions, origin: of.origin }
}

/// Notes where another server of the cluster says that it runs.
fn note_sighting(node: &mut Node, server: &PeerIdentity) {
    let current = node.decisions.address_of(server.id, node.configuration());
    if server.id != node.own.id && current.is_some_and(|current| current != server.address) {
        node.claim(server.clone(), false);
    }
}

impl World {
    /// Asks at an address on behalf of a node that is not among the others for the moment.
    fn probe(&mut self, asker: &Node, address: &str) -> ProbeResult {
        match self.nodes.get(address) {
            _ if address == asker.own.address => ProbeResult::Node(asker.identity(self.now)),
            _ if self.random.permille(self.loss_permille) => ProbeResult::Silent,
            Some(node) if node.kind == Kind::CDqlite => ProbeResult::Anonymous(node.configuration().clone()),
            Some(node) => ProbeResult::Node(node.identity(self.now)),
            None => ProbeResult::Vacant,
        }
    }

    /// Makes one step of the round about the id. Returns whether the node has stored a settled id.
    pub fn advance_id_round(&mut self, of: &mut Node) -> bool {
        of.id_round = match std::mem::replace(&mut of.id_round, IdRound::Idle) {
            IdRound::Idle => {
                let node = Box::new(of.identity(self.now));
                let leader = of.leader.clone();
                let agreement = agreement(of, &node, &leader);
                if agreement.is_complete() || !node.is_cleared {
                    return false;
                }
                IdRound::Asking { unasked: agreement.addresses(), node, leader, answers: ProbeResults::new() }
            }
            IdRound::Asking { node, leader, mut unasked, mut answers } => match unasked.pop() {
                Some(address) => {
                    answers.insert(address.clone(), self.probe(of, &address));
                    IdRound::Asking { node, leader, unasked, answers }
                }
                None => {
                    let fresh = ClusterId::new(u128::from(self.random.draw()) + 1).unwrap();
                    match agreement(of, &node, &leader).decide(&answers, fresh) {
                        IdStep::Keep => IdRound::Idle,
                        IdStep::Store(record) => IdRound::Storing(record),
                        IdStep::Settle(record) => {
                            of.id_round = IdRound::Confirming(record);
                            of.step(self.now, Input::Read { token: CONFIRMATION });
                            return false;
                        }
                    }
                }
            },
            waiting @ IdRound::Confirming(_) => waiting,
            IdRound::Storing(record) => {
                let is_settled = record.is_settled;
                of.volume.record = Some(record.clone());
                of.decisions.record = Some(record);
                return is_settled;
            }
        };
        false
    }

    /// Makes a whole round about moves, if a node has a reason for one.
    pub fn check_moves(&mut self, of: &mut Node) {
        let former = of.former_address();
        let has_unrecorded = of.leads() && of.decisions.moved().next().is_some();
        if former.is_none() && of.claims.is_empty() && !has_unrecorded {
            return;
        }
        let list = match of.kind {
            Kind::Copy => vec![of.own.address.clone()],
            _ => self.addresses_of(of.volume.cluster),
        };
        let answers = self.ask_about_moves(of, &list);
        let node = of.identity(self.now);
        let decisions = of.decisions.clone();
        let round =
            Round { node: &node, configuration: &node.cluster, decisions: &decisions, answers: &answers };
        for other in round.nodes().filter(|other| round.is_related(other) && other.own.id != node.own.id) {
            of.learned.extend(other.cluster.servers.iter().map(|server| server.address.clone()));
            note_sighting(of, &other.own);
        }
        if round.runs_outside(&list).is_none() {
            of.decisions.seen_outside_at = None;
        }
        match former.map(|former| round.check_self(&former, &list)) {
            Some(SelfCheck::Original(address)) => of.decisions.participation = Participation::Cloned(address),
            Some(SelfCheck::Doubt(_)) => of.doubted_at = self.now,
            Some(SelfCheck::Outside(address)) => {
                of.doubted_at = self.now;
                of.decisions.seen_outside_at = Some(address);
            }
            Some(SelfCheck::Alone) if self.now < of.doubted_at + GRACE_MS => {}
            Some(SelfCheck::Alone | SelfCheck::Reached) => {
                of.decisions.participation = Participation::Cleared
            }
            None => {}
        }
        for (server, has_connection) in std::mem::take(&mut of.claims) {
            if !answers.contains_key(&server.address) {
                of.claim(server, has_connection);
                continue;
            }
            let is_known = decisions.address_of(server.id, &node.cluster) == Some(&server.address);
            let claim = AddressClaim { server, has_connection };
            match round.judge(&claim) {
                _ if is_known || claim.server.id == node.own.id => {}
                AddressVerdict::Accept(ground) => of.decisions.accept(claim.server, ground, &node.cluster),
                _ => of.decisions.revoke_unverified(&claim.server),
            }
        }
        let servers = round.feasible(round.unrecorded(&[]));
        if node.leads && !servers.is_empty() {
            of.step(
                self.now,
                Input::Change { token: UNWATCHED, change: MembershipChange::ChangeAddresses { servers } },
            );
        }
    }

    fn ask_about_moves(&mut self, of: &Node, list: &[String]) -> ProbeResults {
        let mut addresses = of.learned.clone();
        addresses.extend(of.configuration().servers.iter().map(|server| server.address.clone()));
        addresses.extend(of.claims.iter().map(|(server, _)| server.address.clone()));
        addresses.extend(of.decisions.moved().map(|moved| moved.server.address.clone()));
        addresses.extend(list.iter().cloned());
        if of.former_address().is_some() && of.decisions.participation == Participation::Cleared {
            for (_, other) in self.nodes.iter_mut().filter(|(address, _)| addresses.contains(*address)) {
                note_sighting(other, &of.own);
            }
        }
        addresses.into_iter().map(|address| (address.clone(), self.probe(of, &address))).collect()
    }
}
