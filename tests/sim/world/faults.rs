//! Faults: crashes, pauses, a network that loses or delays messages, and full or failing disks.

use super::{Event, World, trace};
use crate::disk::{DiskRequest, no_space};
use crate::history::Operation;
use crate::settings::id_of;
use dqlite::internals::node::replica::{self, AdminAction};
use dqlite::internals::raft::{Index, ServerState};
use dqlite::internals::store;

impl World {
    pub(super) fn fault(&mut self) {
        // Some faults follow each other closely.
        let burst = self.random.permille(350);
        let (low, high) = if burst { (0, self.settings.election_ms * 100) } else { self.settings.fault_us };
        let delay = self.random.between(low, high);
        self.schedule(delay, Event::Fault);
        if self.settings.read_leases && self.random.permille(200) {
            return self.prepare_step_down();
        }
        if self.settings.lease_faults && self.random.permille(800) {
            return self.lease_fault();
        }
        self.cut_off_bootstrap_node();
        let any = self.random.between(0, self.nodes.len() as u64 - 1) as usize;
        let node = if self.random.permille(400) { self.leader_hint } else { any };
        let election_us = self.settings.election_ms * 1000;
        let length = self.random.between(election_us / 20, 4 * election_us);
        if self.random.permille(300) {
            self.copy_disk(any);
        }
        match self.random.between(0, 21) {
            0..=2 => self.crash(node),
            3 => {
                let leads = self.nodes[node].state == ServerState::Leader;
                self.count(if leads { "pause of a leader" } else { "pause of a follower" });
                trace!(self, "server {} is paused for {length} us", node + 1);
                self.nodes[node].paused_until = self.now + length;
            }
            4..=9 => self.cut(node, any, length),
            10 => {
                trace!(self, "connections of server {} end", node + 1);
                self.end_connections(node);
            }
            11 => {
                trace!(self, "the disk of server {} is full for {length} us", node + 1);
                self.nodes[node].full_until = self.now + length;
            }
            12 | 13 => {
                let lag = self.random.between(election_us / 4, 4 * election_us);
                let all = self.nodes.len();
                let other = any + (any == node) as usize;
                let other = other % all;
                trace!(
                    self,
                    "from server {} to {} all takes {lag} us more for {length} us",
                    other + 1,
                    node + 1
                );
                self.count("long queue between two servers");
                self.lags[other][node] = (self.now + length, lag);
            }
            21 => {
                self.count("disk stuck");
                trace!(self, "the disk of server {} is stuck for {length} us", node + 1);
                self.nodes[node].stuck_until = self.now + length;
            }
            15 | 18 => self.wipe(node),
            19 => self.cut_off_log(node, usize::MAX),
            16 => self.roll_back(any),
            17 => {
                self.count("session in the way");
                trace!(self, "a session of server {} is in the way for {length} us", node + 1);
                self.nodes[node].busy_until = self.now + length;
            }
            20 if self.nodes[node].paused_until <= self.now => {
                self.count("snapshot on demand");
                trace!(self, "server {} is asked for a snapshot", node + 1);
                // Such a snapshot need not be paid for by the log.
                self.nodes[node].captured = Index(0);
                self.handle(node, replica::ReplicaEvent::SnapshotDamaged);
            }
            _ => {
                if self.is_running(node) && self.nodes[node].disk.queue.iter().all(|r| r.seq().is_some()) {
                    self.fail_disk(node);
                }
            }
        }
    }

    fn block(&mut self, from: usize, to: usize, until: u64) {
        self.blocked[from][to] = self.blocked[from][to].max(until);
    }

    /// Blocks the network between some or all servers.
    fn cut(&mut self, node: usize, any: usize, length: u64) {
        let all = self.nodes.len();
        let other = self.random.between(0, all as u64 - 1) as usize;
        let kind = self.random.between(0, 5);
        let side: Vec<bool> = (0..all).map(|_| self.random.permille(500)).collect();
        let leads = self.nodes[node].state == ServerState::Leader;
        let what = self.random.permille(400);
        let until = self.now + length;
        self.count(match kind {
            0 if leads => "leader cut off",
            0 => "follower cut off",
            1 => "cannot send",
            2 => "cannot receive",
            3 => "pair cut in one direction",
            4 => "pair cut in both directions",
            _ => "servers split in two",
        });
        trace!(
            self,
            "cut {kind} of server {} for {length} us ({} and {}; {side:?})",
            node + 1,
            any + 1,
            other + 1
        );
        if kind == 0 && what {
            self.end_connections(node);
        }
        if matches!(kind, 0 | 5) && leads && self.random.permille(500) {
            self.write_on(node);
        }
        for from in 0..all {
            for to in 0..all {
                let cut = match kind {
                    0 => from == node || to == node,
                    1 => from == node,
                    2 => to == node,
                    3 => from == any && to == other,
                    4 => (from, to) == (any, other) || (to, from) == (any, other),
                    _ => side[from] != side[to],
                };
                if cut {
                    self.block(from, to, until);
                }
            }
        }
    }

    /// Sends writes to a leader while other servers may elect another one, so that the logs diverge. Then
    /// checks whether any majority could continue from there.
    fn write_on(&mut self, node: usize) {
        let election_us = self.settings.election_ms * 1000;
        for _ in 0..self.random.between(1, 50) {
            self.next_value += 1;
            let number = self.history.invoke(self.now, Operation::Append { value: self.next_value });
            let delay = self.random.between(0, election_us);
            self.schedule(delay, Event::Ask { client: usize::MAX, number, node });
        }
        let delay = self.random.between(election_us / 4, 4 * election_us);
        self.schedule(delay, Event::Suppose { again: false });
    }

