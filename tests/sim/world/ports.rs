//! Ports of a server during a step of its replica, and its state machine, which is a list of numbers.

use super::{Event, World, trace};
use crate::check::value_of_command;
use crate::describe::describe;
use crate::disk::{Disk, DiskRequest};
use crate::history::Outcome;
use crate::settings::node_of;
use bytes::Bytes;
use dqlite::internals::db::RequestRefusal;
use dqlite::internals::node::replica::{
    self, HeldMessages, Ports, Replica, ReplicaFault, StateMachine, refused,
};
use dqlite::internals::raft::message::InstallSnapshot;
use dqlite::internals::raft::{
    Entry, Index, Message, Output, RaftRefusal, Seq, ServerId, SnapshotData, SnapshotPoint, Term, Time,
};
use std::cell::RefCell;
use std::io::Read;

/// Message that waits for a disk request.
#[derive(Debug, Clone)]
pub struct Letter {
    pub to: usize,
    /// Number of the connection for which the message was prepared.
    pub connection: u64,
    pub message: Message,
}

/// Command, with the operation of a client if it belongs to one.
#[derive(Debug, Clone)]
pub struct Proposal {
    pub command: Bytes,
    pub number: Option<usize>,
    /// Value of [`List::void_count`] when the command was requested.
    pub void_count: u64,
}

#[derive(Debug, Clone, Default)]
pub struct List {
    pub values: Vec<u64>,
    /// Whether a session blocks the application of entries.
    pub is_busy: bool,
    /// Number of times that a proposal was refused on which later ones may depend. Their count is then
    /// outdated.
    pub void_count: u64,
    /// Results of operations that the world has not taken over yet.
    pub answers: Vec<(usize, Outcome)>,
    /// Durations of the read leases that the world has not taken over yet, in milliseconds.
    pub grants: Vec<u64>,
}

impl List {
    fn refuse_operation(&mut self, number: Option<usize>, why: RequestRefusal) {
        let outcome = match why {
            RequestRefusal::NotLeader | RequestRefusal::DiskFull | RequestRefusal::GivenUp(_) => {
                Outcome::Refused
            }
            RequestRefusal::LeadershipLost => Outcome::Unknown,
        };
        self.answers.extend(number.map(|number| (number, outcome)));
    }
}

impl StateMachine for List {
    type Proposal = Proposal;
    type ReplyTo = Option<usize>;
    type Snapshot = Vec<u64>;

    fn command(proposal: &Proposal) -> Bytes {
        proposal.command.clone()
    }

    fn is_void(&self, proposal: &Proposal) -> bool {
        proposal.void_count != self.void_count
    }

    fn publish(&mut self, proposal: Proposal) -> Result<(), ReplicaFault> {
        self.values.extend(value_of_command(&proposal.command));
        self.answers.extend(proposal.number.map(|number| (number, Outcome::Appended)));
        Ok(())
    }

    fn void(&mut self, _: &Proposal) {
        self.void_count += 1;
    }

    fn refuse(&mut self, proposal: Proposal, why: RequestRefusal) {
        self.refuse_operation(proposal.number, why);
    }

    fn apply(&mut self, command: &Bytes) -> Result<bool, ReplicaFault> {
        if !self.is_busy {
            self.values.extend(value_of_command(command));
        }
        Ok(!self.is_busy)
    }

    fn answer(&mut self, reply_to: Option<usize>, result: Result<(), RaftRefusal>) {
        match (result, reply_to) {
            (Ok(()), Some(number)) => self.answers.push((number, Outcome::Saw(self.values.len() as u64))),
            (Err(refusal), _) => self.refuse_operation(reply_to, refused(refusal)),
            _ => {}
        }
    }

    fn grant(&mut self, _: Option<usize>, duration_ms: u64) {
        self.grants.push(duration_ms);
    }

    fn capture(&self) -> Vec<u64> {
        self.values.clone()
    }

    fn restore(&mut self, snapshot: &Vec<u64>) -> Result<bool, ReplicaFault> {
        if !self.is_busy {
            self.values.clone_from(snapshot);
        }
        Ok(!self.is_busy)
    }

