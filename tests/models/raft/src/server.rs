//! One server of the model: the real core, and a disk. A step of a server depends on nothing but its state,
//! its clock and the stimulus, so the model computes each step once.

use crate::config::{ELECTION_TIMEOUT_MS, FORCED_TERM_STEP, HEARTBEAT_TIMEOUT_MS};
use crate::raft::message::AppendEntries;
use crate::raft::{
    self, Configuration, Entry, EntryKind, Index, Input, MembershipChange, Message, Output, PeerIdentity,
    Raft, RaftDefect, RaftOptions, RaftRole, RecordedCommits, Seq, ServerId, ServerState, Start, StoredLog,
    Term, Time, Token, TrailingStrategy,
};
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};

/// Id of a server, from 1 to 3.
pub type Id = u8;
pub const IDS: [Id; 3] = [1, 2, 3];
/// The token of the only kind of request whose result the model checks.
const READ: Token = Token(1);
const OTHER: Token = Token(2);

/// Settings of the servers of a scenario.
#[derive(Debug, Clone, Copy, Default)]
pub struct Settings {
    pub quick_timeout_ms: Option<u64>,
    /// Server whose writes become durable in steps of their own. Those of the others do so at once.
    pub slow_disk: Option<Id>,
    /// Server whose election timeout is so short after a restart that it promises a third of the usual lease.
    pub short_promise: Option<Id>,
    /// Whether the servers have the defaults of the C API.
    pub gives_up_commits: bool,
    pub defect: Option<RaftDefect>,
}

/// Event on one server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Event {
    /// The clocks advance to its next deadline, unless that has passed, and it handles its timers.
    Timer,
    /// The clocks advance by so many milliseconds, and no server notices.
    Pause(u64),
    Write,
    Read,
    ReadLease,
    TransferTo(Id),
    Demote(Id),
    /// A long message to this follower makes progress.
    Contact(Id),
    /// The connection from its leader ends.
    Disconnect,
    /// Restart without the writes that were not durable.
    Restart,
    /// Restart on a complete copy of its directory, which gives it amnesia.
    Move,
    /// Restart with an empty directory.
    Wipe,
    /// Restart without the last entry of its log, as after the healing of a damaged directory.
    LoseEnd,
    /// Restart without any entry, as after damage at the beginning of the log.
    LoseLog,
    /// A configuration with these voters is forced upon its log, as in `src/store/recover.rs`.
    Force(&'static [Id]),
}

#[derive(Debug, Clone, Default)]
pub struct Disk {
    term: Term,
    voted_for: Option<ServerId>,
    pub log: Vec<Entry>,
    has_amnesia: bool,
    pub lost_commit: Option<(Index, Term)>,
    has_lease_mark: bool,
    /// Whether it has ever lost entries. Only the checks know that.
    pub was_damaged: bool,
}

/// Results of a step that others can see.
#[derive(Debug, Default)]
pub struct Effects {
    pub sent: Vec<(Id, Message)>,
    /// Applied index with which a read was answered.
    pub read_at: Option<Index>,
    /// Duration of a read lease that was granted.
    pub read_lease_ms: u64,
    /// Whether entries were sent again within the millisecond of their stamp.
    pub has_repeated: bool,
    /// Warning or error that a correct cluster never causes.
    pub complaint: Option<String>,
}

#[derive(Debug, Clone)]
pub struct Server {
    id: Id,
    pub core: Raft,
    pub disk: Disk,
    /// Number of starts, which is a part of the seed.
    starts: u64,
    /// Disk requests that are not durable yet.
    writes: VecDeque<Output>,
    durable: Seq,
    /// Messages that wait for the disk.
    held: Vec<(Seq, Id, Message)>,
    /// Last entries that each server was sent, while this one leads.
    last_sent: BTreeMap<ServerId, AppendEntries>,
}

fn peer(id: Id) -> PeerIdentity {
    PeerIdentity { id: ServerId(id.into()), address: id.to_string() }
}

fn configuration_entry(term: Term, voters: &[Id]) -> Entry {
    let voter = |PeerIdentity { id, address }| raft::ConfiguredServer { id, address, role: RaftRole::Voter };
    let servers = voters.iter().map(|id| voter(peer(*id))).collect();
    Entry { term, kind: EntryKind::Change, payload: Configuration { servers }.encode() }
}

