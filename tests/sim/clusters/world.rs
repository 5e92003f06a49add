//! Network with its nodes and clients, the phases of a run, and the checks.

use std::collections::BTreeMap;

use dqlite::internals::cluster_id::record::IdRecord;
use dqlite::internals::cluster_id::{ClusterId, ClusterMatch, compare};
use dqlite::internals::node::membership::admissions::{ConnectingServer, ConnectionVerdict, Participation};
use dqlite::internals::node::membership::agreement::ClusterOrigin;
use dqlite::internals::node::membership::planted::IdentityDefect;
use dqlite::internals::raft::{Input, Message, PeerIdentity, ServerId, Time};

use super::node::{Kind, Node, UNWATCHED, Volume};
use crate::random::Random;

/// Number of the cluster that is torn down, and those of the two that run side by side.
pub const FORMER: usize = 2;
pub const LIVE: [usize; 2] = [0, 1];
/// Number of addresses of the network.
pub const ADDRESSES: u64 = 8;

const TICK_MS: u64 = 20;
/// Duration of the faults before and after the clusters have their ids, in milliseconds.
const CRASHES_MS: u64 = 8000;
const MIX_UPS_MS: u64 = 30_000;
/// Time in which a cluster must be whole after the faults, in milliseconds.
const RECOVERY_MS: u64 = 60_000;

pub type Checked = Result<(), String>;

/// Message on its way, with what its connection has said about the sender.
struct Packet {
    due: u64,
    to: String,
    from: PeerIdentity,
    record: Option<IdRecord>,
    cluster: usize,
    message: Message,
}

/// Volume whose node is down.
pub struct StoppedVolume {
    pub volume: Volume,
    pub address: String,
    pub until: u64,
}

pub struct World {
    pub now: u64,
    pub random: Random,
    pub nodes: BTreeMap<String, Node>,
    pub stopped: Vec<StoppedVolume>,
    pub loss_permille: u64,
    /// Chance that a node crashes just after it has stored a settled id.
    pub crash_after_settling_permille: u64,
    /// Number of messages that were refused because of their cluster.
    pub refusals: u64,
    /// First settled id of each cluster.
    ids: [Option<ClusterId>; 3],
    packets: Vec<Packet>,
    defect: Option<IdentityDefect>,
}

pub fn address(number: u64) -> String {
    format!("host{number}:9001")
}

impl World {
    pub fn new(seed: u64, defect: Option<IdentityDefect>) -> World {
        World {
            now: 0,
            random: Random::new(seed),
            nodes: BTreeMap::new(),
            stopped: Vec::new(),
            loss_permille: 0,
            crash_after_settling_permille: 0,
            refusals: 0,
            ids: [None; 3],
            packets: Vec::new(),
            defect,
        }
    }

    pub fn run(&mut self) -> Checked {
        self.found(FORMER, 0);
        self.await_whole(&[FORMER])?;
        for address in self.addresses_of(FORMER) {
            self.crash(&address, 0);
        }
        self.packets.clear();
        self.found(LIVE[0], 0);
        self.found(LIVE[1], 3);
        self.loss_permille = self.random.one_of(&[0, 20, 200]);
        self.crash_after_settling_permille = 500;
        self.run_for(CRASHES_MS, World::crash_or_downgrade)?;
        self.crash_after_settling_permille = 0;
        self.upgrade_all();
        self.await_whole(&LIVE)?;
        self.loss_permille = self.random.one_of(&[0, 10]);
        self.run_for(MIX_UPS_MS, World::mix_up)?;
        self.stop_foreign_nodes();
        self.await_whole(&LIVE)
    }

    fn found(&mut self, cluster: usize, first_address: u64) {
        let addresses: Vec<String> = (first_address..first_address + 3).map(address).collect();
        let origin = self.random.one_of(&[ClusterOrigin::Bootstrapped, ClusterOrigin::Existing]);
        for (id, address) in (1..).zip(&addresses) {
            self.start(Volume::bootstrapped(cluster, ServerId(id), &addresses), address, Kind::Member);
            self.nodes.get_mut(address).unwrap().origin = origin;
        }
    }

    pub fn start(&mut self, volume: Volume, address: &str, kind: Kind) {
        let timeout_ms = self.random.one_of(&[300, 500, 1000]);
        let mut node = Node::start(volume, address, kind, timeout_ms, self.now, self.random.draw());
        node.decisions.defect = self.defect;
        assert!(self.nodes.insert(address.into(), node).is_none(), "{address} is taken");
    }

    /// Ends a node. Its volume is not used for so many milliseconds.
    pub fn crash(&mut self, address: &str, down_ms: u64) {
        let Node { volume, kind, .. } = self.nodes.remove(address).unwrap();
        self.packets.retain(|packet| packet.to != address);
        if kind != Kind::Copy {
            self.stopped.push(StoppedVolume { volume, address: address.into(), until: self.now + down_ms });
        }
    }

    fn members(&self, cluster: usize) -> impl Iterator<Item = &Node> {
        self.nodes.values().filter(move |node| node.volume.cluster == cluster && node.kind != Kind::Copy)
    }

    /// Returns the addresses at which the servers of a cluster run.
    pub fn addresses_of(&self, cluster: usize) -> Vec<String> {
        self.members(cluster).map(|node| node.own.address.clone()).collect()
    }

    /// Whether all servers follow one leader, have its configuration with their addresses, and have the id.
    pub fn is_whole(&self, cluster: usize) -> bool {
        let Some(leader) = self.members(cluster).find(|node| node.leads()) else { return false };
        let is_sound = |node: &&Node| {
            node.leader.as_ref() == Some(&leader.own)
                && node.configuration() == leader.configuration()
                && node.former_address().is_none()
                && !node.core.has_amnesia()
                && IdRecord::settled(node.volume.record.as_ref())
                    .is_some_and(|it| it.unconfirmed_servers.is_empty())
        };
        self.members(cluster).filter(is_sound).count() == 3
    }

