//! The administrator and the faults: changes of roles, partitions, crashes, and losses of data.

use super::server::LogDisk;
use super::world::{ELECTION_MS, MajorityWorld};
use crate::settings::{address_of, id_of};
use dqlite::internals::raft::{EntryKind, Input, MembershipChange, RaftRole, Token};

impl MajorityWorld {
    /// Sometimes changes a role or begins a fault. Called in every millisecond until the faults end.
    pub fn cause_trouble(&mut self) {
        if self.random.permille(self.change_permille) {
            self.change_a_role();
        }
        if !self.random.permille(self.fault_permille) {
            return;
        }
        let node = self.any_server();
        match self.random.below(20) {
            0..=6 => self.sides.fill(0),
            7..=8 => self.split(),
            9..=11 => self.cut_off_the_leader(),
            12..=13 => self.crash(node),
            14 if !self.oracle.gives_up_commits && self.random.permille(300) => self.move_to_new_disks(),
            14..=16 => self.take_backups(),
            17 => self.lose_data(node, self.servers[node].disk.last().saturating_sub(3)),
            18 => self.lose_the_newest_term(),
            _ => self.lose_data_on_many_servers(),
        }
    }

    fn any_server(&mut self) -> usize {
        self.random.below(self.servers.len() as u64) as usize
    }

    /// Asks each leader to add, promote, demote or remove a server. At least two voters remain.
    fn change_a_role(&mut self) {
        for leader in 0..self.servers.len() {
            let node = self.any_server();
            let id = id_of(node);
            let server = &self.servers[leader];
            let Some(raft) = server.raft.as_ref().filter(|_| server.leads()) else { continue };
            let configuration = raft.status().configuration;
            let voters_min = if self.random.permille(100) { 2 } else { 3 };
            if configuration.is_voter(id) && configuration.voters().count() <= voters_min {
                continue;
            }
            let change = if !configuration.contains(id) {
                MembershipChange::Add { id, address: address_of(node) }
            } else if self.random.permille(100) {
                MembershipChange::Remove { id }
            } else {
                let roles = [RaftRole::Voter, RaftRole::Voter, RaftRole::Standby, RaftRole::Spare];
                MembershipChange::Assign { id, role: self.random.one_of(&roles) }
            };
            self.note(|| format!("server {} is asked for {change:?}", leader + 1));
            self.step(leader, Input::Change { token: Token(0), change });
        }
    }

    fn split(&mut self) {
        for node in 0..self.servers.len() {
            self.sides[node] = self.random.below(2);
        }
        let sides = self.sides.clone();
        self.note(|| format!("the network is split: {sides:?}"));
    }

    /// Isolates the leader, sometimes with one other server, and lets it append a change that may never be
    /// committed.
    fn cut_off_the_leader(&mut self) {
        let Some(leader) = self.servers.iter().position(|server| server.leads()) else { return };
        let companion = if self.random.permille(500) { self.any_server() } else { leader };
        self.cut_off(leader, companion);
        if self.change_permille > 0 {
            self.change_a_role();
        }
    }

    /// Ends all partitions, and then separates these two servers from the others.
    pub fn cut_off(&mut self, first: usize, second: usize) {
        self.sides.fill(0);
        self.sides[first] = 1;
        self.sides[second] = 1;
        self.note(|| format!("servers {} and {} are cut off", first + 1, second + 1));
    }

    fn crash(&mut self, node: usize) {
        let server = &mut self.servers[node];
        if server.raft.take().is_none() {
            return;
        }
        server.disk.crash(&mut self.random);
        server.held.clear();
        server.has_alarm = false;
        if !server.disk.has_amnesia {
            server.disk.recorded_commits.lost_commit = None;
        }
        server.restarts_at = self.now + self.random.one_of(&[1, ELECTION_MS, 3 * ELECTION_MS]);
        self.note(|| format!("server {} crashes", node + 1));
        self.oracle.note_survivors(&self.servers);
    }