    /// Cuts off a server that was asked to campaign, or delays its messages. From one of the other servers it
    /// is cut off for longer.
    pub(super) fn cut_off_transfer_target(&mut self, candidate: usize) {
        let election_us = self.settings.election_ms * 1000;
        let length = self.random.between(election_us / 4, 3 * election_us);
        let longer = self.random.between(length, length + 4 * election_us);
        let deaf = self.random.permille(500);
        let all = self.nodes.len();
        let one = (candidate + self.random.between(1, all as u64 - 1) as usize) % all;
        trace!(
            self,
            "server {} is cut off (deaf: {deaf}) for {length} us, {longer} us from {}",
            candidate + 1,
            one + 1
        );
        self.count("target of a transfer out of reach");
        if self.random.permille(300) {
            let delay = self.random.between(0, 2 * election_us);
            self.schedule(delay, Event::Suppose { again: false });
        }
        let slow = self.random.permille(500);
        for other in 0..all {
            if slow {
                let lag = self.random.between(election_us / 4, 3 * election_us);
                self.lags[candidate][other] = (self.now + length, lag);
                continue;
            }
            self.block(other, candidate, self.now + length);
            self.block(candidate, other, if deaf { 0 } else { self.now + length });
        }
        self.block(one, candidate, self.now + longer);
        self.block(candidate, one, self.now + longer);
    }

    /// Ends the connections of followers to the leader, with or without a network failure, and restarts a
    /// server while the lease may still be valid.
    fn lease_fault(&mut self) {
        let leader = self.leader_hint;
        let length = self.random.between(10_000, 600_000);
        let other = (leader + self.random.between(1, 2) as usize) % self.nodes.len();
        if self.random.permille(self.settings.transfers) && self.is_running(leader) {
            self.summary.transfers += 1;
            let request = AdminAction::Transfer(Some(id_of(other)));
            return self.handle(leader, replica::ReplicaEvent::Admin(request, None));
        }
        let all = self.random.permille(if self.settings.unequal_latencies { 800 } else { 500 });
        trace!(self, "server {} loses {} (all: {all}) for {length} us", leader + 1, other + 1);
        for node in (0..self.nodes.len()).filter(|node| *node != leader && (all || *node == other)) {
            // A follower campaigns a whole vote window after the end of its connection. It can ask a voter
            // whose promise has only just expired if that voter loses the leader a little later.
            let delay = if node == other { 0 } else { self.random.between(0, 120_000) };
            self.schedule(delay, Event::LeaderLost { node, leader, length });
        }
        if self.random.permille(600) {
            let third = (0..self.nodes.len()).find(|node| *node != leader && *node != other);
            // A voter that returns with a lower setting could vote long before the end of the lease.
            let delays = if self.settings.unequal_latencies { (100, 10_000) } else { (50_000, 700_000) };
            let delay = self.random.between(delays.0, delays.1);
            self.schedule(delay, Event::QuickRestart { node: third.unwrap_or(other) });
        }
    }

    /// Ends the connection of a follower to the leader, and blocks the network between them for `length`.
    pub(super) fn lose_leader(&mut self, node: usize, leader: usize, length: u64) {
        if self.recovering {
            return;
        }
        self.block(node, leader, self.now + length);
        self.block(leader, node, self.now + length);
        let delay = self.random.between(50, 3000);
        self.schedule(delay, Event::ConnectionLost { node, leader });
    }

    /// Restarts a process without a pause.
    pub(super) fn quick_restart(&mut self, node: usize) {
        if self.nodes[node].is_up() && !self.recovering {
            self.crash(node);
            self.boot(node);
        }
    }

    pub(super) fn crash(&mut self, node: usize) {
        if self.nodes[node].replica.take().is_none() {
            return;
        }
        self.count("crash");
        trace!(self, "server {} crashes", node + 1);
        let server = &mut self.nodes[node];
        server.life += 1;
        server.reports.clear();
        server.inbox.clear();
        server.requests.clear();
        if server.disk.crash(&mut self.random) {
            self.count("append torn by a crash");
        }
        self.nodes[node].state = ServerState::Follower;
        // The kernel closes the connections of a killed process, but not those of a host that has failed.
        if self.random.permille(700) {
            self.end_connections(node);
        }
        let election_us = self.settings.election_ms * 1000;
        let delay = if self.random.permille(500) {
            self.random.between(500, election_us / 4)
        } else {
            self.random.between(election_us / 4, 6 * election_us)
        };
        self.schedule(delay, Event::Restart { node });
    }

    /// Makes a disk write fail. All queued requests are lost, and nothing more is written. The node is
    /// fenced, and restarted later.
    pub(super) fn fail_disk(&mut self, node: usize) {
        let disk = &mut self.nodes[node].disk;
        let Some(seq) = disk.queue.iter().find_map(DiskRequest::seq) else { return };
        trace!(self, "the disk of server {} fails", node + 1);
        self.count("disk failed");
        let server = &mut self.nodes[node];
        server.disk.queue.clear();
        server.disk.syncing = 0;
        server.is_failing = true;
        let error = no_space();
        self.handle(node, replica::ReplicaEvent::Disk(store::StoreEvent::Failed { seq, error }));
        // The disk refuses what the server has requested before it knew.
        self.nodes[node].disk.queue.clear();
        self.crash(node);
    }
}