    fn run_for(&mut self, duration_ms: u64, fault: fn(&mut World)) -> Checked {
        for _ in 0..duration_ms / TICK_MS {
            fault(self);
            self.tick()?;
        }
        Ok(())
    }

    fn await_whole(&mut self, clusters: &[usize]) -> Checked {
        self.loss_permille = 0;
        for _ in 0..RECOVERY_MS / TICK_MS {
            if clusters.iter().all(|cluster| self.is_whole(*cluster)) {
                return Ok(());
            }
            self.restart_due(Kind::Member);
            self.tick()?;
        }
        let nodes = self.nodes.values().map(|node| (node.volume.cluster, node.identity(self.now)));
        Err(format!("the clusters are not whole: {:#?}", nodes.collect::<Vec<_>>()))
    }

    fn tick(&mut self) -> Checked {
        self.now += TICK_MS;
        let (due, later) = std::mem::take(&mut self.packets).into_iter().partition(|it| it.due <= self.now);
        self.packets = later;
        let due: Vec<Packet> = due;
        due.into_iter().try_for_each(|packet| self.deliver(packet))?;
        for address in self.nodes.keys().cloned().collect::<Vec<_>>() {
            self.run_node(&address)?;
        }
        self.write_as_client()
    }

    fn run_node(&mut self, address: &str) -> Checked {
        let mut node = self.nodes.remove(address).unwrap();
        let is_due = node.core.deadline().is_some_and(|deadline| deadline <= Time(self.now));
        if is_due && node.decisions.participation == Participation::Cleared {
            node.step(self.now, Input::Tick);
        }
        let has_rounds = node.kind != Kind::CDqlite;
        let has_settled = has_rounds && self.random.permille(500) && self.advance_id_round(&mut node);
        if has_rounds && self.random.permille(100) {
            self.check_moves(&mut node);
        }
        self.send(&mut node);
        self.check(&node)?;
        let has_stopped = matches!(node.decisions.participation, Participation::Cloned(_));
        self.nodes.insert(address.into(), node);
        if has_stopped || has_settled && self.random.permille(self.crash_after_settling_permille) {
            self.crash(address, 4000);
        }
        Ok(())
    }

    fn check(&mut self, node: &Node) -> Checked {
        let cluster = node.volume.cluster;
        if let Some(record) = IdRecord::settled(node.volume.record.as_ref()) {
            let first = *self.ids[cluster].get_or_insert(record.lineage.id);
            if first != record.lineage.id {
                return Err(format!("cluster {cluster} has two ids: {first} and {}", record.lineage.id));
            }
        }
        match (node.kind, &node.decisions.participation) {
            (Kind::Copy, Participation::Cleared) => Err(format!("a copy has moved into cluster {cluster}")),
            (Kind::Member, Participation::Cloned(at)) if cluster != FORMER => {
                Err(format!("{:?} of cluster {cluster} takes the node at {at} for its original", node.own))
            }
            _ => Ok(()),
        }
    }

    fn send(&mut self, node: &mut Node) {
        for (to, message) in node.outbox.drain(..) {
            if !self.random.permille(self.loss_permille) {
                let due = self.now + self.random.between(1, 2 * TICK_MS);
                let record = IdRecord::settled(node.decisions.record.as_ref()).cloned();
                let from = node.own.clone();
                self.packets.push(Packet { due, to, from, record, cluster: node.volume.cluster, message });
            }
        }
    }

    fn deliver(&mut self, Packet { to, from, record, cluster, message, .. }: Packet) -> Checked {
        let Some(node) = self.nodes.get_mut(&to) else { return Ok(()) };
        let visitor = ConnectingServer { server: &from, record: record.as_ref() };
        let own = node.volume.cluster;
        match node.decisions.gate(&node.own, visitor, node.configuration(), node.leader.is_some()) {
            ConnectionVerdict::Refuse if own == cluster => {
                return Err(format!("cluster {own} refuses its server {from:?}"));
            }
            ConnectionVerdict::Refuse => self.refusals += 1,
            _ if from.id == node.own.id => {}
            ConnectionVerdict::Check => node.claim(from, true),
            ConnectionVerdict::Read if own != cluster => {
                return Err(format!("{to} of cluster {own} reads a message of cluster {cluster}"));
            }
            ConnectionVerdict::Read => {
                node.step(self.now, Input::Receive { from: from.clone(), message });
                if node.leader == Some(from) {
                    node.heard_leader_at = self.now;
                }
            }
        }
        Ok(())
    }

    /// Lets a client that knows the id of its cluster try an address, and write if its leader is there.
    fn write_as_client(&mut self) -> Checked {
        let cluster = self.random.one_of(&LIVE);
        let tried = address(self.random.between(0, ADDRESSES - 1));
        let Some(node) = self.nodes.get_mut(&tried).filter(|node| node.leads()) else { return Ok(()) };
        let told = IdRecord::settled(node.decisions.record.as_ref()).map(|record| &record.lineage);
        if compare(self.ids[cluster], told) != ClusterMatch::Same {
            return Ok(());
        }
        if node.volume.cluster != cluster {
            return Err(format!("a write for cluster {cluster} reaches cluster {}", node.volume.cluster));
        }
        node.step(
            self.now,
            Input::Propose { token: UNWATCHED, commands: vec![vec![cluster as u8; 8].into()] },
        );
        Ok(())
    }
}