fn options(id: Id, settings: Settings, starts: u64) -> RaftOptions {
    let is_short = settings.short_promise == Some(id) && starts > 1;
    RaftOptions {
        id: peer(id).id,
        address: peer(id).address,
        election_timeout_ms: if is_short { 200 } else { ELECTION_TIMEOUT_MS },
        heartbeat_timeout_ms: if is_short { 20 } else { HEARTBEAT_TIMEOUT_MS },
        quick_timeout_ms: settings.quick_timeout_ms,
        snapshot_threshold: 1000,
        snapshot_log_bytes: 0..=0,
        snapshot_trailing: 1000,
        trailing_strategy: TrailingStrategy::Static,
        log_memory_bytes: 1 << 20,
        gives_up_commits: settings.gives_up_commits,
    }
}

/// A server during one step.
pub struct Step {
    pub server: Server,
    pub effects: Effects,
    now: Time,
    settings: Settings,
}

impl Server {
    /// Starts a server of a cluster that was just bootstrapped with three voters.
    pub fn bootstrapped(id: Id, settings: Settings) -> Server {
        let disk = Disk { term: Term(1), log: vec![configuration_entry(Term(1), &IDS)], ..Disk::default() };
        let core = Raft::new(options(id, settings, 0), 0);
        let server = Server {
            id,
            core,
            disk,
            starts: 0,
            writes: VecDeque::new(),
            durable: Seq(0),
            held: Vec::new(),
            last_sent: BTreeMap::new(),
        };
        let mut step = server.step(Time(0), settings);
        step.start(false);
        step.server
    }

    pub fn step(&self, now: Time, settings: Settings) -> Step {
        Step { server: self.clone(), effects: Effects::default(), now, settings }
    }

    pub fn is_writing(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Whether an event can have an effect.
    pub fn allows(&self, event: Event) -> bool {
        let status = self.core.status();
        let leads = status.state == ServerState::Leader;
        match event {
            Event::Timer => self.core.deadline().is_some(),
            Event::Write | Event::Read | Event::ReadLease => leads,
            Event::TransferTo(_) | Event::Demote(_) | Event::Contact(_) => leads,
            Event::Disconnect => status.leader.is_some() && !leads,
            Event::LoseEnd | Event::LoseLog => self.disk.log.len() > 1,
            Event::Pause(_) | Event::Restart | Event::Move | Event::Wipe | Event::Force(_) => true,
        }
    }
}

impl Step {
    pub fn receive(&mut self, from: Id, message: Message) {
        self.input(Input::Receive { from: peer(from), message });
    }

    pub fn happen(&mut self, event: Event) {
        let status = self.server.core.status();
        let disk = &mut self.server.disk;
        match event {
            Event::Timer => self.input(Input::Tick),
            Event::Pause(_) => {}
            Event::Write => {
                // The server's id tells the commands of two leaders of one term apart.
                let commands = vec![Bytes::from(vec![self.server.id; 8])];
                self.input(Input::Propose { token: OTHER, commands });
            }
            Event::Read => self.input(Input::Read { token: READ }),
            Event::ReadLease => {
                disk.has_lease_mark = true;
                self.input(Input::ReadLease { token: OTHER });
            }
            Event::TransferTo(to) => self.input(Input::Transfer { token: OTHER, to: Some(peer(to).id) }),
            Event::Demote(id) => {
                let change = MembershipChange::Assign { id: peer(id).id, role: RaftRole::Standby };
                self.input(Input::Change { token: OTHER, change });
            }
            Event::Contact(id) => self.input(Input::Contact { id: peer(id).id }),
            Event::Disconnect => {
                let leader = status.leader.expect("the event is allowed");
                self.input(Input::ConnectionLost { leader });
            }
            Event::Restart => self.start(false),
            Event::Move => {
                disk.has_amnesia = true;
                self.start(false);
            }
            Event::Wipe => {
                *disk = Disk { was_damaged: true, ..Disk::default() };
                self.start(false);
            }
            Event::LoseEnd | Event::LoseLog => {
                let kept = if event == Event::LoseEnd { disk.log.len() - 1 } else { 0 };
                let committed = (status.commit_index.0 as usize).min(disk.log.len());
                if committed > kept {
                    disk.lost_commit.get_or_insert((Index(committed as u64), disk.log[committed - 1].term));
                }
                disk.log.truncate(kept);
                disk.was_damaged = true;
                disk.has_amnesia = true;
                self.start(true);
            }
            Event::Force(voters) => {
                let highest = disk.log.iter().map(|entry| entry.term).max().unwrap_or_default();
                let term = Term(highest.0 + FORCED_TERM_STEP);
                disk.log.push(configuration_entry(term, voters));
                disk.term = term;
                disk.voted_for = None;
                disk.has_amnesia = false;
                self.start(false);
            }
        }
    }

