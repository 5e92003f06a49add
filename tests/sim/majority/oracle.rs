//! The promises that hold even if a majority loses data, checked from outside of the servers:
//!
//! 1. **There is never a second leader.** A term has at most one leader, and all leaders commit one history.
//! 2. **Whatever a voter or stand-by still has survives.** A new leader may lack a committed entry only if
//!    all of them were without that entry at some moment.
//! 3. **No commit is given up that a voter has recorded.** With the defaults of the C API, every loss raises
//!    the alarm instead: when such a leader is elected, some server has warned. In both cases, a server that
//!    knows the position of a discarded commit warns, and no leader causes a warning without a loss.
//! 4. **The cluster waits only for a reason**, and then some server names an obstacle.
//! 5. **A leader keeps its amnesia until its first entry is stored**, because a full disk may drop the entry.

use super::server::MajorityServer;
use crate::check::value_of_command;
use crate::settings::{id_of, node_of};
use dqlite::internals::raft::{Configuration, Entry, EntryKind, RaftRole, Term};
use std::collections::BTreeMap;

type Checked = Result<(), String>;

pub struct Oracle {
    /// Whether the servers have the defaults of the C API.
    pub gives_up_commits: bool,
    leaders: BTreeMap<Term, usize>,
    /// The committed history, from index 1 on, without the entries that a leader has discarded.
    history: Vec<Entry>,
    /// Term of the latest leader that has committed anything.
    last_commit_term: Term,
    /// Committed entries that a leader has discarded, each with its index.
    pub discarded: Vec<(usize, Entry)>,
    /// Length of the part of `history` that has always had a copy. `None` if that is the whole history.
    surviving: Option<usize>,
    /// Whether any server has warned since `surviving` was set.
    has_warned: bool,
    /// Highest value of a committed command.
    pub last_command: u64,
}

impl Oracle {
    pub fn new(bootstrap: Vec<Entry>, gives_up_commits: bool) -> Oracle {
        Oracle {
            gives_up_commits,
            leaders: BTreeMap::new(),
            history: bootstrap,
            last_commit_term: Term(0),
            discarded: Vec::new(),
            surviving: None,
            has_warned: false,
            last_command: 0,
        }
    }

    /// Returns the length of the part of the history that a server has.
    fn length_on(&self, server: &MajorityServer) -> usize {
        (1..=self.history.len()).rfind(|index| server.has(*index, &self.history[index - 1])).unwrap_or(0)
    }

    /// Records which commits have no copy any more. Called whenever a server may have lost entries.
    pub fn note_survivors(&mut self, servers: &[MajorityServer]) {
        let configuration = newest_configuration(&self.history);
        let holders = configuration.servers.iter().filter(|server| server.role != RaftRole::Spare);
        let longest = holders.map(|holder| self.length_on(&servers[node_of(holder.id)])).max().unwrap_or(0);
        if longest < self.surviving.unwrap_or(self.history.len()) {
            self.has_warned &= self.surviving.is_some();
            self.surviving = Some(longest);
        }
    }

    /// Whether a voter other than `node` has `term` or a later term on its disk.
    pub fn is_term_known_elsewhere(&self, node: usize, term: Term, servers: &[MajorityServer]) -> bool {
        let configuration = newest_configuration(&self.history);
        let mut others = configuration.voters().map(|voter| node_of(voter.id)).filter(|other| *other != node);
        others.any(|other| servers[other].disk.term >= term)
    }

    pub fn elected(&mut self, node: usize, term: Term, servers: &[MajorityServer]) -> Checked {
        if let Some(other) = self.leaders.insert(term, node) {
            return Err(format!("servers {} and {} lead in term {term}", other + 1, node + 1));
        }
        // Late votes can elect a leader whose successor has already committed entries. It commits nothing.
        if term < self.last_commit_term {
            return Ok(());
        }
        let length = self.length_on(&servers[node]);
        if length < self.surviving.unwrap_or(self.history.len()) {
            return Err(format!("leader {} lacks entry {}, which a server still has", node + 1, length + 1));
        }
        if let Some(index) = self.recorded_after(length, servers).filter(|_| !self.gives_up_commits) {
            return Err(format!("leader {} lacks entry {index}, whose commit is recorded", node + 1));
        }
        let has_alarm = self.has_warned || servers.iter().any(|it| it.has_alarm);
        if length < self.history.len() && !has_alarm && self.gives_up_commits {
            return Err(format!("leader {} discards entry {} without an alarm", node + 1, length + 1));
        }
        self.discarded.extend((length + 1..).zip(self.history.drain(length..)));
        // A restored snapshot or a late message can bring entries back that an earlier leader has discarded.
        // All servers were without those entries once, so promise 2 covers them only after the next commit.
        for (index, entry) in (1..).zip(&servers[node].applied).skip(length) {
            if !self.discarded.contains(&(index, entry.clone())) {
                return Err(format!(
                    "leader {} has applied entry {index}, which was never committed",
                    node + 1
                ));
            }
            self.history.push(entry.clone());
            self.surviving.get_or_insert(length);
        }
        self.surviving = self.surviving.filter(|surviving| *surviving < self.history.len());
        Ok(())
    }

    /// Returns the index of a commit after the first `length` entries that a voter knows to have lost.
    fn recorded_after(&self, length: usize, servers: &[MajorityServer]) -> Option<usize> {
        let configuration = newest_configuration(&self.history);
        let recorded = configuration.voters().filter_map(|voter| servers[node_of(voter.id)].lost_commit());
        let mut lacking = recorded.filter(|(index, _)| *index > length);
        let found =
            lacking.find(|(index, term)| self.history.get(index - 1).is_some_and(|it| it.term == *term));
        found.map(|(index, _)| index)
    }