    fn begin_leading(&mut self) {}

    fn end_leading(&mut self, unfinished: impl Iterator<Item = Proposal>) {
        self.void_count += 1;
        unfinished.for_each(|own| self.refuse_operation(own.number, RequestRefusal::LeadershipLost));
    }

    fn set_ready(&mut self, _: bool, _: Option<Time>) {}
    fn set_transferring(&mut self, _: bool) {}
    fn set_space_low(&mut self, _: bool) {}

    fn fault(&self) -> Option<String> {
        None
    }
}

/// Ports of a server. They exist only during one step.
pub struct Hands<'a> {
    world: &'a mut World,
    node: usize,
    /// Messages of this step, which are sent at its end.
    sent: RefCell<Vec<(usize, Message)>>,
    /// Number of these messages whose first connection was replaced.
    sent_again: u64,
}

impl Hands<'_> {
    pub fn of(world: &mut World, node: usize) -> Hands<'_> {
        Hands { world, node, sent: RefCell::default(), sent_again: 0 }
    }

    /// Returns the messages of this step, and the number of those that were sent again.
    pub fn sent(self) -> (Vec<(usize, Message)>, u64) {
        (self.sent.into_inner(), self.sent_again)
    }

    fn disk(&mut self) -> &mut Disk {
        &mut self.world.nodes[self.node].disk
    }

    /// Returns a random delay, and the number of the process.
    fn soon(&mut self, low: u64, high: u64) -> (u64, u64) {
        (self.world.random.between(low, high), self.world.nodes[self.node].life)
    }
}

