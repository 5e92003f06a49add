//! The main loop of the simulation, which advances in steps of one millisecond, and carries out the outputs
//! of the Raft cores.

use super::oracle::Oracle;
use super::server::MajorityServer;
use crate::Defect;
use crate::describe::describe;
use crate::disk::{Disk, DiskRequest};
use crate::random::Random;
use crate::settings::{address_of, id_of, node_of};
use bytes::Bytes;
use dqlite::internals::raft::message::{InstallSnapshot, RequestVote, RollCall};
use dqlite::internals::raft::{
    Configuration, ConfiguredServer, Entry, EntryKind, Index, Input, Message, Output, Outputs, PeerIdentity,
    Raft, RaftOptions, RaftRole, RollCallObstacle, Seq, ServerState, SnapshotData, SnapshotPoint, Term, Time,
    Token, TrailingStrategy,
};
use dqlite::internals::store::StoreEvent;
use std::collections::{BTreeMap, VecDeque};

pub const ELECTION_MS: u64 = 100;
/// Longest time after the last fault in which the cluster must commit again, or say why it waits.
const RECOVERY_MS: u64 = 50 * ELECTION_MS;
/// Limit that replaces [`RECOVERY_MS`] while a server leads. A leader waits for 30 s before it repeats a
/// snapshot that was lost.
const RECOVERY_WITH_LEADER_MS: u64 = 70_000;

/// Result of a run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MajoritySummary {
    pub hash: u64,
    pub simulated_ms: u64,
    /// Number of events of each kind.
    pub counts: BTreeMap<&'static str, u64>,
}

pub struct MajorityWorld {
    pub random: Random,
    /// Milliseconds since the beginning of the run.
    pub now: u64,
    faults_end: u64,
    pub servers: Vec<MajorityServer>,
    /// Messages on their way, by time of arrival and sequence number, each with its sender and its receiver.
    network: BTreeMap<(u64, u64), (usize, usize, Message)>,
    /// Side of a partition on which each server is. Messages reach only servers on the same side.
    pub sides: Vec<u64>,
    /// Source of sequence numbers and of the content of commands.
    counter: u64,
    /// Content of every snapshot that was taken, by the position of its last entry.
    snapshots: BTreeMap<(Index, Term), Vec<Entry>>,
    snapshot_threshold: u64,
    /// Number of milliseconds in a thousand in which a client writes.
    write_permille: u64,
    /// Number of milliseconds in a thousand in which the administrator changes a role.
    pub change_permille: u64,
    /// Number of milliseconds in a thousand in which a fault begins.
    pub fault_permille: u64,
    /// Number of new leaders in a thousand that are cut off at once, which leaves logs that differ.
    leader_cut_off_permille: u64,
    pub oracle: Oracle,
    #[cfg_attr(not(feature = "planted-bugs"), allow(dead_code))]
    defect: Option<Defect>,
    summary: MajoritySummary,
    failure: Option<String>,
    pub trace: Option<Vec<String>>,
}

impl MajorityWorld {
    pub fn new(seed: u64, seconds: u64, defect: Option<Defect>, traced: bool) -> MajorityWorld {
        let mut random = Random::new(seed);
        let count = random.one_of(&[3, 4, 5, 5, 6]);
        let voters = random.one_of(&[3, 3, 4, 5]);
        let mut members = Vec::new();
        for node in 0..count {
            let other = random.one_of(&[RaftRole::Standby, RaftRole::Standby, RaftRole::Spare]);
            let role = if node < voters { RaftRole::Voter } else { other };
            members.push(ConfiguredServer { id: id_of(node), address: address_of(node), role });
        }
        let payload = Configuration { servers: members }.encode();
        let bootstrap = vec![Entry { term: Term(1), kind: EntryKind::Change, payload }];
        let server = |_| MajorityServer { disk: Disk::new(bootstrap.clone()), ..MajorityServer::default() };
        MajorityWorld {
            now: 0,
            faults_end: seconds * 1000,
            servers: (0..count).map(server).collect(),
            network: BTreeMap::new(),
            sides: vec![0; count],
            counter: 0,
            snapshots: BTreeMap::new(),
            snapshot_threshold: random.one_of(&[8, 40, 100_000, 100_000]),
            write_permille: random.one_of(&[2, 20, 50]),
            change_permille: random.one_of(&[0, 1, 5, 30]),
            fault_permille: random.one_of(&[4, 10, 25]),
            leader_cut_off_permille: random.one_of(&[0, 0, 600]),
            oracle: Oracle::new(bootstrap, seed % 2 == 1),
            defect,
            summary: MajoritySummary::default(),
            failure: None,
            trace: traced.then(Vec::new),
            random,
        }
    }

