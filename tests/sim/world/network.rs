//! Network: messages between servers are lost, delayed and duplicated, and connections end.

use super::{Event, World, trace};
use crate::describe::{as_plain, describe_message};
use crate::settings::{address_of, id_of};
use dqlite::internals::node::replica;
use dqlite::internals::raft::{Message, PeerIdentity, ServerState};

impl World {
    /// Sends a message, unless the network loses it.
    pub(super) fn send(&mut self, from: usize, to: usize, message: Message) {
        let message = match self.nodes[from].raft() {
            Some(raft) if self.settings.plain[from] => {
                let commit_index = raft.status().commit_index;
                // A leader decides how many entries it sends, and C leaders decide differently.
                let entries_max = if self.random.permille(30) { self.random.between(0, 2) } else { u64::MAX };
                let message = as_plain(message, commit_index, entries_max as usize);
                match self.as_whole(from, to, message) {
                    Some(message) => message,
                    None => return,
                }
            }
            _ => message,
        };

        let verdict = self.checker.sent(from, id_of(to), &message, &self.nodes[from].disk);
        self.judge(verdict);
        let snapshot = matches!(message, Message::InstallSnapshot(_));
        let lost = self.blocked[from][to] > self.now || self.random.permille(self.settings.loss);
        if lost && !self.recovering {
            self.count("message lost");
            // A lost message means that the connection has failed. The sender may notice this.
            if snapshot || self.random.permille(500) {
                let life = self.nodes[from].life;
                let delay = self.random.between(100, 20_000);
                self.schedule(delay, Event::Unreachable { node: from, life, peer: to });
            }
            return;
        }
        let copies = if self.random.permille(self.settings.duplication) { 2 } else { 1 };
        if copies == 2 {
            self.count("message duplicated");
        }
        for _ in 0..copies {
            let (low, high) = self.settings.delay_us;
            let mut delay = self.random.between(low, high);
            let (until, lag) = self.lags[from][to];
            if until > self.now {
                self.count("message behind a long queue");
                delay += lag;
            }
            let dangerous = match &message {
                Message::TimeoutNow(_) => true,
                Message::RequestVote(request) => request.disrupt_leader,
                _ => false,
            };
            if self.random.permille(if dangerous { 200 } else { self.settings.late }) {
                // The message was delayed in a queue of the network.
                self.count("message late");
                delay += self.random.between(0, self.settings.election_ms * 4000);
            }
            if delay > self.settings.election_ms * 500 && matches!(message, Message::AppendEntries(_)) {
                // Both sides see that a long message makes progress.
                self.count("long message");
                self.schedule(delay / 2, Event::Contact { node: to, peer: from });
                self.schedule(delay / 2, Event::Contact { node: from, peer: to });
            }
            self.schedule(delay, Event::Deliver { from, to, message: message.clone(), sent: self.now });
        }
    }

    /// Adds a message to the queue of its receiver, unless the connection is blocked.
    pub(super) fn deliver(&mut self, from: usize, to: usize, message: Message) {
        if self.blocked[from][to] <= self.now {
            self.nodes[to].inbox.push_back((from, message));
        }
    }

    /// Passes a message to its receiver.
    pub(super) fn receive(&mut self, from: usize, to: usize, message: Message) {
        if self.trace.is_some() {
            let line = describe_message(&message);
            trace!(self, "server {} receives from {}: {line}", to + 1, from + 1);
        }
        let result = matches!(message, Message::AppendEntriesResult(_));
        let campaigns = matches!(message, Message::TimeoutNow(_));
        let peer = PeerIdentity { id: id_of(from), address: address_of(from) };
        self.handle(to, replica::ReplicaEvent::Received { from: peer, message });
        if campaigns && !self.recovering && self.random.permille(300) {
            self.cut_off_transfer_target(to);
        }
        if let (true, Some(raft)) = (result, self.nodes[to].raft()) {
            let term = raft.status().term;
            let verdict = self.checker.matched(raft, id_of(from), |index, entry_term| {
                self.nodes[from].has_held(term, index, entry_term)
            });
            self.judge(verdict);
        }
    }

    /// Ends all connections of `leader`, which the other servers notice soon.
    pub(super) fn end_connections(&mut self, leader: usize) {
        self.nodes.iter_mut().for_each(|node| node.connections[leader] += 1);
        if self.nodes[leader].is_up() && self.nodes[leader].state == ServerState::Leader {
            self.count("connections of a living leader lost");
        }
        for node in 0..self.nodes.len() {
            if node != leader && self.blocked[leader][node] <= self.now {
                let delay = self.random.between(50, 3000);
                self.schedule(delay, Event::ConnectionLost { node, leader });
            }
        }
    }
}
