//! Recovery: when no more faults occur, the cluster must work again. This is checked at the end of a run with
//! all servers, and at random times with a majority of them.

use super::{Event, Node, RECOVERY_US, World, trace};
use crate::history::{Operation, Outcome};
use crate::random::Random;
use crate::settings::{id_of, node_of};
use dqlite::internals::raft::{Configuration, EntryKind, Raft, RaftRole, RaftStatus, ServerState, Term};
use std::fmt::Write;

/// Number of election timeouts for which a leadership must last.
const STEADY_ELECTION_TIMEOUTS: u64 = 5;

impl World {
    /// Copies the world and checks that the copy recovers without further faults, although some servers never
    /// return or receive nothing any more. The world itself continues unchanged.
    pub(super) fn suppose(&mut self, again: bool) {
        if again {
            let delay = self.random.between(1, self.settings.duration_us / 4);
            self.schedule(delay, Event::Suppose { again });
        }
        self.count("what if the faults ended here");
        let mut branch = self.clone();
        branch.random = Random::new(self.random.draw());
        // Otherwise a server could receive a configuration of which too few servers are left.
        for event in branch.bodies.iter_mut() {
            event.take_if(|event| matches!(event, Event::Deliver { .. }));
        }
        branch.nodes.iter_mut().for_each(|node| node.inbox.clear());
        // The same holds for a change that waits for read leases.
        if !self.nodes.iter().filter_map(Node::raft).any(Raft::awaits_read_leases) {
            branch.lose_a_minority();
        }
        branch.faults_end = self.now;
        branch.recover();
        match branch.run() {
            Ok(summary) => self.mix(summary.hash),
            Err(why) => {
                self.trace = branch.trace;
                let which = |lost: fn(&Node) -> bool| -> Vec<usize> {
                    (0..branch.nodes.len()).filter(|n| lost(&branch.nodes[*n])).map(|n| n + 1).collect()
                };
                let gone = which(|node| node.gone);
                let deaf = which(|node| node.deaf);
                self.failure.get_or_insert(format!("if {gone:?} were gone and {deaf:?} deaf: {why}"));
            }
        }
    }

    /// Removes servers for the rest of the run, but never a majority of any configuration. C servers always
    /// continue to receive messages: otherwise they would disrupt the others for ever after a request to
    /// campaign.
    fn lose_a_minority(&mut self) {
        let known: Vec<Configuration> =
            (0..self.nodes.len()).flat_map(|node| self.configurations_of(node)).collect();
        let start = self.random.between(0, self.nodes.len() as u64 - 1) as usize;
        for n in 0..self.nodes.len() {
            let node = (start + n) % self.nodes.len();
            if self.random.permille(200) {
                continue;
            }
            self.nodes[node].gone = true;
            let left = |id| {
                let node = node_of(id);
                let server = &self.nodes[node_of(id)];
                !server.is_lost() && !server.lacks_disk() && !self.may_learn_of_loss(node)
            };
            let majority = |known: &Configuration| {
                known.voters().filter(|voter| left(voter.id)).count() >= known.quorum()
            };
            if !known.iter().all(majority) || !self.newest_log_is_of_a_voter() {
                self.nodes[node].gone = false;
                continue;
            }
            // If a server could be promoted without receiving anything, it would be a voter that never votes.
            let votes = known.iter().all(|configuration| configuration.is_voter(id_of(node)));
            if self.random.permille(500) && votes && !self.settings.plain[node] {
                trace!(self, "server {} hears nothing any more", node + 1);
                self.nodes[node].gone = false;
                self.nodes[node].deaf = true;
                continue;
            }
            trace!(self, "server {} is gone for good", node + 1);
            self.crash(node);
        }
    }

    /// Whether a voter has the newest log of the remaining servers. Otherwise it is possible that no leader
    /// can be elected: a server counts a stand-by as a voter, because of an uncommitted change that the
    /// stand-by has lost, and needs its vote. The stand-by refuses if its log is newer, and never campaigns
    /// itself.
    fn newest_log_is_of_a_voter(&self) -> bool {
        let end = |node: &Node| match (node.raft(), node.disk.entries.last(), &node.disk.snapshot) {
            (Some(raft), ..) => (raft.status().last_term, raft.status().last_index.0),
            (None, Some(entry), _) => (entry.term, node.disk.last()),
            (None, None, Some((point, _))) => (point.term, point.index.0),
            (None, None, None) => (Term(0), 0),
        };
        let is_left = |node: &Node| !node.is_lost() && !node.lacks_disk();
        let left = || (0..self.nodes.len()).filter(|node| is_left(&self.nodes[*node]));
        let newest = left().map(|node| end(&self.nodes[node])).max();
        let votes = |node| self.configurations_of(node).all(|known| known.is_voter(id_of(node)));
        left().any(|node| Some(end(&self.nodes[node])) == newest && votes(node))
    }