    /// Checks an entry that a server regards as committed.
    pub fn committed(&mut self, node: usize, index: usize, entry: &Entry, is_leader: bool) -> Checked {
        if self.history.get(index - 1) == Some(entry) {
            return Ok(());
        }
        if is_leader && index == self.history.len() + 1 {
            self.history.push(entry.clone());
            // A quorum has the whole history again. An election alone does not ensure that.
            self.surviving = None;
            self.last_commit_term = self.last_commit_term.max(entry.term);
            if entry.kind == EntryKind::Command {
                self.last_command = value_of_command(&entry.payload).unwrap_or(0);
            }
            return Ok(());
        }
        // A late message of a former leader can still bring a discarded entry to a follower.
        if !is_leader && self.discarded.contains(&(index, entry.clone())) {
            return Ok(());
        }
        Err(format!("server {} commits another entry {index}, of term {}", node + 1, entry.term))
    }

    /// Checks a warning. `is_from_leader` says that a leader's message has caused it, and not a roll call.
    pub fn alarm_raised(&mut self, node: usize, is_from_leader: bool) -> Checked {
        self.has_warned = true;
        if is_from_leader && self.discarded.is_empty() {
            return Err(format!("server {} warns of lost commits, but none were lost", node + 1));
        }
        Ok(())
    }

    /// Checks that a server whose own lost commit was discarded has warned before its amnesia ends.
    pub fn amnesia_ended(&self, node: usize, servers: &[MajorityServer]) -> Checked {
        let server = &servers[node];
        let Some((index, term)) = server.disk.recorded_commits.lost_commit else { return Ok(()) };
        let is_lost = |(position, entry): &(usize, Entry)| *position as u64 == index.0 && entry.term == term;
        let is_back = self.history.get(index.0 as usize - 1).is_some_and(|entry| entry.term == term);
        // A snapshot hides the terms of its entries, and a server with amnesia gets no starts of terms.
        let is_visible = server.raft.as_ref().is_some_and(|raft| raft.status().snapshot_index <= index);
        if self.discarded.iter().any(is_lost) && !is_back && is_visible && !server.has_alarm {
            return Err(format!("server {} knows that entry {index} is lost, but does not warn", node + 1));
        }
        Ok(())
    }

    /// Checks that a leader whose amnesia ends has an entry of its own term on its disk.
    pub fn check_leaders_mark(node: usize, server: &MajorityServer) -> Checked {
        let Some(raft) = server.raft.as_ref().filter(|_| server.leads()) else { return Ok(()) };
        if server.disk.last_term() < raft.status().term {
            return Err(format!("leader {} ends its amnesia before its first entry is stored", node + 1));
        }
        Ok(())
    }

    /// Checks a cluster that commits nothing although all of its servers run and reach each other.
    pub fn check_wait(&self, servers: &[MajorityServer]) -> Checked {
        let logs: Vec<Vec<Entry>> = servers.iter().map(MajorityServer::stored_log).collect();
        let end = |node: &usize| (logs[*node].last().map(|entry| entry.term), logs[*node].len());
        let best = (0..servers.len()).max_by_key(end).unwrap_or(0);
        // Without any log, no server knows a voter. Their empty directories tell the operator enough.
        if logs[best].is_empty() {
            return Ok(());
        }
        let configuration = newest_configuration(&logs[best]);
        let has_amnesia = |node: usize| servers[node].disk.has_amnesia;
        // A roll call needs two voters with amnesia, so one of two voters with amnesia is a known limit.
        let is_one_of_two = |log: &Vec<Entry>| {
            let configuration = newest_configuration(log);
            let voters = configuration.voters().map(|voter| node_of(voter.id));
            configuration.voters().count() == 2 && voters.filter(|node| has_amnesia(*node)).count() == 1
        };
        if logs.iter().any(is_one_of_two) {
            return Ok(());
        }
        let is_covered = |(server, log): (&MajorityServer, &Vec<Entry>)| {
            let saved = &server.disk.recorded_commits.configuration;
            let entry = logs[best].get((saved.index.0 as usize).saturating_sub(1));
            let has_commit = |(index, term): (usize, Term)| {
                self.gives_up_commits || logs[best].get(index - 1).is_some_and(|it| it.term == term)
            };
            logs[best].starts_with(log)
                && server.lost_commit().is_none_or(has_commit)
                && entry.is_some_and(|it| it.payload == saved.configuration.encode())
        };
        if configuration.is_voter(id_of(best)) && servers.iter().zip(&logs).all(is_covered) {
            return Err(format!("no leader, although voter {} has everything that is left", best + 1));
        }
        let names_obstacle = |server: &MajorityServer| server.raft.as_ref()?.roll_call_obstacle();
        // A server whose log does not name it as a voter holds no roll call, and so can name no obstacle.
        let is_caller = |node: usize| newest_configuration(&logs[node]).is_voter(id_of(node));
        if servers.iter().find_map(names_obstacle).is_none() && is_caller(best) {
            return Err("no leader, and no server says why".into());
        }
        Ok(())
    }
}

fn newest_configuration(log: &[Entry]) -> Configuration {
    let change = log.iter().rfind(|entry| entry.kind == EntryKind::Change);
    change.map(|entry| Configuration::decode(entry.payload.clone()).unwrap()).unwrap_or_default()
}
