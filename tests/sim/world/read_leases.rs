//! Holders of read leases, and the faults that endanger them. The list is the leased database; commands
//! without a value stand for writes to other databases.
//!
//! A holder returns its lease at once when the process that granted it wants to append. Nobody else can
//! recall it, so no value may be committed until it is over. The holder is granted the whole duration,
//! without the margin that a real one keeps for its clock.

use super::ports::Proposal;
use super::{Event, World, trace};
use crate::check::value_of_command;
use crate::history::Operation;
use bytes::Bytes;
use dqlite::internals::config::LEASE_MS_MAX;
use dqlite::internals::node::replica::ReplicaRequest;
use dqlite::internals::raft::{Configuration, Entry, EntryKind, Index, Raft, ServerState, Time};

/// Read leases that the processes of one server have granted.
#[derive(Debug, Clone, Default)]
pub struct Granted {
    /// True time at which the last lease of the running process ends.
    until: u64,
    /// True time at which the last lease of earlier processes ends.
    inherited_until: u64,
    /// Time on the server's clock since which an admin request waits for read leases.
    awaited_since: Option<Time>,
    /// Configurations without the servers whose demotion or removal waits for them.
    pub deferred: Vec<Configuration>,
}

impl Granted {
    /// Notes that the process has ended.
    pub fn inherit(&mut self) {
        let inherited_until = self.until.max(self.inherited_until);
        *self = Granted { inherited_until, ..Granted::default() };
    }

    /// Returns the leases of the running process.
    pub fn recall(&mut self) {
        self.until = 0;
    }
}

fn changes_list(entry: &Entry) -> bool {
    entry.kind == EntryKind::Command && value_of_command(&entry.payload).is_some()
}

impl World {
    /// Asks every server that regards itself as the leader for a lease. C servers grant none.
    pub(super) fn ask_for_read_leases(&mut self) {
        if self.recovering {
            return;
        }
        let delay = self.random.between(1000, self.settings.options(0).lease_ms() * 700);
        self.schedule(delay, Event::ReadLeases);
        for node in 0..self.nodes.len() {
            let leads = self.nodes[node].state == ServerState::Leader;
            if leads && self.is_running(node) && !self.settings.plain[node] {
                self.nodes[node].disk.has_lease_mark = true;
                self.nodes[node].requests.push_back(ReplicaRequest::ReadLease(None));
                self.go_on(node);
            }
        }
    }

    /// Hands a lease to its holder, unless an append is under way on that server.
    pub(super) fn granted(&mut self, node: usize, duration_ms: u64) {
        let server = &self.nodes[node];
        let Some(replica) = &server.replica else { return };
        let is_append = |request: &ReplicaRequest<_>| matches!(request, ReplicaRequest::Propose(_));
        let unapplied = replica.applied().0 + 1..=replica.core().status().last_index.0;
        let mut pipeline = unapplied.filter_map(|index| server.disk.entry_of(replica.core(), Index(index)));
        let is_writing = pipeline.any(changes_list);
        if duration_ms == 0 || is_writing || server.requests.iter().any(is_append) {
            return self.count("read lease refused");
        }
        trace!(self, "server {} grants a read lease of {duration_ms} ms", node + 1);
        self.count("read lease");
        let server = &mut self.nodes[node];
        let until = self.now + duration_ms * 1000 * 1_000_000 / server.rate;
        server.granted.until = server.granted.until.max(until);
        if self.random.permille(10) {
            let delay = self.random.between(0, 2000);
            self.schedule(delay, Event::QuickRestart { node });
        }
    }

    /// Returns a server whose read lease is still held.
    fn lease_grantor(&self) -> Option<usize> {
        self.nodes.iter().position(|node| self.now < node.granted.until.max(node.granted.inherited_until))
    }

    /// Checks entries that are committed for the first time.
    pub(super) fn check_commit_under_lease(&mut self, node: usize, up_to: Index, raft: &Raft) {
        let Some(lease_grantor) = self.lease_grantor() else { return };
        let entry = |index| self.nodes[node].disk.entry_of(raft, Index(index));
        if (self.checker.committed_len() + 1..=up_to.0).filter_map(entry).any(changes_list) {
            self.fail(format!(
                "server {} commits a value under a read lease of {}",
                node + 1,
                lease_grantor + 1
            ));
        }
    }

    /// Checks a configuration that a leader appends. Harm would need several changes and C servers within one
    /// lease, so the rule itself is checked.
    pub(super) fn check_change_under_lease(&mut self, node: usize) {
        if self.now < self.nodes[node].granted.until {
            self.fail(format!("server {} changes the configuration under its read lease", node + 1));
        }
    }

    /// Checks that no admin request waits for more than one lease.
    pub(super) fn check_wait_for_leases(&mut self, node: usize) {
        let now = self.local_time(node);
        let server = &mut self.nodes[node];
        let end = server.raft().filter(|raft| raft.awaits_read_leases()).map(Raft::read_leases_end);
        let since = server.granted.awaited_since;
        server.granted.awaited_since = end.map(|_| since.unwrap_or(now));
        match (end, since) {
            (None, _) => server.granted.deferred.clear(),
            (Some(_), None) => self.count("admin request waited for read leases"),
            (Some(end), Some(since)) if end.0 > since.0 + LEASE_MS_MAX => {
                self.fail(format!("an admin request waits for ever new read leases of server {}", node + 1));
            }
            _ => {}
        }
    }

    /// Sends a write to a new leader at once, if a read lease is held.
    pub(super) fn write_under_read_lease(&mut self, node: usize) {
        if self.lease_grantor().is_some() && !self.recovering {
            self.count("leader under a read lease");
            self.next_value += 1;
            let number = self.history.invoke(self.now, Operation::Append { value: self.next_value });
            self.schedule(1, Event::Ask { client: usize::MAX, number, node });
        }
    }

    /// Cuts a follower off from its leader until it campaigns. When it gets through again, the leader steps
    /// down.
    pub(super) fn prepare_step_down(&mut self) {
        let leader = self.leader_hint;
        let other = (leader + 1) % self.nodes.len();
        let window_us = self.settings.options(leader).vote_window_ms() * 1000;
        let length = self.random.between(window_us, 4 * window_us);
        trace!(self, "server {} gets nothing from {} for {length} us", other + 1, leader + 1);
        self.blocked[leader][other] = self.blocked[leader][other].max(self.now + length);
        self.schedule(100, Event::ConnectionLost { node: other, leader });
        self.schedule(length, Event::StepDown { node: leader });
    }

    /// Makes a leader step down, by a write to another database for which its disk has no space.
    pub(super) fn step_down(&mut self, node: usize) {
        if self.recovering {
            return;
        }
        let Some(replica) = &self.nodes[node].replica else { return };
        let command = Bytes::from_static(&[0; 16]);
        let void_count = replica.machine().void_count;
        let server = &mut self.nodes[node];
        server.requests.push_back(ReplicaRequest::Propose(Proposal { command, number: None, void_count }));
        server.full_until = self.now + self.settings.sync_us.1 + 1;
        // The entry reaches no other server, whose longer log would decide the election.
        self.blocked[node].iter_mut().for_each(|until| *until = (*until).max(self.now + 1));
    }
}