    /// Returns the configuration in force on a server, and the one that it would have after a restart.
    pub(super) fn configurations_of(&self, node: usize) -> impl Iterator<Item = Configuration> {
        let server = &self.nodes[node];
        let running = server.raft().map(|raft| raft.status().configuration.clone());
        let change = server.disk.entries.iter().rev().find(|entry| entry.kind == EntryKind::Change);
        let stored = change.map(|entry| Configuration::decode(entry.payload.clone()).unwrap());
        let snapshot = server.disk.snapshot.as_ref().map(|(point, _)| point.configuration.clone());
        let all = running.into_iter().chain(stored.or(snapshot));
        all.filter(|configuration| !configuration.servers.is_empty())
    }

    pub(super) fn recover(&mut self) {
        trace!(self, "no more faults");
        self.recovering = true;
        for (blocked, lags) in self.blocked.iter_mut().zip(&mut self.lags) {
            blocked.fill(0);
            lags.fill((0, 0));
        }
        for node in 0..self.nodes.len() {
            if self.nodes[node].deaf {
                self.blocked.iter_mut().for_each(|row| row[node] = u64::MAX);
            }
            self.nodes[node].paused_until = 0;
            self.nodes[node].full_until = 0;
            self.nodes[node].stuck_until = 0;
            self.nodes[node].busy_until = 0;
            if !self.nodes[node].is_up() && !self.nodes[node].gone {
                self.boot(node);
            }
        }
        self.schedule(self.settings.election_ms * 3000, Event::CheckRecovery);
    }

    /// Checks the recovery: there is one leader that accepts writes, all servers that replicate have all
    /// entries, and reads are confirmed without a write.
    pub(super) fn check_recovery(&mut self) {
        let appended = self.probe_ended(self.probe, |outcome| outcome == Outcome::Appended);
        let converged = appended && self.has_converged();
        let term = self.leader().map(|(_, status)| status.term);
        if term != self.steady.0 {
            self.steady = (term, self.now);
        }
        // A server that receives nothing must not end one leadership after the other.
        let steady_us = if self.nodes.iter().any(|node| node.deaf) { STEADY_ELECTION_TIMEOUTS } else { 0 };
        let steady = self.now - self.steady.1 >= steady_us * self.settings.election_ms * 1000;
        let has_read = self.probe_ended(self.read_probe, |outcome| matches!(outcome, Outcome::Saw(_)));
        if converged && has_read && steady {
            self.events.clear();
            return;
        }
        if self.now > self.faults_end + RECOVERY_US {
            let mut states = String::new();
            for node in &self.nodes {
                write!(states, "\n  {:?}", node.raft().map(Raft::status)).unwrap();
            }
            let what = match (converged, has_read) {
                (true, true) => "stable leadership",
                (true, false) => "reads",
                _ => "recovery",
            };
            self.fail(format!("no {what} after the last fault{states}"));
            return;
        }
        self.schedule(self.settings.election_ms * 1000, Event::CheckRecovery);
        let Some((leader, _)) = self.leader() else { return };
        // A server that has lost its disk and asks a C leader recovers only with an entry that is written
        // afterwards. Without such a server, further writes would only keep the others from having all
        // entries at the same time.
        let lacks_disk = self.nodes.iter().any(|node| !node.is_lost() && node.lacks_disk());
        let again = appended && !converged && lacks_disk;
        if !appended || again {
            self.next_value += 1;
            let operation = Operation::Append { value: self.next_value };
            self.probe = Some(self.probe_with(operation, leader));
        } else if converged && self.probe_ended(self.read_probe, |_| true) || self.read_probe.is_none() {
            self.read_probe = Some(self.probe_with(Operation::Read, leader));
        }
    }

    pub(super) fn probe_with(&mut self, operation: Operation, node: usize) -> usize {
        let number = self.history.invoke(self.now, operation);
        self.ask(usize::MAX, number, node);
        self.go_on(node);
        number
    }

    pub(super) fn probe_ended(&self, probe: Option<usize>, wanted: fn(Outcome) -> bool) -> bool {
        probe.and_then(|number| self.history.outcome(number)).is_some_and(wanted)
    }

    /// Returns the leader of the highest term among the remaining servers.
    pub(super) fn leader(&self) -> Option<(usize, RaftStatus<'_>)> {
        let status = |node: usize| self.nodes[node].raft().map(Raft::status);
        let left = (0..self.nodes.len()).filter(|node| !self.nodes[*node].is_lost());
        let all = left.filter_map(|node| Some((node, status(node)?)));
        all.filter(|(_, status)| status.state == ServerState::Leader).max_by_key(|(_, status)| status.term)
    }

    fn has_converged(&self) -> bool {
        let Some((node, leader)) = self.leader() else { return false };
        let members = leader.configuration.servers.iter().filter(|server| server.role != RaftRole::Spare);
        let mut members =
            members.map(|server| &self.nodes[node_of(server.id)]).filter(|node| !node.is_lost());
        leader.configuration.is_voter(id_of(node))
            && members.all(|node| {
                let status = node.raft().map(Raft::status);
                let trusted = !node.lacks_disk();
                trusted
                    && status.is_some_and(|s| s.commit_index == leader.last_index && s.term == leader.term)
            })
    }
}