    fn start(&mut self, has_losses: bool) {
        let server = &mut self.server;
        server.starts += 1;
        server.writes.clear();
        server.held.clear();
        server.durable = Seq(0);
        let seed = server.starts << 8 | u64::from(server.id);
        server.core = Raft::new(options(server.id, self.settings, server.starts), seed);
        if let Some(defect) = self.settings.defect {
            server.core.plant(defect);
        }
        let Disk { term, voted_for, log, has_amnesia, lost_commit, has_lease_mark, .. } = server.disk.clone();
        self.input(Input::Start(Start {
            term,
            voted_for,
            snapshot: None,
            snapshot_bytes: 0,
            log: StoredLog::new(Index(1), log),
            has_amnesia,
            has_losses,
            has_lease_mark,
            recorded_commits: RecordedCommits { lost_commit, ..RecordedCommits::default() },
        }));
    }

    /// Makes the oldest disk request durable.
    pub fn sync(&mut self) {
        let server = &mut self.server;
        let disk = &mut server.disk;
        let seq = match server.writes.pop_front().expect("the server is writing") {
            Output::PersistVote { term, voted_for, seq } => {
                disk.term = term;
                disk.voted_for = voted_for;
                seq
            }
            Output::PersistAmnesia { has_amnesia, seq } => {
                disk.has_amnesia = has_amnesia;
                disk.lost_commit = disk.lost_commit.filter(|_| has_amnesia);
                seq
            }
            Output::Append { first_index, entries, seq } => {
                assert_eq!(first_index.0, disk.log.len() as u64 + 1, "an append continues the log");
                disk.log.extend(entries);
                seq
            }
            Output::Truncate { from, seq } => {
                disk.log.truncate(from.0 as usize - 1);
                seq
            }
            other => unreachable!("{other:?} is no disk request"),
        };
        server.durable = seq;
        let released = server.held.extract_if(.., |(after, ..)| *after <= seq);
        self.effects.sent.extend(released.map(|(_, to, message)| (to, message)));
        self.input(Input::Persisted { seq });
    }

    fn note_repetition(&mut self, output: &Output) {
        match output {
            Output::Send { to, message: Message::AppendEntries(message), .. } => {
                let before = self.server.last_sent.insert(*to, message.clone());
                self.effects.has_repeated |= before.as_ref() == Some(message);
            }
            Output::RoleChanged { .. } => self.server.last_sent.clear(),
            _ => {}
        }
    }

    /// Complains of an alarm on a server that has lost nothing, and of a leader that ends its amnesia before
    /// its first entry is durable.
    fn check_amnesia(&mut self, output: &Output) {
        let Server { core, disk, .. } = &self.server;
        let status = core.status();
        let is_wrong = match output {
            Output::CommitsMayBeLost => !disk.was_damaged,
            Output::PersistAmnesia { has_amnesia: false, .. } => {
                status.state == ServerState::Leader && disk.log.iter().all(|entry| entry.term < status.term)
            }
            _ => false,
        };
        if is_wrong {
            self.effects.complaint = Some(format!("{output:?}"));
        }
    }

    /// Passes an input to the core and carries out the outputs.
    fn input(&mut self, input: Input) {
        let mut outputs = Vec::new();
        if let Err(error) = self.server.core.step(self.now, input, &mut outputs) {
            self.effects.complaint = Some(error.to_string());
        }
        let mut committed = None;
        for output in outputs {
            self.note_repetition(&output);
            self.check_amnesia(&output);
            match output {
                Output::PersistVote { .. }
                | Output::PersistAmnesia { .. }
                | Output::Append { .. }
                | Output::Truncate { .. } => self.server.writes.push_back(output),
                Output::Send { to, message, after: Some(seq), .. } if seq > self.server.durable => {
                    self.server.held.push((seq, to.0 as Id, message));
                }
                Output::Send { to, message, .. } => self.effects.sent.push((to.0 as Id, message)),
                Output::Commit { up_to } => committed = Some(up_to),
                Output::Complete { token: READ, result: Ok(index) } => self.effects.read_at = Some(index),
                Output::ReadLease { duration_ms, .. } => self.effects.read_lease_ms = duration_ms,
                Output::Complete { .. }
                | Output::Accepted { .. }
                | Output::RoleChanged { .. }
                | Output::LogLost { .. }
                | Output::CommitsMayBeLost
                | Output::ConfigurationChanged { .. } => {}
                other => self.effects.complaint = Some(format!("{other:?}")),
            }
        }
        if let Some(index) = committed {
            self.input(Input::Applied { index });
        }
        if self.server.is_writing() && self.settings.slow_disk != Some(self.server.id) {
            self.sync();
        }
    }
}