    /// Restarts some servers on complete copies of their directories, which gives them amnesia.
    fn move_to_new_disks(&mut self) {
        let permille = self.random.one_of(&[300, 1000]);
        for node in 0..self.servers.len() {
            if self.random.permille(permille) {
                self.crash(node);
                self.servers[node].disk.has_amnesia = true;
                self.note(|| format!("server {} is moved to a new disk", node + 1));
            }
        }
    }

    fn take_backups(&mut self) {
        for server in &mut self.servers {
            if self.random.permille(700) {
                server.backup = Some(server.disk.clone());
            }
        }
    }

    /// Lets most servers lose their logs from about the same index on, as after a power failure of disks that
    /// ignore syncs. The network is often split at the same moment.
    fn lose_data_on_many_servers(&mut self) {
        let last = self.servers.iter().map(|server| server.disk.last()).max().unwrap_or(0);
        let kept = last.saturating_sub(self.random.one_of(&[1, 2, 4, 10, 30]));
        let permille = self.random.one_of(&[600, 800, 1000]);
        for node in 0..self.servers.len() {
            if self.random.permille(permille) {
                let kept = kept + self.random.one_of(&[0, 0, 1, 2]);
                self.lose_data(node, kept);
            } else if self.random.permille(300) {
                self.sides[node] = 1;
            }
        }
    }

    /// Takes the entries of the newest term from every server that has some.
    fn lose_the_newest_term(&mut self) {
        let newest = self.servers.iter().map(|server| server.disk.last_term()).max();
        for node in 0..self.servers.len() {
            let log = self.servers[node].stored_log();
            if let Some(kept) = log.iter().position(|entry| Some(entry.term) == newest) {
                self.lose_data(node, kept as u64);
            }
        }
    }

    /// Crashes a server, and takes its log after the index `kept`, or its whole log, or restores the log of
    /// its backup. The small files beside the log survive, so the store notices the loss at the next start.
    fn lose_data(&mut self, node: usize, kept: u64) {
        self.crash(node);
        let term = self.servers[node].disk.term;
        let is_term_known = self.oracle.is_term_known_elsewhere(node, term, &self.servers);
        let server = &mut self.servers[node];
        let before = server.stored_log();
        let disk = &mut server.disk;
        match (self.random.below(10), &server.backup) {
            (0, _) => replace_log(disk, &LogDisk::new(Vec::new())),
            (1..=4, Some(backup)) => replace_log(disk, backup),
            _ => {
                let least = disk.snapshot.as_ref().map_or(1, |(point, _)| point.index.0);
                disk.entries.truncate((kept.max(least) + 1 - disk.first) as usize);
            }
        }
        disk.has_amnesia = true;
        note_lost_commit(disk);
        // No rule can avoid the reuse of a term that all voters or its own candidates have forgotten.
        if self.random.permille(300) && is_term_known && server.campaigned <= disk.last_term() {
            disk.term = disk.last_term();
            disk.voted_for = None;
        }
        disk.term = disk.term.max(disk.last_term());
        let (last, last_term, term) = (disk.last(), disk.last_term(), disk.term);
        self.note(|| {
            format!("server {} has lost its log after {last}/t{last_term}, in term {term}", node + 1)
        });
        self.count("loss of data");
        if before.iter().skip(last.max(1) as usize).any(|entry| entry.kind == EntryKind::Change) {
            self.count("change of voters lost");
        }
        self.oracle.note_survivors(&self.servers);
    }
}

/// Does what the store does at a start if the recorded commit is beyond the end of the log.
fn note_lost_commit(disk: &mut LogDisk) {
    let last = disk.last();
    let recorded = &mut disk.recorded_commits;
    if let Some(lost) = recorded.committed.take_if(|(index, _)| index.0 > last) {
        let both = recorded.lost_commit.into_iter().chain([lost]);
        recorded.lost_commit = both.max_by_key(|(index, term)| (*term, *index));
    }
}

fn replace_log(disk: &mut LogDisk, other: &LogDisk) {
    disk.snapshot = other.snapshot.clone();
    disk.first = other.first;
    disk.entries = other.entries.clone();
}