    /// Runs the faults, and then the recovery. Stops at the first violation.
    pub fn run(&mut self) -> Result<MajoritySummary, String> {
        // Start the servers first. A server that lost its log before its first start would have an empty
        // directory, which takes no part in a roll call.
        self.advance();
        while self.now < self.faults_end && self.failure.is_none() {
            self.cause_trouble();
            self.advance();
        }
        self.note(|| "the faults end".into());
        self.sides.fill(0);
        self.write_permille = 20;
        let first_new_command = self.counter;
        let has_recovered = |world: &MajorityWorld| world.oracle.last_command > first_new_command;
        while self.failure.is_none() && !has_recovered(self) {
            let has_leader = self.servers.iter().any(MajorityServer::leads);
            if self.now >= self.faults_end + if has_leader { RECOVERY_WITH_LEADER_MS } else { RECOVERY_MS } {
                break;
            }
            self.advance();
        }
        if !has_recovered(self) && self.failure.is_none() {
            self.count("waits for an operator");
            let verdict = self.oracle.check_wait(&self.servers);
            self.judge(verdict);
        }
        self.summary.simulated_ms = self.now;
        self.failure.take().map_or(Ok(self.summary.clone()), Err)
    }

    /// Lets one millisecond pass.
    fn advance(&mut self) {
        self.now += 1;
        while let Some(entry) = self.network.first_entry().filter(|entry| entry.key().0 <= self.now) {
            let (from, to, message) = entry.remove();
            if self.sides[from] == self.sides[to] {
                let from = PeerIdentity { id: id_of(from), address: address_of(from) };
                self.step(to, Input::Receive { from, message });
            }
        }
        let is_write_due = self.random.permille(self.write_permille);
        for node in 0..self.servers.len() {
            let server = &self.servers[node];
            let Some(raft) = &server.raft else {
                if server.restarts_at <= self.now {
                    self.boot(node);
                }
                continue;
            };
            if raft.deadline().is_some_and(|deadline| deadline.0 <= self.now) {
                self.step(node, Input::Tick);
            }
            if is_write_due && self.servers[node].leads() {
                self.counter += 1;
                let commands = vec![Bytes::copy_from_slice(&self.counter.to_le_bytes())];
                self.step(node, Input::Propose { token: Token(self.counter), commands });
            }
            if !self.servers[node].disk.queue.is_empty() && self.random.permille(400) {
                self.sync(node);
            }
        }
    }

    fn boot(&mut self, node: usize) {
        let options = RaftOptions {
            id: id_of(node),
            address: address_of(node),
            election_timeout_ms: ELECTION_MS,
            heartbeat_timeout_ms: ELECTION_MS / 5,
            quick_timeout_ms: None,
            snapshot_threshold: self.snapshot_threshold,
            snapshot_log_bytes: 0..=0,
            snapshot_trailing: 4,
            trailing_strategy: TrailingStrategy::Static,
            log_memory_bytes: usize::MAX / 2,
            gives_up_commits: self.oracle.gives_up_commits,
        };
        #[cfg_attr(not(feature = "planted-bugs"), allow(unused_mut))]
        let mut raft = Raft::new(options, self.random.draw());
        #[cfg(feature = "planted-bugs")]
        if let Some(Defect::Core(defect)) = self.defect {
            raft.plant(defect);
        }
        self.note(|| format!("server {} starts", node + 1));
        let server = &mut self.servers[node];
        server.raft = Some(raft);
        server.applied = server.disk.snapshot.as_ref().map_or(Vec::new(), |(_, entries)| entries.clone());
        server.durable = Seq(0);
        let start = server.disk.start(u64::MAX / 2);
        self.step(node, Input::Start(start));
    }

