//! Calls of the [`Checker`](crate::check::Checker) when a server appends, commits or changes its role.

use super::World;
use crate::disk::Disk;
use dqlite::internals::raft::{Entry, EntryKind, Index, Raft, ServerState, Term};

impl World {
    /// Checks entries that a server is about to append.
    pub(super) fn appended(&mut self, node: usize, first: Index, entries: &[Entry], raft: &Raft) {
        let server = &self.nodes[node];
        let previous = Index(first.0 - 1);
        let before = match &server.disk.snapshot {
            _ if previous == Index(0) => Some(Term(0)),
            Some((point, _)) if point.index == previous => Some(point.term),
            _ => raft.term_at(previous),
        };
        let verdict = self.checker.appended(node, first, entries, before);
        let changes = entries.iter().any(|entry| entry.kind == EntryKind::Change);
        let verdict = match verdict {
            Ok(()) if changes && server.state == ServerState::Leader => {
                self.checker.changed(raft, first, &server.configuration)
            }
            verdict => verdict,
        };
        if changes && server.state == ServerState::Leader {
            self.check_change_under_lease(node);
        }
        self.judge(verdict);
    }

    /// Checks entries that a server regards as committed.
    pub(super) fn committed(&mut self, node: usize, between: (Index, Index), raft: &Raft) {
        self.check_commit_under_lease(node, between.1, raft);
        let term = raft.status().term;
        let raft_of = |n: usize| if n == node { Some(raft) } else { self.nodes[n].raft() };
        let disks = self.nodes.iter().enumerate().map(|(n, other)| other.disk_that_counts(raft_of(n), term));
        let disks: Vec<&Disk> = disks.collect();
        let server = &self.nodes[node];
        let leads = (server.state == ServerState::Leader).then_some((&server.configuration, &disks[..]));
        let verdict = self.checker.committed(node, raft, &server.disk, between, leads);
        self.judge(verdict);
    }

    /// Checks the election of a leader.
    pub(super) fn role_changed(&mut self, node: usize, state: ServerState, raft: &Raft) {
        let led = std::mem::replace(&mut self.nodes[node].state, state) == ServerState::Leader;
        if state == ServerState::Leader && !led {
            self.summary.leaders += 1;
            self.leader_hint = node;
            self.write_under_read_lease(node);
            let verdict = self.checker.became_leader(node, raft);
            self.judge(verdict);
        }
    }

    /// Checks that the log since the last snapshot has reached the threshold, and is as large as that
    /// snapshot was or has many entries.
    pub(super) fn check_cost_of_snapshot(&mut self, node: usize, index: Index) {
        let server = &mut self.nodes[node];
        let begin = std::mem::replace(&mut server.captured, index);
        let stored = server.disk.snapshot.as_ref().map_or(Index(0), |(point, _)| point.index);
        // The size of an installed snapshot, or of one from before a restart, is known to the core only.
        if begin == Index(0) || stored > begin {
            return;
        }
        let (least, most) = self.settings.log_bytes;
        let cost = server.disk.snapshot_bytes.max(least).min(most);
        let log = self.checker.size_between(begin, index);
        let entries = index.0 - begin.0;
        if entries < self.settings.threshold {
            return self.fail(format!("server {} takes a snapshot after only {entries} entries", node + 1));
        }
        if log < cost && entries < self.settings.options(node).snapshot_distance_max() {
            return self.fail(format!("server {} pays {cost} bytes for a log of {log} bytes", node + 1));
        }
        self.count(if log < cost { "snapshot for many entries" } else { "snapshot paid by the log" });
    }

    /// Checks that only the leader of the highest term has a lease.
    pub(super) fn check_leases(&mut self) {
        let highest = self.checker.highest_term();
        for node in 0..self.nodes.len() {
            let server = &self.nodes[node];
            if server.state != ServerState::Leader {
                continue;
            }
            let Some(raft) = server.raft() else { continue };
            if raft.status().term < highest
                && raft.lease_until().is_some_and(|until| self.local_time(node) < until)
            {
                self.fail(format!("server {} holds a lease while another leads in term {highest}", node + 1));
            }
        }
    }
}