impl Ports<List> for Hands<'_> {
    type Held = Letter;
    type Spooled = Vec<u64>;

    fn disk_has_room(&self) -> bool {
        self.world.disk_has_room(self.node)
    }

    fn persist_vote(&mut self, term: Term, voted_for: Option<ServerId>, seq: Seq) {
        self.disk().push(DiskRequest::Vote { term, voted_for, seq });
    }

    fn persist_amnesia(&mut self, has_amnesia: bool, seq: Seq) {
        if !has_amnesia {
            self.world.regained_past(self.node);
        }
        self.disk().push(DiskRequest::Amnesia { has_amnesia, seq });
    }

    fn append(&mut self, first: Index, entries: Vec<Entry>, seq: Seq) {
        self.disk().push(DiskRequest::Append { first, entries, seq });
    }

    fn truncate(&mut self, from: Index, seq: Seq) {
        self.disk().push(DiskRequest::Truncate { from, seq });
    }

    fn resume_appends(&mut self) {
        self.disk().drops_appends = false;
    }

    fn read_entries(&mut self, to: ServerId, first: Index, last: Index) {
        let (mut delay, life) = self.soon(20, 2000);
        if !self.world.recovering && self.world.random.permille(100) {
            delay += self.world.random.between(0, self.world.settings.election_ms * 4000);
        }
        self.world.schedule(delay, Event::EntriesRead { node: self.node, life, to, range: (first, last) });
    }

    fn send(&mut self, to: ServerId, _: &str, message: Message) {
        self.sent.get_mut().push((node_of(to), message));
    }

    fn prepare(&mut self, to: ServerId, _: String, message: Message) -> Letter {
        let to = node_of(to);
        Letter { to, connection: self.world.nodes[self.node].connections[to], message }
    }

    fn held(&self) -> &HeldMessages<Letter> {
        &self.world.nodes[self.node].held
    }

    fn send_held(&self, letter: Letter) -> Option<Letter> {
        self.world.nodes[self.node].send_held(&self.sent, letter)
    }

    fn send_again(&mut self, Letter { to, message, .. }: Letter) {
        self.world.count("message sent another way");
        self.sent_again += 1;
        self.sent.get_mut().push((to, message));
    }

    fn store_snapshot(&mut self, point: SnapshotPoint, list: Vec<u64>) {
        let verdict = self.world.checker.captured(self.node, &point, &list);
        self.world.judge(verdict);
        self.world.check_cost_of_snapshot(self.node, point.index);
        let (delay, life) = self.soon(1000, 50_000);
        self.world.schedule(delay, Event::SnapshotWritten { node: self.node, life, point, list });
    }

    fn open_snapshot(&mut self, to: ServerId, _: String, term: Term, index: Index) {
        let (delay, life) = self.soon(10, 2000);
        self.world.schedule(delay, Event::SnapshotOpened { node: self.node, life, to, term, index });
    }

    fn send_snapshot(&mut self, to: ServerId, _: &str, message: InstallSnapshot) {
        let ok = self.world.recovering || !self.world.random.permille(50);
        match ok {
            true => self.sent.get_mut().push((node_of(to), Message::InstallSnapshot(message))),
            false => self.world.count("snapshot not sent"),
        }
        let (delay, life) = self.soon(0, 1000);
        self.world.schedule(delay, Event::SnapshotSent { node: self.node, life, to, ok });
        if !ok {
            // The connection is closed in the middle of the snapshot.
            let peer = node_of(to);
            self.world.schedule(delay, Event::Unreachable { node: self.node, life, peer });
        }
    }

    fn send_difference(&mut self, to: ServerId, address: &str, offer: InstallSnapshot, list: Vec<u64>) {
        self.world.count("difference sent");
        let content: bytes::Bytes = list.into_iter().flat_map(u64::to_le_bytes).collect();
        self.send_snapshot(to, address, InstallSnapshot { data: SnapshotData::new(content), ..offer });
    }

    fn read_snapshot(&mut self, point: SnapshotPoint, data: SnapshotData) -> Result<(), ReplicaFault> {
        let mut bytes = Vec::new();
        data.open().and_then(|mut data| data.read_to_end(&mut bytes)).expect("it is in memory");
        let list = bytes.chunks(8).filter_map(value_of_command).collect();
        let (delay, life) = self.soon(10, 3000);
        self.world.schedule(delay, Event::SnapshotRead { node: self.node, life, point, list });
        Ok(())
    }

    fn install_snapshot(&mut self, point: SnapshotPoint, content: Vec<u64>) {
        self.disk().push(DiskRequest::Install { point, content });
    }

    fn next_request(&mut self) -> Option<replica::ReplicaRequest<List>> {
        self.world.nodes[self.node].requests.pop_front()
    }

    /// Checks each output of the Raft core before it is carried out.
    fn observe(&mut self, replica: &Replica<List>, output: &Output) {
        let world = &mut *self.world;
        let node = self.node;
        let raft = replica.core();
        if world.trace.is_some()
            && let Some(line) = describe(output)
        {
            trace!(world, "server {}: {line}", node + 1);
        }
        match output {
            Output::Append { first_index, entries, .. } => world.appended(node, *first_index, entries, raft),
            Output::Commit { up_to } => {
                world.committed(node, (replica.committed().next(), *up_to), raft);
                world.nodes[node].disk.recorded_commits.committed =
                    raft.term_at(*up_to).map(|term| (*up_to, term));
            }
            Output::TakeSnapshot { .. } => {
                world.nodes[node].disk.recorded_commits.term_starts = raft.term_starts()
            }
            Output::PersistAmnesia { has_amnesia: false, .. } => world.check_end_of_amnesia(node, raft),
            Output::CommitsContradicted { leader, index, .. } => {
                world.fail(format!("server {} finds that {leader} lacks commits up to {index}", node + 1));
            }
            Output::CommitsMayBeLost => world.fail(format!("server {} warns of lost commits", node + 1)),
            Output::ReadEntries { first, last, .. } => {
                let range = (*first, *last);
                let verdict = world.checker.evicted(node, raft, range, &world.nodes[node].disk);
                world.judge(verdict);
            }
            Output::RoleChanged { state, .. } => world.role_changed(node, *state, raft),
            Output::ConfigurationChanged { configuration } => {
                world.nodes[node].configuration = configuration.clone();
            }
            Output::LogLost { id, .. } => world.noticed_loss(node, *id, raft.status().term),
            Output::HistoriesDiffer { leader, index } => {
                world.fail(format!("server {} has another history than {leader} at {index}", node + 1));
            }
            _ => {}
        }
    }
}