    /// Completes all queued disk requests of a server.
    fn sync(&mut self, node: usize) {
        let disk = &mut self.servers[node].disk;
        disk.syncing = disk.queue.len();
        for event in disk.finish_sync(false, false, &mut self.random) {
            match event {
                StoreEvent::Persisted { seq } => {
                    let server = &mut self.servers[node];
                    server.durable = seq;
                    let released: Vec<_> = server.held.extract_if(.., |held| held.0 <= seq).collect();
                    for (_, to, message) in released {
                        self.transmit(node, to, message);
                    }
                    self.step(node, Input::Persisted { seq });
                }
                StoreEvent::SnapshotInstalled { index } => {
                    let server = &mut self.servers[node];
                    server.applied = server.disk.snapshot.clone().unwrap().1;
                    self.step(node, Input::SnapshotInstalled { index, ok: true });
                }
                other => unreachable!("the disk neither fails nor fills up: {other:?}"),
            }
        }
    }

    /// Passes an input to a server unless it is down, and carries out all consequences.
    pub fn step(&mut self, node: usize, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let is_verdict = matches!(&input, Input::Receive { message, .. } if is_verdict(message));
            let is_from_leader = matches!(
                &input,
                Input::Receive { message: Message::AppendEntries(_) | Message::InstallSnapshot(_), .. }
            );
            let server = &mut self.servers[node];
            let Some(raft) = &mut server.raft else { return };
            let obstacle = raft.roll_call_obstacle();
            let mut outputs = Outputs::new();
            raft.step(Time(self.now), input, &mut outputs).unwrap();
            // A real node saves this in the background. The model leaves out the short delay.
            if raft.newest_configuration().index > Index(0) {
                server.disk.recorded_commits.configuration = raft.newest_configuration().to_owned();
            }
            if let Some(new) = raft.roll_call_obstacle().filter(|new| Some(*new) != obstacle) {
                self.note(|| format!("server {}: {new:?}", node + 1));
                self.count(name_of(new));
            }
            if is_verdict {
                self.count("verdict");
            }
            for output in outputs {
                if let Some(text) = self.trace.as_ref().and_then(|_| describe(&output)) {
                    self.note(|| format!("server {}: {text}", node + 1));
                }
                self.observe(node, &output, is_from_leader);
                inputs.extend(self.carry_out(node, output));
            }
        }
    }

    /// Shows an output to the oracle.
    fn observe(&mut self, node: usize, output: &Output, is_from_leader: bool) {
        let verdict = match output {
            Output::RoleChanged { state: ServerState::Leader, term, .. } => {
                self.summary.hash = (self.summary.hash ^ self.now ^ term.0).rotate_left(7).wrapping_mul(31);
                self.count("election");
                if self.now < self.faults_end && self.random.permille(self.leader_cut_off_permille) {
                    self.cut_off(node, node);
                }
                let before = self.oracle.discarded.len();
                let verdict = self.oracle.elected(node, *term, &self.servers);
                if self.oracle.discarded.len() > before {
                    self.note(|| "commits are lost".into());
                    self.count("commits lost");
                    // A backup would bring the discarded history back, which no rule is meant to survive.
                    for server in &mut self.servers {
                        server.backup = None;
                    }
                }
                verdict
            }
            Output::CommitsMayBeLost | Output::CommitsContradicted { .. } => {
                self.servers[node].has_alarm = true;
                self.oracle.alarm_raised(node, is_from_leader)
            }
            Output::PersistAmnesia { has_amnesia: false, .. } => {
                let verdict = self.oracle.amnesia_ended(node, &self.servers);
                verdict.and(Oracle::check_leaders_mark(node, &self.servers[node]))
            }
            _ => Ok(()),
        };
        self.judge(verdict);
    }

    /// Carries out an output, and returns the input that reports its completion if that is immediate.
    fn carry_out(&mut self, node: usize, output: Output) -> Option<Input> {
        let server = &mut self.servers[node];
        match output {
            Output::PersistVote { term, voted_for, seq } => {
                if voted_for == Some(id_of(node)) {
                    server.campaigned = server.campaigned.max(term);
                }
                server.disk.push(DiskRequest::Vote { term, voted_for, seq });
            }
            Output::PersistAmnesia { has_amnesia, seq } => {
                // The file of a new amnesia is empty.
                if has_amnesia && !server.disk.has_amnesia {
                    server.disk.recorded_commits.lost_commit = None;
                }
                server.disk.push(DiskRequest::Amnesia { has_amnesia, seq });
            }
            Output::Append { first_index: first, entries, seq } => {
                server.disk.push(DiskRequest::Append { first, entries, seq });
            }
            Output::Truncate { from, seq } => server.disk.push(DiskRequest::Truncate { from, seq }),
            Output::InstallSnapshot { snapshot: point, .. } => {
                let content = self.snapshots[&(point.index, point.term)].clone();
                server.disk.push(DiskRequest::Install { point, content });
            }
            Output::Send { to, message, after: Some(seq), .. } if seq > server.durable => {
                server.held.push((seq, node_of(to), message));
            }
            Output::Send { to, message, .. } => self.transmit(node, node_of(to), message),
            Output::SendSnapshot { to, term, .. } => {
                let point = server.disk.snapshot.clone().unwrap().0;
                let message = InstallSnapshot::new(term, point, SnapshotData::new(Bytes::new()));
                self.transmit(node, node_of(to), Message::InstallSnapshot(message));
                return Some(Input::SnapshotSent { to, ok: true });
            }
            Output::TakeSnapshot { index, term, configuration, configuration_index } => {
                if server.disk.queue.iter().any(|request| matches!(request, DiskRequest::Install { .. })) {
                    return Some(Input::SnapshotFailed { index });
                }
                let content = server.applied[..index.0 as usize].to_vec();
                self.snapshots.insert((index, term), content.clone());
                let point = SnapshotPoint { index, term, configuration, configuration_index };
                server.disk.store_snapshot(point, content, 4, None);
                return Some(Input::SnapshotTaken { index, size_bytes: 0, log_bytes_due: 0 });
            }
            Output::RoleChanged { state, .. } => server.was_leader = state == ServerState::Leader,
            Output::Commit { up_to } => return self.apply(node, up_to),
            _ => {}
        }
        None
    }

    fn apply(&mut self, node: usize, up_to: Index) -> Option<Input> {
        let server = &mut self.servers[node];
        let raft = server.raft.as_ref()?;
        let mut verdict = Ok(());
        for index in server.applied.len() + 1..=up_to.0 as usize {
            let entry = raft.entry(Index(index as u64)).unwrap();
            verdict = verdict.and(self.oracle.committed(node, index, entry, server.was_leader));
            server.applied.push(entry.clone());
        }
        // A real node records its commit index only once a second.
        let durable = up_to.min(raft.status().persisted_index);
        if self.random.permille(500) {
            server.disk.recorded_commits.committed = raft.term_at(durable).map(|term| (durable, term));
        }
        self.judge(verdict);
        Some(Input::Applied { index: up_to })
    }

    /// Sends a message. While faults occur, a few messages are lost, and a few arrive very late.
    fn transmit(&mut self, from: usize, to: usize, message: Message) {
        let has_faults = self.now < self.faults_end;
        if has_faults && self.random.permille(20) {
            return;
        }
        let longest_ms = if has_faults && self.random.permille(10) { 4 * ELECTION_MS } else { 5 };
        self.counter += 1;
        let arrival = self.now + self.random.between(1, longest_ms);
        self.network.insert((arrival, self.counter), (from, to, message));
    }

    pub fn note(&mut self, what: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>6} ms  {}", self.now, what()));
        }
    }

    pub fn count(&mut self, what: &'static str) {
        *self.summary.counts.entry(what).or_default() += 1;
    }

    fn judge(&mut self, verdict: Result<(), String>) {
        if let Err(why) = verdict {
            self.note(|| format!("FAILED: {why}"));
            self.failure.get_or_insert(why);
        }
    }
}

fn is_verdict(message: &Message) -> bool {
    matches!(message, Message::RequestVote(RequestVote { roll_call: Some(RollCall::Verdict { .. }), .. }))
}

fn name_of(obstacle: RollCallObstacle) -> &'static str {
    match obstacle {
        RollCallObstacle::Silent(_) => "waits for a silent server",
        RollCallObstacle::NonVoterAhead(_) => "waits because a non-voter is ahead",
        RollCallObstacle::LaterConfiguration(_) => "waits because of a later configuration",
        RollCallObstacle::CommitMissing(..) => "waits because a commit is missing",
        RollCallObstacle::LogsDiffer(_) => "waits because logs differ",
    }
}
