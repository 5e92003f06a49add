//! Faults: what crashes, operators and the schedulers of containers do to nodes, addresses and volumes.

use super::node::{Kind, Volume};
use super::world::{ADDRESSES, FORMER, LIVE, StoppedVolume, World, address};

impl World {
    fn pick(&mut self, addresses: Vec<String>) -> Option<String> {
        let last = addresses.len().checked_sub(1)?;
        addresses.into_iter().nth(self.random.between(0, last as u64) as usize)
    }

    /// Returns an address without a node. Those of servers that are down are the most likely ones.
    fn free_address(&mut self) -> Option<String> {
        let abandoned = self.stopped.iter().map(|stopped| stopped.address.clone());
        let all = (0..ADDRESSES).map(address).chain(abandoned);
        self.pick(all.filter(|address| !self.nodes.contains_key(address)).collect())
    }

    /// Starts the servers whose time has come, at their addresses unless other nodes have these.
    pub fn restart_due(&mut self, kind: Kind) {
        let now = self.now;
        let is_due = |stopped: &StoppedVolume| stopped.volume.cluster != FORMER && stopped.until <= now;
        let Some(position) = self.stopped.iter().position(is_due) else { return };
        let own = &self.stopped[position].address;
        // A server without a log knows nobody whom it could tell.
        let can_move = !self.stopped[position].volume.log.is_empty();
        let address = match self.nodes.contains_key(own) {
            true if can_move => self.free_address(),
            true => None,
            false => Some(own.clone()),
        };
        if let Some(address) = address {
            let volume = self.stopped.remove(position).volume;
            self.start(volume, &address, kind);
        }
    }

    /// Crashes any node. It may return with C dqlite.
    pub fn crash_or_downgrade(&mut self) {
        let kind = self.random.one_of(&[Kind::Member, Kind::Member, Kind::CDqlite]);
        self.restart_due(kind);
        let victim = self.pick(self.nodes.keys().cloned().collect());
        if let (Some(victim), true) = (victim, self.random.permille(25)) {
            let down_ms = self.random.between(0, 1500);
            self.crash(&victim, down_ms);
        }
    }

    pub fn upgrade_all(&mut self) {
        self.crash_all(|kind, _| kind == Kind::CDqlite);
    }

    /// Stops the copies and the nodes of the former cluster.
    pub fn stop_foreign_nodes(&mut self) {
        self.crash_all(|kind, cluster| kind == Kind::Copy || cluster == FORMER);
    }

    fn crash_all(&mut self, is_meant: impl Fn(Kind, usize) -> bool) {
        let meant = self.nodes.iter().filter(|(_, node)| is_meant(node.kind, node.volume.cluster));
        for address in meant.map(|(address, _)| address.clone()).collect::<Vec<_>>() {
            self.crash(&address, 0);
        }
    }

    /// Mixes up addresses and volumes. A cluster suffers the next fault when it has overcome the last one.
    pub fn mix_up(&mut self) {
        self.restart_due(Kind::Member);
        if self.random.permille(8) {
            self.stop_foreign_nodes();
        }
        if self.random.permille(15) {
            self.start_former_volume();
        }
        let cluster = self.random.one_of(&LIVE);
        if !self.random.permille(50) || !self.is_whole(cluster) {
            return;
        }
        let victim = self.pick(self.addresses_of(cluster)).unwrap();
        let volume = self.nodes[&victim].volume.clone();
        let down_ms = self.random.between(0, 3000);
        self.crash(&victim, down_ms);
        match self.random.between(0, 4) {
            0 => self.stopped.last_mut().unwrap().address = self.free_address().unwrap(),
            1 => self.swap_with(cluster),
            2 => self.swap_with(1 - cluster),
            // It learns the id from the leader that names its place.
            3 => self.start_empty(Volume::empty(cluster, volume.id, volume.record), &victim),
            _ => {
                if let Some(address) = self.free_address().filter(|address| *address != victim) {
                    self.start_copy(volume, &address);
                }
            }
        }
    }

    /// Gives the server that has just crashed the address of a server of `cluster`, and the reverse.
    fn swap_with(&mut self, cluster: usize) {
        let first = self.stopped.len() - 1;
        if self.stopped[first].volume.cluster != cluster && !self.is_whole(cluster) {
            return;
        }
        // Without any running server, nothing would tell a copy from a server that has moved.
        self.crash_all(|kind, _| kind == Kind::Copy);
        let other = self.pick(self.addresses_of(cluster)).unwrap();
        let down_ms = self.random.between(0, 3000);
        self.crash(&other, down_ms);
        self.stopped[first + 1].address = std::mem::replace(&mut self.stopped[first].address, other);
    }

    fn start_empty(&mut self, volume: Volume, address: &str) {
        self.stopped.pop();
        self.start(volume, address, Kind::Member);
    }

    /// Starts a copy for staging, which is the only one.
    fn start_copy(&mut self, volume: Volume, address: &str) {
        self.crash_all(|kind, _| kind == Kind::Copy);
        self.start(volume, address, Kind::Copy);
    }

    /// Starts a volume of the former cluster, at best where the server with its id was.
    fn start_former_volume(&mut self) {
        let is_former = |stopped: &StoppedVolume| stopped.volume.cluster == FORMER;
        let is_vacant = |stopped: &StoppedVolume| !self.nodes.contains_key(&stopped.address);
        let at_home = self.stopped.iter().position(|stopped| is_former(stopped) && is_vacant(stopped));
        let place = match at_home {
            Some(position) => Some((position, self.stopped[position].address.clone())),
            None => self.stopped.iter().position(is_former).zip(self.free_address()),
        };
        if let Some((position, address)) = place {
            let volume = self.stopped.remove(position).volume;
            self.start(volume, &address, Kind::Member);
        }
    }
}
